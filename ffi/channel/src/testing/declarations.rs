//! What the program has declared of its functions and tables. What is not known is allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use serde_json::Value;

use super::FakeEngine;
use super::failures::Retries;
use crate::queues;

/// The functions and tables of a program.
#[derive(Default)]
pub(super) struct Declarations {
    /// `None`: all functions exist.
    functions: Option<BTreeMap<String, Function>>,
    /// `None`: all tables exist.
    tables: Option<BTreeMap<String, Table>>,
    /// `None`: each function may wait, on each table.
    may_wait: Option<MayWait>,
    /// The queue of each function that is in one.
    queues: BTreeMap<String, Queue>,
}

/// The settings of a function.
#[derive(Clone, Copy, Default)]
pub(super) struct Function {
    pub(super) is_read_only: bool,
    pub(super) retries: Option<Retries>,
}

/// A queue, as one of its functions declares it.
pub(super) struct Queue {
    pub(super) name: String,
    /// The pointer to the key in the function's input.
    pub(super) by: Option<String>,
    pub(super) at_once: usize,
    /// The time between two attempts, in ns. It is 0 without a rate.
    pub(super) interval_ns: u64,
}

/// The settings of a table.
#[derive(Clone, Copy)]
pub(super) struct Table {
    /// Whether transactions cannot use the table.
    pub(super) is_plain: bool,
    /// Whether the table is external, and its writes are logged.
    pub(super) is_exported: bool,
    /// Whether a write is checked against the call's read.
    pub(super) checks_writes: bool,
    /// Whether the table has a feed.
    pub(super) has_feed: bool,
}

/// The functions that may wait, and the tables on which they may.
struct MayWait {
    functions: BTreeSet<String>,
    tables: BTreeSet<String>,
}

impl Declarations {
    /// Takes the declarations from what a program prints as its manifest.
    pub(super) fn parse(printed: &str) -> io::Result<Self> {
        let manifest = crate::manifest::find(printed.as_bytes()).ok_or_else(|| {
            let why = format!("the program prints no manifest if {}=1", crate::DESCRIBE_ENV);
            io::Error::new(io::ErrorKind::InvalidData, why)
        })?;
        let manifest: Value = serde_json::from_slice(manifest)?;

        let named = |list: &str| {
            let items = manifest[list].as_array().into_iter().flatten();
            items.filter_map(|item| Some((item["name"].as_str()?.to_owned(), item)))
        };
        let having = |list: &str, flag: &str| -> BTreeSet<String> {
            named(list).filter(|(_, item)| item[flag] == true).map(|(name, _)| name).collect()
        };
        let functions = named("functions").map(|(name, item)| (name, Function::of(item)));
        let queues =
            named("functions").filter_map(|(name, item)| Some((name, Queue::of(&item["queue"])?)));
        Ok(Self {
            queues: queues.collect(),
            functions: Some(functions.collect()),
            tables: Some(named("tables").map(|(name, item)| (name, Table::of(item))).collect()),
            may_wait: Some(MayWait {
                functions: having("functions", "waits"),
                tables: having("tables", "watched"),
            }),
        })
    }

    /// The function with this name, if it exists.
    pub(super) fn function(&self, name: &str) -> Option<Function> {
        self.functions.as_ref().map_or(Some(Function::default()), |all| all.get(name).copied())
    }

    /// The queue of a function, if it is in one.
    pub(super) fn queue(&self, function: &str) -> Option<&Queue> {
        self.queues.get(function)
    }

    /// The table with this name, if it exists.
    pub(super) fn table(&self, name: &str) -> Option<Table> {
        self.tables.as_ref().map_or(Some(Table::default()), |all| all.get(name).copied())
    }

    /// Whether a function is declared to wait, if that is known.
    pub(super) fn waits(&self, function: &str) -> Option<bool> {
        self.may_wait.as_ref().map(|may_wait| may_wait.functions.contains(function))
    }

    /// Whether a table is watched, if that is known.
    pub(super) fn is_watched(&self, table: &str) -> Option<bool> {
        self.may_wait.as_ref().map(|may_wait| may_wait.tables.contains(table))
    }
}

impl Function {
    fn of(declared: &Value) -> Self {
        let limit = |name: &str| declared[name].as_u64().filter(|limit| *limit > 0);
        let (attempts, for_ms) = (limit("max_attempts"), limit("retry_for_ms"));
        let retries = attempts.or(for_ms).map(|_| Retries { attempts, for_ms });
        Self { is_read_only: declared["read_only"] == true, retries }
    }
}

impl Queue {
    fn of(declared: &Value) -> Option<Self> {
        let calls = declared["rate"]["calls"].as_u64().and_then(|calls| calls.try_into().ok());
        let rate = calls.zip(declared["rate"]["period_ms"].as_u64());
        Some(Self {
            name: declared["name"].as_str()?.to_owned(),
            by: declared["by"].as_str().map(str::to_owned),
            at_once: declared["at_once"].as_u64().map_or(1, |calls| calls as usize),
            interval_ns: rate.map_or(0, |(calls, ms)| queues::interval_ns(calls, ms)),
        })
    }
}

impl Default for Table {
    fn default() -> Self {
        Self { is_plain: false, is_exported: false, checks_writes: true, has_feed: false }
    }
}

impl Table {
    fn of(declared: &Value) -> Self {
        let is_auto = declared["auto"] == true || declared["prefer"] == "space";
        let names_protocol = declared["protocol"].as_str().is_some_and(|it| it != "auto")
            || is_auto && !declared["store"].is_string();
        let logs_writes =
            matches!(declared["protocol"].as_str(), None | Some("auto" | "halfmoon-read"));
        Self {
            has_feed: declared["feed_s"].as_u64() > Some(0),
            is_plain: declared["transactional"] != true,
            is_exported: declared["store"].is_string() && logs_writes,
            checks_writes: declared["transactional"] == true || !names_protocol,
        }
    }
}

impl FakeEngine {
    /// Declares a table. From then on, only declared tables exist. If the program's manifest has the table,
    /// it keeps its settings. Otherwise, transactions may use it.
    pub fn declare_table(&mut self, name: &str) {
        self.declared.tables.get_or_insert_default().entry(name.to_owned()).or_default();
    }

    /// Declares which functions wait, and which tables are watched. Until then, the program's manifest says
    /// so. Without a manifest, all do, and all are.
    pub fn declare_waits(&mut self, functions: BTreeSet<String>, tables: BTreeSet<String>) {
        self.declared.may_wait = Some(MayWait { functions, tables });
    }
}
