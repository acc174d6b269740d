//! A hundred readers of feeds, which go from engine to engine. At the end, each has to have exactly the
//! commits that a new reader gets from the disks, and those have to add up to the tables.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use halfmoon_api::feeds::{Change, ChangesQuery, Event, EventKind, NewValue};
use halfmoon_api::functions::DeployQuery;
use halfmoon_api::objects::{Batch, Object, ScanQuery};
use halfmoon_api::{Client, ErrorCode, Outcome, Request};
use halfmoon_programs::{FEEDS_S, NUMBERS, Table};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::operator::full_name;
use super::{NAMESPACES, Programs};
use crate::chaos::plan::Random;
use crate::chaos::stage::{Stage, lock};
use crate::gateways::{ANSWER_WITHIN, END_WITHIN, RETRY_PAUSE, block_on};

const READERS: usize = 100;
/// The number of counters in [`NUMBERS`]. Their keys are digits.
const COUNTERS: u64 = 10;
/// The last commit of each table deletes this key.
const END: &[u8] = b"the end";

/// The readers, and the number of counts that were acknowledged.
#[derive(Default)]
pub(super) struct Readers(Mutex<(Vec<Reader>, u64)>);

#[derive(Clone)]
struct Reader {
    table: String,
    prefix: Vec<u8>,
    /// The cursor with which it has begun, and its last one.
    first: String,
    last: String,
    /// The position of each commit that it has got, with a hash of its changes.
    commits: Vec<(u64, u64)>,
}

fn tables() -> [String; 2] {
    [full_name(NAMESPACES[0], Table::Transactional), format!("{}/{NUMBERS}", NAMESPACES[0])]
}

fn hash<'a>(changes: impl Iterator<Item = &'a Change>) -> u64 {
    let text = serde_json::to_string(&Vec::from_iter(changes)).unwrap_or_default();
    BuildHasherDefault::<DefaultHasher>::new().hash_one(text)
}

/// Deploys the program that declares the feeds. A time of 0 ends them.
fn declare(programs: &Programs, stage: &Stage, keep_s: u64) -> anyhow::Result<()> {
    let query = DeployQuery { namespace: Some(NAMESPACES[0].to_owned()), ..DeployQuery::default() };
    let deploy = Request::deploy(programs.functions.clone(), &query);
    stage.gateways.ask(&deploy.env(&format!("{FEEDS_S}={keep_s}"))).map(drop).context("no feeds")
}

impl Readers {
    pub(super) fn begin(&self, programs: &Programs, stage: &Stage) -> anyhow::Result<()> {
        declare(programs, stage, 24 * 3600)?;
        let client = stage.gateways.client();
        for (number, table) in tables().into_iter().cycle().take(READERS).enumerate() {
            let first = block_on(client.changes(&table, ChangesQuery::default()).next())?.cursor;
            let is_partial = number % 4 == 3;
            let prefix = Vec::from_iter(is_partial.then_some(b'0' + (number % 10) as u8));
            lock(&self.0).0.push(Reader {
                table,
                prefix,
                last: first.clone(),
                first,
                commits: Vec::new(),
            });
        }
        Ok(())
    }

    /// Counts, until the faults are over. Each count is made exactly once.
    pub(super) fn count(&self, stage: &Stage) -> anyhow::Result<()> {
        let function = format!("{}.next_number", NAMESPACES[0]);
        for number in (0..).take_while(|_| !stage.is_over()) {
            // Keys expire, so the function knows a repetition by its number.
            let call = || {
                Request::invoke(
                    &function,
                    format!("[{}, {}]", number % COUNTERS, number / COUNTERS + 1),
                )
            };
            stage.insist(|| match stage.gateways.call(call(), ANSWER_WITHIN)? {
                Outcome::Returned(_) => Ok(()),
                Outcome::Running(_) => anyhow::bail!("a count still runs"),
            })?;
            lock(&self.0).1 += 1;
            std::thread::sleep(RETRY_PAUSE);
        }
        Ok(())
    }

    /// Reads until the faults are over. One reader of each table stays away for all that time.
    pub(super) fn run(&self, programs: &Programs, stage: &Stage) -> anyhow::Result<()> {
        let mut random = Random(programs.seed.rotate_left(16));
        while !stage.is_over() {
            let lasting = Duration::from_millis(1000 + random.below(9000));
            self.read(stage, lasting, |index, _| {
                (index >= 2 && random.below(10) > 0).then_some(u64::MAX)
            })?;
        }
        Ok(())
    }

    /// Lets each reader go on at any engine, up to the position that `upto` gives it, for at most `lasting`.
    fn read(
        &self,
        stage: &Stage,
        lasting: Duration,
        mut upto: impl FnMut(usize, &Reader) -> Option<u64>,
    ) -> anyhow::Result<()> {
        let (client, end) = (Arc::new(stage.gateways.client()), Instant::now() + lasting);
        let readers = lock(&self.0).0.clone();
        let read = block_on(async {
            let mut tasks = JoinSet::new();
            for (index, mut reader) in readers.into_iter().enumerate() {
                let (client, Some(upto)) = (Arc::clone(&client), upto(index, &reader)) else {
                    continue;
                };
                tasks.spawn(async move {
                    let result =
                        timeout_at(end, reader.read(&client, |event| event.position >= upto)).await;
                    result.unwrap_or(Ok(())).map(|()| (index, reader))
                });
            }
            tasks.join_all().await
        });
        for result in read {
            let (index, reader) = result?;
            lock(&self.0).0[index] = reader;
        }
        Ok(())
    }

    /// Checks all readers, and ends the feeds.
    pub(super) fn audit(&self, programs: &Programs, stage: &Stage) -> anyhow::Result<()> {
        let mut all = BTreeMap::new();
        for (index, table) in tables().into_iter().enumerate() {
            let end = Batch { objects: vec![Object { key: END.to_vec(), value: None }] };
            stage.insist(|| Ok(stage.gateways.ask(&Request::write(&table, &end))?))?;
            let (mut new, mut commits) = (lock(&self.0).0[index].clone(), Vec::new());
            let is_end = |event: &Event| {
                commits.extend((event.kind == EventKind::Commit).then(|| event.clone()));
                event.changes.iter().any(|change| change.key == END)
            };
            let client = stage.gateways.client();
            block_on(async {
                timeout_at(Instant::now() + END_WITHIN, new.read(&client, is_end)).await
            })??;
            check_sum(stage, &table, &commits)?;
            all.insert(table, commits);
        }

        let end = |reader: &Reader| all[&reader.table].last().map(|last| last.position);
        self.read(stage, END_WITHIN, |_, reader| end(reader))?;
        let (readers, counts) = &*lock(&self.0);
        for reader in readers {
            let own = |it: &&Change| it.key.starts_with(&reader.prefix);
            let commits =
                all[&reader.table].iter().filter(|it| it.changes.iter().any(|it| own(&it)));
            let expected = Vec::from_iter(
                commits.map(|it| (it.position, hash(it.changes.iter().filter(own)))),
            );
            let Reader { table, prefix, first, last, commits } = reader;
            let (got, wanted) = (commits.len(), expected.len());
            ensure!(
                *commits == expected,
                "{table} {prefix:?} has given {got} of {wanted} commits from {first} to {last}"
            );
        }
        check_numbers(&all[&tables()[1]], *counts)?;

        let commits: usize = all.values().map(Vec::len).sum();
        stage.print(&format!("{READERS} readers have exactly their part of {commits} commits"));
        stage.insist(|| declare(programs, stage, 0))
    }
}

impl Reader {
    async fn read(
        &mut self,
        client: &Client,
        mut is_last: impl FnMut(&Event) -> bool,
    ) -> anyhow::Result<()> {
        let query = ChangesQuery { after: Some(self.last.clone()), ..ChangesQuery::default() };
        let mut feed = client.changes(&self.table, query.prefix(&self.prefix));
        loop {
            let event = match feed.next().await {
                Err(error) if matches!(error.code(), None | Some(ErrorCode::Unavailable)) => {
                    continue;
                }
                event => event.with_context(|| format!("{} after {}", self.table, self.last))?,
            };
            self.commits.extend(
                (event.kind == EventKind::Commit)
                    .then(|| (event.position, hash(event.changes.iter()))),
            );
            self.last.clone_from(&event.cursor);
            if is_last(&event) {
                return Ok(());
            }
        }
    }
}

/// Checks that all commits of a table leave what the table has.
fn check_sum(stage: &Stage, table: &str, commits: &[Event]) -> anyhow::Result<()> {
    let changes = commits.iter().flat_map(|commit| &commit.changes);
    let mut left = BTreeMap::from_iter(changes.map(|change| (&change.key, &change.value)));
    left.retain(|_, value| **value != NewValue::Deleted);
    let mut query = ScanQuery::default();
    loop {
        let page = stage.insist(|| Ok(stage.gateways.ask(&Request::scan(table, &query))?))?;
        for Object { key, value } in page.objects {
            let is_long = value.as_ref().is_some_and(|value| value.len() > 32 << 10);
            let value =
                if is_long { NewValue::Long } else { NewValue::Bytes(value.unwrap_or_default()) };
            ensure!(
                left.remove(&key) == Some(&value),
                "the feed of {table} has another value for {key:?}"
            );
        }
        query.after = page.next;
        if query.after.is_none() {
            ensure!(left.is_empty(), "{table} lacks {} objects of its feed", left.len());
            return Ok(());
        }
    }
}

/// Checks that the commits are the counts, one after the other.
fn check_numbers(commits: &[Event], counts: u64) -> anyhow::Result<()> {
    let count = |number: u64| Change {
        key: (number % COUNTERS).to_string().into(),
        value: NewValue::Bytes((number / COUNTERS + 1).to_string().into()),
    };
    let changes =
        commits.iter().flat_map(|commit| commit.changes.clone()).filter(|it| it.key != END);
    ensure!(
        changes.eq((0..counts).map(count)),
        "the feed of {NUMBERS} does not have its {counts} counts"
    );
    Ok(())
}
