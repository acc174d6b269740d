//! The rules of queues that need no log: what may be declared, which key an input has, and how far apart
//! calls begin. A cluster and the engine for tests both decide by this.

/// The most calls of one key that a queue may run at once.
pub const AT_ONCE_MAX: u32 = 1024;
/// The longest period of a rate, in ms: 31 days.
pub const PERIOD_MAX_MS: u64 = 31 * 24 * 60 * 60 * 1000;
/// The longest pointer to a key, in bytes.
pub const POINTER_MAX_BYTES: usize = 256;
/// The longest input in which a key is looked for, in bytes. The engine's thread parses it.
pub const INPUT_MAX_BYTES: usize = 64 * 1024;
pub use halfmoon_wire::limits::QUEUES_ABOVE_MAX as ABOVE_MAX;

/// The most time that is added to the period of a rate, in ns.
const MARGIN_MAX_NS: u64 = 50_000_000;
/// The most characters of a key that a message has.
const KEY_SHOWN_MAX_CHARS: usize = 64;

/// Says what is wrong with the declaration of a queue, if anything is. `rate` is a number of calls, and a
/// period in ms.
pub fn check(at_once: u32, rate: Option<(u32, u64)>, by: Option<&str>) -> Result<(), String> {
    if !(1..=AT_ONCE_MAX).contains(&at_once) {
        return Err(format!("at_once is {at_once}; it has to be from 1 to {AT_ONCE_MAX}"));
    }
    if rate.is_some_and(|(calls, ms)| calls == 0 || !(1..=PERIOD_MAX_MS).contains(&ms)) {
        return Err("a rate needs at least one call, and a period from 1 ms to 31 days".to_owned());
    }

    let Some(by) = by.filter(|by| !by.is_empty()) else { return Ok(()) };
    if by.len() > POINTER_MAX_BYTES {
        return Err(format!("the pointer to the key has more than {POINTER_MAX_BYTES} bytes"));
    }
    let has_bad_escape = by.split('~').skip(1).any(|rest| !rest.starts_with(['0', '1']));
    if !by.starts_with('/') || has_bad_escape {
        return Err(format!("{by:?} is not a JSON pointer, such as \"/account\" or \"/user/id\""));
    }
    Ok(())
}

/// The time between two attempts under a rate of `calls` in `period_ms`, in ns.
///
/// Requests take different times to reach a provider. So the period is a little longer here, and a provider
/// that counts in a sliding window of the same length sees no request too many.
#[must_use]
pub fn interval_ns(calls: u32, period_ms: u64) -> u64 {
    let period_ns = period_ms.saturating_mul(1_000_000);
    let margin_ns = MARGIN_MAX_NS.min(period_ns / 20);
    period_ns.saturating_add(margin_ns).div_ceil(calls.max(1).into())
}

/// The key of a call with this input, or why it has none. Without a pointer, all calls have the empty key.
///
/// A key is a text, or an integer in decimal digits. So `7` and `"7"` are one key. With the empty pointer,
/// any other input is its own key.
#[cfg(feature = "json")]
pub fn key_of(by: Option<&str>, input: &[u8]) -> Result<Vec<u8>, String> {
    use serde_json::Value;

    use crate::limits::KEY_MAX_BYTES;

    let Some(by) = by else { return Ok(Vec::new()) };
    if input.len() > INPUT_MAX_BYTES {
        let len = input.len();
        return Err(format!("the input has {len} bytes; with a key, at most {INPUT_MAX_BYTES}"));
    }

    let json =
        serde_json::from_slice::<Value>(input.strip_prefix("\u{feff}".as_bytes()).unwrap_or(input));
    let key = match json.as_ref().map(|json| json.pointer(by)) {
        Ok(Some(Value::String(text))) => text.clone().into_bytes(),
        Ok(Some(Value::Number(number))) if !number.is_f64() => number.to_string().into_bytes(),
        _ if by.is_empty() => input.to_vec(),
        Ok(Some(_)) => return Err(format!("the key at {by} is neither a text nor an integer")),
        Ok(None) => return Err(format!("the input has no key at {by}")),
        Err(error) => return Err(format!("the input has no key at {by}: it is not JSON: {error}")),
    };
    if key.len() > KEY_MAX_BYTES {
        return Err(format!(
            "the key has {} bytes; at most {KEY_MAX_BYTES} are allowed",
            key.len()
        ));
    }
    Ok(key)
}

/// Why a call of `function` is refused, for a reason from `key_of`.
#[must_use]
pub fn without_key(function: &str, queue: &str, why: &str) -> String {
    format!("{function} is in the queue {queue}, and {why}")
}

/// Why a function that does not wait cannot call `callee`, which is in a queue.
#[must_use]
pub fn caller_must_wait(callee: &str) -> String {
    format!("{callee} is in a queue, so its caller has to be declared to wait; or spawn it")
}

/// Why `callee` cannot be called below `ancestor`, which has the same key in the same queue.
#[must_use]
pub fn waits_for_ancestor(callee: &str, ancestor: &str, queue: &str, key: &[u8]) -> String {
    format!(
        "{callee} would wait for {ancestor}, which waits for it: both are in {}. Spawn it, or call a \
         function without that queue",
        describe(queue, key)
    )
}

/// Why `callee` cannot be called below [`ABOVE_MAX`] calls that are in queues.
#[must_use]
pub fn too_many_above(callee: &str) -> String {
    format!("{callee} cannot be called: more than {ABOVE_MAX} calls above it are in queues")
}

/// A queue and a key, in words.
#[must_use]
pub fn describe(queue: &str, key: &[u8]) -> String {
    let shown: String = String::from_utf8_lossy(key).chars().take(KEY_SHOWN_MAX_CHARS).collect();
    match key {
        [] => format!("the queue {queue}"),
        _ => format!("the queue {queue} with the key {shown:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_a_text_or_an_integer() {
        let key = |by, input: &str| key_of(by, input.as_bytes()).map(String::from_utf8);
        for (by, input, wanted) in [
            (None, "anything", ""),
            (Some("/a"), r#"{"a":"x\u00e4"}"#, "xä"),
            (Some("/a/1"), r#"{"a":[0,-7]}"#, "-7"),
            (Some("/a~1b"), r#" { "a/b" : 18446744073709551615 } "#, "18446744073709551615"),
            (Some(""), "\"7\"", "7"),
            (Some(""), "7\n", "7"),
            (Some("/a"), "\u{feff}{\"a\":7}", "7"),
            (Some(""), "no JSON", "no JSON"),
            (Some(""), "[1]", "[1]"),
        ] {
            assert_eq!(key(by, input), Ok(Ok(wanted.to_owned())), "{input}");
        }

        let long = |bytes| format!(r#"{{"a":"{}"}}"#, "x".repeat(bytes));
        for (input, why) in [
            ("", "not JSON"),
            (r#"{"b":1}"#, "no key at /a"),
            (r#"{"a":null}"#, "neither"),
            (r#"{"a":7.0}"#, "neither"),
            (&long(1025), "the key has 1025 bytes"),
            (&long(INPUT_MAX_BYTES), "the input has"),
        ] {
            assert!(key(Some("/a"), input).unwrap_err().contains(why), "{why}");
        }
    }

    #[test]
    fn a_declaration_beyond_the_limits_is_refused() {
        assert_eq!(check(AT_ONCE_MAX, Some((1, PERIOD_MAX_MS)), Some("/a~0/0")), Ok(()));
        assert_eq!(check(1, None, Some("")), Ok(()));
        for (at_once, rate, by) in [
            (0, None, None),
            (AT_ONCE_MAX + 1, None, None),
            (1, Some((0, 1)), None),
            (1, Some((1, 0)), None),
            (1, None, Some("account")),
            (1, None, Some("/a~b")),
        ] {
            assert!(check(at_once, rate, by).is_err(), "{at_once} {rate:?} {by:?}");
        }
    }

    #[test]
    fn one_call_too_many_lies_outside_of_the_period() {
        assert_eq!(interval_ns(20, 1000), 52_500_000);
        for (calls, period_ms) in [(1, 1), (3, 100), (100, 60_000), (u32::MAX, PERIOD_MAX_MS)] {
            assert!(interval_ns(calls, period_ms) * u64::from(calls) > period_ms * 1_000_000);
        }
    }
}
