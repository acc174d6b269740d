//! Counts what will go on by itself in a cluster that is restored from a backup.

use std::collections::BTreeSet;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Base, BaseValue};
use halfmoon_wire::payload::{self, Entry, Intent};
use halfmoon_wire::wait::{self, Due};
use halfmoon_wire::{InstanceId, RecordKind, RecordRef, Records, SeqNum, tag};

use crate::check::Content;

/// What goes on by itself in a restored cluster.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Unfinished {
    /// The calls that run, sleep, or wait for their next attempt.
    pub calls: u64,
    /// The functions that have a schedule.
    pub schedules: u64,
}

/// Counts while a backup is read.
#[derive(Default)]
pub(crate) struct Counter {
    /// The state of the backup has the writes of the records up to here.
    folded: SeqNum,
    /// The roots that have an Init and no end.
    running: BTreeSet<InstanceId>,
    /// The suspended roots of the state, plus those that later records suspend, minus those that they wake.
    suspended: i64,
    /// The keys of the schedules in the state.
    schedules: BTreeSet<Vec<u8>>,
    /// The writes of later records to such keys, in order, each with whether the key exists after it.
    schedule_writes: Vec<(Vec<u8>, bool)>,
}

impl Counter {
    pub(crate) fn new(folded: SeqNum) -> Self {
        Self { folded, ..Self::default() }
    }

    pub(crate) fn add(&mut self, content: &Content<'_>) {
        match content {
            Content::Records(records) => {
                Records::again(records).flatten().for_each(|record| self.add_record(record))
            }
            Content::Entry(entry) => self.add_entry(entry.key, entry.value),
        }
    }

    fn add_entry(&mut self, stored_key: &[u8], value: &[u8]) {
        let Some((object, _)) =
            key::parse_object(stored_key).filter(|_| Kind::Base.matches(stored_key))
        else {
            return;
        };
        if object.table != wait::TABLE
            || !Base::parse(value).is_ok_and(|base| base.value != BaseValue::Deleted)
        {
            return;
        }

        self.suspended += i64::from(is_to_be_woken(object.key));
        if object.key.starts_with(&[wait::SCHEDULE]) {
            self.schedules.insert(object.key.to_vec());
        }
    }

    fn add_record(&mut self, record: RecordRef<'_>) {
        let has_tag = |wanted| {
            record.kind() == RecordKind::Data && record.tags().any(|found| found.tag() == wanted)
        };
        if has_tag(tag::intent()) {
            match payload::intent(record.payload()) {
                Ok(Intent::Inits(roots)) => {
                    self.running.extend(roots.iter().flatten().map(|it| it.root))
                }
                Ok(Intent::Checkpoint { root, .. }) => self.running.extend([root]),
                Ok(Intent::Finish(root) | Intent::Suspend(root)) => {
                    self.running.remove(&root);
                }
                Err(_) => {}
            }
        }

        if record.seq() > self.folded
            && has_tag(tag::waits())
            && let Ok(entry) = Entry::decode(record.payload())
        {
            for (object, value) in entry.writes().filter(|(object, _)| object.table == wait::TABLE)
            {
                if is_to_be_woken(&object.key) {
                    self.suspended += if value.is_some() { 1 } else { -1 };
                } else if object.key.starts_with(&[wait::SCHEDULE]) {
                    self.schedule_writes.push((object.key.clone(), value.is_some()));
                }
            }
        }
    }

    pub(crate) fn finish(mut self) -> Unfinished {
        for (key, exists) in self.schedule_writes {
            if exists {
                self.schedules.insert(key);
            } else {
                self.schedules.remove(&key);
            }
        }
        let calls = self.running.len() as u64 + self.suspended.max(0).cast_unsigned();
        Unfinished { calls, schedules: self.schedules.len() as u64 }
    }
}

/// Whether this key of the wait table stands for a root that engines wake by themselves.
fn is_to_be_woken(key: &[u8]) -> bool {
    Due::parse(key).is_some_and(|due| due.queue.state.goes_on())
}
