//! Matches the names in `broken!` with those that tests or the simulator plant, in both directions.

use std::collections::BTreeSet;

use super::{TextFile, Violation};

/// The list of the bugs that the simulator plants.
const OF_SIMULATOR: &str = "sim/src/mutants/bugs.rs";
/// A list of cases whose lines `bugs = […]` a test plants.
const OF_RELEASES: &str = "ffi/sdk/tests/releases.toml";
/// This package has a macro `broken!` of its own, whose names the compiler checks.
const PROTOCOLS: &str = "engine/protocol/";

/// A place that names a bug.
struct Mention<'a> {
    bug: &'a str,
    path: &'a str,
    line: usize,
}

/// A test that plants bugs.
struct Test<'a> {
    name: &'a str,
    planted: Vec<Mention<'a>>,
}

pub(super) fn check(files: &[TextFile]) -> Vec<Violation> {
    let conditions = conditions(files);
    let known = names(&conditions);
    let mut planted = listed(files);
    planted.extend(tests(files, &known).into_iter().flat_map(|test| test.planted));

    let unmatched = |mentions: &[Mention<'_>], others: &BTreeSet<&str>, what: &str| -> Vec<_> {
        let alone = mentions.iter().filter(|it| !others.contains(it.bug));
        alone.map(|it| Violation::new(it.path, it.line, format!("{what} {}", it.bug))).collect()
    };
    let mut violations =
        unmatched(&conditions, &names(&planted), "neither a test nor the simulator plants");
    violations.extend(unmatched(&planted, &known, "no condition `broken!` has the name"));
    violations
}

/// The names of all tests that plant bugs.
pub(crate) fn test_names(files: &[TextFile]) -> BTreeSet<&str> {
    tests(files, &names(&conditions(files))).into_iter().map(|test| test.name).collect()
}

fn names<'a>(mentions: &[Mention<'a>]) -> BTreeSet<&'a str> {
    mentions.iter().map(|mention| mention.bug).collect()
}

/// The files with code that may have bugs planted.
fn sources(files: &[TextFile]) -> impl Iterator<Item = &TextFile> {
    files.iter().filter(|file| file.path.ends_with(".rs") && !file.path.starts_with("xtask/"))
}

/// The lines of a file that are no comments, with their numbers.
fn code(file: &TextFile) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(file.text.lines()).filter(|(_, text)| !text.trim_start().starts_with("//"))
}

fn conditions(files: &[TextFile]) -> Vec<Mention<'_>> {
    let mut found = Vec::new();
    for file in sources(files) {
        let start = if file.path.starts_with(PROTOCOLS) { "wire::broken!(" } else { "broken!(" };
        for (line, text) in code(file) {
            let bugs = text.split(start).skip(1).filter_map(|rest| rest.split(')').next());
            found.extend(bugs.map(|bug| Mention { bug, path: &file.path, line }));
        }
    }
    found
}

/// The literals of a line that look like the name of a bug: several words that each begin with a capital.
fn quoted<'a>(path: &'a str, line: usize, text: &'a str) -> impl Iterator<Item = Mention<'a>> {
    let is_name = |word: &&str| {
        word.starts_with(|c: char| c.is_ascii_uppercase())
            && word.chars().all(|c| c.is_ascii_alphanumeric())
            && word.contains(|c: char| c.is_ascii_lowercase())
            && word.matches(|c: char| c.is_ascii_uppercase()).count() > 1
    };
    text.split('"').skip(1).step_by(2).filter(is_name).map(move |bug| Mention { bug, path, line })
}

fn listed(files: &[TextFile]) -> Vec<Mention<'_>> {
    let mut found = Vec::new();
    for file in files {
        let lists = |(_, text): &(usize, &str)| match file.path.as_str() {
            OF_SIMULATOR => true,
            path => path == OF_RELEASES && text.starts_with("bugs = "),
        };
        found.extend(code(file).filter(lists).flat_map(|(n, text)| quoted(&file.path, n, text)));
    }
    found
}

/// A test plants bugs if it names a known one, or calls a function that plants them.
fn tests<'a>(files: &'a [TextFile], known: &BTreeSet<&str>) -> Vec<Test<'a>> {
    let mut found = Vec::new();
    let has_common_bugs = |file: &&TextFile| {
        !file.path.starts_with(PROTOCOLS) || file.text.contains("wire::broken::assert_found(")
    };
    for file in sources(files).filter(has_common_bugs) {
        let mut lines = code(file);
        while let Some((_, attribute)) = lines.find(|(_, text)| is_test_attribute(text)) {
            // rustfmt puts the end of a function below the beginning of its attribute.
            let end = format!("{}}}", attribute.split('#').next().unwrap_or_default());
            let body: Vec<_> = lines.by_ref().take_while(|(_, text)| *text != end).collect();

            let name =
                body.iter().find_map(|(_, text)| text.split_once("fn ")?.1.split('(').next());
            let planted: Vec<_> =
                body.iter().flat_map(|(line, text)| quoted(&file.path, *line, text)).collect();
            let plants =
                |text: &str| text.contains("broken::set(") || text.contains("assert_found(");
            if body.iter().any(|(_, text)| plants(text))
                || planted.iter().any(|mention| known.contains(mention.bug))
            {
                found.extend(name.map(|name| Test { name, planted }));
            }
        }
    }
    found
}

pub(super) fn is_test_attribute(line: &str) -> bool {
    ["#[test]", "#[tokio::test"].iter().any(|start| line.trim_start().starts_with(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    const RULE: (&str, &str) = ("a/src/a.rs", "if is_new && !broken!(OldTaken) {");

    fn files(files: &[(&str, &str)]) -> Vec<TextFile> {
        let file = |(path, text): &(&str, &str)| TextFile {
            path: (*path).to_owned(),
            text: (*text).to_owned(),
        };
        files.iter().map(file).collect()
    }

    fn messages(of: &[(&str, &str)]) -> Vec<String> {
        check(&files(of)).into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_bug_is_planted_by_a_test_or_a_list() {
        let test = ("a/tests/a.rs", "#[test]\nfn finds() {\n    plant(\"OldTaken\");\n}\n");
        for planter in
            [test, (OF_SIMULATOR, "\"OldTaken\","), (OF_RELEASES, "bugs = [\"OldTaken\"]")]
        {
            assert_eq!(messages(&[RULE, planter]), [""; 0]);
        }
        assert_eq!(Vec::from_iter(test_names(&files(&[RULE, test]))), ["finds"]);
    }

    #[test]
    fn a_bug_that_nothing_plants_is_a_violation() {
        let outside = "#[test]\nfn other() {\n}\nfn unused() {\n    plant(\"OldTaken\");\n}\n";
        assert_eq!(
            messages(&[RULE, ("a/tests/a.rs", outside)]),
            ["neither a test nor the simulator plants OldTaken"]
        );
    }

    #[test]
    fn a_misspelt_name_is_a_violation() {
        let test = "#[test]\nfn finds() {\n    assert_found(&[(\"OldTakn\", test)]);\n}\n";
        assert_eq!(
            messages(&[RULE, (OF_SIMULATOR, "\"OldTaken\","), ("a/tests/a.rs", test)]),
            ["no condition `broken!` has the name OldTakn"]
        );
    }

    #[test]
    fn the_own_bugs_of_the_protocols_are_left_to_the_compiler() {
        let text = "broken!(OwnRule) || halfmoon_wire::broken!(OldTaken)";
        assert_eq!(messages(&[("engine/protocol/src/a.rs", text)]).len(), 1);
    }
}
