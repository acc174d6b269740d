//! Formats times for people.

/// Formats a time in ns since 1970, in UTC: `2026-03-04 05:06:07 UTC`.
#[must_use]
pub fn utc(ns: u64) -> String {
    let [year, month, day, hour, minute, second] = parts(ns);
    format!("{year:04}-{month:02}-{day:02} {hour:02}:{minute:02}:{second:02} UTC")
}

/// Formats a time as the name of a directory. The names sort in the order of their times.
pub(crate) fn name(ns: u64) -> String {
    let [year, month, day, hour, minute, second] = parts(ns);
    let ms = ns / 1_000_000 % 1000;
    format!("{year:04}-{month:02}-{day:02}T{hour:02}-{minute:02}-{second:02}-{ms:03}Z")
}

/// Whether a name has the form of those from [`name`].
pub(crate) fn is_name(text: &str) -> bool {
    let form = |text: &str| text.replace(|letter: char| letter.is_ascii_digit(), "0");
    form(text) == form(&name(0))
}

/// Returns the year, month, day, hour, minute and second.
fn parts(ns: u64) -> [u64; 6] {
    let seconds = ns / 1_000_000_000;
    let mut days = seconds / 86_400;

    let mut year = 1970;
    while days >= days_of_year(year) {
        days -= days_of_year(year);
        year += 1;
    }
    let mut month = 1;
    while days >= days_of_month(year, month) {
        days -= days_of_month(year, month);
        month += 1;
    }

    [year, month, days + 1, seconds / 3600 % 24, seconds / 60 % 60, seconds % 60]
}

fn days_of_year(year: u64) -> u64 {
    (1..=12).map(|month| days_of_month(year, month)).sum()
}

const fn days_of_month(year: u64, month: u64) -> u64 {
    let is_leap_year =
        year.is_multiple_of(4) && (!year.is_multiple_of(100) || year.is_multiple_of(400));
    match month {
        2 if is_leap_year => 29,
        2 => 28,
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    }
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
        ] {
            assert_eq!(utc(seconds * 1_000_000_000), expected);
        }
        assert_eq!(name(1_772_600_767_089_000_000), "2026-03-04T05-06-07-089Z");
    }
}
