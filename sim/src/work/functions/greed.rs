//! A greedy namespace beside a modest one. The ledger notices if an accepted root does not end, or runs
//! twice.

use std::sync::Arc;

use halfmoon_host::budget::Budget;
use halfmoon_roots::carry_out;
use halfmoon_roots::command::{Command, Invoke, Invoked, Wait};
use tokio::sync::oneshot;

use super::Client;
use crate::plan::{Feature, Plan};
use crate::work::programs::{LONG_BYTES, Program};

/// The number of greedy inputs that would fill the memory of an engine.
const INPUTS_MAX: usize = 6;

const BOUNDED: &str = "no function gets all memory";
const MODEST_SERVED: &str = "a greedy namespace keeps no modest one out";

/// The memory for the calls of an engine.
pub(super) fn memory(plan: &Plan) -> Arc<Budget> {
    Budget::new(if plan.features.contains(&Feature::Greed) {
        INPUTS_MAX * LONG_BYTES
    } else {
        1 << 30
    })
}

impl Client {
    /// Asks for more greedy roots at once than fit, and then for a modest one.
    pub(super) async fn flood(&mut self) -> Option<()> {
        let mut admitted = Vec::new();
        for _ in 0..INPUTS_MAX {
            let (id, ms) = (self.draw_id(), self.random.below(24) as u8);
            let wait = if self.random.chance(500_000) { Wait::Accepted } else { Wait::Result };
            let keyed = self.random.chance(500_000);
            let request = Invoke { wait, keyed, ..self.request(id, Program::Greedy { ms }) };
            let (reply, mut answer) = oneshot::channel();
            carry_out(&self.engine, Command::Invoke(Box::new(request), reply), &mut |_| {});
            admitted.extend(answer.try_recv().is_err().then_some(answer));
        }
        if admitted.len() == INPUTS_MAX {
            self.work.report(BOUNDED, format!("{INPUTS_MAX} long inputs are admitted at once"));
        }

        let id = self.draw_id();
        let request = Box::new(self.request(id, Program::Modest));
        // Full disks refuse every function.
        if let Invoked::Overloaded(why) = self.ask(|reply| Command::Invoke(request, reply)).await?
            && !why.starts_with("the disk is full")
        {
            self.work.report(MODEST_SERVED, format!("{id} is refused: {why}"));
        }
        Some(())
    }
}
