//! `halfmoon invocations resume` and `cancel`, for a function or for states.

use std::collections::BTreeMap;
use std::process::ExitCode;

use halfmoon_api::Request;
use halfmoon_api::invocations::{Handled, ListQuery, Selection, State};

use super::{describe_unanswered, states_of};
use crate::cli::ChosenInvocations;
use crate::client::send;
use crate::commands::print;
use crate::commands::text::printable;

/// Sends a request until it has handled all chosen invocations. `done` says what has happened to one.
pub(super) fn handle_all(
    chosen: &ChosenInvocations,
    request: impl Fn(&Selection) -> Request<Handled>,
    done: &str,
) -> anyhow::Result<ExitCode> {
    let selection =
        Selection { states: states_of(&chosen.state), function: chosen.function.clone() };
    let (request, mut by_id) = (request(&selection), BTreeMap::new());
    let last = loop {
        let mut handled = send(&chosen.target, &request)?;
        let count_before = by_id.len();
        for invocation in handled.invocations.drain(..) {
            // An invocation may be chosen again, because it has failed again or has not ended yet.
            let known = by_id.entry(invocation.id.clone()).or_insert_with(|| invocation.clone());
            known.error.take_if(|_| invocation.error.is_none());
        }
        if !handled.more || by_id.len() == count_before {
            break handled;
        }
    };

    let all = Handled { invocations: by_id.into_values().collect(), ..last };
    let mut troubles: Vec<String> = all.unanswered.iter().map(describe_unanswered).collect();
    let failed = all.invocations.iter().filter_map(|one| Some((&one.id, one.error.as_ref()?)));
    troubles.extend(failed.map(|(id, error)| printable(&format!("{id}: {error}"))));
    if all.more {
        troubles.push("there are more, behind those that are still in these states".to_owned());
    }

    if chosen.target.json {
        print(&serde_json::to_string(&all)?);
    } else {
        let handled = || all.invocations.iter().filter(|one| one.error.is_none());
        handled().for_each(|one| print(&format!("{} {done}", one.id)));
        let warnings: Vec<_> = handled().filter_map(|one| one.warning.as_ref()).collect();
        if let Some(first) = warnings.first() {
            print(&format!("note for {} of them: {}", warnings.len(), printable(first)));
        }
        print(&format!("{} {done}", handled().count()));
    }
    anyhow::ensure!(troubles.is_empty(), "{}", troubles.join("\n"));
    Ok(ExitCode::SUCCESS)
}

/// Says so if the chosen function has invocations that wait. `resume` leaves them alone by default.
pub(super) fn mention_waiting(chosen: &ChosenInvocations) -> anyhow::Result<()> {
    let (states, function) = (vec![State::Waiting], chosen.function.clone());
    let query = ListQuery { states, function, id: None, limit: Some(1) };
    if !send(&chosen.target, &Request::invocations(&query))?.invocations.is_empty() {
        print("invocations that wait keep their version; `--state waiting` moves them");
    }
    Ok(())
}
