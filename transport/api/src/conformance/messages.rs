//! Tests of messages over lanes, between endpoints.

use std::assert_matches;
use std::sync::Arc;

use halfmoon_wire::Versions;

use super::{Joined, Node, RING_BYTES, SeenEvent, Site, join, pair, wait_until};
use crate::contract::{Access, DownReason, RemoteSpan, Source, Token, Transport};
use crate::endpoint::{EndpointOptions, SendError, Shared};
use crate::mailbox;
use crate::memory::{self, HeapMemory, Memory};

/// The message with this number. Every tenth one may be as long as the ring allows, and the others are short.
fn message(number: usize) -> Vec<u8> {
    let limit = mailbox::max_message_bytes(RING_BYTES) + 1;
    let len = if number.is_multiple_of(10) { number * 977 % limit } else { number * 37 % 300 };
    (0..len).map(|index| ((index + number * 13) % 253).to_le_bytes()[0]).collect()
}

/// The ring wraps many times, and a transport may tear each write (rule T2 of the contract).
pub fn messages_of_all_sizes_arrive_whole_and_in_order<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = pair(&mut world);

    let count = 1500;
    let mut next = 0;
    wait_until("all messages", || {
        while next < count {
            let bytes = message(next);
            let (first, second) = bytes.split_at(bytes.len() / 3);
            match sender.endpoint.send(to_receiver, &[first, second]) {
                Ok(()) => next += 1,
                Err(error) => {
                    assert_eq!(error, SendError::Full);
                    break;
                }
            }
        }

        sender.turn();
        receiver.turn();
        receiver.seen.len() == count
    });

    for (number, seen) in receiver.seen.iter().enumerate() {
        assert_eq!(*seen, SeenEvent::Message(to_sender, message(number)), "message {number}");
    }

    let limit = mailbox::max_message_bytes(RING_BYTES);
    let refused = sender.endpoint.send(to_receiver, &[&vec![0; limit + 1]]);
    assert_eq!(refused, Err(SendError::TooLong { len: limit + 1, limit }));
}

/// The message is longer than what any transport takes in one turn, so the receiver looks at its ring when
/// only a part has arrived.
pub fn a_message_that_arrives_in_pieces_is_not_taken_for_corrupt<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut sender = Node::new(world(), b"sender");
    let mut receiver = Node::with_ring(world(), b"receiver", mailbox::DEFAULT_RING_BYTES);
    let address = receiver.endpoint.listen(receiver.address).expect("it listens");
    let (to_receiver, to_sender) = join(&mut sender, &mut receiver, &address);

    let bytes = vec![3; sender.endpoint.max_message_bytes(to_receiver)];
    assert!(bytes.len() > 1_000_000);
    for round in 1..=8 {
        sender.endpoint.send(to_receiver, &[&bytes]).expect("there is room");
        wait_until("the message", || {
            sender.turn();
            receiver.turn();
            receiver.seen.len() == round
        });
    }
    assert!(receiver.seen.iter().all(|seen| *seen == SeenEvent::Message(to_sender, bytes.clone())));
}

/// Short and long messages go to three peers. The last one is of an older release, and gets them later.
pub fn shared_messages_arrive_on_each_lane_whatever_its_version_and_pace<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut sender = Node::new(world(), b"sender");
    let mut peers = [Versions::OURS, Versions::OURS, Versions::up_to(0)].map(|versions| {
        let options = EndpointOptions { versions, ..EndpointOptions::new(Vec::new()) };
        let mut peer = Node::with(world(), options);
        let address = peer.endpoint.listen(peer.address).expect("it listens");
        let lanes = join(&mut sender, &mut peer, &address);
        (peer, lanes)
    });
    let mut messages = [5, 20_001, 300, 16_384, 40_003].map(|len| {
        ((0..=250).cycle().skip(len % 100).take(len).collect::<Vec<u8>>(), Shared::default())
    });

    for (peer, (to_peer, to_sender)) in &mut peers {
        let mut expected = Vec::new();
        for (bytes, shared) in &mut messages {
            let parts = [&bytes[..3], &bytes[3..]];
            sender.endpoint.send_shared(*to_peer, &parts, shared).expect("there is room");
            expected.push(SeenEvent::Message(*to_sender, bytes.clone()));
        }
        wait_until("the messages", || {
            sender.turn();
            peer.turn();
            peer.seen.len() == expected.len()
        });
        assert!(peer.seen == expected, "other messages have arrived");
    }
}

/// Each side gets the hello of the other.
pub fn hellos_are_exchanged<T: Transport>(mut world: impl FnMut() -> Site<T>) {
    let (mut sender, mut receiver) = (Node::new(world(), b"the sender"), Node::new(world(), b""));
    let address = receiver.endpoint.listen(receiver.address).expect("it listens");
    let to_receiver = sender.endpoint.dial(&address).expect("it dials");
    wait_until("both sides up", || {
        sender.turn();
        receiver.turn();
        sender.up().is_some() && receiver.up().is_some()
    });

    let sender_up = SeenEvent::Up { lane: to_receiver, hello: Vec::new(), dialled: true };
    assert_eq!(sender.seen, [sender_up]);
    let receiver_up = &receiver.seen[..];
    assert_matches!(
        receiver_up,
        [SeenEvent::Up { hello, dialled: false, .. }] if hello == b"the sender"
    );
}

/// Writes and messages of one lane keep their order (rules T1 and T6 of the contract).
pub fn a_write_is_in_place_before_the_message_after_it<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = pair(&mut world);
    let landing = Arc::new(HeapMemory::new(300 << 10));
    let region = receiver.endpoint.expose(landing.clone(), Access::Any).expect("it is exposed");

    for round in 0..20u8 {
        let bytes = vec![round + 1; 300 << 10];
        let to = RemoteSpan { region, offset: 0 };
        let token = Some(Token(u64::from(round)));
        sender.endpoint.write(to_receiver, to, Source::bytes(&bytes), token).expect("it is posted");
        sender.endpoint.send(to_receiver, &[b"it is there"]).expect("it is sent");

        wait_until("the message", || {
            sender.turn();
            receiver.turn();
            !receiver.seen.is_empty()
        });
        assert_eq!(receiver.seen, [SeenEvent::Message(to_sender, b"it is there".to_vec())]);
        receiver.seen.clear();

        let mut got = Vec::new();
        memory::append_out(landing.words(), 0, bytes.len(), &mut got).expect("it is in bounds");
        assert!(got == bytes, "the message came before the write");
    }

    wait_until("all completions", || {
        sender.turn();
        receiver.turn();
        sender.seen.len() == 20
    });
    assert_eq!(
        sender.seen,
        (0..20).map(|token| SeenEvent::Written(to_receiver, token)).collect::<Vec<_>>()
    );
}

/// No accepted message is lost, and a refused one fits when the lane reports room.
pub fn a_full_lane_reports_when_it_has_room_again<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = pair(&mut world);
    let bytes = vec![5; 3000];
    let mut sent = 0;

    // The peer does not read, so its ring fills up.
    let refused = loop {
        match sender.endpoint.send(to_receiver, &[&bytes]) {
            Ok(()) => sent += 1,
            Err(error) => break error,
        }
    };
    assert_eq!(refused, SendError::Full);
    assert!(sent <= RING_BYTES / bytes.len());
    for _ in 0..3 {
        sender.turn();
    }
    assert!(sender.seen.is_empty(), "there is no room before the peer reads");

    wait_until("room", || {
        sender.turn();
        receiver.turn();
        sender.seen == [SeenEvent::Room(to_receiver)]
    });

    sender.endpoint.send(to_receiver, &[&bytes]).expect("there is room");
    wait_until("all messages", || {
        sender.turn();
        receiver.turn();
        receiver.seen.len() == sent + 1
    });
    assert!(receiver.seen.iter().all(|seen| *seen == SeenEvent::Message(to_sender, bytes.clone())));
}

/// Each of the two nodes speaks either only the oldest version, or all versions of this release.
pub fn two_nodes_talk_in_the_newest_version_that_both_speak<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let ranges = [Versions::up_to(0), Versions::OURS];
    for (first, second) in ranges.iter().flat_map(|first| ranges.map(|second| (*first, second))) {
        let mut node = |versions| {
            let hello = b"node".to_vec();
            Node::with(world(), EndpointOptions { versions, ..EndpointOptions::new(hello) })
        };
        let (mut sender, mut receiver) = (node(first), node(second));
        let address = receiver.endpoint.listen(receiver.address).expect("it listens");
        let (to_receiver, to_sender) = join(&mut sender, &mut receiver, &address);

        let newest = first.newest().min(second.newest());
        assert_eq!(
            (sender.endpoint.version(to_receiver), receiver.endpoint.version(to_sender)),
            (newest, newest)
        );

        sender.endpoint.send(to_receiver, &[b"understood"]).expect("it is sent");
        wait_until("the message", || {
            sender.turn();
            receiver.turn();
            receiver.seen.last() == Some(&SeenEvent::Message(to_sender, b"understood".to_vec()))
        });
    }
}

/// The message is sent without a flush before the close.
pub fn a_message_that_was_sent_before_a_close_still_arrives<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = pair(&mut world);
    sender.endpoint.send(to_receiver, &[b"the last"]).expect("it is sent");
    sender.endpoint.close(to_receiver);
    wait_until("the end of the lane", || {
        sender.turn();
        receiver.turn();
        matches!(receiver.seen.last(), Some(SeenEvent::Down(..)))
    });
    assert_eq!(receiver.seen[0], SeenEvent::Message(to_sender, b"the last".to_vec()));
}

/// A lane is closed, and the next one may get its slot at once. The endpoint learns of the end of the first
/// lane only later, when it polls.
pub fn the_end_of_a_lane_is_reported_even_if_its_slot_is_reused_at_once<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let (mut sender, mut receiver) =
        (Node::new(world(), b"sender"), Node::new(world(), b"receiver"));
    let address = receiver.endpoint.listen(receiver.address).expect("it listens");
    for _ in 0..3 {
        let (to_receiver, _) = join(&mut sender, &mut receiver, &address);

        sender.endpoint.close(to_receiver);
        let next = sender.endpoint.dial(&address).expect("it dials");
        wait_until("the end of the first lane, and the start of the next one", || {
            sender.turn();
            receiver.turn();
            sender.seen.contains(&SeenEvent::Down(to_receiver, DownReason::Closed))
                && sender.up() == Some(next)
        });

        sender.endpoint.close(next);
        wait_until("the end of the next lane", || {
            sender.turn();
            receiver.turn();
            sender.seen.contains(&SeenEvent::Down(next, DownReason::Closed))
        });
        sender.seen.clear();
        receiver.seen.clear();
    }
}
