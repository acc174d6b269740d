//! Judges appends, and gives each record its position in the log.
//!
//! An append is judged once, by *tables* of the log's tags and engines. The tables follow from the log alone.
//! The record is put into the stream in the same call, so no position is ever promised and left empty.
//!
//! An append may be refused for its *horizon*, the position from which its root needs the log. If the horizon
//! is below the safe point, the log may lack what the root would read.
//!
//! A record has a *position* in the log, and a *place* in each of its tags. The places of a tag are counted
//! from 0.

use std::collections::VecDeque;

use halfmoon_wire::limits::CLOCK_WRONG_NS;
use halfmoon_wire::{
    AppendView, Condition, Epoch, Evict, Incarnation, LocalId, NewRecord, NodeId, Open, Origin,
    RecordKind, RecordRef, Refusal, Retention, SafePoint, SeqNum, Tag, TagPlace, broken,
};
use rustc_hash::FxHashMap;

use crate::logged::LoggedIds;
use crate::retention::{self, Doubt};
use crate::tags::{AtPlace, TableSizes, TagState, Tags};
use crate::window::Window;

/// The tables have at most this many engines, including evicted ones.
pub const ENGINES_MAX: usize = 4096;

/// Once the tables have this many engines, each new one replaces an engine whose Evict record is trimmed.
/// Below this number, no engine is forgotten, because an entry is small. So an evicted engine that comes back
/// can be told at once that it was evicted.
pub const ENGINES_KEPT: usize = 1024;

/// One engine has at most this many incarnations that are not evicted.
pub const INCARNATIONS_MAX: usize = 16;

/// [`Condition::LastIs`] can name only one of so many latest records. An engine names only appends that it
/// has not seen in the log yet, so this is far more than it needs.
const ORIGINS_KEPT: usize = 1 << 16;

/// The safe point before the first one is set.
const NO_SAFE_POINT: SafePoint = SafePoint::new(SeqNum::ZERO, SeqNum::ZERO);

/// The result of an append.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The record is in the stream, at this position.
    Ordered(SeqNum),
    /// The append was in the log already. Its engine sees the record in the stream, and gets no other answer.
    Duplicate,
    /// The append was refused, and is not in the log.
    Refused(Refusal),
}

/// Why a record of an earlier epoch was not accepted. Its log is damaged.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReplayError {
    /// A record does not have the next position.
    #[error("the log has record {found} where {expected} belongs")]
    NotContiguous {
        /// The position that is missing.
        expected: SeqNum,
        /// The position that was found.
        found: SeqNum,
    },
    /// A record's epoch is 0, is lower than that of the record before it, or is not lower than the new epoch.
    #[error(
        "record {seq} is of epoch {found}, but its epoch must be at least {least} and below {new}"
    )]
    EpochWentBack {
        /// The record.
        seq: SeqNum,
        /// The epoch of the record.
        found: Epoch,
        /// The lowest epoch that the record may have.
        least: Epoch,
        /// The new epoch.
        new: Epoch,
    },
    /// A record that the sequencer itself has written does not parse.
    #[error("the payload of record {seq} does not parse")]
    Payload {
        /// The record.
        seq: SeqNum,
        /// What is wrong with it.
        #[source]
        source: halfmoon_wire::DecodeError,
    },
}

/// The state machine that orders the appends of one epoch.
#[derive(Debug)]
pub struct Order {
    epoch: Epoch,
    next: SeqNum,
    /// The position of the newest record that is not a safe point.
    last_non_safe_point: SeqNum,
    /// The epoch of the newest record.
    last_epoch: Epoch,
    /// The timestamp of the newest record.
    time_ns: u64,
    tags: Tags,
    /// The origins of the latest records, in order.
    origins: VecDeque<Origin>,
    engines: FxHashMap<NodeId, Engine>,
    /// The tables may have forgotten the Evict records up to here. An engine that has applied the log this
    /// far has seen them, and so knows whether one of them evicts it.
    forgotten_evictions: SeqNum,
    /// The safe point at the end of the stream, committed or not. Appends are judged by it. That is safe,
    /// because a later record cannot be committed unless the record of the safe point is.
    latest_safe_point: SafePoint,
    /// The timestamp of that safe point's record.
    latest_safe_point_ns: u64,
    /// The moves of the safe point that are not committed, in order.
    uncommitted: Vec<SafePointMove>,
    /// The committed safe point. All other nodes use this one.
    committed_safe_point: SafePoint,
    /// The places of the record that is being ordered. The buffer is kept, so that no append allocates one.
    places: Vec<TagPlace>,
}

/// A record that moves the safe point.
#[derive(Clone, Copy, Debug)]
struct SafePointMove {
    record: SeqNum,
    to: SafePoint,
}

/// What the log says about an engine.
#[derive(Clone, Debug, Default)]
struct Engine {
    /// The latest evicted incarnation. All before it are evicted, too. 0 if none is.
    evicted: Incarnation,
    /// The position of the Evict record.
    evicted_at: SeqNum,
    /// The incarnations that are not evicted.
    incarnations: Vec<LiveIncarnation>,
}

/// An incarnation of an engine that is not evicted.
#[derive(Clone, Debug)]
struct LiveIncarnation {
    number: Incarnation,
    /// The appends of this incarnation that are in the log.
    logged: LoggedIds,
}

impl Order {
    /// Creates the state machine of `epoch`, with the tables of an empty log.
    #[must_use]
    pub fn new(epoch: Epoch) -> Self {
        Self {
            epoch,
            next: SeqNum(1),
            last_non_safe_point: SeqNum::ZERO,
            last_epoch: Epoch(0),
            time_ns: 0,
            tags: Tags::new(),
            origins: VecDeque::with_capacity(ORIGINS_KEPT),
            engines: FxHashMap::default(),
            forgotten_evictions: SeqNum::ZERO,
            latest_safe_point: NO_SAFE_POINT,
            latest_safe_point_ns: 0,
            uncommitted: Vec::new(),
            committed_safe_point: NO_SAFE_POINT,
            places: Vec::new(),
        }
    }

    /// Sets how many places the log may have in all of its tags together.
    pub const fn limit_places(&mut self, places_max: u64) {
        self.tags.limit_places(places_max);
    }

    /// The epoch of the new records.
    #[must_use]
    pub const fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The position of the last record; 0 if the log is empty.
    #[must_use]
    pub const fn tail(&self) -> SeqNum {
        self.next.prev()
    }

    /// The position of the last record that is not a safe point; 0 if there is none.
    #[must_use]
    pub const fn last_non_safe_point(&self) -> SeqNum {
        self.last_non_safe_point
    }

    /// The safe point at the end of the stream.
    #[must_use]
    pub const fn latest_safe_point(&self) -> SafePoint {
        self.latest_safe_point
    }

    /// The timestamp of the last record; 0 if the log is empty.
    #[must_use]
    pub const fn time_ns(&self) -> u64 {
        self.time_ns
    }

    /// The retention for a safe point at `now_ns`, if results are to be kept for `keep_ns`.
    #[must_use]
    pub fn next_retention(&self, now_ns: u64, keep_ns: u64, doubt: Doubt) -> Retention {
        let last = self.latest_safe_point.retention.unwrap_or(Retention::new(keep_ns));
        retention::next(
            last,
            self.latest_safe_point_ns,
            keep_ns,
            stamp(self.time_ns, now_ns),
            doubt,
        )
    }

    /// The committed safe point.
    #[must_use]
    pub const fn committed_safe_point(&self) -> SafePoint {
        self.committed_safe_point
    }

    /// The sizes of the tables.
    #[must_use]
    pub fn table_sizes(&self) -> TableSizes {
        self.tags.sizes()
    }

    /// Whether an incarnation of an engine was evicted. If so, it can append nothing and owns no roots.
    #[must_use]
    pub fn is_evicted(&self, engine: NodeId, incarnation: Incarnation) -> bool {
        self.engines.get(&engine).is_some_and(|known| known.is_evicted(incarnation))
    }

    /// Lists the engine incarnations that occur in the log, as appender or as heir, and are not evicted, in
    /// ascending order.
    #[must_use]
    pub fn incarnations(&self) -> Vec<(NodeId, Incarnation)> {
        let mut all = Vec::new();
        self.engines.iter().for_each(|(node, engine)| {
            all.extend(engine.incarnations.iter().map(|live| (*node, live.number)));
        });
        all.sort_unstable();
        all
    }

    /// Admits an incarnation of an engine, if it may append. Returns whether it may.
    ///
    /// An incarnation that is in the log may append until it is evicted. An unknown one may append if it has
    /// applied every record that could have evicted it. `applied` is the last position that it has reported
    /// as applied.
    pub fn admit(&mut self, engine: NodeId, incarnation: Incarnation, applied: SeqNum) -> bool {
        let known = self.engines.get(&engine);
        if known.is_some_and(|known| known.logged(incarnation).is_some()) {
            return true;
        }

        let is_evicted = known.is_some_and(|known| known.is_evicted(incarnation));
        if is_evicted || !self.has_seen_evictions(applied) {
            return false;
        }
        if known.is_none() {
            self.make_room_for_engine();
        }

        let has_room = match self.engines.get(&engine) {
            Some(known) => known.incarnations.len() < INCARNATIONS_MAX,
            None => self.engines.len() < ENGINES_MAX,
        };
        if has_room {
            self.engines.entry(engine).or_default().logged_or_new(incarnation);
        }

        has_room
    }

    /// Judges an append of an engine's incarnation. If it is not refused, puts its record into `window`.
    /// `now_ns` is the time since 1970. The time in the log goes back only if the clock is behind it by more
    /// than [`CLOCK_WRONG_NS`].
    pub fn append(
        &mut self,
        now_ns: u64,
        engine: NodeId,
        incarnation: Incarnation,
        append: &AppendView<'_>,
        window: &mut Window,
    ) -> Verdict {
        let origin = Origin { engine, incarnation, local: append.local };
        if append.kind != RecordKind::Data || engine == NodeId(0) || append.local == LocalId(0) {
            return Verdict::Refused(Refusal::Invalid);
        }

        let known = self.engines.get(&engine);
        if known.is_some_and(|known| known.is_evicted(incarnation)) {
            return Verdict::Refused(Refusal::Evicted);
        }

        let logged = known.and_then(|known| known.logged(incarnation));
        if logged.is_some_and(|logged| logged.contains(append.local)) {
            return Verdict::Duplicate;
        }

        let has_room_for_id = logged.is_none_or(|logged| logged.has_room(append.local));
        // An incarnation that cannot be admitted yet is told `Overloaded`, so its engine sends the append
        // again. By then the engine has applied more of the log, and knows whether it was evicted.
        if logged.is_none() && !self.admit(engine, incarnation, SeqNum::ZERO) {
            return Verdict::Refused(Refusal::Overloaded);
        }

        if let Some(refusal) =
            self.check_horizon(append).or_else(|| self.check_conditions(append, origin, now_ns))
        {
            return Verdict::Refused(refusal);
        }

        if !self.tags.admits(append.tags().len()) {
            return Verdict::Refused(Refusal::Invalid);
        }
        let len = halfmoon_wire::encoded_len(append.tags().len(), append.payload.len());
        let has_room_for_places = self.tags.has_room(append.tags().len());
        if !has_room_for_id || !has_room_for_places || !window.has_room(len) {
            return Verdict::Refused(Refusal::Overloaded);
        }

        let seq = self.next;
        self.places.clear();
        for tag in append.tags() {
            self.places.push(TagPlace::new(tag, self.tags.join(tag, seq)));
        }

        self.engines.entry(engine).or_default().logged_or_new(incarnation).insert(append.local);
        self.push(now_ns, origin, append.horizon, RecordKind::Data, append.payload, window);
        Verdict::Ordered(seq)
    }

    /// Notes that an incarnation of an engine will never again send its appends up to `up_to`.
    pub fn note_answered(&mut self, engine: NodeId, incarnation: Incarnation, up_to: LocalId) {
        let Some(engine) = self.engines.get_mut(&engine) else { return };
        if let Some(logged) = engine.logged_mut(incarnation) {
            logged.note_answered(up_to);
        }
    }

    /// Begins to order for `epoch`, which is higher than all epochs of the replayed records.
    pub(crate) fn begin(&mut self, epoch: Epoch) {
        assert!(self.last_epoch < epoch, "an epoch begins after the log that it found");
        self.epoch = epoch;
    }

    /// Writes the opening record of the epoch, after the last replayed record.
    pub fn open(&mut self, now_ns: u64, open: &Open, window: &mut Window) -> SeqNum {
        self.push_own_record(now_ns, RecordKind::Open, &open.to_bytes(), window)
    }

    /// Evicts an incarnation of an engine. None of its appends is ordered after this record.
    pub fn evict(&mut self, now_ns: u64, evict: &Evict, window: &mut Window) -> SeqNum {
        self.note_evict(evict, self.next);
        self.push_own_record(now_ns, RecordKind::Evict, &evict.to_bytes(), window)
    }

    /// Moves the safe point and the start of the log, which only grow. From then on, an append is refused if
    /// its horizon is below the safe point. The log is trimmed up to the start once the record is committed.
    /// Returns the position of the record, or `None` if nothing would move.
    pub fn move_safe_point(
        &mut self,
        now_ns: u64,
        to: SafePoint,
        window: &mut Window,
    ) -> Option<SeqNum> {
        if self.safe_point_after_move(to) == self.latest_safe_point {
            return None;
        }
        self.note_safe_point(self.next, to, stamp(self.time_ns, now_ns));
        let payload = self.latest_safe_point.to_bytes();
        Some(self.push_own_record(now_ns, RecordKind::SafePoint, &payload, window))
    }

    /// Notes that the log is committed up to `committed`.
    pub fn note_committed(&mut self, committed: SeqNum) {
        let count = self.uncommitted.partition_point(|change| change.record <= committed);
        if let Some(last) = self.uncommitted.drain(..count).next_back() {
            self.committed_safe_point = last.to;
        }
    }

    /// Notes that a storage node has trimmed its log, at least up to `trimmed`. Nodes trim the log only as
    /// far as a committed safe point allows. So the first safe point that allows this much must be committed.
    pub(crate) fn note_trimmed(&mut self, trimmed: SeqNum) {
        if self.committed_safe_point.start >= trimmed {
            return;
        }
        let allows_it = |change: &&SafePointMove| change.to.start >= trimmed;
        if let Some(first) = self.uncommitted.iter().find(allows_it) {
            self.note_committed(first.record);
        }
    }

    /// Removes up to `places_max` places of trimmed records from the tables. Returns whether there are more.
    pub fn forget_trimmed(&mut self, places_max: usize) -> bool {
        self.tags.forget_trimmed(places_max)
    }

    /// Puts a record of an earlier epoch into the tables. Records come in order. The first one may have any
    /// position, because the log before it may have been trimmed.
    pub fn replay(&mut self, record: &RecordRef<'_>) -> Result<(), ReplayError> {
        let seq = record.seq();
        if self.last_epoch == Epoch(0) && seq > SeqNum(1) {
            self.next = seq;
            // The log before this record is trimmed, which only a committed safe point can have allowed.
            self.committed_safe_point = SafePoint::new(seq, seq.prev());
            self.latest_safe_point = self.committed_safe_point;
            self.forgotten_evictions = seq.prev();
            self.tags.trim(seq.prev());
        }

        if seq != self.next || seq == SeqNum::ZERO {
            return Err(ReplayError::NotContiguous { expected: self.next, found: seq });
        }

        let (found, least) = (record.epoch(), self.last_epoch.max(Epoch(1)));
        if found < least || found >= self.epoch {
            return Err(ReplayError::EpochWentBack { seq, found, least, new: self.epoch });
        }

        let payload_error = |source| ReplayError::Payload { seq, source };
        match record.kind() {
            RecordKind::Data => self.note_origin(record.origin()),
            RecordKind::Open => {}
            RecordKind::Evict => {
                self.note_evict(&Evict::parse(record.payload()).map_err(payload_error)?, seq);
            }
            RecordKind::SafePoint => {
                let to = SafePoint::parse(record.payload()).map_err(payload_error)?;
                self.note_safe_point(seq, to, record.time_ns());
            }
        }

        if record.kind() != RecordKind::SafePoint {
            self.last_non_safe_point = seq;
        }
        for place in record.tags() {
            self.tags.join_at(place.tag(), seq, place.place());
        }

        self.last_epoch = found;
        self.time_ns = record.time_ns();
        self.advance(record.origin());
        Ok(())
    }

    /// Returns the safe point after a move to `to`. Neither of its parts ever goes back.
    fn safe_point_after_move(&self, to: SafePoint) -> SafePoint {
        let safe_point = self.latest_safe_point.safe_point.max(to.safe_point);
        // Everything from the safe point on may still be needed.
        let start = self.latest_safe_point.start.max(to.start.min(safe_point.prev()));
        SafePoint {
            safe_point,
            start,
            retention: to.retention.or(self.latest_safe_point.retention),
        }
    }

    /// Notes that the record at `seq`, with this timestamp, moves the safe point.
    fn note_safe_point(&mut self, seq: SeqNum, to: SafePoint, time_ns: u64) {
        let latest = self.safe_point_after_move(to);
        (self.latest_safe_point, self.latest_safe_point_ns) = (latest, time_ns);
        self.uncommitted.push(SafePointMove { record: seq, to: latest });
        self.tags.trim(if broken!(TagBeginsAnewEarly) { latest.safe_point } else { latest.start });
        if broken!(StartUncommitted) {
            self.committed_safe_point = latest;
        }
    }

    /// Refuses an append of a root if its horizon, or a position in one of its conditions, is below the
    /// latest safe point. That safe point need not be committed, because a later record cannot be committed
    /// unless the safe point is.
    ///
    /// A record that belongs to no root has no horizon. But its conditions must not name a position before
    /// the start of the log, because trimmed records cannot be looked up.
    fn check_horizon(&self, append: &AppendView<'_>) -> Option<Refusal> {
        if broken!(BelowSafePoint) {
            return None;
        }

        let SafePoint { safe_point, start, .. } = self.latest_safe_point;
        let belongs_to_root = append.horizon != SeqNum::MAX;
        let least = if belongs_to_root { safe_point } else { start };
        let is_below = |condition: Condition| match condition {
            Condition::NothingAfter { after, .. } => after < least,
            Condition::Length { .. } | Condition::NotBefore { .. } | Condition::LastIs { .. } => {
                false
            }
        };

        // The engine acts on this refusal only once it has applied the record of the safe point. By then,
        // that record is committed.
        let is_refused = append.horizon < least || append.conditions().any(is_below);
        is_refused.then_some(Refusal::RootGone { safe_point })
    }

    /// Returns the refusal for the first condition that does not hold.
    fn check_conditions(
        &self,
        append: &AppendView<'_>,
        origin: Origin,
        now_ns: u64,
    ) -> Option<Refusal> {
        (0..).zip(append.conditions()).find_map(|(index, condition)| match condition {
            Condition::Length { tag, length } => self.check_length(append, index, tag, length),
            Condition::NothingAfter { tag, after } => {
                let last = self.tags.find(tag).map_or(SeqNum::ZERO, |state| state.last);
                let is_refused = last > after && !broken!(NothingAfterUnchecked);
                is_refused.then_some(Refusal::Conflict { condition: index, winner: last })
            }
            Condition::NotBefore { time_ns } => {
                let is_early =
                    stamp(self.time_ns, now_ns) < time_ns && !broken!(NotBeforeUnchecked);
                is_early.then_some(Refusal::Conflict { condition: index, winner: SeqNum::ZERO })
            }
            Condition::LastIs { tag, local } => {
                let last = self.tags.find(tag).map_or(SeqNum::ZERO, |state| state.last);
                // An earlier record may be trimmed before the engine reads it.
                let winner = if last > append.horizon { last } else { SeqNum::ZERO };
                let holds = self.is_from(last, Origin { local, ..origin });
                (!holds).then_some(Refusal::Conflict { condition: index, winner })
            }
        })
    }

    /// Whether the record at `seq` is known to have this origin.
    fn is_from(&self, seq: SeqNum, wanted: Origin) -> bool {
        let back = usize::try_from(self.tail().0 - seq.0).unwrap_or(usize::MAX);
        if broken!(PredecessorOnlyLogged) {
            return self.origins.contains(&wanted);
        }
        self.origins.iter().nth_back(back).is_some_and(|origin| {
            *origin == wanted || broken!(AnyOwnPredecessor) && origin.engine == wanted.engine
        })
    }

    /// Checks that a tag has the length `expected`. `condition` is the index of this condition in the append.
    fn check_length(
        &self,
        append: &AppendView<'_>,
        condition: u16,
        tag: Tag,
        expected: u64,
    ) -> Option<Refusal> {
        let state = self.tags.find(tag);
        let length = state.map_or(0, |state| state.length);
        if length == expected || broken!(LengthUnchecked) {
            return None;
        }

        if let Some(state) = state.filter(|state| state.length > expected) {
            return Some(self.refuse_for_winner(condition, state, expected));
        }

        let joins_tag = append.tags().any(|joined| joined == tag);
        Some(if joins_tag {
            Refusal::Gap { condition, length }
        } else {
            Refusal::Conflict { condition, winner: SeqNum::ZERO }
        })
    }

    /// Refuses an append that expects this place of a tag to be free. Another record, the *winner*, has the
    /// place.
    fn refuse_for_winner(&self, condition: u16, state: TagState, place: u64) -> Refusal {
        match self.tags.find_at(state, place) {
            AtPlace::Record(winner) => Refusal::Conflict { condition, winner },
            AtPlace::Trimmed => Refusal::RootGone { safe_point: self.latest_safe_point.safe_point },
            AtPlace::TooFar => Refusal::Invalid,
        }
    }

    /// Notes the id of a replayed append. If its engine sends the append again, it is a duplicate.
    fn note_origin(&mut self, origin: Origin) {
        let engine = self.engines.entry(origin.engine).or_default();
        if origin.incarnation > engine.evicted {
            engine.logged_or_new(origin.incarnation).insert(origin.local);
        }
    }

    /// Whether an engine that has applied the log up to `applied` would know that it was evicted.
    fn has_seen_evictions(&self, applied: SeqNum) -> bool {
        applied >= self.forgotten_evictions || broken!(EvictedReturns)
    }

    /// Makes room for another engine, once there are [`ENGINES_KEPT`]. Forgets the engine that was evicted
    /// first, provided that its Evict record is trimmed.
    fn make_room_for_engine(&mut self) {
        if self.engines.len() < ENGINES_KEPT {
            return;
        }

        let start = self.committed_safe_point.start;
        let is_forgettable =
            |engine: &Engine| engine.incarnations.is_empty() && engine.evicted_at <= start;
        let forgettable = self.engines.iter().filter(|(_, engine)| is_forgettable(engine));
        let first = forgettable.map(|(node, engine)| (engine.evicted_at, *node)).min();
        if let Some((evicted_at, node)) = first {
            self.engines.remove(&node);
            self.forgotten_evictions = self.forgotten_evictions.max(evicted_at);
        }
    }

    /// Notes that the record at `seq` evicts an incarnation.
    fn note_evict(&mut self, evict: &Evict, seq: SeqNum) {
        let engine = self.engines.entry(evict.engine).or_default();
        engine.evicted = engine.evicted.max(evict.incarnation);
        engine.evicted_at = seq;
        engine.incarnations.retain(|incarnation| incarnation.number > evict.incarnation);

        // An heir owns roots, so the tables must have it even before its first append.
        for (heir, incarnation) in &evict.heirs {
            let heir = self.engines.entry(*heir).or_default();
            if *incarnation > heir.evicted {
                heir.logged_or_new(*incarnation);
            }
        }
    }

    /// Puts a record of the sequencer itself into the stream. Returns its position.
    fn push_own_record(
        &mut self,
        now_ns: u64,
        kind: RecordKind,
        payload: &[u8],
        window: &mut Window,
    ) -> SeqNum {
        let seq = self.next;
        self.places.clear();
        let incarnation = Incarnation(self.epoch.0);
        let origin = Origin { engine: NodeId(0), incarnation, local: LocalId(0) };
        self.push(now_ns, origin, SeqNum::MAX, kind, payload, window);
        seq
    }

    /// Puts a record into the stream, with the tags in `self.places`.
    fn push(
        &mut self,
        now_ns: u64,
        origin: Origin,
        horizon: SeqNum,
        kind: RecordKind,
        payload: &[u8],
        window: &mut Window,
    ) {
        assert_eq!(window.next(), self.next, "the window holds the stream of this machine");

        self.time_ns = stamp(self.time_ns, now_ns);
        let (seq, epoch, time_ns, tags) = (self.next, self.epoch, self.time_ns, &self.places);
        window.push(&NewRecord { seq, epoch, time_ns, origin, horizon, kind, tags, payload });
        if kind != RecordKind::SafePoint {
            self.last_non_safe_point = seq;
        }

        self.last_epoch = epoch;
        self.advance(origin);
    }

    /// Goes on to the next position, after a record with this origin.
    fn advance(&mut self, origin: Origin) {
        if self.origins.len() == ORIGINS_KEPT {
            self.origins.pop_front();
        }
        self.origins.push_back(origin);
        self.next = self.next.next();
    }
}

/// Returns the timestamp of a record at `now_ns`, if the last record has the stamp `last_ns`. Timestamps do
/// not decrease, unless the last one is so far ahead that its clock was wrong.
fn stamp(last_ns: u64, now_ns: u64) -> u64 {
    if last_ns.saturating_sub(now_ns) > CLOCK_WRONG_NS { now_ns } else { last_ns.max(now_ns) }
}

impl Engine {
    fn is_evicted(&self, incarnation: Incarnation) -> bool {
        incarnation <= self.evicted && !broken!(EvictedAppends)
    }

    fn logged(&self, incarnation: Incarnation) -> Option<&LoggedIds> {
        let found = self.incarnations.iter().find(|live| live.number == incarnation);
        found.map(|live| &live.logged)
    }

    fn logged_mut(&mut self, incarnation: Incarnation) -> Option<&mut LoggedIds> {
        let found = self.incarnations.iter_mut().find(|live| live.number == incarnation);
        found.map(|live| &mut live.logged)
    }

    /// Returns the appends of an incarnation. Adds the incarnation if it is new.
    fn logged_or_new(&mut self, incarnation: Incarnation) -> &mut LoggedIds {
        let index = self.incarnations.iter().position(|live| live.number == incarnation);
        let index = index.unwrap_or_else(|| {
            let live = LiveIncarnation { number: incarnation, logged: LoggedIds::default() };
            self.incarnations.push(live);
            self.incarnations.len() - 1
        });
        &mut self.incarnations[index].logged
    }
}

#[cfg(test)]
mod tests;
