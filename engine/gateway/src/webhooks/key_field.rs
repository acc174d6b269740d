//! Finds the idempotency key in the body of a request to a webhook.

use std::fmt;

use axum::http::HeaderMap;
use axum::http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use halfmoon_api::ErrorCode;
use serde::de::{self, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};

use crate::answer::Problem;
use crate::headers::check_key;

/// The value of the field with this path. `None` if the body has no such field, as in the request with which
/// a sender tries a new webhook. A body that cannot be searched is refused, because each delivery of it would
/// be a new call.
pub(super) fn find(
    path: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Option<Vec<u8>>, Problem> {
    let header = |name| headers.get(name).map(|value| value.as_bytes().to_ascii_lowercase());
    if header(CONTENT_ENCODING).is_some_and(|encoding| encoding != b"identity") {
        let why = format!(
            "the key of this webhook is the field {path}, so the body cannot be compressed"
        );
        return Err(Problem::new(ErrorCode::UnsupportedEncoding, why));
    }

    // curl calls every body a form, unless it is told otherwise.
    let text = body.strip_prefix(b"\xef\xbb\xbf").unwrap_or(body).trim_ascii();
    let is_form = header(CONTENT_TYPE).is_some_and(|name| name.starts_with(FORM))
        && !matches!(text.first(), Some(b'{' | b'['));
    let key = if is_form || text.is_empty() {
        let mut fields = form_urlencoded::parse(text);
        let key = fields.find(|(name, _)| name == path).map(|(_, value)| value.into_owned());
        // The parser replaces bytes that are not UTF-8, so different events would become one.
        if key.as_ref().is_some_and(|key| key.contains(char::REPLACEMENT_CHARACTER)) {
            return Err(Problem::bad_request(format!("the field {path} is not UTF-8")));
        }
        key
    } else {
        Field(Some(path)).deserialize(&mut serde_json::Deserializer::from_slice(text)).map_err(
            |error| {
                Problem::bad_request(format!(
                    "the key of this webhook is the field {path} of the body: {error}"
                ))
            },
        )?
    };
    key.map(|key| check_key(format_args!("the field {path}"), key.into_bytes())).transpose()
}

const FORM: &[u8] = b"application/x-www-form-urlencoded";

/// Follows a path into JSON, and keeps nothing else of it, because anybody may send megabytes. `None`: the
/// path has ended.
struct Field<'a>(Option<&'a str>);

impl Field<'_> {
    fn found<E: de::Error>(&self, value: impl ToString) -> Result<Option<String>, E> {
        match self.0 {
            None => Ok(Some(value.to_string())),
            Some(_) => Err(E::invalid_type(de::Unexpected::Other("a text or a number"), self)),
        }
    }
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = Option<String>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Self::Value, D::Error> {
        json.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "an object" } else { "a text or a whole number" })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let Some(path) = self.0 else {
            return Err(de::Error::invalid_type(de::Unexpected::Map, &self));
        };
        let (first, rest) = path.split_once('.').map_or((path, None), |(a, b)| (a, Some(b)));

        // Of two fields with one name, the last one counts, as in the parsers that functions use.
        let mut found = None;
        while let Some(name) = object.next_key::<String>()? {
            if name == first {
                found = object.next_value_seed(Field(rest))?;
            } else {
                object.next_value::<IgnoredAny>()?;
            }
        }
        Ok(found)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Self::Value, E> {
        self.found(value)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Self::Value, E> {
        self.found(value)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Self::Value, E> {
        self.found(value)
    }

    fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_found_in_json_and_in_forms_or_the_body_is_refused() {
        let form = HeaderMap::from_iter([(CONTENT_TYPE, FORM.try_into().unwrap())]);
        let key = |path, body: &str| {
            let key = find(path, &form, body.as_bytes()).ok()?;
            Some(key.map(|key| String::from_utf8(key).unwrap()))
        };
        for (path, body, expected) in [
            ("id", r#"{"data":{"id":"inner"},"id":"evt_\u0031"}"#, Some("evt_1")),
            (
                "data.id",
                "\u{feff} {\"id\":1,\"data\":{\"id\":9007199254740993}}",
                Some("9007199254740993"),
            ),
            ("Sid", "a=b&Sid=c%2Bd", Some("c+d")),
            ("event_id", r#"{"type":"url_verification"}"#, None),
            ("data.id", r#"{"data":null}"#, None),
            ("id", "", None),
        ] {
            assert_eq!(key(path, body), Some(expected.map(str::to_owned)), "{body}");
        }

        let long = format!("id={}", "x".repeat(257));
        for body in
            [r#"{"id":{}}"#, r#"{"id":1.5}"#, r#"{"id":""}"#, r#"[{"id":1}]"#, r#"{"id":1"#, &long]
        {
            assert_eq!(key("id", body), None, "{body}");
        }
        assert!(find("id", &HeaderMap::new(), b"<id>1</id>").is_err());
    }
}
