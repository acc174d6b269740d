//! `halfmoon functions` and `halfmoon status`.

use std::process::ExitCode;

use halfmoon_cluster::http::Reply;
use halfmoon_cluster::output::print;
use halfmoon_cluster::supervisor::{self, DownNode};
use halfmoon_cluster::{Layout, lanes};
use serde_json::Value;

use crate::cli::Target;
use crate::client::{get, send};

/// The status names an invocation once it has kept the log from being trimmed for this many seconds.
const HOLDS_LOG_S: u64 = 10;

/// Formats an error reply with its hint.
pub(crate) fn error_text(reply: &Reply) -> String {
    let body: Value = serde_json::from_slice(&reply.body).unwrap_or(Value::Null);
    let error = &body["error"];
    match (error["message"].as_str(), error["hint"].as_str()) {
        (Some(message), Some(hint)) => format!("{message} ({hint})"),
        (Some(message), None) => message.to_owned(),
        (None, _) => format!("{} {}", reply.status, String::from_utf8_lossy(&reply.body)),
    }
}

fn fetch(target: &Target, path: &str) -> anyhow::Result<Value> {
    let reply = send(target, &get(path))?;
    anyhow::ensure!(reply.status.is_success(), "{}", error_text(&reply));
    Ok(serde_json::from_slice(&reply.body)?)
}

pub(crate) fn functions(target: &Target) -> anyhow::Result<ExitCode> {
    let answer = fetch(target, "/v1/functions")?;

    if target.json {
        print(&answer.to_string());
        return Ok(ExitCode::SUCCESS);
    }

    let functions = answer["functions"].as_array().cloned().unwrap_or_default();
    if functions.is_empty() {
        print("no functions yet; add some with `halfmoon deploy ./your-binary`");
    }

    for function in functions {
        let text = |field: &str| function[field].as_str().unwrap_or("").to_owned();
        let version = text("version");
        let read_only = if function["read_only"] == true { "read only" } else { "" };
        print(&format!(
            "{:<32} {:<16} {}",
            text("name"),
            version.get(..12).unwrap_or(&version),
            read_only
        ));
    }

    Ok(ExitCode::SUCCESS)
}

/// Prints the status of an engine. For a cluster on this machine, also prints the lanes of all nodes, and the
/// nodes that are down. Both are read from files in the data directory, so they are printed even if no engine
/// runs.
pub(crate) fn status(target: &Target) -> anyhow::Result<ExitCode> {
    let (down, mut node_lines) = match target.server {
        Some(_) => (Vec::new(), Vec::new()),
        None => {
            let layout = Layout::new(target.data_dir.clone())?;
            (supervisor::down_nodes(layout.root()), lanes::described(layout.root()))
        }
    };

    let line = |down: &DownNode| format!("{} {} is down: {}", down.role, down.node, down.why);
    node_lines.extend(down.iter().map(line));

    let mut answer = match fetch(target, "/v1/status") {
        Err(error) if target.json || node_lines.is_empty() => return Err(error),
        answer => answer.ok(),
    };
    if target.json {
        if let Some(Value::Object(answer)) = &mut answer {
            answer.insert("down".to_owned(), serde_json::to_value(down)?);
        }
        answer.into_iter().for_each(|answer| print(&answer.to_string()));
        return Ok(ExitCode::SUCCESS);
    }

    let engine_lines = answer.as_ref().map_or_else(Vec::new, describe);
    engine_lines.iter().chain(&node_lines).for_each(|line| print(line));
    Ok(ExitCode::SUCCESS)
}

/// Describes how many lanes use each transport, and how much was written over them.
fn describe_transports(transports: &Value) -> String {
    let mut in_use = Vec::new();
    for name in ["tcp", "rdma"] {
        let (lanes, bytes) = (&transports[name]["lanes"], &transports[name]["bytes"]);
        if lanes != 0 || bytes != 0 {
            in_use.push(format!("{name}: {lanes} lanes, {bytes} bytes written"));
        }
    }
    if in_use.is_empty() { "no lanes".to_owned() } else { in_use.join("; ") }
}

/// Describes a lane of the engine: its peer, its transport, and the reason for that.
fn describe_lane(lane: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or("").to_owned();
    let line =
        format!("  to {} {} over {}", text(&lane["role"]), lane["node"], text(&lane["transport"]));
    match lane["why"].as_str() {
        Some(why) => format!("{line}: {why}"),
        None => line,
    }
}

/// Describes how much of the log is not trimmed, and names the invocation that has long kept it from being
/// trimmed, if there is one.
fn describe_log_size(log: &Value) -> String {
    let number = |value: &Value| value.as_u64().unwrap_or(0);
    let age_s = number(&log["safe_point_age_ms"]) / 1000;
    let (records, kib) = (number(&log["records"]), number(&log["bytes"]).div_ceil(1024));
    let size = format!("  {records} records of {kib} KiB are not trimmed");

    let held_by = &log["held_by"];
    match held_by["id"].as_str() {
        Some(id) if age_s >= HOLDS_LOG_S => format!(
            "{size}; invocation {id} ({}) on engine {} has held the log for {age_s} s",
            held_by["function"].as_str().unwrap_or("unknown function"),
            held_by["engine"]
        ),
        Some(_) | None => size,
    }
}

/// Describes the status of an engine and its cluster for people.
fn describe(answer: &Value) -> Vec<String> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let text = |value: &Value| value.as_str().unwrap_or("").to_owned();
    let state = match (answer["stopping"] == true, answer["open"] == true) {
        (true, _) => "is stopping",
        (false, true) => "serves",
        (false, false) => "waits for a sequencer",
    };

    let mut lines = vec![format!(
        "engine {} (incarnation {}) {state}; epoch {}",
        answer["node"], answer["incarnation"], answer["epoch"]
    )];
    lines.push(format!(
        "log: committed to {}, applied to {}, safe point {}; {} appends unanswered",
        answer["committed"], answer["applied"], answer["safe_point"], answer["unanswered_appends"]
    ));
    lines.push(describe_log_size(&answer["log"]));
    lines.push(format!(
        "durability {}; {}; {}",
        text(&answer["durability"]),
        describe_transports(&answer["transport"]),
        text(&answer["backend"])
    ));
    lines.extend(list(&answer["transport"]["lanes"]).iter().map(describe_lane));

    let sequencers: Vec<String> = list(&answer["sequencers"])
        .iter()
        .map(|sequencer| {
            let note = if sequencer["connected"] == true { "" } else { ", not connected" };
            format!("{} ({}{note})", sequencer["node"], text(&sequencer["role"]))
        })
        .collect();
    lines.push(format!("sequencers: {}", sequencers.join(", ")));

    let workers = list(&answer["workers"]);
    let busy = workers.iter().filter(|worker| !worker["function"].is_null()).count();
    lines.push(format!("workers: {}, {busy} of them at work", workers.len()));
    lines.push(format!(
        "unfinished invocations: {} here, {} in the cluster",
        answer["unfinished_roots"], answer["unfinished_roots_of_cluster"]
    ));

    for root in list(&answer["roots"]) {
        let trouble = match (root["parked"].as_str(), root["trouble"].as_str()) {
            (Some(error), _) => format!("parked: {error}"),
            (None, Some(trouble)) => trouble.to_owned(),
            (None, None) => "running".to_owned(),
        };
        lines.push(format!(
            "  {} {} attempt {}, since position {}: {trouble}",
            text(&root["id"]),
            text(&root["function"]),
            root["attempts"],
            root["cursor"]
        ));
    }

    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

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
            ],
            "workers": [{ "pid": 1, "function": "pay" }, { "pid": 2, "function": null }],
            "transport": {
                "tcp": { "lanes": 1, "bytes": 80 }, "rdma": { "lanes": 5, "bytes": 9 },
                "lanes": [
                    { "role": "sequencer", "node": 10, "transport": "rdma", "why": null },
                    { "role": "storage", "node": 2, "transport": "tcp", "why": "there is none" },
                ],
            },
            "durability": "flush", "backend": "uring",
        });

        let expected = [
            "engine 21 (incarnation 3) serves; epoch 4",
            "log: committed to 41, applied to 40, safe point 30; 0 appends unanswered",
            "  12 records of 2 KiB are not trimmed; \
             invocation 7a (order) on engine 2 has held the log for 70 s",
            "durability flush; tcp: 1 lanes, 80 bytes written; rdma: 5 lanes, 9 bytes written; uring",
            "  to sequencer 10 over rdma",
            "  to storage 2 over tcp: there is none",
            "sequencers: 10 (active), 11 (standby, not connected)",
            "workers: 2, 1 of them at work",
            "unfinished invocations: 2 here, 5 in the cluster",
            "  7a order attempt 3, since position 30: parked: broke",
            "  7b pay attempt 1, since position 38: running",
        ];
        assert_eq!(describe(&answer), expected);
    }
}
