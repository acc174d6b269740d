//! The *terms* of a root. A callee gets the same from its caller, in memory. A child is a root of its own, so
//! it needs them in its Init.

use crate::{DecodeError, Reader, SeqNum, Writer};

/// What its parent or a person has decided about a root. The limits are for each of its side effects that has
/// none, and 0 stands for no limit.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Terms {
    /// What a cancel means for the root.
    pub role: Role,
    /// How often a side effect may be sent.
    pub max_attempts: u32,
    /// For how long after its first try it may be sent again, in ms.
    pub retry_for_ms: u64,
    /// How long one try may take, in ms.
    pub timeout_ms: u64,
    /// The version that a person has chosen at this position may give other inputs to the calls that it
    /// replays. 0: no version may.
    pub inputs_accepted_at: SeqNum,
}

/// What a cancel means for a root.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[repr(u8)]
pub enum Role {
    /// Anybody may cancel the root.
    #[default]
    Work = 0,
    /// The root is an undo call, or a part of one. A person can cancel it only by force.
    Undo = 1,
    /// Its parent was cancelled before it has started the root. So the root ends without running.
    Cancelled = 2,
}

impl Terms {
    pub(super) fn encode(&self, out: &mut Writer<'_>) {
        out.u8(self.role as u8).u32(self.max_attempts).u64(self.retry_for_ms).u64(self.timeout_ms);
        out.seq(self.inputs_accepted_at);
    }

    /// Parses terms. The default ones have no encoding.
    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let terms = Self {
            role: match reader.u8()? {
                0 => Role::Work,
                1 => Role::Undo,
                2 => Role::Cancelled,
                other => return Err(reader.invalid_value(other.into())),
            },
            max_attempts: reader.u32()?,
            retry_for_ms: reader.u64()?,
            timeout_ms: reader.u64()?,
            inputs_accepted_at: reader.seq()?,
        };
        if terms == Self::default() { Err(reader.invalid_value(0)) } else { Ok(terms) }
    }
}
