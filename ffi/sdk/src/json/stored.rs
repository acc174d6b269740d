//! Reads and writes objects as JSON. A write keeps the [fields](super::fields) that its type does not know,
//! so each attempt remembers the objects that it has read.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use halfmoon_channel::broken;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::{Survey, Written};
use super::parts::{Origins, Place, Reads, hash};
use super::shapes::{has_all_shapes, names_of, shapes_of};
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
    /// The tables whose objects with unknown fields have had to make room.
    forgotten: BTreeSet<String>,
    /// Hashes of the names in the objects. A write without any of them has taken no part of an object.
    names: BTreeSet<u64>,
    /// The objects whose names are not among those yet. An attempt that only reads needs none.
    unlisted: BTreeSet<Place>,
    /// The objects whose names are, and that no write has resembled yet.
    listed: BTreeSet<Place>,
    /// Hashes of tables, each with the shapes of an object that has no unknown field.
    known_shapes: BTreeSet<u64>,
    /// Whether any unknown field was found.
    has_unknown: bool,
}

struct Object {
    table: String,
    /// The value that was read; empty if it has no fields.
    stored: Vec<u8>,
    reads: Reads,
    /// `None`: the type was not asked yet.
    has_unknown: Option<bool>,
    is_deleted: bool,
    /// The last write since then, if that may have lost a field.
    written: Option<Vec<u8>>,
    survey: Option<Box<Survey>>,
}

impl Object {
    fn new(table: &str, stored: &[u8], reads: Reads) -> Self {
        let (table, stored) = (table.to_owned(), stored.to_vec());
        Self {
            table,
            stored,
            reads,
            has_unknown: None,
            is_deleted: false,
            written: None,
            survey: None,
        }
    }

    fn has_unknown(&mut self) -> bool {
        *self.has_unknown.get_or_insert_with(|| self.reads.skips_field_of(&self.stored))
    }

    /// The same, but one object stands for all of its table that have these shapes. Most have the same.
    fn has_unknown_like(&mut self, shapes: &[u64], known_shapes: &mut BTreeSet<u64>) -> bool {
        let kind = hash((&self.table, shapes));
        let has_unknown = !known_shapes.contains(&kind) && self.has_unknown();
        known_shapes.extend((!has_unknown).then_some(kind));
        has_unknown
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
        names: BTreeSet::new(),
        unlisted: BTreeSet::new(),
        listed: BTreeSet::new(),
        known_shapes: BTreeSet::new(),
        has_unknown: false,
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
            self.forget();
        }
        self.bytes += weight(value);
        let place = Place::of_object(table, key);
        self.unlisted.insert(place);
        if let Some(earlier) = self.objects.insert(place, Object::new(table, value, reads)) {
            self.bytes -= weight(&earlier.stored);
            self.written_bytes -= earlier.written.map_or(0, |json| json.len());
        }
    }

    fn find(&self, table: &str, key: &[u8]) -> Option<&Object> {
        if self.objects.is_empty() { None } else { self.objects.get(&Place::of_object(table, key)) }
    }

    /// Whether a write of this JSON may lose a field, of this object or of another one. This is quick, unless
    /// a type has to be asked about a value. That happens once for each.
    fn is_at_risk(&mut self, table: &str, key: &[u8], json: &[u8]) -> bool {
        if self.objects.is_empty() {
            return self.forgotten.contains(table);
        }
        let place = Place::of_object(table, key);
        let is_own_at_risk = match self.objects.get_mut(&place) {
            Some(own) => {
                !own.stored.is_empty() && !has_all_shapes(&own.stored, json) && own.has_unknown()
            }
            None => self.forgotten.contains(table),
        };
        self.has_unknown |= is_own_at_risk;

        self.unlisted.retain(|other| {
            if *other != place {
                names_of(&self.objects[other].stored, |name| _ = self.names.insert(name));
                self.listed.insert(*other);
            }
            *other == place
        });
        let mut shares_name = false;
        if !self.names.is_empty() {
            names_of(json, |name| shares_name |= self.names.contains(&name));
        }
        if shares_name {
            self.ask_about_listed(json);
        }
        is_own_at_risk || self.has_unknown && shares_name
    }

    /// Finds out whether a listed object has unknown fields, unless `json` has all of them.
    fn ask_about_listed(&mut self, json: &[u8]) {
        let (listed, written) =
            (std::mem::take(&mut self.listed), LazyCell::new(|| shapes_of(json)));
        for place in listed {
            let Some(object) = self.objects.get_mut(&place) else { continue };
            let shapes = shapes_of(&object.stored);
            self.has_unknown |= !shapes.iter().all(|shape| written.binary_search(shape).is_ok())
                && object.has_unknown_like(&shapes, &mut self.known_shapes);
        }
    }

    /// Makes room. Only the objects with unknown fields are missed afterwards.
    fn forget(&mut self) {
        let Self { objects, mut forgotten, mut known_shapes, .. } =
            std::mem::replace(self, Self::NOTHING);
        for mut object in objects.into_values() {
            if !forgotten.contains(&object.table)
                && object.has_unknown_like(&shapes_of(&object.stored), &mut known_shapes)
            {
                forgotten.insert(object.table);
            }
        }
        self.forgotten = forgotten;
    }

    /// The bytes to write for this JSON. The error says why a field would be lost.
    pub(super) fn write(
        &mut self,
        table: &str,
        key: &[u8],
        json: Vec<u8>,
        origins: impl FnOnce() -> Origins,
    ) -> Result<Vec<u8>, String> {
        if !self.is_at_risk(table, key, &json) || broken!(UnknownFieldErased) {
            return Ok(json);
        }
        self.note_write(table, key, &json)?;
        self.keep_fields(table, key, &origins())
    }

    /// Notes a deletion. Fails if that would end a move to another key, and so lose a field.
    pub(super) fn delete(&mut self, table: &str, key: &[u8]) -> Result<(), String> {
        let Some(object) = self.objects.get_mut(&Place::of_object(table, key)) else {
            self.note(table, key, &[], Reads::NOTHING);
            return Ok(());
        };
        self.written_bytes -= object.written.take().map_or(0, |json| json.len());
        (object.is_deleted, object.survey) = (true, None);
        if object.stored.is_empty() || self.written_bytes == 0 {
            return Ok(());
        }
        self.keep_fields(table, key, &Origins::default()).map(drop)
    }

    /// Notes a write that is at risk. The error says why its fields could not be kept.
    fn note_write(&mut self, table: &str, key: &[u8], json: &[u8]) -> Result<(), String> {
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

        let unread = || Object::new(table, &[], Reads::NOTHING);
        let object = self.objects.entry(place).or_insert_with(unread);
        self.written_bytes += json.len();
        self.written_bytes -= object.written.replace(json.to_vec()).map_or(0, |json| json.len());
        object.survey = None;
        Ok(())
    }

    /// The bytes of the write that was just noted, with the unknown fields. The error says why one of them
    /// has no certain place.
    fn keep_fields(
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
    /// Parses the value of an object. The error names the object. `removed` has the fields that a later write
    /// drops.
    pub(crate) fn parse_stored<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
        value: Option<&[u8]>,
        removed: &'static [&'static str],
    ) -> Result<Option<T>> {
        let parsed = value.map(|value| parse_object(value, table, key)).transpose()?;
        let reads = |json: &[u8]| serde_json::from_slice::<T>(json).is_ok();
        self.remembered.note(table, key, value.unwrap_or_default(), Reads::Rust(reads, removed));
        Ok(parsed)
    }

    pub(super) async fn read_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
    ) -> Result<Option<T>> {
        let value = self.read(table, key).await?;
        self.parse_stored(table, key, value.as_deref(), &[])
    }

    pub(super) async fn read_latest_json<T: DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
    ) -> Result<Option<T>> {
        let value = self.read_latest(table, key).await?;
        self.parse_stored(table, key, value.as_deref(), &[])
    }

    pub(super) async fn update_json<T: Serialize + DeserializeOwned>(
        &mut self,
        table: &str,
        key: &[u8],
        mut change: impl FnMut(Option<T>) -> T,
    ) -> Result<T> {
        let change = async |ops: &mut Self, old: Option<Value>| {
            let new = change(ops.parse_stored(table, key, old.as_deref(), &[])?);
            drop(old);
            ops.with_unknown_fields(table, key, encode_stored(&new)?).map(|json| (new, json))
        };
        Ok(self.update(table, key, change).await?.0)
    }

    /// The bytes to write for this JSON.
    pub(crate) fn with_unknown_fields(
        &mut self,
        table: &str,
        key: &[u8],
        json: Vec<u8>,
    ) -> Result<Vec<u8>> {
        self.before_write(table, key, json, Origins::default)
    }

    /// The same, in a language that knows the origins of the value's parts.
    pub(crate) fn before_write(
        &mut self,
        table: &str,
        key: &[u8],
        json: Vec<u8>,
        origins: impl FnOnce() -> Origins,
    ) -> Result<Vec<u8>> {
        let kept = self.remembered.write(table, key, json, origins);
        kept.map_err(|why| self.end_before_loss(table, key, &why))
    }

    /// Fails if a deletion would end a move to another key, and so lose a field.
    pub(crate) fn before_delete(&mut self, table: &str, key: &[u8]) -> Result<()> {
        self.remembered.delete(table, key).map_err(|why| self.end_before_loss(table, key, &why))
    }

    /// Ends the attempt, because a write would erase a field.
    fn end_before_loss(&mut self, table: &str, key: &[u8], why: &str) -> Error {
        self.link.end_with(Error::retry(format!(
            "table {table}, key {:?}: a function has to keep the fields that it does not know, but {why}. \
             Resume the call with a version that has all fields, or that declares them as `removed`",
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
