//! Values and drafts.
//!
//! AddressSanitizer knows nothing of the memory that a worker shares with its engine. Poisoning would not do
//! either, because the engine reuses a buffer at once. So in such a build, C gets copies on the heap.

use std::alloc::{self, Layout};
use std::ops::{Deref, DerefMut};
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};

use halfmoon::{Draft, Value};
use halfmoon_channel::Buffer;
use halfmoon_channel::limits::BUFFER_ALIGN_BYTES;

use crate::app::{HM_INVALID, HM_OK};
use crate::kept::{self, KeptCopy};
use crate::pointers::{self, status_of_write, take, write_to};

/// A value that came from the engine. Free it with hm_value_free.
pub struct hm_value {
    bytes: Bytes,
    is_to_be_kept: AtomicBool,
    kept: OnceLock<Keeping>,
}

/// How the bytes of a value outlive it.
enum Keeping {
    InPlace,
    Copied(KeptCopy),
}

/// Memory in a mapping of its own.
pub(crate) struct Pages {
    first: *mut u8,
    len: usize,
}

// SAFETY: the mapping belongs to no thread. Each of its bytes is written once, before C learns of it.
unsafe impl Send for Pages {}
// SAFETY: as for `Send`.
unsafe impl Sync for Pages {}

// A static AddressSanitizer exports no symbol. This word has the address of its function, or else 0.
std::arch::global_asm!(
    ".weak __asan_init",
    ".pushsection .data.rel.ro.halfmoon_asan_init, \"aw\"",
    ".balign 8",
    ".globl halfmoon_asan_init",
    ".hidden halfmoon_asan_init",
    "halfmoon_asan_init: .quad __asan_init",
    ".popsection",
);

unsafe extern "C" {
    safe static halfmoon_asan_init: usize;
}

/// Memory in which a function builds a value. Write it, or free it with hm_draft_free.
pub struct hm_draft(Draft, Option<HeapBytes>);

enum Bytes {
    InPlace(Value),
    Copied(HeapBytes),
}

/// An allocation of exactly these bytes, which is aligned like a state buffer.
pub(crate) struct HeapBytes {
    first: NonNull<u8>,
    len: usize,
}

/// Whether the program was built with AddressSanitizer.
pub(crate) fn has_sanitizer() -> bool {
    static IS_THERE: LazyLock<bool> = LazyLock::new(|| {
        // SAFETY: the name ends with a NUL, and the symbol is not used.
        let exported = unsafe { libc::dlsym(libc::RTLD_DEFAULT, c"__asan_init".as_ptr()) };
        halfmoon_asan_init != 0 || !exported.is_null()
    });
    *IS_THERE
}

impl HeapBytes {
    pub(crate) fn copy_of(bytes: &[u8]) -> Self {
        let layout = Self::layout(bytes.len());
        // SAFETY: the layout is not empty.
        let first = NonNull::new(unsafe { alloc::alloc(layout) });
        let first = first.unwrap_or_else(|| alloc::handle_alloc_error(layout));
        // SAFETY: the allocation is new, and has room for the bytes.
        unsafe { first.as_ptr().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
        Self { first, len: bytes.len() }
    }

    fn layout(len: usize) -> Layout {
        Layout::from_size_align(len.max(1), BUFFER_ALIGN_BYTES).expect("a value is far shorter")
    }
}

impl Deref for HeapBytes {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        // SAFETY: `copy_of` has written these bytes, and only `drop` frees them.
        unsafe { std::slice::from_raw_parts(self.first.as_ptr(), self.len) }
    }
}

impl DerefMut for HeapBytes {
    fn deref_mut(&mut self) -> &mut [u8] {
        // SAFETY: as in `deref`, and `self` is borrowed exclusively.
        unsafe { std::slice::from_raw_parts_mut(self.first.as_ptr(), self.len) }
    }
}

impl Drop for HeapBytes {
    fn drop(&mut self) {
        // SAFETY: `copy_of` has allocated the bytes with this layout.
        unsafe { alloc::dealloc(self.first.as_ptr(), Self::layout(self.len)) };
    }
}

impl Pages {
    pub(crate) fn map(len: usize) -> Self {
        let (access, kind) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: a null hint lets the kernel choose the address, so no mapping of this process is replaced.
        let first = unsafe { libc::mmap(ptr::null_mut(), len, access, kind, -1, 0) };
        if first == libc::MAP_FAILED {
            alloc::handle_alloc_error(HeapBytes::layout(len));
        }
        Self { first: first.cast(), len }
    }

    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    pub(crate) const fn at(&self, offset: usize) -> *const u8 {
        self.first.wrapping_add(offset)
    }

    /// Writes to a range that nobody else has.
    pub(crate) fn fill(&self, offset: usize, bytes: &[u8]) {
        assert!(offset + bytes.len() <= self.len, "a range lies in its pages");
        // SAFETY: the range is mapped, and Rust has no reference into the mapping.
        unsafe { self.first.add(offset).copy_from(bytes.as_ptr(), bytes.len()) };
    }

    /// Frees the memory, but keeps its addresses. Any access then crashes.
    pub(crate) fn close(&mut self) {
        let kind = libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED | libc::MAP_NORESERVE;
        // SAFETY: this replaces only the mapping of `map`, into which Rust has no reference.
        unsafe { libc::mmap(self.first.cast(), self.len, libc::PROT_NONE, kind, -1, 0) };
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: as in `close`.
        unsafe { libc::munmap(self.first.cast(), self.len) };
    }
}

impl hm_value {
    fn handle(bytes: Bytes) -> *mut Self {
        Box::into_raw(Box::new(Self { bytes, is_to_be_kept: false.into(), kept: OnceLock::new() }))
    }

    /// The first byte, as C gets it.
    fn first(&self) -> *const u8 {
        let is_kept = self.is_to_be_kept.load(Ordering::Relaxed);
        match is_kept.then(|| self.kept.get_or_init(|| self.keep())) {
            Some(Keeping::Copied(copy)) => copy.first(),
            Some(Keeping::InPlace) | None => self.bytes().as_ptr(),
        }
    }

    fn keep(&self) -> Keeping {
        let is_view = |offset| Buffer { offset, len: 0, generation: 0 }.is_view();
        let may_stay = match &self.bytes {
            Bytes::InPlace(value) => value.arena_offset().is_none_or(is_view),
            Bytes::Copied(_) => true,
        };
        if may_stay && kept::reserve_place(self.bytes().len()) {
            return Keeping::InPlace;
        }
        Keeping::Copied(KeptCopy::of(self.bytes()))
    }

    /// The handle that C gets for a value.
    pub(crate) fn give(value: Value) -> *mut Self {
        if has_sanitizer() {
            return Self::give_copy(&value);
        }
        Self::handle(Bytes::InPlace(value))
    }

    pub(crate) fn give_copy(bytes: &[u8]) -> *mut Self {
        Self::handle(Bytes::Copied(HeapBytes::copy_of(bytes)))
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        match &self.bytes {
            Bytes::InPlace(value) => value,
            Bytes::Copied(bytes) => bytes,
        }
    }
}

impl hm_draft {
    pub(crate) fn into_draft(self) -> Draft {
        let Self(mut draft, copy) = self;
        if let Some(copy) = copy {
            draft.copy_from_slice(&copy);
        }
        draft
    }
}

/// Gives a value to C. Returns the status for C.
pub(crate) unsafe fn deliver_value(value: Value, out: *mut *mut hm_value) -> i32 {
    if out.is_null() {
        return HM_INVALID;
    }
    // SAFETY: `out` is not null, so by the header's rules it may be written.
    status_of_write(unsafe { write_to(out, hm_value::give(value)) })
}

/// Gives C a value or null for each key. `out` has room for them.
pub(crate) unsafe fn deliver_values(values: Vec<Option<Value>>, out: *mut *mut hm_value) -> i32 {
    for (index, value) in values.into_iter().enumerate() {
        // SAFETY: as the caller promises.
        unsafe { out.add(index).write(value.map_or(ptr::null_mut(), hm_value::give)) };
    }
    HM_OK
}

/// Gives a draft to C. Returns the status for C.
pub(crate) unsafe fn deliver_draft(draft: Draft, out: *mut *mut hm_draft) -> i32 {
    if out.is_null() {
        return HM_INVALID;
    }
    let copy = has_sanitizer().then(|| HeapBytes::copy_of(&draft));
    // SAFETY: `out` is not null, so by the header's rules it may be written.
    status_of_write(unsafe { write_to(out, Box::into_raw(Box::new(hm_draft(draft, copy)))) })
}

/// The bytes of a value. They begin at a multiple of 64 bytes, and stay valid until the value is freed.
/// Never write to them: other calls may read the same memory, so a write may end the process.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_value_data(value: *const hm_value) -> *const u8 {
    // SAFETY: by the header's rules `value` is null or was not freed.
    unsafe { value.as_ref() }.map_or(ptr::null(), hm_value::first)
}

/// The number of bytes of a value.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_value_len(value: *const hm_value) -> usize {
    // SAFETY: as in `hm_value_data`.
    unsafe { value.as_ref() }.map_or(0, |value| value.bytes().len())
}

/// Frees a value. Null is allowed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_value_free(value: *mut hm_value) {
    // SAFETY: by the header's rules `value` came from this package and is not used again.
    let value = unsafe { take(value) };
    if let Some(value) = value.filter(|it| matches!(it.kept.get(), Some(Keeping::InPlace))) {
        kept::hold(value);
    }
}

/// From now on, the bytes that hm_value_data gives outlive the value: they are valid until your function
/// returns, as those of hm_keep are. They may be a copy. halfmoon.hpp does this for temporaries.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_value_keep(value: *const hm_value) {
    // SAFETY: as in `hm_value_data`.
    if let Some(value) = unsafe { value.as_ref() } {
        value.is_to_be_kept.store(true, Ordering::Relaxed);
    }
}

/// Gives a copy of bytes that is valid until your function returns, or outside of functions until the
/// thread ends. It begins at a multiple of 64 bytes. A function keeps its last 64 MiB of such copies,
/// and a use of an older one is a crash. halfmoon.hpp does this for temporaries.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_keep(data: *const u8, len: usize) -> *const u8 {
    // SAFETY: by the header's rules there are so many bytes.
    unsafe { pointers::bytes(data, len) }.map_or(ptr::null(), |bytes| KeptCopy::of(bytes).first())
}

/// The bytes of a draft. They begin at a multiple of 64 bytes, and are zero at first.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_draft_data(draft: *mut hm_draft) -> *mut u8 {
    // SAFETY: by the header's rules `draft` is null or was neither written nor freed.
    match unsafe { draft.as_mut() } {
        Some(hm_draft(_, Some(copy))) => copy.as_mut_ptr(),
        Some(hm_draft(draft, None)) => draft.as_mut_ptr(),
        None => ptr::null_mut(),
    }
}

/// Frees a draft that is not written. Null is allowed.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn hm_draft_free(draft: *mut hm_draft) {
    // SAFETY: as in `hm_draft_data`.
    drop(unsafe { take(draft) });
}
