//! An open epoch: the state machines of the ordering core, and how they work together.

use halfmoon_order::retention::Doubt;
use halfmoon_order::{
    Commit, Folds, Leases, LogProgress, Order, Recovered, Sources, Tails, UnknownEngine, Verdict,
    Window,
};
use halfmoon_transport::LaneId;
use halfmoon_wire::{
    AppendView, EpochStart, Incarnation, LocalId, Message, NodeId, Refusal, SeqNum,
};

use crate::host::{Now, Options};
use crate::metrics::Snapshot;

/// [`Order`] has an entry, a *place*, for each tag of each record. In one turn, it removes this many places
/// of trimmed records, which takes a fraction of a millisecond. Each append removes a few more.
const FORGOTTEN_PER_TURN: usize = 512;

/// The shortest time between two reports of progress to storage nodes, in ns. They fold the log in pieces,
/// and many small pieces cost more than a few large ones.
const PROGRESS_EVERY_NS: u64 = 20_000_000;

/// The state of an open epoch.
#[derive(Debug)]
pub(crate) struct OpenEpoch {
    pub(crate) order: Order,
    pub(crate) window: Window,
    pub(crate) sources: Sources<LaneId>,
    pub(crate) leases: Leases,
    pub(crate) tails: Tails<TailAsker>,
    pub(crate) commit: Commit,
    pub(crate) folds: Folds,
    /// The time of the log in this turn, in ns since 1970.
    pub(crate) time_ns: u64,
    /// Whether that time has been in doubt since the last safe point.
    pub(crate) doubt: Doubt,
    /// How long the members agree to keep results, in ns. `None`: too few have said so.
    pub(crate) keep_ns: Option<u64>,
    /// The last progress that storage nodes were told.
    told_progress: Progress,
    next_progress_at_ns: u64,
    /// Whether garbage collection is on, so that the log gets trimmed.
    collect: bool,
    /// Whether `order` still has places of trimmed records to remove from its tables of tags.
    pub(crate) has_more_to_forget: bool,
    /// Where each epoch of the log starts.
    history: Vec<EpochStart>,
    members: Vec<NodeId>,
    lease_ms: u32,
    places_max: u64,
}

/// The sender of a request for the tail of the log.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TailAsker {
    pub(crate) lane: LaneId,
    /// The token of the request, which the answer repeats.
    pub(crate) token: u64,
}

/// What storage nodes have to know before they fold more of the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct Progress {
    /// The log is committed up to here.
    committed: SeqNum,
    /// Every member has folded the log up to here.
    folded_by_all: SeqNum,
}

/// What an engine reports to the sequencer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EngineReport {
    /// The position up to which the engine has applied the log.
    pub(crate) applied: SeqNum,
    /// The least position that the engine's roots need.
    pub(crate) least_horizon: SeqNum,
    /// All appends of the engine up to this one are answered.
    pub(crate) answered: LocalId,
}

impl OpenEpoch {
    pub(crate) fn new(
        recovered: Recovered,
        members: Vec<NodeId>,
        options: &Options,
        now: Now,
    ) -> Self {
        let Recovered { mut order, window, history, opening, .. } = recovered;
        let Options { lease_ms, places_max, collect, .. } = *options;
        order.limit_places(places_max);

        let mut leases = Leases::new(u64::from(lease_ms) * 1_000_000, now.mono_ns);
        leases.set_safe_point_period(options.safe_point_period_ns);
        let start = order.committed_safe_point().start;
        for (engine, incarnation) in order.incarnations() {
            leases.await_engine(engine, incarnation, opening, start);
        }

        Self {
            time_ns: order.time_ns(),
            doubt: Doubt::None,
            keep_ns: None,
            order,
            window,
            sources: Sources::new(options.fan_out),
            leases,
            tails: Tails::new(&members),
            commit: Commit::new(opening, &members),
            folds: Folds::new(&members),
            told_progress: Progress::default(),
            next_progress_at_ns: 0,
            collect,
            has_more_to_forget: false,
            history,
            members,
            lease_ms,
            places_max,
        }
    }

    /// Notes that an engine has connected. It gets a lease, unless its incarnation was evicted.
    pub(crate) fn note_connected(&mut self, now: Now, engine: NodeId, incarnation: Incarnation) {
        if self.order.is_evicted(engine, incarnation) {
            return log_unknown(engine, UnknownEngine);
        }

        let is_admitted = self.order.admit(engine, incarnation, SeqNum::ZERO);
        let start = self.order.committed_safe_point().start;
        if let Err(error) = self.leases.note_connected(now.mono_ns, engine, incarnation, start) {
            return log_unknown(engine, error);
        }
        // Only an admitted engine may become an heir. Any other engine may have been evicted long ago, and
        // has to apply more of the log before it is admitted.
        if is_admitted {
            self.leases.let_inherit(engine, incarnation);
        }
    }

    /// Notes a report of an engine.
    pub(crate) fn note_report(
        &mut self,
        now: Now,
        engine: NodeId,
        incarnation: Incarnation,
        report: EngineReport,
    ) {
        let EngineReport { applied, least_horizon, answered } = report;
        let renewed = if self.order.admit(engine, incarnation, applied) {
            self.order.note_answered(engine, incarnation, answered);
            self.leases.note_report(now.mono_ns, engine, incarnation, applied, least_horizon)
        } else {
            Err(UnknownEngine)
        };
        // An incarnation learns of its eviction from the stream, or when it appends.
        renewed.unwrap_or_else(|error| tracing::debug!(engine = engine.0, "{error}"));
    }

    /// Returns the message that tells a node about this epoch and its log.
    pub(crate) fn welcome(&self) -> Message<'static> {
        Message::Welcome {
            epoch: self.order.epoch(),
            start: self.order.committed_safe_point().start,
            history: self.history.clone(),
            window_start: self.window.start(),
            tail: self.order.tail(),
            members: self.members.clone(),
            lease_ms: self.lease_ms,
            places_max: self.places_max,
        }
    }

    /// Judges an append. Returns the refusal, if it is refused.
    pub(crate) fn append(
        &mut self,
        engine: NodeId,
        incarnation: Incarnation,
        append: &AppendView<'_>,
        counts: &mut Snapshot,
    ) -> Option<Refusal> {
        match self.order.append(self.time_ns, engine, incarnation, append, &mut self.window) {
            Verdict::Ordered(_) => counts.ordered += 1,
            Verdict::Duplicate => counts.duplicates += 1,
            Verdict::Refused(refusal) => {
                counts.refused += 1;
                counts.overloaded += u64::from(refusal == Refusal::Overloaded);
                return Some(refusal);
            }
        }

        None
    }

    /// Notes a watermark of this epoch from a storage node. Returns whether it commits the opening record.
    pub(crate) fn note_watermark(&mut self, node: NodeId, watermark: SeqNum) -> bool {
        let was_opening_committed = self.commit.committed() > SeqNum::ZERO;
        let tail = self.order.tail();
        let Some(committed) = self.commit.note_watermark(node, watermark, tail) else {
            return false;
        };
        self.order.note_committed(committed);
        self.window.release(committed.next());
        self.trim();
        !was_opening_committed
    }

    /// Drops what is trimmed from the window, and from the history of epochs. The history keeps the epoch of
    /// the last trimmed record.
    fn trim(&mut self) {
        let start = self.order.committed_safe_point().start;
        let begun = self.history.partition_point(|epoch| epoch.first <= start);
        self.history.drain(..begun.saturating_sub(1));
        // The window keeps what a lagging member has not folded yet, so that the member can still follow the
        // stream.
        self.window.drop_up_to(start.min(self.folds.by_all()));
    }

    /// The start of the log, if there are records to be trimmed. Safe points at the end do not count.
    pub(crate) fn untrimmed_after(&self) -> Option<SeqNum> {
        let start = self.order.latest_safe_point().start;
        (self.collect && start < self.order.last_non_safe_point().prev()).then_some(start)
    }

    /// Returns the progress that storage nodes must be told now, if there is some.
    pub(crate) fn next_progress(&mut self, now: Now) -> Option<Message<'static>> {
        let progress = self.progress();
        if self.told_progress == progress || self.next_progress_at_ns > now.mono_ns {
            return None;
        }

        self.told_progress = progress;
        self.next_progress_at_ns = now.mono_ns.saturating_add(PROGRESS_EVERY_NS);
        let Progress { committed, folded_by_all } = progress;
        Some(Message::Progress { epoch: self.order.epoch(), committed, folded_by_all })
    }

    /// Returns the time at which storage nodes must be told new progress, in ns.
    pub(crate) fn next_progress_at_ns(&self) -> Option<u64> {
        (self.told_progress != self.progress()).then_some(self.next_progress_at_ns)
    }

    /// Makes the next report of progress due, for a storage node that has reconnected.
    pub(crate) fn repeat_progress(&mut self) {
        self.told_progress = Progress::default();
    }

    fn progress(&self) -> Progress {
        Progress { committed: self.commit.committed(), folded_by_all: self.folds.by_all_for_good() }
    }

    /// Does what is due at this time: evictions and safe points.
    pub(crate) fn pass_time(&mut self, now: Now, counts: &mut Snapshot) {
        self.leases.note_turn(now.mono_ns);
        while let Some(evict) = self.leases.next_eviction(now.mono_ns) {
            tracing::info!(
                engine = evict.engine.0,
                incarnation = evict.incarnation.0,
                heirs = ?evict.heirs.iter().map(|(heir, _)| heir.0).collect::<Vec<_>>(),
                "engine evicted"
            );
            let seq = self.order.evict(self.time_ns, &evict, &mut self.window);
            self.leases.note_evicted(&evict, seq);
            counts.evictions += 1;
        }

        self.has_more_to_forget = self.order.forget_trimmed(FORGOTTEN_PER_TURN);
        if !self.collect {
            return;
        }

        let log = LogProgress {
            committed: self.commit.committed(),
            folded: self.folds.by_quorum(),
            last_non_safe_point: self.order.last_non_safe_point(),
            has_copy: self.folds.has_copy(),
        };
        let current = self.order.latest_safe_point();
        if let Some(mut next) = self.leases.next_safe_point(now.mono_ns, current, log) {
            next.retention =
                self.keep_ns.map(|ns| self.order.next_retention(self.time_ns, ns, self.doubt));
            if self.order.move_safe_point(self.time_ns, next, &mut self.window).is_some() {
                self.doubt = self.doubt.after_safe_point();
            }
        }
    }
}

fn log_unknown(engine: NodeId, error: UnknownEngine) {
    tracing::info!(engine = engine.0, "{error}");
}
