//! Readers of feeds. Each goes from engine to engine with its cursor, and some are slow. One feed is of the
//! table that functions share. The other table is written from outside, and its feed is ended now and then.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};

use halfmoon_api::objects::Object;
use halfmoon_feeds::{FeedCommand, Hub, Keys, Limits, Pump, Reader, Start};
use halfmoon_roots::command::{Command, NotDone};
use halfmoon_roots::{Engine, carry_out};

use super::outside::SHARED;
use super::{Client, FunctionWork, TIMEOUT_NS};
use crate::check::feeds::{Finding, Got};
use crate::random::{Concern, Random};
use crate::time::{MILLI, SECOND};
use crate::work::programs;

/// The tables with feeds, by their full names.
pub(super) const TABLES: [&str; 2] = ["default/fed", SHARED];
/// The number of readers that one engine serves at a time.
const READERS_AT_ONCE: usize = 3;

const OWN_CURSOR: &str = "the cursor of another table is refused";

/// The readers of all engines. One that is in use has a second owner.
pub(super) type Readers = Vec<Rc<RefCell<Got>>>;

struct Local {
    engine: Weak<Engine>,
    /// How late a pump runs after it is woken, as on a busy thread.
    lag_ns: u64,
}

impl halfmoon_feeds::Engine for Local {
    fn send(&self, command: FeedCommand) {
        if let Some(engine) = self.engine.upgrade() {
            carry_out(&engine, Command::Feed(Box::new(command)), &mut |_| {});
        }
    }

    fn spawn(&self, pump: Pump) {
        let Some(engine) = self.engine.upgrade() else { return };
        let (executor, lag_ns) = (engine.executor().clone(), self.lag_ns);
        drop(engine.executor().spawn(async move {
            let (mut run, mut waits) = (pin!(pump.run()), false);
            let mut is_woken = |context: &mut Context<'_>| {
                waits = !waits;
                if waits { run.as_mut().poll(context).map(|()| false) } else { Poll::Ready(true) }
            };
            while poll_fn(&mut is_woken).await {
                executor.sleep(lag_ns).await;
            }
        }));
    }
}

impl FunctionWork {
    /// Reports a finding. Returns `None` if there is one.
    pub(super) fn judge_feed(&self, finding: Finding) -> Option<()> {
        finding.map_err(|(rule, what)| self.report(rule, what)).ok()
    }
}

impl Client {
    /// Declares the feeds, starts this engine's readers, and writes until the run stops.
    pub(super) async fn use_feeds(mut self) -> Option<()> {
        self.declare_feeds(true).await?;

        let usual = Limits::default();
        let [of_one, of_all, read] =
            [(); 3].map(|()| self.random.pick(&[1, 3000]).filter(|_| self.random.chance(600_000)));
        let limits = Limits {
            queue_bytes: *of_one.unwrap_or(&usual.queue_bytes),
            queued_bytes: *of_all.unwrap_or(&usual.queued_bytes),
            read_bytes: *read.unwrap_or(&usual.read_bytes),
        };
        let lag_ns = self.random.skewed(1..=50 * MILLI);
        let hub = Hub::new(Local { engine: Rc::downgrade(&self.engine), lag_ns }, limits);
        for _ in 0..READERS_AT_ONCE {
            let random = Random::new(self.random.draw(), Concern::Workload, 0);
            let (work, engine, counted) =
                (self.work.clone(), self.engine.clone(), self.counted.clone());
            let client = Self { work, engine, random, cursor: self.cursor, counted };
            let spawned = self.engine.executor().spawn(client.serve_readers(Arc::clone(&hub)));
            assert!(spawned.is_ok(), "an engine has few clients");
        }

        while !self.work.is_stopped.get() {
            self.pause().await;
            if self.random.chance(5_000) {
                self.declare_feeds(false).await?;
                self.pause().await;
                self.declare_feeds(true).await?;
            }
            // Some commits have several pieces.
            let (count, len) = if self.random.chance(15_000) { (48, 2000) } else { (3, 8) };
            let object = |_| {
                let key = vec![self.random.below(3) as u8, self.random.below(count * 2) as u8];
                Object {
                    key,
                    value: self.random.chance(850_000).then(|| vec![self.random.draw() as u8; len]),
                }
            };
            let objects = (0..count).map(object).collect();
            self.write(TABLES[0].to_owned(), objects).await;
        }
        Some(())
    }

    /// Returns `None` if the run has stopped.
    async fn declare_feeds(&mut self, has_both: bool) -> Option<()> {
        (!self.work.is_stopped.get()).then_some(())?;
        let keep_s = [1, 1, 3600][self.work.seed as usize % 3];
        let of_shared = (!self.work.is_bank_stored).then_some(keep_s);
        self.deploy_one(programs::with_feeds(if has_both { keep_s } else { 0 }, of_shared)).await;
        Some(())
    }

    /// Serves one reader after the other. When the run has stopped, each reads to the end of its table.
    async fn serve_readers(mut self, hub: Arc<Hub<Local>>) {
        loop {
            self.pause().await;
            let Some(got) = self.next_reader() else { return };
            if let Some(Err(NotDone::CursorGone(_))) = self.read_feed(&hub, &got).await {
                let Got { table, cursor, .. } = &*got.borrow();
                let ledger = self.work.feeds.borrow();
                cursor
                    .as_ref()
                    .map(|it| self.work.judge_feed(ledger.judge_gone(table, it.position)));
                self.work.readers.borrow_mut().retain(|other| !Rc::ptr_eq(other, &got));
            }
        }
    }

    fn next_reader(&mut self) -> Option<Rc<RefCell<Got>>> {
        let mut all = self.work.readers.borrow_mut();
        let idle = all.iter().filter(|got| Rc::strong_count(got) == 1);
        if self.work.is_stopped.get() {
            return idle.into_iter().find(|got| !self.is_at_end(&got.borrow())).cloned();
        }
        let known = self.random.pick(&Vec::from_iter(idle)).map(|got| Rc::clone(got));
        known.filter(|_| self.random.chance(850_000)).or_else(|| {
            let is_shared = !self.work.is_bank_stored && self.random.chance(400_000);
            let first = if is_shared { b'a' } else { self.random.below(3) as u8 };
            let keys = match self.random.below(3) {
                0 => Keys::One(vec![first, self.random.below(2) as u8]),
                1 => Keys::Prefix(vec![first]),
                _ => Keys::Prefix(Vec::new()),
            };
            let (table, snapshot) = (TABLES[usize::from(is_shared)], self.random.chance(500_000));
            let got = Got { table, keys, cursor: None, snapshot: snapshot.then(BTreeMap::new) };
            Some(Rc::clone(all.push_mut(Rc::new(got.into()))))
        })
    }

    fn is_at_end(&self, got: &Got) -> bool {
        let last = self.work.feeds.borrow().last_commit(got.table);
        got.cursor.as_ref().is_none_or(|it| it.position >= last && it.last_key.is_none())
    }

    /// Reads for a while. `None`: the engine is late, or a rule is broken.
    async fn read_feed(
        &mut self,
        hub: &Arc<Hub<Local>>,
        got: &RefCell<Got>,
    ) -> Option<Result<(), NotDone>> {
        let (table, keys, start) = match &*got.borrow() {
            Got { table, keys, cursor: Some(it), .. } => {
                (*table, keys.clone(), Start::After(it.clone()))
            }
            Got { table, keys, snapshot: Some(_), .. } => (*table, keys.clone(), Start::Snapshot),
            Got { table, keys, .. } => (*table, keys.clone(), Start::Now),
        };
        let executor = self.engine.executor().clone();
        let open = |table: &str, start| {
            let open = Reader::open(Arc::clone(hub), table.to_owned(), keys.clone(), start);
            executor.timeout_at(executor.now_ns() + TIMEOUT_NS, open)
        };
        if matches!(start, Start::After(_)) && self.random.chance(50_000) {
            let other = TABLES[usize::from(table == TABLES[0])];
            if let Ok(Ok(_)) = open(other, start.clone()).await {
                self.work.report(OWN_CURSOR, format!("{other} takes {start:?}"));
            }
        }
        let mut reader = match open(table, start).await.ok()? {
            Ok(reader) => reader,
            Err(error) => return Some(Err(error)),
        };

        for _ in 0..self.random.skewed(1..=200) {
            let events = match executor
                .timeout_at(executor.now_ns() + TIMEOUT_NS, reader.next())
                .await
                .ok()?
            {
                Ok(events) => events,
                Err(error) => return Some(Err(error)),
            };
            // A connection may break after any event.
            let heartbeat = reader.heartbeat();
            for event in events.iter().map(|event| &**event).chain(&heartbeat) {
                self.work.judge_feed(
                    self.work.feeds.borrow().judge_event(&mut got.borrow_mut(), event),
                )?;
                (!self.random.chance(10_000)).then_some(())?;
            }

            if self.work.is_stopped.get() && self.is_at_end(&got.borrow()) {
                break;
            } else if self.random.chance(50_000) && !self.work.is_stopped.get() {
                executor.sleep(self.random.skewed(MILLI..=3 * SECOND)).await;
            }
            executor.timeout_at(executor.now_ns() + 50 * MILLI, reader.wait()).await.ok();
        }
        Some(Ok(()))
    }
}
