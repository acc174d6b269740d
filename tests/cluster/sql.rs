//! SQL steps on a cluster, while its parts and the database fail.

#[path = "../../ffi/postgres/src/tests/server.rs"]
pub(crate) mod server;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use halfmoon_meta::FileStore;
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use self::server::{Server, relay};
use crate::backup::{backup, restore};
use crate::billing::until_all_calls_have_ended;
use crate::long_calls::{COLLECTING, count, kill_engine, open_gate, until_trimmed};
use crate::sleepers::run;
use crate::support::{
    Dev, HALFMOON, Scratch, TIMEOUT, block_on, children, example, freeze, halfmoon, post,
    process_of, text,
};
use crate::waiting::{until, until_exists};

/// The variable that sets the number of payments under faults.
const PAYMENTS_VARIABLE: &str = "HALFMOON_SQL_PAYMENTS";
/// Each round has faults of all kinds.
const PAYMENTS_OF_ROUND: usize = 250;
const CLIENTS: usize = 10;
/// The workers are killed after every so many commits.
const COMMITS_PER_KILL: usize = 60;
/// What the sequencer logs when the lease of an engine has ended.
const EVICTED: &str = "engine evicted";

/// A database with the schema that the command prints.
fn bank() -> Option<Server> {
    let server = Server::start()?;
    server.sql(&text(&halfmoon(&["sql", "schema"]).stdout));
    server.sql("create table payments (receipt serial, name text)");
    Some(server)
}

pub fn set_secret(dev: &Dev, name: &str, value: &str) {
    let reply = block_on(post(dev.engines[0], &format!("/v1/secrets/{name}"), &[], value));
    assert_eq!(reply.unwrap().status, 200);
}

/// Asks the engines in turn until the payment has ended. Returns its receipt; `None` if it was refused.
async fn pay(engines: &[SocketAddr], number: usize) -> Option<String> {
    let path = format!("/v1/functions/{}/invoke", ["pay", "pay_async"][number % 2]);
    let (key, input) = (number.to_string(), format!("\"{number}\""));
    let mut engines = engines.iter().cycle().skip(number / 2);
    let mut reply = None;
    until("a payment", async || {
        let headers = [("idempotency-key", &*key)];
        let sent = post(*engines.next().unwrap(), &path, &headers, &input);
        // An engine that is stopped takes the request, and never answers.
        reply = tokio::time::timeout(TIMEOUT / 60, sent).await.ok().and_then(Result::ok);
        reply.as_ref().is_some_and(|reply| [200, 422].contains(&reply.status.as_u16()))
    })
    .await;

    let reply = reply.unwrap();
    assert!(reply.status == 200 || text(&reply.body).contains("no funds"), "{}", text(&reply.body));
    (reply.status == 200).then(|| text(&reply.body))
}

/// Makes the payments of a round. Returns the receipts, by the payments' names.
fn pay_round(engines: &[SocketAddr], round: usize) -> Vec<(String, String)> {
    let client = async |client| {
        let numbers = round * PAYMENTS_OF_ROUND..(round + 1) * PAYMENTS_OF_ROUND;
        let mut receipts = Vec::new();
        for number in numbers.skip(client).step_by(CLIENTS) {
            receipts.extend(pay(engines, number).await.map(|it| (number.to_string(), it)));
        }
        receipts
    };
    thread::scope(|scope| {
        let start = |number| scope.spawn(move || block_on(client(number)));
        let clients: Vec<_> = (0..CLIENTS).map(start).collect();
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    })
}

#[test]
fn no_payment_is_lost_or_doubled_while_workers_engines_and_the_database_fail() {
    let Some(mut server) = bank() else { return };
    let payments = std::env::var(PAYMENTS_VARIABLE).map_or(500, |text| text.parse().unwrap());
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "2"]);
    let nodes = FileStore::open(scratch.path("data/meta")).unwrap();
    let engines: [Pid; 2] = [21, 22].map(|node| process_of(&nodes, Role::Engine, NodeId(node)));

    // The worker that has committed is among those that die, and it has not got the answer.
    let commits = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&commits);
    let address = relay(server.port, move || {
        let is_due = (counted.fetch_add(1, Ordering::SeqCst) + 1).is_multiple_of(COMMITS_PER_KILL);
        for worker in engines.into_iter().filter(|_| is_due).flat_map(children) {
            kill_process(worker, Signal::KILL).ok();
        }
        !is_due
    });
    set_secret(&dev, "bank", &address);
    dev.deploy(&example("cashier"));

    // Without Q6, a crash of this server would lose commits.
    let careless = ["synchronous_commit=off", "wal_writer_delay=10s"];
    server.restart(&careless);
    let mut receipts = BTreeMap::new();
    for round in 0..payments / PAYMENTS_OF_ROUND {
        let until_steps = |server: &Server, fifths: usize| {
            let steps = round * PAYMENTS_OF_ROUND + fifths * PAYMENTS_OF_ROUND / 5;
            server.until(&format!("select count(*) >= {steps} from halfmoon.steps"));
        };
        thread::scope(|scope| {
            let clients = scope.spawn(|| pay_round(&dev.engines, round));
            until_steps(&server, 1);
            server.restart(&careless);

            // The other engine takes the calls over. Then this one goes on with them, as a rival.
            until_steps(&server, 3);
            let evictions = dev.log().matches(EVICTED).count();
            freeze(engines[round % 2]);
            dev.until_log("an eviction", |log| log.matches(EVICTED).count() > evictions);
            kill_process(engines[round % 2], Signal::CONT).unwrap();
            receipts.extend(clients.join().unwrap());
        });
    }
    until_all_calls_have_ended(&dev);

    let rows = server.sql("select name, receipt from payments");
    let is_known = |row: &&str| {
        row.split_once('|')
            .is_some_and(|(name, it)| receipts.get(name).is_some_and(|own| own == it))
    };
    let known = rows.lines().filter(is_known).count();
    let (lost, doubled) = (receipts.len() - known, rows.lines().count() - known);
    let (refused, kills) =
        (payments - receipts.len(), commits.load(Ordering::SeqCst) / COMMITS_PER_KILL);
    println!(
        "{payments} payments, {refused} refused, {kills} kills: lost {lost}, doubled {doubled}"
    );
    assert_eq!((lost, doubled), (0, 0));
    assert!(refused > 0 && kills > 0);
}

#[test]
fn an_outage_stops_only_its_calls_and_an_expired_key_pays_again() {
    let Some(mut server) = bank() else { return };
    let scratch = Scratch::new();
    let settings = [&COLLECTING[..], &["--keep-results-s", "1"]].concat();
    let dev = Dev::start_with(&scratch.path("data"), &settings);
    dev.deploy(&example("unruly"));
    dev.deploy(&example("cashier"));

    // Calls wait for the right password, and then for the server.
    set_secret(&dev, "bank", &server.address().replace("//postgres@", "//ada:sesame@"));
    for number in 0..40 {
        let input = format!("\"{number}\"");
        block_on(post(dev.engines[0], "/v1/functions/give/start", &[], &input)).unwrap();
    }
    let until_listed = |words: &str| {
        block_on(until(words, async || run(&dev, &["invocations"]).contains(words)));
    };
    until_listed("password authentication failed");
    server.crash();
    set_secret(&dev, "bank", &server.address());
    until_listed("Connection refused");

    // Other calls go on, and those that wait do not hold the log.
    block_on(async { until_trimmed(&dev, count(&dev, "others").await.position).await });
    server.restart(&[]);
    run(&dev, &["invocations", "resume", "--function", "give"]);
    until_all_calls_have_ended(&dev);
    assert_eq!(server.sql("select count(*), count(distinct name) from payments"), "40|40");
    assert!(!dev.log().contains("sesame"));

    // Q2. A key gets its first receipt until it has expired. Then the call is a new one, with the same id.
    block_on(async {
        let give = async || dev.result("give", &json!("keyed"), Some("key")).await;
        let first = give().await;
        until("a new payment", async || {
            count(&dev, "others").await;
            give().await != first
        })
        .await;
    });
    assert_eq!(server.sql("select count(*) from payments where name = 'keyed'"), "2");
}

#[test]
fn a_restored_call_finds_the_step_that_it_has_committed_after_a_checkpoint() {
    let Some(server) = bank() else { return };
    let scratch = Scratch::new();
    let (data, gates) = (scratch.path("data"), scratch.path("gates"));
    let dev = Dev::start_with(&data, &COLLECTING);
    dev.deploy(&example("unruly"));
    dev.deploy(&example("cashier"));

    // The answer to the last payment never arrives. The worker waits for it until `_release` is dropped.
    let (_release, released) = mpsc::channel::<()>();
    let (released, is_last) = (Mutex::new(released), Arc::new(AtomicUsize::new(0)));
    let held = Arc::clone(&is_last);
    let address = relay(server.port, move || {
        let holds = held.compare_exchange(1, 2, Ordering::SeqCst, Ordering::SeqCst).is_ok();
        !holds || released.lock().unwrap().recv().is_ok()
    });
    set_secret(&dev, "bank", &address);

    let input = json!(gates).to_string();
    let call = ["invoke", "instalments", &input, "--key", "key"];
    run(&dev, &[&call[..], &["--async"]].concat());
    block_on(async {
        until_exists(&scratch.path("gates.1")).await;
        let before_gate = count(&dev, "others").await.position;
        count(&dev, "others").await;
        open_gate(&scratch.path("gates.1")).await;
        until_exists(&scratch.path("gates.2")).await;
        until_trimmed(&dev, before_gate).await;
        is_last.store(1, Ordering::SeqCst);
        open_gate(&scratch.path("gates.2")).await;
    });
    server.until("select count(*) = 3 from payments");
    backup(&scratch.path("backups"), &data);
    assert!(run(&dev, &["invocations"]).contains("instalments"), "the step is not recorded");
    dev.kill_everything();

    let (restored, key) = (scratch.path("restored"), data.join("secrets.key"));
    assert!(restore(&scratch.path("backups"), &restored, &[]).status.success());
    let dev = Dev::start_with(&restored, &["--secrets-key", key.to_str().unwrap()]);
    until_all_calls_have_ended(&dev);
    assert_eq!(run(&dev, &call), "[1,2,3]\n");
    assert_eq!(server.sql("select count(*) from payments"), "3");
}

#[test]
fn calls_in_two_namespaces_pay_before_and_after_a_wait_a_switch_and_the_end_of_their_engine() {
    let Some(server) = bank() else { return };
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start_with(&data, &[&COLLECTING[..], &["--engines", "2"]].concat());

    // The answer to every other commit is lost.
    let commits = AtomicUsize::new(0);
    let is_answered = move || !commits.fetch_add(1, Ordering::SeqCst).is_multiple_of(2);
    let address = relay(server.port, is_answered);

    // Both calls have the same key, and the same database.
    let namespaces = ["north", "south"];
    let call = |namespace: &str, engine: usize, action: &str| {
        let path = format!("/v1/functions/{namespace}.subscribe/{action}");
        let headers = [("idempotency-key", "key")];
        block_on(post(dev.engines[engine], &path, &headers, "\"ada\"")).unwrap()
    };
    for namespace in namespaces {
        run(&dev, &["deploy", &example("cashier"), "--namespace", namespace]);
        set_secret(&dev, &format!("{namespace}.bank"), &address);
        assert_eq!(call(namespace, 1, "start").status, 202);
    }
    let both_wait = async || run(&dev, &["invocations"]).matches("waits for").count() == 2;
    block_on(until("the waits", both_wait));

    run(&dev, &["table", "set", "north/paid", "--protocol", "halfmoon-write"]);
    block_on(kill_engine(dev.engines[1], &data));

    let mut receipts: Vec<i32> = Vec::new();
    for namespace in namespaces {
        run(&dev, &["table", "resolve", &format!("{namespace}/renewals"), "ada", "yes"]);
        let reply = call(namespace, 0, "invoke");
        receipts.extend(serde_json::from_slice::<[i32; 2]>(&reply.body).unwrap());
        assert_eq!(run(&dev, &["table", "get", &format!("{namespace}/paid"), "ada"]).trim(), "xx");
    }
    receipts.sort_unstable();
    let rows = server.sql("select json_agg(receipt order by receipt) from payments");
    assert_eq!(serde_json::from_str::<Vec<i32>>(&rows).unwrap(), receipts);
}

#[test]
fn the_benchmark_compares_a_step_with_its_parts_and_the_protocols_on_an_external_table() {
    let Some(_) = server::installed("initdb", "postgresql") else { return };
    // The user `postgres` may not reach the directory of the build.
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    let bench = |program: &str| {
        let mut bench = Command::new(*HALFMOON);
        bench.args(["bench", "stores", "--clients=2", "--rounds=1", "--seconds=1"]);
        bench.args(["--reads=50", "--rate=10", "--objects=500", "--program"]);
        bench.arg(program).current_dir(directory.path()).output().unwrap()
    };

    assert!(text(&bench("missing").stderr).contains("--example accounts"));
    let output = bench(&example("accounts"));
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));
    assert!(text(&output.stdout).contains("With 2 at once, a call with a SQL step takes"));
    assert!(text(&output.stdout).contains("PostgreSQL gets"));
    assert!(
        text(&output.stdout).contains("With 50 % reads, the better of Halfmoon's two protocols")
    );
}

#[test]
fn the_benchmark_compares_updates_on_a_schedule() {
    let Some(_) = server::installed("initdb", "postgresql") else { return };
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
    let mut bench = Command::new(*HALFMOON);
    bench.args([
        "bench",
        "peers",
        "--only=updates",
        "--value-bytes=100",
        "--clients=1",
        "--rate=20",
    ]);
    bench.args(["--rounds=1", "--seconds=1", "--json"]).current_dir(directory.path());
    let output = bench.output().unwrap();
    assert!(output.status.success(), "{}{}", text(&output.stdout), text(&output.stderr));

    let report: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
    let figures = &report["benchmarks"][0]["figures"];
    let loads = figures["loads"].as_array().unwrap().iter();
    let scheduled =
        loads.filter(|it| it["offered_per_s"] == 20 && it["calls"].as_u64() >= Some(20));
    assert_eq!(Vec::from_iter(scheduled.map(|it| &it["system"])), ["Halfmoon", "PostgreSQL"]);
    assert_eq!(figures["bare_flush"]["calls"], 2000);
}

#[test]
fn the_benchmark_refuses_a_rate_that_no_load_would_have() {
    for selection in ["--only=records", "--peer=redis"] {
        let arguments = ["bench", "peers", "--rate=20", selection];
        let output = Command::new(*HALFMOON).args(arguments).output().unwrap();
        assert!(!output.status.success());
        assert!(text(&output.stderr).contains("--rate is for keyed updates"), "{output:?}");
    }
}
