//! Carries out what the protocols ask for, on the log and the state store. A protocol knows its surroundings
//! only as the trait [`Ops`], which [`EngineOps`] implements.

mod cached;
mod error;
mod external;
mod kept;
mod many;
mod posted;
mod reservation;
mod room;

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use halfmoon_client::{
    AppendRequest, Appended, BaseAnswer, Log, LogError, PendingAppend, StateError,
};
use halfmoon_host::metrics::count;
use halfmoon_host::stages::Stage;
use halfmoon_host::value::Value;
use halfmoon_host::{Arena, ids};
use halfmoon_protocol::Ops;
use halfmoon_protocol::following::{PendingCommits, Predecessors};
use halfmoon_protocol::ops::{
    Append, AppendOutcome, Base as ProtocolBase, Cell as ProtocolCell, Object, StreamRecord,
    Written,
};
use halfmoon_protocol::payload::Kind;
use halfmoon_protocol::reservations::FairReservation;
use halfmoon_wire::patch::Patch;
use halfmoon_wire::{
    Condition, InstanceId, LocalId, RecordRef, RunId, SeqNum, Tag, ValueId, WriteRank, broken, tag,
};

use crate::base::Base;
use crate::base::meter::WaitKind;
use crate::base::stopwatch::Lap;
use crate::base::stores::External;
use crate::base::tree::{Put, Tree, UnderWay};
pub(crate) use error::{Halt, OpsError, describe};
use kept::KeptResult;
pub(crate) use posted::Pending;
use posted::Sent;
use reservation::EngineReservationIo;
pub(super) use reservation::post_claim;
use room::received;

/// How long one operation of the state store, or the look-up of one record, may take, in ns.
const OPERATION_WITHIN_NS: u64 = 10_000_000_000;
/// A *put* is a write of a cell. This is the most objects of one tree that may have an unacknowledged put. At
/// the limit, these puts are repeated before a new one begins. Only attempts that fail again and again leave
/// so many.
const UNFINISHED_PUTS_MAX: usize = 1024;

/// The log and the state store, as one attempt uses them.
#[derive(Clone)]
pub(crate) struct EngineOps {
    base: Rc<Base>,
    tree: Rc<Tree>,
    /// The memory in which large values land, once the attempt has a worker.
    arena: RefCell<Option<Rc<dyn Arena>>>,
}

impl EngineOps {
    pub(crate) fn new(base: Rc<Base>, tree: Rc<Tree>) -> Self {
        Self { base, tree, arena: RefCell::default() }
    }

    /// Makes storage nodes write large values directly into this arena from now on.
    pub(crate) fn land_values_in(&self, arena: Option<Rc<dyn Arena>>) {
        self.arena.replace(arena);
    }

    /// Waits until a quorum has every put of the tree, including those that no attempt waits for any more.
    /// Unacknowledged puts are sent again. Nodes that have such a put already ignore it.
    pub(crate) async fn complete_puts(&self) -> Result<(), OpsError> {
        while let Some((object, Put { rank, value })) = self.tree.unfinished_put() {
            match self.put(&object, rank, value).await {
                // The function has changed the only copy of the value. So the value cannot be put any more.
                Ok(()) | Err(OpsError::State(StateError::Changed)) => {}
                // The root must not hold a full log for as long as a store is away. The put is left like
                // that of a dead engine: it may take effect, but never over a later write.
                Err(OpsError::Store(_) | OpsError::Unsent(_))
                    if self.tree.must_leave(self.base.now_ns()) =>
                {
                    self.tree.end_put(&object, rank);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sends a put of a cell, and waits for a quorum. The tree then forgets the put, unless it may have to be
    /// repeated.
    async fn put(
        &self,
        object: &Object,
        rank: WriteRank,
        value: Option<Value>,
    ) -> Result<(), OpsError> {
        let _lap = self.lap(Stage::Flush);
        if let Some(table) = External::of(&self.base, &object.table) {
            return Box::pin(self.put_row(table, object, rank, value)).await;
        }

        let _under_way = self.begin_operation();
        let Object { table, key } = object;
        let to_put = value.as_ref().map(Value::to_new_value);
        let began_ns = self.base.now_ns();
        let result = self.base.state.put_cell(table, key, rank, to_put, self.deadline_ns()).await;
        self.measure(WaitKind::Put, began_ns);

        // A value that is too large was not sent, and one that has changed cannot be sent again. So these
        // puts are over, too.
        let is_over =
            matches!(result, Ok(()) | Err(StateError::TooLarge { .. } | StateError::Changed));
        if is_over {
            self.tree.end_put(object, rank);
        }
        after_put(result, value.as_ref())
    }

    /// Reads a base from a storage node that has folded the log at least up to `min_folded`.
    pub(crate) async fn base_from(
        &self,
        object: &Object,
        min_folded: SeqNum,
        cursor: SeqNum,
    ) -> Result<ProtocolBase<Value>, OpsError> {
        let Object { table, key } = object;
        let deadline_ns = self.deadline_ns();
        let read = |lent| self.base.state.base(table, key, min_folded, cursor, lent, deadline_ns);
        let (answer, room) = self.read_with_room(read).await?;
        Ok(match answer {
            BaseAnswer::Absent => ProtocolBase::Value(None),
            BaseAnswer::Present(base) => {
                let value = base.value.map(|value| received(&self.base.metrics, value, room));
                ProtocolBase::Value(Some(Written { seq: base.seq, value }))
            }
            BaseAnswer::Stored(seq, stored) => ProtocolBase::Stored(seq, stored),
            BaseAnswer::TooOld if broken!(TooOldIsAbsent) => ProtocolBase::Value(None),
            BaseAnswer::TooOld => ProtocolBase::TooOld,
        })
    }

    /// Measures the latency of an operation that began at `began_ns` and has just been answered.
    fn measure(&self, kind: WaitKind, began_ns: u64) {
        // The operations of a batch wait for each other. So they do not show what a function waits for.
        if self.tree.batch_room.get().is_none() {
            self.base.meter.waited(kind, began_ns, self.base.now_ns());
        }
    }

    /// Notes that an operation on the log or the state store begins. The operation counts as under way until
    /// the result is dropped.
    fn begin_operation(&self) -> UnderWay {
        self.tree.begin_operation(self.base.now_ns())
    }

    fn lap(&self, stage: Stage) -> Lap<'_> {
        self.tree.stopwatch.lap(&self.base.executor, stage)
    }

    /// Notes how long the sequencer has taken for an append, for which the tree has waited since `since_ns`.
    fn note_ordered(&self, since_ns: u64, outcome: &Result<AppendOutcome, OpsError>) {
        if let Ok(AppendOutcome::Appended(seq)) = outcome
            && let Some(arrived_ns) = self.base.log.arrived_ns(*seq)
        {
            self.tree.stopwatch.note_ordered(since_ns, arrived_ns);
        }
    }

    fn deadline_ns(&self) -> u64 {
        self.base.now_ns() + OPERATION_WITHIN_NS
    }

    /// The positions of the records with a tag. If all of these records are trimmed, the list is empty, even
    /// if the index still knows them. What is left of them is in the state store, and may have been deleted
    /// there.
    fn steps(&self, tag: Tag) -> Vec<SeqNum> {
        if self.base.log.tag_len(tag) == 0 { Vec::new() } else { self.base.log.tag_positions(tag) }
    }

    /// Asks the state store what it keeps of a root whose records are trimmed.
    fn ask_for_kept(&self, root: InstanceId) -> KeptResult {
        let log = &self.base.log;
        if self.base.kept_filter.borrow().excludes(root, log.applied()) {
            return KeptResult::Known(Ok(None));
        }

        // The index may know records of the root that are trimmed. The node that answers must have folded
        // these, too.
        let last = log.last_tag_positions(tag::step(root), SeqNum::MAX, 1).pop();
        let last_trimmed = last.filter(|last| *last <= log.start()).unwrap_or(SeqNum::ZERO);
        let min_folded = log.index_start().max(last_trimmed);

        let (state, deadline_ns) = (self.base.state.clone(), self.deadline_ns());
        KeptResult::new(&self.base, &self.tree, async move {
            // The log was never trimmed, so nothing is kept elsewhere.
            if min_folded == SeqNum::ZERO {
                return Ok(None);
            }
            Ok(state.kept_root(root, min_folded, deadline_ns).await?)
        })
    }

    /// Reads a record, from memory or from a storage node. `tag` is the tag by which the record was found.
    async fn load(&self, seq: SeqNum, tag: Tag) -> Result<StreamRecord, OpsError> {
        if let Some(found) = self.load_from_memory(seq, tag) {
            return Ok(found);
        }
        let (_under_way, _lap) = (self.begin_operation(), self.lap(Stage::Read));
        let record = Box::pin(self.base.log.record(seq, self.deadline_ns())).await?;
        Ok(stream_record(record.view(), tag))
    }

    async fn last_position(&self, tag: Tag, max: SeqNum) -> Result<Option<SeqNum>, OpsError> {
        let _under_way = self.begin_operation();
        Ok(self.base.log.read_prev(tag, max).await?)
    }

    fn load_from_memory(&self, seq: SeqNum, tag: Tag) -> Option<StreamRecord> {
        self.base.log.with_cached(seq, |record| stream_record(record, tag))
    }

    /// Reads a stored value from a storage node.
    async fn fetch_value(&self, object: &Object, id: ValueId) -> Result<Option<Value>, OpsError> {
        let _under_way = self.begin_operation();
        let Object { table, key } = object;
        let deadline_ns = self.deadline_ns();
        let read = |lent| self.base.state.get_value(table, key, id, lent, deadline_ns);
        let (value, room) = self.read_with_room(read).await?;
        Ok(value.map(|value| received(&self.base.metrics, value, room)))
    }

    /// Writes a stored value.
    async fn send_value(
        &self,
        object: &Object,
        id: ValueId,
        value: &Value,
    ) -> Result<(), OpsError> {
        let (_under_way, _lap) = (self.begin_operation(), self.lap(Stage::Flush));
        let Object { table, key } = object;
        let (to_put, deadline_ns) = (value.to_new_value(), self.deadline_ns());
        let began_ns = self.base.now_ns();
        let result = self.base.state.put_value(table, key, id, to_put, deadline_ns).await;
        self.measure(WaitKind::Store, began_ns);
        after_put(result, Some(value))
    }

    /// Translates the answer to an append for the protocols. After a conflict, this also loads the record
    /// that came first.
    async fn append_outcome(
        &self,
        appended: Result<Appended, LogError>,
        conditions: &[Condition],
        kind: Option<Kind>,
    ) -> Result<AppendOutcome, OpsError> {
        match appended? {
            Appended::At(seq) => {
                self.count_append(kind);
                Ok(AppendOutcome::Appended(seq))
            }
            Appended::Conflict { condition, winner } => {
                count(&self.base.metrics.appends_conflict_total);
                let condition = usize::from(condition);
                let tag = conditions.get(condition).and_then(Condition::tag);
                let winner = match tag {
                    Some(tag) if winner != SeqNum::ZERO => {
                        match Box::pin(self.load(winner, tag)).await {
                            Ok(winner) => Some(winner),
                            Err(error) if error.is_trimmed() => return Ok(AppendOutcome::RootGone),
                            Err(error) => return Err(error),
                        }
                    }
                    Some(_) | None => None,
                };
                Ok(AppendOutcome::Conflict { condition, winner })
            }
            Appended::Gap { condition, .. } => {
                Ok(AppendOutcome::Gap { condition: usize::from(condition) })
            }
            Appended::RootGone { .. } => Ok(AppendOutcome::RootGone),
            Appended::Evicted => Err(OpsError::Evicted),
            Appended::Invalid => Err(OpsError::Invalid),
        }
    }

    /// Counts an append of this kind, for its root and for the engine.
    fn count_append(&self, kind: Option<Kind>) {
        let metrics = &self.base.metrics;
        let mut of_tree = self.tree.appends.get();
        let (own, total) = match kind {
            Some(Kind::Init) => (&mut of_tree.init, &metrics.appends_init_total),
            Some(Kind::Step) => (&mut of_tree.steps, &metrics.appends_step_total),
            Some(Kind::Fence) => (&mut of_tree.fences, &metrics.appends_fence_total),
            Some(Kind::Finish) => (&mut of_tree.finish, &metrics.appends_finish_total),
            Some(Kind::Cancel | Kind::Resume | Kind::Rival) | None => return,
        };
        *own += 1;
        total.fetch_add(1, Ordering::Relaxed);
        self.tree.appends.set(of_tree);
    }

    /// Hands an append to `send`, which sends it at once or a little later. The append goes out even if the
    /// returned future is never polled.
    fn submit(
        &self,
        append: Append,
        send: fn(&Log, &AppendRequest<'_>) -> PendingAppend,
    ) -> impl Future<Output = Result<AppendOutcome, OpsError>> + use<> {
        self.outcome_of(send(&self.base.log, &request(&append)), append)
    }

    /// The outcome of an append that the log has taken.
    fn outcome_of(
        &self,
        pending: PendingAppend,
        Append { conditions, kind, .. }: Append,
    ) -> impl Future<Output = Result<AppendOutcome, OpsError>> + use<> {
        let pending = Pending { append: pending, _under_way: self.begin_operation() };
        let (ops, sent) = (self.clone(), Sent::new(Rc::clone(&self.tree), pending));
        async move { ops.append_outcome(sent.await, &conditions, kind).await }
    }
}

fn request(Append { horizon, conditions, tags, payload, .. }: &Append) -> AppendRequest<'_> {
    AppendRequest { horizon: *horizon, conditions, tags, payload }
}

/// Access to the log and the state store for many objects at once. Their long values may take `room_bytes`.
pub(crate) fn batch_ops(base: &Rc<Base>, room_bytes: usize) -> EngineOps {
    let tree = Rc::new(Tree::default());
    tree.batch_room.set(Some(room_bytes));
    EngineOps::new(Rc::clone(base), tree)
}

/// Copies a record that was found by this tag.
fn stream_record(record: RecordRef<'_>, tag: Tag) -> StreamRecord {
    // A record without this tag says nothing about what was looked for. So its payload is left out.
    let place = record.tags().find(|at| at.tag() == tag).map(|at| at.place());
    let payload = if place.is_some() { record.payload() } else { &[] };
    StreamRecord { seq: record.seq(), place: place.unwrap_or(0), payload: Arc::from(payload) }
}

/// A record that was read, or `None` if it is trimmed.
fn unless_trimmed(read: Result<StreamRecord, OpsError>) -> Result<Option<StreamRecord>, OpsError> {
    match read {
        Err(error) if error.is_trimmed() => Ok(None),
        read => read.map(Some),
    }
}

/// Handles the result of a put. A worker must not change a value that it has handed over. If it did, it is
/// killed.
fn after_put(result: Result<(), StateError>, value: Option<&Value>) -> Result<(), OpsError> {
    if let (Err(StateError::Changed), Some(value)) = (result, value) {
        value.kill_owner();
    }
    Ok(result?)
}

impl Ops for EngineOps {
    type Value = Value;
    type Error = OpsError;
    type Posted = Pin<Box<dyn Future<Output = Result<AppendOutcome, OpsError>>>>;
    type KeptRoot = KeptResult;
    type Reservation = FairReservation<EngineReservationIo>;

    async fn append(&self, append: Append) -> Result<AppendOutcome, OpsError> {
        let (began_ns, lap) = (self.base.now_ns(), self.lap(Stage::Flush));
        // Mostly, this is the call's end. Sent at once, it would cut the next group short.
        let was_grouped = self.tree.contention.was_grouped.take();
        let send = if was_grouped { Log::append_with_group } else { Log::append };
        let outcome = self.submit(append, send).await;
        drop(lap);
        self.note_ordered(began_ns, &outcome);
        self.measure(WaitKind::Append, began_ns);
        outcome
    }

    fn send_commit(
        &self,
        append: Append,
        has_followers: bool,
    ) -> (Option<LocalId>, impl Future<Output = Result<AppendOutcome, OpsError>>) {
        let (pending, is_first) = self.base.log.append_in_group(&request(&append), has_followers);
        self.tree.contention.was_grouped.set(has_followers || !is_first);
        count(&self.base.metrics.commits_grouped_total);
        self.base.metrics.commit_groups_total.fetch_add(is_first.into(), Ordering::Relaxed);

        let (local, began_ns, lap) = (pending.local(), self.base.now_ns(), self.lap(Stage::Flush));
        let outcome = self.outcome_of(pending, append);
        (local, async move {
            let outcome = outcome.await;
            drop(lap);
            self.note_ordered(began_ns, &outcome);
            outcome
        })
    }

    fn pending(&self) -> &RefCell<PendingCommits> {
        &self.base.pending
    }

    async fn until_settled(&self, commits: &Predecessors) {
        let (_under_way, _lap) = (self.begin_operation(), self.lap(Stage::Flush));
        commits.settled().await;
    }

    async fn append_later(&self, append: Append) -> Result<AppendOutcome, OpsError> {
        self.submit(append, Log::append_later).await
    }

    fn post(&self, append: Append) -> Self::Posted {
        let (ops, answer) = (self.clone(), self.submit(append, Log::append_later));
        Box::pin(async move {
            let lap = ops.tree.stopwatch.lap_of_posted(&ops.base.executor);
            let outcome = answer.await;
            drop(lap);
            if let Some(since_ns) = ops.tree.stopwatch.take_hurried_ns() {
                ops.note_ordered(since_ns, &outcome);
            }
            outcome
        })
    }

    fn hurry(&self) {
        self.tree.stopwatch.hurry(self.base.now_ns());
        self.base.log.hurry();
    }

    async fn give_way(&self) {
        halfmoon_host::sync::give_way().await;
    }

    fn inline_max_bytes(&self) -> usize {
        self.base.inline_max_bytes
    }

    async fn latest(&self, tag: Tag, max: SeqNum) -> Result<Option<StreamRecord>, OpsError> {
        // As in `steps`, a tag whose records are all trimmed has none.
        if self.base.log.tag_len(tag) == 0 {
            return Ok(None);
        }
        let Some(seq) = self.base.log.last_tag_positions(tag, max, 1).pop() else {
            return Ok(None);
        };
        unless_trimmed(self.load(seq, tag).await)
    }

    async fn at_place(&self, tag: Tag, place: u64) -> Result<Option<StreamRecord>, OpsError> {
        let log = &self.base.log;
        let is_shown = |seq: &SeqNum| log.tag_len(tag) > 0 && *seq > log.index_start();
        let Some(seq) = log.at(tag, place).filter(is_shown) else { return Ok(None) };

        let began_ns = self.base.now_ns();
        let loaded = self.load(seq, tag).await;
        self.tree.rereading_ns.update(|ns| ns + (self.base.now_ns() - began_ns));
        unless_trimmed(loaded)
    }

    async fn first(&self, tag: Tag) -> Result<StreamRecord, OpsError> {
        loop {
            if let Some(seq) = self.steps(tag).first() {
                return self.load(*seq, tag).await;
            }
            self.base.log.wait_applied(self.base.log.applied().next()).await?;
        }
    }

    async fn last(&self, tag: Tag, max: SeqNum) -> Result<Option<StreamRecord>, OpsError> {
        loop {
            let Some(seq) = self.last_position(tag, max).await? else { return Ok(None) };
            match self.cached_record(seq, tag, tag).await {
                Ok(found) => return Ok(Some(found)),
                // The record was trimmed a moment ago, and the index does not show it any more. So the loop
                // looks the tag up again.
                Err(error) if error.is_trimmed() => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn look_at_last<T>(
        &self,
        tag: Tag,
        max: SeqNum,
        look: impl Fn(&[u8]) -> T,
    ) -> Result<Option<(SeqNum, T)>, OpsError> {
        loop {
            let Some(seq) = self.last_position(tag, max).await? else { return Ok(None) };
            if let Some(found) = self.base.log.with_cached(seq, |record| look(record.payload())) {
                return Ok(Some((seq, found)));
            }
            // As in `last`, the index no longer shows a record that is trimmed.
            if let Some(record) = unless_trimmed(Box::pin(self.cached_payload(seq, tag)).await)? {
                return Ok(Some((seq, look(&record.payload))));
            }
        }
    }

    async fn short_values(
        &self,
        objects: &[&Object],
        cursor: SeqNum,
    ) -> Result<Vec<Option<Option<Value>>>, OpsError> {
        self.find_many(objects, cursor).await
    }

    fn tag_end(&self, tag: Tag) -> (u64, SeqNum) {
        self.base.log.tag_end(tag)
    }

    fn applied(&self) -> SeqNum {
        self.base.log.applied()
    }

    fn safe_point(&self) -> SeqNum {
        self.base.log.safe_point()
    }

    async fn timestamp(&self, since: SeqNum, seq: SeqNum) -> Result<u64, OpsError> {
        let _under_way = self.begin_operation();
        Ok(self.base.log.time_ns(since, seq, self.deadline_ns()).await?)
    }

    fn need_init(&self, _root: InstanceId, _run: RunId) {
        // The root may have posted its Init, and be busy now.
        self.hurry();
        self.tree.need_init.notify();
    }

    async fn get_cell(&self, object: &Object) -> Result<Option<ProtocolCell<Value>>, OpsError> {
        if let Some(table) = External::of(&self.base, &object.table) {
            return Box::pin(self.get_row(table, object)).await;
        }

        let _under_way = self.begin_operation();
        let Object { table, key } = object;
        let deadline_ns = self.deadline_ns();
        let began_ns = self.base.now_ns();
        let read = |lent| self.base.state.get_cell(table, key, lent, deadline_ns);
        let (cell, room) = self.read_with_room(read).await?;
        self.measure(WaitKind::Get, began_ns);
        Ok(cell.map(|cell| ProtocolCell {
            rank: cell.rank,
            value: cell.value.map(|value| received(&self.base.metrics, value, room)),
        }))
    }

    async fn put_cell(
        &self,
        object: &Object,
        rank: WriteRank,
        value: Option<&Value>,
    ) -> Result<(), OpsError> {
        self.tree.note_effect();
        if self.tree.unfinished_puts() >= UNFINISHED_PUTS_MAX {
            self.complete_puts().await?;
        }
        let value = value.map(Value::kept);
        let earlier = self.tree.begin_put(object, rank, value.clone());
        let result = self.put(object, rank, value).await;
        if matches!(result, Err(OpsError::Unsent(_))) {
            self.forget_unsent(object, rank, earlier);
        }
        result
    }

    async fn get_value(&self, object: &Object, id: ValueId) -> Result<Option<Value>, OpsError> {
        self.cached_value(object, id).await
    }

    async fn put_value(&self, object: &Object, id: ValueId, value: &Value) -> Result<(), OpsError> {
        let _charge = self.charge_put(value);
        let value = &value.kept();
        self.send_value(object, id, value).await?;
        self.keep_written(object, id, value);
        Ok(())
    }

    async fn get_patch(&self, object: &Object, id: ValueId) -> Result<Option<Patch>, OpsError> {
        self.cached_patch(object, id).await
    }

    async fn put_patch(&self, object: &Object, id: ValueId, patch: &Patch) -> Result<(), OpsError> {
        self.send_value(object, id, &patch.as_bytes().to_vec().into()).await?;
        self.base.cache.keep_patch(object.tag(), id, patch.clone());
        Ok(())
    }

    async fn base(&self, object: &Object, cursor: SeqNum) -> Result<ProtocolBase<Value>, OpsError> {
        let min_folded = self.base.log.index_start();
        // The log was never trimmed, so the index would have shown any write.
        if min_folded == SeqNum::ZERO {
            return Ok(ProtocolBase::Value(None));
        }
        self.cached_base(object, min_folded, cursor).await
    }

    async fn exported(
        &self,
        object: &Object,
        cursor: SeqNum,
    ) -> Result<Option<ProtocolBase<Value>>, OpsError> {
        let Some(table) = External::of(&self.base, &object.table) else { return Ok(None) };
        Box::pin(self.get_exported(table, object, cursor)).await.map(Some)
    }

    fn kept_root(&self, root: InstanceId) -> KeptResult {
        let own = self.ask_for_kept(root);
        if !self.tree.known_ids.contains(&root) {
            return own;
        }

        // All questions are on their way before the first answer is awaited.
        let others = self.tree.known_ids.iter().filter(|id| **id != root);
        others.fold(own, |kept, id| kept.or(self.ask_for_kept(*id)))
    }

    fn reservation(&self, steps: Tag) -> FairReservation<EngineReservationIo> {
        let io = EngineReservationIo { base: Rc::clone(&self.base), tree: Rc::clone(&self.tree) };
        FairReservation::new(io, Rc::clone(&self.base.reservations), steps)
    }

    async fn all<T, E>(
        &self,
        operations: impl Iterator<Item: Future<Output = Result<T, E>>>,
    ) -> Result<Vec<T>, E> {
        futures_util::future::try_join_all(operations).await
    }

    fn inline(&self, bytes: &[u8]) -> Value {
        bytes.to_vec().into()
    }

    fn value(&self, bytes: Vec<u8>) -> Value {
        bytes.into()
    }

    fn pin(&self, value: &Value) -> (Value, u128) {
        let bytes = value.bytes();
        let fingerprint = ids::fingerprint(&bytes);
        (Value::Bytes(bytes), fingerprint)
    }

    fn nonce(&self) -> u128 {
        self.base.random.draw()
    }

    fn clock_ns(&self) -> u64 {
        (self.base.clock_ns)()
    }
}
