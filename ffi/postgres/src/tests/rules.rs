//! The rules of `schema.sql`. A planted bug is a change of its text.
//!
//! Q2 needs idempotency keys, and so a cluster. Its test is in `tests/cluster/sql.rs`.

use std::io::Write as _;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use halfmoon::{Ctx, Result};
use rustix::process::{Pid, Signal, kill_process};

use super::server::{Server, becomes_true, relay};
use super::{End, PAY, SHOP, call, from_attempt, pay, payments, returned, shop};
use crate::step::SCHEMA;

/// Returns whether a rule has held for steps that begin in this attempt of their calls.
type Check = fn(&mut Server, u32) -> bool;

/// Each text is replaced by the other one.
type Bug = &'static [(&'static str, &'static str)];

/// Bugs, each with the attempt in which a step has to begin to meet it.
type Bugs = &'static [(u32, Bug)];

/// The attempts in which a step begins with an optimistic run, and with a pessimistic one.
const OPTIMISTIC: u32 = 1;
const PESSIMISTIC: u32 = 2;

const STORE: &str = "excluded.result; -- Q1, Q3";
const READ_FLOOR: &str = "select last_value into floor_s from halfmoon.floor; -- Q5";
const RAISE_FLOOR: &str = "select setval('halfmoon.floor', greatest(last_value, floor_s)) into floor_s \
                           from halfmoon.floor;";
const INSERT: &str = "-- A rival attempt waits here.";

// The same places in `add_step`.
const ADD: &str = "outcome); -- Q1, Q3";
const ADD_READ_FLOOR: &str = "select f.last_value into floor_s from halfmoon.floor f; -- Q5";
const ADD_INSERT: &str = "-- It waits for a rival that has inserted the row.";

const FLOOR_IN_TABLE: Bug = &[
    (
        "sequence if not exists halfmoon.floor minvalue 0",
        "table halfmoon.floor as select 0 last_value",
    ),
    (RAISE_FLOOR, "update halfmoon.floor set last_value = floor_s;"),
];

const RULES: &[(&str, Check, Bugs)] = &[
    (
        "Q1",
        a_commit_whose_answer_is_lost_happens_once,
        &[
            (OPTIMISTIC, &[(ADD, "outcome); delete from halfmoon.steps where id = step;")]),
            (PESSIMISTIC, &[(STORE, "null; delete from halfmoon.steps where id = step;")]),
        ],
    ),
    (
        "Q3",
        a_late_rival_gets_the_error,
        &[
            (OPTIMISTIC, &[(ADD, "outcome) on conflict do nothing;")]),
            (
                PESSIMISTIC,
                &[(
                    STORE,
                    "outcome; delete from halfmoon.steps where get_byte(result, 0) = ascii('-');",
                )],
            ),
        ],
    ),
    (
        "Q4",
        a_step_whose_row_is_deleted_is_refused,
        &[
            (OPTIMISTIC, &[("if floor_s > at_s", "if false")]),
            (PESSIMISTIC, &[("if at_s < floor_s", "if false")]),
            (PESSIMISTIC, &[(RAISE_FLOOR, "")]),
        ],
    ),
    (
        "Q5",
        a_step_is_refused_if_its_row_is_deleted_while_it_begins,
        &[
            (OPTIMISTIC, &[(ADD_READ_FLOOR, ""), (ADD_INSERT, ADD_READ_FLOOR)]),
            (OPTIMISTIC, FLOOR_IN_TABLE),
            (PESSIMISTIC, &[(READ_FLOOR, ""), (INSERT, READ_FLOOR)]),
            (PESSIMISTIC, FLOOR_IN_TABLE),
        ],
    ),
    (
        "Q6",
        a_step_survives_a_crash_of_a_server_that_does_not_flush,
        &[
            (OPTIMISTIC, &[("set local synchronous_commit = on;", "null;")]),
            (PESSIMISTIC, &[("set_config('synchronous_commit', 'on', true)", "''")]),
        ],
    ),
    (
        "Q7",
        a_result_that_is_found_waits_for_the_standby,
        &[(
            OPTIMISTIC,
            &[(
                INSERT,
                "select result into stored from halfmoon.steps where id = step; \
                 if found then return stored; end if;",
            )],
        )],
    ),
];

fn pay_from(attempt: u32) -> impl Fn(&mut Ctx) -> Result<i32> + Copy {
    move |ctx| from_attempt(attempt, ctx).and_then(|_| pay(ctx))
}

fn begin_with(server: &Server, bug: Bug) {
    let plant = |schema: String, (right, wrong): &(&str, &str)| {
        assert!(schema.contains(right), "the schema does not have {right:?}");
        schema.replace(right, wrong)
    };
    let schema = bug.iter().fold(SCHEMA.to_owned(), plant);
    server.sql(&format!("delete from payments; drop schema if exists halfmoon cascade; {schema}"));
}

#[test]
fn steps_keep_each_rule() {
    let Some(mut server) = shop() else { return };
    for (rule, check, _) in RULES {
        for attempt in [OPTIMISTIC, PESSIMISTIC] {
            begin_with(&server, &[]);
            assert!(check(&mut server, attempt), "{rule}, from attempt {attempt}");
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    let Some(mut server) = shop() else { return };
    for (rule, check, bugs) in RULES {
        for (attempt, bug) in *bugs {
            begin_with(&server, bug);
            assert!(!check(&mut server, *attempt), "{rule}: {bug:?}");
        }
    }
}

fn a_commit_whose_answer_is_lost_happens_once(server: &mut Server, attempt: u32) -> bool {
    let has_cut = Arc::new(AtomicBool::new(false));
    let shared = Arc::clone(&has_cut);
    let address = relay(server.port, move || shared.swap(true, Ordering::SeqCst));
    assert_eq!(call(&address, pay_from(attempt)), returned("7"));
    assert!(has_cut.load(Ordering::SeqCst));
    payments(server) == 1
}

fn a_late_rival_gets_the_error(server: &mut Server, attempt: u32) -> bool {
    let no_funds = End::Failed("no funds".to_owned());
    let first = call(&server.address(), |ctx| {
        SHOP.transaction::<i32>(ctx, |sql| sql.execute(PAY, &[&7]).and(Err("no funds".into())))
    });
    assert_eq!((&first, payments(server)), (&no_funds, 0));

    call(&server.address(), pay_from(attempt)) == no_funds && payments(server) == 0
}

/// The engine in memory lives years ago, so this deletes all of its steps. The lock waits for the worker's
/// own turn.
const PRUNE: &str = "select pg_advisory_xact_lock(7521412039863922542); \
                     select halfmoon.prune(extract(epoch from now())::bigint);";

fn a_step_whose_row_is_deleted_is_refused(server: &mut Server, attempt: u32) -> bool {
    assert_eq!(call(&server.address(), pay_from(attempt)), returned("7"));
    server.sql(PRUNE);
    assert_eq!(server.sql("select count(*) from halfmoon.steps"), "0");

    call(&server.address(), pay_from(attempt)).is_parked_with("is unknown") && payments(server) == 1
}

fn a_step_is_refused_if_its_row_is_deleted_while_it_begins(
    server: &mut Server,
    attempt: u32,
) -> bool {
    assert_eq!(call(&server.address(), pay_from(attempt)), returned("7"));
    let mut pruner = server.psql().stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let mut input = pruner.stdin.take().unwrap();
    let lock = "select pg_advisory_xact_lock(7521412039863922542); lock halfmoon.steps;";
    writeln!(input, "begin; {lock}").unwrap();
    let locks = "select count(*) > 0 from pg_locks where relation = 'halfmoon.steps'::regclass";
    server.until(&format!("{locks} and granted and mode = 'AccessExclusiveLock'"));

    let address = server.address();
    let late = thread::spawn(move || {
        call(&address, move |ctx| {
            from_attempt(attempt, ctx)?
                .serializable()
                .transaction(ctx, |sql| sql.execute(PAY, &[&7]))
        })
    });
    server.until(&format!("{locks} and not granted"));
    writeln!(input, "{PRUNE} commit;").unwrap();
    drop(input);
    assert!(pruner.wait().unwrap().success());

    late.join().unwrap().is_parked_with("is unknown") && payments(server) == 1
}

fn a_step_survives_a_crash_of_a_server_that_does_not_flush(
    server: &mut Server,
    attempt: u32,
) -> bool {
    server.restart(&["synchronous_commit=off", "wal_writer_delay=10s"]);
    let writer = "from pg_stat_activity where backend_type = 'walwriter'";
    server.until(&format!("select wait_event_type = 'Activity' {writer}"));
    let pid = server.sql(&format!("select pid {writer}"));
    let process = Pid::from_raw(pid.parse().unwrap()).unwrap();

    kill_process(process, Signal::STOP).unwrap();
    assert_eq!(call(&server.address(), pay_from(attempt)), returned("7"));
    kill_process(process, Signal::KILL).unwrap();
    server.restart(&[]);
    payments(server) == 1
}

fn a_result_that_is_found_waits_for_the_standby(server: &mut Server, attempt: u32) -> bool {
    server.restart(&["synchronous_standby_names=absent", "synchronous_commit=local"]);
    server.sql("checkpoint");
    let address = server.address();
    let attempts = thread::spawn(move || call(&address, pay_from(attempt)));

    // The first commit is now visible, although no standby has it.
    let waiting = "from pg_stat_activity where wait_event = 'SyncRep' and query not like '%prune%'";
    server.until(&format!("select pg_terminate_backend(pid) {waiting}"));
    let second_waits = format!("select true {waiting} and query not like '%halfmoon%'");
    assert!(becomes_true(|| attempts.is_finished() || server.holds(&second_waits)));

    server.crash();
    let end = attempts.join().unwrap();
    server.restart(&[]);
    assert_eq!((call(&server.address(), pay_from(attempt)), payments(server)), (returned("7"), 1));
    matches!(end, End::Parked(_))
}
