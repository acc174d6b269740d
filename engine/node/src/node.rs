//! The engine's main thread.
//!
//! One loop serves the network, the workers, the gateway's commands and the engine's tasks. Each turn of the
//! loop ends with a wait for any of these.

mod bell;
mod error;
mod neighbours;
mod pause;
mod publication;
mod start;

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use halfmoon_client::{Driver, MetaDirectory, Pace};
use halfmoon_gateway::{Addresses, Gateway, LAST_ANSWERS_WITHIN};
use halfmoon_rdma::Wire;
use halfmoon_reactor::SharedReactor;
use halfmoon_roots::command::{Command, Commands};
use halfmoon_roots::{Engine, carry_out};
use halfmoon_transport::metrics::note_turn;
use halfmoon_transport::{ExposeError, Memory, RegionId, Transport as _};
use halfmoon_workers::workers::{Expose, Workers};

use crate::config::Config;
use crate::status::{self, Constants, Network};
use crate::successor::{SuccessorWatch, is_number_taken};
use bell::WatchedBell;
pub use error::RunError;
use neighbours::Neighbours;
use pause::PauseWatch;
use publication::Publication;

/// The longest sleep. An idle engine notices a request to stop after this time at the latest.
const IDLE_SLEEP_MAX: Duration = Duration::from_millis(200);
/// The longest sleep while calls run. Their workers are watched in each turn.
const SLEEP_MAX: Duration = Duration::from_millis(20);
/// If more than this lies between two turns, the engine has stood still.
const STANDSTILL_FROM: Duration = Duration::from_millis(500);
/// The longest sleep while a message waits for room on the way to a worker. The worker does not ring the
/// doorbell when there is room again.
const SLEEP_FOR_ROOM_MAX: Duration = Duration::from_micros(500);
/// The least time between two rounds of the work that is not due in each turn.
const CHORES_EVERY: Duration = Duration::from_millis(50);
/// The most commands of the gateway that are taken in one turn.
const COMMANDS_PER_TURN_MAX: usize = 256;
/// The longest time that one turn spends on commands before the network is served. The same limit holds for
/// tasks. With this limit, the engine reports to the sequencer in time even when it gets only a tenth of a
/// processor. The fixed cost of a turn is still small compared with this time.
const WORK_MAX: Duration = Duration::from_millis(5);
/// The longest time that a stopped engine waits until its last messages have left.
const LAST_MESSAGES_WITHIN: Duration = Duration::from_millis(200);
/// The most memory of workers that RDMA adapters lock. That is 21 arenas, or five for each processor of a
/// usual engine. Without a limit, hundreds of workers could lock all memory of a host.
const LOCKED_ARENAS_MAX_BYTES: usize = 1 << 30;

/// The engine's client of the log and the state store, which owns the lanes to the other nodes.
type Lanes = Driver<Wire, MetaDirectory>;

/// Runs an engine until `stop` is set. Then the engine gives notice, starts no new roots, gives running roots
/// time to end, answers all callers, and returns. An engine that was evicted, or has fallen behind the start
/// of the log, restarts as a new incarnation.
pub fn run(mut config: Config, stop: Arc<AtomicBool>) -> Result<(), RunError> {
    let mut machine = start::Machine::prepare(&config)?;
    loop {
        let mut node = Node::start(config.clone(), &machine)?;
        tracing::info!(
            http = %node.publication.entry.address,
            incarnation = node.publication.entry.incarnation().0,
            "engine started"
        );

        // If the engine begins anew, it listens on the same ports, because clients know them by now.
        if let Some(gateway) = &node.gateway {
            Addresses { http: config.http, admin: config.admin } = gateway.addresses();
        }

        let outcome = node.serve(&stop);
        let (successor, incarnation) =
            (node.successor.clone(), node.publication.entry.incarnation());
        machine.last_trouble = Some(node.engine.machine_trouble());
        node.end(match &outcome {
            Ok(()) => "the engine is stopping",
            Err(RunError::Evicted | RunError::Behind | RunError::Replaced { .. }) => {
                "this engine was evicted"
            }
            Err(_) => "the engine stops after an error",
        });

        match outcome {
            Err(error @ (RunError::Evicted | RunError::Behind))
                if !stop.load(Ordering::Relaxed) =>
            {
                // A new incarnation would push out an engine that was started in this one's place.
                if is_number_taken(&*config.meta, config.node, incarnation)?
                    && let Some(address) = successor.wait_for_address()
                {
                    return Err(RunError::Replaced { node: config.node, address: Some(address) });
                }
                tracing::warn!(%error, "the engine starts a new incarnation");
            }
            Err(RunError::Replaced { node, .. }) => {
                return Err(RunError::Replaced { node, address: successor.wait_for_address() });
            }
            outcome => return outcome,
        }
    }
}

/// A running engine, with all that its thread serves.
struct Node {
    config: Config,
    reactor: SharedReactor,
    bell: WatchedBell,
    driver: Lanes,
    engine: Rc<Engine>,
    workers: Rc<Workers>,
    commands: Arc<Commands>,
    gateway: Option<Gateway>,
    constants: Constants,
    /// The beginning of the engine's clock.
    began: Instant,
    /// The gateway's address in the metadata store.
    publication: Publication,
    /// Finds out whether another process has this engine's number.
    successor: SuccessorWatch,
    neighbours: Neighbours,
    /// When the last turn has begun, on the engine's clock.
    last_turn: Duration,
    /// When chores are due next, on the same clock.
    next_chores: Duration,
    /// Set while the cluster is paused.
    pause: Option<PauseWatch>,
    /// Whether this process has had an earlier incarnation.
    is_restarted: bool,
    phase: Phase,
}

/// How far an engine is with its stop.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Serving,
    /// The engine is not ready, but takes calls, because balancers have yet to notice that.
    Notice {
        until: Instant,
    },
    /// The running roots get time to end.
    Draining {
        until: Instant,
    },
}

/// Exposes memory to the other nodes, over their lanes.
struct ExposeOverLanes<'a>(&'a mut Lanes);

impl Expose for ExposeOverLanes<'_> {
    fn expose(&mut self, memory: Arc<dyn Memory>) -> Result<RegionId, ExposeError> {
        self.0.expose(memory)
    }

    fn withdraw(&mut self, region: RegionId) {
        self.0.withdraw(region);
    }
}

impl Node {
    /// Runs turns until the engine has stopped, or cannot go on.
    fn serve(&mut self, stop: &AtomicBool) -> Result<(), RunError> {
        let _pinned = halfmoon_reactor::pinning::pin();
        loop {
            match self.phase {
                Phase::Serving if stop.load(Ordering::Relaxed) => self.give_notice(),
                Phase::Notice { until } if Instant::now() >= until => self.drain(),
                Phase::Draining { until } if self.engine.is_quiet() || Instant::now() >= until => {
                    return Ok(());
                }
                Phase::Serving | Phase::Notice { .. } | Phase::Draining { .. } => {}
            }

            self.run_turn()?;
            self.check_membership()?;
            if self.pause.take_if(|pause| pause.has_ended()).is_some() {
                tracing::info!("the pause has ended: calls and schedules go on");
                self.engine.end_pause();
            }
        }
    }

    /// Returns an error if this engine has lost its place in the cluster, or its view of the log.
    fn check_membership(&self) -> Result<(), RunError> {
        let (node, log) = (self.config.node, self.engine.log());
        if log.is_evicted() {
            let is_replaced = self.engine.heir() == Some(node);
            let replaced = RunError::Replaced { node, address: None };
            return Err(if is_replaced { replaced } else { RunError::Evicted });
        }
        if log.is_broken() {
            return Err(RunError::Broken);
        }
        if log.is_behind() {
            return Err(RunError::Behind);
        }

        let now_ns = self.engine.executor().now_ns();
        if !self.engine.lease().is_fresh(now_ns) && self.successor.found().is_some() {
            return Err(RunError::Replaced { node, address: None });
        }
        Ok(())
    }

    /// Tells balancers and clients to go elsewhere.
    fn give_notice(&mut self) {
        self.phase = Phase::Notice { until: Instant::now() + self.config.stop_notice };
        self.commands.set_ready(false);
        if let Some(gateway) = &self.gateway {
            gateway.drain();
        }
        self.publication.withdraw();
    }

    /// Stops starting new roots. The gateway keeps running: it tells clients that the engine stops, and
    /// answers requests that are under way.
    fn drain(&mut self) {
        tracing::info!("stopping: no new calls are started");
        self.engine.drain();
        self.workers.drain();
        self.phase = Phase::Draining { until: Instant::now() + self.config.drain };
    }

    /// Runs one turn: takes the requests of workers and clients, lets the tasks run, sends, and then waits.
    fn run_turn(&mut self) -> Result<(), RunError> {
        let began = Instant::now();
        let now = began - self.began;
        let gap = now - std::mem::replace(&mut self.last_turn, now);
        if gap >= STANDSTILL_FROM {
            self.engine.note_standstill(nanos(gap));
        }
        self.workers.handle_reports(now);
        let may_have_commands = self.carry_out_commands(began);

        let now_ns = nanos(now);
        let pace = self.driver.turn(now_ns);
        self.engine.after_turn();

        self.commands.set_caught_up(self.engine.is_caught_up());
        // An evicted engine that cannot catch up is published, too, so that the status has its trouble.
        let is_known = self.engine.is_caught_up() || self.is_restarted && self.engine.has_trouble();
        if is_known && self.phase == Phase::Serving && self.publish()? {
            self.commands.set_ready(self.engine.is_ready());
        }

        // Starts workers, gives them their invocations, and fetches the binaries that they lack.
        for version in self.workers.carry_out(&mut ExposeOverLanes(&mut self.driver)) {
            let fetch =
                Rc::clone(&self.workers).fetch(self.engine.state().clone(), now_ns, version);
            self.engine.executor().spawn_reserved(fetch).map(drop).ok();
        }

        // Functions wait for their answers, and nothing waits for metrics. So the answers go first.
        let waits_for_room = self.workers.flush();
        let is_chore_due = now >= self.next_chores;
        if is_chore_due {
            self.next_chores = now + CHORES_EVERY;
            self.do_chores(began);
        }
        // So whoever has waited for the end of all calls reads exact figures.
        if is_chore_due || self.workers.is_idle() {
            self.update_metrics();
        }

        let ended = self.began.elapsed();
        note_turn(ended - now);
        let is_busy = pace.busy || may_have_commands || self.engine.executor().has_ready();
        let sleep =
            if is_busy { Duration::ZERO } else { self.longest_sleep(pace, waits_for_room, ended) };
        self.reactor.borrow_mut().wait(sleep)?;
        self.workers.awake();
        self.bell.watch_again(&self.reactor);
        Ok(())
    }

    /// Does the work that is not due in each turn.
    #[cold]
    fn do_chores(&mut self, now: Instant) {
        self.neighbours.exchange(&self.workers, self.config.pool.processors);
        let traffic = self.driver.endpoint_mut().transport().traffic();
        self.config.traffic.update_if_due(now, || traffic, self.driver.lanes());
        self.workers
            .limit_locked_arenas((traffic.rdma.lanes > 0).then_some(LOCKED_ARENAS_MAX_BYTES));
    }

    /// Carries out the commands of a turn that has begun at this time. Returns whether some may be left.
    fn carry_out_commands(&mut self, began: Instant) -> bool {
        for _ in 0..COMMANDS_PER_TURN_MAX {
            let Some(command) = self.commands.pop() else { return false };
            self.carry_out(command);
            if began.elapsed() >= WORK_MAX {
                break;
            }
        }
        true
    }

    /// How long this thread may sleep if nothing wakes it.
    fn longest_sleep(&self, pace: Pace, waits_for_room: bool, now: Duration) -> Duration {
        let is_idle =
            self.phase == Phase::Serving && self.commands.is_ready() && self.workers.is_idle();
        let sleep_max = match (waits_for_room, is_idle) {
            (true, _) => SLEEP_FOR_ROOM_MAX,
            (false, false) => SLEEP_MAX,
            (false, true) => IDLE_SLEEP_MAX,
        };
        match pace.wake_at_ns {
            Some(at_ns) => Duration::from_nanos(at_ns).saturating_sub(now).min(sleep_max),
            None => sleep_max,
        }
    }

    fn update_metrics(&mut self) {
        let (metrics, traffic) =
            (self.engine.metrics(), self.driver.endpoint_mut().transport().traffic());
        metrics.ready.store(u64::from(self.commands.is_ready()), Ordering::Relaxed);
        let unfinished = self.engine.unfinished() as u64;
        metrics.roots_unfinished.store(unfinished, Ordering::Relaxed);

        let forwarder = self.engine.log().unreachable_forwarder();
        let before =
            metrics.forwarder_unreachable.swap(forwarder.is_some().into(), Ordering::Relaxed);
        if let Some((node, address)) = forwarder.filter(|_| before == 0) {
            tracing::warn!(%node, address, "cannot reach the forwarder, so records come from the sequencer");
        }

        metrics.applied_seqnum.store(self.engine.log().applied().0, Ordering::Relaxed);
        let places = self.engine.log().places();
        metrics.log_places.store(places.taken, Ordering::Relaxed);
        metrics.log_places_max.store(places.max, Ordering::Relaxed);
        let stats = self.engine.log().stats();
        metrics.log_records.store(stats.records, Ordering::Relaxed);
        metrics.log_bytes.store(stats.bytes, Ordering::Relaxed);
        metrics.log_applied_bytes_total.store(stats.applied_bytes, Ordering::Relaxed);
        let age_s = stats.safe_point_age_ns / 1_000_000_000;
        metrics.safe_point_age_seconds.store(age_s, Ordering::Relaxed);

        metrics.lanes_tcp.store(traffic.tcp.lanes, Ordering::Relaxed);
        metrics.lanes_rdma.store(traffic.rdma.lanes, Ordering::Relaxed);
        metrics.lane_bytes_tcp_total.store(traffic.tcp.bytes, Ordering::Relaxed);
        metrics.lane_bytes_rdma_total.store(traffic.rdma.bytes, Ordering::Relaxed);
        let copied = traffic.tcp.copied + traffic.rdma.copied;
        metrics.lane_bytes_copied_total.store(copied, Ordering::Relaxed);
    }

    /// Publishes the gateway's address, once. Returns whether that is done.
    fn publish(&mut self) -> Result<bool, RunError> {
        if !self.publication.is_published() {
            self.publication.publish()?;
            if self.publication.is_published() && self.engine.is_caught_up() {
                tracing::info!(applied = self.engine.log().applied().0, "engine ready");
            }
        }
        Ok(self.publication.is_published())
    }

    fn carry_out(&mut self, command: Command) {
        let Self { engine, workers, driver, constants, phase, .. } = self;
        carry_out(engine, command, &mut |status| {
            status.stopping = *phase != Phase::Serving;
            let traffic = driver.endpoint_mut().transport().traffic();
            let network = Network { traffic, lanes: driver.lanes().collect() };
            status::complete(status, workers, constants, &network);
        });
    }

    /// Ends the engine. First answers all callers, with `why` as the reason.
    fn end(mut self, why: &'static str) {
        self.commands.set_ready(false);
        self.commands.set_caught_up(false);
        self.workers.stop();

        // Tasks keep each other's shared data alive, so all of them are dropped together. Only then is it
        // known how far each root has come, so that its callers can be told whether it may have had effects.
        self.engine.executor().clear();
        self.engine.dismiss(why);
        self.commands.close(why);

        self.driver.close();
        self.send_last_messages();
        self.config.traffic.note(self.driver.endpoint_mut().transport().traffic());
        if let Some(gateway) = self.gateway.take() {
            gateway.stop(LAST_ANSWERS_WITHIN);
        }

        // The address is withdrawn last, because the metadata store may be slow. No caller waits for this
        // engine any more.
        self.publication.end();
    }

    /// Waits until the last messages have left. They let other engines take over the unfinished roots at
    /// once.
    fn send_last_messages(&mut self) {
        let end = Instant::now() + LAST_MESSAGES_WITHIN;
        while self.driver.endpoint_mut().has_lanes() && Instant::now() < end {
            self.driver.turn(nanos(self.began.elapsed()));
            if self.reactor.borrow_mut().wait(LAST_MESSAGES_WITHIN / 20).is_err() {
                return;
            }
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
