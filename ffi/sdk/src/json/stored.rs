//! Reads and writes objects as JSON. A call of a replaced version keeps the [fields](super::fields) that it
//! does not know, so each attempt remembers the objects that it has read.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_channel::{Answer, Operation};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::{Survey, Written};
use super::parts::{Origins, Place, Reads};
use super::shapes::{COMPARED_MAX_BYTES, Samples, has_all_shapes};
use super::{BYTE_ORDER_MARK, encode_stored};
use crate::ops::Ops;
use crate::{Error, Result, Value};

/// The most bytes of the objects that one attempt remembers. It remembers as many bytes of its writes.
const REMEMBERED_MAX_BYTES: usize = 32 << 20;
/// About what one such object takes besides its key and its value.
const OVERHEAD_BYTES: usize = 128;

/// The objects that an attempt has read as JSON, and those to which it may have moved a part of them.
pub(crate) struct Remembered {
    /// An object without fields is left out, unless it has an entry or its table is in `forgotten`.
    objects: BTreeMap<Place, Object>,
    bytes: usize,
    written_bytes: usize,
    /// The tables whose objects have had to make room.
    forgotten: BTreeSet<String>,
    samples: Samples,
    /// The objects that are not among the samples yet. An attempt that only reads needs none.
    unsampled: BTreeSet<Place>,
}

struct Object {
    table: String,
    /// The value that was read; empty if it has no fields.
    stored: Vec<u8>,
    reads: Reads,
    is_deleted: bool,
    /// The last write since then, if that may have lost a field. The journal may have answered it, so its
    /// survey is made when a later write needs it.
    written: Option<Vec<u8>>,
    survey: Option<Box<Survey>>,
}

impl Object {
    fn new(table: &str, stored: &[u8], reads: Reads) -> Self {
        let (table, stored) = (table.to_owned(), stored.to_vec());
        Self { table, stored, reads, is_deleted: false, written: None, survey: None }
    }

    /// Makes the survey. Returns what is written, with the unknown fields.
    fn survey(&mut self, place: Place, origins: &Origins) -> Result<Vec<u8>, String> {
        let written = match (self.written.as_deref(), self.is_deleted) {
            (None, false) => Written::Nothing,
            (Some(json), false) => Written::Value(json),
            (json, true) => Written::AfterDeletion(json.unwrap_or_default()),
        };
        let (survey, merged) = Survey::new((&self.stored, place), &self.reads, written, origins)?;
        self.survey = Some(Box::new(survey));
        Ok(merged)
    }
}

impl Remembered {
    pub(crate) const NOTHING: Self = Self {
        objects: BTreeMap::new(),
        bytes: 0,
        written_bytes: 0,
        forgotten: BTreeSet::new(),
        samples: Samples::NONE,
        unsampled: BTreeSet::new(),
    };

    /// Notes the value of an object, and the type that has read it. One that does not exist is empty.
    pub(crate) fn note(&mut self, table: &str, key: &[u8], value: &[u8], reads: Reads) {
        let value = value.strip_prefix(BYTE_ORDER_MARK).unwrap_or(value);
        let value = if value.contains(&b'{') { value } else { &[] };
        if value.is_empty() && self.find(table, key).is_none() && !self.forgotten.contains(table) {
            return;
        }

        let weight = |value: &[u8]| OVERHEAD_BYTES + key.len() + value.len();
        if self.bytes + weight(value) > REMEMBERED_MAX_BYTES {
            let objects = std::mem::take(&mut self.objects).into_values();
            self.forgotten.extend(objects.map(|object| object.table));
            (self.bytes, self.written_bytes) = (0, 0);
            self.unsampled.clear();
        }
        self.bytes += weight(value);
        let place = Place::of_object(table, key);
        self.unsampled.insert(place);
        if let Some(earlier) = self.objects.insert(place, Object::new(table, value, reads)) {
            self.bytes -= weight(&earlier.stored);
            self.written_bytes -= earlier.written.map_or(0, |json| json.len());
        }
    }

    fn find(&self, table: &str, key: &[u8]) -> Option<&Object> {
        if self.objects.is_empty() { None } else { self.objects.get(&Place::of_object(table, key)) }
    }

    /// Whether a write of this JSON may lose a field, of this object or of another one. This is quick.
    pub(super) fn is_at_risk(&mut self, table: &str, key: &[u8], json: &[u8]) -> bool {
        let own = self.find(table, key);
        let is_own_safe =
            own.map_or(!self.forgotten.contains(table), |Object { stored, .. }| {
                stored.is_empty()
                    || stored.len().max(json.len()) <= COMPARED_MAX_BYTES
                        && has_all_shapes(stored, json)
            });
        if !is_own_safe || self.objects.len() == usize::from(own.is_some()) {
            return !is_own_safe;
        }

        for place in std::mem::take(&mut self.unsampled) {
            self.samples.add(&self.objects[&place].stored);
        }
        self.samples.may_have_lost_field_in(json)
    }

    /// Notes a write that is at risk. The error says why its fields could not be kept.
    pub(super) fn note_write(
        &mut self,
        table: &str,
        key: &[u8],
        json: &[u8],
    ) -> Result<(), String> {
        let place = Place::of_object(table, key);
        let weight = OVERHEAD_BYTES + key.len();
        if !self.objects.contains_key(&place) {
            if self.forgotten.contains(table) || self.bytes + weight > REMEMBERED_MAX_BYTES {
                return Err("it has read too much since it last read this object".to_owned());
            }
            self.bytes += weight;
        }
        if self.written_bytes + json.len() > REMEMBERED_MAX_BYTES {
            self.objects.values_mut().for_each(|object| object.written = None);
            self.written_bytes = 0;
        }

        let unread = || Object::new(table, &[], Reads::Rust(|_| false));
        let object = self.objects.entry(place).or_insert_with(unread);
        self.written_bytes += json.len();
        self.written_bytes -= object.written.replace(json.to_vec()).map_or(0, |json| json.len());
        object.survey = None;
        Ok(())
    }

    /// Notes a deletion. Returns whether the fields of the object may have been moved to another one.
    pub(super) fn note_deletion(&mut self, table: &str, key: &[u8]) -> bool {
        let Some(object) = self.objects.get_mut(&Place::of_object(table, key)) else {
            self.note(table, key, &[], Reads::Rust(|_| false));
            return false;
        };
        self.written_bytes -= object.written.take().map_or(0, |json| json.len());
        (object.is_deleted, object.survey) = (true, None);
        !object.stored.is_empty() && self.written_bytes > 0
    }

    /// The bytes of the write that was just noted, with the unknown fields. The error says why one of them
    /// has no certain place.
    pub(super) fn keep_fields(
        &mut self,
        table: &str,
        key: &[u8],
        origins: &Origins,
    ) -> Result<Vec<u8>, String> {
        let (own, mut merged) = (Place::of_object(table, key), Vec::new());
        for (place, object) in self.objects.iter_mut().filter(|(_, it)| it.survey.is_none()) {
            if *place == own {
                merged = object.survey(own, origins)?;
            } else {
                object.survey(*place, &Origins::default())?;
            }
        }

        let others = self.objects.iter().filter(|(place, _)| **place != own);
        let others = Vec::from_iter(others.filter_map(|(_, it)| it.survey.as_deref()));
        let survey = self.objects.get(&own).and_then(|it| it.survey.as_deref());
        survey.expect("a write that is noted has an entry").check(&others).map(|()| merged)
    }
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
        self.remembered.note(table, key, value.unwrap_or_default(), Reads::Rust(reads));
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
        self.before_write(table, key, json, Origins::default).await
    }

    /// The same, in a language that knows the origins of the value's parts.
    pub(crate) async fn before_write(
        &mut self,
        table: &str,
        key: &[u8],
        json: Vec<u8>,
        origins: impl FnOnce() -> Origins,
    ) -> Result<Vec<u8>> {
        if !self.remembered.is_at_risk(table, key, &json) {
            return Ok(json);
        }
        let noted = self.remembered.note_write(table, key, &json);
        if !self.is_replaced().await? {
            return Ok(json);
        }
        let kept = noted.and_then(|()| self.remembered.keep_fields(table, key, &origins()));
        kept.map_err(|why| self.end_before_loss(table, key, &why))
    }

    /// Fails if a deletion would end a move to another key, and so lose a field.
    pub(crate) async fn before_delete(&mut self, table: &str, key: &[u8]) -> Result<()> {
        if !self.remembered.note_deletion(table, key) || !self.is_replaced().await? {
            return Ok(());
        }
        let kept = self.remembered.keep_fields(table, key, &Origins::default());
        kept.map(drop).map_err(|why| self.end_before_loss(table, key, &why))
    }

    async fn is_replaced(&mut self) -> Result<bool> {
        Ok(self.link.knows_releases()
            && matches!(self.link.request(&Operation::IsReplaced).await?, Answer::Done))
    }

    /// Ends the attempt, because a write would erase a field.
    fn end_before_loss(&mut self, table: &str, key: &[u8], why: &str) -> Error {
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
