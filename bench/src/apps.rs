//! The applications of the demo, and what they have in common. An application generates the requests of its
//! clients, provides the functions that carry them out, and audits the state afterwards. [`audit`]
//! explains *rows* and the function `order`.

pub mod audit;
pub mod bank;
pub mod movie;
pub mod retwis;
pub mod travel;
pub(crate) mod work;

use std::collections::BTreeMap;
use std::fmt::Debug;

use anyhow::Context as _;
use halfmoon::{Ctx, Result, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use audit::{ClientAnswer, ClientAnswers, Findings};
use travel::Travel;

/// All applications. The demo runs the first one by default.
pub const ALL: [&dyn Application; 4] = [&Travel, &movie::Movie, &retwis::Retwis, &bank::Bank];

/// The number of groups into which an application divides its objects. Without transactions, no two requests
/// that run at the same time may change objects of the same group.
pub(crate) const GROUPS: u32 = 80;

/// The number of parts in which the tables are filled, with one call for each part.
const PARTS: u32 = 8;

/// The most requests whose rows one inspection reads.
const INSPECT_MAX: usize = 100;

/// The variable of a deployment that names its external tables, with commas between them.
pub(crate) const STORED_ENV: &str = "STORED_TABLES";

/// The secret with the address of the store of these tables.
pub(crate) const STORE_SECRET: &str = "store";

/// An application whose effects can be counted, because it follows the rules in [`audit`].
pub trait Application: Debug + Send + Sync {
    /// The name in `--app`.
    fn name(&self) -> &'static str;

    /// The tables that the application uses.
    fn tables(&self) -> Vec<&'static str>;

    /// What the application does, as the title of its report.
    fn title(&self) -> &'static str;

    /// The functions that the demo uses.
    fn functions(&self) -> Functions;

    /// The request with this number in the application's usual mix, if that request only reads. `None`: the
    /// mix has a change here, and [`Self::change_request`] generates it.
    fn read_request(&self, number: u64) -> Option<Value>;

    /// Generates a request that changes something. `id` becomes the key of its row.
    fn change_request(&self, id: &str, choice: Choice) -> Value;

    /// Compares the answers to clients with the state.
    fn audit(&self, answers: &ClientAnswers<Value>, state: &State) -> anyhow::Result<Findings>;
}

/// The functions of an application that the demo uses.
#[derive(Clone, Copy, Debug)]
pub struct Functions {
    /// The function that receives all requests of clients.
    pub entry: &'static str,
    /// The function that fills one part of the tables.
    pub populate: &'static str,
    /// The function that reads the state for the audit.
    pub inspect: &'static str,
    /// The functions that change something. Many kills aim at workers that run one of them.
    pub changes: &'static [&'static str],
}

/// How a request chooses the objects that it changes.
#[derive(Clone, Copy, Debug)]
pub enum Choice {
    /// The request changes any objects, in one transaction. The random number chooses the objects.
    Any(u64),
    /// The request changes only objects of this group, one after the other.
    Group(u32),
}

impl Choice {
    /// Whether the request is one transaction.
    #[must_use]
    pub const fn is_atomic(self) -> bool {
        matches!(self, Self::Any(_))
    }
}

/// The state of an application after a run.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub struct State {
    /// The rows, by the id of the request that wrote them.
    pub rows: BTreeMap<String, Value>,
    /// How often the function `order` ran for each request.
    pub orders: BTreeMap<String, u32>,
    /// All other objects, by kind and then by number.
    #[serde(flatten)]
    pub objects: BTreeMap<String, BTreeMap<String, Value>>,
}

impl State {
    /// Adds another part of the state.
    pub fn add(&mut self, part: Self) {
        self.rows.extend(part.rows);
        self.orders.extend(part.orders);
        for (kind, objects) in part.objects {
            self.objects.entry(kind).or_default().extend(objects);
        }
    }

    /// Whether `order` has run for each row.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.rows.keys().all(|id| self.orders.contains_key(id))
    }

    /// Parses the rows into the application's own type `R`.
    pub fn rows<R: DeserializeOwned>(&self) -> anyhow::Result<BTreeMap<String, R>> {
        let mut rows = BTreeMap::new();
        for (id, row) in &self.rows {
            rows.insert(id.clone(), R::deserialize(row)?);
        }
        Ok(rows)
    }

    /// The objects of one kind, by number.
    pub fn objects<T: DeserializeOwned>(&self, kind: &str) -> anyhow::Result<BTreeMap<u32, T>> {
        let of_kind = self.objects.get(kind).with_context(|| format!("the state has no {kind}"))?;
        let mut objects = BTreeMap::new();
        for (number, object) in of_kind {
            objects.insert(number.parse()?, T::deserialize(object)?);
        }
        Ok(objects)
    }
}

/// Declares a table. It is external if [`STORED_ENV`] names it.
pub(crate) fn declare(name: &str) -> Table {
    let stored = std::env::var(STORED_ENV).unwrap_or_default();
    let is_stored = stored.split(',').any(|stored| stored == name);
    if is_stored { Table::new(name).store(STORE_SECRET) } else { Table::new(name) }
}

/// Parses the rows in the answers into the application's own type `R`.
pub(crate) fn with_typed_rows<R: DeserializeOwned>(
    answers: &ClientAnswers<Value>,
) -> anyhow::Result<ClientAnswers<R>> {
    let mut typed = ClientAnswers::new();
    for (id, answer) in answers {
        let answer = match answer {
            ClientAnswer::Done(row) => ClientAnswer::Done(R::deserialize(row)?),
            ClientAnswer::Refused => ClientAnswer::Refused,
            ClientAnswer::Unknown => ClientAnswer::Unknown,
        };
        typed.insert(id.clone(), answer);
    }
    Ok(typed)
}

/// The inputs of the calls that fill the tables. `atomic` says whether requests are transactions.
pub fn populate_inputs(atomic: bool) -> impl Iterator<Item = Value> {
    (0..PARTS).map(move |part| json!({ "part": part, "atomic": atomic }))
}

/// The inputs of the calls that read all objects, and the rows of these requests.
pub fn inspect_inputs(ids: &[String], atomic: bool) -> impl Iterator<Item = Value> {
    let rows = ids.chunks(INSPECT_MAX).map(move |ids| json!({ "ids": ids, "atomic": atomic }));
    std::iter::once(json!({ "objects": true, "atomic": atomic })).chain(rows)
}

/// The input of a function that reads the state.
#[derive(Debug, Deserialize)]
pub(crate) struct Inspect {
    /// Whether requests are transactions.
    #[serde(default)]
    pub(crate) atomic: bool,
    /// Whether to read the objects other than rows.
    #[serde(default)]
    pub(crate) objects: bool,
    /// The ids of the requests whose rows are to be read.
    #[serde(default)]
    pub(crate) ids: Vec<String>,
}

/// Objects of one kind. Their keys are the numbers `0..count`.
pub(crate) struct Objects {
    pub(crate) kind: &'static str,
    pub(crate) table: &'static str,
    pub(crate) count: u32,
}

impl Inspect {
    /// Reads the requested rows from the table `rows`, and how often `order` ran for each. Also reads all
    /// objects in `others`, if they were requested.
    pub(crate) fn read(self, ctx: &mut Ctx, rows: &str, others: &[Objects]) -> Result<State> {
        let mut state = State::default();
        for id in self.ids {
            let row: Option<Value> = ctx.read_json(rows, &id)?;
            let order: Option<u32> = ctx.read_json("orders", &id)?;
            state.rows.extend(row.map(|row| (id.clone(), row)));
            state.orders.extend(order.map(|order| (id, order)));
        }

        if !self.objects {
            return Ok(state);
        }
        for Objects { kind, table, count } in others {
            let of_kind = state.objects.entry((*kind).to_owned()).or_default();
            for number in 0..*count {
                let object: Option<Value> = ctx.read_json(table, number.to_string())?;
                of_kind.extend(object.map(|object| (number.to_string(), object)));
            }
        }
        Ok(state)
    }
}

/// Spawns the function `order` for a request that has changed something. The request does not wait for
/// `order`, which runs once.
pub(crate) fn spawn_order(ctx: &mut Ctx, id: &str) -> Result<()> {
    ctx.spawn("order", json!({ "id": id }).to_string()).map(drop)
}

/// The input of a function that fills one part of the tables.
#[derive(Debug, Deserialize)]
pub(crate) struct Populate {
    /// The number of the part, below [`PARTS`].
    pub(crate) part: u32,
    /// Whether requests are transactions.
    #[serde(default)]
    pub(crate) atomic: bool,
}

impl Populate {
    /// The numbers of the objects in this part. All parts together have `count` objects.
    pub(crate) fn objects(&self, count: u32) -> impl Iterator<Item = u32> {
        (0..count).filter(|number| number % PARTS == self.part)
    }
}

/// A list that keeps its newest entries only. Each entry gets the next number. So the audit sees whether an
/// entry is missing or was added twice.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Feed {
    /// The number of entries that were ever added.
    pub(crate) count: u32,
    /// The ids of the newest entries, the oldest of them first.
    pub(crate) newest: Vec<String>,
}

/// The number of entries that a [`Feed`] keeps.
const FEED_ENTRIES_MAX: usize = 10;

impl Feed {
    /// Adds an entry. Returns its number.
    pub(crate) fn add(&mut self, id: &str) -> u32 {
        self.newest.push(id.to_owned());
        if self.newest.len() > FEED_ENTRIES_MAX {
            self.newest.remove(0);
        }
        self.count += 1;
        self.count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_application_has_a_name_of_its_own_and_requests_of_both_kinds() {
        let names: Vec<&str> = ALL.iter().map(|app| app.name()).collect();
        assert_eq!(names, ["travel", "movie", "retwis", "bank"]);
        for app in ALL {
            let reads = (0..10_000).filter(|number| app.read_request(*number).is_some()).count();
            assert!((1..10_000).contains(&reads), "{}: {reads} of 10,000 only read", app.name());
        }
    }

    #[test]
    fn requests_of_different_groups_differ() {
        for app in ALL {
            let mut seen = BTreeMap::new();
            for group in 0..GROUPS {
                let request = app.change_request("id", Choice::Group(group)).to_string();
                assert_eq!(seen.insert(request.clone(), group), None, "{}: {request}", app.name());
            }
        }
    }

    #[test]
    fn a_feed_keeps_the_newest_entries_and_counts_all() {
        let mut feed = Feed::default();
        let numbers: Vec<u32> = (0..12).map(|entry| feed.add(&entry.to_string())).collect();
        assert_eq!(numbers, (1..=12).collect::<Vec<_>>());
        assert_eq!((feed.newest.len(), feed.newest[0].as_str()), (FEED_ENTRIES_MAX, "2"));
    }

    #[test]
    fn the_state_has_the_rows_and_objects_of_all_its_parts() {
        let mut state = State::default();
        for part in [
            json!({ "rows": {}, "orders": {}, "accounts": { "1": 10 } }),
            json!({ "rows": { "a": 5 }, "orders": { "a": 1 }, "accounts": { "2": 20 } }),
        ] {
            state.add(serde_json::from_value(part).unwrap());
        }
        assert_eq!(state.objects::<u64>("accounts").unwrap(), [(1, 10), (2, 20)].into());
        assert_eq!(state.rows::<u64>().unwrap(), [("a".to_owned(), 5)].into());
        assert!(state.is_settled());
        assert!(state.objects::<u64>("rooms").is_err(), "no part has rooms");
    }
}
