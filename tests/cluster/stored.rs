//! External tables on a cluster, with a real PostgreSQL.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use serde_json::json;

use crate::backup::{backup, restore};
use crate::billing::until_all_calls_have_ended;
use crate::long_calls::{COLLECTING, count, kill_engine, until_trimmed};
use crate::sleepers::run;
use crate::sql::server::{Server, relay};
use crate::sql::set_secret;
use crate::support::{Dev, HALFMOON, Scratch, block_on, example, halfmoon, post, text};
use crate::waiting::until;

/// The tables in which each effect happens once.
const LOGGED: &str = "table_name <> 'default/unlogged' and key <> 'bank'";
const CLIENTS: usize = 4;
const CALLS_OF_CLIENT: usize = 40;

/// Asks the engines in turn until a call of `add` has ended.
async fn add(engines: &[SocketAddr], key: &str, number: usize) {
    let (mut engines, id) = (engines.iter().cycle().skip(number), format!("{key}-{number}"));
    until("a call", async || {
        let (headers, input) = ([("idempotency-key", &*id)], format!("\"{key}\""));
        let sent = post(*engines.next().unwrap(), "/v1/functions/add/invoke", &headers, &input);
        sent.await.is_ok_and(|reply| reply.status == 200)
    })
    .await;
}

/// The error of a command that has to fail.
pub fn refusal(dev: &Dev, arguments: &[&str]) -> String {
    let output = halfmoon(&[arguments, &["--server", &dev.server()]].concat());
    assert!(!output.status.success(), "{}", text(&output.stdout));
    text(&output.stderr)
}

#[test]
fn effects_happen_once_while_answers_are_lost_and_an_engine_and_the_database_crash() {
    let Some(mut server) = Server::start() else { return };
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &[&COLLECTING[..], &["--engines", "2"]].concat());
    assert!(refusal(&dev, &["deploy", &example("stored")]).contains("the secret db is not set"));

    let commits = Arc::new(AtomicUsize::new(1));
    let is_answered = move || !commits.fetch_add(1, Ordering::SeqCst).is_multiple_of(20);
    set_secret(&dev, "db", &relay(server.port, is_answered));
    dev.deploy(&example("stored"));

    let until_sum = |server: &Server, sum: usize| {
        let of_boki = "from halfmoon.objects where table_name = 'default/boki'";
        server.until(&format!("select sum(value::int) >= {sum} {of_boki}"));
    };
    thread::scope(|scope| {
        for key in (0..CLIENTS).map(|client| format!("client-{client}")) {
            let engines = &dev.engines;
            let calls = move || (0..CALLS_OF_CLIENT).for_each(|n| block_on(add(engines, &key, n)));
            scope.spawn(calls);
        }
        until_sum(&server, 30);
        server.restart(&[]);
        until_sum(&server, 90);
        block_on(kill_engine(dev.engines[1], &data));
    });

    // The other engine may still have to take over calls, and would write again under `unlogged`.
    until_all_calls_have_ended(&dev);

    // The cluster is idle, and the view still catches up.
    let complete =
        format!("from halfmoon.objects where {LOGGED} and value::int = {CALLS_OF_CLIENT}");
    server.until(&format!("select count(*) = {} {complete}", 4 * CLIENTS));
    let bank = format!("-{}", CLIENTS * CALLS_OF_CLIENT);
    assert_eq!(run(&dev, &["table", "get", "accounts", "bank"]).trim(), bank);
    assert_eq!(run(&dev, &["table", "export", "accounts"]).lines().count(), CLIENTS + 1);
    assert!(run(&dev, &["table", "list"]).contains("boki, in the store db"));

    // Under `unlogged`, each attempt adds one. A read still finds what the store has.
    let of_unlogged = "where table_name = 'default/unlogged' and key = 'client-1'";
    let attempts = server.sql(&format!("select value from halfmoon.objects {of_unlogged}"));
    let counts = [CALLS_OF_CLIENT, CALLS_OF_CLIENT, CALLS_OF_CLIENT, attempts.parse().unwrap()];
    let found = block_on(dev.result("delete", &json!(["client-0", "client-1"]), None));
    assert_eq!(found, json!(counts.map(|count| [0, count]).as_flattened()));
    assert_eq!(block_on(dev.result("keys", &json!(null), None)), json!([3, 3, 3, 3]));
    run(&dev, &["table", "drop", "accounts", "--yes"]);
    server.until("select count(*) = 12 from halfmoon.objects");
}

#[test]
fn an_outage_stops_only_the_calls_that_need_the_database() {
    let Some(mut server) = Server::start() else { return };
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &COLLECTING);
    dev.deploy(&example("unruly"));
    set_secret(&dev, "db", &server.address());
    dev.deploy(&example("stored"));

    server.crash();
    let is_away = async || run(&dev, &["table", "show", "boki"]).contains("Connection refused");
    block_on(until("the outage", is_away));
    for (function, number) in ["add", "click"].into_iter().cycle().zip(0..20) {
        let path = format!("/v1/functions/{function}/start");
        block_on(post(dev.engines[0], &path, &[], &format!("\"{number}\""))).unwrap();
    }

    // Other calls go on, and those that wait do not hold the log.
    run(&dev, &["table", "put", "halfmoon_read", "meanwhile", "1"]);
    block_on(async { until_trimmed(&dev, count(&dev, "others").await.position).await });
    assert!(run(&dev, &["invocations"]).contains("in the store db"));

    server.restart(&[]);
    until_all_calls_have_ended(&dev);
    let once = format!("from halfmoon.objects where {LOGGED} and value::int = 1");
    server.until(&format!("select count(*) = 10 * 4 + 10 + 1 {once}"));
}

#[test]
fn a_restored_cluster_is_refused_until_it_adopts_the_tables() {
    let Some(server) = Server::start() else { return };
    let scratch = Scratch::new();
    let (data, backups) = (scratch.path("data"), scratch.path("backups"));
    let dev = Dev::start_with(&data, &COLLECTING);
    set_secret(&dev, "db", &server.address());
    dev.deploy(&example("stored"));

    block_on(add(&dev.engines, "ada", 0));
    backup(&backups, &data);
    block_on(add(&dev.engines, "ada", 1));
    let all_are =
        |value| format!("select count(*) = 5 from halfmoon.objects where value = '{value}'");
    server.until(&all_are(2));
    dev.kill_everything();

    let (restored, key) = (scratch.path("restored"), scratch.path("secrets.key"));
    fs::copy(data.join("secrets.key"), &key).unwrap();
    assert!(restore(&backups, &restored, &[]).status.success());
    let settings = [&COLLECTING[..], &["--secrets-key", key.to_str().unwrap()]].concat();
    let dev = Dev::start_with(&restored, &settings);

    for table in ["accounts", "halfmoon_read", "halfmoon_write", "boki", "unlogged"] {
        assert!(refusal(&dev, &["table", "put", table, "ada", "0"]).contains("table adopt"));
        assert!(run(&dev, &["table", "adopt", table]).contains("in era 2"));
    }
    block_on(add(&dev.engines, "ada", 2));
    server.until(&all_are(3));
}

#[test]
fn a_database_that_has_gone_back_is_refused_until_its_loss_is_accepted() {
    let Some(server) = Server::start() else { return };
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &COLLECTING);
    set_secret(&dev, "db", &server.address());
    dev.deploy(&example("stored"));

    // An object leaves the cluster before the next one is exported.
    let export = |key: &str, value: &str| {
        run(&dev, &["table", "put", "accounts", key, value]);
        let row = format!("from halfmoon.objects where key = '{key}' and value = '{value}'");
        server.until(&format!("select exists (select {row})"));
    };
    export("ada", "1");
    server.sql(
        "create table tables as table halfmoon.tables; create table rows as table halfmoon.rows",
    );
    export("ada", "2");
    export("bob", "1");
    assert!(dev.stop());
    server.sql(
        "update halfmoon.tables t set (floor, exports) = \
         (select floor, exports from tables where id = t.id); \
         delete from halfmoon.rows; insert into halfmoon.rows table rows",
    );

    let dev = Dev::start_with(&data, &COLLECTING);
    assert!(refusal(&dev, &["table", "get", "accounts", "ada"]).contains("has gone back"));
    let status = halfmoon(&["status", "--server", &dev.server()]);
    assert!(
        text(&status.stdout)
            .contains("table default/accounts in the store db: the database has gone")
    );

    assert!(refusal(&dev, &["table", "adopt", "accounts"]).contains("--accept-loss"));
    assert!(run(&dev, &["table", "adopt", "accounts", "--accept-loss"]).contains("in era 2"));
    assert_eq!(run(&dev, &["table", "get", "accounts", "ada"]).trim(), "1");
}

#[test]
fn the_demo_loses_nothing_while_the_database_crashes_and_takes_over_earlier_tables() {
    let Some(mut server) = Server::start() else { return };
    server.sql(include_str!("../../engine/node/src/stores/schema.sql"));
    server.sql("select halfmoon.create_table('halfmoon-write/orders', repeat('a', 32), 1)");

    let scratch = Scratch::new();
    let mut demo = Command::new(*HALFMOON);
    demo.args(["demo", "--quick", "--json", "--slices=1", "--protocols=halfmoon-write", "--store"]);
    demo.arg(server.address()).arg("--output").arg(scratch.path("report"));
    let mut demo = demo.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();

    let mut progress = String::new();
    for line in BufReader::new(demo.stderr.take().unwrap()).lines().map(Result::unwrap) {
        if line.contains("kills under") && !progress.contains("kills under") {
            server.restart(&[]);
        }
        progress.extend([&line, "\n"]);
    }
    let output = demo.wait_with_output().unwrap();
    assert!(output.status.success() && progress.contains("kills under"), "{progress}");

    // An order is a cell, so the view has it at once.
    let result: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let acknowledged = result["protocols"]["halfmoon-write"]["acknowledged"].as_u64().unwrap();
    let orders = "from halfmoon.objects where table_name = 'halfmoon-write/orders' and value = '1'";
    let orders: u64 = server.sql(&format!("select count(*) {orders}")).parse().unwrap();
    assert!(acknowledged > 0 && orders >= acknowledged, "{orders} orders: {result}");
}
