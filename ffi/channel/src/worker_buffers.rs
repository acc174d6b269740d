//! The worker's view of state buffers: it uses them as plain slices. [`ArenaValue`] is a value from the
//! engine, and [`Draft`] one that the worker builds.
//!
//! The worker trusts its engine to keep the rules of [`crate::message`]. Once the engine has sent one of its
//! own buffers or a view, it does not change that until the worker has released it. And the engine never
//! writes to a buffer of the worker. The engine does not trust the worker, and has no such slices.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::arena::{Allocator, Buffer};
use crate::layout::{Layout, WORD};
use crate::sys::{Mapping, ReadOnlyMapping};
use crate::views::FIRST_OFFSET;

/// What all buffers of one worker have in common.
#[derive(Debug)]
pub(crate) struct WorkerBuffers {
    mapping: Arc<Mapping>,
    layout: Layout,
    views: Option<ReadOnlyMapping>,
    /// Allocates the buffers of drafts.
    drafts: Mutex<Allocator>,
    /// Buffers of the engine that the worker does not need any more, and has not released yet.
    unneeded: Mutex<Vec<Buffer>>,
}

/// Takes a lock. Poisoning is ignored, because no code of this package panics while it holds a lock.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl WorkerBuffers {
    pub(crate) fn new(
        mapping: Arc<Mapping>,
        layout: Layout,
        views: Option<ReadOnlyMapping>,
    ) -> Arc<Self> {
        let drafts = Mutex::new(Allocator::worker_part(layout));
        Arc::new(Self { mapping, layout, views, drafts, unneeded: Mutex::default() })
    }

    pub(crate) const fn takes_views(&self) -> bool {
        self.views.is_some()
    }

    /// A value from the engine; `None` if it is neither in the engine's part of the arena nor a view.
    pub(crate) fn engine_value(self: &Arc<Self>, buffer: Buffer) -> Option<ArenaValue> {
        let is_allowed = match &self.views {
            Some(views) if buffer.is_view() => {
                buffer.lies_in(FIRST_OFFSET, FIRST_OFFSET + views.len_bytes())
                    && views.open_upto(buffer.start() - FIRST_OFFSET + buffer.len_bytes()).is_ok()
            }
            Some(_) | None => buffer.lies_in(0, self.layout.engine_bytes()),
        };
        is_allowed.then(|| ArenaValue { buffers: Arc::clone(self), buffer })
    }

    /// Allocates zeros in the worker's part. Pages that were never used are not touched.
    pub(crate) fn draft(self: &Arc<Self>, len: usize) -> Result<Draft, crate::AllocError> {
        let (buffer, used) = lock(&self.drafts).alloc_to_clear(len)?;
        let mut draft = Draft { buffers: Arc::clone(self), buffer, is_lent: false };
        draft[..used].fill(0);
        Ok(draft)
    }

    /// Copies bytes into the worker's part.
    pub(crate) fn draft_of(self: &Arc<Self>, bytes: &[u8]) -> Result<Draft, crate::AllocError> {
        let buffer = lock(&self.drafts).alloc(bytes.len())?;
        let mut draft = Draft { buffers: Arc::clone(self), buffer, is_lent: false };
        draft.copy_from_slice(bytes);
        Ok(draft)
    }

    /// Whether the worker has lent buffers to the engine, and still waits for their release.
    pub(crate) fn has_lent(&self) -> bool {
        lock(&self.drafts).any_given()
    }

    /// Frees a buffer that the engine has released. Returns `false` if the engine did not have it.
    pub(crate) fn free_released(&self, buffer: Buffer) -> bool {
        lock(&self.drafts).free_released(buffer).is_ok()
    }

    /// The next buffer that the worker has to release, if there is one.
    pub(crate) fn next_to_release(&self) -> Option<Buffer> {
        lock(&self.unneeded).pop()
    }

    /// The buffer's offset in the shared memory.
    fn byte_offset(&self, buffer: Buffer) -> usize {
        self.layout.arena_first() * WORD + buffer.start()
    }
}

/// A value in the arena, where the network has written it, or a view. Dropping this object releases it.
pub struct ArenaValue {
    buffers: Arc<WorkerBuffers>,
    buffer: Buffer,
}

impl ArenaValue {
    /// The value's offset in the arena, in bytes. Views count as lying after it.
    #[must_use]
    pub fn arena_offset(&self) -> u32 {
        self.buffer.offset
    }
}

impl Deref for ArenaValue {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        if let Some(views) = self.buffers.views.as_ref().filter(|_| self.buffer.is_view()) {
            // SAFETY: only the engine can write to this memory. It leaves the range alone until `drop`
            // releases it, and the slice is borrowed from `self`. `engine_value` has made it readable.
            return unsafe {
                views.bytes(self.buffer.start() - FIRST_OFFSET, self.buffer.len_bytes())
            };
        }
        let at = self.buffers.byte_offset(self.buffer);
        // SAFETY: the engine has sent this buffer, so it writes nothing there until the buffer is released
        // (see `message`). `drop` releases it, and the slice is borrowed from `self`. In this process only a
        // `Draft` writes, and drafts are in the other part of the arena.
        unsafe { self.buffers.mapping.bytes(at, self.buffer.len_bytes()) }
    }
}

impl Drop for ArenaValue {
    fn drop(&mut self) {
        lock(&self.buffers.unneeded).push(self.buffer);
    }
}

impl fmt::Debug for ArenaValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ArenaValue").field(&self.buffer).finish()
    }
}

/// A value that the function builds in the arena. From there it goes to storage, without another copy in the
/// function.
///
/// At first, all its bytes are zero. To use the draft in a write, call [`Draft::lend`] first. To use
/// it in any other kind of operation, keep it unchanged until the answer arrives.
pub struct Draft {
    buffers: Arc<WorkerBuffers>,
    buffer: Buffer,
    /// Whether the engine has the buffer, and will release it.
    is_lent: bool,
}

impl Draft {
    /// The buffer's name in messages.
    #[must_use]
    pub const fn buffer(&self) -> Buffer {
        self.buffer
    }

    /// Gives the buffer to the engine, until the engine releases it. Call this before you send the message
    /// that names the buffer. Once the message is sent, another thread may receive the release at any moment.
    pub fn lend(&mut self) {
        // The buffer was allocated here, so it is found.
        self.is_lent = lock(&self.buffers.drafts).give(self.buffer).is_ok();
    }

    /// Takes the buffer back, because the message was not sent.
    pub fn take_back(&mut self) {
        if std::mem::take(&mut self.is_lent) {
            // The engine does not know of the buffer, so it cannot have released it.
            _ = lock(&self.buffers.drafts).undo_give(self.buffer);
        }
    }
}

impl Deref for Draft {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        let at = self.buffers.byte_offset(self.buffer);
        // SAFETY: the allocator has given the buffer to this draft only, and gets it back in `drop`. Only
        // `deref_mut` writes to it, which borrows `self` exclusively. The engine only reads the worker's
        // part.
        unsafe { self.buffers.mapping.bytes(at, self.buffer.len_bytes()) }
    }
}

impl DerefMut for Draft {
    fn deref_mut(&mut self) -> &mut [u8] {
        let at = self.buffers.byte_offset(self.buffer);
        // SAFETY: as in `deref`, and `self` is borrowed exclusively. The engine reads the buffer at the same
        // time only if the worker breaks the rule in the type's documentation. Even then, the engine is
        // another process, reads by atomics, and does not trust the bytes.
        unsafe { self.buffers.mapping.bytes_mut(at, self.buffer.len_bytes()) }
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        if !self.is_lent {
            // The buffer was allocated here, and is freed once, so it is found.
            _ = lock(&self.buffers.drafts).free(self.buffer);
        }
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Draft").field(&self.buffer).finish()
    }
}
