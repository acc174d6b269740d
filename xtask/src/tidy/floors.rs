//! Checks the floors of `engine/roots`: code uses only its own floor, and those below it.

use super::source::is_test_file;
use super::{TextFile, Violation};

const FOLDER: &str = "engine/roots/src/";
/// The floors, the lowest first. All other modules of the package are above them.
const FLOORS: [&str; 3] = ["base", "tables", "calls"];

pub(super) fn check(file: &TextFile) -> Vec<Violation> {
    let Some(path) = file.path.strip_prefix(FOLDER).and_then(|path| path.strip_suffix(".rs"))
    else {
        return Vec::new();
    };
    let modules: Vec<&str> = path.split('/').collect();
    let floor = FLOORS.iter().position(|floor| *floor == modules[0]);
    let Some(floor) = floor.filter(|_| !is_test_file(&file.path)) else { return Vec::new() };

    // A path leaves the floor by `crate`, or by as many `super` as the file is deep.
    let ways_out = ["crate::".to_owned(), "super::".repeat(modules.len())];
    let is_allowed = |rest: &str| {
        let module = rest.split(|c: char| !c.is_alphanumeric() && c != '_').next();
        FLOORS[..=floor].iter().any(|floor| module == Some(floor))
    };
    let looks_up = |line: &str| {
        let code = line.split("//").next().unwrap_or_default();
        ways_out.iter().any(|way| !code.split(way.as_str()).skip(1).all(is_allowed))
    };

    let lines = (1..).zip(file.text.lines()).take_while(|(_, line)| *line != "mod tests {");
    let message = format!("the floor {} may use only: {}", modules[0], FLOORS[..=floor].join(", "));
    let wrong = lines.filter(|(_, line)| looks_up(line));
    wrong.map(|(number, _)| Violation::new(&file.path, number, &message)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_floor_uses_only_itself_and_lower_ones() {
        for (path, text, is_allowed) in [
            ("tables/scans", "use crate::base::Base;", true),
            ("tables/scans", "use super::table_keys::TableKeys;", true),
            ("tables/scans", "/// See [`crate::calls`].", true),
            ("tables/scans", "mod tests {\n    use crate::testing;", true),
            ("tables/switching/tests", "use crate::testing;", true),
            ("engine", "use crate::calls::Calls;", true),
            ("tables/scans", "use crate::calls::Calls;", false),
            ("tables/scans", "use super::super::calls::Calls;", false),
            ("tables/scans", "use crate::{base, calls};", false),
            ("base", "f(crate::base::a, crate::tables::b)", false),
            ("base", "use super::tables;", false),
            ("calls/roots", "use crate::Engine;", false),
        ] {
            let file = TextFile { path: format!("{FOLDER}{path}.rs"), text: text.to_owned() };
            assert_eq!(check(&file).is_empty(), is_allowed, "{path}: {text}");
        }
    }
}
