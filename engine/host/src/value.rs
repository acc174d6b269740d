//! Values on their way through the engine. Short values are bytes in this process. Large ones stay in the
//! memory that a worker shares with the engine (its arena), so that they are not copied. They lie in *state
//! buffers* there: some belong to the engine's part of the arena, and others to the worker's part.

use std::any::Any;
use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use halfmoon_channel::Buffer;
use halfmoon_client::NewValue;
use halfmoon_protocol::ops;
use halfmoon_transport::{Memory, memory};

use crate::Arena;

/// A value on its way through the engine.
#[derive(Clone)]
pub enum Value {
    /// The value is in this process.
    Bytes(Bytes),
    /// The value is in the engine's part of a worker's arena. A storage node has written it there. The number
    /// is the value's length in bytes.
    Landed(Rc<LandedBuffer>, u32),
    /// The value is in the worker's part of its arena. A function has written it there.
    Lent(Rc<Loan>),
}

/// A state buffer of the engine's part of an arena, for a value that is read. When this is dropped, no node
/// can write there any more, and the buffer is free again. If the worker was given the buffer, the worker
/// frees it.
pub struct LandedBuffer {
    arena: Rc<dyn Arena>,
    buffer: Buffer,
    memory: Arc<dyn Memory>,
    /// Whether the worker was given the buffer.
    is_given: Cell<bool>,
}

/// A state buffer of the worker's part of an arena, with a value that a function writes. The worker gets the
/// buffer back when this is dropped. Until then, the value may still be on its way to a node, or may have to
/// be put again.
///
/// The worker can still change the buffer. So the value is sent with a checksum of its original bytes. No
/// node stores bytes that do not match the checksum.
pub struct Loan {
    arena: Rc<dyn Arena>,
    buffer: Buffer,
    memory: Arc<dyn Memory>,
    crc: u32,
}

impl LandedBuffer {
    /// Takes over a buffer that `arena` has lent.
    pub const fn new(arena: Rc<dyn Arena>, buffer: Buffer, memory: Arc<dyn Memory>) -> Self {
        Self { arena, buffer, memory, is_given: Cell::new(false) }
    }
}

impl Drop for LandedBuffer {
    fn drop(&mut self) {
        if !self.is_given.get() {
            self.arena.free(self.buffer);
        }
    }
}

impl Loan {
    /// Takes over a buffer of the worker's part of `arena`. `crc` is the CRC32C of the value.
    #[must_use]
    pub fn new(arena: Rc<dyn Arena>, buffer: Buffer, memory: Arc<dyn Memory>, crc: u32) -> Self {
        Self { arena, buffer, memory, crc }
    }

    const fn len_bytes(&self) -> usize {
        self.buffer.len as usize
    }

    /// The value, to be sent to storage from where it lies.
    fn to_new_value(self: &Rc<Self>) -> NewValue {
        NewValue::Memory {
            memory: Arc::clone(&self.memory),
            offset: self.buffer.offset.into(),
            len: self.buffer.len,
            crc: self.crc,
            hold: Rc::clone(self) as Rc<dyn Any>,
        }
    }

    /// Copies what the buffer holds now.
    fn copy(&self) -> Bytes {
        let mut bytes = Vec::new();
        let (words, offset) = (self.memory.words(), self.buffer.offset.into());
        let copied = memory::append_out(words, offset, self.len_bytes(), &mut bytes);
        assert!(copied.is_ok(), "a loan lies in its memory");
        bytes.into()
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.arena.release(self.buffer);
    }
}

impl Value {
    /// The bytes, copied if they lie in an arena.
    #[must_use]
    pub fn bytes(&self) -> Bytes {
        match self {
            Self::Bytes(bytes) => bytes.clone(),
            Self::Landed(landed, len) => {
                let mut bytes = Vec::new();
                let (offset, len) = (u64::from(landed.buffer.offset), *len as usize);
                let copied = memory::append_out(landed.memory.words(), offset, len, &mut bytes);
                assert!(copied.is_ok(), "a landed buffer lies in its memory");
                bytes.into()
            }
            Self::Lent(loan) => loan.copy(),
        }
    }

    /// The value, to be sent to storage. A value that a function has written is sent from where it lies. A
    /// [`Value::Landed`] is copied first, because its buffer may be given to the worker meanwhile.
    pub fn to_new_value(&self) -> NewValue {
        match self {
            Self::Lent(loan) => loan.to_new_value(),
            Self::Bytes(_) | Self::Landed(..) => NewValue::Shared(Rc::new(self.bytes())),
        }
    }

    /// The value, in a form that can be put again later. A value that has landed is copied, because its
    /// buffer may be given to the worker meanwhile.
    pub fn kept(&self) -> Self {
        match self {
            Self::Landed(..) => Self::Bytes(self.bytes()),
            Self::Bytes(_) | Self::Lent(_) => self.clone(),
        }
    }

    /// Kills the worker that has written this value, because it has changed the value since then.
    pub fn kill_owner(&self) {
        if let Self::Lent(loan) = self {
            loan.arena.kill_broken(&"it changed a value that it had handed over");
        }
    }

    /// Gives the worker with this arena the buffer in which the value has landed. Returns `None` if that is
    /// not possible. The value then has to be copied.
    #[must_use]
    pub fn give_to(&self, arena: &Rc<dyn Arena>) -> Option<Buffer> {
        let Self::Landed(landed, len) = self else { return None };
        let is_in_arena = Rc::ptr_eq(&landed.arena, arena);
        let fills_buffer = landed.buffer.len == *len;
        // A node that was slow to answer may still write to the buffer. In that case, the client of the state
        // store still has a reference to the buffer.
        let is_unused = Rc::strong_count(landed) == 1;
        if !is_in_arena || !fills_buffer || !is_unused || landed.is_given.replace(true) {
            return None;
        }
        Some(landed.buffer)
    }
}

impl ops::Value for Value {
    fn len_bytes(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Landed(_, len) => *len as usize,
            Self::Lent(loan) => loan.len_bytes(),
        }
    }

    fn copy_to(&self, record: &mut Vec<u8>) {
        record.extend_from_slice(&self.bytes());
    }

    /// A copy of the value that holds no buffer of a worker.
    fn kept(&self) -> Self {
        Self::Bytes(self.bytes())
    }
}

impl Default for Value {
    fn default() -> Self {
        Self::Bytes(Bytes::new())
    }
}

impl From<Vec<u8>> for Value {
    fn from(bytes: Vec<u8>) -> Self {
        Self::Bytes(bytes.into())
    }
}
