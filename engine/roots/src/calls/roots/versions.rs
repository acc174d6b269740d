//! Which version of its function a root runs, and how a person moves it to another one. That version has to
//! repeat the calls and spawns of the earlier ones (J8 to J10 in the [journals](crate::base::journal)).

use std::rc::Rc;

use halfmoon_protocol::{Attempt, Fault, root};
use halfmoon_registry::Function;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{FunctionName, SeqNum, broken, tag};

use super::attempts::{has_init, is_inherited};
use super::life::Event;
use super::{Root, Sight};
use crate::base::journal::{Extent, Journals};
use crate::base::ops::{EngineOps, Halt};
use crate::base::{Base, NotDone, tail_lease};
use crate::calls::Calls;
use crate::calls::messages::{Choice, Resumed};
use crate::calls::session::AttemptLost;

/// Chooses the version of the function that a root runs, and the positions in the log as of which the root
/// sees other functions and tables. Usually, the root's Init decides both, whatever was deployed since. An
/// operator who resumes the root can choose the version that is deployed at that time instead.
pub(super) async fn choose_function(
    base: &Base,
    root: &Root,
    attempt: &mut Attempt<EngineOps>,
) -> Result<Option<Function>, AttemptLost> {
    if root.tree.journals.borrow().extent == Extent::UntilStart {
        // The choice may still be on its way to the log.
        let _turn = Box::pin(root.change.acquire()).await;
        root.tree.journals.borrow_mut().extent = Extent::Whole;
    }
    if base.log.tag_len(tag::resume(root.id)) > 0 {
        let chosen = root::chosen_version(attempt).await.map_err(AttemptLost::Stop)?;
        attempt.note_chosen_version(chosen);
    }

    let is_chosen = attempt.chosen_version().is_some();
    root.sight.set(Sight { positions: attempt.positions(), is_chosen });
    Ok(function_of(base, attempt))
}

fn function_of(base: &Base, attempt: &Attempt<EngineOps>) -> Option<Function> {
    let (identity, registry) = (attempt.identity(), base.registry.borrow());
    let declared = registry.function(&identity.function, attempt.positions().declared_at);
    let own = registry.function_in(&identity.function, Version(identity.version));
    // A request that was refused may become a root, if the call that it repeats expires at that moment.
    let public = declared.filter(|function| !function.spec.private);
    // A root that is resumed after its function was removed has only its own version.
    let function =
        if attempt.chosen_version().is_some() { declared.or(own) } else { own.or(public) };
    function.cloned()
}

/// Whether a person has chosen a version for a root.
pub(super) fn has_choice(base: &Base, root: &Root) -> bool {
    root.sight.get().is_chosen || base.log.tag_len(tag::resume(root.id)) > 0
}

/// Gives the journals of such a root the starts that this engine has not seen, before `version` runs.
pub(super) async fn find_starts(
    root: &Root,
    attempt: &Attempt<EngineOps>,
    version: Version,
) -> Result<(), Halt> {
    let journals = &root.tree.journals;
    let known_at = journals.borrow().handed_over_at;
    if let Some((seq, starts)) = root::starts_of_choice(attempt, known_at).await? {
        let taken = journals.borrow_mut().take_over(seq, &starts.bytes());
        taken.map_err(|source| Fault::Corrupt { seq, source })?;
    }

    // A root may be suspended once more between its choice and its next attempt.
    let has_run_another = root.tree.trail.borrow().version.is_some_and(|last| last != version);
    let is_new =
        attempt.chosen_version().is_some_and(|at| at >= attempt.began() || has_run_another);
    if is_new {
        journals.borrow_mut().add_unknown_starts();
    }
    Ok(())
}

/// Moves a root to what is deployed now, because the program of `function` is too old to run. Returns whether
/// it does. It does only if that function was deployed again since the upgrade, which records the SDK. An
/// earlier version may never have been meant for this root.
pub(super) async fn leave_outdated(base: &Rc<Base>, root: &Root, function: &FunctionName) -> bool {
    let rebuilt_at = base.registry.borrow().deployed_with_sdk_at(function);
    let is_rebuilt = rebuilt_at.is_some_and(|at| at > root.sight.get().positions.earliest());
    if !is_rebuilt || !has_init(base, root) || broken!(OutdatedRootStays) {
        return false;
    }
    tracing::info!(root = %root.id, %function, "a call leaves a program with an outdated SDK");
    log_choice(base, root, Choice::Current).await.is_ok()
}

/// Makes the next attempt of a root start now. `choice` is the version that the attempt runs. The default is
/// the version that is deployed now.
pub(crate) async fn resume(calls: &Rc<Calls>, root: &Root, choice: Option<Choice>) -> Resumed {
    if root.parked().is_none() && root.life.borrow().retry_plan().is_none() {
        return Resumed::Runs;
    }
    // Deployments that went through another engine a moment ago count, too.
    if let Err(error) = tail_lease::renew(&calls.base).await {
        return Resumed::NotDone(error.into());
    }

    // The last attempt failed with the deployments that it saw. A later deployment may have fixed the cause.
    let choice = choice.unwrap_or(Choice::Current);
    let changes_version = match choice {
        Choice::Current => {
            calls.base.deployments.last.get() > root.sight.get().positions.earliest()
        }
        Choice::CurrentWithOtherInputs => true,
        Choice::Recorded => root.sight.get().is_chosen,
    };
    let last = root.tree.trail.borrow().version;
    let resumed = match changes_version && choice != Choice::Recorded {
        true => {
            answer_to_move(&calls.base, &root.function_name(), last, &root.tree.journals.borrow())
        }
        false => Resumed::Yes,
    };
    if changes_version
        && is_inherited(&calls.base, root)
        && root.life.borrow().is_attempted()
        && !root.tree.journals.borrow().have_attempt()
    {
        let why = "the call was just taken over, and is replayed; send the request again";
        return Resumed::NotDone(NotDone::unavailable(why));
    }
    if changes_version && let Err(why) = log_choice(&calls.base, root, choice).await {
        return Resumed::NotDone(why);
    }

    root.wake(calls, Event::Resumed);
    resumed
}

/// The answer if a root with these journals goes on with the current version, after the version `last`.
pub(crate) fn answer_to_move(
    base: &Base,
    function: &FunctionName,
    last: Option<Version>,
    journals: &Journals,
) -> Resumed {
    let registry = base.registry.borrow();
    match registry.function(function, SeqNum::MAX).filter(|now| Some(now.version) != last) {
        Some(now) if journals.lack_argument_hashes(!now.spec.interpreted) => Resumed::Uncompared,
        Some(_) | None => Resumed::Yes,
    }
}

/// Puts a choice into the log, so that an heir runs the same version, and compares the same starts (J9).
async fn log_choice(base: &Rc<Base>, root: &Root, choice: Choice) -> Result<(), NotDone> {
    let (journals, ops) = (&root.tree.journals, base.ops());
    journals.borrow_mut().extent = Extent::UntilStart;

    let accepts_inputs = choice == Choice::CurrentWithOtherInputs;
    let hand_over = || journals.borrow().hand_over(accepts_inputs);
    let (current, mut starts) = (choice != Choice::Recorded, hand_over());
    let mut at = root::choose_version(&ops, root.id, current, starts.as_deref()).await?;
    // A start may have been under way.
    if starts != hand_over() {
        starts = hand_over();
        at = root::choose_version(&ops, root.id, current, starts.as_deref()).await?;
    }

    // An attempt may have come to a wait meanwhile. The root's next run ignores a choice behind its Suspend.
    let is_in_time = base.intents.borrow().find(root.id).is_some_and(|it| it.began < at);
    if !is_in_time && base.log.tag_len(tag::step(root.id)) > 0 {
        return Err(NotDone::unavailable("the call has just gone on; send the request again"));
    }

    let mut journals = journals.borrow_mut();
    if starts.is_some() {
        journals.handed_over_at = at;
    }
    if accepts_inputs {
        journals.accept_inputs_at(at);
    }
    Ok(())
}
