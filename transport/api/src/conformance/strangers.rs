//! Tests of an endpoint whose peer is a stranger: a bare transport that does what no endpoint would do.

use std::assert_matches;

use halfmoon_wire::Versions;

use super::{
    BareEnd, Node, RING_BYTES, SeenEvent, Site, Visit, join, stranger_greeting, wait_until,
};
use crate::contract::{DownReason, Occurrence, Token, Transport};
use crate::endpoint::{EXTENT, HEAD_BYTES};
use crate::mailbox::{Placement, RingWriter};
use crate::memory::WORD;

/// Where the credit is in the region with a node's ring. The *credit* says how much the peer has read.
const CREDIT_AT: u64 = 0;

/// Where the extent is in that region. The *extent* says how far the peer has filled the ring.
const EXTENT_AT: u64 = (EXTENT * WORD) as u64;

/// Where the ring begins in that region.
const RING_AT: u64 = HEAD_BYTES as u64;

impl<T: Transport> Visit<T> {
    /// The writer of the node's ring.
    fn writer(&self) -> RingWriter {
        let ring = self.ring();
        RingWriter::new(ring.ring_bytes, ring.ring_id)
    }

    /// Writes an entry where a ring's writer has placed it, and then the extent, which covers the entry.
    fn write_entry(&mut self, writer: &mut RingWriter, placed: &Placement, entry: &[u8]) {
        writer.commit(placed);
        let extent = writer.extent_due().expect("there is an entry");
        self.write(RING_AT + placed.offset, entry, None);
        self.write(EXTENT_AT, &extent.to_le_bytes(), None);
    }

    /// Whether the node has received a message.
    fn has_message(&self) -> bool {
        self.node.seen.iter().any(|seen| matches!(seen, SeenEvent::Message(..)))
    }

    fn assert_corrupt(&self, why: &str) {
        let last = self.node.seen.last();
        assert_matches!(last, Some(SeenEvent::Down(_, DownReason::Corrupt)), "{why}: {last:?}");
    }
}

/// The peer speaks no version that the node speaks. The node first accepts a lane from such a peer, and then
/// dials one.
pub fn a_version_mismatch_is_reported_whichever_side_has_dialled<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let ours = Versions::OURS;
    let theirs = Versions::from(ours.newest() + 1, ours.newer());
    let mut greeting = stranger_greeting();
    greeting[4..6].copy_from_slice(&theirs.oldest().to_le_bytes());
    let mismatch = DownReason::WrongVersion { ours, theirs };

    let mut visit = Visit::new(&mut world, &greeting);
    let announced = &visit.greeting[4..6];
    assert_eq!(
        announced,
        ours.oldest().to_le_bytes(),
        "the stranger learns the node's version, too"
    );
    visit.wait_until_down();
    assert_matches!(&visit.node.seen[..], [SeenEvent::Down(_, reason)] if *reason == mismatch);

    let mut stranger = BareEnd::new(world());
    let address = stranger.site.transport.listen(stranger.site.address).expect("it listens");
    let mut node = Node::new(world(), b"node");
    let lane = node.endpoint.dial(&address).expect("it dials");
    wait_until("the end of the dialled lane", || {
        node.turn();
        stranger.turn();
        if let Some(Occurrence::Incoming { lane }) =
            stranger.take(|seen| matches!(seen, Occurrence::Incoming { .. }))
        {
            stranger.site.transport.greet(lane, &greeting);
        }
        !node.seen.is_empty()
    });
    assert_eq!(node.seen, [SeenEvent::Down(lane, mismatch)]);
}

/// In place of a greeting, the strangers send a text, nothing, 8 KiB of zeros, and a damaged greeting.
pub fn a_peer_without_a_valid_greeting_is_turned_away<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut damaged = stranger_greeting();
    *damaged.last_mut().expect("it is not empty") ^= 1;
    for greeting in [&b"hello there"[..], b"", &[0; 8 << 10], &damaged] {
        let mut visit = Visit::new(&mut world, greeting);
        visit.wait_until("the end of the lane", |visit| visit.stranger.is_down(visit.lane));
        let Visit { mut node, address, .. } = visit;
        assert!(node.seen.is_empty(), "strangers are not reported: {:?}", node.seen);

        let mut friend = Node::new(world(), b"friend");
        join(&mut friend, &mut node, &address);
    }
}

/// The peer puts an entry at the right place, with one damaged byte.
pub fn a_peer_that_scribbles_over_its_ring_loses_its_lane_and_no_other_does<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    for damage in [0, 8, 12, 16, 20, 24, 30] {
        let mut visit = Visit::new(&mut world, &stranger_greeting());
        visit.wait_until("the lane of the stranger", |visit| visit.node.up().is_some());
        visit.node.seen.clear();

        let mut friend = Node::new(world(), b"friend");
        let (to_node, from_friend) = join(&mut friend, &mut visit.node, &visit.address);

        let mut writer = visit.writer();
        let placed = writer.place(&[b"a message"]).expect("it fits");
        let mut entry = [&placed.header[..], b"a message"].concat();
        entry[damage] ^= 0x40;

        visit.write_entry(&mut writer, &placed, &entry);
        visit.wait_until_down();
        visit.assert_corrupt(&format!("damage at {damage}"));
        assert_eq!(visit.node.seen.len(), 1, "{:?}", visit.node.seen);

        visit.node.seen.clear();
        friend.endpoint.send(to_node, &[b"unharmed"]).expect("it is sent");
        visit.wait_until("the message of the friend", |visit| {
            friend.turn();
            !visit.node.seen.is_empty()
        });
        assert_eq!(visit.node.seen, [SeenEvent::Message(from_friend, b"unharmed".to_vec())]);
    }
}

/// The credit says how much of the ring the peer has read. This peer writes a credit that contradicts what
/// was sent.
pub fn an_impossible_credit_kills_the_lane<T: Transport>(mut world: impl FnMut() -> Site<T>) {
    for credit in [1, RING_BYTES as u64 - 8, RING_BYTES as u64 + 8, u64::MAX] {
        let mut visit = Visit::new(&mut world, &stranger_greeting());
        visit.write(CREDIT_AT, &credit.to_le_bytes(), None);
        visit.wait_until_down();
        visit.assert_corrupt(&format!("credit {credit}"));
    }
}

/// The extent says how far the peer has filled the ring. This peer writes an extent that contradicts what was
/// read.
pub fn an_impossible_extent_kills_the_lane<T: Transport>(mut world: impl FnMut() -> Site<T>) {
    for extent in [1, RING_BYTES as u64 - 8, 2 * RING_BYTES as u64 + 8, u64::MAX] {
        let mut visit = Visit::new(&mut world, &stranger_greeting());
        visit.write(EXTENT_AT, &extent.to_le_bytes(), None);
        visit.wait_until_down();
        visit.assert_corrupt(&format!("extent {extent}"));
    }
}

/// The peer writes an entry, and moves the extent over it later.
pub fn a_message_is_delivered_only_once_the_extent_covers_it<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut visit = Visit::new(&mut world, &stranger_greeting());
    let mut writer = visit.writer();
    let placed = writer.place(&[b"messages"]).expect("it fits");
    let entry = [&placed.header[..], b"messages"].concat();
    visit.write(RING_AT, &entry, Some(Token(1)));
    visit.wait_until("the completion", |visit| {
        visit.stranger.take(|seen| matches!(seen, Occurrence::Completed { .. })).is_some()
    });
    visit.node.turn();
    assert!(!visit.has_message(), "{:?}", visit.node.seen);

    visit.write_entry(&mut writer, &placed, &entry);
    visit.wait_until("the message", |visit| {
        matches!(visit.node.seen.last(), Some(SeenEvent::Message(_, bytes)) if bytes == b"messages")
    });
}

/// All words of the message arrive, except the last one.
pub fn a_peer_that_dies_in_the_middle_of_a_message_delivers_nothing_of_it<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut visit = Visit::new(&mut world, &stranger_greeting());
    let body = [9; 256];
    let placed = visit.writer().place(&[&body]).expect("it fits");
    let entry = [&placed.header[..], &body[..248]].concat();
    visit.write(RING_AT, &entry, None);
    visit.stranger.site.transport.flush();
    (visit.stranger.site.wait)();

    let Visit { mut node, stranger, .. } = visit;
    drop(stranger);
    wait_until("the end of the lane", || {
        node.turn();
        matches!(node.seen.last(), Some(SeenEvent::Down(..)))
    });
    assert!(
        !node.seen.iter().any(|seen| matches!(seen, SeenEvent::Message(..))),
        "{:?}",
        node.seen
    );
}
