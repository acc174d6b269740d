//! Reads and writes objects as JSON. A call of a replaced version keeps the [fields](super::fields) that it
//! does not know, so each attempt remembers the objects that it has read.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_channel::{Answer, Operation};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::{has_all_shapes, keep_fields};
use super::{BYTE_ORDER_MARK, encode_stored};
use crate::ops::Ops;
use crate::{Error, Result, Value};

/// The most bytes of the objects that one attempt remembers.
const REMEMBERED_MAX_BYTES: usize = 32 << 20;
/// About what one such object takes besides its key and its value.
const OVERHEAD_BYTES: usize = 128;
/// To compare the names in longer values takes more time than to ask the engine.
const COMPARED_MAX_BYTES: usize = 4096;

/// Whether a type reads this JSON.
type Reads = fn(&[u8]) -> bool;

/// The objects that an attempt has read as JSON.
pub(crate) struct Remembered {
    /// By the table, a slash and the key. An object without fields is left out, unless it has an entry or its
    /// table is in `forgotten`.
    objects: BTreeMap<Vec<u8>, (Vec<u8>, Reads)>,
    bytes: usize,
    /// The tables whose objects have had to make room.
    forgotten: BTreeSet<Vec<u8>>,
}

impl Remembered {
    pub(crate) const NOTHING: Self =
        Self { objects: BTreeMap::new(), bytes: 0, forgotten: BTreeSet::new() };

    /// Notes the value of an object, and the type that has read it. One that does not exist is empty.
    pub(crate) fn note(&mut self, table: &str, key: &[u8], value: &[u8], reads: Reads) {
        let value = value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value);
        let value = if value.contains(&b'{') { value } else { &[] };
        if value.is_empty() && self.find(table, key).is_none() && !self.has_forgotten(table) {
            return;
        }

        let weight = |value: &[u8]| OVERHEAD_BYTES + key.len() + value.len();
        if self.bytes + weight(value) > REMEMBERED_MAX_BYTES {
            let names = std::mem::take(&mut self.objects).into_keys();
            self.forgotten
                .extend(names.map(|name| name.into_iter().take_while(|it| *it != b'/').collect()));
            self.bytes = 0;
        }
        self.bytes += weight(value);
        let earlier = self.objects.insert(name(table, key), (value.to_vec(), reads));
        self.bytes -= earlier.map_or(0, |(value, _)| weight(&value));
    }

    fn find(&self, table: &str, key: &[u8]) -> Option<&(Vec<u8>, Reads)> {
        if self.objects.is_empty() { None } else { self.objects.get(&name(table, key)) }
    }

    fn has_forgotten(&self, table: &str) -> bool {
        self.forgotten.contains(table.as_bytes())
    }
}

fn name(table: &str, key: &[u8]) -> Vec<u8> {
    [table.as_bytes(), b"/", key].concat()
}

impl Ops {
    /// Parses the value of an object. The error names the object.
    pub(crate) fn parse_stored<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Option<T>> {
        let parsed = value.map(|value| parse_object(value, table, key)).transpose()?;
        let reads = |json: &[u8]| serde_json::from_slice::<T>(json).is_ok();
        self.remembered.note(table, key, value.unwrap_or_default(), reads);
        Ok(parsed)
    }

    pub(super) async fn read_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
    ) -> Result<Option<T>> {
        let value = self.read(table, key).await?;
        self.parse_stored(table, key, value.as_deref())
    }

    pub(super) async fn read_latest_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
    ) -> Result<Option<T>> {
        let value = self.read_latest(table, key).await?;
        self.parse_stored(table, key, value.as_deref())
    }

    pub(super) async fn update_json<T: Serialize + DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        let change = async |ops: &mut Self, old: Option<Value>| {
            let new = change(ops.parse_stored(table, key, old.as_deref())?);
            drop(old);
            ops.with_unknown_fields(table, key, encode_stored(&new)?).await.map(|json| (new, json))
        };
        Ok(self.update(table, key, change).await?.0)
    }

    /// The bytes to write for this JSON.
    pub(crate) async fn with_unknown_fields(
        &mut self,
        table: &str,
        key: &[u8],
        json: Vec<u8>,
    ) -> Result<Vec<u8>> {
        let Some((stored, reads)) = self.value_at_risk(table, key, &json).await? else {
            return Ok(json);
        };
        keep_fields(&stored, &json, &reads).map_err(|why| self.end_before_loss(table, key, &why))
    }

    /// What the attempt has read of an object, if this version is replaced and `json` may lack a field of it.
    pub(crate) async fn value_at_risk(
        &mut self,
        table: &str,
        key: &[u8],
        json: &[u8],
    ) -> Result<Option<(Vec<u8>, Reads)>> {
        let is_safe = match self.remembered.find(table, key) {
            Some((stored, _)) => {
                stored.len().max(json.len()) <= COMPARED_MAX_BYTES && has_all_shapes(stored, json)
            }
            None => !self.remembered.has_forgotten(table),
        };
        if is_safe
            || !self.link.knows_releases()
            || !matches!(self.link.request(&Operation::IsReplaced).await?, Answer::Done)
        {
            return Ok(None);
        }

        let why = "it has read too much since it last read this object";
        let found = self.remembered.find(table, key).cloned();
        found.map(Some).ok_or_else(|| self.end_before_loss(table, key, why))
    }

    /// Ends the attempt, because a write would erase a field.
    pub(crate) fn end_before_loss(&mut self, table: &str, key: &[u8], why: &str) -> Error {
        self.link.end_with(Error::retry(format!(
            "table {table}, key {:?}: a replaced version has to keep all fields, but {why}. Resume the call \
             with the current version",
            String::from_utf8_lossy(key)
        )))
    }
}

/// Parses the value of an object. The error names the object.
pub(crate) fn parse_object<T: DeserializeOwned>(
    value: &[u8],
    table: &str,
    key: &[u8],
) -> Result<T> {
    serde_json::from_slice(value).map_err(|why| Error::Form {
        wanted: "JSON value of this type",
        why: format!("table {table}, key {:?}: {why}", String::from_utf8_lossy(key)),
    })
}
