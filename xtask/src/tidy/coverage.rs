//! Checks that each test is in the core or in a stage of the ledger.
//!
//! The [groups](Group) divide all tests of the workspace among themselves. So a test is lost only if no stage
//! has its group, if no build has the test, or if it is no test of cargo.

use std::collections::BTreeSet;

use super::planted::is_test_attribute;
use super::{TextFile, Violation};
use crate::ledger::{self, Ledger};
use crate::run::root;
use crate::stages::{self, Checks, Stage, When};
use crate::test::Group;
use crate::{git, mongodb};

const STAGES: &str = "xtask/src/stages.rs";
const GROUPS: &str = "xtask/src/test/groups.rs";

/// The packages whose tests cargo does not run with those of the workspace.
const OUTSIDE_WORKSPACE: [&str; 4] =
    ["ffi/python/", "bench/restate/", "transport/rdma/bindgen/", "transport/rdma/pkg-config/"];
/// The stage of pytest runs the first folder. A test there runs the second one.
const OF_PYTEST: [&str; 2] = ["ffi/python/tests/", "ffi/python/template/"];

/// The program of `tests/faults`. Each of its commands is a test, and so is each *case*: an option that
/// excludes others.
const FAULTS: &str = "tests/faults/src/";
/// These only select among what stages run anyway, or have a stage that is code.
const WITHOUT_COMMAND: [&str; 4] =
    ["rdma", "rdma --whole", "rdma --script", "chaos --upgrade-from"];

pub(super) fn check(files: &[TextFile]) -> anyhow::Result<Vec<Violation>> {
    let stages = Vec::from_iter(stages::all());
    let mut violations = check_groups(&stages, files);
    violations.extend(files.iter().filter_map(|file| check_file(file, files)));
    violations.extend(check_faults(&stages, files));
    violations.extend(check_ledger(&stages)?);
    Ok(violations)
}

/// The tests of a file. Their names have the path of the file in place of their modules.
fn tests(file: &TextFile) -> Vec<String> {
    let Some(module) = file.path.strip_suffix(".rs") else { return Vec::new() };
    let (mut lines, mut names) = (file.text.lines(), Vec::new());
    while lines.any(is_test_attribute) {
        let name = lines.find_map(|line| line.split_once("fn ")?.1.split('(').next());
        names.extend(name.map(|name| format!("{}::{name}", module.replace('/', "::"))));
    }
    names
}

fn check_groups(stages: &[&Stage], files: &[TextFile]) -> Vec<Violation> {
    let names = Vec::from_iter(files.iter().flat_map(tests));
    let mut violations = Vec::new();
    for group in Group::ALL {
        if !stages.iter().any(|stage| matches!(stage.checks, Checks::Tests(it) if it == group)) {
            violations.push(Violation::new(
                STAGES,
                0,
                format!("no stage runs the group {group:?}"),
            ));
        }
        for part in group.parts().iter().filter(|it| !names.iter().any(|name| name.contains(*it))) {
            violations.push(Violation::new(GROUPS, 0, format!("no test has `{part}` in its name")));
        }
    }
    violations
}

/// Finds a file whose tests no stage builds or selects.
fn check_file(file: &TextFile, files: &[TextFile]) -> Option<Violation> {
    let path = &file.path;
    let is_of_python = path.ends_with(".py") && file.text.contains("\ndef test_");
    let why = if is_of_python && !OF_PYTEST.iter().any(|folder| path.starts_with(folder)) {
        "pytest does not look into this folder"
    } else if tests(file).is_empty() {
        return None;
    } else if OUTSIDE_WORKSPACE.iter().any(|folder| path.starts_with(folder)) {
        "its package is outside the workspace"
    } else if !is_declared(path, files) {
        "no file declares this module"
    } else if file.text.contains(&format!("#[cfg(feature = \"{}\")]\n#[test]", "mongodb"))
        && !tests(file).iter().all(|name| name.contains(mongodb::FILTER))
    {
        "a test that needs the feature `mongodb` belongs into a module `mongo`"
    } else {
        return None;
    };
    Some(Violation::new(path, 0, format!("no stage runs its tests: {why}")))
}

/// Whether a file of Rust is the root of a target, or a module that its parent declares.
fn is_declared(path: &str, files: &[TextFile]) -> bool {
    let (folder, name) = path.trim_end_matches(".rs").rsplit_once('/').unwrap_or_default();
    let find = |path: String| files.iter().find(|file| file.path == path);
    let parents = ["", "/main", "/lib"].map(|end| find(format!("{folder}{end}.rs")));
    let declaration = format!("mod {name};");
    ["main", "lib"].contains(&name)
        || parents.iter().all(Option::is_none)
        || parents.iter().flatten().any(|parent| parent.text.contains(&declaration))
}

fn check_faults(stages: &[&Stage], files: &[TextFile]) -> Vec<Violation> {
    let mut run = BTreeSet::from(WITHOUT_COMMAND.map(str::to_owned));
    for stage in stages {
        let Checks::Faults(commands) = stage.checks else { continue };
        for mut words in commands.iter().map(|command| command.split(' ')) {
            let name = words.next().unwrap_or_default();
            run.insert(name.to_owned());
            run.extend(words.filter_map(|it| Some(format!("{name} {}", it.split('=').next()?))));
        }
    }

    let text = |module: &str| {
        let file = files.iter().find(|file| file.path == format!("{FAULTS}{module}.rs"));
        file.map_or("", |file| file.text.as_str())
    };
    let mut offered = Vec::new();
    for command in commands(text("main")) {
        offered.extend(cases(text(&command)).iter().map(|case| format!("{command} --{case}")));
        offered.push(command);
    }
    offered.retain(|command| !run.contains(command));
    offered.iter().map(|it| Violation::new(STAGES, 0, format!("no stage runs `{it}`"))).collect()
}

/// The names of the variants of `enum Command`, as they are typed.
fn commands(text: &str) -> Vec<String> {
    let lines = text.lines().skip_while(|line| *line != "enum Command {").skip(1);
    let variants = lines.take_while(|line| *line != "}").filter_map(|line| {
        line.trim().split(['(', ',']).next().filter(|name| name.starts_with(char::is_uppercase))
    });
    let typed = |letter: char| match letter.is_uppercase() {
        true => format!("-{}", letter.to_ascii_lowercase()),
        false => letter.to_string(),
    };
    variants.map(|name| name.chars().map(typed).collect::<String>().split_off(1)).collect()
}

/// The names of the options that exclude others, or that others exclude.
fn cases(text: &str) -> BTreeSet<String> {
    let (mut lines, mut cases) = (text.lines().map(str::trim), BTreeSet::new());
    let is_case = |line: &&str| {
        line.starts_with("#[arg(") && (line.contains("\"case\"") || line.contains("conflicts_with"))
    };
    while let Some(attribute) = lines.find(is_case) {
        let field = lines.find(|line| !line.starts_with('#')).and_then(|it| it.split(':').next());
        let excluded = attribute.split_once("conflicts_with").map_or("", |(_, names)| names);
        let names = excluded.split('"').skip(1).step_by(2).chain(field);
        cases.extend(names.filter(|name| *name != "filter").map(|name| name.replace('_', "-")));
    }
    cases
}

/// Checks that the ledger has an entry for each of its stages and no other, and that their own files exist.
fn check_ledger(stages: &[&Stage]) -> anyhow::Result<Vec<Violation>> {
    let (mut entries, mut violations) = (Ledger::of(root()).entries()?, Vec::new());
    for Stage { name, when, .. } in stages {
        let When::Due(own) = when else { continue };
        if entries.remove(*name).is_none() {
            let message = format!("it lacks the entry \"{name}\": {{ \"passed\": null }}");
            violations.push(Violation::new(ledger::FILE, 0, message));
        }
        for path in *own {
            if git::ask(root(), &["ls-files", "--", path])?.is_empty() {
                violations.push(Violation::new(STAGES, 0, format!("no file is at {path}")));
            }
        }
    }
    let stale = |name| Violation::new(ledger::FILE, 0, format!("`{name}` is no stage of it"));
    Ok(violations.into_iter().chain(entries.into_keys().map(stale)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST: &str = "#[test]\nfn holds() {\n}\n";

    fn files(files: &[(&str, &str)]) -> Vec<TextFile> {
        let file = |&(path, text): &(&str, &str)| TextFile { path: path.into(), text: text.into() };
        files.iter().map(file).collect()
    }

    fn messages(violations: Vec<Violation>) -> Vec<String> {
        violations.into_iter().map(|violation| violation.message).collect()
    }

    #[test]
    fn a_file_whose_tests_nothing_runs_is_found() {
        let of_mongodb = format!("#[cfg(feature = \"mongodb\")]\n{TEST}");
        let files = files(&[
            ("tests/cluster/main.rs", "mod kills;\nmod stored;\nmod mongo;"),
            ("tests/cluster/kills.rs", TEST),
            ("tests/cluster/mongo.rs", &of_mongodb),
            ("a/tests/model.rs", TEST),
            ("ffi/python/tests/test_a.py", "\ndef test_a(): ..."),
            ("tests/cluster/forgotten.rs", TEST),
            ("tests/cluster/stored.rs", &of_mongodb),
            ("ffi/python/src/lib.rs", TEST),
            ("examples/test_a.py", "\ndef test_a(): ..."),
        ]);
        let is_lost = files.iter().map(|file| check_file(file, &files).is_some());
        assert_eq!(Vec::from_iter(is_lost), [&[false; 5][..], &[true; 4]].concat());
    }

    #[test]
    fn a_group_without_a_stage_and_a_part_without_a_test_are_found() {
        let others = Vec::from_iter(stages::all().filter(|stage| stage.name != "the web page"));
        let found =
            messages(check_groups(&others, &files(&[("tests/cluster/benchmarks.rs", TEST)])));
        let has = |text: &str| found.iter().any(|message| message.contains(text));
        assert!(has("the group Browser") && !has("the group Slow"), "{found:?}");
        assert!(!has("`benchmarks::`"), "{found:?}");
        assert!(has("`messages_reach_each_reader_once`"), "{found:?}");
    }

    #[test]
    fn a_new_command_or_case_of_faults_needs_a_stage() {
        let main =
            "enum Command {\n    /// Hosts\n    Hosts(A),\n    RdmaDemo,\n    NewLayer,\n}\n";
        let hosts =
            "#[arg(long)]\nkeep: bool,\n#[arg(long, conflicts_with = \"all\")]\nnew_case: bool,";
        let files =
            files(&[("tests/faults/src/main.rs", main), ("tests/faults/src/hosts.rs", hosts)]);
        assert_eq!(
            messages(check_faults(&Vec::from_iter(stages::all()), &files)),
            ["no stage runs `hosts --new-case`", "no stage runs `new-layer`"]
        );
    }
}
