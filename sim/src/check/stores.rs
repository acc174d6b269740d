//! Checks garbage collection: what storage nodes have folded into their embedded databases is what the log
//! says.
//!
//! - The *base* of an object, its value where the log begins, is the last write to it among the records that
//!   the node has folded.
//! - If a base names a large value, that value is on a quorum. A node that has folded a later write of the
//!   object counts for that: it has deleted the value, and answers with its later base.
//! - The base of a deleted object stays until the disk marks of all members cover the deletion.
//! - A node has the pieces of all commits that are in a feed, as far as it has folded them, and no wrong one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{Base, BaseValue, Key};
use halfmoon_wire::payload::{Entry, Stored};
use halfmoon_wire::{NodeId, ObjectKey, RecordKind, RecordRef, SeqNum, feed, registry, tag};

use super::Judge;
use super::log::History;
use crate::disk::Drive;

const FOLDED: &str = "the base of an object is the last write that is folded";
const VALUE_ON_QUORUM: &str = "a large value that a base names is on a quorum";
const FEEDS_KEPT: &str = "a member has each commit of a feed that it has folded";
const DELETION_KEPT: &str = "a deletion is kept until the disk marks of all members cover it";

/// The bases in an embedded database, by their keys there.
type Bases = BTreeMap<Key, Arc<[u8]>>;

/// Compares the members' embedded databases with the log, while nothing is under way.
pub(crate) fn judge(history: &History, members: &[(NodeId, &Drive)], judge: &Judge, now_ns: u64) {
    // The large values that bases name, each with the key and the position of its base.
    let mut named: BTreeMap<Key, (Key, SeqNum)> = BTreeMap::new();
    // The large values and the bases of each member.
    let mut stores = Vec::new();
    for (node, drive) in members {
        let (mut found, mut values) = (Bases::new(), BTreeSet::new());
        let folded = drive.visit_stored(|key, value| {
            if Kind::Base.matches(key) {
                found.insert(key.clone(), value.clone());
            } else if Kind::Value.matches(key) {
                values.insert(key.clone());
            }
        });
        // Garbage collection keeps the deployments in this object. No record writes it, so it is left out.
        found.remove(&key::base(registry::Part::new(0).object()));

        let expected = expected_bases(history, folded);
        for (key, (piece, is_needed)) in expected_pieces(history, folded) {
            if found.remove(&key).map_or(is_needed, |found| *found != piece) {
                judge.report(
                    now_ns,
                    FEEDS_KEPT,
                    format!("node {node}, folded up to {folded}: {key:?}"),
                );
            }
        }
        for (key, value) in &expected {
            let base = Base::parse(value).ok();
            let is_right = match found.remove(key) {
                Some(found) => found == *value,
                // The base of a deleted object may be gone already.
                None => base.is_some_and(|base| base.value == BaseValue::Deleted),
            };
            if !is_right {
                let what = format!("node {node}, folded up to {folded}: {key:?} is not {base:?}");
                judge.report(now_ns, FOLDED, what);
            }
            // This does not ask `BaseValue::ids`, which has planted bugs.
            let (seq, ids) = match base.map(|base| (base.seq, base.value)) {
                Some((seq, BaseValue::Large(id))) => (seq, [Some(id), None]),
                Some((seq, BaseValue::Patched(id, basis, _))) => {
                    (seq, [Some(id), basis.and_then(|basis| basis.stored_patch)])
                }
                Some(_) | None => continue,
            };
            for id in ids.into_iter().flatten() {
                named.insert(key::value_of_base(key, id), (key.clone(), seq));
            }
        }

        if let Some((key, _)) = found.first_key_value() {
            let what = format!("node {node}, folded up to {folded}: no record writes {key:?}");
            judge.report(now_ns, FOLDED, what);
        }
        stores.push((values, expected));
    }

    for (value, (key, seq)) in named {
        let is_later = |base: &Arc<[u8]>| Base::parse(base).is_ok_and(|base| base.seq > seq);
        let counts = |(values, bases): &&(BTreeSet<Key>, Bases)| {
            values.contains(&value) || bases.get(&key).is_some_and(is_later)
        };
        let count = stores.iter().filter(counts).count();
        if count <= members.len() / 2 {
            judge.report(now_ns, VALUE_ON_QUORUM, format!("{value:?} is on {count} members"));
        }
    }
}

/// Checks that a member remembers the deletions after `marked`, where the disk mark of some member ends.
pub(crate) fn judge_deletions(
    history: &History,
    (drive, marked): (&Drive, SeqNum),
    judge: &Judge,
    now_ns: u64,
) {
    let mut found = BTreeSet::new();
    let folded = drive.visit_stored(|key, _| found.extend([key.clone()]));
    for (key, value) in expected_bases(history, folded) {
        if !found.contains(&key) && Base::parse(&value).is_ok_and(|base| base.seq > marked) {
            judge.report(
                now_ns,
                DELETION_KEPT,
                format!("{key:?} is gone; a mark ends at {marked}"),
            );
        }
    }
}

/// The bases that follow from the log up to a position.
fn expected_bases(history: &History, upto: SeqNum) -> Bases {
    let mut bases = Bases::new();
    let records = history.records().take_while(|record| record.seq() <= upto);
    for record in records.filter(|record| record.kind() == RecordKind::Data) {
        let Ok(entry) = Entry::decode(record.payload()) else { continue };
        for (object, value) in entry.writes() {
            // Some clients append random bytes. These may decode as a write, but then the record lacks the
            // object's tag.
            if record.tags().any(|place| place.tag() == object.tag()) {
                let object = ObjectKey { table: &object.table, key: &object.key };
                let base = Base::of(record.seq(), value).encode();
                bases.insert(key::base(object), base.into());
            }
        }
    }

    bases
}

/// The pieces of the commits up to a position, of the tables that have ever had a feed. Each comes with
/// whether its feed still has it at the end of the log.
fn expected_pieces(history: &History, upto: SeqNum) -> BTreeMap<Key, (Vec<u8>, bool)> {
    let is_of_feeds =
        |record: &RecordRef<'_>| record.tags().any(|place| place.tag() == tag::feeds());
    let mut begins = BTreeMap::new();
    for record in history.records().filter(is_of_feeds) {
        for (object, value) in Entry::decode(record.payload()).iter().flat_map(Entry::writes) {
            let after = if let Some(Stored::Inline(it)) = value {
                feed::begins_after(record.seq(), it)
            } else {
                SeqNum::MAX
            };
            begins.insert(object.key.clone(), after);
        }
    }

    let mut pieces = BTreeMap::new();
    for record in history.records().take_while(|record| record.seq() <= upto && !begins.is_empty())
    {
        let (Ok(entry), seq) = (Entry::decode(record.payload()), record.seq()) else { continue };
        for (table, commit) in
            feed::commits(&record, &entry, |it| begins.contains_key(it.as_bytes()))
        {
            for (number, piece) in commit.pieces() {
                let base = Base { seq, value: BaseValue::Inline(&piece) }.encode();
                pieces
                    .insert(key::piece(table, seq, number), (base, begins[table.as_bytes()] < seq));
            }
        }
    }
    pieces
}
