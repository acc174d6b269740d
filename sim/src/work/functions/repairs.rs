//! A person who looks after [payrolls](crate::work::payroll): deploys, resumes and cancels. The same
//! person changes the keys of a queue while calls enter it.

use halfmoon_roots::command::{Choice, Command, Resumed, Retry, RootStatus};

use super::Client;
use crate::check::queues::CLERK;
use crate::time::MILLI;
use crate::work::payroll::{BUG, PAYROLL};
use crate::work::programs::{self, Program};

/// The chance, in millionths, that a payroll is cancelled although nothing is wrong with it.
const HEALTHY_CANCELLED_CHANCE: u64 = 100_000;

const CHOICE_HOLDS: &str = "a root gets the version with which it was resumed";

impl Client {
    pub(super) async fn release_and_start(&mut self) -> Option<()> {
        if self.random.chance(500_000) {
            let application = Box::new(programs::with_clerk(self.random.draw()));
            self.ask(|reply| Command::Deploy(application, reply)).await;
        } else {
            self.engine.executor().sleep(self.random.skewed(0..=10 * MILLI)).await;
        }
        let id = self.draw_id();
        self.start(id, Program::Queued { function: CLERK, key: 0, number: 16 }).await;

        self.release_payroll().await;
        let (id, table) = (self.draw_id(), self.random.below(2) as u8);
        self.start(id, Program::Payroll { table }).await
    }

    async fn release_payroll(&mut self) {
        let application = Box::new(programs::with_payroll(self.random.draw()));
        self.ask(|reply| Command::Deploy(application, reply)).await;
    }

    /// Does something to a payroll that has not ended. Force ends those that no release fits.
    pub(super) async fn repair_payroll(&mut self) -> Option<()> {
        let running: Vec<_> = self.work.ledger.borrow().running_of(PAYROLL).collect();
        let root = *self.random.pick(&running)?;
        let needs_repair = match self.ask(|reply| Command::Status(root, reply)).await? {
            RootStatus::Retrying(Retry { error, .. }) => error.contains(BUG),
            RootStatus::Parked { .. } => true,
            RootStatus::Waiting { .. } => self.random.chance(200_000),
            RootStatus::Running { .. } | RootStatus::Elsewhere { .. } => false,
            RootStatus::Unknown | RootStatus::Ended { .. } | RootStatus::Unavailable(_) => {
                return None;
            }
        };
        if !needs_repair {
            return (self.random.chance(HEALTHY_CANCELLED_CHANCE) && self.cancel(root).await)
                .then_some(());
        }

        let choice = match self.random.below(10) {
            0 => return self.ask(|reply| Command::ForceCancel(root, reply)).await.map(drop),
            1 => return self.cancel(root).await.then_some(()),
            2 => Choice::Recorded,
            _ => {
                self.release_payroll().await;
                Choice::Current
            }
        };
        let resumed = self.ask(|reply| Command::Resume(root, Some(choice), reply)).await?;
        if matches!(resumed, Resumed::Yes | Resumed::Uncompared)
            && self.work.ledger.borrow().waits().has_late_choice(root)
        {
            self.work.report(CHOICE_HOLDS, format!("{root} sleeps on without {choice:?}"));
        }
        Some(())
    }
}
