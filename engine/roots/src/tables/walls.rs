//! Raises the [walls between namespaces](halfmoon_registry::walls), once all nodes know of them.

use std::rc::Rc;

use halfmoon_registry::Record;
use halfmoon_wire::version::WALLS;
use halfmoon_wire::{SeqNum, broken};

use super::releasing;
use crate::base::{AGREE_WITHIN_NS, Base, NotDone, TRY_EVERY_NS};

/// The pause between two tries to raise the walls in the background, in ns. Each one may ask the metadata
/// store.
const CHECK_EVERY_NS: u64 = 5_000_000_000;

/// Raises the walls for a deployment that has a reach. If nodes of an older release keep them down, the
/// deployment is made all the same, and [`raise_after_upgrade`] raises them later.
pub(crate) async fn raise_for_deployment(base: &Base) -> Result<(), NotDone> {
    let until_ns = base.now_ns() + AGREE_WITHIN_NS;
    while !try_raise(base).await? {
        if base.now_ns() >= until_ns {
            tracing::warn!(
                "a deployment reaches all namespaces until all nodes speak lane version {WALLS}; \
                 `halfmoon node list` shows which ones do not"
            );
            break;
        }
        base.executor.sleep(TRY_EVERY_NS).await;
    }
    Ok(())
}

/// Raises the walls once that is possible, if a deployment has a reach.
pub(crate) async fn raise_after_upgrade(base: Rc<Base>) {
    while !base.registry.borrow().has_walls() {
        base.executor.sleep(CHECK_EVERY_NS).await;
        let is_needed = base.registry.borrow().has_reaches();
        if is_needed && let Err(error) = try_raise(&base).await {
            tracing::info!(%error, "the walls between namespaces are not raised yet");
        }
    }
}

/// Appends [`Record::Walls`], if it is missing and all nodes know it. Returns whether the registry has it.
async fn try_raise(base: &Base) -> Result<bool, NotDone> {
    let has_walls = || base.registry.borrow().has_walls();
    if !has_walls() && (base.log.is_version_active(WALLS) || broken!(WallsBeforeUpgrade)) {
        // Another engine may append the record at the same time. The condition lets only one of them in.
        releasing::try_append(base, SeqNum::MAX, &Record::Walls, &[]).await?;
    }
    Ok(has_walls())
}
