//! A client of a cluster's log, for benchmarks. It appends one record after the other, or many at once.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use halfmoon_client::{AppendRequest, Appended, Driver, Log, MetaDirectory, Options};
use halfmoon_meta::{MetaStore, cluster, nodes};
use halfmoon_rdma::{Choice, Wire, wire};
use halfmoon_reactor::{Options as ReactorOptions, Polling, Reactor, SharedReactor};
use halfmoon_wire::{NodeId, Role, SeqNum, Tag};

use crate::early_end::check_interrupted;
use crate::load::{Calls, histogram};

/// The time between two appends when an idle log is measured. It is long enough for all threads of the
/// cluster to go to sleep.
pub const IDLE_EVERY: Duration = Duration::from_millis(4);
/// The tag of all records that benchmarks append.
pub(crate) const TAG: Tag = Tag(0xbe4c);
/// The maximum number of entries in `LogClient::lanes_lost_ns`.
const LANES_LOST_MAX: usize = 100_000;
/// How long the log may take to come up.
const UP_WITHIN: Duration = Duration::from_secs(30);
/// How long the client sleeps if none of its tasks has a timer.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// A client of a cluster's log. The thread that calls it also does its I/O.
pub struct LogClient {
    reactor: SharedReactor,
    pub(crate) driver: Driver<Wire, MetaDirectory>,
    /// The origin of the client's clock. All its times in ns count from this moment.
    pub(crate) begin: Instant,
    /// The times in ns at which lanes went down.
    pub(crate) lanes_lost_ns: Vec<u64>,
}

impl LogClient {
    /// Joins the log of the cluster that `meta` describes, as the engine `node`.
    pub fn join(
        meta: Arc<dyn MetaStore>,
        node: NodeId,
        polling: Polling,
        transport: Choice,
    ) -> anyhow::Result<Self> {
        let mut client = Self::dial(meta, node, Role::Engine, polling, transport)?;
        client.wait_until_up()?;
        Ok(client)
    }

    /// Waits until the log has taken a first append.
    pub(crate) fn wait_until_up(&mut self) -> anyhow::Result<()> {
        let log = self.driver.log();
        let first_append = async move { append(&log, &[0; 16]).await };
        self.run(UP_WITHIN, first_append)?.context("the log did not accept the first append")?;
        Ok(())
    }

    /// Connects a client, without waiting for any answer.
    pub(crate) fn dial(
        meta: Arc<dyn MetaStore>,
        node: NodeId,
        role: Role,
        polling: Polling,
        transport: Choice,
    ) -> anyhow::Result<Self> {
        let reactor = Reactor::shared(ReactorOptions { polling, ..ReactorOptions::default() })?;
        let cluster = cluster::read(&*meta)?.id();
        let incarnation = nodes::next_incarnation(&*meta, node)?;
        let waker = reactor.borrow().waker();
        let directory = MetaDirectory::new(meta, waker)?;
        let options = Options::new(cluster, role, node, incarnation);
        let driver = Driver::new(wire(reactor.clone(), transport), directory, &options, 0);
        Ok(Self { reactor, driver, begin: Instant::now(), lanes_lost_ns: Vec::new() })
    }

    /// The time since `begin`.
    fn now_ns(&self) -> u64 {
        nanos(self.begin.elapsed())
    }

    /// Does all I/O and runs all tasks until the future ends. Returns its result.
    pub(crate) fn run<T: 'static>(
        &mut self,
        within: Duration,
        future: impl Future<Output = T> + 'static,
    ) -> anyhow::Result<T> {
        self.run_checked(within, future, || Ok(()))
    }

    /// The same, but an error of `check` gives the future up.
    fn run_checked<T: 'static>(
        &mut self,
        within: Duration,
        future: impl Future<Output = T> + 'static,
        check: fn() -> anyhow::Result<()>,
    ) -> anyhow::Result<T> {
        let result = Rc::new(RefCell::new(None));
        let slot = Rc::clone(&result);
        let task = async move {
            let value = future.await;
            *slot.borrow_mut() = Some(value);
        };

        self.driver.executor().spawn(task).map_err(|_| anyhow::anyhow!("too many tasks"))?;

        let deadline = Instant::now() + within;
        loop {
            let lost_before = self.driver.metrics().lanes_lost;
            let pace = self.driver.turn(self.now_ns());
            let has_lost_lane = self.driver.metrics().lanes_lost > lost_before;
            if has_lost_lane && self.lanes_lost_ns.len() < LANES_LOST_MAX {
                self.lanes_lost_ns.push(self.now_ns());
            }

            if let Some(value) = result.borrow_mut().take() {
                return Ok(value);
            }
            check()?;
            anyhow::ensure!(
                Instant::now() < deadline,
                "timed out after {within:?}: is the log up?"
            );

            let until_next_task = pace.wake_at_ns.map_or(SLEEP_MAX, |at_ns| {
                Duration::from_nanos(at_ns.saturating_sub(self.now_ns()))
            });
            let sleep = if pace.busy { Duration::ZERO } else { until_next_task };
            self.reactor.borrow_mut().wait(sleep)?;
        }
    }

    /// Makes appends one at a time, on a slow schedule. Measures the latency of an idle log.
    pub fn idle(&mut self, size_bytes: usize, lasting: Duration) -> anyhow::Result<Calls> {
        let (log, executor) = (self.driver.log(), self.driver.executor());
        let begin = self.begin;
        let task = async move {
            let mut latency_us = histogram();
            let payload = vec![7; size_bytes];
            let first_ns = executor.now_ns();
            let end_ns = first_ns + nanos(lasting);
            let mut due_ns = first_ns;
            while due_ns < end_ns {
                executor.sleep_until(due_ns).await;
                // If the sleep ends late, the timer is to blame, not the log. So the latency counts from now,
                // and not from when the append was due.
                let start_ns = due_ns.max(nanos(begin.elapsed()));
                append(&log, &payload).await?;
                latency_us.saturating_record((nanos(begin.elapsed()) - start_ns) / 1000);
                due_ns += nanos(IDLE_EVERY);
            }
            anyhow::Ok(latency_us)
        };

        let mut calls = Calls::new();
        calls.latency_us = self.run_checked(lasting * 4 + UP_WITHIN, task, check_interrupted)??;
        calls.elapsed = lasting;
        Ok(calls)
    }

    /// Keeps `depth` appends in flight. Measures the highest rate, and the latency at that rate.
    pub fn peak(
        &mut self,
        depth: usize,
        size_bytes: usize,
        lasting: Duration,
    ) -> anyhow::Result<Calls> {
        let mut calls = Calls::new();
        let latency_us = Rc::new(RefCell::new(histogram()));
        let (log, executor) = (self.driver.log(), self.driver.executor());
        let start = Instant::now();
        let end = start + lasting;

        let latencies_of_all = Rc::clone(&latency_us);
        let task = async move {
            // Each task has one append in flight.
            let mut tasks = Vec::with_capacity(depth);
            for _ in 0..depth {
                let (log, latency_us) = (log.clone(), Rc::clone(&latencies_of_all));
                let appends = async move {
                    let payload = vec![7; size_bytes];
                    let mut begin = Instant::now();
                    while begin < end {
                        append(&log, &payload).await?;
                        let now = Instant::now();
                        latency_us.borrow_mut().saturating_record(nanos(now - begin) / 1000);
                        begin = now;
                    }
                    anyhow::Ok(())
                };
                let task = executor.spawn(appends);
                tasks.push(task.map_err(|_| anyhow::anyhow!("too many tasks"))?);
            }

            for task in tasks {
                task.await.map_err(|_| anyhow::anyhow!("a task was aborted"))??;
            }
            anyhow::Ok(())
        };

        self.run_checked(lasting * 2 + UP_WITHIN, task, check_interrupted)??;
        calls.elapsed = start.elapsed();
        calls.latency_us = latency_us.replace(histogram());
        Ok(calls)
    }
}

pub(crate) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Appends a record, and waits until it is committed. Returns its position.
async fn append(log: &Log, payload: &[u8]) -> anyhow::Result<SeqNum> {
    let request = AppendRequest { horizon: SeqNum::MAX, conditions: &[], tags: &[TAG], payload };
    match log.append(&request).await? {
        Appended::At(seq) => Ok(seq),
        other @ (Appended::Conflict { .. }
        | Appended::Gap { .. }
        | Appended::RootGone { .. }
        | Appended::Evicted
        | Appended::Invalid) => anyhow::bail!("an unconditional append was refused: {other:?}"),
    }
}
