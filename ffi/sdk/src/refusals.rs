//! Remembers that an operation was refused, so that a transaction commits all that it was asked for, or
//! nothing. It does not matter who has refused, or whether the function has looked at the error.
//!
//! A callee does not know that it takes part in a transaction. So each function remembers its refusals. If
//! it has one at its end, it asks the engine, and then fails with the kind that tells its caller.

use halfmoon_channel::broken;
use halfmoon_channel::wait::digest;

use crate::{Ctx, Error};

/// Notes that an SDK on top of this one has refused an operation. This is for `ffi/c`, and is not part of the
/// public API.
pub fn note_refusal(ctx: &mut Ctx, error: Error) {
    drop(ctx.ops.link.refusals.note(error));
}

/// The refusals since the function began, or since its last transaction did.
pub(crate) struct Refusals {
    first: Option<Error>,
    /// Set if that one is the only refusal, and was for lack of room: a hash of its operation. The function
    /// may free some buffers, and repeat that.
    repeatable: Option<u128>,
}

/// A read or a write of an object.
#[derive(Clone, Copy)]
pub(crate) enum Access<'a> {
    Read(&'a str, &'a [u8]),
    Write(&'a str, &'a [u8]),
}

impl Refusals {
    pub(crate) const NONE: Self = Self { first: None, repeatable: None };

    /// Notes the error of an operation, and returns it.
    pub(crate) fn note(&mut self, error: impl Into<Error>) -> Error {
        let error = error.into();
        if let Some(copy) = error.copy_of_refusal().filter(|_| !broken!(RefusalForgotten)) {
            // A refusal that every attempt gets says more than a lack of room.
            if self.repeatable.take().is_some() && !copy.is_of_attempt() {
                self.first = None;
            }
            self.first.get_or_insert(copy);
        }
        error
    }

    /// The first refusal.
    pub(crate) fn first(&self) -> Option<Error> {
        self.first.as_ref().and_then(Error::copy_of_refusal)
    }

    /// Forgets that this access has lacked room, because it is made again. Returns whether no refusal is
    /// left.
    pub(crate) fn begin(&mut self, access: Access<'_>) -> bool {
        if self.repeatable.take_if(|refused| *refused == access.digest()).is_some() {
            self.first = None;
        }
        self.first.is_none()
    }

    /// Lets the function repeat an access that has lacked room. `was_clear` is the result of [`Self::begin`].
    pub(crate) fn end(&mut self, access: Access<'_>, was_clear: bool) {
        if was_clear && self.first.as_ref().is_some_and(Error::is_of_attempt) {
            self.repeatable = Some(access.digest());
        }
    }
}

impl Access<'_> {
    fn digest(self) -> u128 {
        let (kind, table, key) = match self {
            Self::Read(table, key) => (b"r", table, key),
            Self::Write(table, key) => (b"w", table, key),
        };
        digest(Some(&[kind, table.as_bytes(), b"/", key].concat()))
    }
}
