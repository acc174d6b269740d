//! Counts what will go on by itself in a cluster that is restored from a backup.

use std::collections::BTreeSet;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Base, BaseValue};
use halfmoon_wire::payload::{self, Entry, Intent};
use halfmoon_wire::wait::{self, Due};
use halfmoon_wire::{InstanceId, RecordKind, RecordRef, Records, SeqNum, tag};
use serde::{Deserialize, Serialize};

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
    of_state: OfState,
    /// The roots that later records suspend, minus those that they wake.
    suspended: i64,
    /// The writes of later records to schedules, in order, each with whether the key exists after it.
    schedule_writes: Vec<(Vec<u8>, bool)>,
}

/// What the entries of the state say. They come in the order of their keys.
#[derive(Default, Serialize, Deserialize)]
struct OfState {
    /// The last key of the wait table that was counted.
    last_key: Vec<u8>,
    suspended: i64,
    /// The keys of the schedules.
    schedules: BTreeSet<Vec<u8>>,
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
            Content::EndOfPart(_) => {}
        }
    }

    /// What was counted of the state so far, for [`Self::with_bookmark`].
    pub(crate) fn bookmark(&self) -> Vec<u8> {
        serde_json::to_vec(&self.of_state).expect("these are only numbers")
    }

    /// Goes on from what an earlier counter has counted of the state. Its entries may be added once more.
    pub(crate) fn with_bookmark(folded: SeqNum, bookmark: &[u8]) -> Option<Self> {
        Some(Self { of_state: serde_json::from_slice(bookmark).ok()?, ..Self::new(folded) })
    }

    fn add_entry(&mut self, stored_key: &[u8], value: &[u8]) {
        let Some((object, _)) =
            key::parse_object(stored_key).filter(|_| Kind::Base.matches(stored_key))
        else {
            return;
        };
        if object.table != wait::TABLE
            || *object.key <= *self.of_state.last_key
            || !Base::parse(value).is_ok_and(|base| base.value != BaseValue::Deleted)
        {
            return;
        }

        self.of_state.last_key = object.key.to_vec();
        self.of_state.suspended += i64::from(is_to_be_woken(object.key));
        if object.key.starts_with(&[wait::SCHEDULE]) {
            self.of_state.schedules.insert(object.key.to_vec());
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
            for (object, value) in
                entry.writes().filter(|(object, _)| *object.table == *wait::TABLE)
            {
                if is_to_be_woken(&object.key) {
                    self.suspended += if value.is_some() { 1 } else { -1 };
                } else if object.key.starts_with(&[wait::SCHEDULE]) {
                    self.schedule_writes.push((object.key.to_vec(), value.is_some()));
                }
            }
        }
    }

    pub(crate) fn finish(self) -> Unfinished {
        let OfState { suspended, mut schedules, .. } = self.of_state;
        for (key, exists) in self.schedule_writes {
            if exists {
                schedules.insert(key);
            } else {
                schedules.remove(&key);
            }
        }
        let calls = self.running.len() as u64 + (suspended + self.suspended).max(0).cast_unsigned();
        Unfinished { calls, schedules: schedules.len() as u64 }
    }
}

/// Whether this key of the wait table stands for a root that engines wake by themselves.
fn is_to_be_woken(key: &[u8]) -> bool {
    Due::parse(key).is_some_and(|due| due.queue.state.goes_on())
}
