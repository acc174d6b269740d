//! Reads the strings and bytes that C programs pass by pointer, and writes results to their output
//! parameters.

use std::ffi::{CStr, c_char, c_void};

use crate::app::{HM_INVALID, HM_OK};

/// The pointer that a C program gets back with each call of a function.
#[derive(Clone, Copy)]
pub(crate) struct UserData(pub(crate) *mut c_void);

// SAFETY: this package only hands the pointer back to the program, and never touches what it points
// to. It does so on the thread on which `hm_serve` runs, or on others if the program has said that
// the function is thread-safe (`hm_app_thread_safe`).
unsafe impl Send for UserData {}
// SAFETY: as for `Send`.
unsafe impl Sync for UserData {}

impl UserData {
    /// The pointer. Closures call this method so that they capture the whole `UserData`, which is `Send`, and
    /// not only its field.
    pub(crate) const fn pointer(self) -> *mut c_void {
        self.0
    }
}

/// Parses a text that a C program passes. It must be UTF-8, and not null.
pub(crate) unsafe fn text<'a>(pointer: *const c_char) -> Option<&'a str> {
    if pointer.is_null() {
        return None;
    }
    // SAFETY: `pointer` is not null, so by the header's rules the text ends with a NUL, and stays as it is
    // during the call. The result is not used for longer.
    unsafe { CStr::from_ptr(pointer) }.to_str().ok()
}

/// Parses bytes that a C program passes. The pointer may be null only if `len` is 0.
pub(crate) unsafe fn bytes<'a>(pointer: *const u8, len: usize) -> Option<&'a [u8]> {
    if len == 0 {
        return Some(&[]);
    }
    if pointer.is_null() || isize::try_from(len).is_err() {
        return None;
    }
    // SAFETY: `pointer` is not null, so by the header's rules it points to `len` bytes, which stay as they
    // are during the call. The result is not used for longer.
    Some(unsafe { std::slice::from_raw_parts(pointer, len) })
}

/// Like [`text`], for a text that may be null.
pub(crate) unsafe fn text_or_null<'a>(pointer: *const c_char) -> Option<Option<&'a str>> {
    if pointer.is_null() {
        return Some(None);
    }
    // SAFETY: the caller promises the same.
    unsafe { text(pointer) }.map(Some)
}

/// Parses `count` keys, as [`bytes`] parses one.
pub(crate) unsafe fn many_keys<'a>(
    keys: *const *const u8,
    lens: *const usize,
    count: usize,
) -> Option<Vec<&'a [u8]>> {
    if count > 0 && (keys.is_null() || lens.is_null()) {
        return None;
    }
    // SAFETY: by the header's rules both arrays have `count` entries.
    (0..count).map(|index| unsafe { bytes(*keys.add(index), *lens.add(index)) }).collect()
}

/// Takes a handle back from C. `None` if the pointer is null.
pub(crate) unsafe fn take<T>(handle: *mut T) -> Option<T> {
    // SAFETY: by the header's rules the handle came from a `Box` of this package, and is not used again.
    (!handle.is_null()).then(|| *unsafe { Box::from_raw(handle) })
}

/// The status for C after [`write_to`], which fails only if the pointer is null.
pub(crate) const fn status_of_write(is_written: bool) -> i32 {
    if is_written { HM_OK } else { HM_INVALID }
}

/// Writes a value to an output parameter of a C program. Returns `false` if the pointer is null.
pub(crate) unsafe fn write_to<T>(place: *mut T, value: T) -> bool {
    if place.is_null() {
        return false;
    }
    // SAFETY: `place` is not null, so by the header's rules it may be written. What was there before belongs
    // to C, and is not dropped.
    unsafe { place.write(value) };
    true
}
