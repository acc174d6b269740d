//! Reads and writes that belong to no root.

use std::rc::Rc;

use halfmoon_protocol::suspend::{self, Asleep};
use halfmoon_protocol::{Fault, Stop, force};
use halfmoon_wire::wait::Image;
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

    /// The same for people. An image that cannot be read has a stand-in, so that they can find its root.
    pub(crate) async fn show(&self, root: InstanceId) -> Result<Option<Image>, Halt> {
        match self.find(root).await {
            Err(Stop::Fault(fault @ Fault::Corrupt { .. })) => {
                let error = format!("{fault}. Only `cancel --force` ends the call");
                Box::pin(force::stand_in(&self.ops, root, self.at(), error)).await.map(Some)
            }
            found => Ok(found?.map(|asleep| asleep.image)),
        }
    }
}
