//! Tests of the limits on an engine's roots, and the shared helpers of the other tests. Tests with real
//! functions and workers are in `tests/calls`.

mod adoptions;
mod cache;
mod deployments;
mod long;
mod resting;
mod secrets;
mod stores;
mod walls;

use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_client::Limits;
use halfmoon_client::testing::{SharedLog, World};
use halfmoon_host::Host;
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::value::Value;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::limits::INPUT_MAX_BYTES;
use halfmoon_wire::{RecordKind, SeqNum, Tag};

use crate::calls::roots::life::tests::every_event_in_every_stage_keeps_the_rules;
use crate::calls::schedules::plan::tests as plans;
use crate::calls::seats::Seat;
use crate::command::{Command, Ended, Invoked, Wait};
use crate::testing::{Scripted, TestEngine, name};

/// A function that returns its input.
fn echo(input: &Value, _messages_before: u64) -> Message {
    Message::Finish(Finished::Returned(input.clone()))
}

impl TestEngine {
    /// An engine with the functions `f` and `g`, which return their input.
    fn with_echo() -> Self {
        let manifest = br#"{"functions":[{"name":"f"},{"name":"g"}]}"#;
        Self::new(World::new(), Rc::new(Scripted(echo)), manifest)
    }

    /// An engine with the functions of `manifest`. Before the engine starts, a record with `tag` and
    /// `payload` is put into the log. Then the log is trimmed past that record.
    fn after_trimmed(tag: Tag, payload: &[u8], host: Rc<dyn Host>, manifest: &[u8]) -> Self {
        let prepare = |log: &mut SharedLog| {
            // The first record opens the epoch, and the second one is the given record.
            log.open();
            log.put(RecordKind::Data, halfmoon_wire::Origin::default(), &[tag], payload);
            log.trim(3);
        };
        Self::new(World::with(prepare, Limits::default()), host, manifest)
    }

    /// Trims the whole log, and returns its new start.
    fn trim_all(&mut self) -> SeqNum {
        let end = self.world.log.borrow().records.len() as u64;
        self.world.log.borrow_mut().trim(end + 1);
        self.until("the trim", |engine| engine.inner.base.log.start().0 == end);
        SeqNum(end)
    }

    fn invoke(&mut self, function: &str) -> Invoked {
        let invoke = self.request(function, b"in");
        self.ask(|reply| Command::Invoke(Box::new(invoke), reply))
    }
}

fn has_returned(outcome: &Invoked) -> bool {
    matches!(outcome, Invoked::Ended { ended: Ended::Returned(result), .. } if result == "in")
}

#[test]
fn a_function_with_as_many_roots_as_it_may_have_leaves_room_for_others() {
    let mut engine = TestEngine::with_echo();
    // Takes all seats that `f` can get.
    let seats: Vec<Seat> =
        std::iter::from_fn(|| engine.inner.calls.seats.find(&name("f"))).collect();
    let Invoked::Overloaded(why) = engine.invoke("f") else { panic!("f has no seat left") };
    assert!(why.contains(&format!("{} of them of f", seats.len())), "{why}");
    assert!(has_returned(&engine.invoke("g")));
    drop(seats);
    assert!(has_returned(&engine.invoke("f")));
}

#[test]
fn a_finish_waits_for_other_appends_only_if_the_caller_has_the_result() {
    let rounds_until_finished = |wait| {
        let mut engine = TestEngine::with_echo();
        let mut invoke = engine.request("f", b"in");
        (invoke.keyed, invoke.wait) = (true, wait);
        engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));

        let mut rounds = 0;
        engine.until("the Finish", |engine| {
            rounds += 1;
            engine.inner.unfinished() == 0
        });
        rounds
    };

    // A round takes 1 ms of virtual time.
    assert!(rounds_until_finished(Wait::Result) >= 10);
    assert!(rounds_until_finished(Wait::Accepted) < 10);
}

#[test]
fn the_engine_refuses_a_call_and_a_spawn_whose_input_is_too_long() {
    /// The root calls with an input that is longer than the limit by the length of its own. Then it spawns
    /// with one that is too long.
    fn pass_on(input: &Value, messages_before: u64) -> Message {
        let len = input.bytes().len();
        let (function, long) =
            ("g".to_owned(), |excess: usize| vec![0; INPUT_MAX_BYTES + excess].into());
        match messages_before {
            0 if len < 2 => Message::Ask(1, Operation::Call { function, input: long(len) }),
            1 => Message::Ask(2, Operation::Spawn { function, input: long(1) }),
            _ => Message::Finish(Finished::Returned(Value::default())),
        }
    }

    let manifest = br#"{"functions":[{"name":"f"},{"name":"g"}]}"#;
    for (excess, started) in [(&b"x"[..], 0), (b"", 1)] {
        let mut engine = TestEngine::new(World::new(), Rc::new(Scripted(pass_on)), manifest);
        let invoke = engine.request("f", excess);
        let outcome = engine.ask(|reply| Command::Invoke(Box::new(invoke), reply));
        let Invoked::Ended { appends, .. } = outcome else { panic!("{outcome:?}") };
        assert_eq!(engine.inner.base.metrics.calls_total.load(Ordering::Relaxed), started, "calls");
        assert_eq!(appends.steps, 0, "spawns");
    }
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("ImportOverwrites", cache::an_import_leaves_an_object_that_is_made_while_it_looks),
        ("TooOldIsAbsent", long::an_invocation_whose_snapshot_is_trimmed_starts_over),
        ("DeploymentTooLate", deployments::a_late_deployment_is_refused),
        (
            "OldBinaryAsked",
            long::an_invocation_without_effects_does_not_hold_the_log_back_while_it_rests,
        ),
        (
            "ReachOfLatestDeployment",
            walls::a_later_deployment_does_not_change_the_reach_of_a_root_that_has_begun,
        ),
        ("StreakOutlastsSuccess", resting::a_failing_function_makes_no_quick_attempts),
        ("TrimmedChangeMissed", secrets::a_change_is_seen_before_and_after_its_trim),
        ("PlanByEngineClock", plans::an_engine_whose_idea_of_the_time_lags_leaves_the_plan_alone),
        ("TimesForgotten", plans::no_time_runs_twice_whatever_clocks_and_deployments_do),
        ("GivenUpWithEffects", every_event_in_every_stage_keeps_the_rules),
        ("OutageIsFailure", every_event_in_every_stage_keeps_the_rules),
        ("FinishUnnoticed", every_event_in_every_stage_keeps_the_rules),
        ("CancelEndsPause", every_event_in_every_stage_keeps_the_rules),
    ]);
}

#[test]
fn each_planted_bug_of_the_filter_of_kept_results_is_found() {
    let model = crate::base::kept_filter::model::no_root_with_a_kept_result_is_excluded;
    assert_found(&[
        ("FilterMissesInit", model),
        ("FilterAnswersEarly", model),
        ("FilterFromLaggingNode", model),
        ("FilterIgnoresGap", model),
        ("FilterTakesOldList", model),
        ("FilterForgetsRecent", model),
        ("RenewalMissesInit", model),
    ]);
}

#[test]
fn each_planted_bug_of_the_cache_is_found() {
    let model = cache::each_read_gets_the_value_at_its_cursor;
    assert_found(&[
        ("CacheMissesWrite", model),
        ("WrittenBaseCached", model),
        ("OvertakenBaseCached", model),
        ("CacheIgnoresCursor", model),
    ]);
}

#[test]
fn each_planted_bug_of_external_tables_is_found() {
    let restore = stores::a_restored_cluster_adopts_the_newest_value_of_each_object;
    let cached = stores::pace::a_row_is_fetched_once_after_each_eviction_and_adoption;
    assert_found(&[
        ("CachedRowOutlivesWrite", cached),
        ("CachedRowOutlivesAdoption", cached),
        (
            "ExportInterrupts",
            stores::pace::the_put_of_another_engine_is_left_alone_but_not_for_ever,
        ),
        ("ExportBeyondSafePoint", stores::an_export_leaves_later_writes_in_the_cluster),
        ("ExportFromLaggingNode", stores::an_export_waits_for_a_node_that_has_folded_the_log),
        ("EvictedAfterWrite", stores::an_export_leaves_later_writes_in_the_cluster),
        (
            "EvictedBeforePut",
            stores::an_object_stays_in_the_cluster_while_the_store_does_not_take_it,
        ),
        ("DeletionNotExported", stores::objects_move_to_the_store_and_deletions_follow),
        ("StoreListedFirst", stores::a_scan_finds_an_object_that_moves_meanwhile),
        ("RowNewerThanCursor", stores::a_reader_gets_nothing_that_is_newer_than_its_cursor),
        ("RowRankIgnored", stores::the_store_in_memory_conforms),
        ("RowBelowFloor", stores::the_store_in_memory_conforms),
        ("OwnerUnchecked", stores::the_store_in_memory_conforms),
        ("FloorBeyondSafePoint", stores::the_floor_lets_running_calls_write),
        ("RestoredUsesTable", restore),
        ("AdoptedUndrained", restore),
        ("DrainedBelowFloor", restore),
        ("RestoredBaseExported", stores::a_restored_base_does_not_overwrite_a_newer_row),
        (
            "GuardNotInherited",
            adoptions::whatever_may_have_run_in_the_earlier_cluster_is_parked_and_nothing_else,
        ),
        ("OlderStoreAdopted", stores::a_store_that_lacks_evicted_objects_is_not_adopted),
        ("CallOutlivesAdoption", stores::a_call_from_before_an_adoption_is_parked),
        ("GoneBackUnnoticed", stores::a_store_that_has_gone_back_is_refused),
        ("HeaderVouchesAlone", stores::a_table_waits_for_the_end_of_a_restore),
        ("AnyAnswerLifts", stores::the_answer_of_one_shard_does_not_end_a_refusal),
        (
            "CachedRowOutlivesRefusal",
            stores::a_row_from_a_shard_that_has_gone_back_leaves_the_cache,
        ),
        ("CellsUncounted", stores::a_store_that_has_gone_back_is_refused),
        ("OvertakenExportNoted", stores::no_failover_between_exports_hides_a_loss),
        ("ExportsCounted", stores::no_failover_between_exports_hides_a_loss),
        ("UnsentIsUnknown", stores::a_call_whose_write_was_not_sent_is_not_set_aside),
        ("UnsentPutKept", stores::a_write_that_was_not_sent_is_not_made_later),
        ("SentIsWithdrawn", stores::a_call_whose_write_is_unknown_leaves_a_log_that_fills_up),
    ]);
}
