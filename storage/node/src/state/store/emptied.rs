//! Passes over the keys that a large deletion leaves, on a thread of its own. That makes a gap of them
//! (`gaps.rs`), so the first scan of an emptied table is as quick as later ones.

use std::sync::mpsc::{Receiver, SyncSender};

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Key, StoreContents as _};

use super::embedded::Embedded;

/// Fewer deletions in one table and task are left to the scans.
const DELETIONS_LEAST: usize = 64;

/// The most passes that wait. Each has one key. Further ones are left to the scans.
pub(super) const WAITING_MAX: usize = 256;

/// Asks for a pass over each table of which a task has deleted many objects. The keys are in order.
pub(super) fn note_deleted(keys: &[Key], passes: &SyncSender<Key>) {
    for keys in keys.chunk_by(|one, next| table_prefix(one) == table_prefix(next)) {
        if keys.len() >= DELETIONS_LEAST && table_prefix(&keys[0]).is_some() {
            passes.try_send(keys[0].clone()).ok();
        }
    }
}

/// Goes from each of these keys to the next one that its table still has.
pub(super) fn run(embedded: &Embedded, passes: Receiver<Key>) {
    for from in passes {
        if let Some(prefix) = table_prefix(&from) {
            // A reader that needs these keys meets the same error, and reports it.
            embedded.keys(&from, &key::after_table(prefix), 1).ok();
        }
    }
}

/// What a base or a cell shares with the others of its table.
fn table_prefix(key: &[u8]) -> Option<&[u8]> {
    let is_scanned = Kind::Base.matches(key) || Kind::Cell.matches(key);
    let (object, _) = is_scanned.then_some(key).and_then(key::parse_object)?;
    Some(&key[..key.len() - object.key.len()])
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::sync_channel;
    use std::time::Duration;

    use halfmoon_wire::ObjectKey;

    use super::super::gaps::Gaps;
    use super::*;

    #[test]
    fn a_large_deletion_makes_a_gap_up_to_the_next_key_of_its_table() {
        let dir = tempfile::tempdir().unwrap();
        let mut embedded = Embedded::open(dir.path()).unwrap();
        embedded.gaps = Arc::new(Gaps::new(Duration::ZERO));
        let base = |table, n: usize| key::base(ObjectKey { table, key: &n.to_be_bytes() });
        embedded.values.insert(&*base("a", 500), "value").unwrap();

        let counts = [("a", DELETIONS_LEAST), ("b", DELETIONS_LEAST), ("c", DELETIONS_LEAST - 1)];
        let deleted =
            counts.map(|(table, count)| Vec::from_iter((0..count).map(|n| base(table, n))));
        let (sender, passes) = sync_channel(WAITING_MAX);
        note_deleted(&deleted.concat(), &sender);
        drop(sender);
        run(&embedded, passes);

        // The gaps do not learn of these keys. So they show which ranges are read.
        for (table, n) in [("a", 499), ("a", 501), ("b", 501), ("c", 1)] {
            embedded.values.insert(&*base(table, n), "value").unwrap();
        }
        let found = embedded.keys(b"b", b"c", 9).unwrap();
        assert_eq!(found, [base("a", 500), base("a", 501), base("c", 1)]);
    }
}
