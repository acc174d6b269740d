//! Workers that the kernel kills because the engine's host or container lacks memory.
//!
//! - M1. Such a kill counts against no function, and the status names it.
//! - M2. If the function had several invocations here, fewer of them run at once (P12 in the pool).
//!   Otherwise, the root is left to other engines.
//! - M3. An invocation that fits nowhere must not be attempted for ever. So the kill counts if M2 does not
//!   help, the worker had most of the memory, and no other engine has more.

use std::time::Duration;

use halfmoon_host::WorkerLost;
use halfmoon_wire::{FunctionName, broken};

use super::Workers;
use crate::pool::WorkerId;

/// How long the status names a kill.
const NAMED_FOR: Duration = Duration::from_mins(1);
/// Hosts of one size differ a little. So another one is larger only by more than one part in so many.
const SAME_SIZE_PART: u32 = 8;

/// What is known of the host's memory.
#[derive(Default)]
pub(super) struct HostMemory {
    pub(super) host_mib: u32,
    /// The time of the last kill, and a function that the worker ran.
    last_kill: Option<(Duration, Option<FunctionName>)>,
}

impl Workers {
    /// Sets the memory of the engine's host or container.
    pub fn use_memory(&self, mib: u32) {
        self.memory.borrow_mut().host_mib = mib;
    }

    /// Handles the end of a worker that had `mib` of memory when the kernel killed it.
    pub(super) fn handle_memory_kill(&self, id: WorkerId, mib: u64) {
        let why = format!(
            "the kernel has killed it at {mib} MiB, because the engine's host or container lacks memory"
        );
        if let Some(process) = self.processes.borrow_mut().get_mut(&id)
            && !process.is_killed
            && !broken!(MemoryKillCounts)
        {
            let first = process.first_invocation().map(|first| first.function.clone());
            let invocations = process.invocations.len();
            let is_first = |function: &FunctionName| Some(function) == first.as_ref();
            let is_only_one =
                process.invocations.values().all(|it| is_first(&it.instance.function));
            let only = first.as_ref().filter(|_| is_only_one);
            let is_curbed = only.is_some_and(|function| self.pool.borrow_mut().curb(function));

            process.lost_for_memory = if invocations > 1 || is_curbed {
                Some(WorkerLost::Shared { why: why.clone(), invocations })
            } else if invocations == 1 && self.fits_nowhere(mib) {
                None
            } else {
                Some(WorkerLost::NoMemory(why.clone()))
            };
            self.memory.borrow_mut().last_kill = Some((self.now.get(), first));
        }
        self.handle_exit(id, why);
    }

    fn fits_nowhere(&self, mib: u64) -> bool {
        let host_mib = self.memory.borrow().host_mib;
        let same_size_mib = host_mib.saturating_add(host_mib / SAME_SIZE_PART);
        let has_larger = self.others.borrow().most_memory_mib > same_size_mib;
        2 * mib > u64::from(host_mib) && !has_larger && !broken!(GluttonNeverBlamed)
    }

    /// A text about the last kill, while that matters. It follows the engine's name in a sentence.
    pub(super) fn memory_problem(&self) -> Option<String> {
        let (at, function) = self.memory.borrow().last_kill.clone()?;
        let curbs: Vec<_> = self.pool.borrow().curbs().map(describe_curb).collect();
        let of = function.map(|function| format!(" of {function}")).unwrap_or_default();
        let text = format!("lacks memory: the kernel has killed a worker{of}{}", curbs.concat());
        (self.now.get() < at + NAMED_FOR || !curbs.is_empty()).then_some(text)
    }
}

fn describe_curb((function, max): (&FunctionName, usize)) -> String {
    format!(", and calls of {function} run at most {max} at a time")
}
