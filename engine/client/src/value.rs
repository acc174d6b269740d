//! Values on their way to and from the state store.

use std::any::Any;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use halfmoon_transport::memory::{append_out, crc32c};
use halfmoon_transport::{Memory, RegionId};
use halfmoon_wire::payload::Stored;
use halfmoon_wire::{Landing, SeqNum, WriteRank};

use crate::StateError;

/// A value to be put.
#[derive(Clone)]
pub enum NewValue {
    /// Bytes in this process's memory.
    Bytes(Rc<[u8]>),
    /// Bytes in this process's memory, held in a shared container of any type.
    Shared(Rc<dyn AsRef<[u8]>>),
    /// A range of memory from which a long value is sent without a copy. The bytes should not change until
    /// all clones of `hold` are dropped. If they do, no node stores the new bytes.
    Memory {
        /// The memory.
        memory: Arc<dyn Memory>,
        /// The offset of the first byte.
        offset: u64,
        /// The length in bytes.
        len: u32,
        /// The CRC32C of the original bytes ([`halfmoon_transport::memory::crc32c`]).
        crc: u32,
        /// The client keeps clones of this for as long as it may read the range.
        hold: Rc<dyn Any>,
    },
}

/// Memory that is lent for a large value to land in. Nodes may write there until all clones of `hold` are
/// dropped, even after the read for which it was lent has ended.
#[derive(Clone)]
pub struct LentMemory {
    /// The region under which [`crate::Driver::expose`] made the memory known to peers.
    pub region: RegionId,
    /// The memory that is known under that region.
    pub memory: Arc<dyn Memory>,
    /// The offset of the first byte.
    pub offset: u64,
    /// The length in bytes.
    pub capacity: u32,
    /// The client keeps clones of this for as long as a node may write there.
    pub hold: Rc<dyn Any>,
}

/// A value that was read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// A short value.
    Bytes(Vec<u8>),
    /// A value in the memory that was lent.
    Landed {
        /// The length in bytes.
        len: u32,
    },
}

/// A cell of a table.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cell {
    /// The place of the last write in the order of all writes to the cell.
    pub rank: WriteRank,
    /// The value; `None` if it was deleted.
    pub value: Option<Value>,
}

/// The value of an object where the log begins.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Base {
    /// The position of the record that wrote the value.
    pub seq: SeqNum,
    /// The value; `None` if it was deleted.
    pub value: Option<Value>,
}

/// The answer to a request for the base of an object.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BaseAnswer {
    /// The object was never written.
    Absent,
    /// The object had this value.
    Present(Base),
    /// The record at this position has named a stored value, perhaps with a patch.
    Stored(SeqNum, Stored),
    /// The object has changed after the reader's cursor, and its earlier value is gone. The reader has to
    /// start over, with a later cursor.
    TooOld,
}

impl NewValue {
    /// The length in bytes. A value of 4 GiB or more counts as `u32::MAX`, which is over every limit.
    #[must_use]
    pub fn len(&self) -> u32 {
        match self {
            Self::Bytes(bytes) => u32::try_from(bytes.len()).unwrap_or(u32::MAX),
            Self::Shared(bytes) => u32::try_from((**bytes).as_ref().len()).unwrap_or(u32::MAX),
            Self::Memory { len, .. } => *len,
        }
    }

    /// Whether the value has no bytes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Copies the bytes.
    pub(crate) fn copy(&self) -> Result<Vec<u8>, StateError> {
        match self {
            Self::Bytes(bytes) => Ok(bytes.to_vec()),
            Self::Shared(bytes) => Ok((**bytes).as_ref().to_vec()),
            Self::Memory { memory, offset, len, crc, .. } => {
                let copy = copy_of(&**memory, *offset, *len)?;
                if halfmoon_wire::crc32c(&copy) == *crc {
                    Ok(copy)
                } else {
                    Err(StateError::Changed)
                }
            }
        }
    }

    /// The CRC32C that nodes compare with the bytes that they get.
    pub(crate) fn crc(&self) -> u32 {
        match self {
            Self::Bytes(bytes) => halfmoon_wire::crc32c(bytes),
            Self::Shared(bytes) => halfmoon_wire::crc32c((**bytes).as_ref()),
            Self::Memory { crc, .. } => *crc,
        }
    }

    /// Checks that the value has not changed.
    pub(crate) fn check_unchanged(&self) -> Result<(), StateError> {
        let Self::Memory { memory, offset, len, crc, .. } = self else { return Ok(()) };
        match crc32c(memory.words(), *offset, *len as usize) {
            Ok(now) if now == *crc => Ok(()),
            Ok(_) => Err(StateError::Changed),
            Err(_) => Err(StateError::OutOfBounds),
        }
    }
}

impl LentMemory {
    pub(crate) fn landing(&self) -> Landing {
        Landing { region: self.region.0, offset: self.offset, capacity: self.capacity }
    }

    /// Copies the value that has landed.
    pub(crate) fn copy(&self, len: u32) -> Result<Vec<u8>, StateError> {
        copy_of(&*self.memory, self.offset, len)
    }
}

fn copy_of(memory: &dyn Memory, offset: u64, len: u32) -> Result<Vec<u8>, StateError> {
    let mut copy = Vec::new();
    let copied = append_out(memory.words(), offset, len as usize, &mut copy);
    copied.map_err(|_| StateError::OutOfBounds)?;
    Ok(copy)
}

impl fmt::Debug for NewValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "NewValue({} bytes)", self.len())
    }
}

impl fmt::Debug for LentMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("LentMemory").field(&self.landing()).finish()
    }
}
