//! Steps: each instance has a stream of records, which is the one history of all its attempts.
//!
//! - S1. Record k of instance i is at place k in the stream of the tag `Step(i)`, and never changes.
//! - S2. A recorded step is *replayed*: the attempt takes the outcome from the record, and does not execute
//!   the step again. Two attempts may also append a step at one place. The one that loses then *adopts* the
//!   winner's record as the outcome of its own step. Adoption comes before any other reason to refuse the
//!   step: the loser adopts the record even if its root was cancelled.
//! - S3. The cursor after a step is the record's position in the log, so it is equal in all attempts.
//! - S4. A step with an [argument hash](crate::payload::ArgumentHash) is not replayed for another one. This
//!   rule only stops attempts.
//!
//! The protocols leave replay and adoption to this file.

mod known;

use halfmoon_wire::{Condition, InstanceId, SeqNum, Tag, ValueId, tag, wait};

use crate::call::{Ended, Point};
use crate::change::Writes;
use crate::init::InitState;
use crate::ops::{Append, AppendOutcome, StreamRecord, Value};
use crate::payload::{Body, Entry, Stored};
use crate::root::Identity;
use crate::{Attempt, Fault, Mode, Object, Ops, ProtocolResult, Stop, budget, ids, patches, queue};
pub(crate) use known::StepLog;

/// A step that the attempt has made or replayed.
pub(crate) struct Step {
    /// The position of the record in the log.
    pub(crate) seq: SeqNum,
    /// What the record says.
    pub(crate) body: Body,
    /// Whether another attempt has made the step. The values in the record may then differ from this
    /// attempt's own.
    pub(crate) by_other_attempt: bool,
}

/// The result of trying to log a step.
pub(crate) enum Logged {
    /// The step is in the log.
    Step(Step),
    /// Another record has the place, and the attempt has to replay it. Or the step has overtaken the Init,
    /// and has to be sent again.
    PlaceTaken,
    /// One of the step's own conditions failed, because of the record at this position in the log. The index
    /// shows that record.
    ConditionFailed(SeqNum),
}

impl<O: Ops> Attempt<O> {
    /// Takes the next step. A recorded step is replayed. Otherwise, `prepare` gets the step's place and
    /// builds its body, and the step is appended.
    ///
    /// The append may find that a record with only the root's Init has taken the place. Then `prepare` runs
    /// again, for the next place.
    pub(crate) async fn step<P>(&mut self, prepare: P) -> ProtocolResult<Step, O>
    where
        P: AsyncFn(&Self, u64) -> ProtocolResult<Body, O>,
    {
        loop {
            if let Some(step) = self.replay_or_prepare().await? {
                return Ok(step);
            }
            let body = prepare(self, self.log.next).await?;
            match self.append_step(body, &[]).await? {
                Logged::Step(step) => return Ok(step),
                Logged::PlaceTaken | Logged::ConditionFailed(_) => {}
            }
        }
    }

    /// Replays the next step. `None`: it is not recorded, and can be appended now.
    pub(crate) async fn replay_or_prepare(&mut self) -> ProtocolResult<Option<Step>, O> {
        loop {
            if let Some(step) = self.replay().await? {
                return Ok(Some(step));
            }

            // A checkpoint may have taken the place of this step. The step then follows the checkpoint.
            if self.is_before_checkpoint() {
                self.pass_checkpoint()?;
                continue;
            }

            // A root may have sent its Init in the background, and waits for the answer here. The answer may
            // be that another attempt's record came first. If that record is the next step, it is replayed.
            self.prepare_init_for_step().await?;
            if self.peek().await?.is_none() {
                return Ok(None);
            }
        }
    }

    /// Replays the next step, if it is recorded. A Finish at its place ends the attempt with `Stop::Ended`.
    pub(crate) async fn replay(&mut self) -> ProtocolResult<Option<Step>, O> {
        let Some((seq, entry)) = self.peek().await? else { return Ok(None) };
        if let Body::Finish { status, result, point, .. } = entry.body {
            let result = self.load(&Object::of_instance(self.identity.instance), &result).await?;
            return Err(Stop::Ended(Box::new(Ended { status, result, point })));
        }
        if entry.body.reread().is_some() && self.log.has_met_rival() && !broken!(RereadAdopted) {
            return Err(self.after_rivals_reread());
        }
        if let (Some(recorded), Some((now, true))) = (entry.argument_hash, self.argument_hash)
            && !recorded.answers(now)
        {
            return Err(Fault::OtherArguments {
                place: self.log.next,
                what: entry.body.description(),
            }
            .into());
        }
        self.advance_past(seq);
        self.log.release();
        Ok(Some(Step { seq, body: entry.body, by_other_attempt: true }))
    }

    /// The next step with its position in the log, if it is known. Mostly none is, and the box keeps that
    /// answer small.
    ///
    /// An Init may stand among the steps as a record of its own. Such a record is not a step: this function
    /// notes the Init, and goes on to the next record.
    pub(crate) async fn peek(&mut self) -> ProtocolResult<Option<(SeqNum, Box<Entry>)>, O> {
        let instance = self.identity.instance;
        while self.log.has_next() {
            let Some(record) = self.log.in_memory(self.log.next) else {
                Box::pin(self.read_next_step()).await?;
                continue;
            };
            let (seq, entry) = (record.seq, parse(record)?);
            let own_init = entry.init_of(instance);
            if entry.instance != instance && own_init.is_none() {
                return Err(collision(instance, entry.instance, seq));
            }

            if let Some(init) = own_init {
                if ids::run_of_record(&entry, init) != self.identity.run && !broken!(NoRestart) {
                    return Err(Stop::RunLost);
                }

                self.init = InitState::Known(seq);

                // Three kinds of records have this root's Init, but are not steps of this root: a standalone
                // Init, a checkpoint, and the step with which another instance has started a detached root.
                let is_no_step = entry.instance != instance
                    || matches!(entry.body, Body::Init | Body::Checkpoint { .. });
                if is_no_step {
                    if broken!(InitMovesCursor) {
                        self.point.cursor = seq;
                    }
                    self.log.next += 1;
                    continue;
                }
            }

            if let Body::Suspend { .. } = entry.body {
                return Err(Stop::Asleep);
            }
            return Ok(Some((seq, Box::new(entry))));
        }
        Ok(None)
    }

    fn is_init_settled(&self) -> bool {
        match self.init {
            InitState::Known(_) => true,
            InitState::Unknown => {
                self.is_root() || self.identity.mode == Mode::Unlogged || self.has_root_sent_init()
            }
            InitState::Sent(_) => false,
        }
    }

    /// Appends a step at the next place. This function sets the conditions that every step has. `own` has the
    /// conditions that only this step has.
    pub(crate) async fn append_step(
        &mut self,
        body: Body,
        own: &[Condition],
    ) -> ProtocolResult<Logged, O> {
        self.append_step_by(body, own, async |ops, append| ops.append(append).await).await
    }

    /// Like [`Self::append_step`], but `send` appends the record.
    pub(crate) async fn append_step_by(
        &mut self,
        body: Body,
        own: &[Condition],
        send: impl AsyncFnOnce(&O, Append) -> Result<AppendOutcome, O::Error>,
    ) -> ProtocolResult<Logged, O> {
        if self.is_before_checkpoint() {
            // The last checkpoint has this place. The caller goes on at the place after it.
            self.pass_checkpoint()?;
            return Ok(Logged::PlaceTaken);
        }

        assert_rule!(self.is_init_settled(), "I1, I2: a step follows the Init, or carries it");

        // The sequencer reports the first condition that fails, so `place_is_free` comes first. An attempt
        // that has lost the place then adopts the winner's record, even if the root was cancelled (S2).
        let identity = &self.identity;
        let place_is_free =
            Condition::Length { tag: tag::step(identity.instance), length: self.log.next };
        let not_cancelled = Condition::Length { tag: tag::cancel(identity.root), length: 0 };
        let mut conditions = Vec::with_capacity(3 + own.len());
        conditions.push(place_is_free);
        if !self.is_root() && !broken!(ConditionNamesRoot) && !broken!(NoInitCondition) {
            // A callee's step needs the Init of this run in the log. The Init of another run does not count.
            conditions.push(Condition::Length { tag: tag::init(identity.run), length: 1 });
        }

        conditions.push(not_cancelled);
        if broken!(CancelJudgedFirst) {
            conditions.reverse();
        }

        let index_of = |wanted| conditions.iter().position(|condition| *condition == wanted);
        let (of_place, of_cancel) = (index_of(place_is_free), index_of(not_cancelled));
        let carries_init = self.is_root() && matches!(self.init, InitState::Unknown);
        let first_of_entry = conditions.len();
        if carries_init {
            conditions.extend(self.conditions_of_entry());
            conditions.extend(self.conditions_of_start(&body, own)?);
        }
        if body.detached().is_some_and(|init| init.ticket().is_some()) {
            conditions.push(Box::pin(self.condition_of_start()).await?);
        }
        let first_own = conditions.len();
        conditions.extend_from_slice(own);
        assert_rule!(conditions[0] == place_is_free, "S2: the place of a step is judged first");

        let mut tags = Vec::with_capacity(4 + body.listed_writes().len());
        tags.push(tag::step(identity.instance));
        let mut entry = Entry { argument_hash: self.argument_hash.unzip().0, ..self.entry(body) };
        if carries_init {
            let init = entry.init.insert(self.first_init().await?);
            tags.extend([tag::init(self.identity.run), tag::intent()]);
            tags.extend(queue::tags_of_entry(init));
        }
        add_tags_of(&entry.body, &mut tags);

        let append = Append::of(&entry, tags, conditions, self.identity.horizon);
        let (has_init, body) = (entry.init.is_some(), entry.body);

        match send(&self.ops, append).await.map_err(Stop::Ops)? {
            AppendOutcome::Appended(seq) => {
                if has_init {
                    self.init = InitState::Known(seq);
                }
                self.advance_past(seq);
                self.own_steps += 1;
                Ok(Logged::Step(Step { seq, body, by_other_attempt: false }))
            }
            AppendOutcome::Conflict { condition, winner } => match Some(condition) {
                failed if failed == of_place => Box::pin(self.adopt(winner, body)).await,
                failed if failed == of_cancel => Err(Stop::Cancelled),
                _ if condition >= first_own => {
                    let winner = winner.map_or(SeqNum::ZERO, |winner| winner.seq);
                    Ok(Logged::ConditionFailed(winner))
                }
                // The root's line has no room any more, a queue has other keys, or the root has missed a
                // write.
                _ if condition >= first_of_entry => Err(Stop::RunLost),
                _ if self.known_init().is_none() && !broken!(LateInitIsGone) => {
                    Box::pin(self.ensure_init()).await.map(|_| Logged::PlaceTaken) // I4
                }
                // The Init was there when this step was prepared, and has been trimmed since.
                _ => Err(Stop::RootGone),
            },
            // Condition 0 is `place_is_free`.
            AppendOutcome::Gap { condition: 0 } => Err(Fault::Gap { place: self.log.next }.into()),
            AppendOutcome::Gap { .. } | AppendOutcome::RootGone => Err(Stop::RootGone),
        }
    }

    /// Takes note of the record that has the place of this step. The caller replays it, so it becomes the
    /// outcome of the step.
    async fn adopt(
        &mut self,
        winner: Option<StreamRecord>,
        body: Body,
    ) -> ProtocolResult<Logged, O> {
        let place = self.log.next;
        let winner = winner.ok_or(Stop::Fault(Fault::Gap { place }))?;
        self.log.learn(winner);

        // Only planted bugs take this branch.
        let keeps_own = broken!(AdoptedNothing) || broken!(AdoptedSeqnumOnly);
        if keeps_own && let Some((seq, entry)) = self.peek().await? {
            if self.log.next != place || matches!(entry.body, Body::Finish { .. }) {
                return Ok(Logged::PlaceTaken);
            }
            let point = self.point;
            self.advance_past(seq);
            if broken!(AdoptedNothing) {
                self.point = point;
            }
            return Ok(Logged::Step(Step { seq, body, by_other_attempt: false }));
        }

        Ok(Logged::PlaceTaken)
    }

    /// Moves the attempt past the step at the position `seq`.
    pub(crate) fn advance_past(&mut self, seq: SeqNum) {
        self.log.next += 1;
        self.cursor_moves += 1;
        self.has_effects = true;
        self.last_written = None;
        self.point = Point { cursor: seq, counter: 0 };
    }

    /// The payload of a record of this instance.
    pub(crate) const fn entry(&self, body: Body) -> Entry {
        Entry {
            instance: self.identity.instance,
            run: self.identity.run,
            init: None,
            argument_hash: None,
            body,
        }
    }

    /// Prepares a value for a record. A small value goes into the record itself. A large one goes into the
    /// state store under the id from `id`, and is durable when this function returns (rule R2 in
    /// `halfmoon_read.rs`).
    pub(crate) async fn store_value(
        &self,
        object: &Object,
        id: impl FnOnce() -> ValueId,
        value: &O::Value,
    ) -> ProtocolResult<Stored, O> {
        let inline_max = self.ops.inline_max_bytes();
        match inline(value, inline_max) {
            Some(inline) => Ok(inline),
            None => Box::pin(store(&self.ops, inline_max, object, id(), value)).await,
        }
    }

    /// Prepares the result in the next step, which may differ between attempts.
    pub(crate) async fn store_result(&self, result: &O::Value) -> ProtocolResult<Stored, O> {
        let inline_max = self.ops.inline_max_bytes();
        if let Some(inline) = inline(result, inline_max) {
            return Ok(inline);
        }
        let Identity { run, instance, .. } = self.identity;
        let id = ids::unique_value_id(run, instance, self.log.next, self.ops.nonce());
        Box::pin(store(&self.ops, inline_max, &Object::of_instance(instance), id, result)).await
    }

    /// The value that a record names.
    pub(crate) async fn load(
        &self,
        object: &Object,
        stored: &Stored,
    ) -> ProtocolResult<O::Value, O> {
        load(&self.ops, object, stored).await
    }

    /// The error for an operation that differs from the one that an earlier attempt has recorded. `now` names
    /// the operation of this attempt.
    pub(crate) fn nondeterministic<T>(
        &self,
        recorded: &Body,
        now: &'static str,
    ) -> ProtocolResult<T, O> {
        let place = self.log.next.saturating_sub(1);
        Err(Fault::NotDeterministic { place, recorded: recorded.description(), now: now.into() }
            .into())
    }
}

/// A value as a part of its record, unless it has more than `inline_max` bytes.
pub(crate) fn inline(value: &impl Value, inline_max: usize) -> Option<Stored> {
    (value.len_bytes() <= inline_max).then(|| Stored::Inline(value.to_vec()))
}

/// Prepares a value for a record. If it has more than `inline_max` bytes, it goes into the state store, and
/// is durable when this function returns.
pub(crate) async fn store<O: Ops>(
    ops: &O,
    inline_max: usize,
    object: &Object,
    id: ValueId,
    value: &O::Value,
) -> ProtocolResult<Stored, O> {
    if let Some(inline) = inline(value, inline_max) {
        return Ok(inline);
    }

    put(ops, object, id, value).await?;
    Ok(Stored::Large(id))
}

pub(crate) async fn put<O: Ops>(
    ops: &O,
    object: &Object,
    id: ValueId,
    value: &O::Value,
) -> ProtocolResult<(), O> {
    if !broken!(CommitBeforePut) {
        ops.put_value(object, id, value).await.map_err(Stop::Ops)?;
    }
    Ok(())
}

/// Prepares the values of several writes for one record. Those that do not fit are stored, all at once, and
/// are durable when this returns. `id_of` names them.
pub(crate) async fn store_all<'a, O: Ops<Value: 'a>>(
    ops: &O,
    values: impl Iterator<Item = (&'a Object, Option<&'a O::Value>)> + Clone,
    id_of: impl Fn(&Object) -> ValueId,
) -> ProtocolResult<Writes, O> {
    let lengths = values.clone().map(|(object, value)| (object, value.map_or(0, Value::len_bytes)));
    let inline_max = budget::inline_max(ops.inline_max_bytes(), lengths);
    let (mut writes, mut large) = (Writes::new(), Vec::new());
    for (object, value) in values {
        let stored = value.map(|value| {
            inline(value, inline_max).unwrap_or_else(|| {
                let id = ops.id_of_write(id_of(object));
                large.push((object, id, value));
                Stored::Large(id)
            })
        });
        writes.push((object.clone(), stored));
    }

    if !large.is_empty() {
        let puts = large.into_iter().map(|(object, id, value)| put(ops, object, id, value));
        Box::pin(ops.all(puts)).await?;
    }
    Ok(writes)
}

/// The value that a record names.
pub(crate) async fn load<O: Ops>(
    ops: &O,
    object: &Object,
    stored: &Stored,
) -> ProtocolResult<O::Value, O> {
    match stored {
        Stored::Inline(bytes) => Ok(ops.inline(bytes)),
        Stored::Large(id) => {
            ops.get_value(object, *id).await.map_err(Stop::Ops)?.ok_or(Stop::SnapshotTooOld)
        }
        Stored::Patched(patched) => Box::pin(patches::load(ops, object, patched)).await,
    }
}

/// The last record among the steps of an instance, as the local index shows them now.
pub(crate) fn last_step<O: Ops>(
    ops: &O,
    instance: InstanceId,
) -> impl Future<Output = Result<Option<StreamRecord>, O::Error>> {
    ops.latest(tag::step(instance), SeqNum::MAX)
}

/// Reads a sub-stream from its end, one record at a time, until `find` returns something. Only the records
/// after the position `after` count.
pub(crate) async fn find_last<O: Ops, T>(
    ops: &O,
    tag: Tag,
    after: SeqNum,
    find: impl Fn(&StreamRecord) -> ProtocolResult<Option<T>, O>,
) -> ProtocolResult<Option<T>, O> {
    let mut max = SeqNum::MAX;
    while let Some(record) = ops.latest(tag, max).await.map_err(Stop::Ops)?
        && record.seq > after
    {
        if let Some(found) = find(&record)? {
            return Ok(Some(found));
        }
        max = record.seq.prev();
    }
    Ok(None)
}

/// Parses a record.
pub(crate) fn parse<V, E>(found: &StreamRecord) -> Result<Entry, Stop<V, E>> {
    Entry::decode(&found.payload)
        .map_err(|source| Stop::Fault(Fault::Corrupt { seq: found.seq, source }))
}

/// The fault for two instances whose steps have the same tag.
pub(crate) fn collision<V, E>(wanted: InstanceId, found: InstanceId, seq: SeqNum) -> Stop<V, E> {
    Stop::Fault(Fault::TagCollision { wanted, found, seq })
}

/// The tags of a record with these writes.
pub(crate) fn tags_of(writes: &[(Object, Option<Stored>)]) -> impl Iterator<Item = Tag> {
    let has_table = |table| writes.iter().any(|(object, _)| object.table == table);
    let of_tables = [
        has_table(wait::TABLE.into()).then(tag::waits),
        has_table(halfmoon_wire::feed::TABLE.into()).then(tag::feeds),
    ];
    writes.iter().map(|(object, _)| object.tag()).chain(of_tables.into_iter().flatten())
}

/// Adds the tags that depend on a step's body, and removes duplicates from `tags`.
pub(crate) fn add_tags_of(body: &Body, tags: &mut Vec<Tag>) {
    match body {
        Body::Write { object, .. } => tags.push(tag::object(&object.table, &object.key)),
        Body::Batch { writes } | Body::Commit { writes, .. } | Body::Change { writes } => {
            tags.extend(tags_of(writes));
        }
        Body::Suspend { writes } => tags.extend(tags_of(writes).chain([tag::intent()])),
        Body::Detached(init) | Body::Start { init, .. } => {
            tags.extend([tag::step(init.root), tag::init(ids::run_of(init)), tag::intent()]);
            tags.extend(tags_of(body.listed_writes()).chain(queue::tags_of_entry(init)));
        }
        Body::Init
        | Body::Read { .. }
        | Body::WriteIntent { .. }
        | Body::WriteDone { .. }
        | Body::TooManyConflicts { .. }
        | Body::SideEffect { .. }
        | Body::Try { .. }
        | Body::GivenUp(_)
        | Body::KeyTaken { .. }
        | Body::Conflict { .. }
        | Body::Reread { .. }
        | Body::Fence
        | Body::Select { .. }
        | Body::CallIntent { .. }
        | Body::CallDone { .. }
        | Body::Begin
        | Body::Finish { .. }
        | Body::Cancel
        | Body::Resume { .. }
        | Body::Checkpoint { .. }
        | Body::Marker { .. }
        | Body::Import { .. }
        | Body::Waited(_)
        | Body::Page { .. }
        | Body::Ask
        | Body::Rival => {}
    }

    // If the first step of a root is a detached call, the tag *intent* was added twice.
    if tags.len() > crate::narrow::TAGS_MAX {
        let mut seen =
            rustc_hash::FxHashSet::with_capacity_and_hasher(tags.len(), rustc_hash::FxBuildHasher);
        return tags.retain(|tag| seen.insert(*tag));
    }
    let mut kept = 0;
    for index in 0..tags.len() {
        if !tags[..kept].contains(&tags[index]) {
            tags.swap(kept, index);
            kept += 1;
        }
    }
    tags.truncate(kept);
}
