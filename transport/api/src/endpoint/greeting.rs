//! The greeting: what the two sides of a lane say to each other first.
//!
//! ```text
//! offset  bytes
//! 0       4      magic "HMLN"
//! 4       2      oldest version that the sender speaks
//! 6       2      length of the hello
//! 8       4      inbound region of the sender
//! 12      3      number of the ring in that region, among the rings of the sender
//! 15      1      how many versions the sender speaks that are newer than its oldest
//! 16      8      size of the ring in bytes
//! 24      …      hello
//! …       4      CRC32C of all bytes before
//! ```
//!
//! The lane uses the newest version that both sides speak.
//!
//! A greeting has the layout of the oldest version that its sender speaks. The magic and the versions keep
//! their places in all later layouts.

use halfmoon_wire::Versions;

use crate::contract::{DownReason, RegionId};
use crate::mailbox;

/// The longest hello of a role, in bytes.
pub const MAX_HELLO_BYTES: usize = 4 << 10;

const MAGIC: [u8; 4] = *b"HMLN";

/// The bytes before the hello.
const FIXED_BYTES: usize = 24;
const CRC_BYTES: usize = 4;

/// The offset of the byte that counts the newer versions.
const NEWER_AT: usize = 15;

/// How many bits the number of a ring has.
const RING_BITS: u32 = 24;

/// A greeting that has passed its checks.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Greeting<'a> {
    /// The newest version that both sides speak.
    pub(crate) version: u16,
    /// The inbound region of the peer.
    pub(crate) region: RegionId,
    /// The id of the ring in that region ([`make_ring_id`]).
    pub(crate) ring_id: u32,
    pub(crate) ring_bytes: usize,
    pub(crate) hello: &'a [u8],
}

/// Returns the id of a ring, which all entries of the ring repeat. Its low three bytes are the ring's
/// number among the rings of this node. Its high byte says how many newer versions the node speaks.
pub(crate) fn make_ring_id(number: u32, versions: Versions) -> u32 {
    let number = number % (1 << RING_BITS);
    u32::from(versions.newer()) << RING_BITS | number
}

/// Encodes a greeting. `ring_id` comes from [`make_ring_id`].
pub(crate) fn encode(
    versions: Versions,
    region: RegionId,
    ring_id: u32,
    ring_bytes: usize,
    hello: &[u8],
) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(FIXED_BYTES + hello.len() + CRC_BYTES);
    bytes.extend(MAGIC);
    bytes.extend(versions.oldest().to_le_bytes());
    // The endpoint accepts no hello that is longer than MAX_HELLO_BYTES.
    bytes.extend(u16::try_from(hello.len()).unwrap_or(u16::MAX).to_le_bytes());
    bytes.extend(region.0.to_le_bytes());
    bytes.extend(ring_id.to_le_bytes());
    bytes.extend((ring_bytes as u64).to_le_bytes());
    bytes.extend(hello);
    bytes.extend(halfmoon_wire::crc32c(&bytes).to_le_bytes());
    bytes
}

/// Parses the greeting of a peer. This side speaks the versions `ours`.
pub(crate) fn parse(bytes: &[u8], ours: Versions) -> Result<Greeting<'_>, DownReason> {
    let rest = bytes.strip_prefix(&MAGIC).ok_or(DownReason::NotHalfmoon)?;
    let (oldest, _) = rest.split_first_chunk().ok_or(DownReason::NotHalfmoon)?;
    let newer = bytes.get(NEWER_AT).copied().unwrap_or(0);
    let theirs = Versions::from(u16::from_le_bytes(*oldest), newer);
    let version = ours.common(theirs).ok_or(DownReason::WrongVersion { ours, theirs })?;
    parse_fields(bytes, version).ok_or(DownReason::Corrupt)
}

/// Parses a greeting whose versions were compared. `None` if it is damaged.
fn parse_fields(bytes: &[u8], version: u16) -> Option<Greeting<'_>> {
    let (body, crc) = bytes.split_last_chunk()?;
    if u32::from_le_bytes(*crc) != halfmoon_wire::crc32c(body) {
        return None;
    }

    let (_, rest) = body.split_at_checked(6)?;
    let (len, rest) = rest.split_first_chunk()?;
    let (region, rest) = rest.split_first_chunk()?;
    let (ring_id, rest) = rest.split_first_chunk()?;
    let (ring_bytes, hello) = rest.split_first_chunk()?;
    let ring_bytes = usize::try_from(u64::from_le_bytes(*ring_bytes)).ok()?;

    let is_valid = mailbox::is_ring_size(ring_bytes)
        && hello.len() == usize::from(u16::from_le_bytes(*len))
        && hello.len() <= MAX_HELLO_BYTES;
    is_valid.then(|| Greeting {
        version,
        region: RegionId(u32::from_le_bytes(*region)),
        ring_id: u32::from_le_bytes(*ring_id),
        ring_bytes,
        hello,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// The versions of a node that speaks version 3 only.
    const OLD: Versions = Versions::from(3, 0);

    /// The versions of a node that speaks versions 3 and 4.
    const NEW: Versions = Versions::from(3, 1);

    fn greeting(versions: Versions) -> Vec<u8> {
        encode(versions, RegionId(7), make_ring_id(5, versions), 8192, b"engine 1")
    }

    #[test]
    fn a_parsed_greeting_has_the_newest_version_that_both_sides_speak() {
        for (theirs, ours, version) in [(OLD, OLD, 3), (OLD, NEW, 3), (NEW, OLD, 3), (NEW, NEW, 4)]
        {
            let (bytes, ring_id) = (greeting(theirs), make_ring_id(5, theirs));
            let (region, ring_bytes, hello) = (RegionId(7), 8192, &b"engine 1"[..]);
            let expected = Greeting { version, region, ring_id, ring_bytes, hello };
            assert_eq!(parse(&bytes, ours), Ok(expected));
        }
    }

    #[test]
    fn the_magic_and_the_versions_keep_their_places() {
        let fixed = [72, 77, 76, 78, 3, 0, 8, 0, 7, 0, 0, 0, 5, 0, 0, 0, 0, 32, 0, 0, 0, 0, 0, 0];
        assert_eq!(greeting(OLD)[..FIXED_BYTES], fixed);
        let newer = greeting(NEW);
        assert_eq!(newer[..NEWER_AT], fixed[..NEWER_AT]);
        assert_eq!(newer[NEWER_AT], 1);
    }

    #[test]
    fn a_greeting_of_another_version_and_garbage_are_refused_for_different_reasons() {
        let mut bytes = greeting(NEW);
        bytes[4] = 9;
        let wrong = DownReason::WrongVersion { ours: NEW, theirs: Versions::from(9, 1) };
        assert_eq!(parse(&bytes, NEW), Err(wrong));
        assert_eq!(parse(b"GET / HTTP/1.1", NEW), Err(DownReason::NotHalfmoon));
        assert_eq!(parse(b"HMLN", NEW), Err(DownReason::NotHalfmoon));
    }

    proptest! {
        #[test]
        fn a_greeting_with_a_changed_byte_is_corrupt(at in 6usize..36, flip in 1u8..=255) {
            let mut bytes = greeting(NEW);
            bytes[at] ^= flip;
            prop_assert_eq!(parse(&bytes, NEW), Err(DownReason::Corrupt));
        }
    }

    #[test]
    fn greetings_survive_fuzzing() {
        let repair = |case: &mut halfmoon_fuzz::Case| {
            if let Some((body, crc)) = case[0].split_last_chunk_mut() {
                *crc = halfmoon_wire::crc32c(body).to_le_bytes();
            }
        };
        let fuzzer = halfmoon_fuzz::Fuzzer::new("greetings", vec![vec![greeting(NEW)]]);
        halfmoon_fuzz::Fuzzer { repair, ..fuzzer }.run(|case| {
            let parsed = parse(&case[0], NEW).map_err(|reason| reason.to_string());
            parsed.is_ok_and(|Greeting { region, ring_id, ring_bytes, hello, .. }| {
                let again = encode(NEW, region, ring_id, ring_bytes, hello);
                let end = again.len() - CRC_BYTES;
                assert_eq!(again[6..end], case[0][6..end]);
                true
            })
        });
    }
}
