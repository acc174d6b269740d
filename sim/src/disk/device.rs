//! The files of a simulated disk, block by block, and the reads and writes that are under way.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use halfmoon_reactor::AlignedBuffer;
use halfmoon_storage::DiskDone;

use super::{Crash, DiskCounts};
use crate::random::Random;

/// The size of a block. Usually, a block is written or lost as a whole.
pub(super) const BLOCK: usize = 4096;
/// The size of a sector. A block may tear between its sectors.
const SECTOR: usize = 512;

type Block = Box<[u8]>;

/// A file: its blocks by number. A block that was never written is zero.
#[derive(Clone, Default)]
pub(crate) struct File {
    blocks: BTreeMap<u64, Block>,
    /// The earlier contents of blocks that are written and not durable yet.
    unsynced: BTreeMap<u64, Option<Block>>,
}

/// The files of a disk, and the operations on them.
#[derive(Default)]
pub(crate) struct Device {
    pub(super) files: Vec<File>,
    pub(super) under_way: Vec<Op>,
    /// Completed operations that the node's process has not taken yet.
    pub(super) done: VecDeque<DiskDone>,
}

/// A read or write that is under way.
pub(crate) struct Op {
    pub(super) ready_at: u64,
    /// Operations are numbered in the order in which they were started.
    pub(super) serial: u64,
    pub(super) token: u64,
    pub(super) effect: Effect,
    pub(super) buffer: AlignedBuffer,
}

/// What an operation does.
pub(crate) enum Effect {
    Write { file: usize, offset: u64, len: usize, durable: bool },
    Read { file: usize, offset: u64, len: usize },
}

/// What becomes of one block of a write that is under way when its node dies.
enum Fate {
    /// The block has its old content.
    Old,
    /// The block has its new content.
    New,
    /// Some sectors of the block are new, and the others old.
    Torn,
    /// One bit of the new content is wrong.
    Flipped,
    /// The new content is in the place of another block.
    Elsewhere,
}

/// One block of a write that is under way when its node dies.
struct BlockWrite<'a> {
    number: u64,
    bytes: &'a [u8],
    durable: bool,
    /// The block that is overwritten if the write lands in the wrong place.
    elsewhere: u64,
}

impl Fate {
    /// Draws the fate of a block. Only a loss of power damages blocks.
    fn draw(crash: Crash, random: &mut Random) -> Self {
        let loses_power = crash == Crash::Power;
        match random.below(20) {
            0..8 => Self::Old,
            17 if loses_power => Self::Torn,
            18 if loses_power => Self::Flipped,
            19 if loses_power => Self::Elsewhere,
            _ => Self::New,
        }
    }
}

impl File {
    /// Reads the first `size` bytes into `out`. Blocks that were never written read as zero.
    pub(super) fn read_whole(&self, size: usize, out: &mut Vec<u8>) {
        out.clear();
        out.resize(size, 0);
        for (number, block) in &self.blocks {
            let at = usize::try_from(*number).unwrap_or(usize::MAX).saturating_mul(BLOCK);
            if let Some(place) = out.get_mut(at..at.saturating_add(BLOCK)) {
                place.copy_from_slice(block);
            }
        }
    }

    /// Makes everything durable that was written.
    pub(super) fn sync(&mut self) {
        self.unsynced.clear();
    }

    /// Writes a block. If the write is not durable, the old content is kept, because a loss of power may
    /// bring it back.
    fn put(&mut self, number: u64, bytes: &[u8], durable: bool) {
        if durable {
            self.unsynced.remove(&number);
        } else if !self.unsynced.contains_key(&number) {
            self.unsynced.insert(number, self.blocks.get(&number).cloned());
        }
        match self.blocks.get_mut(&number) {
            Some(block) => block.copy_from_slice(bytes),
            None => drop(self.blocks.insert(number, bytes.into())),
        }
    }

    pub(super) fn read(&self, offset: u64, out: &mut [u8]) {
        for (number, place) in (offset / BLOCK as u64..).zip(out.chunks_mut(BLOCK)) {
            match self.blocks.get(&number) {
                Some(block) => place.copy_from_slice(&block[..place.len()]),
                None => place.fill(0),
            }
        }
    }

    /// Writes one block of an interrupted write, as its fate says.
    fn crash_write(
        &mut self,
        write: &BlockWrite<'_>,
        fate: Fate,
        random: &mut Random,
        counts: &mut DiskCounts,
    ) {
        let BlockWrite { number, bytes, durable, elsewhere } = *write;
        match fate {
            Fate::Old => counts.lost += 1,
            Fate::New => self.put(number, bytes, durable),
            Fate::Torn => {
                counts.damaged += 1;
                let mut mixed = vec![0; BLOCK];
                self.read(number * BLOCK as u64, &mut mixed);
                for (old, new) in mixed.chunks_mut(SECTOR).zip(bytes.chunks(SECTOR)) {
                    if random.chance(500_000) {
                        old.copy_from_slice(new);
                    }
                }
                self.put(number, &mixed, durable);
            }
            Fate::Flipped => {
                counts.damaged += 1;
                let mut flipped = bytes.to_vec();
                flipped[random.index(BLOCK)] ^= 1 << random.below(8);
                self.put(number, &flipped, durable);
            }
            Fate::Elsewhere => {
                counts.damaged += 1;
                self.put(elsewhere, bytes, durable);
            }
        }
    }

    /// Handles a loss of power. Each block that is not durable yet may get its earlier content back.
    fn lose_power(&mut self, random: &mut Random, counts: &mut DiskCounts) {
        for (number, old) in std::mem::take(&mut self.unsynced) {
            if random.chance(500_000) {
                counts.lost += 1;
                match old {
                    Some(old) => drop(self.blocks.insert(number, old)),
                    None => drop(self.blocks.remove(&number)),
                }
            }
        }
    }
}

impl Device {
    /// Takes out the operation that is due first, if its time has come.
    pub(super) fn next_ready(&mut self, now: u64) -> Option<Op> {
        let ready = self.under_way.iter().enumerate().filter(|(_, op)| op.ready_at <= now);
        let (index, _) = ready.min_by_key(|(_, op)| (op.ready_at, op.serial))?;
        Some(self.under_way.swap_remove(index))
    }

    /// Carries out an operation. A write that fails is short, or has written any of its blocks.
    pub(super) fn finish(&mut self, op: Op, fails: bool, random: &mut Random) -> DiskDone {
        let Op { token, effect, mut buffer, .. } = op;
        let result = match effect {
            Effect::Write { file, offset, len, durable } => {
                let is_short = fails && random.chance(300_000);
                let written = if is_short { len / 2 / BLOCK * BLOCK } else { len };
                let blocks = buffer.bytes()[..written].chunks(BLOCK);
                for (number, block) in (offset / BLOCK as u64..).zip(blocks) {
                    if !fails || is_short || random.chance(500_000) {
                        self.files[file].put(number, block, durable);
                    }
                }
                if fails && !is_short { Err(io::ErrorKind::Other.into()) } else { Ok(written) }
            }
            Effect::Read { file, offset, len } => {
                self.files[file].read(offset, &mut buffer.bytes_mut()[..len]);
                Ok(len)
            }
        };

        DiskDone { token, result, buffer }
    }

    /// Ends the node's process. Writes that are under way may reach the disk in part. Without a loss of
    /// power, the device goes on with what it was given, so blocks are whole and in their place.
    pub(super) fn crash(&mut self, crash: Crash, random: &mut Random, counts: &mut DiskCounts) {
        self.done.clear();
        let mut under_way = std::mem::take(&mut self.under_way);
        under_way.sort_by_key(|op| op.serial);
        for op in under_way {
            let Effect::Write { file, offset, len, durable } = op.effect else { continue };
            // All of the blocks are written, or none, or some.
            let extent = random.below(4);
            let first = offset / BLOCK as u64;
            let count = (len / BLOCK) as u64;
            for (number, block) in (first..).zip(op.buffer.bytes()[..len].chunks(BLOCK)) {
                let fate = match extent {
                    0 => Fate::Old,
                    1 => Fate::New,
                    _ => Fate::draw(crash, random),
                };
                let write = BlockWrite {
                    number,
                    bytes: block,
                    durable: durable && crash == Crash::Power,
                    elsewhere: first + random.below(count.max(1)),
                };
                self.files[file].crash_write(&write, fate, random, counts);
            }
        }

        if crash == Crash::Power {
            for file in &mut self.files {
                file.lose_power(random, counts);
            }
        }
    }
}
