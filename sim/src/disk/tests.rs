//! Tests of what the simulated disk keeps after crashes and failed writes.

use std::io;
use std::rc::Rc;

use halfmoon_reactor::AlignedBuffer;
use halfmoon_storage::{Disk, LogKind};

use super::*;
use crate::time::SECOND;

const BLOCK: usize = 4096;

/// The token of all writes. The disk returns it when a write is done.
const TOKEN: u64 = 7;

/// An empty disk with the file of one segment.
struct Fixture {
    drive: Drive,
    disk: SimDisk,
    shared: Rc<Shared>,
    file: usize,
}

impl Fixture {
    fn new(seed: u64, profile: DiskProfile) -> Self {
        let shared = Rc::new(Shared::default());
        let drive = Drive::new(shared.clone(), 0, seed, profile);
        let file = drive.0.borrow_mut().prepare(LogKind::Log, SegmentId(1));
        Self { disk: SimDisk { drive: drive.clone() }, drive, shared, file }
    }

    /// Begins to write blocks that are filled with this byte.
    fn write(&mut self, first_block: u64, blocks: usize, byte: u8, durability: Durability) {
        let mut buffer = AlignedBuffer::zeroed(blocks * BLOCK);
        buffer.bytes_mut().fill(byte);
        let (offset, durable) = (first_block * BLOCK as u64, durability == Durability::Durable);
        self.disk.write(&self.file, offset, buffer, blocks * BLOCK, durable, TOKEN);
    }

    /// Waits until the write that was begun first is done. Returns its result.
    fn finish_write(&mut self) -> io::Result<usize> {
        self.shared.set_now(SECOND);
        let done = self.disk.next_done().expect("every write ends within a second");
        assert_eq!(done.token, TOKEN);
        done.result
    }

    /// The first blocks of the file.
    fn contents(&self, blocks: usize) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.drive.0.borrow().device.files[self.file].read_whole(blocks * BLOCK, &mut bytes);
        bytes
    }
}

#[derive(PartialEq)]
enum Durability {
    Durable,
    NotDurable,
}

#[test]
fn a_loss_of_power_spares_durable_blocks_and_damages_those_under_way() {
    let (mut lost, mut damaged) = (0, 0);
    for seed in 0..200 {
        let mut fixture = Fixture::new(seed, DiskProfile::default());
        fixture.write(0, 4, 1, Durability::Durable);
        assert!(fixture.disk.next_done().is_none(), "a write takes a while");
        assert_eq!(fixture.finish_write().unwrap(), 4 * BLOCK);

        fixture.write(4, 4, 2, Durability::Durable);
        fixture.write(8, 4, 3, Durability::NotDurable);
        fixture.drive.crash(Crash::Power);
        let durable = fixture.contents(4);
        assert!(durable.iter().all(|byte| *byte == 1), "a durable block is lost, seed {seed}");
        assert!(fixture.disk.next_done().is_none(), "a write ends although its process is dead");
        lost += fixture.drive.counts().lost;
        damaged += fixture.drive.counts().damaged;
    }

    assert!(lost > 100 && damaged > 20, "{lost} blocks lost, {damaged} damaged");
}

#[test]
fn blocks_that_are_not_durable_survive_a_process_crash_but_may_be_lost_with_the_power() {
    let (mut kept, mut lost) = (0, 0);
    for seed in 0..100 {
        let mut fixture = Fixture::new(seed, DiskProfile::default());
        fixture.write(0, 4, 1, Durability::NotDurable);
        fixture.finish_write().unwrap();
        fixture.drive.crash(Crash::Process);
        assert!(fixture.contents(4).iter().all(|byte| *byte == 1), "seed {seed}");

        fixture.drive.crash(Crash::Power);
        for block in fixture.contents(4).chunks(BLOCK) {
            if block[0] == 1 {
                kept += 1;
            } else {
                lost += 1;
            }
        }
    }

    assert!(kept > 100 && lost > 100, "{kept} blocks kept, {lost} lost");
}

#[test]
fn a_disk_that_fails_every_write_reports_an_error_or_a_short_write() {
    let (mut failed, mut short) = (0, 0);
    for seed in 0..50 {
        let profile = DiskProfile { fails: 1_000_000, ..DiskProfile::default() };
        let mut fixture = Fixture::new(seed, profile);
        fixture.write(0, 4, 1, Durability::Durable);
        match fixture.finish_write() {
            Ok(len) => {
                assert_eq!(len, 2 * BLOCK, "seed {seed}");
                short += 1;
            }
            Err(_) => failed += 1,
        }
    }

    assert!(failed > 10 && short > 3, "{failed} writes failed, {short} were short");
}

#[test]
fn a_segment_file_that_is_used_again_still_holds_what_was_in_it() {
    let mut fixture = Fixture::new(1, DiskProfile::default());
    fixture.write(0, 1, 1, Durability::Durable);
    fixture.finish_write().unwrap();

    let mut inner = fixture.drive.0.borrow_mut();
    inner.recycle(LogKind::Log, SegmentId(1));
    assert_eq!(inner.prepare(LogKind::Log, SegmentId(2)), fixture.file);
    drop(inner);
    assert_eq!(fixture.contents(1)[0], 1);
}
