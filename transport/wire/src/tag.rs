//! Tags: each function computes the tag for one kind of name. A tag is a 64-bit hash, so two names may have
//! the same one. Therefore records have the full name, too, and readers compare it.

use crate::{Incarnation, InstanceId, NodeId, RunId, Tag};

/// The name of an object is put together on the stack if it has at most this many bytes.
const SHORT_NAME_MAX_BYTES: usize = 128;

/// What a tag names. The kind is part of the hash, so the same name has a different tag for each kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
enum Kind {
    Step = 1,
    Init = 2,
    Object = 3,
    Intent = 4,
    Transition = 5,
    Cancel = 6,
    // 7 is reserved.
    Registry = 8,
    Claims = 9,
    Resume = 10,
    Loads = 11,
    Waits = 12,
    Inbox = 13,
    Rivals = 14,
    Line = 15,
    Queue = 16,
    NewKeys = 17,
    Grant = 18,
    Feeds = 19,
}

fn hash(kind: Kind, name: &[u8]) -> Tag {
    Tag(xxhash_rust::xxh3::xxh3_64_with_seed(name, kind as u64))
}

/// The tag of the steps of an instance.
#[must_use]
pub fn step(instance: InstanceId) -> Tag {
    hash(Kind::Step, &instance.0.to_le_bytes())
}

/// The tag of the Init of a run. At most one record has it.
#[must_use]
pub fn init(run: RunId) -> Tag {
    hash(Kind::Init, &run.0.to_le_bytes())
}

/// The tag of the records that write an object.
#[must_use]
pub fn object(table: &str, key: &[u8]) -> Tag {
    let parts = [&(table.len() as u64).to_le_bytes(), table.as_bytes(), key];
    let mut short = [0; SHORT_NAME_MAX_BYTES];
    let Some(name) = short.get_mut(..8 + table.len() + key.len()) else {
        return hash(Kind::Object, &parts.concat());
    };

    let (front, back) = name.split_at_mut(8 + table.len());
    front[..8].copy_from_slice(parts[0]);
    front[8..].copy_from_slice(parts[1]);
    back.copy_from_slice(parts[2]);
    hash(Kind::Object, name)
}

/// The tag of the Inits, the checkpoints and the Finishes of all roots. From these records, engines know
/// which roots are unfinished.
#[must_use]
pub fn intent() -> Tag {
    hash(Kind::Intent, b"")
}

/// The tag of the records that change how a table is logged.
#[must_use]
pub fn transition(table: &str) -> Tag {
    hash(Kind::Transition, table.as_bytes())
}

/// The tag of the requests to cancel a root.
#[must_use]
pub fn cancel(root: InstanceId) -> Tag {
    hash(Kind::Cancel, &root.0.to_le_bytes())
}

/// The tag of the records that choose which function version further attempts of a root run. The last choice
/// counts.
#[must_use]
pub fn resume(root: InstanceId) -> Tag {
    hash(Kind::Resume, &root.0.to_le_bytes())
}

/// The tag of the requests to cancel a root at its next wait.
#[must_use]
pub fn inbox(root: InstanceId) -> Tag {
    hash(Kind::Inbox, &root.0.to_le_bytes())
}

/// The tag of the records by which engines say that they attempt a run which they do not own.
#[must_use]
pub fn rivals(run: RunId) -> Tag {
    hash(Kind::Rivals, &run.0.to_le_bytes())
}

/// The tag of the record that ends the grant of an engine, which its claim with this number has asked for.
#[must_use]
pub fn grant(engine: NodeId, incarnation: Incarnation, number: u64) -> Tag {
    hash(Kind::Grant, [engine.0.into(), incarnation.0, number].map(u64::to_le_bytes).as_flattened())
}

/// The tag of the records by which roots enter the [line](crate::wait::line) with this name.
pub(crate) fn line(name: &[u8]) -> Tag {
    hash(Kind::Line, name)
}

/// The tag of the records by which roots enter any line of the queue with this hash.
#[must_use]
pub fn queue(hash_of_queue: u64) -> Tag {
    hash(Kind::Queue, &hash_of_queue.to_le_bytes())
}

/// The tag of the deployments that change the keys of a queue.
#[must_use]
pub fn new_keys() -> Tag {
    hash(Kind::NewKeys, b"")
}

/// The tag of all records that write to the [wait table](crate::wait).
#[must_use]
pub fn waits() -> Tag {
    hash(Kind::Waits, b"")
}

/// The last tag of all records that open, close or shorten a [feed](crate::feed).
#[must_use]
pub fn feeds() -> Tag {
    hash(Kind::Feeds, b"")
}

/// The tag of deployments. These say which functions and tables exist, and in which version.
#[must_use]
pub fn registry() -> Tag {
    hash(Kind::Registry, b"")
}

/// The tag of the records in which engines tell each other about the load of tables.
#[must_use]
pub fn loads() -> Tag {
    hash(Kind::Loads, b"")
}

/// The tag of claims. With a claim, a transaction on one engine asks the other engines to wait for it.
#[must_use]
pub fn claims() -> Tag {
    hash(Kind::Claims, b"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tag_of_an_object_is_the_one_in_logs_of_earlier_releases() {
        for key in (0..600).map(|len| vec![7; len]) {
            let mut hasher = xxhash_rust::xxh3::Xxh3::with_seed(3);
            [&3_u64.to_le_bytes()[..], b"a/t", &key].iter().for_each(|part| hasher.update(part));
            assert_eq!(object("a/t", &key), Tag(hasher.digest()), "{} bytes", key.len());
        }
    }
}
