//! One reader of a feed.

use std::sync::Arc;

use halfmoon_api::feeds::EventKind;
use halfmoon_roots::command::NotDone;
use halfmoon_roots::feeds::{Commits, FeedCommand, Keys, Opened, Page};
use halfmoon_wire::feed::Commit;
use halfmoon_wire::{SeqNum, broken};

use crate::cursor::feed_id;
use crate::hub::{Subscription, Taken};
use crate::{Cursor, Engine, Event, Hub};

/// Where a reader begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Start {
    /// With the next commit.
    Now,
    /// With the objects that exist.
    Snapshot,
    /// After an event.
    After(Cursor),
}

/// A reader of a feed.
pub struct Reader<E> {
    hub: Arc<Hub<E>>,
    table: String,
    keys: Keys,
    cursor: Cursor,
    state: State,
}

enum State {
    /// The reader wants a snapshot, and has got nothing.
    New,
    /// It needs the next page of its snapshot.
    BetweenPages,
    /// It needs the commits up to this page (C6).
    BeforePage(Page),
    /// It needs a queue.
    Unsubscribed,
    /// It needs the commits before those in its queue.
    Behind(Subscription),
    /// Its queue has all that it needs.
    Live(Subscription),
}

impl<E: Engine> Reader<E> {
    /// Begins to read the feed of the table with this full name.
    pub async fn open(
        hub: Arc<Hub<E>>,
        table: String,
        keys: Keys,
        start: Start,
    ) -> Result<Self, NotDone> {
        let open =
            async |after| hub.ask(|reply| FeedCommand::Open(table.clone(), after, reply)).await;
        let (state, cursor) = match start {
            Start::Now => (State::Unsubscribed, None),
            Start::Snapshot => (State::New, None),
            Start::After(it) if it.last_key.is_some() => (State::BetweenPages, Some(it)),
            Start::After(it) => (State::Unsubscribed, Some(it)),
        };
        let Opened { cluster, after } = open(cursor.as_ref().map(|it| it.position)).await?;

        let feed = feed_id(cluster, &table);
        if cursor.as_ref().is_some_and(|it| it.feed != feed) && !broken!(ForeignCursorTaken) {
            let why = "the cursor is of another table or cluster, or from before a restore";
            return Err(NotDone::CursorGone(why.to_owned()));
        }
        let cursor = cursor.unwrap_or(Cursor { feed, position: after, last_key: None });
        Ok(Self { hub, table, keys, cursor, state })
    }

    /// Takes one step, and returns its events. There may be none. This waits for the engine, but not for a
    /// commit. After an error, or if the future is dropped, the reader is of no further use.
    pub async fn next(&mut self) -> Result<Vec<Arc<Event>>, NotDone> {
        let mut events = Vec::new();
        self.state = match std::mem::replace(&mut self.state, State::Unsubscribed) {
            State::New => {
                let page = self.next_page().await?;
                self.cursor.position = page.objects.seq;
                self.give_page(page, &mut events)
            }
            State::BetweenPages => State::BeforePage(self.next_page().await?),
            State::BeforePage(page)
                if self.cursor.position < page.objects.seq && !broken!(PageSkipsCommits) =>
            {
                self.read_upto(page.objects.seq, &mut events).await?;
                State::BeforePage(page)
            }
            State::BeforePage(page) => self.give_page(page, &mut events),
            State::Unsubscribed => State::Behind(
                self.hub.subscribe((&self.table, self.cursor.feed), &self.keys).await?,
            ),
            State::Behind(queue) | State::Live(queue) => match queue.take(self.cursor.position) {
                Taken::Events(queued, upto) => {
                    let is_new = |it: &Arc<Event>| {
                        it.cursor.position > self.cursor.position || broken!(QueueRepeats)
                    };
                    events.extend(queued.into_iter().filter(is_new));
                    self.cursor.position = upto.max(self.cursor.position);
                    State::Live(queue)
                }
                Taken::Later(after) => {
                    self.read_upto(after, &mut events).await?;
                    State::Behind(queue)
                }
                Taken::Ended => State::Unsubscribed,
            },
        };
        Ok(events)
    }

    /// Waits until the next step may have events. The future may be dropped.
    pub async fn wait(&self) {
        if let State::Live(queue) = &self.state {
            queue.filled().await;
        }
    }

    /// An event that only tells the reader's cursor. `None`: its snapshot has not begun.
    #[must_use]
    pub fn heartbeat(&self) -> Option<Event> {
        let nothing = Commit::new(self.cursor.position, 0);
        let has_begun = !matches!(self.state, State::New);
        has_begun.then(|| Event::new(EventKind::Heartbeat, self.cursor.clone(), nothing))
    }

    /// The bytes that the reader keeps between two steps, besides its queue.
    #[must_use]
    pub const fn kept_bytes(&self) -> usize {
        if let State::BeforePage(page) = &self.state { page.objects.bytes() } else { 0 }
    }

    async fn next_page(&self) -> Result<Page, NotDone> {
        let (table, keys, after) =
            (self.table.clone(), self.hub.wanted(&self.keys), self.cursor.last_key.clone());
        let page = self.hub.ask(|reply| FeedCommand::Page(table, keys, after, reply)).await?;
        // The engine may have begun anew.
        if page.objects.seq < self.cursor.position {
            return Err(NotDone::Unavailable("the engine is behind the reader".to_owned()));
        }
        Ok(page)
    }

    fn give_page(&mut self, Page { objects, next }: Page, events: &mut Vec<Arc<Event>>) -> State {
        (self.cursor.position, self.cursor.last_key) = (objects.seq, next);
        let is_last = self.cursor.last_key.is_none();
        if is_last || objects.bytes() > 0 {
            events.push(Arc::new(Event::new(EventKind::Snapshot, self.cursor.clone(), objects)));
        }
        if is_last { State::Unsubscribed } else { State::BetweenPages }
    }

    /// Reads the next commits, but none after `upto`.
    async fn read_upto(
        &mut self,
        upto: SeqNum,
        events: &mut Vec<Arc<Event>>,
    ) -> Result<(), NotDone> {
        let (table, keys, range) =
            (self.table.clone(), self.hub.wanted(&self.keys), (self.cursor.position, upto));
        let Commits { commits, upto } =
            self.hub.ask(|reply| FeedCommand::Read(table, keys, range, reply)).await?;

        let last_key = self.cursor.last_key.as_deref();
        let in_earlier_pages = |commit: Commit| match last_key {
            Some(last) if !broken!(CommitBeforeItsPage) => commit.only(|key| key <= last),
            Some(_) | None => Some(commit),
        };
        events.extend(commits.into_iter().filter_map(in_earlier_pages).map(|commit| {
            let cursor = Cursor { position: commit.seq, ..self.cursor.clone() };
            Arc::new(Event::new(EventKind::Commit, cursor, commit))
        }));
        self.cursor.position = upto;
        Ok(())
    }
}
