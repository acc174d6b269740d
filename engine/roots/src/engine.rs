//! One engine: it puts the floors together, starts their tasks, and hands each applied record to them.

use std::rc::Rc;
use std::sync::Arc;

use halfmoon_client::{Executor, Log, State};
use halfmoon_host::metrics::Metrics;
use halfmoon_wire::{Evict, InstanceId, NodeId, RecordKind, RecordRef, SeqNum, tag};

use crate::base::tail_lease::{self, TailLease};
use crate::base::{Base, Parts, kept_filter, secrets};
use crate::calls::health::{self, MachineTrouble};
use crate::calls::{Calls, roots, schedules, sleepers};
use crate::tables::data::Data;
use crate::tables::feeds::Feeds;
use crate::tables::scans::Scans;
use crate::tables::switching::{self, Switches};
use crate::tables::{self, external, walls};

/// One incarnation of an engine. All of its tasks run on one thread, the engine's.
pub struct Engine {
    pub(crate) base: Rc<Base>,
    /// Changes of how tables are logged.
    switches: Rc<Switches>,
    /// The keys of the tables that are scanned.
    pub(crate) scans: Rc<Scans>,
    /// The requests from outside for the objects of tables.
    pub(crate) data: Rc<Data>,
    pub(crate) feeds: Rc<Feeds>,
    pub(crate) calls: Rc<Calls>,
}

impl Engine {
    /// Starts an engine. It takes requests once it has seen the end of the log.
    #[must_use]
    pub fn new(parts: Parts) -> Rc<Self> {
        let awake_max = parts.awake_max;
        let (base, scans) = (Rc::new(Base::new(parts)), Rc::<Scans>::default());
        let data = Rc::new(Data::new(Rc::clone(&scans)));
        let feeds = Rc::new(Feeds::new(Rc::clone(&scans)));
        let calls = Rc::new(Calls::new(Rc::clone(&base), Rc::clone(&scans), awake_max));
        let watched = Rc::clone(&calls);
        let switches = Rc::new(Switches::new(move || watched.are_running()));

        let engine = Rc::new(Self { base, switches, scans, data, feeds, calls });
        engine.follow_log();
        engine.start_tasks();
        engine
    }

    /// Starts the tasks that run for as long as the engine lives.
    fn start_tasks(&self) {
        let executor = &self.base.executor;
        let (base, calls) = (|| Rc::clone(&self.base), || Rc::clone(&self.calls));
        let (data, feeds) = (Rc::clone(&self.data), Rc::clone(&self.feeds));
        let tidy = tables::tidy(base(), Rc::clone(&self.scans), data, feeds);

        executor.spawn_reserved(sleepers::serve(calls())).map(drop).ok();
        executor.spawn_reserved(tail_lease::run(base())).map(drop).ok();
        executor.spawn_reserved(health::watch(calls())).map(drop).ok();
        executor.spawn_reserved(health::retry_failed_starts(calls())).map(drop).ok();
        executor.spawn_reserved(switching::run(base(), Rc::clone(&self.switches))).map(drop).ok();
        executor.spawn_reserved(roots::serve_resting(calls())).map(drop).ok();
        executor.spawn_reserved(schedules::serve(calls())).map(drop).ok();
        executor.spawn(walls::raise_after_upgrade(base())).map(drop).ok();
        executor.spawn_reserved(external::run(base())).map(drop).ok();
        executor.spawn_reserved(tidy).map(drop).ok();
        executor.spawn(kept_filter::fill(base())).map(drop).ok();
    }

    /// Lets the status and the metrics name the secrets that this engine cannot read. Only namespaces with a
    /// deployment count.
    pub fn survey_secrets(&self) {
        self.base.executor.spawn(secrets::survey::run(Rc::clone(&self.base))).map(drop).ok();
    }

    /// Runs the engine's tasks.
    #[must_use]
    pub fn executor(&self) -> &Executor {
        &self.base.executor
    }

    /// The log, as this engine sees it.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.base.log
    }

    /// The state store.
    #[must_use]
    pub fn state(&self) -> &State {
        &self.base.state
    }

    /// The engine's counters.
    #[must_use]
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.base.metrics
    }

    /// Whether the engine has applied the log up to the tail that the log had when the engine started.
    #[must_use]
    pub fn is_caught_up(&self) -> bool {
        self.base.is_caught_up()
    }

    /// The tail lease, which says whether the engine has recently applied the log up to its tail.
    #[must_use]
    pub fn lease(&self) -> &TailLease {
        &self.base.lease
    }

    /// Whether requests should be sent here rather than to another engine.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.base.lease.is_recent(self.base.now_ns()) && !self.calls.health.stands_aside()
    }

    /// Whether the engine cannot commit, or cannot start functions.
    #[must_use]
    pub fn has_trouble(&self) -> bool {
        self.calls.health.trouble(self.base.me.engine).is_some()
    }

    /// The trouble with which the next incarnation has to begin. It would otherwise take calls again.
    #[must_use]
    pub fn machine_trouble(&self) -> MachineTrouble {
        self.calls.health.to_hand_down()
    }

    /// Begins with the trouble of the last incarnation. Call this before the first turn.
    pub fn inherit_trouble(&self, trouble: MachineTrouble) {
        self.calls.health.inherit(trouble);
    }

    /// An engine that goes on with roots of this one, once this engine is evicted.
    #[must_use]
    pub fn heir(&self) -> Option<NodeId> {
        self.calls.heir.get()
    }

    /// Begins no more roots from now on. The roots that run already may finish.
    pub fn drain(&self) {
        self.base.stopping.set(true);
    }

    /// Whether the engine begins no more roots.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.base.is_draining()
    }

    /// Pauses this engine: it wakes no root, follows no schedule, and leaves inherited roots alone. Call this
    /// before the first turn. Requests of clients are carried out as always.
    pub fn pause(&self) {
        self.calls.pause();
    }

    /// Notes that this engine has stood still for so many ns, as in a migration of its machine. That time
    /// counts against no function.
    pub fn note_standstill(&self, ns: u64) {
        self.base.stood_still_ns.update(|before_ns| before_ns + ns);
    }

    /// Ends the pause.
    pub fn end_pause(&self) {
        self.calls.end_pause();
    }

    /// Whether the engine is paused.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.calls.is_paused()
    }

    /// The number of roots here that have not ended.
    #[must_use]
    pub fn unfinished(&self) -> usize {
        self.calls.roots.borrow().len()
    }

    /// The number of unfinished roots in the log, whichever engine has them.
    #[must_use]
    pub fn unfinished_of_cluster(&self) -> usize {
        self.base.intents.borrow().len()
    }

    /// The number of roots here that are parked, or wait long for their next attempt.
    #[must_use]
    pub fn resting(&self) -> usize {
        self.calls.beds.taken()
    }

    /// Whether no function runs here: every root is parked, or waits for its next attempt. An engine that
    /// stops leaves such roots to other engines.
    #[must_use]
    pub fn is_quiet(&self) -> bool {
        self.calls.is_quiet()
    }

    /// The horizon of a root, if the root is unfinished and belongs to this engine.
    #[must_use]
    pub fn own_horizon(&self, id: InstanceId) -> Option<SeqNum> {
        self.base.own_horizon(id)
    }

    /// The position from which on this engine needs the log. Its reports name this as its safe point. `None`
    /// if the engine has no unfinished root, and deploys nothing.
    #[must_use]
    pub fn least_horizon(&self) -> Option<SeqNum> {
        self.base.least_horizon()
    }

    /// Takes up roots that newly applied records have given to this engine. Call this in each turn, after the
    /// turn of the log's client (`halfmoon_client::Driver`).
    #[inline]
    pub fn after_turn(&self) {
        if self.is_caught_up() && !self.is_draining() {
            self.calls.take_up_roots();
        }
    }

    /// Answers all callers that wait for a root here, because this engine ends for the reason `why`. Call
    /// this when no task runs any more, and before the engine's `halfmoon_client::Driver` is closed.
    pub fn dismiss(&self, why: &str) {
        roots::dismiss(&self.calls, why);
    }

    /// Subscribes this engine to the records that the log applies. The engine has a reference to the log, so
    /// the log gets only a weak reference to the engine. Otherwise, neither would ever be dropped.
    fn follow_log(self: &Rc<Self>) {
        let weak = Rc::downgrade(self);
        self.base.log.on_apply(move |record| {
            if let Some(engine) = weak.upgrade() {
                engine.apply(record);
            }
        });
        let base = Rc::downgrade(&self.base);
        self.base.log.set_least_horizon(move || base.upgrade()?.least_horizon());
    }

    /// Notes what an applied record says. This comes before any task learns of the record.
    fn apply(&self, record: RecordRef<'_>) {
        self.base.kept_filter.borrow_mut().note_record(record.seq());
        self.base.apply_to_transactions(record);
        match record.kind() {
            RecordKind::Evict => self.apply_evict(record),
            RecordKind::Data => {
                self.base.cache.apply(record);
                self.scans.apply(record);
                self.feeds.followers.apply(record);
                let (registry, intent, loads) = (tag::registry(), tag::intent(), tag::loads());
                let waits = tag::waits();
                for pos in record.tags() {
                    if pos.tag() == registry {
                        self.base.apply_deploy(record);
                        self.feeds.followers.tidy(&self.base);
                    } else if pos.tag() == intent {
                        self.calls.apply_intent(record);
                    } else if pos.tag() == loads {
                        self.base.meter.apply(record, self.base.now_ns());
                    } else if pos.tag() == waits {
                        let admission = &mut self.calls.admission.borrow_mut();
                        self.calls.sleepers.apply(&self.base, admission, record);
                    }
                }
            }
            RecordKind::Open | RecordKind::SafePoint => {}
        }
    }

    fn apply_evict(&self, record: RecordRef<'_>) {
        let evict = match Evict::parse(record.payload()) {
            Ok(evict) => evict,
            Err(error) => {
                tracing::error!(seq = %record.seq(), %error, "an evict record does not parse");
                return;
            }
        };

        self.switches.evicted(&evict);
        self.base.meter.forget(evict.engine);

        // This must come before the engine reports that it has applied this record. After that report, the
        // sequencer ignores the safe point of the evicted engine. From then on, only the safe point of this
        // engine keeps what the inherited roots need.
        self.calls.apply_evict(evict, record.seq());
    }
}
