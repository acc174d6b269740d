//! An event of a feed, and its text. The readers of the same keys share both.

use std::sync::OnceLock;

use bytes::Bytes;
use halfmoon_api::feeds::{self as api, EventKind};
use halfmoon_wire::feed::{Change, Commit, NewValue};

use crate::Cursor;

/// About the memory of an event besides its changes, with its text.
const EVENT_BYTES: usize = 384;

/// An event of a feed.
#[derive(Debug)]
pub struct Event {
    /// What it is.
    pub kind: EventKind,
    /// Where its reader is afterwards.
    pub cursor: Cursor,
    /// Its changes.
    pub commit: Commit,
    /// Its usual text, and the exact one.
    texts: [OnceLock<Bytes>; 2],
}

impl Event {
    pub(crate) const fn new(kind: EventKind, cursor: Cursor, commit: Commit) -> Self {
        Self { kind, cursor, commit, texts: [OnceLock::new(), OnceLock::new()] }
    }

    /// About the memory that the event takes. Its text is usually a little longer than its changes.
    pub(crate) const fn bytes(&self) -> usize {
        EVENT_BYTES + 3 * self.commit.bytes()
    }

    /// The event as a server sends it: the lines `id` and `data`, and an empty one. See
    /// [`ChangesQuery::exact`](api::ChangesQuery::exact).
    ///
    /// # Panics
    /// Never: an event is JSON.
    pub fn text(&self, is_exact: bool) -> &Bytes {
        self.texts[usize::from(is_exact)].get_or_init(|| {
            let event = api::Event {
                cursor: self.cursor.to_string(),
                kind: self.kind.clone(),
                position: self.cursor.position.0,
                time_ms: (self.kind == EventKind::Commit)
                    .then_some(self.commit.time_ns / 1_000_000),
                complete: self.kind == EventKind::Snapshot && self.cursor.last_key.is_none(),
                changes: self.commit.changes().map(|it| shown(it).written(is_exact)).collect(),
            };
            let mut text = ["id: ", &event.cursor, "\ndata: "].concat().into_bytes();
            text.reserve(EVENT_BYTES / 2 + 2 * self.commit.bytes());
            serde_json::to_writer(&mut text, &event).expect("an event is JSON");
            text.extend_from_slice(b"\n\n");
            text.into()
        })
    }
}

const fn shown(Change { key, value }: Change<'_>) -> api::Change<&[u8]> {
    let value = match value {
        NewValue::Deleted => api::NewValue::Deleted,
        NewValue::Bytes(bytes) => api::NewValue::Bytes(bytes),
        NewValue::Long => api::NewValue::Long,
    };
    api::Change { key, value }
}
