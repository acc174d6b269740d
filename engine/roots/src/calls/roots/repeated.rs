//! Finds out whether a request that is refused repeats an earlier one.
//!
//! A proxy may give one request to several engines, and its client hears only the last. So a refusal must not
//! hide that another engine has begun the call.

use std::rc::Rc;

use halfmoon_wire::{InstanceId, broken, tag};

use super::preparation::is_in_cluster;
use crate::base::{Base, tail_lease};
use crate::calls::messages::{Invoke, Invoked};

/// Whether the cluster has no call with this id. It is `false` if this engine cannot tell.
pub(crate) async fn is_key_unused(base: &Rc<Base>, id: InstanceId) -> bool {
    if broken!(RefusalIgnoresKey) {
        return true;
    }
    // An engine that has long had no lease would probably wait in vain.
    base.is_caught_up()
        && base.lease.is_recent(base.now_ns())
        && tail_lease::renew(base).await.is_ok()
        && matches!(is_in_cluster(base, id).await, Ok(false))
}

/// The answer to a request that is not admitted. An overloaded engine has no time for [`is_key_unused`], so
/// it looks only at what it has in memory.
pub(super) fn refuse(base: &Base, request: &Invoke, refusal: Invoked) -> Invoked {
    if let Invoked::Overloaded(why) = &refusal
        && request.keyed
        && base.log.tag_len(tag::step(request.id)) > 0
        && !broken!(OverloadIgnoresKey)
    {
        return Invoked::Unsure(format!("{why}; an earlier request with this key may have run"));
    }
    refusal
}
