//! Values that a function gets from the engine.

use std::any::type_name;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use halfmoon_channel::{AlignedBytes, Received};

use crate::repair::Flaws;
use crate::{Error, Result};

/// What an [`Error::Form`] about the result of a call has wanted.
pub(crate) const RESULT: &str = "result for its caller";

/// The bytes of a value, without a copy.
///
/// A long value is in memory that this process shares with the engine. Dropping the value gives that memory
/// back. Every value begins at a multiple of 64 bytes.
///
/// If the result of a call does not have the form that you ask for, the call has still succeeded. So if your
/// function returns that [`Error::Form`], nothing is undone: it is attempted again, until it is parked.
pub struct Value {
    bytes: Received,
    /// Set if the value is the result of a call. It tells the attempt that such a value was not read.
    is_unread: Option<Arc<AtomicBool>>,
}

impl Value {
    pub(crate) const fn new(received: Received) -> Self {
        Self { bytes: received, is_unread: None }
    }

    /// A value in this process's own memory.
    pub(crate) fn copy_of(bytes: &[u8]) -> Self {
        Self::new(Received::Owned(AlignedBytes::copy_of(bytes)))
    }

    /// This value, as the result of a call.
    pub(crate) fn into_result(self, flaws: &mut Flaws) -> Self {
        Self { is_unread: Some(flaws.flag_for_result()), ..self }
    }

    /// The error if this value does not have the form that is wanted.
    pub(crate) fn form_error(&self, wanted: &'static str, why: impl fmt::Display) -> Error {
        let Some(is_unread) = &self.is_unread else {
            return Error::Form { wanted, why: why.to_string() };
        };
        is_unread.store(true, Ordering::Relaxed);
        Error::Form { wanted: RESULT, why: format!("it is no {wanted}: {why}") }
    }

    /// The value as a `T`, without a copy.
    ///
    /// # Errors
    /// [`Error::Form`] if the value does not have the length of a `T`, or if `T` needs a higher alignment.
    pub fn view<T: bytemuck::AnyBitPattern>(&self) -> Result<&T> {
        bytemuck::try_from_bytes(self).map_err(|why| self.form_error(type_name::<T>(), why))
    }

    /// The value as a sequence of `T`, without a copy.
    ///
    /// # Errors
    /// [`Error::Form`] if the value's length is not a multiple of that of a `T`, or if `T` needs a higher
    /// alignment.
    pub fn views<T: bytemuck::AnyBitPattern>(&self) -> Result<&[T]> {
        bytemuck::try_cast_slice(self).map_err(|why| self.form_error(type_name::<T>(), why))
    }

    /// The value as text.
    ///
    /// # Errors
    /// [`Error::Form`] if the value is not UTF-8.
    pub fn text(&self) -> Result<&str> {
        std::str::from_utf8(self).map_err(|why| self.form_error("text", why))
    }

    /// The value's offset in the shared memory's arena, in bytes; `None` if it is in the process's own
    /// memory.
    #[must_use]
    pub fn arena_offset(&self) -> Option<u32> {
        match &self.bytes {
            Received::Owned(_) => None,
            Received::InArena(value) => Some(value.arena_offset()),
        }
    }
}

impl Deref for Value {
    type Target = [u8];
    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

impl AsRef<[u8]> for Value {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl PartialEq<[u8]> for Value {
    fn eq(&self, other: &[u8]) -> bool {
        **self == *other
    }
}

impl fmt::Debug for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Value").field("len", &self.len()).finish()
    }
}
