//! The objects of tables, for people and tools: read, scanned, written and dropped without a function. The
//! rules are in [`halfmoon_protocol::outside`].

mod reads;
mod snapshots;
mod writes;

use std::rc::Rc;

use halfmoon_api::objects::Object;
use halfmoon_protocol::TableSpec;
use halfmoon_wire::SeqNum;
use tokio::sync::{Semaphore, oneshot};

use self::writes::Existing;
use super::scans::Scans;
use crate::base::stores::External;
use crate::base::{Base, NotDone, tail_lease};
pub(super) use reads::{get_at, page_at};
pub use snapshots::Snapshot;
use snapshots::Snapshots;

/// The most requests that an engine works on at once. So they leave memory and lanes to functions.
const AT_ONCE_MAX: usize = 8;
/// How long a request waits for its turn, or for room in the log, in ns.
const WAIT_MAX_NS: u64 = 5_000_000_000;

/// The channel for the answer to a [`DataCommand`].
pub type Reply<T> = oneshot::Sender<Result<T, NotDone>>;

/// A command about the objects of a table. The first field is the table's full name.
#[derive(Debug)]
pub enum DataCommand {
    /// Read the value of a key.
    Get(String, Vec<u8>, Reply<Option<Vec<u8>>>),
    /// Read some objects, in the order of their keys.
    Scan(String, Scan, Reply<Page>),
    /// Write objects, and delete those without a value. A call with the answer as its cursor sees that.
    Write(String, Vec<Object>, Reply<SeqNum>),
    /// Writes those of these objects that do not exist. The answer also counts the others that have another
    /// value.
    Add(String, Vec<Object>, Reply<(SeqNum, u64)>),
    /// Delete the first objects after this key. If they are the last ones, remove the table.
    Drop(String, Option<Vec<u8>>, Reply<Dropped>),
}

/// A request for a page of objects.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Scan {
    /// Only keys that begin with these bytes.
    pub prefix: Vec<u8>,
    /// Only keys after this one.
    pub after: Option<Vec<u8>>,
    /// The most objects; at least 1.
    pub limit: usize,
    /// When the objects are read.
    pub moment: Moment,
}

/// When the objects of a page are read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Moment {
    /// After the request has come.
    Now,
    /// Like `Now`. If the table is transactional, that moment is kept for the next pages.
    Kept,
    /// At the moment of an earlier page.
    Of(Snapshot),
}

/// Some objects of a table. There may be few or none, although the scan goes on.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Page {
    /// The objects, in the order of their keys.
    pub objects: Vec<Object>,
    /// The key after which the next page begins. `None`: this page is the last one.
    pub next: Option<Vec<u8>>,
    /// The moment of all pages, if they have one.
    pub snapshot: Option<Snapshot>,
}

/// The answer to [`DataCommand::Drop`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Dropped {
    /// The number of objects that this command has deleted.
    pub deleted: u64,
    /// What is left of the table.
    pub left: Left,
}

/// What is left of a table that is dropped.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Left {
    /// There may be objects after this key.
    After(Vec<u8>),
    /// The table stays, because the binary of this function declares it.
    Declared(String),
    /// The table is removed.
    Nothing,
}

/// What an engine keeps for these commands.
pub(crate) struct Data {
    scans: Rc<Scans>,
    /// Commands take turns, in the order in which they have come.
    turns: Semaphore,
    pub(crate) snapshots: Snapshots,
}

impl Data {
    pub(crate) fn new(scans: Rc<Scans>) -> Self {
        Self { scans, turns: Semaphore::new(AT_ONCE_MAX), snapshots: Snapshots::default() }
    }
}

pub(crate) async fn carry_out(base: Rc<Base>, data: Rc<Data>, command: DataCommand) {
    let (base, data) = (&base, &*data);
    match command {
        DataCommand::Get(table, key, reply) => {
            answer(base, data, reply, Box::pin(reads::get(base, &table, key))).await;
        }
        DataCommand::Scan(table, scan, reply) => {
            answer(base, data, reply, Box::pin(reads::scan(base, data, &table, scan))).await;
        }
        DataCommand::Write(table, objects, reply) => {
            let write =
                async { Ok(writes::write(base, &table, objects, Existing::Replaced).await?.0) };
            answer(base, data, reply, Box::pin(write)).await;
        }
        DataCommand::Add(table, objects, reply) => {
            answer(
                base,
                data,
                reply,
                Box::pin(writes::write(base, &table, objects, Existing::Kept)),
            )
            .await;
        }
        DataCommand::Drop(table, after, reply) => {
            answer(
                base,
                data,
                reply,
                Box::pin(writes::drop_some(base, &data.scans, &table, after)),
            )
            .await;
        }
    }
}

/// Does `work` in its turn, once this engine has seen the end of the log.
async fn answer<T>(
    base: &Rc<Base>,
    data: &Data,
    reply: Reply<T>,
    work: impl Future<Output = Result<T, NotDone>>,
) {
    let turn = base.executor.timeout_at(base.now_ns() + WAIT_MAX_NS, data.turns.acquire());
    let Ok(_turn) = turn.await else {
        reply.send(Err(NotDone::Busy("many requests use tables here".to_owned()))).ok();
        return;
    };

    let renewed = tail_lease::renew(base).await;
    // A client that has given up may have written newer values through another engine.
    if !reply.is_closed() {
        let result = match renewed {
            Ok(()) => work.await,
            Err(error) => Err(error.into()),
        };
        reply.send(result).ok();
    }
}

/// A table as a root uses it that began at `at`.
fn table_at(base: &Rc<Base>, name: &str, at: SeqNum) -> Result<TableSpec, NotDone> {
    check_owner(base, name)?;
    let spec = |(namespace, table)| base.registry.borrow().table_for(namespace, table, at, at);
    name.split_once('/').and_then(spec).ok_or_else(|| NotDone::UnknownTable(name.to_owned()))
}

/// Checks that a table is not an external one of another cluster.
fn check_owner(base: &Rc<Base>, name: &str) -> Result<(), NotDone> {
    let checked = External::of(base, name).map_or(Ok(()), |table| table.check_owner());
    checked.map_err(NotDone::refused)
}
