//! Tests of lanes that carry writes only, and no messages.

use std::assert_matches;
use std::io;
use std::sync::Arc;

use super::{BareEnd, Joined, Site, TURNS, bare_join, bare_pair, wait_until};
use crate::contract::{
    Access, DownReason, LaneId, Occurrence, PostError, RegionId, RemoteSpan, Source, Token,
    Transport,
};
use crate::memory::{self, HeapMemory, Memory};

/// Exposes fresh memory to a lane.
fn expose<T: Transport>(
    end: &mut BareEnd<T>,
    lane: LaneId,
    len_bytes: usize,
) -> (Arc<HeapMemory>, RegionId) {
    let memory = Arc::new(HeapMemory::new(len_bytes));
    let region = end.site.transport.expose(memory.clone(), Access::Lane(lane));
    (memory, region.expect("it is exposed"))
}

fn read(memory: &HeapMemory, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    memory::append_out(memory.words(), offset, len, &mut bytes).expect("it is in bounds");
    bytes
}

/// Bytes that differ for each seed.
fn pattern(seed: usize, len: usize) -> Vec<u8> {
    (0..len).map(|index| ((index * 31 + seed * 7) % 251).to_le_bytes()[0]).collect()
}

/// Copies bytes into memory, from which they are sent.
fn source(bytes: &[u8]) -> Source<'static> {
    let memory = Arc::new(HeapMemory::new(bytes.len()));
    memory::copy_in(memory.words(), 0, bytes).expect("it is in bounds");
    Source::Memory { memory, offset: 0, len: bytes.len() }
}

fn at(region: RegionId, offset: u64) -> RemoteSpan {
    RemoteSpan { region, offset }
}

/// Posts a write. The lane must have room for it.
fn post<T: Transport>(
    end: &mut BareEnd<T>,
    lane: LaneId,
    to: RemoteSpan,
    source: Source<'_>,
    token: Option<u64>,
) {
    let posted = end.site.transport.post_write(lane, to, source, token.map(Token));
    posted.expect("it is posted");
}

/// Rule T1 of the contract, with small and large writes to the same bytes.
pub fn writes_are_applied_and_complete_in_the_order_they_were_posted<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let (landing, region) = expose(&mut receiver, to_sender, 64 << 10);
    let (mut latest, mut completed) = (0, Vec::new());

    for round in 1..=200usize {
        let value = (round as u64).to_le_bytes();
        match round % 4 {
            0 => {
                let mut large = pattern(round, 40 << 10);
                large[..8].copy_from_slice(&value);
                post(&mut sender, to_receiver, at(region, 0), source(&large), Some(round as u64));
            }
            _ => post(
                &mut sender,
                to_receiver,
                at(region, 0),
                Source::bytes(&value),
                Some(round as u64),
            ),
        }

        if round.is_multiple_of(16) {
            sender.turn();
            receiver.turn();
            let now = landing.words()[0].load(std::sync::atomic::Ordering::Acquire);
            assert!(u64::from_le(now) >= latest, "an earlier write came after a later one");
            latest = u64::from_le(now);
        }
    }

    wait_until("all completions", || {
        sender.turn();
        receiver.turn();
        while let Some(Occurrence::Completed { token, .. }) =
            sender.take(|seen| matches!(seen, Occurrence::Completed { .. }))
        {
            completed.push(token.0);
        }
        completed.len() == 200
    });

    assert_eq!(completed, (1..=200).collect::<Vec<_>>());
    assert_eq!(read(&landing, 0, 8), 200u64.to_le_bytes());
    assert_eq!(read(&landing, 8, (40 << 10) - 8), pattern(200, 40 << 10)[8..]);
}

/// Rule T3 of the contract.
pub fn a_completion_means_that_the_bytes_are_in_place<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let (landing, region) = expose(&mut receiver, to_sender, (4 << 20) + 8);
    // The last length is more than any transport takes in one turn.
    for (round, len) in [1, 8, 300, 16 << 10, 200 << 10, 4 << 20].into_iter().enumerate() {
        let bytes = pattern(round, len);
        post(&mut sender, to_receiver, at(region, 3), source(&bytes), Some(9));

        wait_until("the completion", || {
            sender.turn();
            let done = sender.take(|seen| matches!(seen, Occurrence::Completed { .. })).is_some();
            if !done {
                receiver.turn();
            }
            done
        });

        assert!(read(&landing, 3, len) == bytes, "the write has completed, but is not in place");
    }
}

/// The writes have lengths around the limits that transports have, and most go to unaligned offsets.
pub fn a_large_write_lands_exactly_where_it_was_sent<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let size = (1 << 20) + 64;
    for (len, offset) in [(1 << 20, 13), (1 << 20, 0), (16 << 10, 5), ((16 << 10) - 1, 8), (0, 7)] {
        let (landing, region) = expose(&mut receiver, to_sender, size);
        let bytes = pattern(len, len);
        for source in [source(&bytes), Source::bytes(&bytes)] {
            post(&mut sender, to_receiver, at(region, offset), source, Some(1));
        }

        wait_until("both completions", || {
            sender.turn();
            receiver.turn();
            sender.seen.len() == 2
        });
        sender.seen.clear();

        let start = usize::try_from(offset).expect("small");
        let mut expected = vec![0; size];
        expected[start..start + len].copy_from_slice(&bytes);
        assert!(read(&landing, 0, size) == expected, "{len} bytes at {offset}");
    }
}

/// Rule T5 of the contract.
pub fn posting_neither_blocks_nor_completes_and_a_full_lane_refuses_writes<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let (landing, region) = expose(&mut receiver, to_sender, 1 << 20);
    let (bytes, to) = (pattern(1, 1 << 20), RemoteSpan { region, offset: 0 });
    let mut posted = 0;
    let mut full = false;

    // The peer does nothing meanwhile, so the lane has to queue every write that it takes.
    while !full && posted < TURNS {
        let token = Some(Token(posted as u64));
        match sender.site.transport.post_write(to_receiver, to, Source::bytes(&bytes), token) {
            Ok(()) => posted += 1,
            Err(error) => {
                assert_eq!(error, PostError::Full);
                full = true;
            }
        }
        assert!(
            read(&landing, 0, 8) == [0; 8],
            "the write was applied within the call that posted it"
        );
    }

    assert!(full && posted > 0 && !sender.site.transport.has_room(to_receiver));

    let mut completed = 0;
    wait_until("room, and all completions", || {
        sender.turn();
        receiver.turn();
        completed +=
            usize::from(sender.take(|seen| matches!(seen, Occurrence::Completed { .. })).is_some());
        completed == posted
    });
    assert!(sender.site.transport.has_room(to_receiver));
}

/// Rule T4 of the contract.
pub fn the_first_failure_kills_the_lane_and_what_had_not_completed_stays_unknown<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let (_landing, region) = expose(&mut receiver, to_sender, 64);

    post(&mut sender, to_receiver, at(region, 0), Source::bytes(&[1; 8]), Some(1));
    sender.site.transport.flush();
    drop(receiver);
    wait_until("the end of the lane", || {
        sender.turn();
        sender.is_down(to_receiver)
    });

    let to = RemoteSpan { region, offset: 0 };
    let posted =
        sender.site.transport.post_write(to_receiver, to, Source::bytes(&[1]), Some(Token(2)));
    assert_eq!(posted, Err(PostError::Dead));
    assert!(!sender.site.transport.has_room(to_receiver));

    for _ in 0..10 {
        sender.turn();
    }
    let downs = sender.seen.iter().filter(|seen| matches!(seen, Occurrence::Down { .. })).count();
    assert_eq!(downs, 1, "the end of the lane is reported once");
    let last = sender.seen.last();
    assert_matches!(last, Some(Occurrence::Down { .. }), "after the end comes {last:?}");
}

/// Closing a lane does not make the writes before it fail.
pub fn what_was_posted_before_a_close_still_arrives<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let (landing, region) = expose(&mut receiver, to_sender, 200 << 10);
    let bytes = pattern(3, 200 << 10);

    post(&mut sender, to_receiver, at(region, 0), source(&bytes), None);
    sender.site.transport.close(to_receiver, DownReason::Closed);
    wait_until("the end of the lane on both sides", || {
        sender.turn();
        receiver.turn();
        sender.is_down(to_receiver) && receiver.is_down(to_sender)
    });

    assert_eq!(sender.seen, [Occurrence::Down { lane: to_receiver, reason: DownReason::Closed }]);
    assert_eq!(
        receiver.seen,
        [Occurrence::Down { lane: to_sender, reason: DownReason::PeerClosed }]
    );
    assert!(read(&landing, 0, bytes.len()) == bytes);
}

/// Small and large writes go out of bounds, each on a lane of its own. One more lane keeps to the rules, and
/// has to stay up.
pub fn a_write_out_of_bounds_is_not_applied_in_any_part_and_kills_only_its_lane<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut receiver = BareEnd::new(world());
    let address = receiver.site.transport.listen(receiver.site.address).expect("it listens");
    let mut good = BareEnd::new(world());
    let (good_to_receiver, receiver_to_good) = bare_join(&mut good, &mut receiver, &address);
    let (unharmed, region) = expose(&mut receiver, receiver_to_good, 64);

    for (len, offset) in [(8, 60), (100 << 10, 1), (1, u64::MAX), (1, 64)] {
        let mut bad = BareEnd::new(world());
        let (to_receiver, to_sender) = bare_join(&mut bad, &mut receiver, &address);
        let (landing, region) = expose(&mut receiver, to_sender, 64);
        post(&mut bad, to_receiver, at(region, offset), Source::bytes(&pattern(1, len)), None);

        wait_until("the end of the lane", || {
            bad.turn();
            receiver.turn();
            receiver.is_down(to_sender)
        });

        let down = receiver.take(|seen| matches!(seen, Occurrence::Down { .. }));
        assert_eq!(
            down,
            Some(Occurrence::Down { lane: to_sender, reason: DownReason::OutOfBounds })
        );
        assert_eq!(read(&landing, 0, 64), [0; 64]);
    }

    post(&mut good, good_to_receiver, at(region, 0), Source::bytes(&[7; 8]), Some(1));
    wait_until("a completion on the other lane", || {
        good.turn();
        receiver.turn();
        good.take(|seen| matches!(seen, Occurrence::Completed { .. })).is_some()
    });
    assert_eq!(read(&unharmed, 0, 8), [7; 8]);
}

/// A peer may write only to regions that were exposed to its own lane, or to all lanes.
pub fn a_write_to_an_unknown_region_or_to_that_of_another_lane_kills_the_lane<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut receiver = BareEnd::new(world());
    let address = receiver.site.transport.listen(receiver.site.address).expect("it listens");
    let mut good = BareEnd::new(world());
    let (_, receiver_to_good) = bare_join(&mut good, &mut receiver, &address);
    let (landing, foreign_region) = expose(&mut receiver, receiver_to_good, 64);

    for region in [foreign_region, RegionId(0), RegionId(99_999)] {
        let mut bad = BareEnd::new(world());
        let (to_receiver, to_sender) = bare_join(&mut bad, &mut receiver, &address);
        post(&mut bad, to_receiver, at(region, 0), Source::bytes(&[1; 8]), None);
        wait_until("the end of the lane", || {
            bad.turn();
            receiver.turn();
            receiver.is_down(to_sender)
        });
        receiver.seen.clear();
    }
    assert_eq!(read(&landing, 0, 64), [0; 64]);
}

/// The test posts small and large writes after the region was withdrawn. All of them complete.
pub fn a_write_to_a_withdrawn_region_is_dropped_and_the_lane_lives<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let (landing, region) = expose(&mut receiver, to_sender, 256 << 10);
    receiver.site.transport.withdraw(region);
    for len in [8, 16 << 10, 200 << 10] {
        post(&mut sender, to_receiver, at(region, 0), Source::bytes(&pattern(1, len)), Some(1));
    }

    wait_until("all completions", || {
        sender.turn();
        receiver.turn();
        sender.seen.len() == 3
    });

    assert!(read(&landing, 0, 256 << 10).iter().all(|byte| *byte == 0));
    assert!(receiver.seen.is_empty() && receiver.site.transport.has_room(to_sender));
}

/// The region is withdrawn while writes to it are under way.
pub fn a_withdrawal_during_writes_keeps_the_lane_up_and_later_writes_are_dropped<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let Joined { mut sender, mut receiver, to_receiver, to_sender } = bare_pair(&mut world);
    let (landing, region) = expose(&mut receiver, to_sender, 256 << 10);

    let count = 24;
    for round in 1..=count {
        let bytes = [u8::try_from(round).expect("small")].repeat(200 << 10);
        post(&mut sender, to_receiver, at(region, 0), source(&bytes), Some(round));
    }
    wait_until("the first of the writes", || {
        sender.turn();
        receiver.turn();
        read(&landing, 0, 1) != [0]
    });

    receiver.site.transport.withdraw(region);
    wait_until("all completions, and the release of the memory", || {
        sender.turn();
        receiver.turn();
        sender.seen.len() as u64 == count && Arc::strong_count(&landing) == 1
    });

    let before = read(&landing, 0, 256 << 10);
    post(&mut sender, to_receiver, at(region, 0), Source::bytes(&[99; 64]), Some(count + 1));
    wait_until("the completion of the last write", || {
        sender.turn();
        receiver.turn();
        sender.seen.len() as u64 == count + 1
    });
    assert!(read(&landing, 0, 256 << 10) == before, "a write to the withdrawn region has landed");
    assert!(sender.seen.iter().all(|seen| matches!(seen, Occurrence::Completed { .. })));
    assert!(receiver.seen.is_empty() && receiver.site.transport.has_room(to_sender));
}

/// The test dials the address of a node that has listened there, and is gone now.
pub fn a_lane_to_an_address_where_no_node_listens_goes_down<T: Transport>(
    mut world: impl FnMut() -> Site<T>,
) {
    let mut receiver = world();
    let address = receiver.transport.listen(receiver.address).expect("it listens");
    drop(receiver);

    let mut sender = BareEnd::new(world());
    let lane = sender.site.transport.dial(&address).expect("it dials");
    wait_until("the refusal", || {
        sender.turn();
        sender.is_down(lane)
    });

    let reason = DownReason::Unreachable(io::ErrorKind::ConnectionRefused);
    assert_eq!(sender.seen, [Occurrence::Down { lane, reason }]);
}
