use super::*;

/// The names of the stages that would run.
fn dry_run(selection: &Selection<'_>) -> Vec<String> {
    run_with(selection, &|stage| Ok(Tally::failure(stage.name))).unwrap().failed
}

#[test]
fn the_core_tests_faults_and_has_the_lints() {
    let core = dry_run(&|stage| stage.when == When::Always);
    for name in [
        "quick tests",
        "slow tests",
        "sim",
        "power",
        "chaos",
        "tests of Python",
        "the demo over Soft-RoCE",
        "clippy",
    ] {
        assert!(core.iter().any(|stage| stage == name), "{name} has not run");
    }
    assert!(!core.iter().any(|stage| stage == "wheels"));
}

#[test]
fn each_stage_has_a_name_of_its_own_and_runs_once() {
    let (mut ran, mut names) = (dry_run(&|_| true), Vec::from_iter(all().map(|it| it.name)));
    ran.sort();
    names.sort_unstable();
    names.dedup();
    assert_eq!(ran, names);
}

#[test]
fn stages_can_be_named() {
    assert_eq!(dry_run(&|stage| ["wheels", "sim"].contains(&stage.name)), ["sim", "wheels"]);
}

#[test]
fn a_stage_is_due_if_the_code_changes_that_it_tests() {
    for (name, folder) in [
        ("archived clusters", "storage"),
        ("archived clusters", "engine/registry"),
        ("archived clusters", "engine/roots/src/base/journal*"),
        ("archived clusters", "ffi/channel"),
        ("full", "storage"),
        ("chaos --snapshots", "storage"),
        ("hosts", "deploy/cluster"),
    ] {
        let owns = |stage: &Stage| matches!(stage.when, When::Due(own) if own.contains(&folder));
        assert!(all().any(|stage| stage.name == name && owns(stage)), "{name}: {folder}");
    }
}
