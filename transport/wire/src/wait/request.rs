//! What a function waits for, as it tells its engine.

use xxhash_rust::xxh3::xxh3_128;

use crate::limits::{KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES};
use crate::{DecodeError, Reader, Writer};

/// The most conditions of one wait.
pub const CONDITIONS_MAX: usize = 16;

/// The request to wait until one of some conditions holds, or until a deadline.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Request<'a> {
    /// The conditions. If several hold, the first one counts.
    pub conditions: Vec<Until<'a>>,
    /// The deadline by the sequencer's clock, in ns since 1970.
    pub deadline_ns: Option<u64>,
    /// The length of time from which the function has made that deadline, in ns. `None`: it means a time.
    pub length_ns: Option<u64>,
}

/// The condition that an object has another value than the function has seen.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Until<'a> {
    /// The object's table, as the function names it.
    pub table: &'a str,
    /// The object's key.
    pub key: &'a [u8],
    /// The [`digest`] of the value that the function has seen.
    pub seen: u128,
}

/// The hash by which a wait compares values. `None`: there is no such object.
#[must_use]
pub fn digest(value: Option<&[u8]>) -> u128 {
    value.map_or(0, |value| xxh3_128(value) | 1)
}

impl<'a> Request<'a> {
    /// The encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);

        out.u32(u32::try_from(self.conditions.len()).unwrap_or(u32::MAX));
        for Until { table, key, seen } in &self.conditions {
            out.text(table).bytes(key).u128(*seen);
        }
        out.option(self.deadline_ns, |out, deadline_ns| {
            out.u64(deadline_ns);
        });
        // Without this part, earlier engines can read the encoding.
        if let Some(length_ns) = self.length_ns {
            out.u64(length_ns);
        }
        bytes
    }

    /// Parses an encoding.
    pub fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "request to wait");
        let mut conditions = Vec::new();
        for _ in 0..reader.count(CONDITIONS_MAX)? {
            let (table, key) = (reader.text(TABLE_NAME_MAX_BYTES)?, reader.bytes(KEY_MAX_BYTES)?);
            conditions.push(Until { table, key, seen: reader.u128()? });
        }

        let deadline_ns = reader.option(Reader::u64)?;
        let length_ns = (!reader.rest().is_empty()).then(|| reader.u64()).transpose()?;
        reader.finish()?;
        Ok(Self { conditions, deadline_ns, length_ns })
    }
}
