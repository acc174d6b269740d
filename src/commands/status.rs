//! `halfmoon functions` and `halfmoon status`.

use std::process::ExitCode;
use std::time::Duration;

use halfmoon_api::Request;
use halfmoon_api::functions::{Function, Functions, Schedule, Schedules};
use halfmoon_api::status::{Clients, Lane, Log, Root, Status, Suspended, Transports};
use halfmoon_cluster::output::{print, with_causes};
use halfmoon_cluster::supervisor::{self, DownNode};
use halfmoon_cluster::{Layout, lanes};
use serde_json::{Map, Value};

use crate::cli::Target;
use crate::client::{print_answer, send};
use crate::commands::text::printable;

/// How long an engine may take to answer a request for a status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// The status names an invocation once it has kept the log from being trimmed for this many seconds.
const HOLDS_LOG_S: u64 = 10;
/// The beginning of the trouble of an invocation that waits for a worker.
const WAITS: &str = "waits for a worker";
/// The most invocations that get a line of their own.
const ROOTS_SHOWN_MAX: usize = 20;

pub(crate) fn functions(target: &Target) -> anyhow::Result<ExitCode> {
    print_answer(target, Request::functions().timeout(STATUS_TIMEOUT), describe_functions)?;
    Ok(ExitCode::SUCCESS)
}

fn describe_functions(list: &Functions) -> Vec<String> {
    if list.functions.is_empty() {
        return vec!["no functions yet; add some with `halfmoon deploy ./your-binary`".to_owned()];
    }

    let describe = |Function { name, version, read_only, .. }: &Function| {
        let read_only = if *read_only { "read only" } else { "" };
        format!("{name:<32} {:<16} {read_only}", version.get(..12).unwrap_or(version))
    };
    let head = format!("{:<32} VERSION", "FUNCTION");
    std::iter::once(head).chain(list.functions.iter().map(describe)).collect()
}

pub(crate) fn schedules(target: &Target) -> anyhow::Result<ExitCode> {
    print_answer(target, Request::schedules().timeout(STATUS_TIMEOUT), describe_schedules)?;
    Ok(ExitCode::SUCCESS)
}

fn describe_schedules(list: &Schedules) -> Vec<String> {
    if list.schedules.is_empty() {
        return vec!["no function has a schedule".to_owned()];
    }

    let describe = |Schedule { function, cron, zone, next, last, is_running }: &Schedule| {
        let next = next.as_deref().unwrap_or("not planned yet");
        let last = match last {
            Some(id) if *is_running => format!(", once {id} has ended"),
            Some(id) => format!("; last: {id}"),
            None => String::new(),
        };
        format!("{function:<32} {cron:?} in {zone}; next: {next}{last}")
    };
    list.schedules.iter().map(describe).collect()
}

/// Prints whether all is well, and then the status of an engine. For a cluster on this machine, also prints
/// the nodes that are down, and with `shows_lanes` the lanes of all nodes. Both are read from files in the
/// data directory, so they are printed even if no engine runs.
pub(crate) fn status(target: &Target, shows_lanes: bool) -> anyhow::Result<ExitCode> {
    let (down, lane_lines) = match target.server {
        Some(_) => (Vec::new(), Vec::new()),
        None => {
            let layout = Layout::new(target.data_dir.clone())?;
            (supervisor::down_nodes(layout.root()), lanes::described(layout.root()))
        }
    };

    let request = Request::status().timeout(STATUS_TIMEOUT);
    if target.json {
        let mut answer: Map<String, Value> = send(target, &request.answer_as())?;
        answer.insert("down".to_owned(), serde_json::to_value(down)?);
        print(&Value::Object(answer).to_string());
        return Ok(ExitCode::SUCCESS);
    }

    let (mut problems, mut lines) = match send(target, &request) {
        Ok(status) => (status.problems.clone(), describe(&status, shows_lanes)),
        Err(error) if down.is_empty() && lane_lines.is_empty() => return Err(error),
        Err(error) => (vec![with_causes(&error)], Vec::new()),
    };
    lines.extend(lane_lines.into_iter().filter(|_| shows_lanes));
    for DownNode { role, node, why, .. } in &down {
        problems.retain(|problem| !problem.contains(&format!(" {node} cannot be reached")));
        problems.push(format!("{role} {node} is down"));
        lines.push(format!("{role} {node} is down: {why}"));
    }

    print(&verdict(&problems));
    lines.iter().for_each(|line| print(&printable(line)));
    Ok(ExitCode::SUCCESS)
}

/// The line that says whether all is well.
fn verdict(problems: &[String]) -> String {
    match problems {
        [] => "all is well".to_owned(),
        problems => format!("needs attention: {}", problems.join("; ")),
    }
}

/// Describes how many lanes use each transport, and how much was written over them.
fn describe_transports(transports: &Transports) -> String {
    let mut in_use = Vec::new();
    for (name, traffic) in [("tcp or unix", &transports.tcp), ("rdma", &transports.rdma)] {
        let (lanes, bytes) = (traffic.lanes, traffic.bytes);
        if lanes != 0 || bytes != 0 {
            in_use.push(format!("{name}: {lanes} lanes, {bytes} bytes written"));
        }
    }
    if in_use.is_empty() { "no lanes".to_owned() } else { in_use.join("; ") }
}

/// Describes a lane of the engine: its peer, its transport, and the reason for that.
fn describe_lane(lane: &Lane) -> String {
    let line = format!("  to {} {} over {}", lane.role, lane.node, lane.transport);
    match &lane.why {
        Some(why) => format!("{line}: {why}"),
        None => line,
    }
}

/// Says whose requests an engine takes, and what is encrypted.
fn describe_protection(status: &Status) -> String {
    let known = [
        (Clients::WithToken, "requests need a token"),
        (Clients::OwnUser, "serves only its own user and root"),
        (Clients::Anybody, "serves anybody who reaches it"),
    ];
    let clients = &status.clients;
    let clients = known.iter().find(|it| it.0 == *clients).map_or(clients.as_str(), |it| it.1);
    let lanes = match (status.tls, status.rdma_allowed) {
        (false, _) => "lanes are not encrypted".to_owned(),
        (true, false) => "all lanes are encrypted, and none uses RDMA".to_owned(),
        (true, true) => {
            let lanes = status.transport.rdma.lanes;
            format!("lanes over RDMA ({lanes}) are not encrypted, and all others are")
        }
    };
    format!("{clients}; {lanes}")
}

/// Describes how much of the log is not trimmed, and names the invocation that has long kept it from being
/// trimmed, if there is one.
fn describe_log_size(log: &Log) -> String {
    let age_s = log.safe_point_age_ms / 1000;
    let (records, kib) = (log.records, log.bytes.div_ceil(1024));
    let size = format!("  {records} records of {kib} KiB are not trimmed");

    match &log.held_by {
        Some(holder) if age_s >= HOLDS_LOG_S => format!(
            "{size}; invocation {} ({}) on engine {} has held the log for {age_s} s",
            holder.id,
            holder.function.as_deref().unwrap_or("unknown function"),
            holder.engine
        ),
        Some(_) | None => size,
    }
}

/// Describes the status of an engine and its cluster for people.
fn describe(status: &Status, shows_lanes: bool) -> Vec<String> {
    let state = match (status.stopping, status.open) {
        (true, _) => "is stopping",
        (false, true) => "serves",
        (false, false) => "waits for a sequencer",
    };

    let mut lines = vec![format!(
        "engine {} (incarnation {}) {state}; epoch {}",
        status.node, status.incarnation, status.epoch
    )];
    lines.push(format!(
        "log: committed to {}, applied to {}, safe point {}; {} appends unanswered",
        status.committed, status.applied, status.safe_point, status.unanswered_appends
    ));
    lines.push(describe_log_size(&status.log));
    lines.push(format!("durability {}; {}", status.durability, status.backend));
    lines.push(describe_protection(status));
    if shows_lanes {
        lines.push(describe_transports(&status.transport));
        lines.extend(status.transport.lanes.iter().map(describe_lane));
    }

    let sequencers: Vec<String> = status
        .sequencers
        .iter()
        .map(|sequencer| {
            let note = if sequencer.connected { "" } else { ", not connected" };
            format!("{} ({}{note})", sequencer.node, sequencer.role)
        })
        .collect();
    lines.push(format!("sequencers: {}", sequencers.join(", ")));

    let busy = status.workers.iter().filter(|worker| worker.function.is_some()).count();
    lines.push(format!("workers: {}, {busy} of them at work", status.workers.len()));
    lines.push(format!(
        "unfinished invocations: {} here, {} in the cluster",
        status.unfinished_roots, status.unfinished_roots_of_cluster
    ));

    lines.extend(status.suspended.as_ref().into_iter().flat_map(describe_suspended));

    lines.extend(describe_roots(status));
    lines
}

/// Describes the unfinished invocations of an engine. Those that wait for a worker get one line for each
/// function.
fn describe_roots(status: &Status) -> Vec<String> {
    let waits = |root: &&Root| root.trouble.as_ref().is_some_and(|why| why.starts_with(WAITS));
    let mut lines = Vec::new();
    for (function, count) in &status.waiting_for_workers {
        let first =
            status.roots.iter().filter(waits).find(|root| root.function.as_ref() == Some(function));
        let why = first.and_then(|root| root.trouble.as_deref()).unwrap_or(WAITS);
        lines.push(format!("  {count} of {function}, each {why}"));
    }

    let mut others: Vec<&Root> = status.roots.iter().filter(|root| !waits(root)).collect();
    others.sort_by_key(|root| root.cursor);
    for root in others.iter().take(ROOTS_SHOWN_MAX) {
        let trouble = match (&root.parked, &root.trouble) {
            (Some(error), _) => format!("parked: {error}"),
            (None, Some(trouble)) => trouble.clone(),
            (None, None) => "running".to_owned(),
        };
        lines.push(format!(
            "  {} {} attempt {}, since position {}: {trouble}",
            root.id,
            root.function.as_deref().unwrap_or_default(),
            root.attempts,
            root.cursor
        ));
    }
    if others.len() > ROOTS_SHOWN_MAX {
        lines.push("  and more: `halfmoon invocations`".to_owned());
    }

    lines
}

/// Describes the suspended invocations and the failed ones, if there are any.
fn describe_suspended(suspended: &Suspended) -> Vec<String> {
    let Suspended { waiting, retrying, parked, failed, paused, counted, backlog_ms } = *suspended;
    let mut line = format!("suspended: {waiting} waiting, {retrying} retrying, {parked} parked");
    if !counted {
        line.push_str(", counted so far");
    }
    if backlog_ms >= 1000 && !paused {
        line = format!("{line}; wakes are {} s late", backlog_ms / 1000);
    }

    let lines = [
        paused
            .then(|| "paused: restored calls and schedules wait for `halfmoon wake on`".to_owned()),
        (waiting + retrying + parked > 0).then_some(line),
        (failed > 0).then(|| {
            format!("{failed} failed while nobody waited: `halfmoon invocations --state failed`")
        }),
    ];
    lines.into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn a_status_is_described_in_lines() {
        let answer = json!({
            "node": 21, "incarnation": 3, "epoch": 4, "open": true, "stopping": false,
            "sequencers": [
                { "node": 10, "role": "active", "connected": true },
                { "node": 11, "role": "standby", "connected": false },
            ],
            "applied": 40, "committed": 41, "safe_point": 30, "unanswered_appends": 0,
            "log": {
                "records": 12, "bytes": 1500, "safe_point_age_ms": 70_000,
                "held_by": { "id": "7a", "function": "order", "engine": 2 },
            },
            "unfinished_roots": 2, "unfinished_roots_of_cluster": 5,
            "roots": [
                { "id": "7a", "function": "order", "attempts": 3, "cursor": 30, "parked": "broke" },
                { "id": "7b", "function": "pay", "attempts": 1, "cursor": 38, "parked": null },
                { "function": "renew", "trouble": "waits for a worker: the limit of `renew` is 16" },
            ],
            "waiting_for_workers": { "renew": 556 },
            "workers": [{ "pid": 1, "function": "pay" }, { "pid": 2, "function": null }],
            "transport": {
                "tcp": { "lanes": 1, "bytes": 80 }, "rdma": { "lanes": 5, "bytes": 9 },
                "lanes": [
                    { "role": "sequencer", "node": 10, "transport": "rdma", "why": null },
                    { "role": "storage", "node": 2, "transport": "tcp", "why": "there is none" },
                ],
            },
            "durability": "flush", "backend": "uring",
            "clients": "own_user", "tls": false, "rdma_allowed": true,
        });

        let expected = [
            "engine 21 (incarnation 3) serves; epoch 4",
            "log: committed to 41, applied to 40, safe point 30; 0 appends unanswered",
            "  12 records of 2 KiB are not trimmed; \
             invocation 7a (order) on engine 2 has held the log for 70 s",
            "durability flush; uring",
            "serves only its own user and root; lanes are not encrypted",
            "tcp or unix: 1 lanes, 80 bytes written; rdma: 5 lanes, 9 bytes written",
            "  to sequencer 10 over rdma",
            "  to storage 2 over tcp: there is none",
            "sequencers: 10 (active), 11 (standby, not connected)",
            "workers: 2, 1 of them at work",
            "unfinished invocations: 2 here, 5 in the cluster",
            "  556 of renew, each waits for a worker: the limit of `renew` is 16",
            "  7a order attempt 3, since position 30: parked: broke",
            "  7b pay attempt 1, since position 38: running",
        ];
        let status = from_value(answer).unwrap();
        assert_eq!(describe(&status, true), expected);
        assert_eq!(describe(&status, false), [&expected[..5], &expected[8..]].concat());

        let protection = |rdma_allowed| {
            let (clients, tls) = (Clients::WithToken, true);
            describe_protection(&Status { clients, tls, rdma_allowed, ..status.clone() })
        };
        assert!(protection(true).contains("a token; lanes over RDMA (5) are not encrypted"));
        assert!(protection(false).contains("all lanes are encrypted"));

        let roots = (0..100).rev().map(|cursor| Root { cursor, ..Root::default() }).collect();
        let lines = describe_roots(&Status { roots, ..Status::default() });
        assert_eq!(lines.len(), ROOTS_SHOWN_MAX + 1);
        assert!(lines[0].contains("position 0:") && lines[ROOTS_SHOWN_MAX].contains("and more"));
    }
}
