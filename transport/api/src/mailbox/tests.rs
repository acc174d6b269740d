//! Tests of rings, with memory in place of a transport. The rules M1 to M4 are in `mailbox.rs`, and T2 is in
//! `contract.rs`.

use std::collections::VecDeque;

use proptest::prelude::*;

use super::*;
use crate::memory::{HeapMemory, Memory};

/// The size of the rings, in bytes.
const SIZE: usize = MIN_RING_BYTES;

/// The id of the rings.
const RING_ID: u32 = 3;

/// A write that a transport carries.
struct Write {
    /// The offset in the ring.
    offset: u64,
    bytes: Vec<u8>,
}

/// An empty ring.
fn new_ring() -> (HeapMemory, RingWriter, RingReader) {
    let writer = RingWriter::new(SIZE, RING_ID);
    (HeapMemory::new(SIZE), writer, RingReader::new(SIZE, RING_ID))
}

/// The writes for a message: the pad, if there is one, and the entry.
fn writes(placement: &Placement, payload: &[u8]) -> Vec<Write> {
    let mut writes = Vec::new();
    if let Some((offset, header)) = placement.pad {
        writes.push(Write { offset, bytes: header.to_vec() });
    }

    let mut entry = placement.header.to_vec();
    entry.extend(payload);
    entry.resize(entry.len() + placement.zero_bytes, 0);
    writes.push(Write { offset: placement.offset, bytes: entry });
    writes
}

fn apply(memory: &HeapMemory, write: &Write) {
    memory::copy_in(memory.words(), write.offset, &write.bytes).unwrap();
}

/// Places a message in the ring. The reader does not know the extent yet.
fn place(writer: &mut RingWriter, memory: &HeapMemory, message: &[u8]) {
    let placement = writer.place(&[message]).unwrap();
    writes(&placement, message).iter().for_each(|write| apply(memory, write));
    writer.commit(&placement);
}

fn payload(len: usize, seed: u8) -> Vec<u8> {
    (0..len).map(|index| seed.wrapping_add((index % 256).to_le_bytes()[0])).collect()
}

/// Tells the reader the writer's extent.
fn share_extent(writer: &mut RingWriter, reader: &mut RingReader) {
    let extent = writer.extent_due().unwrap();
    reader.note_extent(extent).unwrap();
    writer.note_extent_written(extent);
    assert_eq!(writer.extent_due(), None);
}

/// Splits a write into words, in an order that `keys` decides (T2).
fn shuffled_words(write: &Write, keys: &[u32]) -> Vec<Write> {
    let mut words = Vec::new();
    for (index, word) in write.bytes.chunks(WORD).enumerate() {
        let offset = write.offset + (index * WORD) as u64;
        words.push((keys[index % keys.len()], Write { offset, bytes: word.to_vec() }));
    }
    words.sort_by_key(|(key, _)| *key);
    words.into_iter().map(|(_, word)| word).collect()
}

fn message_len() -> impl Strategy<Value = usize> {
    prop_oneof![4 => 0..120usize, 1 => 0..=max_message_bytes(SIZE)]
}

proptest! {
    /// M1 to M3: a ring is compared with a queue, for messages of any size, and for a reader of any pace.
    #[test]
    fn every_message_is_read_once_and_whole_and_in_order(
        lens in prop::collection::vec(message_len(), 1..200),
        paces in prop::collection::vec(0usize..6, 1..50),
    ) {
        let (memory, mut writer, mut reader) = new_ring();
        let mut queue = VecDeque::new();
        let mut sent = 0;
        let mut paces = paces.iter().cycle();

        while sent < lens.len() || !queue.is_empty() {
            let message = lens.get(sent).map(|len| payload(*len, sent.to_le_bytes()[0]));
            if let Some(message) = message {
                match writer.place(&[&message]) {
                    Ok(_) => {
                        place(&mut writer, &memory, &message);
                        share_extent(&mut writer, &mut reader);
                        queue.push_back(message);
                        sent += 1;
                        if queue.len() < 5 {
                            continue;
                        }
                    }
                    Err(error) => {
                        prop_assert_eq!(error, PlaceError::Full);
                        prop_assert!(!queue.is_empty(), "the ring is empty, but refuses a message");
                    }
                }
            }

            // The reader takes at least one message, so that a full ring gets room.
            for _ in 0..=*paces.next().unwrap() {
                let expected = queue.pop_front();
                let expected = expected.as_deref().map_or(ReadResult::Nothing, ReadResult::Message);
                prop_assert_eq!(reader.next(memory.words()), expected);
            }

            if let Some(credit) = reader.credit_due() {
                writer.note_credit(credit).unwrap();
                reader.note_credit_written(credit);
            }
        }
        prop_assert_eq!(reader.next(memory.words()), ReadResult::Nothing);
    }

    /// M1 with T2: the words of an entry appear in any order, over the remains of an earlier lap.
    #[test]
    fn a_message_is_read_once_the_extent_covers_it_and_not_before(
        lens in prop::collection::vec(message_len(), 20..60),
        keys in prop::collection::vec(any::<u32>(), 1..300),
    ) {
        let (memory, mut writer, mut reader) = new_ring();
        for (index, len) in lens.iter().enumerate() {
            let message = payload(*len, index.to_le_bytes()[0]);
            let placement = writer.place(&[&message]).unwrap();
            for write in writes(&placement, &message) {
                for word in shuffled_words(&write, &keys) {
                    prop_assert_eq!(reader.next(memory.words()), ReadResult::Nothing);
                    apply(&memory, &word);
                }
            }
            writer.commit(&placement);
            prop_assert_eq!(reader.next(memory.words()), ReadResult::Nothing);

            share_extent(&mut writer, &mut reader);
            prop_assert_eq!(reader.next(memory.words()), ReadResult::Message(&message[..]));
            prop_assert_eq!(reader.next(memory.words()), ReadResult::Nothing);
            writer.note_credit(reader.position).unwrap();
        }
    }

    /// M4: one byte of the header or the payload is changed.
    #[test]
    fn an_entry_with_a_changed_byte_is_corrupt(
        len in 1usize..300, index in 0usize..324, flipped_bits in 1u8..=255,
    ) {
        let (memory, mut writer, mut reader) = new_ring();
        let message = payload(len, 1);
        let placement = writer.place(&[&message]).unwrap();
        let mut entry = writes(&placement, &message).remove(0);
        entry.bytes[index % (HEADER_BYTES + len)] ^= flipped_bits;
        apply(&memory, &entry);
        writer.commit(&placement);
        share_extent(&mut writer, &mut reader);
        prop_assert_eq!(reader.next(memory.words()), ReadResult::Corrupt);
    }

    #[test]
    fn in_a_ring_with_garbage_the_reader_finds_no_message_and_does_not_panic(
        words in prop::collection::vec(prop_oneof![any::<u64>(), 0..9000u64], SIZE / WORD),
        extent in 0..2 * SIZE as u64 + 9,
    ) {
        let memory = HeapMemory::new(SIZE);
        for (word, garbage) in memory.words().iter().zip(&words) {
            word.store(garbage.to_le(), Ordering::Release);
        }
        // Positions start at `SIZE`. So the first entry has the position that the reader expects.
        memory.words()[0].store((SIZE as u64).to_le(), Ordering::Release);

        let mut reader = RingReader::new(SIZE, RING_ID);
        let is_accepted = reader.note_extent(extent).is_ok();
        prop_assert_eq!(is_accepted, extent == 0 || (SIZE..=2 * SIZE).contains(&(extent as usize)));
        for _ in 0..4 {
            prop_assert!(!matches!(reader.next(memory.words()), ReadResult::Message(_)));
        }
    }
}

#[test]
fn an_entry_of_another_ring_is_corrupt() {
    let (memory, _, mut reader) = new_ring();
    let mut writer = RingWriter::new(SIZE, RING_ID - 1);
    place(&mut writer, &memory, b"old");
    share_extent(&mut writer, &mut reader);
    assert_eq!(reader.next(memory.words()), ReadResult::Corrupt);
}

#[test]
fn an_entry_of_an_earlier_lap_is_not_read_again() {
    let (memory, mut writer, mut reader) = new_ring();
    let message = payload(SIZE / 8 - HEADER_BYTES, 1);
    // Eight messages fill a lap exactly. So the next one is expected where the first one still lies whole.
    for _ in 0..8 {
        place(&mut writer, &memory, &message);
        share_extent(&mut writer, &mut reader);
        assert_eq!(reader.next(memory.words()), ReadResult::Message(&message[..]));
    }
    assert_eq!(reader.next(memory.words()), ReadResult::Nothing);

    // Even if the extent claims that there is a new entry, the old one is not accepted.
    reader.note_extent(2 * SIZE as u64 + 64).unwrap();
    assert_eq!(reader.next(memory.words()), ReadResult::Corrupt);

    // Nor is it if the first word of a new entry has arrived.
    memory.words()[0].store((2 * SIZE as u64).to_le(), Ordering::Release);
    reader.note_extent(3 * SIZE as u64).unwrap();
    assert_eq!(reader.next(memory.words()), ReadResult::Corrupt);
}

#[test]
fn an_extent_that_goes_backwards_or_is_more_than_a_lap_ahead_is_refused() {
    let mut reader = RingReader::new(SIZE, RING_ID);
    let (read, known) = (SIZE as u64, SIZE as u64 + 64);
    reader.note_extent(known).unwrap();
    for extent in [0, known - 8, read + SIZE as u64 + 8, u64::MAX] {
        assert_eq!(reader.note_extent(extent), Err(BadExtent { extent, read, known }));
    }
    reader.note_extent(read + SIZE as u64).unwrap();
}

#[test]
fn no_message_is_placed_over_one_that_was_not_read() {
    let mut writer = RingWriter::new(SIZE, RING_ID);
    let message = payload(SIZE / 8 - HEADER_BYTES, 1);
    for _ in 0..8 {
        let placement = writer.place(&[&message]).unwrap();
        writer.commit(&placement);
    }
    assert_eq!(writer.place(&[b""]), Err(PlaceError::Full));

    let end_of_first = (SIZE + SIZE / 8) as u64;
    writer.note_credit(end_of_first).unwrap();
    assert!(writer.place(&[&message]).is_ok());
}

#[test]
fn a_credit_that_goes_backwards_or_runs_ahead_of_the_writer_is_refused() {
    let mut writer = RingWriter::new(SIZE, RING_ID);
    let message = payload(SIZE / 8 - HEADER_BYTES, 1);
    for _ in 0..8 {
        let placement = writer.place(&[&message]).unwrap();
        writer.commit(&placement);
    }

    let (consumed, sent) = ((SIZE + SIZE / 8) as u64, 2 * SIZE as u64);
    writer.note_credit(consumed).unwrap();
    for credit in [consumed - 8, sent + 8] {
        assert_eq!(writer.note_credit(credit), Err(BadCredit { credit, consumed, sent }));
    }
}

#[test]
fn a_message_longer_than_a_quarter_of_the_ring_is_refused() {
    let writer = RingWriter::new(SIZE, RING_ID);
    let limit = max_message_bytes(SIZE);
    assert!(writer.place(&[&payload(limit, 1)]).is_ok());
    let refused = writer.place(&[&payload(limit, 1), b"x"]);
    assert_eq!(refused, Err(PlaceError::TooLong { len: limit + 1, limit }));
}
