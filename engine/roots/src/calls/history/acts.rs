//! What a person can do with a root. The web page offers only that.

use std::rc::Rc;

use halfmoon_api::history::{Act, Awaited};
use halfmoon_wire::SeqNum;
use halfmoon_wire::wait::{self, Cancellation, Rest};

use super::Durable;
use crate::base::Base;
use crate::base::ops::Halt;
use crate::calls::messages::RootStatus;
use crate::calls::roots::{Newest, Root};
use crate::calls::sleepers;

/// What can be done with a root that this engine has in memory. Other engines do not know whether it fails.
pub(super) fn of_root_here(base: &Base, root: &Root) -> Vec<Act> {
    let status = root.status(base.now_ns());
    chosen([
        (Act::Resume, matches!(status, RootStatus::Retrying(_) | RootStatus::Parked { .. })),
        (Act::Cancel, !matches!(status, RootStatus::Ended { .. })),
    ])
}

/// What can be done with a root, as far as the log and the state store tell.
pub(super) async fn of_durable(
    base: &Rc<Base>,
    newest: &Newest,
    durable: &Durable,
) -> Result<Vec<Act>, Halt> {
    if !matches!(newest.status, RootStatus::Ended { .. }) {
        return Ok(of_unfinished(base, durable));
    }

    let is_deployed =
        base.registry.borrow().function(&durable.init.function, SeqNum::MAX).is_some();
    let is_listed = sleepers::find_failure(base, newest.id).await?.is_some();
    Ok(chosen([(Act::Retry, is_deployed && newest.may_be_restarted()), (Act::Dismiss, is_listed)]))
}

fn of_unfinished(base: &Base, Durable { init, rest, cancellation, .. }: &Durable) -> Vec<Act> {
    let has_not_begun = matches!(rest, Some(Rest::Delayed { .. })) && init.lineage.round == 0
        || matches!(rest, Some(Rest::InLine { .. }));
    let is_told = sleepers::can_be_told(base, init) && !has_not_begun;
    let is_set_aside = *rest == Some(Rest::SetAside);

    chosen([
        (Act::Resume, matches!(rest, Some(Rest::Retrying { .. } | Rest::Parked))),
        // A function is told only once.
        (Act::Cancel, !is_set_aside && (!is_told || *cancellation == Cancellation::None)),
        (Act::ForceCancel, is_told || is_set_aside),
    ])
}

fn chosen<const N: usize>(acts: [(Act, bool); N]) -> Vec<Act> {
    acts.into_iter().filter_map(|(act, is_possible)| is_possible.then_some(act)).collect()
}

/// The objects of users' tables that a root waits for.
pub(super) fn awaited(rest: Option<&Rest>) -> Vec<Awaited> {
    let Some(Rest::Waiting { objects, .. }) = rest else { return Vec::new() };
    let of_users = objects.iter().filter(|object| *object.table != *wait::TABLE);
    of_users
        .filter_map(|object| {
            let key = String::from_utf8(object.key.to_vec()).ok()?;
            Some(Awaited { table: object.table.to_string(), key })
        })
        .collect()
}
