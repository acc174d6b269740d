//! The messages by which two peers decide whether a lane uses RDMA. They send them over the lane's TCP
//! connection, before the lane carries writes. A later *trial*, which checks whether RDMA works by now, uses
//! the same messages.
//!
//! 1. The side that dialled tells the other where its end of the RDMA connection is. The other side
//!    connects, and answers with its own end.
//! 2. The side that dialled connects, too. It writes its *first word* into the other's memory over RDMA, then
//!    full packets, and then sends a control message. When that control message has arrived, the other side
//!    does the same. So no packet goes to an end that is not connected, which would drop it.
//! 3. The side that was dialled reports when the word and the control message of the other side have arrived.
//! 4. The side that dialled decides, once it has that report, and has itself received the other side's word
//!    and control message.
//!
//! So the two ends always agree.

use std::net::IpAddr;

use halfmoon_transport::NoRdma;

/// The bit of a partition's key that makes a port a full member, and not a limited one.
pub(crate) const FULL_MEMBER: u16 = 0x8000;

/// The network of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fabric {
    Roce,
    InfiniBand {
        /// The port's address in its subnet.
        lid: u16,
        /// The key of its partition.
        pkey: u16,
        needs_global_header: bool,
    },
}

impl Fabric {
    /// Whether packets have to carry the GIDs of both ends.
    pub(crate) const fn needs_global_header(self) -> bool {
        matches!(self, Self::Roce | Self::InfiniBand { needs_global_header: true, .. })
    }
}

/// One end of an RDMA connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct End {
    /// The address of the adapter, in the form that adapters use: see [`gid_of`].
    pub(crate) gid: [u8; 16],
    pub(crate) queue_pair: u32,
    /// Number of the first packet that this end sends.
    pub(crate) first_packet: u32,
    /// The size of the largest packet, as a number from 1 (256 bytes) to 5 (4096 bytes).
    pub(crate) mtu: u8,
    /// Where the other side writes its first word.
    pub(crate) word_address: u64,
    /// The key that the other side needs to write there.
    pub(crate) word_key: u32,
    pub(crate) fabric: Fabric,
}

impl End {
    /// Checks that this end may connect to `other`. `peer` is the other address of the TCP connection.
    pub(crate) fn check_peer(&self, other: &Self, peer: IpAddr) -> Result<(), NoRdma> {
        match (self.fabric, other.fabric) {
            (Fabric::Roce, Fabric::Roce) if other.gid == gid_of(peer) => Ok(()),
            // This side would write to a third machine.
            (Fabric::Roce, Fabric::Roce) => Err(NoRdma::PeerElsewhere),
            (Fabric::InfiniBand { pkey: ours, .. }, Fabric::InfiniBand { pkey: theirs, .. }) => {
                let is_same_subnet = self.gid[..8] == other.gid[..8];
                let may_talk =
                    (ours ^ theirs) & !FULL_MEMBER == 0 && (ours | theirs) & FULL_MEMBER != 0;
                if is_same_subnet && may_talk { Ok(()) } else { Err(NoRdma::OtherFabric) }
            }
            (Fabric::Roce | Fabric::InfiniBand { .. }, _) => Err(NoRdma::OtherFabric),
        }
    }
}

/// A message of a negotiation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Message {
    /// Where the sender's end is.
    End(End),
    /// The sender cannot use RDMA for this lane. On a lane that uses RDMA, its link has failed.
    Refused,
    /// The sender's link has failed because memory cannot be locked. This only follows the `Refused` on a
    /// lane that uses RDMA.
    NoMemory,
    /// The sender takes part in another trial, or pauses after a successful one.
    Busy,
    /// The receiver's word and control message have arrived at the sender.
    Arrived,
    /// The decision of the side that dialled.
    Decided(Decision),
}

/// Which transport a lane uses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Decision {
    Rdma,
    Tcp,
}

impl Message {
    pub(crate) fn encode(self) -> Vec<u8> {
        match self {
            Self::End(end) => {
                let mut bytes = vec![b'E', end.mtu];
                bytes.extend_from_slice(&end.gid);
                bytes.extend_from_slice(&end.queue_pair.to_le_bytes());
                bytes.extend_from_slice(&end.first_packet.to_le_bytes());
                bytes.extend_from_slice(&end.word_address.to_le_bytes());
                bytes.extend_from_slice(&end.word_key.to_le_bytes());
                if let Fabric::InfiniBand { lid, pkey, needs_global_header } = end.fabric {
                    bytes.extend_from_slice(&lid.to_le_bytes());
                    bytes.extend_from_slice(&pkey.to_le_bytes());
                    bytes.push(u8::from(needs_global_header));
                }
                bytes
            }
            Self::Refused => vec![b'R'],
            Self::NoMemory => vec![b'M'],
            Self::Busy => vec![b'L'],
            Self::Arrived => vec![b'A'],
            Self::Decided(Decision::Rdma) => vec![b'D', 1],
            Self::Decided(Decision::Tcp) => vec![b'D', 0],
        }
    }

    /// Parses a message. `None`: the bytes are not one.
    pub(crate) fn parse(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [b'E', mtu, rest @ ..] => {
                let (gid, rest) = rest.split_first_chunk()?;
                let (queue_pair, rest) = rest.split_first_chunk()?;
                let (first_packet, rest) = rest.split_first_chunk()?;
                let (word_address, rest) = rest.split_first_chunk()?;
                let (word_key, rest) = rest.split_first_chunk()?;
                let fabric = match *rest {
                    [] => Fabric::Roce,
                    [lid_0, lid_1, pkey_0, pkey_1, global @ (0 | 1)] => Fabric::InfiniBand {
                        lid: u16::from_le_bytes([lid_0, lid_1]),
                        pkey: u16::from_le_bytes([pkey_0, pkey_1]),
                        needs_global_header: global == 1,
                    },
                    _ => return None,
                };
                (1..=5).contains(mtu).then_some(Self::End(End {
                    gid: *gid,
                    queue_pair: u32::from_le_bytes(*queue_pair),
                    first_packet: u32::from_le_bytes(*first_packet),
                    mtu: *mtu,
                    word_address: u64::from_le_bytes(*word_address),
                    word_key: u32::from_le_bytes(*word_key),
                    fabric,
                }))
            }
            [b'R'] => Some(Self::Refused),
            [b'M'] => Some(Self::NoMemory),
            [b'L'] => Some(Self::Busy),
            [b'A'] => Some(Self::Arrived),
            [b'D', 1] => Some(Self::Decided(Decision::Rdma)),
            [b'D', 0] => Some(Self::Decided(Decision::Tcp)),
            _ => None,
        }
    }
}

/// An IP address in the form that adapters on Ethernet use (RoCE v2): as an IPv6 address.
pub(crate) fn gid_of(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_parsed_as_they_were_encoded_and_other_bytes_are_refused() {
        let end = End {
            gid: gid_of([10, 9, 0, 1].into()),
            queue_pair: 17,
            first_packet: 99,
            mtu: 3,
            word_address: 1 << 40,
            word_key: 5,
            fabric: Fabric::Roce,
        };
        let fabric = Fabric::InfiniBand { lid: 300, pkey: 0x8001, needs_global_header: true };

        for message in [
            Message::End(end),
            Message::End(End { fabric, ..end }),
            Message::Refused,
            Message::NoMemory,
            Message::Busy,
            Message::Arrived,
            Message::Decided(Decision::Rdma),
            Message::Decided(Decision::Tcp),
        ] {
            let bytes = message.encode();
            assert_eq!(Message::parse(&bytes), Some(message));
            assert_eq!(Message::parse(&bytes[..bytes.len() - 1]), None, "the last byte is missing");
        }

        let mut wrong_mtu = Message::End(end).encode();
        wrong_mtu[1] = 6;
        assert_eq!(Message::parse(&wrong_mtu), None);
        assert_eq!(Message::parse(&[b'D', 2]), None, "a decision is 0 or 1");
    }
}
