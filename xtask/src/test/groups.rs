//! Divides the unit and integration tests among the stages.

use crate::run::{Output, cargo, tee};

/// The tests of one stage. A test belongs to the first group of [`Self::ALL`] that selects it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Group {
    /// The benchmarks, and the demo's other applications.
    Benchmarks,
    /// Projects of `halfmoon new` that are built, the long compilations of C++, and users' endless tests.
    Projects,
    Browser,
    /// The archived clusters between the first release and the last one.
    Archives,
    /// Simulated clusters without optimizations. The core has them with optimizations.
    Simulator,
    /// Clusters under kills and shortages, the demo, and long unit tests.
    Slow,
    /// All other tests.
    Quick,
}

impl Group {
    pub(crate) const ALL: [Self; 7] = [
        Self::Benchmarks,
        Self::Projects,
        Self::Browser,
        Self::Archives,
        Self::Simulator,
        Self::Slow,
        Self::Quick,
    ];

    /// A group of the ledger selects the tests whose names have one of these parts.
    pub(crate) const fn parts(self) -> &'static [&'static str] {
        match self {
            Self::Benchmarks => &[
                "benchmarks::",
                "the_benchmark_compares",
                "reviews_of_movies_are_written_once",
                "messages_reach_each_reader_once",
                "many_clients_move_money_and_the_sum",
            ],
            Self::Projects => &[
                "a_new_project_builds_the_library_with_cargo",
                "new_projects_build_with_the_installed_library",
                "the_header_for_cpp_passes_its_test",
                "so_does_a_book_in_cpp",
                "the_metering_service_does_what",
                "a_loop_without_an_end_is_refused",
            ],
            Self::Browser => &[
                "the_page_shows_text_as_text",
                "a_person_follows_starts_finds_and_repairs_calls",
                "the_command_and_the_page_show_who_runs",
                "a_browser_goes_on_by_itself",
                "page::truth::",
                "page::addresses::",
            ],
            Self::Archives => &[
                "_of_the_second_release_",
                "_of_the_third_release_",
                "_of_the_fourth_release_",
                "_of_the_fifth_release_",
                "_of_the_sixth_release_",
                "_of_the_seventh_release_",
                "_of_the_eighth_release_",
            ],
            Self::Simulator => &[
                "a_seed_runs_the_same_way_twice",
                "different_seeds_are_different_runs",
                "plans_have_every_size",
            ],
            Self::Slow | Self::Quick => &[],
        }
    }

    /// The arguments of libtest that select this group. `slow` are the [`slow_names`].
    pub(super) fn filters(self, slow: &[String]) -> Vec<String> {
        let parts = |group: Self| -> Vec<String> {
            let listed = group.parts().iter().map(|&part| part.to_owned());
            if group == Self::Slow { slow.to_vec() } else { listed.collect() }
        };
        let earlier = Self::ALL.into_iter().take_while(|group| *group != self).flat_map(parts);
        parts(self)
            .into_iter()
            .chain(earlier.flat_map(|part| ["--skip".to_owned(), part]))
            .collect()
    }
}

/// A test outside of `tests/cluster` is slow if its name has one of these parts.
const SLOW_UNIT_TESTS: &[&str] = &[
    "each_planted_bug",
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
    "a_schedule_runs_its_missed_times",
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

/// Parts of names that select all slow tests, and no others.
pub(super) fn slow_names() -> anyhow::Result<Vec<String>> {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether libtest runs a test with these arguments.
    fn selects(filters: &[String], name: &str) -> bool {
        let count = filters.iter().take_while(|word| *word != "--skip").count();
        let (wanted, skipped) = filters.split_at(count);
        let has = |parts: &[String]| parts.iter().any(|part| name.contains(part));
        (wanted.is_empty() || has(wanted)) && !has(skipped)
    }

    #[test]
    fn each_test_is_in_one_group() {
        let slow = ["each_planted_bug", "benchmarks::a_report", "crash::kills"].map(str::to_owned);
        for (name, group) in [
            ("tests::each_planted_bug_is_found", Group::Slow),
            ("benchmarks::a_report", Group::Benchmarks),
            ("page::the_page_shows_text_as_text", Group::Browser),
            ("crash::kills", Group::Slow),
            ("tests::anything_else", Group::Quick),
        ] {
            let selecting = Group::ALL.into_iter().filter(|it| selects(&it.filters(&slow), name));
            assert_eq!(Vec::from_iter(selecting), [group], "{name}");
        }
    }
}
