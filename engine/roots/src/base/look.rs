//! Reads and writes that belong to no root.

use std::rc::Rc;

use halfmoon_protocol::suspend::{self, Asleep};
use halfmoon_wire::{InstanceId, SeqNum};

use super::Base;
use super::horizons::Horizon;
use super::ops::{EngineOps, Halt};

/// A look at the tables of the system, as they are at the end of the applied log. It holds the log from there
/// on.
pub(crate) struct Look {
    pub(crate) ops: EngineOps,
    held: Horizon,
}

impl Look {
    pub(crate) fn new(base: &Rc<Base>) -> Self {
        let ops = base.ops();
        Self { ops, held: base.hold(base.log.applied()) }
    }

    pub(crate) fn at(&self) -> SeqNum {
        self.held.get()
    }

    /// Reads the image of a root, if the root is suspended.
    pub(crate) async fn find(&self, root: InstanceId) -> Result<Option<Asleep>, Halt> {
        Box::pin(suspend::find(&self.ops, root, self.at())).await
    }
}
