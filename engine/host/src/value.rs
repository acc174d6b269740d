//! Values on their way through the engine. Short values are bytes in this process. Large ones stay in the
//! memory that a worker shares with the engine (its arena), so that they are not copied. They lie in *state
//! buffers* there: some belong to the engine's part of the arena, and others to the worker's part. A stored
//! value that the engine keeps is shared by all of its readers, and by all versions that patch it.

use std::any::Any;
use std::cell::{Cell, OnceCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use halfmoon_channel::Buffer;
use halfmoon_client::NewValue;
use halfmoon_protocol::ops;
use halfmoon_transport::{Memory, memory};
use halfmoon_wire::crc32c;
use halfmoon_wire::limits::INLINE_MAX_BYTES;
use halfmoon_wire::limits::SHORT_MAX_BYTES;
use halfmoon_wire::patch::{self, Layers, Patch};
use halfmoon_wire::payload::ArgumentHash;

use crate::Arena;
use crate::metrics::Metrics;

/// A value in an arena is compared with a stored one in pieces of this many bytes.
const COMPARED_BYTES: usize = 64 * 1024;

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
    /// The value is a stored one, or another long one, with patches that are not applied yet.
    Stored(Rc<StoredValue>, Vec<Patch>),
}

/// The bytes of a stored value, in this process.
pub struct StoredValue {
    /// They never change.
    pub bytes: Bytes,
    digest: OnceCell<u64>,
    metrics: Option<Arc<Metrics>>,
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

impl Loan {
    fn is_long_and_ordered(&self) -> bool {
        let first = || copy_out(&*self.memory, self.buffer.offset.into(), 1)[0];
        self.len_bytes() > SHORT_MAX_BYTES && !ArgumentHash::may_be_unordered(first())
    }
}

impl StoredValue {
    /// A stored value whose copies count in `metrics`.
    pub fn new(bytes: Bytes, metrics: &Arc<Metrics>) -> Rc<Self> {
        Rc::new(Self { bytes, digest: OnceCell::new(), metrics: Some(Arc::clone(metrics)) })
    }

    /// This value with patches.
    #[must_use]
    pub fn with<'a>(&'a self, patches: &'a [Patch]) -> Layers<'a> {
        Layers { stored: &self.bytes, patches }
    }

    fn build(&self, patches: &[Patch]) -> Bytes {
        let value = self.with(patches).to_vec();
        if let Some(metrics) = &self.metrics {
            metrics.value_bytes_copied_total.fetch_add(value.len() as u64, Ordering::Relaxed);
        }
        value.into()
    }
}

impl LandedBuffer {
    /// Takes over a buffer that `arena` has lent.
    pub const fn new(arena: Rc<dyn Arena>, buffer: Buffer, memory: Arc<dyn Memory>) -> Self {
        Self { arena, buffer, memory, is_given: Cell::new(false) }
    }

    fn apply(&self, patch: &Patch) {
        for (offset, bytes) in patch.ranges() {
            let offset = u64::from(self.buffer.offset) + offset as u64;
            let copied = memory::copy_in(self.memory.words(), offset, bytes);
            assert!(copied.is_ok(), "a buffer lies in its memory");
        }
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
    fn copy(&self) -> Vec<u8> {
        copy_out(&*self.memory, self.buffer.offset.into(), self.len_bytes())
    }
}

fn copy_out(memory: &dyn Memory, offset: u64, len: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    let copied = memory::append_out(memory.words(), offset, len, &mut bytes);
    assert!(copied.is_ok(), "a buffer lies in its memory");
    bytes
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.arena.release(self.buffer);
    }
}

impl Value {
    /// The bytes, copied if they lie in an arena or have a patch.
    #[must_use]
    pub fn bytes(&self) -> Bytes {
        match self {
            Self::Bytes(bytes) => bytes.clone(),
            Self::Landed(landed, len) => {
                landed.arena.count_copy(*len as usize);
                copy_out(&*landed.memory, landed.buffer.offset.into(), *len as usize).into()
            }
            Self::Lent(loan) => {
                loan.arena.count_copy(loan.len_bytes());
                loan.copy().into()
            }
            Self::Stored(stored, patches) if patches.is_empty() => stored.bytes.clone(),
            Self::Stored(stored, patches) => stored.build(patches),
        }
    }

    /// The hash by which a replay compares the value. A long one that is no JSON has its checksum, so it is
    /// not copied for this.
    #[must_use]
    pub fn digest_for_replay(&self) -> u64 {
        let of_bytes = |bytes: &[u8]| match bytes.first() {
            Some(first)
                if bytes.len() > SHORT_MAX_BYTES && !ArgumentHash::may_be_unordered(*first) =>
            {
                crc32c(bytes).into()
            }
            Some(_) | None => ArgumentHash::digest_of(bytes),
        };
        match self {
            Self::Bytes(bytes) => of_bytes(bytes),
            Self::Lent(loan) if loan.is_long_and_ordered() => loan.crc.into(),
            Self::Lent(_) | Self::Landed(..) | Self::Stored(..) => of_bytes(&self.bytes()),
        }
    }

    /// The bytes, in pieces. So a value in an arena is never copied as a whole.
    fn pieces(&self) -> impl Iterator<Item = Bytes> {
        let len = ops::Value::len_bytes(self);
        let place = match self {
            Self::Landed(landed, _) => Some((&landed.memory, landed.buffer.offset)),
            Self::Lent(loan) => Some((&loan.memory, loan.buffer.offset)),
            Self::Bytes(_) | Self::Stored(..) => None,
        };
        let step = if place.is_some() { COMPARED_BYTES } else { usize::MAX };
        (0..len).step_by(step).map(move |start| match place {
            Some((memory, offset)) => {
                copy_out(&**memory, u64::from(offset) + start as u64, step.min(len - start)).into()
            }
            None => self.bytes(),
        })
    }

    /// The bytes as they were handed over. `None`: a worker has changed them since.
    #[must_use]
    pub fn original_bytes(&self) -> Option<Bytes> {
        let bytes = self.bytes();
        let is_changed = matches!(self, Self::Lent(loan) if loan.crc != crc32c(&bytes));
        (!is_changed || halfmoon_wire::broken!(ChangedValueKept)).then_some(bytes)
    }

    /// The value, to be sent to storage. A value that a function has written is sent from where it lies. A
    /// [`Value::Landed`] is copied first, because its buffer may be given to the worker meanwhile.
    pub fn to_new_value(&self) -> NewValue {
        match self {
            Self::Lent(loan) => loan.to_new_value(),
            Self::Bytes(_) | Self::Landed(..) | Self::Stored(..) => {
                NewValue::Shared(Rc::new(self.bytes()))
            }
        }
    }

    /// The value, in a form that can be put again later. A value that has landed is copied, because its
    /// buffer may be given to the worker meanwhile. A patch is applied.
    pub fn kept(&self) -> Self {
        match self {
            Self::Landed(..) | Self::Stored(..) => Self::Bytes(self.bytes()),
            Self::Bytes(_) | Self::Lent(_) => self.clone(),
        }
    }

    /// The value, in a form that holds no buffer of a worker.
    #[must_use]
    pub fn without_buffer(&self) -> Self {
        if let Self::Stored(..) = self { self.clone() } else { Self::Bytes(self.bytes()) }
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
            Self::Stored(stored, patches) => stored.with(patches).value_len(),
        }
    }

    fn copy_to(&self, record: &mut Vec<u8>) {
        record.extend_from_slice(&self.bytes());
    }

    fn to_vec(&self) -> Vec<u8> {
        if let Self::Bytes(bytes) = self { bytes.to_vec() } else { self.bytes().into() }
    }

    fn patched(self, patches: &[Patch]) -> Self {
        let len = self.len_bytes();
        let keeps_len = || patches.iter().all(|patch| patch.value_len() == len);
        match self {
            Self::Stored(stored, mut earlier) => {
                earlier.extend_from_slice(patches);
                Self::Stored(stored, earlier)
            }
            // No node writes to the buffer any more, and no other value has it.
            Self::Landed(ref landed, _) if Rc::strong_count(landed) == 1 && keeps_len() => {
                patches.iter().for_each(|patch| landed.apply(patch));
                self
            }
            Self::Bytes(_) | Self::Landed(..) | Self::Lent(_) => {
                let stored =
                    StoredValue { bytes: self.bytes(), digest: OnceCell::new(), metrics: None };
                match len <= INLINE_MAX_BYTES {
                    true => Self::Bytes(stored.build(patches)),
                    false => Self::Stored(Rc::new(stored), patches.to_vec()),
                }
            }
        }
    }

    fn patch_from(&self, earlier: &Self, max_bytes: usize) -> Option<Patch> {
        if let (Self::Stored(own, patches), Self::Stored(other, earlier)) = (self, earlier)
            && Rc::ptr_eq(own, other)
        {
            return own.with(patches).patch_from(earlier, max_bytes);
        }
        Patch::between(&earlier.bytes(), self.len_bytes(), self.pieces(), max_bytes)
    }

    fn digest(&self) -> u64 {
        if let Self::Stored(stored, patches) = self
            && patches.is_empty()
        {
            return *stored.digest.get_or_init(|| patch::digest([&stored.bytes]));
        }
        patch::digest(self.pieces())
    }

    fn kept(&self) -> Self {
        self.without_buffer()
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

#[cfg(test)]
mod tests {
    use halfmoon_channel::AllocError;
    use halfmoon_transport::HeapMemory;
    use halfmoon_wire::broken::assert_found;

    use super::*;
    use crate::LentBuffer;

    /// The arena of a worker that is gone.
    struct Gone;

    impl Arena for Gone {
        fn lend(&self, _len: usize) -> Option<Result<LentBuffer, AllocError>> {
            None
        }
        fn count_copy(&self, _len: usize) {}
        fn free(&self, _buffer: Buffer) {}
        fn release(&self, _buffer: Buffer) {}
        fn kill_broken(&self, _error: &dyn std::fmt::Display) {}
    }

    #[test]
    fn a_value_that_its_worker_has_changed_is_not_taken_for_the_original() {
        let (memory, buffer) =
            (Arc::new(HeapMemory::new(8)), Buffer { offset: 0, len: 8, generation: 1 });
        let loan = Loan::new(Rc::new(Gone), buffer, memory.clone(), crc32c(&[0; 8]));
        let value = Value::Lent(Rc::new(loan));
        assert_eq!(value.original_bytes().as_deref(), Some(&[0; 8][..]));
        memory::copy_in(memory.words(), 3, b"x").unwrap();
        assert_eq!(value.original_bytes(), None);
    }

    #[test]
    fn each_planted_bug_is_found() {
        let test: fn() = a_value_that_its_worker_has_changed_is_not_taken_for_the_original;
        assert_found(&[("ChangedValueKept", test)]);
    }
}
