//! Keeps a retry from repeating the effects of a call, unless the request allows that.
//!
//! The history of the call tells its effects. Nothing says which of them an undo call has covered. So a
//! person decides that, and also if the history may lack steps.

use halfmoon_api::ErrorCode;
use halfmoon_api::history::{History, Step, StepKind};
use halfmoon_roots::command::{Command, Ended, RootStatus};
use halfmoon_wire::InstanceId;

use super::{Requester, history};
use crate::Context;
use crate::answer::Problem;
use crate::ask::ask;
use crate::discretion::OF_OTHER_NAMESPACE;

/// The most effects that a refusal names. The history has the others.
const NAMED_MAX: usize = 10;

/// Refuses the retry of a call that may have had effects. Returns false if there is no failed call to retry.
pub(super) async fn check(
    context: &Context,
    requester: &Requester,
    id: InstanceId,
) -> Result<bool, Problem> {
    let status = ask(context, |reply| Command::Status(id, reply)).await?;
    let RootStatus::Ended { ended, .. } = status else { return Ok(false) };
    if matches!(ended, Ended::Returned(_)) {
        return Ok(false);
    }

    let history = history::gather(context, requester, id).await?;
    match objection(&history, ended == Ended::Cancelled) {
        None => Ok(true),
        Some(why) => Err(Problem::new(ErrorCode::HadEffects, format!("{id} {why}")).hint(
            "undo what must not happen twice. Then add --repeat-effects, or ?repeat_effects=true",
        )),
    }
}

/// What speaks against a retry. If a cancel has `stopped` the function, no attempt has replayed its steps.
fn objection(history: &History, stopped: bool) -> Option<String> {
    let steps = &history.steps;
    let describe = |step: &Step| {
        let kind = step.kind.as_str().replace('_', " ");
        format!("{kind} {}", step.detail).trim_end().to_owned()
    };
    let mut effects = Vec::from_iter(steps.iter().filter(|it| is_effect(it, steps)).map(describe));
    if let Some(more) = effects.len().checked_sub(NAMED_MAX).filter(|more| *more > 0) {
        effects.truncate(NAMED_MAX);
        effects.push(format!("{more} more"));
    }

    let missing = history.steps_missing.as_deref();
    let missing =
        missing.or(stopped.then_some("it was cancelled, and its last steps may not be kept"));
    match (effects.join("; "), missing) {
        (effects, None) if effects.is_empty() => None,
        (effects, None) => Some(format!("has had effects, which a retry repeats: {effects}")),
        (effects, Some(why)) if effects.is_empty() => {
            Some(format!("may have had effects, which a retry repeats: {why}"))
        }
        (effects, Some(why)) => Some(format!(
            "has had effects, which a retry repeats: {effects}. There may be more: {why}"
        )),
    }
}

/// Whether a step may have changed something, or is an undo call.
fn is_effect(step: &Step, all: &[Step]) -> bool {
    match step.kind {
        StepKind::Write | StepKind::Delete => step.error.is_none(),
        StepKind::Transaction => {
            step.detail.starts_with("writes ") || step.detail == OF_OTHER_NAMESPACE
        }
        // A callee has steps of its own. They may be missing unless it has an end.
        StepKind::Call => {
            let count =
                |kind| all.iter().filter(move |it| it.kind == kind && callee(it) == callee(step));
            step.detail.ends_with(" (undo)")
                || count(StepKind::Call).count()
                    > count(StepKind::End).filter(|it| it.depth > 0).count()
        }
        StepKind::Read | StepKind::Scan | StepKind::Wait | StepKind::Failure | StepKind::End => {
            false
        }
        StepKind::SideEffect | StepKind::Spawn | StepKind::Other(_) | _ => true,
    }
}

/// The function of a call or of its end, without the namespace.
fn callee(step: &Step) -> Option<&str> {
    step.detail.split(' ').next()?.rsplit('.').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_whole_history_without_effects_has_no_objection() {
        let history = |steps: &[(&str, &str)]| {
            let step = |(kind, detail): &(&str, &str)| Step {
                kind: (*kind).into(),
                detail: (*detail).to_owned(),
                depth: 1,
                ..Step::default()
            };
            History { steps: steps.iter().map(step).collect(), ..History::default() }
        };
        let harmless =
            [("read", "t/k"), ("transaction", ""), ("call", "a.look"), ("end", "look failed")];
        assert_eq!(objection(&history(&harmless), false), None);
        assert!(objection(&history(&harmless), true).is_some());
        let cut = History { steps_missing: Some("cut".to_owned()), ..history(&harmless) };
        assert!(objection(&cut, false).unwrap().ends_with(": cut"));

        for (effect, named) in [
            (("write", "t/k"), "write t/k"),
            (("delete", "t/k"), "delete t/k"),
            (("transaction", "writes t/k"), "transaction writes t/k"),
            (("side_effect", ""), "side effect"),
            (("spawn", "f as 7"), "spawn f as 7"),
            (("call", "pay"), "call pay"),
        ] {
            let why = objection(&history(&[&harmless[..], &[effect]].concat()), false).unwrap();
            assert!(why.ends_with(&format!("repeats: {named}")), "{why}");
        }
        let many = objection(&history(&[("write", "t/k"); 12]), false).unwrap();
        assert!(many.ends_with("t/k; 2 more"), "{many}");
    }
}
