//! The exhaustive tests. Each explores the programs whose names begin with the same word.

use std::rc::Rc;

use super::explore::explore;
use super::takeover;
use super::{children, mutants, queue, scenarios};

/// An exploration spends much of its time on small allocations.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The most states that are explored for one program. A program with more fails its test.
const STATES_MAX: usize = 2_000_000;

/// Explores the programs whose names begin with `prefix`, and checks that all of their states are right.
fn all_hold(prefix: &str) {
    let chosen = scenarios::all().into_iter().filter(|scenario| scenario.name.starts_with(prefix));
    let (mut explored, mut wrong) = (0, Vec::new());
    for scenario in chosen {
        let name = scenario.name;
        let report = explore(&Rc::new(scenario), STATES_MAX);
        println!(
            "{name}: {} states, {} outcomes, complete: {}",
            report.states, report.outcomes, report.complete
        );
        if let Some((what, trace)) = report.violation {
            wrong.push(format!("{name}: {what}\n    {}", trace.join("\n    ")));
        } else if !report.complete {
            wrong.push(format!("{name} was not explored completely"));
        }
        explored += 1;
    }

    assert!(explored > 0, "no program has a name that begins with {prefix}");
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn halfmoon_read_holds_in_every_interleaving() {
    all_hold("read:");
}

#[test]
fn halfmoon_write_holds_in_every_interleaving() {
    all_hold("write:");
}

#[test]
fn mixed_protocols_hold_in_every_interleaving() {
    all_hold("mixed:");
}

#[test]
fn reads_of_many_objects_hold_in_every_interleaving() {
    all_hold("many:");
}

#[test]
fn relaxed_order_keeps_its_weaker_promise() {
    all_hold("relaxed:");
}

#[test]
fn boki_holds_in_every_interleaving() {
    all_hold("boki:");
}

#[test]
fn transactions_hold_in_every_interleaving() {
    all_hold("transaction:");
}

#[test]
fn transactions_that_wait_for_reservations_hold_in_every_interleaving() {
    all_hold("reservations:");
}

#[test]
fn commits_that_follow_each_other_hold_in_every_interleaving() {
    all_hold("following:");
}

#[test]
fn wide_runs_that_wait_at_their_reads_hold_in_every_interleaving() {
    all_hold("wide:");
}

#[test]
fn no_update_is_lost_in_any_interleaving() {
    all_hold("checked:");
}

#[test]
fn a_root_sees_what_was_acknowledged_before_it_in_every_interleaving() {
    all_hold("fresh:");
}

#[test]
fn garbage_collection_changes_no_result_in_any_interleaving() {
    all_hold("garbage:");
}

#[test]
fn a_replay_that_reads_step_after_step_holds_in_every_interleaving() {
    all_hold("replay:");
}

#[test]
fn batches_change_no_result_in_any_interleaving() {
    all_hold("batch:");
}

#[test]
fn checkpoints_change_no_result_in_any_interleaving() {
    all_hold("checkpoint:");
}

#[test]
fn tables_that_change_to_halfmoon_write_hold_in_every_interleaving() {
    all_hold("switching: to write");
}

#[test]
fn tables_that_change_to_halfmoon_read_hold_in_every_interleaving() {
    all_hold("switching: to read");
}

#[test]
fn tables_that_change_hold_with_more_roots_and_few_interruptions() {
    all_hold("switching: interrupted");
}

#[test]
fn emptying_the_log_loses_nothing_even_if_the_table_is_switched_back() {
    all_hold("emptying: to write");
}

#[test]
fn emptying_the_cells_loses_nothing_even_if_the_table_is_switched_back() {
    all_hold("emptying: to read");
}

#[test]
fn keys_side_effects_first_of_detached_calls_and_cancels_hold_in_every_interleaving() {
    for prefix in ["root:", "side effect:", "first-of:", "detached:", "cancel:"] {
        all_hold(prefix);
    }
}

#[test]
fn patches_hold_in_every_interleaving() {
    all_hold("patches:");
}

#[test]
fn long_journals_and_rounds_hold_in_every_interleaving() {
    all_hold("long:");
}

#[test]
fn a_key_names_one_call_in_every_interleaving_of_spawns_and_requests() {
    all_hold("key:");
}

#[test]
fn a_line_keeps_its_order_and_its_limits_and_leaves_nothing_behind() {
    for case in queue::cases() {
        let report = queue::explore(&case, STATES_MAX);
        println!("{}: {} states", case.name, report.states);
        if let Some((what, trace)) = report.violation {
            panic!("{}: {what}\n    {}", case.name, trace.join("\n    "));
        }
        assert!(report.complete, "{} was not explored completely", case.name);
    }
}

#[test]
fn a_parent_learns_of_the_end_of_its_child_in_every_interleaving() {
    let report = children::explore(STATES_MAX);
    println!("{} states", report.states);
    assert_eq!((report.violation, report.complete), (None, true));
}

#[test]
fn a_takeover_in_the_right_order_leaves_no_root_behind() {
    let explored = takeover::explore(None);
    assert_eq!(explored.violation, None, "after {} states", explored.states);
}

#[test]
fn every_broken_rule_is_noticed() {
    let verdicts = mutants::run(|verdict| println!("{verdict:?}"));
    let survivors: Vec<_> = verdicts.iter().filter(|verdict| verdict.caught.is_err()).collect();
    assert!(survivors.is_empty(), "{survivors:?}");
}
