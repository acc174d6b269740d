//! Schedules. The *plan* of a function is an object of the [wait table](wait), which says when the function
//! runs next. The driver knows what is in it. It is only bytes here.
//!
//! - G1. One record starts a run and writes the next plan, on the condition that the plan is unchanged. So
//!   any engine may append it, and each planned time has one run. An idempotency key would expire.
//! - G2. The record has the condition that the sequencer's clock has reached the planned time.
//! - G3. Every write of a plan has the condition that nothing was deployed since the engine looked.

use halfmoon_wire::{Condition, SeqNum, tag, wait};

use crate::ops::Value as _;
use crate::payload::{Body, Init, Stored};
use crate::{Ops, ProtocolResult, change, halfmoon_read};

/// A run of a schedule.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Run {
    /// The Init of a detached root.
    pub init: Init,
    /// The planned time, in ns since 1970.
    pub at_ns: u64,
}

/// The plan of the function with this full name at the position `at`, and the position of its record.
pub async fn read<O: Ops>(
    ops: &O,
    function: &str,
    at: SeqNum,
) -> ProtocolResult<Option<(Vec<u8>, SeqNum)>, O> {
    let written = halfmoon_read::last_written(ops, &wait::schedule(function), at).await?;
    Ok(written.and_then(|written| Some((written.value?.to_vec(), written.seq))))
}

/// Replaces the plan that was read at the position `at`, or deletes it. The same record starts `run`. Returns
/// whether the conditions have held.
pub async fn write<O: Ops>(
    ops: &O,
    function: &str,
    plan: Option<Vec<u8>>,
    run: Option<Run>,
    at: SeqNum,
) -> ProtocolResult<bool, O> {
    let object = wait::schedule(function);
    let mut conditions = vec![Condition::NothingAfter { tag: tag::registry(), after: at }];
    if !broken!(ScheduleUnconditional) {
        conditions.push(change::unchanged(&object, at));
    }

    let writes = vec![(object, plan.map(Stored::Inline))];
    let body = match run {
        Some(Run { init, at_ns }) => {
            if !broken!(ScheduleByEngineClock) {
                conditions.push(Condition::NotBefore { time_ns: at_ns });
            }
            Body::Start { init: Box::new(init), writes }
        }
        None => Body::Change { writes },
    };
    Ok(change::append(ops, body, conditions, at).await?.is_some())
}
