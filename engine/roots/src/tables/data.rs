//! The objects of tables, for people and tools: read, scanned, written and dropped without a function. The
//! rules are in [`halfmoon_protocol::outside`].

mod reads;
mod snapshots;
mod writes;

use std::cell::Cell;
use std::rc::Rc;

use halfmoon_api::objects::Object;
use halfmoon_protocol::TableSpec;
use halfmoon_wire::SeqNum;
use tokio::sync::oneshot;

use super::scans::Scans;
use crate::base::Base;
use crate::base::ops::{Halt, describe};
use crate::base::stores::External;
use crate::base::tail_lease;
pub use snapshots::Snapshot;
use snapshots::Snapshots;

/// The most requests that an engine works on at once. So they leave memory and lanes to functions.
const AT_ONCE_MAX: usize = 8;
/// How long a request waits for its turn, or for room in the log, in ns.
const WAIT_MAX_NS: u64 = 5_000_000_000;
/// How often a request that waits looks again, in ns.
const LOOK_EVERY_NS: u64 = 2_000_000;

/// The channel for the answer to a [`DataCommand`].
pub type Reply<T> = oneshot::Sender<Result<T, DataFailed>>;

/// A command about the objects of a table. The first field is the table's full name.
#[derive(Debug)]
pub enum DataCommand {
    /// Read the value of a key.
    Get(String, Vec<u8>, Reply<Option<Vec<u8>>>),
    /// Read some objects, in the order of their keys.
    Scan(String, Scan, Reply<Page>),
    /// Write objects, and delete those without a value. A call with the answer as its cursor sees that.
    Write(String, Vec<Object>, Reply<SeqNum>),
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

/// Why a [`DataCommand`] has no result.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DataFailed {
    /// There is no such table.
    UnknownTable,
    /// The moment of the earlier pages is not kept any more.
    SnapshotGone,
    /// The table or the value does not allow this. Nothing was written.
    Refused(String),
    /// The engine or the log has no room now. Nothing was written.
    Busy(String),
    /// The cluster cannot serve now. Nothing was written.
    Unavailable(String),
    /// Some objects may be written, or all.
    Unsure(String),
}

/// What an engine keeps for these commands.
pub(crate) struct Data {
    scans: Rc<Scans>,
    /// The number of commands that have their turn.
    at_work: Cell<usize>,
    pub(crate) snapshots: Snapshots,
}

impl Data {
    pub(crate) fn new(scans: Rc<Scans>) -> Self {
        Self { scans, at_work: Cell::new(0), snapshots: Snapshots::default() }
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
            answer(base, data, reply, Box::pin(writes::write(base, &table, objects))).await;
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
    work: impl Future<Output = Result<T, DataFailed>>,
) {
    let at_work = &data.at_work;
    let crowd = || (at_work.get() >= AT_ONCE_MAX).then_some("many requests use tables here");
    if let Err(busy) = wait_while(base, crowd).await {
        reply.send(Err(busy)).ok();
        return;
    }

    at_work.update(|count| count + 1);
    let renewed = tail_lease::renew(base).await;
    // A client that has given up may have written newer values through another engine.
    if !reply.is_closed() {
        let result = match renewed {
            Ok(()) => work.await,
            Err(error) => Err(DataFailed::Unavailable(error.to_string())),
        };
        reply.send(result).ok();
    }
    at_work.update(|count| count - 1);
}

/// Waits for a moment while there is a hindrance.
async fn wait_while(
    base: &Base,
    hindrance: impl Fn() -> Option<&'static str>,
) -> Result<(), DataFailed> {
    let until_ns = base.now_ns() + WAIT_MAX_NS;
    while let Some(why) = hindrance() {
        if base.now_ns() >= until_ns {
            return Err(DataFailed::Busy(why.to_owned()));
        }
        base.executor.sleep(LOOK_EVERY_NS).await;
    }
    Ok(())
}

/// A table as a root uses it that began at `at`.
fn table_at(base: &Rc<Base>, name: &str, at: SeqNum) -> Result<TableSpec, DataFailed> {
    check_owner(base, name)?;
    let (namespace, table) = name.split_once('/').ok_or(DataFailed::UnknownTable)?;
    base.registry.borrow().table_for(namespace, table, at, at).ok_or(DataFailed::UnknownTable)
}

/// Checks that a table is not an external one of another cluster.
fn check_owner(base: &Rc<Base>, name: &str) -> Result<(), DataFailed> {
    let checked = External::of(base, name).map_or(Ok(()), |table| table.check_owner());
    checked.map_err(|error| DataFailed::Refused(error.to_string()))
}

fn unavailable(stop: Halt) -> DataFailed {
    DataFailed::Unavailable(describe(&stop))
}
