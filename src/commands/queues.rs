//! `halfmoon queues`: shows which calls run in queues, and how many wait.

use std::process::ExitCode;
use std::time::Duration;

use halfmoon_api::Request;
use halfmoon_api::queues::{Key, Queue, QueuedCall, Queues, QueuesQuery, Rate};

use super::text::printable;
use crate::cli;
use crate::client::print_answer;

pub(crate) fn run(options: &cli::Queues) -> anyhow::Result<ExitCode> {
    let query = QueuesQuery { name: options.name.clone(), key: options.key.clone() };
    print_answer(&options.target, Request::queues(&query), |list| describe(list, &query))?;
    Ok(ExitCode::SUCCESS)
}

fn describe(Queues { queues }: &Queues, query: &QueuesQuery) -> Vec<String> {
    match (&queues[..], &query.name) {
        ([], None) => vec!["no function is in a queue".to_owned()],
        ([], Some(name)) => vec![format!("there is no queue {name}; `halfmoon queues` lists them")],
        (queues, _) => queues.iter().flat_map(describe_queue).collect(),
    }
}

fn describe_queue(queue: &Queue) -> Vec<String> {
    let Queue { name, at_once, running, waiting, .. } = queue;
    let oldest = queue.oldest_wait_ms.map(|ms| format!(", the oldest for {}", age(ms)));
    let rate = queue.rate.map(|Rate { calls, period_ms }| {
        format!(", {calls} in {}", humantime::format_duration(Duration::from_millis(period_ms)))
    });
    let mut lines = vec![format!(
        "{name:<24} {running} running, {waiting} waiting{}; for each key {at_once} at once{}; {}",
        oldest.unwrap_or_default(),
        rate.unwrap_or_default(),
        queue.functions.join(", ")
    )];

    for Key { key, running, waiting, more_waiting, calls } in &queue.keys {
        let more = if *more_waiting { " or more" } else { "" };
        let key = printable(key);
        lines.push(format!("  key \"{key}\": {running} running, {waiting}{more} waiting"));
        lines.extend(calls.iter().map(describe_call));
    }
    lines.extend(queue.more_keys.then(|| "  more keys have calls; --key shows one".to_owned()));
    lines
}

fn describe_call(QueuedCall { id, function, has_turn, is_parked, age_ms }: &QueuedCall) -> String {
    let state = match (is_parked, has_turn) {
        (true, _) => "parked",
        (false, true) => "running",
        (false, false) => "waiting",
    };
    format!("    {id}  {state:<8} {function}, started {} ago", age(*age_ms))
}

fn age(ms: u64) -> humantime::FormattedDuration {
    humantime::format_duration(Duration::from_secs(ms / 1000))
}
