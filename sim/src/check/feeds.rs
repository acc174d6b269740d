//! Checks what the readers of feeds get, and what engines do with feeds, against the log.

use std::collections::BTreeMap;

use halfmoon_api::feeds::EventKind;
use halfmoon_feeds::{Cursor, Event, Keys};
use halfmoon_registry::Registry;
use halfmoon_wire::feed::{self, NewValue};
use halfmoon_wire::payload::{Entry, Stored};
use halfmoon_wire::{RecordKind, RecordRef, SeqNum, tag};

use crate::time::SECOND;

const EACH_ONCE: &str = "a reader gets each commit after its cursor once, and in order";
const WHOLE_SNAPSHOT: &str = "during a snapshot, a reader has its keys as they are at its position";
const NO_BREAK: &str = "no reader gets past the end of a feed";
const GONE_FOR_CAUSE: &str =
    "a cursor is refused only if a later commit has expired, or its feed has ended";
const KEPT: &str = "a feed keeps each commit for its time";

/// A rule, and what was found instead.
pub(crate) type Finding = Result<(), (&'static str, String)>;

/// A key, and its value unless it is deleted. A value that is not in its record is `Some(None)`.
type Write = (Vec<u8>, Option<Option<Vec<u8>>>);

/// What the log says about some tables.
pub(crate) struct FeedLedger {
    registry: Registry,
    tables: BTreeMap<String, Table>,
    /// Whether the timestamps of records are true.
    has_true_times: bool,
}

#[derive(Default)]
struct Table {
    /// The time and the writes of each commit.
    commits: BTreeMap<SeqNum, (u64, Vec<Write>)>,
    /// The positions at which a feed has ended.
    ends: Vec<SeqNum>,
    /// The position after which the feed has all commits, if it is open.
    begins_after: Option<SeqNum>,
}

/// What a reader has got so far.
pub(crate) struct Got {
    pub(crate) table: &'static str,
    pub(crate) keys: Keys,
    pub(crate) cursor: Option<Cursor>,
    /// Its objects, until its snapshot is whole.
    pub(crate) snapshot: Option<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
}

impl FeedLedger {
    pub(crate) fn new(tables: &[&str], has_true_times: bool) -> Self {
        let tables = tables.iter().map(|name| ((*name).to_owned(), Table::default())).collect();
        Self { registry: Registry::default(), tables, has_true_times }
    }

    /// The position of a table's last commit.
    pub(crate) fn last_commit(&self, table: &str) -> SeqNum {
        self.tables[table].commits.keys().next_back().copied().unwrap_or_default()
    }

    /// Notes and judges the next record of the log.
    pub(crate) fn judge_record(&mut self, record: &RecordRef<'_>) -> Finding {
        let (seq, time_ns) = (record.seq(), record.time_ns());
        if self.tables.is_empty() || record.kind() != RecordKind::Data {
            return Ok(());
        }
        if record.tags().any(|place| place.tag() == tag::registry()) {
            let before = Vec::from_iter(self.tables.keys().map(|name| self.registry.feed(name)));
            self.registry.apply(seq, record.payload()).ok();
            for ((name, table), before) in self.tables.iter_mut().zip(before) {
                table.ends.extend(
                    (before.is_some() && self.registry.feed(name).is_none()).then_some(seq),
                );
            }
            return Ok(());
        }

        let Ok(entry) = Entry::decode(record.payload()) else { return Ok(()) };
        for (object, value) in entry.writes() {
            let inline = |it: &Stored| {
                if let Stored::Inline(bytes) = it { Some(bytes.clone()) } else { None }
            };
            let value = value.map(inline);
            if let Some(table) = self.tables.get_mut(&*object.table) {
                table
                    .commits
                    .entry(seq)
                    .or_insert((time_ns, Vec::new()))
                    .1
                    .push((object.key.to_vec(), value));
            } else if *object.table == *feed::TABLE {
                let after = value.flatten().map(|value| feed::begins_after(seq, &value));
                self.judge_step(&String::from_utf8_lossy(&object.key), after, record)?;
            }
        }
        Ok(())
    }

    /// Judges a record after which a feed has all commits after `after`, or is closed.
    fn judge_step(&mut self, name: &str, after: Option<SeqNum>, record: &RecordRef<'_>) -> Finding {
        let Some(table) = self.tables.get_mut(name) else { return Ok(()) };
        let before = std::mem::replace(&mut table.begins_after, after);
        let is_right = match (self.registry.feed(name), before, after) {
            (None, _, None) | (Some(_), None, Some(_)) => true,
            (Some(feed), Some(before), Some(after)) => {
                let is_old = |(at_ns, _): &(u64, _)| {
                    at_ns + feed.keep_s * SECOND <= record.time_ns() || !self.has_true_times
                };
                before < after
                    && (after == feed.since || table.commits.get(&after).is_some_and(is_old))
            }
            (None, _, Some(_)) | (Some(_), _, None) => false,
        };
        let what = || format!("record {} takes {name} from {before:?} to {after:?}", record.seq());
        is_right.then_some(()).ok_or_else(|| (KEPT, what()))
    }

    /// Judges that a reader at this position was refused.
    pub(crate) fn judge_gone(&self, name: &str, position: SeqNum) -> Finding {
        let table = &self.tables[name];
        let has_cause = table.begins_after > Some(position) || table.ends.last() > Some(&position);
        has_cause
            .then_some(())
            .ok_or_else(|| (GONE_FOR_CAUSE, format!("{name} refuses {position}")))
    }

    /// Judges the next event of a reader, and notes it there.
    pub(crate) fn judge_event(&self, got: &mut Got, event: &Event) -> Finding {
        let (table, upto) = (&self.tables[got.table], event.cursor.position);
        let after = got.cursor.replace(event.cursor.clone()).map_or(upto, |last| last.position);
        let what = |expected: String| {
            format!("{:?} of {} after {after}: {event:?}; {expected}", got.keys, got.table)
        };
        if upto < after || table.ends.iter().any(|end| (after..upto).contains(&end.prev())) {
            return Err((NO_BREAK, what(format!("it has ended at {:?}", table.ends))));
        }

        let writes = Vec::from_iter(event.commit.changes().map(|change| {
            let value = match change.value {
                NewValue::Deleted => None,
                NewValue::Bytes(bytes) => Some(Some(bytes.to_vec())),
                NewValue::Long => Some(None),
            };
            (change.key.to_vec(), value)
        }));
        let Some(mut objects) = got.snapshot.take() else {
            let commits = table.commits.range(after..=upto).filter(|(seq, _)| **seq > after);
            let wanted = |all: &[Write]| {
                Vec::from_iter(all.iter().filter(|it| got.keys.contains(&it.0)).cloned())
            };
            let commits = commits.map(|(seq, (at_ns, all))| (*seq, *at_ns, wanted(all)));
            let expected = Vec::from_iter(commits.filter(|(.., writes)| !writes.is_empty()));
            let own = (event.kind != EventKind::Heartbeat).then_some((
                upto,
                event.commit.time_ns,
                writes,
            ));
            let positions =
                || format!("expected {:?}", Vec::from_iter(expected.iter().map(|it| it.0)));
            return (expected == own.as_slice())
                .then_some(())
                .ok_or_else(|| (EACH_ONCE, what(positions())));
        };

        let is_page = event.kind == EventKind::Snapshot;
        let mut is_new = is_page || after < upto || writes.is_empty();
        for (key, value) in writes {
            let old = match value {
                Some(value) => objects.insert(key, value),
                None => objects.remove(&key),
            };
            is_new &= !is_page || old.is_none();
        }
        let last_key = event.cursor.last_key.as_deref();
        let mut expected = table.objects_at(upto);
        expected
            .retain(|key, _| got.keys.contains(key) && last_key.is_none_or(|last| *key <= last));
        let is_same = objects.len() == expected.len()
            && objects.iter().zip(&expected).all(|((key, value), (true_key, true_value))| {
                key == true_key && (value == *true_value || true_value.is_none())
            });
        let counts = format!("it has {} objects, of {}", objects.len(), expected.len());
        got.snapshot = last_key.map(|_| objects);
        (is_new && is_same).then_some(()).ok_or_else(|| (WHOLE_SNAPSHOT, what(counts)))
    }
}

impl Table {
    fn objects_at(&self, position: SeqNum) -> BTreeMap<&[u8], &Option<Vec<u8>>> {
        let writes = self.commits.range(..=position).flat_map(|(_, (_, writes))| writes);
        let last = BTreeMap::from_iter(writes.map(|(key, value)| (&key[..], value)));
        last.into_iter().filter_map(|(key, value)| Some((key, value.as_ref()?))).collect()
    }
}
