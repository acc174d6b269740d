//! A greedy namespace gets far more calls than it can answer, from clients that hang up and call again. It
//! has to be refused, while a modest one is served and the operator is told.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use halfmoon_api::{ErrorCode, Request};

use super::operator::Operator;
use super::{NAMESPACES, Programs};
use crate::chaos::stage::Stage;

const GREEDY: &str = "greedy";
/// The number of greedy clients. Each engine serves ten in a second.
const CLIENTS: usize = 96;
/// How long a greedy client waits for an answer. It pauses for a quarter of that after each call.
const PATIENCE: Duration = Duration::from_secs(1);
/// The number of modest calls during the overload.
const MODEST_CALLS: usize = 30;

pub(super) fn check(programs: &Programs, stage: &Stage) -> anyhow::Result<()> {
    stage.insist(|| Operator::new(programs, stage).deploy(GREEDY))?;
    let is_over = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        for client in 0..CLIENTS {
            scope.spawn(move || flood(programs, stage, client, is_over));
        }
        let verdict = call_modestly(stage);
        is_over.store(true, Ordering::Relaxed);
        verdict
    })?;
    stage.print("a modest namespace is served beside a greedy one");
    stage.insist(|| stage.gateways.check_all_ended())
}

/// Runs one greedy client. Every other one has keys.
fn flood(programs: &Programs, stage: &Stage, client: usize, is_over: &AtomicBool) {
    for number in (0..).take_while(|_| !is_over.load(Ordering::Relaxed)) {
        let mut call = Request::invoke(&format!("{GREEDY}.toil"), "100").timeout(PATIENCE);
        if client.is_multiple_of(2) {
            call = call.key(&format!("{client} {number}"));
        }
        if stage.gateways.ask(&call).is_err_and(|it| it.code() == Some(&ErrorCode::Overloaded)) {
            programs.count("greedy calls that were refused");
        }
        std::thread::sleep(PATIENCE / 4);
    }
}

fn call_modestly(stage: &Stage) -> anyhow::Result<()> {
    stage.insist(|| {
        let problems = stage.gateways.ask(&Request::status())?.problems;
        let names_it = |it: &String| it.contains("overloaded") && it.contains(GREEDY);
        anyhow::ensure!(
            problems.iter().any(names_it),
            "the status names no overload: {problems:?}"
        );
        Ok(())
    })?;

    let call = Request::invoke(&format!("{}.toil", NAMESPACES[1]), "0");
    for _ in 0..MODEST_CALLS {
        let outcome = stage.insist(|| match stage.gateways.ask(&call) {
            Err(error) if error.code() != Some(&ErrorCode::Overloaded) => Err(error.into()),
            answer => Ok(answer),
        })?;
        halfmoon_cluster::returned(outcome.context("a modest call is refused")?)?;
    }
    Ok(())
}
