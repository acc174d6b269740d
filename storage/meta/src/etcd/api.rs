//! Requests and responses of etcd's JSON gateway. Bytes are in base64, and 64-bit numbers are strings. Fields
//! with default values are left out.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::{Entry, MetaError, Revision};

/// A request for one key, or for the keys from `key` to before `range_end`.
#[derive(Clone, Serialize, Default)]
pub(super) struct Range {
    pub(super) key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) range_end: String,
    pub(super) limit: u64,
    pub(super) count_only: bool,
}

/// A request to carry out `success` if all comparisons hold, and `failure` otherwise.
#[derive(Serialize)]
pub(super) struct Transaction {
    pub(super) compare: Vec<Compare>,
    pub(super) success: Vec<Op>,
    pub(super) failure: Vec<Op>,
}

#[derive(Serialize)]
pub(super) struct Compare {
    key: String,
    target: &'static str,
    result: &'static str,
    mod_revision: u64,
}

#[derive(Serialize)]
pub(super) enum Op {
    #[serde(rename = "request_range")]
    Range(Range),
    #[serde(rename = "request_put")]
    Put { key: String, value: String },
    #[serde(rename = "request_delete_range")]
    Delete { key: String },
}

#[derive(Deserialize)]
pub(super) struct RangeReply {
    #[serde(default)]
    pub(super) kvs: Vec<KeyValue>,
    #[serde(default, deserialize_with = "number")]
    pub(super) count: u64,
}

#[derive(Deserialize)]
pub(super) struct KeyValue {
    key: String,
    #[serde(default)]
    value: String,
    #[serde(deserialize_with = "number")]
    mod_revision: u64,
}

#[derive(Deserialize)]
pub(super) struct TransactionReply {
    pub(super) header: Header,
    #[serde(default)]
    pub(super) succeeded: bool,
    #[serde(default)]
    pub(super) responses: Vec<Response>,
}

#[derive(Deserialize)]
pub(super) struct Header {
    #[serde(deserialize_with = "number")]
    pub(super) revision: u64,
}

#[derive(Deserialize)]
pub(super) struct Response {
    #[serde(rename = "response_range")]
    pub(super) range: Option<RangeReply>,
}

impl Range {
    /// One key.
    pub(super) fn one(key: &[u8]) -> Self {
        Self { key: STANDARD.encode(key), ..Self::default() }
    }

    /// All keys that begin with `prefix`. The range ends at the prefix with its last byte increased by one.
    /// That byte cannot overflow, because keys are ASCII.
    pub(super) fn under(prefix: &[u8]) -> Self {
        let mut end = prefix.to_vec();
        if let Some(last) = end.last_mut() {
            *last = last.saturating_add(1);
        }
        Self { range_end: STANDARD.encode(end), ..Self::one(prefix) }
    }
}

impl Compare {
    /// Compares the revision at which the key was last written. Revision 0 means that the key has no value.
    pub(super) fn modified_at(key: &[u8], revision: Revision) -> Self {
        let key = STANDARD.encode(key);
        Self { key, target: "MOD", result: "EQUAL", mod_revision: revision.0 }
    }
}

impl Op {
    pub(super) fn put(key: &[u8], value: &[u8]) -> Self {
        Self::Put { key: STANDARD.encode(key), value: STANDARD.encode(value) }
    }

    pub(super) fn delete(key: &[u8]) -> Self {
        Self::Delete { key: STANDARD.encode(key) }
    }
}

impl KeyValue {
    /// The key.
    pub(super) fn name(&self) -> Result<String, MetaError> {
        let bytes = STANDARD.decode(&self.key).map_err(|error| corrupt(&self.key, &error))?;
        String::from_utf8(bytes).map_err(|error| corrupt(&self.key, &error))
    }

    pub(super) fn entry(self) -> Result<Entry, MetaError> {
        let value = STANDARD.decode(&self.value).map_err(|error| corrupt(&self.key, &error))?;
        Ok(Entry { value, revision: Revision(self.mod_revision) })
    }
}

fn corrupt(key: &str, why: &dyn std::fmt::Display) -> MetaError {
    MetaError::Corrupt { place: format!("etcd's key {key} (base64)"), why: why.to_string() }
}

/// Parses a number that is written as a JSON string or as a JSON number.
fn number<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum TextOrNumber {
        Text(String),
        Number(u64),
    }
    match TextOrNumber::deserialize(from)? {
        TextOrNumber::Text(text) => text.parse().map_err(D::Error::custom),
        TextOrNumber::Number(number) => Ok(number),
    }
}
