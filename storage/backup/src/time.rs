//! Formats times for people.

use jiff::Timestamp;

/// Formats a time in ns since 1970, in UTC: `2026-03-04 05:06:07 UTC`.
#[must_use]
pub fn utc(ns: u64) -> String {
    date(ns).strftime("%Y-%m-%d %H:%M:%S UTC").to_string()
}

/// Formats a time as the name of a directory. The names sort in the order of their times.
pub(crate) fn name(ns: u64) -> String {
    date(ns).strftime("%Y-%m-%dT%H-%M-%S-%3fZ").to_string()
}

/// Whether a name has the form of those from [`name`].
pub(crate) fn is_name(text: &str) -> bool {
    let form = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "0");
    form(text) == form(&name(0))
}

fn date(ns: u64) -> Timestamp {
    Timestamp::UNIX_EPOCH + std::time::Duration::from_nanos(ns)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_formatted_as_calendar_dates_in_utc() {
        for (seconds, expected) in [
            (0, "1970-01-01 00:00:00 UTC"),
            (951_782_399, "2000-02-28 23:59:59 UTC"),
            (951_782_400, "2000-02-29 00:00:00 UTC"),
            (1_772_600_767, "2026-03-04 05:06:07 UTC"),
            (4_107_542_400, "2100-03-01 00:00:00 UTC"),
            (u64::MAX / 1_000_000_000, "2554-07-21 23:34:33 UTC"),
        ] {
            assert_eq!(utc(seconds * 1_000_000_000), expected);
        }
        assert_eq!(name(1_772_600_767_089_000_000), "2026-03-04T05-06-07-089Z");
    }
}
