//! Prepares the [journals](crate::base::journal) of a root's tree for an attempt.

use halfmoon_protocol::{Attempt, Fault, Mode};
use halfmoon_registry::Function;
use halfmoon_wire::limits::JOURNALS_MAX_BYTES;
use halfmoon_wire::{broken, tag};

use super::{Root, memory, surplus};
use crate::base::Base;
use crate::base::journal::Slot;
use crate::base::ops::{EngineOps, Halt};

/// The most bytes of a journal in the first attempt of a function that does not wait.
const FIRST_JOURNAL_MAX_BYTES: usize = 16 * 1024;

/// Whether a root that was just woken has to go back to the wait table, because its journals are long and
/// the engine has no room for them.
pub(super) fn wait_for_room(base: &Base, root: &Root, attempt: &Attempt<EngineOps>) -> bool {
    !attempt.carried().pieces.is_empty()
        && root.seat.borrow().as_ref().is_some_and(|seat| !seat.has_memory_for(0))
        && surplus::is_fresh(base, root)
        && base.log.tag_len(tag::rivals(attempt.identity().run)) == 0
}

/// Returns the root's slot, unless the root can never be suspended with journals.
pub(super) async fn begin(
    base: &Base,
    root: &Root,
    attempt: &Attempt<EngineOps>,
    function: &Function,
) -> Result<Option<Slot>, Halt> {
    memory::note_running(base, root, attempt);
    let identity = attempt.identity();
    if identity.mode != Mode::Halfmoon || (identity.seed.is_none() && !function.spec.waits) {
        return Ok(None);
    }

    let owner = base.intents.borrow().find(root.id).map(|unfinished| unfinished.owner);
    let is_rival = owner.is_some_and(|owner| owner != base.me) && !broken!(RivalUnannounced);
    if is_rival && base.log.tag_len(tag::rivals(identity.run)) == 0 {
        Box::pin(attempt.announce_rival()).await?;
    }

    let journals = &root.tree.journals;
    if !journals.borrow().are_of(identity.run) {
        let woken = match attempt.carried().pieces.len() {
            0 => attempt.carried().journals.clone(),
            _ => Box::pin(attempt.woken_journals()).await?,
        };
        memory::note_journals(root, attempt, woken.len());
        let begun = journals.borrow_mut().begin_run(identity.run, &woken);
        begun.map_err(|source| Fault::Corrupt { seq: identity.horizon, source })?;
        journals.borrow_mut().began = attempt.began();
    }
    journals.borrow_mut().begin_attempt(max_bytes(root, attempt, function));
    Ok(Some(Slot::ROOT))
}

/// The most bytes that an attempt copies into its journals. A function that does not wait needs them only if
/// it fails, which is rare, or has to leave the log.
fn max_bytes(root: &Root, attempt: &Attempt<EngineOps>, function: &Function) -> usize {
    let carried = attempt.carried();
    let is_repeated = root.attempts() > 1 || !carried.journals.is_empty();
    let is_last = function.spec.max_attempts == 1;
    if function.spec.waits || root.tree.hold().expects_move() || is_repeated || is_last {
        JOURNALS_MAX_BYTES
    } else {
        FIRST_JOURNAL_MAX_BYTES
    }
}
