//! A client that reads a counter at the worst moment: another engine has acknowledged an increment that its
//! own engine has not applied yet.

use super::Client;
use crate::work::counters::Look;
use crate::work::programs::Program;

/// The chance, in millionths, that a process of an engine has such a client.
const CHANCE: u64 = 500_000;
/// So many times, it finds its engine behind.
const ROUNDS: usize = 12;
/// The chance, in millionths, that it first lets the function write for a while.
const PREPARED_CHANCE: u64 = 250_000;
/// After so many calls that write, an engine begins the next one without a question for the end of the log.
const WRITING_CALLS: usize = 8;

impl Client {
    pub(super) async fn peek_while_behind(mut self) {
        for _ in 0..if self.random.chance(CHANCE) { ROUNDS } else { 0 } {
            let is_prepared = self.work.is_deployed.get() && self.random.chance(PREPARED_CHANCE);
            for _ in 0..if is_prepared { WRITING_CALLS } else { 0 } {
                if !self.work.is_stopped.get() {
                    self.send_without_key(Program::Peek { counter: 0, look: Look::AndCopy }).await;
                }
            }

            let Some(counter) = self.until_behind().await else { return };
            let look = *Look::ALL.get(self.random.index(8)).unwrap_or(&Look::AndCopy);
            self.send_without_key(Program::Peek { counter, look }).await;
        }
    }

    /// Returns a counter of which the engine lacks an increment. `None`: clients begin nothing new.
    async fn until_behind(&mut self) -> Option<u8> {
        while !self.work.is_stopped.get() {
            let missed = self.work.ledger.borrow().incremented_after(self.engine.log().applied());
            if missed.is_some() {
                return missed;
            }
            let pause_ns = self.random.within(1..=self.work.plan.think_ns / 2 + 1);
            self.engine.executor().sleep(pause_ns).await;
        }
        None
    }
}
