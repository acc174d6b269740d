//! Tables whose values have a type.

use std::fmt;
use std::marker::PhantomData;
use std::time::SystemTime;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{AnyCtx, FunctionCtx, Like};
#[cfg(doc)]
use crate::Ctx;
use crate::json::{encode, parse_object, parse_stored, with_json};
use crate::{Error, Result, Table, Until, Value};

/// A table whose values are `T` as JSON.
///
/// A stored value may not be a `T`, because another version of the program has written it. That is not the
/// result of the call. The attempt fails with [`Error::Retry`], so the call can be resumed with a version
/// that reads the value.
pub struct JsonTable<T> {
    name: &'static str,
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
        Self { name, values: PhantomData }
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
        let value = encode(&value);
        C::answer(async move { ctx.scope().write(self.name, key.as_ref(), Some(&value?)).await })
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
                Error::retry(format!("table {}: the key \"{key}\" is not text", self.name))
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
            let key = key.as_ref();
            self.parse(ctx.scope().ops.read(self.name, key).await?, key)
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
                .map(|(value, key)| self.parse(value, key.as_ref()))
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
            let key = key.as_ref();
            self.parse(ctx.scope().ops.read_latest(self.name, key).await?, key)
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
            let mut change = |old| with_json(change(self.parse(old, key)?));
            if scope.transaction.is_none() {
                return Ok(scope.ops.update(self.name, key, change).await?.0);
            }
            let (new, json) = change(scope.ops.read(self.name, key).await?)?;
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
            Ok((self.parse(value, key.as_ref())?, changed))
        })
    }

    /// Waits for a promise, as [`Ctx::promise`] does. Returns `None` if the deadline comes first.
    pub fn promise<C: FunctionCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
        deadline: impl Into<Option<SystemTime>>,
    ) -> C::Answer<'a, Option<T>> {
        let deadline = deadline.into();
        C::answer(async move {
            let key = key.as_ref();
            self.parse(ctx.scope().ops.promise(self.name, key, deadline).await?, key)
        })
    }

    /// Gives a promise a value, unless it has one. Returns the value that it has now.
    pub fn resolve<C: FunctionCtx>(
        self,
        ctx: &'a mut C,
        key: impl AsRef<[u8]> + 'a,
        value: impl Like<T>,
    ) -> C::Answer<'a, T> {
        let value = encode(&value);
        C::answer(async move {
            let first = ctx.scope().ops.resolve(self.name, key.as_ref(), &value?).await?;
            parse_object(&first, self.name, key.as_ref()).map_err(Error::retry)
        })
    }

    fn parse(self, value: Option<Value>, key: &[u8]) -> Result<Option<T>> {
        parse_stored(value, self.name, key).map_err(Error::retry)
    }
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
        Self::new(table.name)
    }
}
