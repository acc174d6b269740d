//! Hands the commits of a table to another thread as they are applied. A record is decoded only while a table
//! is followed.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use halfmoon_wire::feed::{self, Commit};
use halfmoon_wire::payload::Entry;
use halfmoon_wire::{RecordRef, SeqNum};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::ended;
use crate::base::{Base, NotDone};

/// The most bytes of commits that all followers have yet to take.
const UNDER_WAY_MAX_BYTES: usize = 64 << 20;
/// About the memory that a commit takes besides its changes.
const COMMIT_BYTES: usize = 128;

/// The answer to [`FeedCommand::Follow`](super::FeedCommand::Follow).
#[derive(Debug)]
pub struct Following {
    /// The channel has each commit after this position.
    pub after: SeqNum,
    /// It closes if the feed or the engine ends, or if too many commits are under way.
    pub commits: mpsc::UnboundedReceiver<Applied>,
}

/// A commit on its way to a follower.
#[derive(Debug)]
pub struct Applied {
    /// The commit.
    pub commit: Commit,
    _room: OwnedSemaphorePermit,
}

pub(crate) struct Followers {
    tables: RefCell<BTreeMap<String, Followed>>,
    room: Arc<Semaphore>,
}

struct Followed {
    /// The feed has been declared since this position.
    since: SeqNum,
    channels: Vec<mpsc::UnboundedSender<Applied>>,
}

impl Followers {
    pub(super) fn new() -> Self {
        Self { tables: RefCell::default(), room: Arc::new(Semaphore::new(UNDER_WAY_MAX_BYTES)) }
    }

    pub(super) fn add(&self, base: &Base, table: String) -> Result<Following, NotDone> {
        if !base.is_caught_up() {
            return Err(NotDone::unavailable("the engine has not seen the end of the log yet"));
        }
        let since = base.registry.borrow().feed(&table).ok_or_else(|| ended(&table))?.since;
        let (channel, commits) = mpsc::unbounded_channel();
        let mut tables = self.tables.borrow_mut();
        tables
            .entry(table)
            .or_insert(Followed { since, channels: Vec::new() })
            .channels
            .push(channel);
        Ok(Following { after: base.log.applied(), commits })
    }

    /// Sends what an applied record writes.
    pub(crate) fn apply(&self, record: RecordRef<'_>) {
        let mut tables = self.tables.borrow_mut();
        if tables.is_empty() {
            return;
        }
        let Ok(entry) = Entry::decode(record.payload()) else { return };
        for (table, commit) in feed::commits(&record, &entry, |table| tables.contains_key(table)) {
            let Some(Followed { channels, .. }) = tables.get_mut(table) else { continue };
            let bytes = u32::try_from(COMMIT_BYTES + commit.bytes()).unwrap_or(u32::MAX);
            let mut copies = std::iter::repeat_n(commit, channels.len());
            channels.retain(|channel| {
                let room = Arc::clone(&self.room).try_acquire_many_owned(bytes).ok();
                let applied =
                    copies.next().zip(room).map(|(commit, _room)| Applied { commit, _room });
                applied.is_some_and(|applied| channel.send(applied).is_ok())
            });
        }
    }

    /// Closes the channels of the feeds that have ended (C4), and forgets those whose followers have gone.
    /// Call this after each deployment, too.
    pub(crate) fn tidy(&self, base: &Base) {
        self.tables.borrow_mut().retain(|table, Followed { since, channels }| {
            channels.retain(|channel| !channel.is_closed());
            let goes_on = base.registry.borrow().feed(table).is_some_and(|it| it.since == *since);
            !channels.is_empty() && (goes_on || halfmoon_wire::broken!(EndedFeedFollowed))
        });
    }
}
