//! Handles that name a function or a table, with its types.
//!
//! Their operations take the context as an argument. So each is written once, for blocking and async
//! functions, inside a transaction and outside.

pub(crate) mod function;
mod on_contexts;
pub(crate) mod table;

#[cfg(feature = "async")]
use std::pin::Pin;

use serde::Serialize;

use crate::link::ready;
use crate::ops::Ops;
use crate::ops::transactions::Writes;
#[cfg(feature = "async")]
use crate::{AsyncCtx, AsyncTxn};
use crate::{Ctx, Result, Txn};

/// What can be given for a `T`: the value, a reference to it, a `&str` for a `String`, or a slice for a
/// `Vec`.
#[diagnostic::on_unimplemented(
    message = "expected `{T}`, found `{Self}`",
    label = "expected `{T}`"
)]
pub trait Like<T>: Serialize {}

impl<T: Serialize> Like<T> for T {}
impl<T: Serialize> Like<T> for &T {}
impl Like<String> for &str {}
impl<T: Serialize> Like<Vec<T>> for &[T] {}

/// The context of a function or of a transaction: [`Ctx`], [`Txn`], `AsyncCtx` or `AsyncTxn`.
pub trait AnyCtx {
    /// What an operation returns: `Result<T>`, or in an async function a future of that.
    type Answer<'a, T: 'a>;

    #[doc(hidden)]
    fn answer<'a, T: 'a>(operation: impl Future<Output = Result<T>> + 'a) -> Self::Answer<'a, T>;

    #[doc(hidden)]
    fn scope(&mut self) -> Scope<'_>;
}

/// The context of a function, outside a transaction: [`Ctx`] or `AsyncCtx`.
#[diagnostic::on_unimplemented(note = "a transaction cannot do this")]
pub trait FunctionCtx: AnyCtx {}

/// Where an operation is made.
#[expect(unnameable_types, reason = "so no other crate can implement `AnyCtx`")]
pub struct Scope<'a> {
    ops: &'a mut Ops,
    transaction: Option<&'a mut Writes>,
}

impl<'a> Scope<'a> {
    const fn new(ops: &'a mut Ops, transaction: Option<&'a mut Writes>) -> Self {
        ops.link.flaws.uses_handles = true;
        Self { ops, transaction }
    }

    /// Writes an object, or deletes it.
    async fn write(self, table: &str, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let write = match value {
            Some(value) => self.ops.begin_write(table, key, value).await?,
            None => self.ops.begin_delete(table, key).await?,
        };
        match self.transaction {
            Some(writes) => writes.add(self.ops, write).await,
            None => self.ops.end_write(table, write).await,
        }
    }
}

impl FunctionCtx for Ctx {}

impl AnyCtx for Ctx {
    type Answer<'a, T: 'a> = Result<T>;

    fn answer<'a, T: 'a>(operation: impl Future<Output = Result<T>> + 'a) -> Self::Answer<'a, T> {
        ready(operation)
    }

    fn scope(&mut self) -> Scope<'_> {
        Scope::new(&mut self.ops, None)
    }
}

impl AnyCtx for Txn<'_> {
    type Answer<'a, T: 'a> = Result<T>;

    fn answer<'a, T: 'a>(operation: impl Future<Output = Result<T>> + 'a) -> Self::Answer<'a, T> {
        ready(operation)
    }

    fn scope(&mut self) -> Scope<'_> {
        Scope::new(self.ops, Some(&mut self.writes))
    }
}

#[cfg(feature = "async")]
impl FunctionCtx for AsyncCtx {}

#[cfg(feature = "async")]
impl AnyCtx for AsyncCtx {
    type Answer<'a, T: 'a> = Pin<Box<dyn Future<Output = Result<T>> + 'a>>;

    fn answer<'a, T: 'a>(operation: impl Future<Output = Result<T>> + 'a) -> Self::Answer<'a, T> {
        Box::pin(operation)
    }

    fn scope(&mut self) -> Scope<'_> {
        Scope::new(&mut self.ops, None)
    }
}

#[cfg(feature = "async")]
impl AnyCtx for AsyncTxn<'_> {
    type Answer<'a, T: 'a> = Pin<Box<dyn Future<Output = Result<T>> + 'a>>;

    fn answer<'a, T: 'a>(operation: impl Future<Output = Result<T>> + 'a) -> Self::Answer<'a, T> {
        Box::pin(operation)
    }

    fn scope(&mut self) -> Scope<'_> {
        Scope::new(self.ops, Some(&mut self.writes))
    }
}
