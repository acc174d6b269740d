//! `halfmoon table`: shows and changes the protocols with which tables are logged.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use clap::ValueEnum;
use halfmoon_cluster::http::Call;
use halfmoon_cluster::output::print;
use hyper::Method;
use serde_json::Value;

use crate::cli::{Table, TableSet, TableShow, Target};
use crate::client::{percent_encode, send};
use crate::commands::status::error_text;

/// How long an engine may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) fn run(options: &Table) -> anyhow::Result<ExitCode> {
    match options {
        Table::List(target) => list(target)?,
        Table::Show(options) => show(options)?,
        Table::Set(options) => set(options)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn request(target: &Target, method: Method, path: &str) -> anyhow::Result<Value> {
    let call = Call { method, path, headers: &[], body: Bytes::new(), timeout: ANSWER_TIMEOUT };
    let reply = send(target, &call)?;
    anyhow::ensure!(reply.status.is_success(), "{}", error_text(&reply));
    Ok(serde_json::from_slice(&reply.body)?)
}

fn tables(target: &Target) -> anyhow::Result<Vec<Value>> {
    let answer = request(target, Method::GET, "/v1/tables")?;
    Ok(answer["tables"].as_array().cloned().unwrap_or_default())
}

fn list(target: &Target) -> anyhow::Result<()> {
    let tables = tables(target)?;
    if target.json {
        print(&Value::from(tables).to_string());
        return Ok(());
    }

    if tables.is_empty() {
        print("no tables yet; an application declares them, and `halfmoon deploy` makes them");
    }
    for table in tables {
        print(&format!("{:<40} {}", text(&table["name"]), protocol_text(&table)));
    }
    Ok(())
}

fn show(options: &TableShow) -> anyhow::Result<()> {
    // The gateway splits a table's name in the same way.
    let (namespace, name) =
        options.table.split_once(['/', '.']).unwrap_or(("default", &options.table));
    let full = format!("{namespace}/{name}");

    let all = tables(&options.target)?;
    let table = all.iter().find(|table| table["name"] == full.as_str());
    let table = table.with_context(|| {
        format!("there is no table {full}; `halfmoon table list` shows all tables")
    })?;

    if options.target.json {
        print(&table.to_string());
    } else {
        describe(table).iter().for_each(|line| print(line));
    }
    Ok(())
}

fn set(options: &TableSet) -> anyhow::Result<()> {
    let protocol = value_name(&options.protocol);
    let prefer = options.prefer.as_ref().map(value_name);
    let prefer = prefer.map_or_else(String::new, |prefer| format!("&prefer={prefer}"));
    let path = format!("/v1/tables/{}?protocol={protocol}{prefer}", percent_encode(&options.table));
    let answer = request(&options.target, Method::POST, &path)?;

    if options.target.json {
        print(&answer.to_string());
    } else {
        let name = text(&answer["name"]);
        print(&format!("{name}: {protocol}; `halfmoon table show {name}` shows the progress"));
    }
    Ok(())
}

/// A value as it is written on the command line.
fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("")
}

/// The protocol of a table, and the one that the table is being switched to.
fn protocol_text(table: &Value) -> String {
    let now = text(&table["protocol"]);
    match (table["switching_to"].as_str(), table["waits_for"].as_str()) {
        (Some(to), None) => format!("{now}, on the way to {to}"),
        (Some(to), Some(_)) => format!("{now}, waits to be switched to {to}"),
        (None, _) => now.to_owned(),
    }
}

/// Describes a table for a person.
fn describe(table: &Value) -> Vec<String> {
    let mut lines = vec![format!("{}: {}", text(&table["name"]), protocol_text(table))];
    lines.push(match (table["transactional"] == true, text(&table["decided_by"])) {
        (true, _) => "transactions use the table, and need halfmoon-read".to_owned(),
        (false, "system") if table["prefers"] == "space" => {
            "the system chooses how it is logged, to save space".to_owned()
        }
        (false, "system") => "the system chooses how it is logged, to save time".to_owned(),
        (false, "operator") => "an operator has decided how it is logged".to_owned(),
        (false, _) => "its declaration says how it is logged".to_owned(),
    });

    lines.extend(table["waits_for"].as_str().map(|why| format!("the switch waits: {why}")));
    lines.extend(describe_progress(&table["progress"]));
    lines.extend(describe_load(table));
    for switch in table["switches"].as_array().into_iter().flatten() {
        let ago_s = switch["began_ms_ago"].as_u64().unwrap_or(0) / 1000;
        let end = match (switch["took_ms"].as_u64(), switch["given_up"] == true) {
            (None, _) => "under way".to_owned(),
            (Some(ms), false) => format!("took {ms} ms"),
            (Some(ms), true) => format!("given up after {ms} ms"),
        };
        let (to, why) = (text(&switch["to"]), text(&switch["why"]));
        lines.push(format!("switched to {to} {ago_s} s ago, {end}: {why}"));
    }
    lines
}

/// Describes how far the objects of a table are converted, or removed from the place that it has left.
fn describe_progress(progress: &Value) -> Option<String> {
    let objects = progress["objects"].as_u64()?;
    let done = match text(&progress["step"]) {
        "converting" => format!("{objects} objects are converted so far"),
        _ => format!("{objects} old copies of objects are removed so far"),
    };
    Some(match progress["waits_for"].as_str() {
        Some(why) => format!("{done}; this waits: {why}"),
        None => done,
    })
}

/// Describes the load on a table, and the estimated cost of an operation under each protocol.
fn describe_load(table: &Value) -> Vec<String> {
    let load = &table["load"];
    let (Some(reads), Some(writes)) = (load["reads_per_s"].as_u64(), load["writes_per_s"].as_u64())
    else {
        return Vec::new();
    };

    let mut lines = vec![format!(
        "load: {reads} reads and {writes} writes a second, {} bytes a value",
        load["value_bytes"]
    )];
    for (protocol, cost) in table["estimates"].as_object().into_iter().flatten() {
        lines.push(format!(
            "with {protocol}, an operation takes about {} µs, and leaves {} bytes in the log",
            cost["us"], cost["bytes"]
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_progress_of_a_switch_is_described() {
        let progress = json!({ "step": "converting", "objects": 700, "waits_for": null });
        assert_eq!(describe_progress(&progress).unwrap(), "700 objects are converted so far");

        let progress = json!({ "step": "emptying", "objects": 0, "waits_for": "7a runs" });
        let expected = "0 old copies of objects are removed so far; this waits: 7a runs";
        assert_eq!(describe_progress(&progress).unwrap(), expected);
        assert_eq!(describe_progress(&Value::Null), None);
    }

    #[test]
    fn a_table_is_described_in_lines() {
        let switch = |to, took_ms: Option<u64>, given_up| {
            json!({ "to": to, "began_ms_ago": 9000, "took_ms": took_ms, "given_up": given_up,
                "why": "an operator has set the protocol" })
        };

        let table = json!({
            "name": "shop/carts", "protocol": "halfmoon-read", "transactional": false,
            "decided_by": "operator", "switching_to": "halfmoon-write", "waits_for": "7a runs",
            "switches": [
                switch("halfmoon-write", Some(700), true), switch("halfmoon-read", Some(5), false),
                switch("halfmoon-write", None, false),
            ],
        });

        let expected = [
            "shop/carts: halfmoon-read, waits to be switched to halfmoon-write",
            "an operator has decided how it is logged",
            "the switch waits: 7a runs",
            "switched to halfmoon-write 9 s ago, given up after 700 ms: an operator has set the protocol",
            "switched to halfmoon-read 9 s ago, took 5 ms: an operator has set the protocol",
            "switched to halfmoon-write 9 s ago, under way: an operator has set the protocol",
        ];
        assert_eq!(describe(&table), expected);

        let table = json!({
            "name": "shop/carts", "protocol": "halfmoon-read", "decided_by": "system",
            "prefers": "time", "load": { "reads_per_s": 70, "writes_per_s": 5, "value_bytes": 90 },
            "estimates": { "halfmoon-read": { "us": 130, "bytes": 16 } },
        });

        let expected = [
            "shop/carts: halfmoon-read",
            "the system chooses how it is logged, to save time",
            "load: 70 reads and 5 writes a second, 90 bytes a value",
            "with halfmoon-read, an operation takes about 130 µs, and leaves 16 bytes in the log",
        ];
        assert_eq!(describe(&table), expected);
    }
}
