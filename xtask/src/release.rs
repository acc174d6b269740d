//! Tells a release from the commits that lead to it.

use crate::run::root;

/// Whether the changelog has a date for the workspace's version.
pub(crate) fn is_dated() -> anyhow::Result<bool> {
    Ok(has_date(&std::fs::read_to_string(root().join("CHANGELOG.md"))?, env!("CARGO_PKG_VERSION")))
}

fn has_date(changelog: &str, version: &str) -> bool {
    let heading = format!("## {version}, ");
    let mut dates = changelog.lines().filter_map(|line| line.strip_prefix(&heading));
    dates.any(|date| date.starts_with(|first: char| first.is_ascii_digit()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_is_released_once_it_has_a_date() {
        let changelog = "## 0.9.0, unreleased\n\n## 0.8.0, 2027-01-05\n";
        assert!(has_date(changelog, "0.8.0"));
        assert!(!has_date(changelog, "0.9.0") && !has_date(changelog, "0.10.0"));
    }
}
