//! Refuses a request that an engine would refuse by its size, with the code that the engine would give.
//!
//! Such a request may never reach an engine. A proxy then answers, or the connection breaks, and the outcome
//! would be unknown. The head of a request has a limit, too, which `http.rs` checks.
//!
//! Python has the same limits. All clients run the `sizes` in `tests/misbehaving.json`.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use halfmoon_wire::limits::{
    IDEMPOTENCY_KEY_MAX_BYTES, INPUT_MAX_BYTES, KEY_MAX_BYTES, VALUE_MAX_BYTES,
};
use halfmoon_wire::names;
use percent_encoding::percent_decode_str;

use crate::feeds::ChangesQuery;
use crate::objects::{BATCH_MAX, BATCH_MAX_BYTES, Batch, Object};
use crate::{ErrorCode, Problem, secrets};

/// The longest binary that an engine deploys.
const BINARY_MAX_BYTES: usize = 256 * 1024 * 1024;
/// The longest name with its namespace. An id is shorter.
const NAME_MAX_BYTES: usize = 2 * names::NAME_MAX_BYTES + 1;

/// The error is the refusal.
pub(super) type Checked = Result<(), Box<Problem>>;

fn at_most(code: ErrorCode, what: &str, len: usize, max: usize) -> Checked {
    if len <= max {
        return Ok(());
    }
    refuse(code, format!("{what} has {len} bytes; at most {max} are allowed"))
}

fn refuse(code: ErrorCode, message: String) -> Checked {
    Err(Box::new(Problem { code, message, hint: None }))
}

fn with_hint(checked: Checked, hint: &str) -> Checked {
    checked.map_err(|problem| Box::new(Problem { hint: Some(hint.to_owned()), ..*problem }))
}

/// Checks the input of a call, or the value of a promise.
pub(super) fn input(what: &str, body: &[u8]) -> Checked {
    let checked = at_most(ErrorCode::TooLarge, what, body.len(), INPUT_MAX_BYTES);
    with_hint(checked, "write large data to a table and pass its key")
}

pub(super) fn binary(body: &[u8]) -> Checked {
    let checked = at_most(ErrorCode::TooLarge, "the binary", body.len(), BINARY_MAX_BYTES);
    with_hint(checked, "strip the binary of debug information")
}

pub(super) fn secret(body: &[u8]) -> Checked {
    at_most(ErrorCode::TooLarge, "the secret", body.len(), secrets::VALUE_MAX_BYTES)
}

/// Checks the key of an object, or a prefix of one.
pub(super) fn key(what: &str, key: &[u8]) -> Checked {
    at_most(ErrorCode::BadRequest, what, key.len(), KEY_MAX_BYTES)
}

/// Checks a batch, whose JSON is `body`.
pub(super) fn batch(Batch { objects }: &Batch, body: &[u8]) -> Checked {
    at_most(ErrorCode::TooLarge, "the batch", body.len(), BATCH_MAX_BYTES)?;
    if objects.len() > BATCH_MAX {
        let count = objects.len();
        let why = format!("the batch has {count} objects; at most {BATCH_MAX} are allowed");
        return refuse(ErrorCode::TooLarge, why);
    }

    (1..).zip(objects).try_for_each(|(number, Object { key: name, value })| {
        let len = value.as_ref().map_or(0, Vec::len);
        let value = at_most(ErrorCode::BadRequest, "the value", len, VALUE_MAX_BYTES);
        key("the key", name).and(value).or_else(|problem| {
            refuse(problem.code, format!("object {number}: {}", problem.message))
        })
    })
}

pub(super) fn feed(query: &ChangesQuery) -> Checked {
    let ChangesQuery { key: text, key_base64, prefix, prefix_base64, .. } = query;
    let texts = [text, prefix].into_iter().flatten().map(|text| text.as_bytes().to_vec());
    let others = [key_base64, prefix_base64].into_iter().flatten();
    let others = others.filter_map(|digits| BASE64_STANDARD.decode(digits).ok());
    texts.chain(others).try_for_each(|bytes| key("the key or the prefix", &bytes))
}

/// Checks the name or the id in a path, which may have a query.
pub(super) fn name_in(path: &str) -> Checked {
    if path.len() <= NAME_MAX_BYTES {
        return Ok(());
    }
    let parts = path.split_once('?').map_or(path, |(path, _)| path).split('/');
    let len = parts.map(|part| percent_decode_str(part).count()).max().unwrap_or(0);
    at_most(ErrorCode::BadRequest, "the name or id", len, NAME_MAX_BYTES)
}

pub(super) fn idempotency_key(key: &str) -> Checked {
    let key = key.trim_ascii().as_bytes();
    let len = unquoted_len(key).unwrap_or(key.len());
    if (1..=IDEMPOTENCY_KEY_MAX_BYTES).contains(&len) {
        return Ok(());
    }
    let max = IDEMPOTENCY_KEY_MAX_BYTES;
    let why = format!("the idempotency key has {len} bytes; 1 to {max} are allowed");
    refuse(ErrorCode::BadRequest, why)
}

/// The length of the string of a structured field (RFC 9651), if the key is one. Engines take that string.
fn unquoted_len(key: &[u8]) -> Option<usize> {
    let (mut rest, mut len) = (key.strip_prefix(b"\"")?, 0);
    loop {
        rest = match rest {
            [b'"', after @ ..] => {
                return matches!(after.trim_ascii_start(), [] | [b';', ..]).then_some(len);
            }
            [b'\\', b'"' | b'\\', after @ ..] => after,
            [] | [b'\\', ..] => return None,
            [_, after @ ..] => after,
        };
        len += 1;
    }
}
