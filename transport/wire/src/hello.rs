//! The hello, with which a node introduces itself on a new lane. Each side sends it within its *greeting*,
//! the first bytes that it sends on the lane.

use crate::{DecodeError, Incarnation, NodeId, Reader, Writer};

/// What a node does.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[repr(u8)]
pub enum Role {
    /// Orders appends.
    Sequencer = 1,
    /// Stores the log and the state.
    Storage = 2,
    /// Runs functions.
    Engine = 3,
    /// Only reads. Benchmarks and checks have this role.
    Observer = 4,
}

impl Role {
    /// The role's name in commands and metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Sequencer => "sequencer",
            Self::Storage => "storage",
            Self::Engine => "engine",
            Self::Observer => "observer",
        }
    }
}

/// What a node says of itself on a new lane.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The cluster that the node belongs to. Nodes refuse lanes to other clusters.
    pub cluster: u128,
    /// The node's role.
    pub role: Role,
    /// The node's id.
    pub node: NodeId,
    /// The node's incarnation. For a sequencer, this is its epoch, or 0 while it is a standby.
    pub incarnation: Incarnation,
}

/// The version of the hello's own layout. The two nodes agree on the version of all other messages by their
/// greetings ([`version`](crate::version)).
pub const HELLO_VERSION: u32 = 2;

/// The first bytes of every hello.
const HELLO_MAGIC: u32 = 0x4846_4d4e;

impl Hello {
    /// The hello's bytes. The version follows the magic number, and must stay there in all later layouts.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        Writer(&mut bytes)
            .u32(HELLO_MAGIC)
            .u32(HELLO_VERSION)
            .u128(self.cluster)
            .u8(self.role as u8)
            .node(self.node)
            .u64(self.incarnation.0);
        bytes
    }

    /// Parses a hello. A wrong version is a [`DecodeError::Version`].
    pub fn parse(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "hello");
        let magic = reader.u32()?;
        if magic != HELLO_MAGIC {
            return Err(DecodeError::Value { what: "hello magic", value: u64::from(magic) });
        }

        let version = reader.u32()?;
        if version != HELLO_VERSION {
            return Err(DecodeError::Version { ours: HELLO_VERSION, theirs: version });
        }

        let cluster = reader.u128()?;
        let role = Role::try_from(reader.u8()?)?;
        let hello =
            Self { cluster, role, node: reader.node()?, incarnation: Incarnation(reader.u64()?) };
        reader.finish()?;
        Ok(hello)
    }
}

impl TryFrom<u8> for Role {
    type Error = DecodeError;

    fn try_from(value: u8) -> Result<Self, DecodeError> {
        Ok(match value {
            1 => Self::Sequencer,
            2 => Self::Storage,
            3 => Self::Engine,
            4 => Self::Observer,
            other => return Err(DecodeError::Value { what: "role", value: u64::from(other) }),
        })
    }
}
