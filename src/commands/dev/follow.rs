//! Prints the lines of functions, and the errors of their attempts, as they come.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use halfmoon_api::invocations::{ListQuery, ListedInvocation, State};
use halfmoon_api::logs::LogsQuery;
use halfmoon_api::{Error, Request};
use halfmoon_cluster::output::{complain, with_causes};

use crate::cli::Target;
use crate::client::Session;
use crate::commands::text::{gist, printable};
use crate::commands::{logs, print};

/// The pause between two requests.
const ASK_EVERY: Duration = Duration::from_millis(250);

#[derive(Default)]
struct Follower {
    lines: LogsQuery,
    /// The failures that were printed, and still last. A list has at most 100.
    failures: BTreeSet<String>,
}

/// Goes on until the process ends.
pub(super) fn run(target: &Target) -> Infallible {
    let (mut follower, mut refusal) = (Follower::default(), String::new());
    loop {
        // Engines that have started anew may have other addresses.
        let Err(error) = Session::open(target).and_then(|session| follower.follow(session));

        // The supervisor says so if a node is down.
        let is_refused = matches!(error.downcast_ref(), Some(Error::Answered(_)));
        if is_refused && !logs::may_pass(&error) && refusal != with_causes(&error) {
            refusal = with_causes(&error);
            complain(&error.context("the lines of functions are not shown"));
        }
        std::thread::sleep(ASK_EVERY);
    }
}

impl Follower {
    fn follow(&mut self, mut session: Session<'_>) -> anyhow::Result<Infallible> {
        let states = vec![State::Retrying, State::Parked];
        let failing = Request::invocations(&ListQuery { states, ..ListQuery::default() });
        loop {
            // The list is asked for first, and printed last. So an error comes after its traceback.
            let calls = session.send(&failing)?.invocations;
            loop {
                let page = session.send(&Request::logs(&self.lines))?;
                page.lines.iter().for_each(|line| print(&logs::describe(line)));
                self.lines.after = Some(page.next);
                if !page.more {
                    break;
                }
            }

            let failures: BTreeSet<String> = calls.iter().map(describe).collect();
            failures.difference(&self.failures).for_each(|failure| print(failure));
            self.failures = failures;
            std::thread::sleep(ASK_EVERY);
        }
    }
}

fn describe(ListedInvocation { id, state, function, error, .. }: &ListedInvocation) -> String {
    let (id, function) = (logs::short(id), function.as_deref().unwrap_or_default());
    printable(&format!(
        "{id} {function} is {state}: {}",
        gist(error.as_deref().unwrap_or_default())
    ))
}
