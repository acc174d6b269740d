//! `halfmoon table`: shows and changes the protocols with which tables are logged, and resolves promises.
//! Its modules read and write objects.

mod changes;
mod export;
mod import;
mod objects;
mod progress;

use std::process::ExitCode;

use anyhow::Context;
use clap::ValueEnum;
use halfmoon_api::Request;
use halfmoon_api::objects::Size;
use halfmoon_api::tables::{
    self as api, DecidedBy, Load, Prefer, SetTableQuery, SwitchProgress, SwitchStep,
};
use halfmoon_cluster::output::{self, note, print};
use serde::Deserialize;
use serde_json::Value;

use crate::cli::objects::TableList;
use crate::cli::{Table, TableProtocol, TableSet, TableShow, Target};
use crate::client::{Session, print_answer, send};

/// The tables as the engine has given them. `--json` prints them like this, with all their keys.
#[derive(Deserialize)]
struct TablesAsGiven {
    tables: Vec<Value>,
}

pub(crate) fn run(options: &Table) -> anyhow::Result<ExitCode> {
    match options {
        Table::List(options) => list(options)?,
        Table::Get(options) => objects::get(options)?,
        Table::Put(options) => objects::put(options)?,
        Table::Delete(options) => objects::delete(options)?,
        Table::Scan(options) => objects::scan(options)?,
        Table::Changes(options) => changes::run(options)?,
        Table::Export(options) => export::run(options)?,
        Table::Import(options) => import::run(options)?,
        Table::Drop(options) => objects::drop_table(options)?,
        Table::Show(options) => show(options)?,
        Table::Set(options) => set(options)?,
        Table::Adopt(options) => {
            let request = Request::adopt(&options.table);
            let request = if options.accept_loss { request.accept_loss() } else { request };
            print_answer(&options.target, request, |adopted| {
                vec![format!("{} belongs to this cluster, in era {}", adopted.name, adopted.era)]
            })?;
        }
        Table::Resolve(options) => {
            let value = objects::value_of(&options.value)?;
            let request = Request::resolve(&options.table, &options.key, value);
            print_answer(&options.target, request, |_| vec!["resolved".to_owned()])?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// Asks for all tables. Returns each one parsed, and as it was given.
fn tables(target: &Target) -> anyhow::Result<Vec<(api::Table, Value)>> {
    let TablesAsGiven { tables } = send(target, &Request::tables().answer_as())?;
    tables.into_iter().map(|given| Ok((api::Table::deserialize(&given)?, given))).collect()
}

fn list(TableList { exact, target }: &TableList) -> anyhow::Result<()> {
    let mut tables = tables(target)?;
    let sizes = sizes(target, tables.iter().map(|(table, _)| &*table.name), *exact)?;
    if target.json {
        for ((_, given), size) in tables.iter_mut().zip(&sizes) {
            given["objects"] = size.objects.into();
            given["bytes"] = size.bytes.into();
            given["counted_all"] = size.next.is_none().into();
        }
        print(&tables.into_iter().map(|(_, given)| given).collect::<Value>().to_string());
        return Ok(());
    }

    if tables.is_empty() {
        print("no tables yet; an application declares them, and `halfmoon deploy` makes them");
        return Ok(());
    }
    let row = |name: &str, [objects, bytes]: [&str; 2], protocol: &str| {
        print(&format!("{name:<40} {objects:>10} {bytes:>14}  {protocol}"));
    };
    row("TABLE", ["OBJECTS", "BYTES"], "PROTOCOL");
    for (index, (table, _)) in tables.iter().enumerate() {
        let [objects, bytes] = sizes.get(index).map_or(["?", "?"].map(str::to_owned), |size| {
            let more = if size.next.is_some() { "+" } else { "" };
            [size.objects, size.bytes].map(|count| format!("{count}{more}"))
        });
        row(&table.name, [&objects, &bytes], &protocol_text(table));
    }
    if sizes.iter().any(|size| size.next.is_some()) {
        note("+ means at least; --exact counts all objects");
    }
    Ok(())
}

/// The sizes of the first tables: of all, unless the cluster cannot count now. A list is of use then, too.
fn sizes<'a>(
    target: &Target,
    tables: impl Iterator<Item = &'a str>,
    is_exact: bool,
) -> anyhow::Result<Vec<Size>> {
    let (mut session, mut sizes) = (Session::open(target)?, Vec::new());
    for table in tables {
        match objects::size(&mut session, table, is_exact) {
            Ok(size) => sizes.push(size),
            Err(error) if is_exact => return Err(error),
            Err(error) => {
                note(&format!("the objects of {table} cannot be counted: {error}"));
                break;
            }
        }
    }
    Ok(sizes)
}

fn show(options: &TableShow) -> anyhow::Result<()> {
    // The gateway splits a table's name in the same way.
    let (namespace, name) =
        options.table.split_once(['/', '.']).unwrap_or(("default", &options.table));
    let full = format!("{namespace}/{name}");

    let found = tables(&options.target)?.into_iter().find(|(table, _)| table.name == full);
    let (table, given) = found.with_context(|| {
        format!("there is no table {full}; `halfmoon table list` shows all tables")
    })?;

    if options.target.json {
        print(&given.to_string());
    } else {
        describe(&table).iter().for_each(|line| output::show(line));
    }
    Ok(())
}

fn set(options: &TableSet) -> anyhow::Result<()> {
    let query = SetTableQuery {
        protocol: value_name(&options.protocol).as_str().into(),
        prefer: options.prefer.map(|prefer| value_name(&prefer).as_str().into()),
    };
    print_answer(&options.target, Request::set_table(&options.table, &query), |set| {
        let api::TableSet { name, protocol } = set;
        let mut lines =
            vec![format!("{name}: {protocol}; `halfmoon table show {name}` shows the progress")];
        if !matches!(options.protocol, TableProtocol::Declared) {
            lines.push(
                "each read and each write is now atomic only by itself, so a function that writes back what \
                 it has read may lose an update; `--protocol declared` goes back"
                    .to_owned(),
            );
        }
        lines
    })
}

/// A value as it is written on the command line.
fn value_name(value: &impl ValueEnum) -> String {
    value.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}

/// The protocol of a table, and the one that the table is being switched to.
fn protocol_text(table: &api::Table) -> String {
    let now = &table.protocol;
    match (&table.switching_to, &table.waits_for) {
        (Some(to), None) => format!("{now}, on the way to {to}"),
        (Some(to), Some(_)) => format!("{now}, waits to be switched to {to}"),
        (None, _) => match &table.store {
            Some(store) => format!("{now}, in the store {store}"),
            None => now.to_string(),
        },
    }
}

/// Describes a table for a person.
fn describe(table: &api::Table) -> Vec<String> {
    let mut lines = vec![format!("{}: {}", table.name, protocol_text(table))];
    lines.push(match (table.transactional, &table.decided_by) {
        (true, _) => "transactions use the table, and need halfmoon-read".to_owned(),
        (false, DecidedBy::System) if table.prefers == Some(Prefer::Space) => {
            "the system chooses how it is logged, to save space".to_owned()
        }
        (false, DecidedBy::System) => {
            "the system chooses how it is logged, to save time".to_owned()
        }
        (false, DecidedBy::Operator) => "an operator has decided how it is logged".to_owned(),
        (false, _) => "its declaration says how it is logged".to_owned(),
    });

    lines.extend(table.feed_s.map(|keep_s| format!("its feed keeps each commit for {keep_s} s")));
    lines.extend(table.store_problem.as_ref().map(|why| format!("it cannot be used: {why}")));
    lines.extend(table.waits_for.as_ref().map(|why| format!("the switch waits: {why}")));
    lines.extend(table.progress.as_ref().map(describe_progress));
    lines.extend(describe_load(table));
    for switch in &table.switches {
        let ago_s = switch.began_ms_ago / 1000;
        let end = match (switch.took_ms, switch.given_up) {
            (None, _) => "under way".to_owned(),
            (Some(ms), false) => format!("took {ms} ms"),
            (Some(ms), true) => format!("given up after {ms} ms"),
        };
        lines.push(format!("switched to {} {ago_s} s ago, {end}: {}", switch.to, switch.why));
    }
    lines
}

/// Describes how far the objects of a table are converted, or removed from the place that it has left.
fn describe_progress(progress: &SwitchProgress) -> String {
    let objects = progress.objects;
    let done = if progress.step == SwitchStep::Converting {
        format!("{objects} objects are converted so far")
    } else {
        format!("{objects} old copies of objects are removed so far")
    };
    match &progress.waits_for {
        Some(why) => format!("{done}; this waits: {why}"),
        None => done,
    }
}

/// Describes the load on a table, and the estimated cost of an operation under each protocol.
fn describe_load(table: &api::Table) -> Vec<String> {
    let Some(Load { reads_per_s: reads, writes_per_s: writes, value_bytes }) = table.load else {
        return Vec::new();
    };

    let mut lines = vec![format!(
        "load: {reads} reads and {writes} writes a second, {value_bytes} bytes a value"
    )];
    for (protocol, cost) in table.estimates.iter().flatten() {
        lines.push(format!(
            "with {protocol}, an operation takes about {} µs, and leaves {} bytes in the log",
            cost.us, cost.bytes
        ));
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn the_progress_of_a_switch_is_described() {
        let progress = json!({ "step": "converting", "objects": 700, "waits_for": null });
        assert_eq!(
            describe_progress(&from_value(progress).unwrap()),
            "700 objects are converted so far"
        );

        let progress = json!({ "step": "emptying", "objects": 0, "waits_for": "7a runs" });
        let expected = "0 old copies of objects are removed so far; this waits: 7a runs";
        assert_eq!(describe_progress(&from_value(progress).unwrap()), expected);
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
        assert_eq!(describe(&from_value(table).unwrap()), expected);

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
        assert_eq!(describe(&from_value(table).unwrap()), expected);
    }
}
