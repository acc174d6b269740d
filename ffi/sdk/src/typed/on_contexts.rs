//! Three operations of a [`JsonTable`] are methods of the contexts, too.

use serde::Serialize;
use serde::de::DeserializeOwned;

#[cfg(feature = "async")]
use crate::{AsyncCtx, AsyncTxn};
use crate::{Ctx, JsonTable, Result, Txn};

/// Operations on a [`JsonTable`].
impl Ctx {
    /// Reads an object.
    pub fn get<T: DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<T>> {
        table.get(self, key)
    }

    /// Writes an object.
    pub fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        table.put(self, key, value)
    }

    /// Replaces an object by the result of `change`, like [`Ctx::update`]. Returns the new value.
    pub fn change<T: Serialize + DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        table.change(self, key, change)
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
        table.get(self, key)
    }

    /// Writes an object when the transaction commits.
    pub fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        table.put(self, key, value)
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
        table.get(self, key).await
    }

    /// Writes an object.
    pub async fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        table.put(self, key, value).await
    }

    /// Replaces an object by the result of `change`, like [`AsyncCtx::update`]. Returns the new value.
    pub async fn change<T: Serialize + DeserializeOwned>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        table.change(self, key, change).await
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
        table.get(self, key).await
    }

    /// Writes an object when the transaction commits.
    pub async fn put<T: Serialize>(
        &mut self,
        table: JsonTable<T>,
        key: impl AsRef<[u8]>,
        value: &T,
    ) -> Result<()> {
        table.put(self, key, value).await
    }
}
