//! Texts and times of users, as a terminal shows them.

use std::time::{Duration, UNIX_EPOCH};

use halfmoon_api::invocations::Output;
pub(crate) use halfmoon_cluster::output::printable;
use serde_json::value::RawValue;

/// The last moment that can be written as a date, in ms since 1970.
const DATE_MAX_MS: u64 = 253_402_300_799_999;

/// Bytes as text. Those that are not UTF-8 are written as escapes.
pub(crate) fn bytes_text(bytes: &[u8]) -> String {
    let text = |chunk: std::str::Utf8Chunk<'_>| {
        format!("{}{}", chunk.valid(), chunk.invalid().escape_ascii())
    };
    bytes.utf8_chunks().map(text).collect()
}

/// A result with all digits of its numbers, if it is JSON. No text in JSON has a line end.
pub(crate) fn json_on_one_line(result: &[u8]) -> Option<Box<RawValue>> {
    RawValue::from_string(Output::as_written(result)?.get().replace(['\n', '\r'], " ")).ok()
}

/// An error on one line. Of a traceback of Python, that is the exception at its end.
pub(crate) fn gist(error: &str) -> String {
    let frames_end = error.rfind("\n  File \"").map_or(0, |at| at + 1);
    let lines = error[frames_end..].lines();
    let rest: Vec<&str> =
        lines.skip_while(|line| frames_end > 0 && line.starts_with(' ')).collect();
    // The exception is missing if the text was cut short.
    if rest.is_empty() { error.replace('\n', " ") } else { rest.join(" ") }
}

/// A time in ms since 1970, as a date in UTC.
pub(crate) fn time_text(ms: u64) -> String {
    humantime::format_rfc3339_millis(UNIX_EPOCH + Duration::from_millis(ms.min(DATE_MAX_MS)))
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_gist_of_a_traceback_is_its_exception() {
        let frame = "  File \"shop.py\", line 3, in pay\n    cards[name]\n";
        let traceback =
            format!("Traceback (most recent call last):\n{frame}{frame}Bad: two\n lines");
        assert_eq!(gist(&traceback), "Bad: two  lines");
        assert_eq!(gist("Traceback:\n  File \"sh"), "Traceback:   File \"sh");
        assert_eq!(gist(" the provider\nis away"), " the provider is away");
    }
}
