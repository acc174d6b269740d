//! The roots that have failed while nobody waited for them. They are listed until a person starts them again,
//! or dismisses them.

use std::rc::Rc;

use halfmoon_protocol::failure;
use halfmoon_wire::InstanceId;
use halfmoon_wire::wait::Image;

use crate::base::ops::Halt;
use crate::base::{Base, Look};

/// The image of a root, if it is listed as failed.
pub(crate) async fn find_failure(base: &Rc<Base>, root: InstanceId) -> Result<Option<Image>, Halt> {
    let look = Look::new(base);
    Ok(Box::pin(failure::find(&look.ops, root, look.at())).await?.map(|found| found.image))
}

/// Takes a root off the list, if it is there.
pub(crate) async fn dismiss_failure(base: &Rc<Base>, root: InstanceId) -> Result<(), Halt> {
    let look = Look::new(base);
    Box::pin(failure::dismiss(&look.ops, root, look.at())).await
}
