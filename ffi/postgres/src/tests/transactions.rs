//! What a body can do, and what follows from its errors.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use halfmoon::embed::SqlStep;
use halfmoon::limits::VALUE_MAX_BYTES;
use halfmoon::{App, AsyncCtx, Ctx, Error, Result};

use super::server::becomes_true;
use super::{End, PAY, SHOP, call, call_anew, engine, from_attempt, pay, payments, returned, shop};
use crate::pool::Pool;
use crate::step::Job;
use crate::{AsyncSql, Postgres, RUNTIME, Sql};

async fn pay_twice(ctx: &mut AsyncCtx, (): ()) -> Result<i64> {
    for cents in [1, 2] {
        SHOP.transaction_async(ctx, async |sql| sql.execute(PAY, &[&cents]).await).await?;
    }
    let sum = "select sum(cents) from payments";
    SHOP.read_async(ctx, async |sql| Ok(sql.query_one(sum, &[]).await?.get(0))).await
}

#[test]
fn each_step_happens_once_wherever_its_attempt_ends() {
    let Some(server) = shop() else { return };
    let app = App::new().async_function("pay_twice", halfmoon::json_async(pay_twice));
    let mut engine = engine(&server.address(), &app);

    // A step has five operations, and a read has three.
    for operation in 0..13 {
        engine.interrupt_at(operation);
        let sum = (3 * (operation + 1)).to_string();
        assert_eq!(End::of(engine.invoke("pay_twice", b"")), returned(&sum));
    }
    assert_eq!(engine.attempts(), 2 * 13);
}

#[test]
fn an_error_of_the_data_is_the_result_and_any_other_ends_the_attempt() {
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    server.sql("create table seats (n int unique deferrable initially deferred)");
    let after_payment = |statement: &'static str| {
        // The body ignores the error.
        let end = call_anew(&server, move |ctx| {
            SHOP.transaction(ctx, |sql| {
                sql.execute(PAY, &[&7])?;
                Ok(sql.execute(statement, &[]).is_ok() & sql.execute(PAY, &[&7]).is_ok())
            })
        });
        assert_eq!(payments(&server), 0, "{statement}");
        end
    };

    for (statement, words) in [
        ("insert into payments (cents) values (-1)", "payments_cents_check\" (SQLSTATE 23514)"),
        ("insert into seats values (1), (1)", "23505"),
        ("do $$ begin raise 'closed today'; end $$", "closed today"),
    ] {
        assert!(after_payment(statement).has_failed_with(words), "{statement}");
        assert!(call(&server.address(), pay).has_failed_with(words), "{statement}");
    }
    for (statement, words) in [
        ("select * from nowhere", "\"nowhere\" does not exist"),
        ("/* */ COMMIT", "must not end its transaction"),
        ("select 1; commit", "multiple commands"),
        ("select pg_terminate_backend(pg_backend_pid())", "PostgreSQL shop at 127.0.0.1"),
    ] {
        assert!(after_payment(statement).is_parked_with(words), "{statement}");
        assert_eq!(call(&server.address(), pay), returned("7"));
    }

    let write = call_anew(&server, |ctx| SHOP.read(ctx, |sql| sql.execute(PAY, &[&7])));
    assert!(write.is_parked_with("read-only"), "{write:?}");
    let later =
        call_anew(&server, |ctx| SHOP.transaction::<()>(ctx, |_| Err(Error::retry("later"))));
    assert_eq!(later, End::Parked("later".to_owned()));

    // Another client has let a body commit.
    assert_eq!(call(&server.address(), pay), returned("7"));
    server.sql("update halfmoon.steps set result = null");
    assert!(call(&server.address(), pay).is_parked_with("has committed by itself"));
}

#[test]
fn a_result_that_cannot_be_recorded_rolls_back() {
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    let text = |len: usize| {
        move |ctx: &mut Ctx| {
            let body = |sql: &mut Sql<'_, '_>| sql.execute(PAY, &[&7]).map(|_| "x".repeat(len));
            Ok(SHOP.transaction(ctx, body)?.len())
        }
    };

    assert!(call_anew(&server, text(VALUE_MAX_BYTES)).has_failed_with("at most 16777216"));
    assert_eq!(payments(&server), 0);
    let nan =
        |ctx: &mut Ctx| SHOP.transaction(ctx, |sql| sql.execute(PAY, &[&7]).and(Ok(f64::NAN)));
    assert!(call_anew(&server, nan).has_failed_with("is not JSON"));
    assert_eq!(payments(&server), 0);

    assert_eq!(call_anew(&server, text(100_000)), returned("100000"));
    assert_eq!(call(&server.address(), text(0)), returned("100000"));
    assert!(call(&server.address(), pay).is_parked_with("has happened"));
    assert_eq!(payments(&server), 1);
}

#[test]
fn parameters_stay_values_and_texts_take_the_type_of_their_column() {
    let Some(server) = shop() else { return };
    server.sql(
        "create type mood as enum ('glad'); create table things (name text, mood mood, \
         price numeric, small smallint, at timestamptz, data bytea, tags text[], no int)",
    );

    let end = call(&server.address(), |ctx| {
        SHOP.transaction(ctx, |sql| {
            let at = SystemTime::UNIX_EPOCH + Duration::from_secs(60);
            sql.execute(
                "insert into things values ($1, $2, $3, $4, $5, $6, $7, $8)",
                &[
                    &"'); drop table é; --",
                    &"glad",
                    &"1.50",
                    &3_i64,
                    &at,
                    &&[0_u8][..],
                    &vec!["a,b"],
                    &None::<i32>,
                ],
            )?;
            // The driver has to look up the type of the column, while megabytes arrive.
            let many = "select mood, repeat('x', 100) from things, generate_series(1, $1)";
            Ok(sql.query(many, &[&20_000])?.len())
        })
    });
    assert_eq!(end, returned("20000"));
    let row = server.sql("set timezone = utc; select * from things");
    assert_eq!(row, r#"'); drop table é; --|glad|1.50|3|1970-01-01 00:01:00+00|\x00|{"a,b"}|"#);
}

#[test]
fn a_time_comes_back_unchanged_in_any_zone_of_the_server() {
    let Some(server) = shop() else { return };
    server.sql("alter database postgres set timezone = 'Europe/Berlin'");
    server.sql("create table events (plain timestamp, zoned timestamptz)");

    let time = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
    let body = move |sql: &mut Sql<'_, '_>| {
        let row =
            sql.query_one("insert into events values ($1, $2) returning *", &[&time, &time])?;
        // Here the server cannot find out the type.
        let epoch =
            sql.query_one("select extract(epoch from $1)::int8", &[&time])?.get::<_, i64>(0);
        Ok((row.get::<_, SystemTime>(0) == time, row.get::<_, SystemTime>(1) == time, epoch))
    };
    let end = call(&server.address(), move |ctx| SHOP.transaction(ctx, body));
    assert_eq!(end, returned("[true,true,1800000000]"));
}

#[test]
fn a_body_runs_again_after_a_conflict() {
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    let (both_have_read, runs) = (Arc::new(Barrier::new(2)), Arc::new(AtomicU32::new(0)));

    // Each pays only if nobody has paid.
    let calls = [0, 1].map(|earlier_draws| {
        let (address, both_have_read, runs) =
            (server.address(), Arc::clone(&both_have_read), Arc::clone(&runs));
        let pay_first = move |ctx: &mut Ctx| {
            assert_eq!(ctx.attempt(), 1);
            (0..earlier_draws).try_for_each(|_| ctx.random().map(drop))?;
            SHOP.transaction(ctx, |sql| {
                let is_first = sql.query("select from payments", &[])?.is_empty();
                if runs.fetch_add(1, Ordering::SeqCst) < 2 {
                    both_have_read.wait();
                }
                if is_first { sql.execute(PAY, &[&7]) } else { Ok(0) }
            })
        };
        thread::spawn(move || call(&address, pay_first))
    });

    let ends = calls.map(|call| call.join().unwrap());
    assert!(ends.contains(&returned("0")) && ends.contains(&returned("1")), "{ends:?}");
    assert_eq!(payments(&server), 1);
}

#[test]
fn the_server_ends_the_transaction_of_a_worker_that_hangs() {
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    server.sql("alter database postgres set idle_in_transaction_session_timeout = '1d'");

    let (step, limit) = (Some(SqlStep { id: halfmoon::Uuid(1), at_s: 0 }), Duration::from_secs(2));
    let hang = async |sql: &mut AsyncSql<'_>| {
        sql.execute(PAY, &[&7]).await?;
        server.sql("set lock_timeout = '1min'; begin; lock payments; commit");
        Ok(b"+null".to_vec())
    };
    for attempt in [1, 2] {
        let pool = Pool::of(&SHOP, server.address().as_bytes());
        let job = Job { database: SHOP, pool, step, earlier: Vec::new(), limit, attempt };
        assert!(matches!(RUNTIME.block_on(job.run(None, hang)), Err(Error::Retry { .. })));
        assert_eq!(payments(&server), 0);
    }
}

#[test]
fn stricter_limits_of_the_server_stay() {
    const LIMITS: &str = "select current_setting('statement_timeout'), \
                          current_setting('idle_in_transaction_session_timeout') <> '0'";
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    server.sql("alter database postgres set statement_timeout = '9s'");

    let limits = |sql: &mut Sql<'_, '_>| {
        sql.query_one(LIMITS, &[]).map(|row| (row.get::<_, String>(0), row.get::<_, bool>(1)))
    };
    let expected = returned(r#"["9s",true]"#);
    assert_eq!(call(&server.address(), move |ctx| SHOP.read(ctx, limits)), expected);
    for attempt in [1, 2] {
        let step = move |ctx: &mut Ctx| from_attempt(attempt, ctx)?.transaction(ctx, limits);
        assert_eq!(call_anew(&server, step), expected);
    }
}

#[test]
fn only_a_first_attempt_runs_the_body_of_a_step_that_has_happened() {
    let Some(server) = shop() else { return };
    for (attempt, draws) in [(1, "1"), (1, "2"), (2, "2")] {
        let pay = move |ctx: &mut Ctx| {
            from_attempt(attempt, ctx)?.transaction(ctx, |sql| sql.execute(PAY, &[&7]))
        };
        assert_eq!((call(&server.address(), pay), payments(&server)), (returned("1"), 1));
        assert_eq!(server.sql("select last_value from payments_id_seq"), draws);
    }
}

#[test]
fn a_body_that_fails_at_the_changes_of_its_own_step_costs_no_attempt() {
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    let failures: [fn(&mut Sql<'_, '_>) -> Result<u64>; 4] = [
        |_| panic!("there is a payment"),
        |_| Err(Error::retry("there is a payment")),
        |sql| sql.execute("create table payments ()", &[]),
        |sql| sql.execute("create table payments ()", &[]).or(Ok(0)),
    ];

    for fail in failures {
        let pay_first = move |ctx: &mut Ctx| {
            let paid =
                SHOP.transaction(ctx, |sql| match sql.execute("table payments", &[])? {
                    0 => sql.execute(PAY, &[&7]),
                    _ => fail(sql),
                })?;
            Ok((paid, ctx.attempt()))
        };
        assert_eq!(call_anew(&server, pay_first), returned("[1,1]"));
        assert_eq!(call(&server.address(), pay_first), returned("[1,1]"));

        // The payment of another step is a real cause.
        server.sql("delete from halfmoon.steps");
        assert!(call(&server.address(), pay_first).is_parked_with("payment"));
        assert_eq!(payments(&server), 1);
    }
}

#[test]
fn of_two_rivals_that_run_the_body_at_once_one_commits() {
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    let both_have_paid = Arc::new(Barrier::new(2));

    let rivals = [7, 8].map(|cents| {
        let (address, both_have_paid) = (server.address(), Arc::clone(&both_have_paid));
        let pay = move |ctx: &mut Ctx| {
            SHOP.transaction(ctx, |sql| {
                sql.execute(PAY, &[&cents])?;
                both_have_paid.wait();
                Ok(cents)
            })
        };
        thread::spawn(move || call(&address, pay))
    });

    let ends = rivals.map(|rival| rival.join().unwrap());
    let paid = server.sql("select cents from payments");
    assert_eq!(ends, [returned(&paid), returned(&paid)]);
}

#[test]
fn a_transaction_that_began_early_is_used_or_rolled_back_or_replaced() {
    // No other test has this pool.
    const OWN: Postgres = SHOP.connections(3);
    const SESSIONS: &str = "from pg_stat_activity where application_name = 'early'";
    let Some(server) = shop() else { return };
    let address = server.address() + "?application_name=early";
    let pool = Pool::of(&OWN, address.as_bytes()).unwrap();
    assert!(pool.take_turn_to_prune());
    server.sql(crate::step::SCHEMA);

    let (step, limit) =
        (Some(SqlStep { id: halfmoon::Uuid(1), at_s: 2 }), Duration::from_secs(600));
    let job = Job { database: OWN, pool: Ok(pool), step, earlier: Vec::new(), limit, attempt: 1 };
    assert!(job.begin_early().is_none(), "there is no connection yet");
    assert_eq!(call(&address, |ctx| OWN.transaction(ctx, |_| Ok(()))), returned("null"));
    let session = server.sql(&format!("select pid {SESSIONS}"));
    let until = |state: &str| {
        server.until(&format!("select state = '{state}' and pid = {session} {SESSIONS}"));
    };

    let early = job.begin_early().unwrap();
    until("idle in transaction");
    assert!(job.begin_early().is_none(), "the pool is in use");
    drop(early);
    until("idle");

    let mut early = None;
    assert!(becomes_true(|| {
        early = job.begin_early();
        early.is_some()
    }));
    let pay = async |sql: &mut AsyncSql<'_>| {
        let pid: i32 = sql.query_one("select pg_backend_pid()", &[]).await?.get(0);
        sql.execute(PAY, &[&7]).await?;
        Ok(format!("+{pid}").into_bytes())
    };
    let outcome = RUNTIME.block_on(job.run(early, pay)).unwrap();
    assert_eq!((outcome, payments(&server)), (format!("+{session}").into_bytes(), 1));

    // The server may lose patience before the log answers.
    let early = job.begin_early();
    until("idle in transaction");
    server.sql(&format!("select pg_terminate_backend({session})"));
    server.until(&format!("select count(*) = 0 {SESSIONS}"));
    assert_eq!(RUNTIME.block_on(job.run(early, pay)).unwrap(), format!("+{session}").as_bytes());
}

#[test]
fn a_worker_deletes_the_steps_that_are_older_than_seven_days() {
    let Some(server) = shop() else { return };
    server.sql(crate::step::SCHEMA);
    // The engine in memory begins at this time. The old steps are more than one batch.
    server.sql(
        "insert into halfmoon.steps \
         select gen_random_uuid(), to_timestamp(1700000000 - 7 * 24 * 3600 + n), '+null' \
         from generate_series(-10100, 9) n",
    );

    assert_eq!(call(&server.address(), pay), returned("7"));
    server.until("select count(*) = 10 + 1 from halfmoon.steps");

    // Neither a clock that is behind nor one that is ahead misplaces the floor.
    let floor = "select last_value from halfmoon.floor";
    let before = server.sql(floor);
    assert_eq!(
        server.sql(&format!("select halfmoon.prune(1000000); {floor}")),
        format!("f\n{before}")
    );
    server.sql("select halfmoon.prune(99999999999)");
    assert!(server.holds("select to_timestamp(last_value) < now() from halfmoon.floor"));
}
