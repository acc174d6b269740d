//! Reads the headers of a request. Clients write them in various forms: with and without quotes, for example.

use std::borrow::Cow;
use std::fmt::Display;

use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Uri};
use halfmoon_api::{header, path};
use halfmoon_roots::trace::Caller;
use halfmoon_wire::limits::IDEMPOTENCY_KEY_MAX_BYTES;

use super::answer::Problem;

/// The key by which a client names a call, so that it can repeat the request safely.
pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static(header::IDEMPOTENCY_KEY);

/// The client's place in a distributed trace.
const TRACEPARENT: HeaderName = HeaderName::from_static(header::TRACEPARENT);

/// The first value of each of these headers. A request has few headers, and lacks most of those that are
/// asked for. So one pass costs less than the hash of each name.
pub(super) fn first_of<'a, const N: usize>(
    headers: &'a HeaderMap,
    names: [&str; N],
) -> [Option<&'a HeaderValue>; N] {
    let mut values = [None; N];
    for (name, value) in headers {
        let name = name.as_str();
        if let Some(index) = names.iter().position(|wanted| *wanted == name) {
            values[index].get_or_insert(value);
        }
    }
    values
}

/// Reads what the headers say of the client's trace.
pub(super) fn trace_of(headers: &HeaderMap) -> Caller {
    let header = headers.get(TRACEPARENT).and_then(|value| value.to_str().ok());
    header.map_or(Caller::Silent, Caller::parse)
}

/// Adds the headers that only the query has, because a proxy has stripped them.
pub(super) fn with_those_of_query<'a>(
    headers: &'a HeaderMap,
    query: Option<&str>,
) -> Result<Cow<'a, HeaderMap>, Problem> {
    let mut all = Cow::Borrowed(headers);
    for (field, value) in form_urlencoded::parse(query.unwrap_or_default().as_bytes()) {
        let is_lost = |name: &&str| *name == field && !headers.contains_key(*name);
        if let Some(name) = header::ALSO_IN_QUERY.into_iter().find(is_lost) {
            let refusal = |_| Problem::bad_request(format!("{name} has a control character"));
            all.to_mut().append(name, value.parse().map_err(refusal)?);
        }
    }
    Ok(all)
}

/// An idempotency key.
#[derive(Debug)]
pub(super) struct Key {
    /// The key without quotes. Clients may send the same key as `k1` or as `"k1"`.
    pub(super) text: Vec<u8>,
    /// The key as it was sent, if that had quotes.
    sent_quoted: Option<Vec<u8>>,
}

impl Key {
    /// The key of a call, if it has one. A proxy may strip the header and the query, so our clients put the
    /// key into the path.
    pub(super) fn of(headers: &HeaderMap, uri: &Uri) -> Result<Option<Self>, Problem> {
        let beside = Self::beside_path(headers, uri.query())?;
        let (before_verb, _) = uri.path().rsplit_once('/').unwrap_or_default();
        let below_functions = before_verb.get(path::FUNCTIONS.len() + 1..).unwrap_or_default();
        let Some((_, digits)) = split_at_key(below_functions) else { return Ok(beside) };

        let place = "the key in the path";
        let sent = hex::decode(digits).map_err(|_| {
            Problem::bad_request(format!("{place} needs two hexadecimal digits for each byte"))
        })?;
        let key = Self::parse(place, sent.trim_ascii())?;
        if beside.is_some_and(|other| other.text != key.text) {
            return Err(Problem::bad_request(format!("{place} is not the request's other key"))
                .hint("a proxy may have changed Idempotency-Key; let it pass that on"));
        }
        Ok(Some(key))
    }

    /// The key in the header, or else in the query.
    fn beside_path(headers: &HeaderMap, query: Option<&str>) -> Result<Option<Self>, Problem> {
        if let Some(key) = Self::in_header(headers, &IDEMPOTENCY_KEY)? {
            return Ok(Some(key));
        }

        let name = path::KEY_PARAMETER;
        let fields = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
        let mut values = fields.filter(|(field, _)| field == name).map(|(_, value)| value);
        let Some(first) = values.next() else { return Ok(None) };
        if values.any(|other| other != first) {
            let why = format!("{name} was sent twice, with different values");
            return Err(Problem::bad_request(why));
        }
        Self::parse(name, first.as_bytes().trim_ascii()).map(Some)
    }

    /// The key in the header `name`, if the request has that.
    pub(super) fn in_header(
        headers: &HeaderMap,
        name: &HeaderName,
    ) -> Result<Option<Self>, Problem> {
        value(headers, name)?.map(|sent| Self::parse(name.as_str(), sent)).transpose()
    }

    fn parse(place: &str, sent: &[u8]) -> Result<Self, Problem> {
        let unquoted = unquote(sent);
        let sent_quoted = unquoted.is_some().then(|| sent.to_vec());
        let text = check_key(place, unquoted.unwrap_or_else(|| sent.to_vec()))?;
        Ok(Self { text, sent_quoted })
    }

    /// The forms of the key under which the log may have the call: as it was sent, if that has quotes, and
    /// without them. The log may have quoted keys, because 0.1.0 did not remove the quotes.
    pub(super) fn forms(&self) -> impl Iterator<Item = &[u8]> {
        self.sent_quoted.as_deref().into_iter().chain([&self.text[..]])
    }
}

/// Splits the part of a path between `functions/` and the verb into a name and the digits of a key, if it
/// has a key.
pub(super) fn split_at_key(part: &str) -> Option<(&str, &str)> {
    // Most parts have no slash, and that is quicker to see.
    part.contains('/').then(|| part.split_once(path::BEFORE_KEY))?
}

/// Checks an idempotency key. `place` says where the request has it.
pub(super) fn check_key(place: impl Display, key: Vec<u8>) -> Result<Vec<u8>, Problem> {
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_MAX_BYTES {
        return Err(Problem::bad_request(format!(
            "{place} has {} bytes; 1 to {IDEMPOTENCY_KEY_MAX_BYTES} are allowed",
            key.len()
        )));
    }
    // Another client would send the same text in other bytes, and so make a second call.
    if str::from_utf8(&key).is_err() {
        return Err(Problem::bad_request(format!("{place} is not UTF-8"))
            .hint("many clients write headers in Latin-1; keys in ASCII work with all"));
    }
    Ok(key)
}

/// The value of a header, if there is one. A header that was sent twice must have the same value both times.
pub(super) fn value<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a [u8]>, Problem> {
    let named = headers.iter().filter(|(other, _)| *other == name);
    let mut values = named.map(|(_, value)| value.as_bytes().trim_ascii());
    let Some(first) = values.next() else { return Ok(None) };
    if values.any(|other| other != first) {
        return Err(Problem::bad_request(format!("{name} was sent twice, with different values")));
    }
    Ok(Some(first))
}

/// The value of a header that is a word or a number, without quotes.
pub(super) fn word<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<Cow<'a, str>>, Problem> {
    Ok(value(headers, name)?.map(|value| match unquote(value) {
        Some(word) => String::from_utf8_lossy(word.trim_ascii()).into_owned().into(),
        None => String::from_utf8_lossy(value),
    }))
}

/// The value of a header that is a whole number. A number that does not fit into 64 bits counts as the
/// largest that does.
pub(super) fn number(headers: &HeaderMap, name: &HeaderName) -> Result<Option<u64>, Problem> {
    let Some(word) = word(headers, name)? else { return Ok(None) };
    let digits = word.strip_prefix('+').unwrap_or(&word);
    if digits.is_empty() || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(Problem::bad_request(format!("{name}: {word:?} is not a whole number"))
            .hint("digits only, without a unit"));
    }
    Ok(Some(digits.parse().unwrap_or(u64::MAX)))
}

/// Whether a header is there, and says yes.
pub(super) fn flag(headers: &HeaderMap, name: &HeaderName) -> Result<bool, Problem> {
    let Some(word) = word(headers, name)? else { return Ok(false) };
    match word.to_ascii_lowercase().as_str() {
        "true" | "1" | "on" | "yes" => Ok(true),
        "false" | "0" | "off" | "no" => Ok(false),
        _ => Err(Problem::bad_request(format!("{name}: {word:?} is neither true nor false"))),
    }
}

/// Whether the request declares its body as one JSON text. Only `application/json` counts. A body of any
/// other type goes to the function unchecked, even if that type is based on JSON.
pub(super) fn declares_json(headers: &HeaderMap) -> bool {
    let types = headers.get_all(CONTENT_TYPE);
    let mut types = types.iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    let is_json = |content_type: &[u8]| {
        // Parameters follow a semicolon, such as `charset=utf-8`.
        let name = content_type.split(|byte| *byte == b';').next().unwrap_or_default();
        name.trim_ascii().eq_ignore_ascii_case(b"application/json")
    };
    types.next().is_some_and(is_json) && types.all(is_json)
}

/// The text of a string in a structured field (RFC 9651, section 3.3.3), without quotes, escapes and
/// parameters. `None` if the value is no such string.
fn unquote(value: &[u8]) -> Option<Vec<u8>> {
    let mut rest = value.strip_prefix(b"\"")?.iter();
    let mut text = Vec::new();
    loop {
        match *rest.next()? {
            b'"' => break,
            b'\\' => text.push(*rest.next().filter(|byte| matches!(byte, b'"' | b'\\'))?),
            byte => text.push(byte),
        }
    }

    let after = rest.as_slice().trim_ascii_start();
    (after.is_empty() || after.starts_with(b";")).then_some(text)
}
