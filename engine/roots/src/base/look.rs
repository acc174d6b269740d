//! Reads and writes that belong to no root.

use std::rc::Rc;

use halfmoon_host::budget::LONG_BYTES;
use halfmoon_protocol::payload::Stored;
use halfmoon_protocol::suspend::{self, Asleep};
use halfmoon_protocol::{Fault, Stop, force};
use halfmoon_wire::wait::Image;
use halfmoon_wire::{InstanceId, SeqNum};

use super::Base;
use super::horizons::Horizon;
use super::journal::Journals;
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

    /// Reads the journals of a root that this look has found.
    pub(crate) async fn journals(&self, image: &Image) -> Result<Journals, Halt> {
        let bytes =
            Box::pin(suspend::read_journals(&self.ops, image.init.root, &image.carried, self.at()))
                .await?;
        let mut journals = Journals::default();
        journals
            .begin_run(image.run, &bytes)
            .map_err(|source| Fault::Corrupt { seq: self.at(), source })?;
        Ok(journals)
    }

    /// Like [`Self::show`], without the input and the journals. So many such images may be kept at once.
    pub(crate) async fn outline(&self, root: InstanceId) -> Result<Option<Image>, Halt> {
        let mut found = self.show(root).await?;
        found.iter_mut().for_each(strip);
        Ok(found)
    }

    /// Like `find`, for people. An image that cannot be read has a stand-in, so they find its root.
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

/// Whether an image takes so much memory that only a few may be kept.
pub(crate) fn is_long(image: &Image) -> bool {
    let input_bytes = if let Stored::Inline(input) = &image.init.input { input.len() } else { 0 };
    input_bytes + image.carried.journals.len() > LONG_BYTES
}

/// Frees the input and the journals of an image. No root may be woken from what is left.
pub(crate) fn strip(image: &mut Image) {
    (image.init.input, image.carried.journals) = (Stored::Inline(Vec::new()), Vec::new());
}
