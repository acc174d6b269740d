//! Raises the [walls between namespaces](halfmoon_registry::walls).

use std::rc::Rc;

use halfmoon_registry::Record;
use halfmoon_wire::SeqNum;

use super::releasing;
use crate::base::{Base, NotDone};

/// The pause before each look in the background, in ns.
const CHECK_EVERY_NS: u64 = 5_000_000_000;

/// Appends [`Record::Walls`], if it is missing.
pub(crate) async fn raise(base: &Base) -> Result<(), NotDone> {
    let has_walls = || base.registry.borrow().has_walls();
    // Another engine may append the record at the same time. The condition lets only one of them in.
    let append = async || match has_walls() {
        true => Ok(Some(SeqNum::ZERO)),
        false => releasing::try_append(base, SeqNum::MAX, &Record::Walls, &[]).await,
    };
    let raised = base.append_until_first(releasing::TRIES_MAX, append).await?;
    raised.map(drop).ok_or_else(|| NotDone::unavailable("other deployments came first each time"))
}

/// Raises the walls in a cluster that has got a deployment with a reach before lane version 7.
pub(crate) async fn raise_after_upgrade(base: Rc<Base>) {
    while !base.registry.borrow().has_walls() {
        base.executor.sleep(CHECK_EVERY_NS).await;
        let is_needed = base.registry.borrow().has_reaches();
        if is_needed && let Err(error) = raise(&base).await {
            tracing::info!(%error, "the walls between namespaces are not raised yet");
        }
    }
}
