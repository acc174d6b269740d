//! External tables on a cluster, with real servers of MongoDB. `cargo xtask mongodb` runs these tests.

#[path = "../../engine/node/src/stores/mongo/tests/servers.rs"]
#[expect(dead_code, reason = "the tests of the store use the rest")]
mod servers;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufWriter, Write as _};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use halfmoon_meta::{FileStore, nodes};
use mongodb::bson::doc;
use serde_json::{Value, json};

use self::servers::{Admin, Set, Sharded};
use crate::backup::{backup, restore};
use crate::long_calls::{COLLECTING, kill_engine};
use crate::sleepers::run;
use crate::sql::{server, set_secret};
use crate::stored::refusal;
use crate::support::{Dev, Scratch, block_on, example, get, halfmoon, post, text};
use crate::verify::verify;

const ACCOUNTS: &str = "default/accounts";
const TRANSFERS: &str = "default/transfers";
/// So many accounts that most of them have left the cluster when they are used again.
const ACCOUNT_COUNT: usize = 1000;
const CLIENTS: usize = 4;
/// The pause of a client between two transfers.
const PAUSE: Duration = Duration::from_millis(100);
/// How long elections, exports or the balancer may take before a test gives up.
const PATIENCE: Duration = Duration::from_mins(15);

/// Checks a condition now and then, because each check costs the servers time.
fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < PATIENCE, "timed out waiting for {what}");
        thread::sleep(Duration::from_millis(500));
    }
}

fn open_bank(data: &Path, address: &str, engines: &str) -> Dev {
    let dev = Dev::start_with(data, &[&COLLECTING[..], &["--engines", engines]].concat());
    set_secret(&dev, "db", address);
    // On a busy machine, shards may not make a table in time.
    until("the deployment", || {
        let output = halfmoon(&["deploy", &example("stored_bank"), "--server", &dev.server()]);
        let why = text(&output.stderr);
        assert!(output.status.success() || why.contains("MongoDB at"), "{why}");
        output.status.success()
    });
    dev
}

/// The addresses of the engines. One that is started again has another port.
fn engines(data: &Path) -> Vec<SocketAddr> {
    let store = FileStore::open(data.join("meta")).unwrap();
    nodes::list(&store).unwrap().into_iter().filter_map(|node| node.gateway).collect()
}

/// The id, the accounts and the cents of a transfer. The two accounts are in different halves.
fn transfer_of(number: usize) -> (String, String, String, i64) {
    let account = |offset| format!("{:03}", (number * 37 + offset) % ACCOUNT_COUNT);
    (number.to_string(), account(0), account(ACCOUNT_COUNT / 2), number as i64 + 1)
}

/// Asks the engines in turn until a transfer has ended.
fn transfer(data: &Path, number: usize) {
    let (mut turns, id) = (number.., number.to_string());
    let (headers, input) = ([("idempotency-key", &*id)], json!(transfer_of(number)).to_string());
    until("a transfer", || {
        let engine = engines(data).into_iter().cycle().nth(turns.next().unwrap()).unwrap();
        let sent = post(engine, "/v1/functions/transfer/invoke", &headers, &input);
        block_on(sent).is_ok_and(|reply| reply.status == 200)
    });
}

/// All objects of a table, once it can be read.
fn numbers(dev: &Dev, table: &str) -> BTreeMap<String, i64> {
    let mut lines = String::new();
    until("a scan", || {
        let output = halfmoon(&["table", "export", table, "--server", &dev.server()]);
        lines = text(&output.stdout);
        output.status.success()
    });
    let objects = lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    objects.map(|it| (it["key"].as_str().unwrap().into(), it["value"].as_i64().unwrap())).collect()
}

/// Checks that each of the first `count` transfers has happened once, and no other.
fn audit(dev: &Dev, count: usize) {
    let (runs, mut balances) = (numbers(dev, TRANSFERS), BTreeMap::new());
    let (mut lost, mut doubled) = (0, 0);
    for (id, from, to, cents) in (0..count).map(transfer_of) {
        lost += usize::from(!runs.contains_key(&id));
        doubled += usize::from(runs.get(&id) > Some(&1));
        *balances.entry(from).or_default() -= cents;
        *balances.entry(to).or_default() += cents;
    }
    println!("transfers {count}, lost {lost}, doubled {doubled}");
    assert_eq!((lost, doubled, runs.len()), (0, 0, count));
    assert_eq!(numbers(dev, ACCOUNTS), balances);
}

/// Waits until the store has all that the log has now. The log is then folded that far, too.
fn until_exported(dev: &Dev, admin: &Admin) {
    let status: Value =
        serde_json::from_slice(&block_on(get(dev.engines[0], "/v1/status")).body).unwrap();
    let lags = doc! { "floor": { "$lte": status["applied"].as_i64().unwrap() } };
    until("the exports", || {
        // The end of an idle log is not trimmed.
        block_on(post(dev.engines[0], "/v1/secrets/other", &[], "1")).ok();
        admin.count("halfmoon.gates", &lags) == 0
    });
}

#[test]
fn tables_are_scanned_restored_adopted_and_dropped() {
    if !servers::are_installed() {
        return;
    }
    let (mut set, scratch) = (Set::start("one", 1, ""), Scratch::new());
    let (data, backups, admin) =
        (scratch.path("data"), scratch.path("backups"), set.primary().admin());
    let dev = open_bank(&data, &set.address(), "1");

    // A table may also get its protocol from its namespace.
    set_secret(&dev, "other.db", &set.address());
    for (program, protocol) in [("stored", "auto"), ("stored_bank", "halfmoon-write")] {
        let deploy = ["deploy", &example(program), "--namespace", "other", "--protocol", protocol];
        assert!(refusal(&dev, &deploy).contains("only tables with the protocol halfmoon-read"));
    }
    let unused = doc! { "q": { "_id": { "$regex": "^other/" } }, "limit": 0 };
    admin.run(servers::DATABASE, &doc! { "delete": "halfmoon.gates", "deletes": [unused] });

    transfer(&data, 0);
    backup(&backups, &data);
    transfer(&data, 1);
    until_exported(&dev, &admin);
    dev.kill_everything();

    let (restored, key) = (scratch.path("restored"), scratch.path("secrets.key"));
    fs::copy(data.join("secrets.key"), &key).unwrap();
    assert!(restore(&backups, &restored, &[]).status.success());
    let settings = [&COLLECTING[..], &["--secrets-key", key.to_str().unwrap()]].concat();
    let dev = Dev::start_with(&restored, &settings);
    for table in [ACCOUNTS, TRANSFERS] {
        assert!(refusal(&dev, &["table", "put", table, "0", "0"]).contains("table adopt"));
        // A transaction of the killed cluster may still have the gates.
        let adopt = ["table", "adopt", table, "--server", &dev.server()];
        until("the adoption", || text(&halfmoon(&adopt).stdout).contains("in era 2"));
    }
    transfer(&restored, 2);
    until_exported(&dev, &admin);
    audit(&dev, 3);

    let go_back = doc! { "q": {}, "u": { "$set": { "exports": 0_i64 } }, "multi": true };
    admin.run(servers::DATABASE, &doc! { "update": "halfmoon.gates", "updates": [go_back] });
    assert!(refusal(&dev, &["table", "get", ACCOUNTS, "000"]).contains("has gone back"));
    for table in [ACCOUNTS, TRANSFERS] {
        assert!(run(&dev, &["table", "adopt", table, "--accept-loss"]).contains("in era 3"));
    }

    run(&dev, &["table", "drop", ACCOUNTS, "--yes"]);
    until_exported(&dev, &admin);
    assert_eq!(admin.count(&format!("halfmoon.rows.{ACCOUNTS}"), &doc! {}), 0);
}

#[test]
fn the_bank_is_exact_under_kills_of_primaries_routers_and_engines_while_ranges_move() {
    if !servers::are_installed() {
        return;
    }
    let (mut sharded, scratch) = (Sharded::start([3, 1], 2, ""), Scratch::new());
    let data = scratch.path("data");
    let (mut dev, next) = (open_bank(&data, &sharded.address(), "2"), AtomicUsize::new(0));
    sharded.move_range(TRANSFERS, b"5", "b");

    thread::scope(|scope| {
        // The clients end when these are dropped, also by a panic.
        let (_running, ends): (Vec<_>, Vec<_>) =
            (0..CLIENTS).map(|_| mpsc::channel::<()>()).unzip();
        for end in ends {
            let (data, next) = (&data, &next);
            scope.spawn(move || {
                while end.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                    transfer(data, next.fetch_add(1, Ordering::SeqCst));
                }
            });
        }

        // Each fault hits a bank whose calls and exports have recovered from the last one.
        let until_recovered = |admin: &Admin| {
            let id = servers::id((next.load(Ordering::SeqCst) + CLIENTS).to_string().as_bytes());
            let rows = format!("halfmoon.rows.{TRANSFERS}");
            until("a new row", || admin.count(&rows, &doc! { "_id": &id }) > 0);
        };
        let moves = [(b"8", "b"), (b"6", "b"), (b"4", "b"), (b"9", "a"), (b"2", "b")];
        for (round, (from, shard)) in moves.into_iter().enumerate() {
            sharded.move_range(ACCOUNTS, from, shard);
            for victim in 0..4 {
                match victim {
                    0 | 2 => sharded.shards[victim / 2].primary().restart(),
                    1 => sharded.routers[round % 2].restart(),
                    _ => block_on(kill_engine(engines(&data)[round % 2], &data)),
                }
                until_recovered(&sharded.admin);
            }
            println!("ranges moved {}, kills {}", round + 1, 4 * (round + 1));
        }
    });

    // The first engine was killed last, and may not be back.
    dev.engines = engines(&data).split_off(1);
    until_exported(&dev, &sharded.admin);
    audit(&dev, next.into_inner());
}

/// Nothing moves the ranges but the balancer, with its usual settings.
#[test]
fn a_million_objects_spread_over_two_shards_and_leave_the_cluster() {
    const OBJECTS: i64 = 1_000_000;
    if !servers::are_installed() {
        return;
    }
    let (sharded, scratch) = (Sharded::start([1, 1], 1, ""), Scratch::new());
    let (data, file) = (scratch.path("data"), scratch.path("objects.jsonl"));
    let dev = open_bank(&data, &sharded.address(), "1");

    let key_of = |number: i64| format!("k{number:07}");
    let mut lines = BufWriter::new(File::create(&file).unwrap());
    for key in (0..OBJECTS).map(key_of) {
        writeln!(lines, r#"{{"key":"{key}","text":"{}"}}"#, key.repeat(128)).unwrap();
    }
    lines.flush().unwrap();
    run(&dev, &["table", "import", TRANSFERS, file.to_str().unwrap()]);

    // After the second time, the evictions are folded.
    (0..2).for_each(|_| until_exported(&dev, &sharded.admin));
    let mut rows = Vec::new();
    until("the balancer", || {
        rows = sharded.rows_of_shards(TRANSFERS);
        matches!(rows[..], [a, b] if a + b == OBJECTS && a.min(b) >= OBJECTS * 3 / 10)
    });
    for key in (0..OBJECTS).step_by(19_999).map(key_of) {
        assert_eq!(run(&dev, &["table", "get", TRANSFERS, &key]).trim(), key.repeat(128));
    }

    drop(sharded);
    assert!(dev.stop());
    let (is_sound, report) = verify(&data);
    let left = report["state"]["bases"].as_i64().unwrap();
    println!("rows of the shards {rows:?}, objects in the cluster {left}");
    assert!(is_sound && left < OBJECTS / 100, "{report}");
}
