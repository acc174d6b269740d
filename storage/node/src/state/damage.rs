//! The state store's part in damage: it answers the reads that meet some, and has damaged values mended.

use std::sync::Arc;

use halfmoon_fold::Key;
use halfmoon_wire::StateReply;

use crate::lanes::Lanes;
use crate::state::{Hole, Pair, State};

/// The value that this node reads for its own copy, because a source cannot.
pub(super) enum OwnValue {
    None,
    /// The database reads this key, under this id.
    Reading(u64, Key),
    Read(Pair),
}

impl OwnValue {
    /// Takes what the database has found under this id.
    pub(super) fn finish(&mut self, id: u64, value: Option<Arc<[u8]>>) {
        if let Self::Reading(wanted, key) = self
            && *wanted == id
        {
            *self = value.map_or(Self::None, |value| Self::Read((key.clone(), value)));
        }
    }
}

impl<F: Clone> State<F> {
    /// Returns what the last call has found in the database, and begins to read this key.
    pub(crate) fn read_own_value(&mut self, key: &Key) -> Option<Pair> {
        let found = match &self.own_value {
            OwnValue::Reading(..) => return None,
            OwnValue::None => None,
            OwnValue::Read(pair) => Some(pair.clone()),
        };
        self.last_read += 1;
        self.own_value = OwnValue::Reading(self.last_read, key.clone());
        self.database.read(self.last_read, key.clone());
        found
    }

    /// Answers the request whose read has failed. A scan learns of the hole that it has met.
    pub(super) fn fail_read(&mut self, id: u64, hole: Option<&Hole>, lanes: &mut Lanes) {
        let Some(read) = self.database_reads.remove(&id) else {
            return self.own_value.finish(id, None);
        };
        let reply = match hole {
            Some(hole) => hole.reply(read.folded),
            None => StateReply::Failed("it does not read back here"),
        };
        read.pending.answer(reply, lanes);
    }

    /// See [`KeyValue::next_damaged`](super::KeyValue::next_damaged).
    pub(crate) fn next_damaged(&self, after: &[u8]) -> Option<Key> {
        self.database.next_damaged(after)
    }

    /// Whether the database can take a value in place of a damaged one now. It takes one at a time.
    pub(crate) fn can_mend(&self) -> bool {
        self.has_room && !self.is_mending
    }

    /// See [`KeyValue::mend`](super::KeyValue::mend).
    pub(crate) fn mend(&mut self, offered: Pair) {
        self.is_mending = true;
        self.database.mend(offered);
    }
}
