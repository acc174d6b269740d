//! Change feeds: the commits of a table, in their order.

use std::borrow::Cow;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::objects::{FlatObject, Object, present};
use crate::words::words;

/// The longest pause between two events of a feed, in seconds.
pub const HEARTBEAT_EVERY_S: u64 = 5;

words! {
    /// What an event of a feed is.
    EventKind {
        /// What one commit has changed.
        Commit = "commit",
        /// Some objects of a snapshot, as they are at the position of the event.
        Snapshot = "snapshot",
        /// Nothing has changed up to the position of the event.
        Heartbeat = "heartbeat",
    }
}

/// The query of a request for a feed. Without a key or a prefix, the feed is of the whole table. Without a
/// cursor or a snapshot, it begins now.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default, deny_unknown_fields)]
pub struct ChangesQuery {
    /// Only this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The same in base64, if the key is not text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
    /// Only keys that begin with this text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The same in base64, if the prefix is not text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_base64: Option<String>,
    /// The cursor of the last event that the reader has got. The header `Last-Event-ID` overrides it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// Whether a reader without a cursor first gets the objects that exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<bool>,
    /// Whether values in JSON come as `text`, too. No parser rounds their numbers then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub exact: Option<bool>,
}

/// An event of a feed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Event", bound = ""))]
pub struct Event<C = Change> {
    /// A reader that passes this as `after` gets exactly the later events, at any engine.
    pub cursor: String,
    /// What the event is.
    pub kind: EventKind,
    /// Its position in the log. It compares with the cursor of a call.
    pub position: u64,
    /// The time of a commit, in ms since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_ms: Option<u64>,
    /// Whether a snapshot is whole with this event.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub complete: bool,
    /// The objects with their new values.
    #[cfg_attr(test, schemars(with = "Vec<FlatChange<'_>>"))]
    pub changes: Vec<C>,
}

/// A write of one object.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Change<B = Vec<u8>> {
    /// The object's key.
    pub key: B,
    /// What the object has since.
    pub value: NewValue<B>,
}

/// What an object has after a change.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub enum NewValue<B = Vec<u8>> {
    /// It is deleted.
    #[default]
    Deleted,
    /// This value.
    Bytes(B),
    /// A value of more than 32 KiB. The reader has to fetch it.
    Long,
}

/// A key of a table, with its new value.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Change"))]
#[serde(default)]
struct FlatChange<'a> {
    /// The key, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    /// Any other key, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_base64: Option<String>,
    /// The value, if it is JSON. Its bytes are exactly those that stand here.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    #[cfg_attr(test, schemars(with = "Option<serde_json::Value>"))]
    value: Option<Cow<'a, RawValue>>,
    /// The value, if it is other text, or `null`.
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<Cow<'a, str>>,
    /// Any other value, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    base64: Option<String>,
    /// Whether the object is deleted.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    deleted: bool,
    /// Whether the value has more than 32 KiB, and so is left out.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    long: bool,
}

impl ChangesQuery {
    /// Only this key.
    #[must_use]
    pub fn key(self, key: &[u8]) -> Self {
        let crate::objects::GetQuery { key, key_base64 } = crate::objects::GetQuery::of(key);
        Self { key, key_base64, ..self }
    }

    /// Only the keys that begin with these bytes.
    #[must_use]
    pub fn prefix(self, prefix: &[u8]) -> Self {
        let Self { key: prefix, key_base64: prefix_base64, .. } = Self::default().key(prefix);
        Self { prefix, prefix_base64, ..self }
    }
}

impl Serialize for Change {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let value = match &self.value {
            NewValue::Bytes(bytes) => NewValue::Bytes(&bytes[..]),
            NewValue::Deleted => NewValue::Deleted,
            NewValue::Long => NewValue::Long,
        };
        Change { key: &self.key[..], value }.written(false).serialize(to)
    }
}

impl<'a> Change<&'a [u8]> {
    /// The change as an engine writes it. See [`ChangesQuery::exact`].
    #[must_use]
    pub fn written(self, is_exact: bool) -> impl Serialize + use<'a> {
        let (bytes, deleted, long) = match self.value {
            NewValue::Bytes(bytes) => (Some(bytes), false, false),
            NewValue::Deleted => (None, true, false),
            NewValue::Long => (None, false, true),
        };
        let FlatObject { key, key_base64, value, text, base64 } =
            FlatObject::of(self.key, bytes, is_exact);
        FlatChange { key, key_base64, value, text, base64, deleted, long }
    }
}

impl<'de> Deserialize<'de> for Change {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let FlatChange { key, key_base64, value, text, base64, deleted, long } =
            FlatChange::deserialize(from)?;
        let Object { key, value } = FlatObject { key, key_base64, value, text, base64 }.parse()?;
        let value = match (value, deleted, long) {
            (Some(bytes), false, false) => NewValue::Bytes(bytes),
            (None, true, false) => NewValue::Deleted,
            (None, false, true) => NewValue::Long,
            _ => return Err(serde::de::Error::custom("a change has a value, `deleted` or `long`")),
        };
        Ok(Self { key, value })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_comes_back_the_same_and_an_unclear_one_is_refused() {
        for (value, line) in [
            (NewValue::Bytes(b"1.50".to_vec()), r#"{"key":"k","value":1.50}"#),
            (NewValue::Bytes(b"\n\ndata: x".to_vec()), r#"{"key":"k","text":"\n\ndata: x"}"#),
            (NewValue::Deleted, r#"{"key":"k","deleted":true}"#),
            (NewValue::Long, r#"{"key":"k","long":true}"#),
        ] {
            let change = Change { key: b"k".to_vec(), value };
            assert_eq!(serde_json::to_string(&change).unwrap(), line);
            assert_eq!(serde_json::from_str::<Change>(line).unwrap(), change);
        }
        for line in [r#"{"key":"k"}"#, r#"{"key":"k","value":1,"deleted":true}"#] {
            assert!(serde_json::from_str::<Change>(line).is_err(), "{line}");
        }
    }
}
