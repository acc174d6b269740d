//! Tables whose values have a type.

use std::fmt;
use std::marker::PhantomData;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{AnyCtx, FunctionCtx, Like};
#[cfg(doc)]
use crate::Ctx;
use crate::json::stored::parse_object;
use crate::ops::Ops;
use crate::{Error, Result, Table, Until, Value};

/// A table whose values are `T` as JSON.
///
/// A stored value may not be a `T`, because another version of the program has written it. That is not the
/// result of the call. The attempt fails with [`Error::Retry`], so the call can be resumed with a version
/// that reads the value. That also holds if the function wraps the error.
///
/// If a call writes an object that it has read, the fields that `T` lacks are kept, unless they are
/// [removed](Self::removed).
pub struct JsonTable<T> {
    name: &'static str,
    removed: &'static [&'static str],
    values: PhantomData<fn() -> T>,
}

/// A page of [`JsonTable::scan`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct TextPage {
    /// The keys, in the order of their bytes. There may be few or none, although the scan goes on.
    pub keys: Vec<String>,
    /// Where the next page begins. `None`: this page is the last one.
    pub next: Option<Vec<u8>>,
}

impl<T> JsonTable<T> {
    /// The table with this name. [`App::table`](crate::App::table) has to declare it.
    #[must_use]
    pub const fn new(name: &'static str) -> Self {
        Self { name, removed: &[], values: PhantomData }
    }

    /// Declares fields that `T` does not have any more. A write drops them from an object that was read
    /// with this handle.
    ///
    /// Each is a path with dots, such as `lines.fragile`. The elements of a list have the path of the list.
    /// A `*` stands for any number of names, as in `stock.*.fragile` for the entries of a map.
    #[must_use]
    pub const fn removed(self, fields: &'static [&'static str]) -> Self {
        Self { removed: fields, ..self }
    }

    /// The name of the table.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Writes an object.
    pub fn put<'a, C: AnyCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
        value: impl Like<T>,
    ) -> C::Answer<'a, ()> {
        let value = ctx.scope().ops.encode_value(&value);
        C::answer(async move {
            let json = ctx.scope().ops.with_unknown_fields(self.name, key.as_ref(), value?)?;
            ctx.scope().write(self.name, key.as_ref(), Some(&json)).await
        })
    }

    /// Deletes an object. It is no error if the object does not exist.
    pub fn delete<'a, C: AnyCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
    ) -> C::Answer<'a, ()> {
        C::answer(async move { ctx.scope().write(self.name, key.as_ref(), None).await })
    }

    /// Lists a page of the keys that begin with `prefix`, as [`Ctx::scan`] does. Use that for keys that are
    /// not text: here, such a key makes the attempt fail.
    pub fn scan<'a, C: FunctionCtx>(
        self,
        ctx: &'a mut C,
        prefix: &'a str,
        after: Option<&'a [u8]>,
    ) -> C::Answer<'a, TextPage> {
        C::answer(async move {
            let page = ctx.scope().ops.scan(self.name, prefix.as_bytes(), after).await?;
            let keys: Result<_, _> = page.keys.into_iter().map(String::from_utf8).collect();
            keys.map(|keys| TextPage { keys, next: page.next }).map_err(|why| {
                let key = why.as_bytes().escape_ascii();
                unreadable(
                    ctx.scope().ops,
                    format!("table {}: the key \"{key}\" is not text", self.name),
                )
            })
        })
    }

    /// The condition that an object exists, for [`Ctx::wait`].
    pub fn exists(self, key: &(impl AsRef<[u8]> + ?Sized)) -> Until<'_> {
        Until::exists(self.name, key)
    }
}

impl<'a, T: DeserializeOwned + 'a> JsonTable<T> {
    /// Reads an object, as [`Ctx::read`] does.
    pub fn get<C: AnyCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
    ) -> C::Answer<'a, Option<T>> {
        C::answer(async move {
            let value = ctx.scope().ops.read(self.name, key.as_ref()).await?;
            self.parse(ctx.scope().ops, key.as_ref(), value)
        })
    }

    /// Reads several objects at once, as [`Ctx::read_many`] does.
    pub fn get_many<C: AnyCtx>(
        self,
        ctx: &'a mut C,
        keys: &'a [impl AsRef<[u8]>],
    ) -> C::Answer<'a, Vec<Option<T>>> {
        C::answer(async move {
            let values = ctx.scope().ops.read_many(self.name, keys).await?;
            values
                .into_iter()
                .zip(keys)
                .map(|(value, key)| self.parse(ctx.scope().ops, key.as_ref(), value))
                .collect()
        })
    }

    /// Reads an object as it is now, as [`Ctx::read_latest`] does.
    pub fn get_latest<C: FunctionCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
    ) -> C::Answer<'a, Option<T>> {
        C::answer(async move {
            let value = ctx.scope().ops.read_latest(self.name, key.as_ref()).await?;
            self.parse(ctx.scope().ops, key.as_ref(), value)
        })
    }

    /// Replaces an object by the result of `change`, and returns the new value. No other write comes in
    /// between, and `change` may run more than once. The table must be transactional.
    pub fn change<C: AnyCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
        mut change: impl FnMut(Option<T>) -> T + 'a,
    ) -> C::Answer<'a, T>
    where
        T: Serialize,
    {
        C::answer(async move {
            let (scope, key) = (ctx.scope(), key.as_ref());
            let mut change = async |ops: &mut Ops, old| {
                // Without the old value, the write is not made.
                let old = self.parse(ops, key, old).map_err(|why| ops.link.refusals.note(why))?;
                let new = change(old);
                let json = ops.encode_value(&new)?;
                ops.with_unknown_fields(self.name, key, json).map(|json| (new, json))
            };
            if scope.transaction.is_none() {
                return Ok(scope.ops.update(self.name, key, change).await?.0);
            }
            let old = scope.ops.read(self.name, key).await?;
            let (new, json) = change(scope.ops, old).await?;
            scope.write(self.name, key, Some(&json)).await.map(|()| new)
        })
    }

    /// Reads an object. Also returns the condition that it has changed since, for [`Ctx::wait`].
    pub fn watch<'key: 'a, C: FunctionCtx>(
        self,
        ctx: &'a mut C,
        key: &'key (impl AsRef<[u8]> + ?Sized),
    ) -> C::Answer<'a, (Option<T>, Until<'key>)> {
        C::answer(async move {
            let value = ctx.scope().ops.read(self.name, key.as_ref()).await?;
            let changed = Until::changed(self.name, key, value.as_deref());
            Ok((self.parse(ctx.scope().ops, key.as_ref(), value)?, changed))
        })
    }

    /// Waits for a promise, as [`Ctx::promise`] does. Returns `None` if the deadline comes first.
    ///
    /// A client cannot resolve it with a value that is not JSON, or that does not fit a `bool`, a number or a
    /// `String`. If the value still has another type, each attempt fails until `halfmoon table put` corrects
    /// it, or the call is moved to a version that reads it.
    pub fn promise<C: FunctionCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
        deadline: impl Into<Option<SystemTime>>,
    ) -> C::Answer<'a, Option<T>> {
        let deadline = deadline.into();
        C::answer(async move {
            let (ops, key) = (ctx.scope().ops, key.as_ref());
            let Some(mut value) = ops.promise(self.name, key, deadline).await? else {
                return Ok(None);
            };
            loop {
                let why = match ops.parse_stored(self.name, key, Some(&value), self.removed) {
                    Ok(parsed) => return Ok(parsed),
                    Err(why) => why.to_string(),
                };
                let corrected = ops.correction(self.name, key, &value, &why).await?;
                value = corrected.ok_or_else(|| unreadable(ops, why))?;
            }
        })
    }

    /// Gives a promise a value, unless it has one. Returns the value that it has now.
    pub fn resolve<C: FunctionCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
        value: impl Like<T>,
    ) -> C::Answer<'a, T> {
        let value = ctx.scope().ops.encode_value(&value);
        C::answer(async move {
            let first = ctx.scope().ops.resolve(self.name, key.as_ref(), &value?).await?;
            parse_object(&first, self.name, key.as_ref())
                .map_err(|why| unreadable(ctx.scope().ops, why))
        })
    }

    fn parse(self, ops: &mut Ops, key: &[u8], value: Option<Value>) -> Result<Option<T>> {
        ops.parse_stored(self.name, key, value.as_deref(), self.removed)
            .map_err(|why| unreadable(ops, why))
    }
}

/// The error for something stored that another version may read.
fn unreadable(ops: &mut Ops, why: impl fmt::Display) -> Error {
    ops.link.flaws.note_unreadable(&why);
    Error::retry(why)
}

impl<T> Clone for JsonTable<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for JsonTable<T> {}

impl<T> fmt::Debug for JsonTable<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JsonTable").field(&self.name).finish()
    }
}

impl<T> From<JsonTable<T>> for Table {
    fn from(table: JsonTable<T>) -> Self {
        Self::new(table.name).reads(kinds_of::<T>())
    }
}

/// The kinds of values that may be a `T`. A table that is only written needs no `Deserialize`, so this goes
/// by the name of the type. Any type that it does not know may read all JSON.
fn kinds_of<T>() -> &'static [&'static str] {
    match std::any::type_name::<T>() {
        "bool" => &["boolean"],
        "u8" | "u16" | "u32" | "u64" | "u128" | "usize" | "i8" | "i16" | "i32" | "i64" | "i128"
        | "isize" => &["integer"],
        "f32" | "f64" => &["integer", "number"],
        "alloc::string::String" => &["string"],
        _ => &["string", "integer", "number", "boolean", "array", "object", "null"],
    }
}
