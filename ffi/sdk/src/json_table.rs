//! Tables whose values have a type.

use std::fmt;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::json::{parse_stored, with_json};
use crate::link::ready;
#[cfg(feature = "async")]
use crate::{AsyncCtx, AsyncTxn};
use crate::{Ctx, Error, Result, Table, Txn, Value};

/// A table whose values are `T` as JSON. [`Ctx::get`], [`Ctx::put`] and [`Ctx::change`] take it. Other
/// operations take its [name](JsonTable::name).
///
/// A stored value may not be a `T`, because another version of the program has written it. That is not the
/// result of the call. The attempt fails with [`Error::Retry`], so the call can be resumed with a version
/// that reads the value.
pub struct JsonTable<T> {
    name: &'static str,
    values: PhantomData<fn() -> T>,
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

    fn parse(self, value: Option<Value>, key: &[u8]) -> Result<Option<T>>
    where
        T: DeserializeOwned,
    {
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

/// Operations on a [`JsonTable`].
impl Ctx {
    /// Reads an object.
    pub fn get<T: DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        table.parse(self.read(table.name, &key)?, key.as_ref())
    }

    /// Writes an object.
    pub fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        self.write_json(table.name, key, value)
    }

    /// Replaces an object by the result of `change`, like [`Ctx::update`]. Returns the new value.
    pub fn change<T: Serialize + DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        let key = key.as_ref();
        let change = |old| with_json(change(table.parse(old, key)?));
        Ok(ready(self.ops.update(table.name, key, change))?.0)
    }
}

/// Operations on a [`JsonTable`].
impl Txn<'_> {
    /// Reads an object.
    pub fn get<T: DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        table.parse(self.read(table.name, &key)?, key.as_ref())
    }

    /// Writes an object when the transaction commits.
    pub fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        self.write_json(table.name, key, value)
    }
}

/// Operations on a [`JsonTable`].
#[cfg(feature = "async")]
impl AsyncCtx {
    /// Reads an object.
    pub async fn get<T: DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        table.parse(self.read(table.name, &key).await?, key.as_ref())
    }

    /// Writes an object.
    pub async fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        self.write_json(table.name, key, value).await
    }

    /// Replaces an object by the result of `change`, like [`AsyncCtx::update`]. Returns the new value.
    pub async fn change<T: Serialize + DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        let key = key.as_ref();
        let change = |old| with_json(change(table.parse(old, key)?));
        Ok(self.ops.update(table.name, key, change).await?.0)
    }
}

/// Operations on a [`JsonTable`].
#[cfg(feature = "async")]
impl AsyncTxn<'_> {
    /// Reads an object.
    pub async fn get<T: DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        table.parse(self.read(table.name, &key).await?, key.as_ref())
    }

    /// Writes an object when the transaction commits.
    pub async fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        self.write_json(table.name, key, value).await
    }
}
