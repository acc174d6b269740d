//! [Change feeds](halfmoon_wire::feed), as far as they need the engine's thread. The readers themselves are
//! in `halfmoon-feeds`, on other threads.
//!
//! - C2. Commits from the state store count only if the feed still begins before them once they are read, and
//!   the engine has seen the end of the log since. Otherwise, a storage node may have deleted some.
//! - C3. A page of a storage node has all commits only up to where the node has folded the log.
//! - C4. A position counts only if the table has had a feed from there on, without a break.

mod followers;
mod keeping;
mod reading;

use std::rc::Rc;

use halfmoon_wire::SeqNum;
use halfmoon_wire::feed::Commit;
use tokio::sync::Semaphore;

use super::data::Reply;
use super::scans::Scans;
use crate::base::{Base, NotDone, tail_lease};
use followers::Followers;
pub use followers::{Applied, Following};
use keeping::Keeper;

/// The most reads of earlier commits and of snapshots that an engine works on at once.
const AT_ONCE_MAX: usize = 8;

/// A command about the feed of a table. The first field is the table's full name.
#[derive(Debug)]
pub enum FeedCommand {
    /// Check that the feed has all commits after this position. Without one, answer with the end of the log.
    Open(String, Option<SeqNum>, Reply<Opened>),
    /// Send each commit that is applied from now on.
    Follow(String, Reply<Following>),
    /// Read the first commits after one position, and up to another one.
    Read(String, Wanted, (SeqNum, SeqNum), Reply<Commits>),
    /// Read the first objects after this key, as they are now.
    Page(String, Wanted, Option<Vec<u8>>, Reply<Page>),
}

/// The keys of a table that a reader wants.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Keys {
    /// This one.
    One(Vec<u8>),
    /// Those that begin with these bytes.
    Prefix(Vec<u8>),
}

/// What a read is to have.
#[derive(Debug)]
pub struct Wanted {
    /// Only these keys.
    pub keys: Keys,
    /// The read ends once it has met about so many bytes of records or objects. A commit is never cut.
    pub max_bytes: usize,
}

/// The answer to [`FeedCommand::Open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Opened {
    /// The id of the cluster. Positions mean nothing in another one.
    pub cluster: u128,
    /// The position after which the reader begins.
    pub after: SeqNum,
}

/// The answer to [`FeedCommand::Read`].
#[derive(Debug, Default)]
pub struct Commits {
    /// The commits with the wanted keys, and with only those. There may be none.
    pub commits: Vec<Commit>,
    /// They are all up to this position.
    pub upto: SeqNum,
}

/// The answer to [`FeedCommand::Page`].
#[derive(Debug)]
pub struct Page {
    /// The objects, as they are at the position of this commit.
    pub objects: Commit,
    /// The key after which the next page begins. `None`: this page is the last one.
    pub next: Option<Vec<u8>>,
}

impl Keys {
    /// Whether a key is one of these.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::One(one) => one == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
        }
    }
}

/// What an engine keeps for feeds.
pub(crate) struct Feeds {
    scans: Rc<Scans>,
    /// Reads take turns, in the order in which they have come.
    turns: Semaphore,
    pub(crate) followers: Followers,
    keeper: Rc<Keeper>,
}

impl Feeds {
    pub(crate) fn new(scans: Rc<Scans>) -> Self {
        let turns = Semaphore::new(AT_ONCE_MAX);
        Self { scans, turns, followers: Followers::new(), keeper: Rc::default() }
    }

    /// Forgets the followers that have gone, and keeps each feed as it is declared. Call this now and then.
    pub(crate) fn tidy(&self, base: &Rc<Base>) {
        self.followers.tidy(base);
        self.keeper.begin_if_due(base);
    }

    async fn in_turn<T>(&self, reply: Reply<T>, work: impl Future<Output = Result<T, NotDone>>) {
        let _turn = self.turns.acquire().await;
        if !reply.is_closed() {
            reply.send(work.await).ok();
        }
    }
}

pub(crate) async fn carry_out(base: Rc<Base>, feeds: Rc<Feeds>, command: FeedCommand) {
    let base = &base;
    match command {
        FeedCommand::Open(table, after, reply) => {
            reply.send(Box::pin(open(base, &table, after)).await).ok();
        }
        FeedCommand::Follow(table, reply) => {
            reply.send(feeds.followers.add(base, table)).ok();
        }
        FeedCommand::Read(table, wanted, range, reply) => {
            feeds.in_turn(reply, Box::pin(reading::commits(base, &table, &wanted, range))).await;
        }
        FeedCommand::Page(table, wanted, after, reply) => {
            let page = reading::page(base, &feeds.scans, &table, &wanted, after);
            feeds.in_turn(reply, Box::pin(page)).await;
        }
    }
}

async fn open(base: &Rc<Base>, table: &str, after: Option<SeqNum>) -> Result<Opened, NotDone> {
    tail_lease::renew(base).await?;
    let (begins_after, applied) =
        (keeping::settle(base, table, SeqNum::ZERO).await?, base.log.applied());
    let after = match (begins_after, after) {
        (None, None) if base.registry.borrow().has_table(table) => Err(NotDone::Refused(format!(
            "the table {table} has no feed; declare it with one, and deploy"
        ))),
        (None, None) => Err(NotDone::UnknownTable(table.to_owned())),
        (Some(_), None) => Ok(applied),
        (None, Some(_)) => Err(ended(table)),
        (Some(_), Some(after)) if after > applied => Err(NotDone::CursorGone(
            "the cursor is of another cluster, or from before a restore".to_owned(),
        )),
        (Some(first), Some(after)) if after < first => {
            check_declared(base, table, after)?;
            Err(NotDone::CursorGone(format!("changes of {table} after the cursor have expired")))
        }
        (Some(_), Some(after)) => Ok(after),
    }?;
    Ok(Opened { cluster: base.stores.cluster(), after })
}

/// Checks that a table has had a feed from a position on, as far as the log is applied (C4).
fn check_declared(base: &Base, table: &str, from: SeqNum) -> Result<(), NotDone> {
    let feed = base.registry.borrow().feed(table);
    feed.filter(|feed| feed.since <= from).map(drop).ok_or_else(|| ended(table))
}

fn ended(table: &str) -> NotDone {
    NotDone::CursorGone(format!(
        "the table {table} was dropped after the cursor, or its feed was ended"
    ))
}
