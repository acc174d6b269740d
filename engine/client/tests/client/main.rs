//! The client against a sequencer and storage nodes over real lanes, in virtual time.
#![allow(missing_docs, clippy::unwrap_used, reason = "tests")]
#![allow(clippy::wildcard_enum_match_arm, unreachable_pub, reason = "tests")]

mod appends;
mod binaries;
mod cells;
mod forwarders;
mod log;
mod sequencers;
mod slow;
mod values;

use halfmoon_client::testing::World;
use halfmoon_client::{AppendRequest, Appended, LogError, NewValue};
use halfmoon_wire::{Condition, SeqNum, Tag, WriteRank};

/// The tag of the records that tests append.
const TAG: Tag = Tag(5);

fn request<'a>(conditions: &'a [Condition], tags: &'a [Tag]) -> AppendRequest<'a> {
    AppendRequest { horizon: SeqNum::MAX, conditions, tags, payload: b"payload" }
}

/// Appends a record without conditions, and waits for the answer.
fn append(world: &mut World) -> Result<Appended, LogError> {
    let log = world.driver.log();
    world.run(async move { log.append(&request(&[], &[TAG])).await })
}

/// The condition that exactly `length` records have [`TAG`].
fn at_length(length: u64) -> [Condition; 1] {
    [Condition::Length { tag: TAG, length }]
}

/// The rank of a cell that was written at this cursor.
fn rank(cursor: u64) -> WriteRank {
    WriteRank { cursor: SeqNum(cursor), ..WriteRank::default() }
}

fn bytes(text: &str) -> NewValue {
    NewValue::Bytes(text.as_bytes().into())
}

/// The object "k" of table "t", as storage nodes name it.
fn key() -> (String, Vec<u8>) {
    ("t".to_owned(), b"k".to_vec())
}
