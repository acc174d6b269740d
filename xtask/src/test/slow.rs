//! Which tests are too slow for `cargo xtask test`, and which of them take longest.

use crate::run::{Output, cargo, tee};

/// What the slow tests are, for people.
pub(super) const SUMMARY: [&str; 2] = [
    "exhaustive tests, planted bugs, simulated clusters and a few other long unit tests",
    "the other tests with real clusters: demo, benchmarks, PostgreSQL, etcd, the web page and more",
];

/// A test outside of `tests/cluster` is slow if its name has one of these parts.
const SLOW_UNIT_TESTS: &[&str] = &[
    "check::",
    "each_planted_bug",
    // Simulated clusters.
    "a_seed_runs_the_same_way_twice",
    "different_seeds_are_different_runs",
    "plans_have_every_size",
    // These try many cases.
    "a_crash_at_any_point_of_a_fold",
    "a_function_that_is_stopped_undoes_all",
    "a_node_that_is_killed_at_any_flush",
    "backups_survive_fuzzing",
    "each_kind_of_call_leaves_right_books",
    "conformance::on_stand_in",
    "no_root_with_a_kept_result_is_excluded",
    "no_value_is_reported_as_absent_whatever",
    "the_engine_for_tests_refuses_what_a_real_engine",
    "the_newest_acknowledged_values_survive",
    // These wait for ten seconds or more.
    "a_broken_link_causes_ever_fewer_takeovers",
    "a_caller_outlasts_its_time_limit",
    "a_member_with_a_damaged_value_serves",
    "a_root_that_asks_for_retries_for_a_long_time",
    "a_schedule_runs_once_for_missed_times",
    "parks_no_root",
];

/// A test of `tests/cluster` is slow, unless its name begins with one of these. Each main feature has one
/// here, in which processes are killed.
const QUICK_CLUSTER_TESTS: &[&str] = &[
    "backup::a_backup_after_deletes",
    "failover::a_standby_takes_over",
    "queues::calls_keep_their_places",
    "releases::a_call_that_waits",
    "repair::a_parked_call",
    "results::a_result_outlives",
    "shortages::blocking_calls_wait",
    "sleepers::orders_survive",
    "tables::another_engine_goes_on",
    "trimmed::",
    "unruly::a_worker_that_crashes",
    "verify::a_member_that_has_not_copied",
    "webhooks::each_real_event",
];

/// A slow test is among the longest if its name has one of these parts. Each takes a minute or more on two
/// busy processors, so `cargo xtask ci` runs them only if time is left.
pub(super) const LONGEST_TESTS: &[&str] = &[
    "a_backup_of_the_fifth_release_is_restored_with_its_large_values",
    "a_new_project_builds_the_library_with_cargo",
    "a_seed_runs_the_same_way_twice",
    "checkpoints_change_no_result_in_any_interleaving",
    "new_projects_build_with_the_installed_library",
    "no_root_with_a_kept_result_is_excluded",
    "plans_have_every_size",
    "shortages::of_",
    "so_does_a_book_in_cpp",
    "tables_that_change_to_halfmoon_",
    "the_benchmark_compares",
    "the_demo_runs_under_each_protocol",
    "the_header_for_cpp_passes_its_test",
];

/// Parts of names that select all slow tests, and no others.
pub(super) fn names() -> anyhow::Result<Vec<String>> {
    let mut list = cargo();
    list.args(["test", "--quiet", "--workspace", "--test=cluster", "--", "--list"]);
    let (is_listed, lines) = tee(&mut list, Output::Stdout, |_| false)?;
    anyhow::ensure!(is_listed, "the tests do not build");

    let mut names: Vec<&str> =
        lines.iter().filter_map(|line| line.strip_suffix(": test")).collect();
    for quick in QUICK_CLUSTER_TESTS {
        let found = names.extract_if(.., |name| name.starts_with(quick)).count();
        anyhow::ensure!(found > 0, "{} names `{quick}`, and there is no such test", file!());
    }
    Ok(SLOW_UNIT_TESTS.iter().copied().chain(names).map(str::to_owned).collect())
}
