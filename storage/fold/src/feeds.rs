//! Keeps the commits of the tables that have a [feed](halfmoon_wire::feed), and deletes the expired ones (F9
//! in `lib.rs`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use halfmoon_wire::payload::Entry;
use halfmoon_wire::{ObjectKey, RecordRef, Records, SeqNum, broken, feed, tag};

use crate::delete::REMINDERS_MAX;
use crate::key::{self, Key};
use crate::{Base, BaseValue, StoreContents, Writes};

/// What a node knows of the feeds, by the names of their tables. Each has the position of its last write, and
/// the position after which it has all commits, unless it is closed.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Feeds(Arc<BTreeMap<String, (SeqNum, Option<SeqNum>)>>);

impl Feeds {
    /// Reads the feeds from all parts of a store.
    ///
    /// # Errors
    /// If the store cannot be read.
    pub fn read<S: StoreContents>(store: &S) -> Result<Self, S::Error> {
        let (mut from, end) = table_range(feed::TABLE);
        let mut feeds = Self::default();
        loop {
            let keys = store.keys(&from, &end, REMINDERS_MAX)?;
            for key in &keys {
                if let Some(stored) = store.get(key)?
                    && let Some((object, _)) = key::parse_object(key)
                    && let Ok(base) = Base::parse(stored.as_ref())
                {
                    feeds.reminder(object.key, base);
                }
            }
            let Some(last) = keys.get(REMINDERS_MAX - 1) else { return Ok(feeds) };
            from = [last, &[0][..]].concat();
        }
    }

    /// The feeds after these records.
    pub(crate) fn after(mut self, records: &[Bytes]) -> Self {
        let of_feeds = tag::feeds();
        for record in records.iter().flat_map(|part| Records::again(part)).flatten() {
            // It is the last tag, so a wide record costs nothing here.
            if record.tags().next_back().is_some_and(|last| last.tag() == of_feeds)
                && let Ok(entry) = Entry::decode(record.payload())
            {
                for (object, value) in entry.writes().filter(|(it, _)| *it.table == *feed::TABLE) {
                    self.reminder(&object.key, Base::of(record.seq(), value));
                }
            }
        }
        self
    }

    fn reminder(&mut self, table: &[u8], Base { seq, value }: Base<'_>) {
        let Ok(table) = str::from_utf8(table) else { return };
        let after = match value {
            BaseValue::Inline(value) => Some(feed::begins_after(seq, value)),
            BaseValue::Deleted | BaseValue::Large(_) | BaseValue::Patched(..) => None,
        };
        // After a crash or a copy, the store may be ahead of the records.
        if self.0.get(table).is_none_or(|(known, _)| *known < seq) {
            Arc::make_mut(&mut self.0).insert(table.to_owned(), (seq, after));
        }
    }

    /// The position after which the feed of a table has all commits, if it is open.
    fn begins_after(&self, table: &str) -> Option<SeqNum> {
        self.0.get(table)?.1
    }

    /// Calls `keep` with the key and the base of each piece that a record adds to a feed.
    pub(crate) fn pieces_of(
        &self,
        record: &RecordRef<'_>,
        entry: &Entry,
        mut keep: impl FnMut(Key, Vec<u8>),
    ) {
        if self.0.is_empty() {
            return;
        }
        let seq = record.seq();
        let is_in_feed = |table: &str| match self.0.get(table) {
            Some((written, Some(_))) if broken!(FeedBeginsAtLastWrite) => *written < seq,
            Some((_, Some(after))) => *after < seq,
            Some((_, None)) | None => false,
        };
        for (table, commit) in feed::commits(record, entry, is_in_feed) {
            for (number, piece) in commit.pieces() {
                let base = Base { seq, value: BaseValue::Inline(&piece) };
                keep(key::piece(table, seq, number), base.encode());
            }
        }
    }

    /// Deletes the first pieces that no feed has any more. Returns whether there may be more.
    pub(crate) fn delete_expired<S: StoreContents>(
        &self,
        store: &S,
        writes: &mut Writes,
    ) -> Result<bool, S::Error> {
        let ((mut from, end), mut left) = (table_range(feed::CHANGES), REMINDERS_MAX);
        while left > 0 {
            let Some(first) = store.keys(&from, &end, 1)?.pop() else { return Ok(false) };
            let piece = key::parse_object(&first).and_then(|(it, _)| feed::parse_piece_key(it.key));
            let Some((table, ..)) = piece else {
                from = [&first, &[0][..]].concat();
                continue;
            };

            let end_of_table = key::piece(table, SeqNum::MAX, u8::MAX);
            let first_kept = match self.begins_after(table) {
                Some(after) if broken!(FeedLosesFirstCommit) => key::piece(table, after.next(), 1),
                Some(after) => key::piece(table, after.next(), 0),
                None => end_of_table.clone(),
            };
            if first < first_kept {
                let expired = store.keys(&first, &first_kept, left)?;
                left -= expired.len();
                writes.extend(expired.into_iter().map(|key| (key, None)));
            }
            from = [&end_of_table, &[0][..]].concat();
        }
        Ok(true)
    }
}

/// The first key and the end of the bases of a table.
fn table_range(table: &str) -> (Vec<u8>, Vec<u8>) {
    let first = key::base(ObjectKey { table, key: &[] });
    (first.to_vec(), key::after_table(&first))
}
