//! The objects of tables: read, scanned, counted, written and dropped.

use std::borrow::Cow;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

/// The most objects of a page.
pub const PAGE_MAX: u32 = 1000;
/// The most objects of a batch.
pub const BATCH_MAX: usize = 10_000;
/// The most bytes of a batch, as JSON. The longest value fits, even if it doubles as a text of JSON.
pub const BATCH_MAX_BYTES: usize = 40 << 20;

/// A key of a table, with its value. As JSON, it has `key` or `key_base64`, and one of `value`, `text` and
/// `base64`. Other keys are refused, because an object with a misspelt value would be deleted.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Object {
    /// The key.
    pub key: Vec<u8>,
    /// The value. In a batch, an object without one is deleted.
    pub value: Option<Vec<u8>>,
}

/// A key of a table, with its value. In a batch, an object without a value is deleted.
#[derive(Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema), schemars(rename = "Object"))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FlatObject<'a> {
    /// The key, if it is text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<Cow<'a, str>>,
    /// Any other key, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key_base64: Option<String>,
    /// The value, if it is JSON. Its bytes are exactly those that stand here.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    #[cfg_attr(test, schemars(with = "Option<serde_json::Value>"))]
    pub(crate) value: Option<Cow<'a, RawValue>>,
    /// The value, if it is other text. An engine writes the value `null` here, too.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub(crate) text: Option<Cow<'a, str>>,
    /// Any other value, in base64.
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "present")]
    pub(crate) base64: Option<String>,
}

/// Reads a key that is there. `null` does not count as a missing key, which would delete the object.
pub(crate) fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    from: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(from).map(Some)
}

/// A value as JSON within one line, if its bytes come back the same from there. Many clients leave out a key
/// that is `null`. If they wrote such an object again, they would delete it.
fn as_json(text: &str) -> Option<&RawValue> {
    let json = serde_json::from_str::<Option<&RawValue>>(text).ok()??;
    (json.get().len() == text.len() && !text.contains(char::is_control)).then_some(json)
}

fn as_text(value: &[u8]) -> Option<&str> {
    let is_binary = |letter: char| letter.is_control() && !matches!(letter, '\t' | '\n' | '\r');
    str::from_utf8(value).ok().filter(|text| !text.contains(is_binary))
}

impl Object {
    /// The value, if it is UTF-8 without other control characters than tabs and ends of lines.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        as_text(self.value.as_ref()?)
    }
}

impl Serialize for Object {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        FlatObject::of(&self.key, self.value.as_deref(), false).serialize(to)
    }
}

impl<'de> Deserialize<'de> for Object {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        FlatObject::deserialize(from)?.parse()
    }
}

impl<'a> FlatObject<'a> {
    /// With `is_exact`, a value in JSON is a text, too.
    pub(crate) fn of(key: &'a [u8], value: Option<&'a [u8]>, is_exact: bool) -> Self {
        let mut flat = Self::default();
        match str::from_utf8(key) {
            Ok(key) if !key.contains(char::is_control) => flat.key = Some(key.into()),
            Ok(_) | Err(_) => flat.key_base64 = Some(BASE64_STANDARD.encode(key)),
        }

        let text = value.and_then(as_text);
        if let Some(json) = text.filter(|_| !is_exact).and_then(as_json) {
            flat.value = Some(Cow::Borrowed(json));
        } else if let Some(text) = text {
            flat.text = Some(text.into());
        } else {
            flat.base64 = value.map(|value| BASE64_STANDARD.encode(value));
        }
        flat
    }

    pub(crate) fn parse<E: serde::de::Error>(self) -> Result<Object, E> {
        let Self { key, key_base64, value, text, base64 } = self;
        let decode = |name: &str, digits: String| {
            let decoded = BASE64_STANDARD.decode(digits);
            decoded.map_err(|error| E::custom(format!("`{name}` is not base64: {error}")))
        };

        let key = match (key, key_base64) {
            (Some(key), None) => key.into_owned().into_bytes(),
            (None, Some(digits)) => decode("key_base64", digits)?,
            _ => return Err(E::custom("an object needs either `key` or `key_base64`")),
        };
        let value = match (value, text, base64) {
            (None, None, None) => None,
            (Some(json), None, None) => {
                Some(Box::<str>::from(json.into_owned()).into_boxed_bytes().into())
            }
            (None, Some(text), None) => Some(text.into_owned().into_bytes()),
            (None, None, Some(digits)) => Some(decode("base64", digits)?),
            _ => {
                return Err(E::custom("an object has only one of `value`, `text` and `base64`"));
            }
        };
        Ok(Object { key, value })
    }
}

/// The query of a request for one value. It has one of the two keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct GetQuery {
    /// The key, of 1024 bytes at most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    /// The key in base64, if it is not text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_base64: Option<String>,
}

impl GetQuery {
    /// The query for a key.
    #[must_use]
    pub fn of(key: &[u8]) -> Self {
        let text = str::from_utf8(key).ok().map(str::to_owned);
        Self { key_base64: text.is_none().then(|| BASE64_STANDARD.encode(key)), key: text }
    }
}

/// The query of a request for a page of objects.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ScanQuery {
    /// Only keys that begin with this text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The `next` of the page before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// The most objects; 100 by default, 1000 at most.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<u32>,
    /// Whether all pages show the moment of the first one, if the table is transactional.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<bool>,
}

/// The part of a scan's query for a prefix that is not text.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct PrefixQuery {
    /// Only keys that begin with these bytes, in base64. It stands in place of `prefix`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix_base64: Option<String>,
}

/// Some objects of a table. There may be few or none, although the scan goes on.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Page {
    /// The objects, in the order of the bytes of their keys.
    #[cfg_attr(test, schemars(with = "Vec<FlatObject<'_>>"))]
    pub objects: Vec<Object>,
    /// What the request for the next page passes as `after`. The last page has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// The position in the log that all pages show, if they are of one moment.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<u64>,
}

/// The query of a request that may go on with the work of an earlier one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct AfterQuery {
    /// The `next` of the answer before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
}

/// The size of a table, or of a part of it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Size {
    /// The number of objects.
    pub objects: u64,
    /// The bytes of their keys and values.
    pub bytes: u64,
    /// Set if there are more objects than one request counts. With this as `after`, a request counts on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// Objects to write. They are not a transaction: others may see some of them earlier than the rest.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Batch {
    /// The objects, 10,000 at most. Of several with the same key, the last one counts.
    #[cfg_attr(test, schemars(with = "Vec<FlatObject<'_>>"))]
    pub objects: Vec<Object>,
}

/// How a batch is written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct WriteQuery {
    /// Writes only the objects that do not exist.
    pub keep_existing: bool,
}

/// A batch that is durable.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Written {
    /// The number of objects in the batch.
    pub objects: u64,
    /// With `keep_existing`: how many of them have kept another value.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kept: Option<u64>,
    /// A call with this cursor sees the batch, at any engine.
    pub cursor: u64,
}

/// What a request to drop a table has done.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct Dropped {
    /// The number of objects that the request has deleted.
    pub deleted: u64,
    /// Set if there are more objects than one request deletes. With this as `after`, a request goes on.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
    /// Set if the table stays, without objects, because the binary of this function declares it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub declared_by: Option<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_come_back_the_same_from_one_line() {
        type Case = (&'static [u8], Option<&'static [u8]>, &'static str);
        let cases: [Case; 9] = [
            (
                b"k",
                Some(br#"{"b": 1.50,"a":1e400}"#),
                r#"{"key":"k","value":{"b": 1.50,"a":1e400}}"#,
            ),
            (b"k", Some(b"null"), r#"{"key":"k","text":"null"}"#),
            (b"k", Some(b" 1"), r#"{"key":"k","text":" 1"}"#),
            (b"k", Some(b"[\n1]"), r#"{"key":"k","text":"[\n1]"}"#),
            (b"", Some(b""), r#"{"key":"","text":""}"#),
            (b"k", Some("\"\u{9b}\"".as_bytes()), r#"{"key":"k","base64":"IsKbIg=="}"#),
            (b"\xff", Some(b"\xff"), r#"{"key_base64":"/w==","base64":"/w=="}"#),
            (b"\x1b", Some(b"\0"), r#"{"key_base64":"Gw==","base64":"AA=="}"#),
            (b"k", None, r#"{"key":"k"}"#),
        ];
        for (key, value, line) in cases {
            let object = Object { key: key.to_vec(), value: value.map(<[u8]>::to_vec) };
            assert_eq!(serde_json::to_string(&object).unwrap(), line);
            assert_eq!(serde_json::from_str::<Object>(line).unwrap(), object);
        }
        let null: Object = serde_json::from_str(r#"{"key":"k","value":null}"#).unwrap();
        assert_eq!(null.value.unwrap(), b"null");
    }

    #[test]
    fn an_object_that_is_not_clear_is_refused() {
        for line in [
            r#"{"key":"k","vaule":1}"#,
            r#"{"key":"k","value":1,"text":"1"}"#,
            r#"{"key":"k","base64":"?"}"#,
            r#"{"key":"k","text":null}"#,
            r#"{"value":1}"#,
        ] {
            assert!(serde_json::from_str::<Object>(line).is_err(), "{line}");
        }
    }
}
