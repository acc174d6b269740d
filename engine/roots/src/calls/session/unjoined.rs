//! The outcomes of callees that have ended, and that their callers have not joined yet.
//!
//! A function may begin thousands of calls before it joins the first one, and each result may have many MiB.
//! So beyond a limit, large results wait in the state store. No record names them there. They stay for as
//! long as the root holds the log, and the root makes no checkpoint while a call is not joined.

use std::rc::Rc;

use halfmoon_host::value::Value;
use halfmoon_protocol::call::Outcome;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::{Object, Ops as _, SHORT_MAX_BYTES, Stop};
use halfmoon_wire::{InstanceId, ValueId};

use crate::base::Base;
use crate::base::ops::{EngineOps, Halt};
use crate::base::tree::Tree;

/// The most bytes of results that wait in the engine's memory for their callers, in one tree. Results that
/// are short do not count against this. It is enough for two results of the largest size.
const RESULTS_HELD_MAX_BYTES: usize = 32 * 1024 * 1024;

/// The outcome of a callee, until its caller joins it.
pub(super) struct Unjoined {
    outcome: Outcome<Value>,
    result: Place,
}

/// Where the result of a callee is.
enum Place {
    /// The result is in the outcome.
    Memory { _held: Held },
    /// The result is in the state store. The outcome has an empty one.
    Store { callee: InstanceId, id: ValueId },
}

/// Counts bytes among those that a tree holds, until it is dropped.
struct Held {
    tree: Rc<Tree>,
    bytes: usize,
}

impl Drop for Held {
    fn drop(&mut self) {
        self.tree.result_bytes.update(|held| held - self.bytes);
    }
}

impl Unjoined {
    /// Keeps the outcome of `callee`, which has just ended.
    pub(super) async fn keep(
        base: &Rc<Base>,
        tree: &Rc<Tree>,
        callee: InstanceId,
        mut outcome: Outcome<Value>,
    ) -> Self {
        let bytes = outcome.ended.result.len_bytes();
        if bytes > SHORT_MAX_BYTES && tree.result_bytes.get() + bytes > RESULTS_HELD_MAX_BYTES {
            let ops = EngineOps::new(Rc::clone(base), Rc::clone(tree));
            let (object, id) = (Object::of_instance(callee), ValueId(ops.nonce()));
            // If the store does not take the result, the callee's work is not thrown away for that.
            if Box::pin(ops.put_value(&object, id, &outcome.ended.result)).await.is_ok() {
                outcome.ended.result = Value::default();
                return Self { outcome, result: Place::Store { callee, id } };
            }
        }
        Self::in_memory(tree, outcome)
    }

    /// Keeps an outcome in memory.
    pub(super) fn in_memory(tree: &Rc<Tree>, outcome: Outcome<Value>) -> Self {
        let bytes = Some(outcome.ended.result.len_bytes()).filter(|len| *len > SHORT_MAX_BYTES);
        let held = Held { tree: Rc::clone(tree), bytes: bytes.unwrap_or(0) };
        tree.result_bytes.update(|before| before + held.bytes);
        Self { outcome, result: Place::Memory { _held: held } }
    }

    /// The outcome with its result.
    pub(super) async fn take(
        self,
        base: &Rc<Base>,
        tree: &Rc<Tree>,
    ) -> Result<Outcome<Value>, Halt> {
        let Self { mut outcome, result } = self;
        if let Place::Store { callee, id } = result {
            let ops = EngineOps::new(Rc::clone(base), Rc::clone(tree));
            let found = Box::pin(ops.get_value(&Object::of_instance(callee), id)).await;
            outcome.ended.result = found.map_err(Stop::Ops)?.ok_or(Stop::SnapshotTooOld)?;
        }
        Ok(outcome)
    }
}
