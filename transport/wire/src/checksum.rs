//! CRC32C, the checksum of records, batches, messages and files.

use crc_fast::{CrcAlgorithm, Digest};

/// The library has a quick way for up to this many bytes. Its other way begins with a long preparation.
const PIECE_BYTES: usize = 256;
/// From this many bytes on, that preparation pays.
const LONG_BYTES: usize = 4 * PIECE_BYTES;

/// Computes the CRC32C of bytes that come in several parts.
#[derive(Debug)]
pub struct Crc32c(Digest);

impl Default for Crc32c {
    #[inline]
    fn default() -> Self {
        Self(Digest::new(CrcAlgorithm::Crc32Iscsi))
    }
}

impl Crc32c {
    /// Adds the next part.
    #[inline]
    pub fn add(&mut self, part: &[u8]) -> &mut Self {
        match part.len() {
            ..LONG_BYTES => part.chunks(PIECE_BYTES).for_each(|piece| self.0.update(piece)),
            LONG_BYTES.. => self.0.update(part),
        }
        self
    }

    /// The checksum of all parts so far.
    #[inline]
    #[must_use]
    #[expect(clippy::cast_possible_truncation, reason = "this checksum has 32 bits")]
    pub fn value(&self) -> u32 {
        self.0.finalize() as u32
    }
}

/// Computes the CRC32C of `bytes`.
#[must_use]
pub fn crc32c(bytes: &[u8]) -> u32 {
    match bytes.len() {
        ..=PIECE_BYTES => crc_fast::crc32_iscsi(bytes),
        _ => Crc32c::default().add(bytes).value(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the checksum by its definition, one bit at a time.
    fn bit_by_bit(bytes: &[u8]) -> u32 {
        const POLYNOMIAL: u32 = 0x82f6_3b78;
        let shift = |crc: u32, _| (crc >> 1) ^ if crc & 1 == 1 { POLYNOMIAL } else { 0 };
        !bytes.iter().fold(u32::MAX, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
    }

    #[test]
    fn the_checksum_is_that_of_the_standard() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    /// The library takes other paths for other lengths and alignments.
    #[test]
    fn the_checksum_does_not_depend_on_alignment_or_on_how_the_bytes_are_split() {
        let all: Vec<u8> = (0..=250).cycle().take(70_000).collect();
        for len in (0..1100).chain([4095, 4096, 45_056, 65_537]) {
            let bytes = &all[len % 67..][..len];
            let (head, rest) = bytes.split_at(len.min(len % 23));

            let expected = bit_by_bit(bytes);
            assert_eq!(crc32c(bytes), expected, "{len} bytes");
            assert_eq!(Crc32c::default().add(head).add(rest).value(), expected, "{len} bytes");
        }
    }
}
