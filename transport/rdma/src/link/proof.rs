//! The proof that a new link works. Each side writes its *first word* into the other's memory, then a pattern
//! that fills whole packets, and then sends [`ControlKind::Hello`].
//!
//! If the word arrives and the pattern does not, the path is too narrow for the adapters' packets.

use std::io;
use std::sync::Arc;

use halfmoon_transport::memory::{self, WORD};
use halfmoon_transport::{HeapMemory, RegionId, RemoteSpan, Source};

use super::{Link, Remote, Stage};
use crate::control::ControlKind;
use crate::message::End;
use crate::verbs::{Device, Reach, Registration};

const FIRST_WORD: [u8; WORD] = *b"halfmoon";

/// The size of the largest packet that there is. The pattern has the longest headers, too: it is one write
/// with an immediate.
const PATTERN_BYTES: usize = 4096;

/// The id under which the place of the proof is known, until the lane is up. No real region has this id.
pub(super) const REGION: RegionId = RegionId(0);

/// Makes the place for the peer's proof.
pub(super) fn register(device: &Arc<Device>) -> io::Result<Registration> {
    Registration::new(device, Arc::new(HeapMemory::new(WORD + PATTERN_BYTES)), Reach::Peer)
}

/// The place for this side's proof.
pub(super) const fn remote(end: &End) -> Remote {
    let len = (WORD + PATTERN_BYTES) as u64;
    // No write fits if the peer has named the end of the address space.
    let len = if end.word_address.checked_add(len).is_some() { len } else { 0 };
    Remote { address: end.word_address, len, rkey: end.word_key }
}

fn pattern() -> Vec<u8> {
    (1..=251).cycle().take(PATTERN_BYTES).collect()
}

impl Link {
    /// Sends the proof, unless that was done. The control messages with the addresses of regions were queued
    /// earlier, so they arrive before it.
    pub(crate) fn send_proof(&mut self) -> io::Result<()> {
        if self.stage != Stage::Connected {
            return Ok(());
        }
        self.stage = Stage::Proving;

        self.wants_report = true;
        self.write_proof(0, &FIRST_WORD)?;
        self.write_proof(WORD, &pattern())?;
        self.push_control(ControlKind::Hello);
        self.flush()
    }

    fn write_proof(&mut self, offset: usize, bytes: &[u8]) -> io::Result<()> {
        let to = RemoteSpan { region: REGION, offset: offset as u64 };
        self.push_write(to, Source::bytes(bytes), None, None).map_err(io::Error::other)?;
        self.flush()
    }

    /// Whether the peer's proof is in place. If it is missing when the peer's [`ControlKind::Hello`] has
    /// arrived, the peer or an adapter is broken.
    pub(crate) fn has_proof(&self) -> bool {
        self.has(0, &FIRST_WORD) && self.has(WORD, &pattern())
    }

    /// Whether a first word has arrived, in either direction, and the pattern after it has not.
    pub(crate) fn seems_narrow(&self) -> bool {
        let is_sending_pattern =
            self.batches.front().is_some_and(|batch| batch.bytes == PATTERN_BYTES);
        is_sending_pattern || self.has(0, &FIRST_WORD) && !self.has_proof()
    }

    fn has(&self, offset: usize, expected: &[u8]) -> bool {
        let Some(proof) = &self.proof else { return false };
        let mut found = vec![0; expected.len()];
        memory::copy_out(proof.memory().words(), offset as u64, &mut found).is_ok()
            && found == expected
    }
}
