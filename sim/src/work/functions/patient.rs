//! Clients of the roots that wait, or fail for long. They are clients of their own, so that the others keep
//! their pace.

use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Cancelled, Command, Resolve, Resolved, RootStatus};
use halfmoon_wire::{FunctionName, InstanceId};

use super::{Client, NO_FAULT};
use crate::check::functions::Task;
use crate::check::waits::PROMISES;
use crate::random::Random;
use crate::time::MILLI;
use crate::work::programs::{self, BANK, FIRST_STORED, PUT, Program, encode_number};

/// The longest pause before a client turns to the next order, in ns.
const NUDGE_WITHIN_NS: u64 = 40 * MILLI;

/// The chance, in millionths, that a client deploys a new version before it turns to the next order.
const RELEASE_CHANCE: u64 = 40_000;

/// The chance, in millionths, that a client cancels a saga before it turns to the next order.
const SAGA_CANCELLED_CHANCE: u64 = 60_000;

const ONE_VALUE: &str = "a promise has the value that was acknowledged";

/// Draws a root that is likely to be suspended.
pub(super) fn draw_patient(random: &mut Random) -> (Program, Task) {
    let mut below = |end: u64| u8::try_from(random.below(end)).unwrap_or(0);
    // A table that is switched, or an external one.
    let table = [0, 0, 1, 1, FIRST_STORED, FIRST_STORED, FIRST_STORED + 1][usize::from(below(7))];
    match below(34) {
        kind @ 0..4 => {
            let (counter, table, ms) = (below(BANK.counters.into()), below(2), 1 + below(250));
            (Program::Sleeper { counter, table, ms, is_flaky: kind < 2 }, Task::Sleeper { counter })
        }
        4 | 5 => (Program::Order { ms: below(30) * below(2) }, Task::Order),
        6 | 7 => (Program::Listener { pause: below(256) >> below(6) }, Task::ChecksItself),
        8..11 => (Program::Lister { table, ms: 1 + (below(255) >> below(6)) }, Task::ChecksItself),
        11 | 12 => (Program::Parent { child_ms: 1 + below(60), ms: below(40) }, Task::ChecksItself),
        13..16 => (Program::Copier { table, ms: below(10) }, Task::ChecksItself),
        16 => (Program::Postpone { ms: below(256) >> below(6) }, Task::ChecksItself),
        21..27 => (
            Program::Saga { table: below(2), max_attempts: below(4), by_callee: below(3) > 0 },
            Task::Saga,
        ),
        28..31 => (Program::Fragile { table: below(2) }, Task::Saga),
        31..34 => (Program::Announce { key: below(4) }, Task::ChecksItself),
        27 => (Program::Loop { rounds: 1 + below(3) }, Task::Saga),
        _ => {
            (Program::Founder { ms: 1 + below(120), is_parent: below(2) == 0 }, Task::ChecksItself)
        }
    }
}

impl Client {
    /// Resolves the promises of the orders that run, or cancels them. An order is left alone once such a
    /// request is acknowledged, so an order without a deadline never ends if the request is lost.
    pub(super) async fn nudge_orders(mut self) {
        loop {
            let pause_ns = self.random.skewed(MILLI / 10..=NUDGE_WITHIN_NS);
            self.engine.executor().sleep(self.work.plan.stretch(pause_ns)).await;

            self.tidy_up().await;
            self.repair_payroll().await;
            if self.random.chance(RELEASE_CHANCE) && !self.work.is_stopped.get() {
                self.release().await;
            }

            let nudged = || self.work.nudged.borrow();
            let mut orders: Vec<_> = self.work.ledger.borrow().running(Task::Order).collect();
            orders.retain(|order| !nudged().contains(order));
            let Some(&(order, run)) = self.random.pick(&orders) else { continue };

            let is_acknowledged = match self.random.chance(500_000) {
                true => self.resolve(order).await,
                false => self.cancel(order).await,
            };
            if is_acknowledged {
                self.work.nudged.borrow_mut().insert((order, run));
            }
        }
    }

    /// Takes a root off the list of failed ones, and cancels a saga or one that the second store's client has
    /// left. Once clients begin nothing new, it also ends a schedule: by a version without one, or by
    /// removing the function.
    async fn tidy_up(&mut self) {
        let failed: Vec<_> = self.work.ledger.borrow().waits().failed().collect();
        if let Some(&root) = self.random.pick(&failed) {
            self.ask(|reply| Command::Dismiss(root, reply)).await;
        }

        let sagas: Vec<_> = self.work.ledger.borrow().running(Task::Saga).collect();
        if let Some(&(saga, _)) =
            self.random.pick(&sagas).filter(|_| self.random.chance(SAGA_CANCELLED_CHANCE))
        {
            self.cancel(saga).await;
        }
        let left = self.work.ledger.borrow().running_of(PUT).next();
        if let Some(root) = left.filter(|_| self.work.database.second.is_left_alone()) {
            self.end_put(root).await;
        }

        let scheduled = self.work.ledger.borrow().scheduled().next();
        if let Some(function) = scheduled.filter(|_| self.work.is_stopped.get()) {
            if self.random.chance(500_000) {
                let application = Box::new(programs::scheduled(function, None, "at the end"));
                self.ask(|reply| Command::Deploy(application, reply)).await;
            } else {
                let function = FunctionName::new(DEFAULT_NAMESPACE, function)
                    .expect("the name keeps the rules");
                self.ask(|reply| Command::Undeploy(function, reply)).await;
            }
        }
    }

    /// Cancels a put. It uses force only where the manual asks for that: the put's table is adopted, its
    /// engine has died, and a cancel has left it parked.
    async fn end_put(&mut self, root: InstanceId) {
        let was_cancelled = self.work.nudged.borrow().contains(&(root, 0));
        let may_be_inherited = self.work.ledger.borrow().is_past_eviction(root);
        if was_cancelled && may_be_inherited && self.is_parked(root).await {
            self.ask(|reply| Command::ForceCancel(root, reply)).await;
        } else if self.cancel(root).await {
            self.work.nudged.borrow_mut().insert((root, 0));
        }
    }

    /// An inherited root may be parked without being suspended. Then only its engine knows that.
    async fn is_parked(&mut self, root: InstanceId) -> bool {
        let is_suspended = self.work.ledger.borrow().waits().is_parked(root);
        let status = |reply| Command::Status(root, reply);
        is_suspended || matches!(self.ask(status).await, Some(RootStatus::Parked { .. }))
    }

    /// Deploys a new version of one application. The last version is then deleted once no root needs it.
    async fn release(&mut self) {
        let salt = format!("{:x}", self.random.draw());
        let mut applications = programs::applications(&salt, self.work.is_bank_stored);
        applications.retain(|application| application.namespace == DEFAULT_NAMESPACE);
        if self.work.is_deployed.get()
            && let Some(application) = self.random.pick(&applications)
        {
            self.ask(|reply| Command::Deploy(Box::new(application.clone()), reply)).await;
        }
    }

    pub(super) async fn resolve(&mut self, order: InstanceId) -> bool {
        let number = 1 + self.random.below(3).cast_signed();
        let (table, key) = (format!("default/{PROMISES}"), order.0.to_le_bytes().to_vec());
        let request = Box::new(Resolve { table, key, value: encode_number(number) });

        let is_own = match self.ask(|reply| Command::Resolve(request, reply)).await {
            Some(Resolved::Yes { .. }) => true,
            Some(Resolved::Otherwise) => false,
            Some(
                refused @ (Resolved::UnknownTable | Resolved::NotWatched | Resolved::Unreadable(_)),
            ) => {
                self.work.report(NO_FAULT, format!("the promise of {order}: {refused:?}"));
                return false;
            }
            Some(Resolved::Unavailable(_) | Resolved::Unsure(_)) | None => return false,
        };

        let found = self.work.ledger.borrow().waits().promise(order);
        if found.is_none_or(|found| (found == number) != is_own) {
            let what = format!("{order} has {found:?}; {number} is acknowledged: {is_own}");
            self.work.report(ONE_VALUE, what);
        }
        true
    }

    pub(super) async fn cancel(&mut self, order: InstanceId) -> bool {
        // An engine that lags would cancel an earlier run.
        self.engine.log().catch_up().await.is_ok()
            && matches!(
                self.ask(|reply| Command::Cancel(order, reply)).await,
                Some(Cancelled::Asked(_))
            )
    }
}
