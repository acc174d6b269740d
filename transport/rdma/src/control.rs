//! Control messages: short messages between the two ends of an RDMA lane.
//!
//! A control message is sent and received by the adapters, in order with the writes. When a control message
//! arrives, the bytes of all writes before it are in place. The RDMA specification promises this to the
//! receiver of a message, but not to a processor that only looks at memory. So each batch of writes ends with
//! a control message, or its last write carries an [`Immediate`], for which the same holds. Both also wake
//! the receiver.
//!
//! Every control message has three counters, whatever its kind. A write is *signalled* if its sender wants to
//! know when it is in place.
//!
//! ```text
//! byte  bytes  field
//! 0     4      kind
//! 4     4      control messages taken
//! 8     8      signalled writes posted
//! 16    8      signalled writes in place
//! 24    4      region
//! 28    4      rkey
//! 32    8      address, or the offset of a published word
//! 40    8      length, or a published word
//! ```

/// Bytes of a control message. A control message is so short that most adapters send it inline, within the
/// work request.
pub(crate) const CONTROL_BYTES: usize = 48;

/// What a control message says in addition to its counters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ControlKind {
    /// Nothing: the control message only carries its counters.
    Counters,
    /// The sender has written its first word before this control message. So the lane works in this
    /// direction.
    Hello,
    /// Where a region of the sender is, and the key that is needed to write there.
    Exposed { region: u32, rkey: u32, address: u64, len: u64 },
    /// Asks the peer to stop writing to a region.
    Withdrawn { region: u32 },
    /// The answer to `Withdrawn`: all writes of the sender to the region came before this control message.
    Left { region: u32 },
    /// Asks where a region is.
    AskRegion { region: u32 },
    /// The sender was asked to write outside a region of the receiver. It does not do so, and the receiver
    /// ends the lane, as it would after such a write.
    OutOfBounds { region: u32 },
    /// The receiver stores this word in its region. Later immediates add to the word.
    Published { region: u32, offset: u64, word: u64 },
}

/// What the last write of a batch says in place of a control message. It takes a slot at the receiver, as a
/// control message does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Immediate {
    /// By how much [`ControlMessage::taken`] has grown.
    pub(crate) taken: u8,
    /// By how much the word has grown that was published last.
    pub(crate) growth: u32,
}

impl Immediate {
    /// The growth has 24 bits. That is four laps of a usual ring.
    pub(crate) const GROWTH_MAX: u32 = (1 << 24) - 1;

    pub(crate) const fn encode(self) -> u32 {
        self.growth << 8 | self.taken as u32
    }

    pub(crate) const fn parse(value: u32) -> Self {
        Self { taken: value as u8, growth: value >> 8 }
    }
}

/// A control message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ControlMessage {
    pub(crate) kind: ControlKind,
    /// How many control messages the sender has taken on this lane, modulo 2^32. For each of them, the
    /// receiver may send another one.
    pub(crate) taken: u32,
    /// How many signalled writes the sender has posted on this lane before this control message.
    pub(crate) signalled: u64,
    /// How many signalled writes of the receiver are in place, as far as the sender knows.
    pub(crate) placed: u64,
}

impl ControlMessage {
    pub(crate) fn encode(self) -> [u8; CONTROL_BYTES] {
        // Fields that a kind does not have are zero.
        let (number, region, rkey, address, len) = match self.kind {
            ControlKind::Counters => (0, 0, 0, 0, 0),
            ControlKind::Hello => (1, 0, 0, 0, 0),
            ControlKind::Exposed { region, rkey, address, len } => (2, region, rkey, address, len),
            ControlKind::Withdrawn { region } => (3, region, 0, 0, 0),
            ControlKind::Left { region } => (4, region, 0, 0, 0),
            ControlKind::AskRegion { region } => (5, region, 0, 0, 0),
            ControlKind::OutOfBounds { region } => (6, region, 0, 0, 0),
            ControlKind::Published { region, offset, word } => (7, region, 0, offset, word),
        };

        let mut bytes = [0; CONTROL_BYTES];
        bytes[..4].copy_from_slice(&u32::to_le_bytes(number));
        bytes[4..8].copy_from_slice(&self.taken.to_le_bytes());
        bytes[8..16].copy_from_slice(&self.signalled.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.placed.to_le_bytes());
        bytes[24..28].copy_from_slice(&u32::to_le_bytes(region));
        bytes[28..32].copy_from_slice(&u32::to_le_bytes(rkey));
        bytes[32..40].copy_from_slice(&u64::to_le_bytes(address));
        bytes[40..].copy_from_slice(&u64::to_le_bytes(len));

        bytes
    }

    /// Parses a control message. `None`: the bytes are not one.
    pub(crate) fn parse(bytes: &[u8; CONTROL_BYTES]) -> Option<Self> {
        let (number, rest) = bytes.split_first_chunk()?;
        let (taken, rest) = rest.split_first_chunk()?;
        let (signalled, rest) = rest.split_first_chunk()?;
        let (placed, rest) = rest.split_first_chunk()?;
        let (region, rest) = rest.split_first_chunk()?;
        let (rkey, rest) = rest.split_first_chunk()?;
        let (address, rest) = rest.split_first_chunk()?;
        let (len, _) = rest.split_first_chunk()?;
        let (region, rkey) = (u32::from_le_bytes(*region), u32::from_le_bytes(*rkey));
        let (address, len) = (u64::from_le_bytes(*address), u64::from_le_bytes(*len));
        let kind = match u32::from_le_bytes(*number) {
            0 => ControlKind::Counters,
            1 => ControlKind::Hello,
            2 => ControlKind::Exposed { region, rkey, address, len },
            3 => ControlKind::Withdrawn { region },
            4 => ControlKind::Left { region },
            5 => ControlKind::AskRegion { region },
            6 => ControlKind::OutOfBounds { region },
            7 => ControlKind::Published { region, offset: address, word: len },
            _ => return None,
        };

        Some(Self {
            kind,
            taken: u32::from_le_bytes(*taken),
            signalled: u64::from_le_bytes(*signalled),
            placed: u64::from_le_bytes(*placed),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_messages_are_parsed_as_they_were_encoded_and_other_bytes_are_refused() {
        for kind in [
            ControlKind::Counters,
            ControlKind::Hello,
            ControlKind::Exposed { region: 7, rkey: 8, address: 1 << 40, len: 9 },
            ControlKind::Withdrawn { region: 7 },
            ControlKind::Left { region: 7 },
            ControlKind::AskRegion { region: 7 },
            ControlKind::OutOfBounds { region: 7 },
            ControlKind::Published { region: 7, offset: 8, word: 1 << 50 },
        ] {
            let control = ControlMessage { kind, taken: 3, signalled: 1 << 35, placed: 1 << 36 };
            assert_eq!(ControlMessage::parse(&control.encode()), Some(control));
        }
        assert_eq!(ControlMessage::parse(&[9; CONTROL_BYTES]), None);
    }
}
