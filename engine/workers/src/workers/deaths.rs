//! Notices the versions whose workers keep dying.

use std::collections::BTreeMap;
use std::time::Duration;

use halfmoon_registry::manifest::Version;

/// Deaths are in a row if there is less than this between them.
const ROW_WITHIN: Duration = Duration::from_secs(10);
/// So many in a row are a problem.
const SHOWN_FROM: u32 = 10;

/// For each version with a recent death: how many there were in a row, and the time of the last.
#[derive(Default)]
pub(super) struct Deaths(BTreeMap<Version, (u32, Duration)>);

impl Deaths {
    pub(super) fn note(&mut self, version: Version, now: Duration) {
        self.0.retain(|_, (_, last)| now < *last + ROW_WITHIN);
        let (count, last) = self.0.entry(version).or_default();
        (*count, *last) = (count.saturating_add(1), now);
    }

    /// Each text follows the engine's name in a sentence.
    pub(super) fn problems(&self, now: Duration) -> Vec<String> {
        let rows = self
            .0
            .iter()
            .filter(|(_, (count, last))| *count >= SHOWN_FROM && now < *last + ROW_WITHIN);
        rows.map(|(version, (count, _))| {
            format!(
                "has workers of version {:.12} that keep dying ({count}); its log says why",
                version.to_string()
            )
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deaths_are_a_problem_while_many_come_in_a_row() {
        let (mut deaths, version) = (Deaths::default(), Version::of(b"a"));
        for (apart, problems) in [(ROW_WITHIN, 0), (ROW_WITHIN / 2, 1)] {
            (1..=SHOWN_FROM).for_each(|number| deaths.note(version, apart * number));
            assert_eq!(deaths.problems(apart * SHOWN_FROM).len(), problems);
            assert_eq!(deaths.problems(apart * SHOWN_FROM + ROW_WITHIN), [""; 0]);
        }
    }
}
