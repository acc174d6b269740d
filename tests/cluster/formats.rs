//! Clusters of older releases open without losing data. There is an archived cluster for each version of the
//! format, as a crash has left it, with function binaries of its release. From version 2 on, there is also a
//! backup. From version 3 on, there are sleepers, a schedule, secrets and a bundle. From version 4 on, there
//! are a backlog in a queue, a loop, and sagas in doubt. From version 5 on, the state stores have several
//! parts, and large values in kept segments. From version 6 on, they have packed results. From version 7
//! on, there are patches, and programs in C and C++. From version 9 on, there are [feeds, and calls that have
//! read and written](reads). `formats/write.sh` makes them.
//!
//! Engines decline the programs before version 9, so the tests deploy today's builds in their place. For the
//! bundles, `ffi/python/tests/test_formats.py` does that.

mod reads;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use halfmoon_api::invocations::{ListQuery, Output, Progress, State};
use halfmoon_api::objects::ScanQuery;
use halfmoon_api::{Client, Request};
use halfmoon_cluster::http::Reply;

use crate::backup::restore;
use crate::books;
use crate::native::{compile, has_programs};
use crate::sleepers::run;
use crate::support::{Dev, Scratch, block_on, example, halfmoon, post, skip, text};
use crate::tables::{set_protocol, until_protocol_is};
use crate::waiting::until;

/// The time between two runs of the schedule.
const BEAT: Duration = Duration::from_secs(5);

/// Unpacks the archive of a format version. `None` if this machine cannot run its functions, or has no `xz`.
fn unpack(version: u32, scratch: &Scratch) -> Option<PathBuf> {
    let has_xz = Command::new("xz").arg("--version").output().is_ok();
    if !has_xz || !cfg!(target_arch = "x86_64") {
        skip("formats", "it needs xz, and a processor that runs x86-64 functions");
        return None;
    }

    if (7..FIRST_THAT_RUNS).contains(&version) && !has_programs("formats", &["cc", "c++"]) {
        return None;
    }

    let archive = format!("{}/tests/cluster/formats/{version}.tar.xz", env!("CARGO_MANIFEST_DIR"));
    let root = scratch.path("old");
    std::fs::create_dir(&root).unwrap();
    let status = Command::new("tar").args(["-xJf", &archive, "-C"]).arg(&root).status().unwrap();
    assert!(status.success());
    Some(root)
}

/// Calls a function with a text.
async fn call(dev: &Dev, function: &str, input: &str, key: Option<&str>) -> Reply {
    let headers: Vec<(&str, &str)> = key.map(|key| ("idempotency-key", key)).into_iter().collect();
    let path = format!("/v1/functions/{function}/invoke");
    post(dev.engines[0], &path, &headers, input).await.unwrap()
}

/// Calls a function that has to succeed. Returns its result.
async fn answer(dev: &Dev, function: &str, input: &str, key: Option<&str>) -> String {
    let reply = call(dev, function, input, key).await;
    assert_eq!(reply.status, 200, "{function} {input}: {}", text(&reply.body));
    text(&reply.body)
}

/// The first version whose programs still run.
const FIRST_THAT_RUNS: u32 = 9;
/// The first version whose journals have the inputs of calls.
const FIRST_WITH_INPUTS: u32 = 5;

/// Checks that the tables are there, and that calls wait. Then deploys the programs again.
async fn replace_programs(dev: &Dev, version: u32) {
    for table in ["reads_free", "writes_free"] {
        let length =
            |key| halfmoon(&["table", "get", table, key, "--server", &dev.server()]).stdout.len();
        assert!(length("small") > 0 && length("large") > length("small"), "{table}");
    }
    let is_declined =
        async || text(&call(dev, "count", "visits", None).await.body).contains("build it again");
    until("a refusal", is_declined).await;
    let status = async || Client::from(dev.engines[0]).send(&Request::status()).await.unwrap();
    let names_sdk = |problem: &String| problem.contains(&format!("rust 0.{version}.0"));
    until("the SDK in the status", async || status().await.problems.iter().any(names_sdk)).await;

    dev.deploy(&example("each_kind"));
    if version >= 7 {
        let deploy = |program: &str, namespace| {
            run(dev, &["deploy", program, "--namespace", namespace, "--replace"]);
        };
        let scratch = Scratch::new();
        deploy(&example("order_book"), "rust");
        deploy(&compile("c++", "examples/order_book.cpp", &["-std=c++17"], &scratch), "cpp");
        deploy(&compile("cc", "ffi/c/template/app.c", &["ffi/c/template/main.c"], &scratch), "c");
    }
    // This comes last, because its schedule then runs all the times that it has missed.
    if version >= 3 {
        let drawn = objects(dev, "waits/drawn").await;
        for name in ["order/before", "early/before", "suspended", "running"] {
            assert!(drawn.contains_key(name), "the old program has drawn {drawn:?}");
        }
        run(dev, &["deploy", &example("each_wait"), "--namespace", "waits", "--replace"]);
    }
}

/// Lets the calls go on that are parked, because nothing says which inputs their callees have got.
async fn accept_inputs(dev: &Dev, version: u32) {
    let query = ListQuery { states: vec![State::Parked], ..ListQuery::default() };
    let parked = Client::from(dev.engines[0]).send(&Request::invocations(&query)).await.unwrap();
    for call in parked.invocations {
        let error = call.error.unwrap();
        assert!(version < FIRST_WITH_INPUTS && error.contains("not known any more"), "{error}");
        run(dev, &["invocations", "resume", &call.id, "--accept-inputs"]);
    }
}

/// Names that the old cluster has stored, and their state in both tables. `gone` was deleted again.
const STORED: [(&str, &str); 3] = [("small", "whole"), ("large", "whole"), ("gone", "none")];

/// Checks everything that was acknowledged, and that the counter goes on from `visits`.
async fn check(dev: &Dev, visits: u32) {
    for (name, state) in STORED {
        assert_eq!(answer(dev, "look", name, None).await, format!("{state} {state}"), "{name}");
    }
    assert_eq!(answer(dev, "count", "orders", Some("order-1")).await, "1", "the same call");
    let refused = call(dev, "refuse", "nonsense", Some("order-2")).await;
    assert!(text(&refused.body).contains("nonsense is refused"), "{}", text(&refused.body));
    assert_eq!(answer(dev, "count", "visits", None).await, (visits + 1).to_string());
}

fn check_format(version: u32) {
    let scratch = Scratch::new();
    let Some(root) = unpack(version, &scratch) else { return };
    check_cluster(version, &root, Source::Directory);
}

/// The keys and values of a table, as texts.
async fn objects(dev: &Dev, table: &str) -> BTreeMap<String, String> {
    let query = ScanQuery { prefix: None, after: None, limit: Some(1000), snapshot: None };
    let page = Client::from(dev.engines[0]).send(&Request::scan(table, &query)).await.unwrap();
    page.objects.into_iter().map(|it| (text(&it.key), text(&it.value.unwrap()))).collect()
}

/// Lets the sleepers of a namespace end. Each must go on with the UUIDs that it drew under the old release.
/// `calls` has the function and the key of each, and `total` is the number of their UUIDs.
async fn check_sleepers(
    dev: &Dev,
    version: u32,
    namespace: &str,
    calls: &[(&str, &str)],
    total: usize,
) {
    let table = format!("{namespace}/drawn");
    let old = objects(dev, &table).await;
    assert!(old.contains_key("early/before") && !old.contains_key("order/callee"), "{old:?}");
    run(dev, &["table", "resolve", &format!("{namespace}/promises"), "go", "now"]);

    let mut drawn = BTreeMap::new();
    for (function, key) in calls {
        let request = Request::invocation_by_key(&format!("{namespace}.{function}"), key);
        let progress = async || Client::from(dev.engines[0]).send(&request).await.unwrap().progress;
        until(key, async || {
            accept_inputs(dev, version).await;
            matches!(progress().await, Progress::Finished { .. })
        })
        .await;
        let ended = progress().await;
        let Progress::Finished { end: Ok(Output::Json(result)), .. } = ended else {
            panic!("{key} has ended as {ended:?}");
        };
        drawn.extend(serde_json::from_value::<Vec<(String, String)>>(result).unwrap());
    }
    assert_eq!(drawn, objects(dev, &table).await, "the first and the last attempts differ");
    assert!(old.iter().all(|(name, uuid)| drawn[name] == *uuid), "{old:?} became {drawn:?}");
    assert_eq!(drawn.values().collect::<BTreeSet<_>>().len(), total, "{drawn:?}");
}

/// Checks that the schedule goes on with the times that it has missed, in their order. They are too many to
/// wait for. Those of an archive that is over a year old are skipped.
async fn check_schedule(dev: &Dev) {
    let beats = async || {
        let beats = objects(dev, "waits/beats").await;
        assert!(beats.values().all(|runs| runs == "1"), "{beats:?}");
        beats.keys().map(|time| humantime::parse_rfc3339(time).unwrap()).collect::<Vec<_>>()
    };
    let before = beats().await.len();
    until("further runs", async || beats().await.len() > before + 1).await;
    let year = Duration::from_hours(365 * 24);
    let is_gap =
        |times: &[SystemTime]| times[1] > times[0] + 2 * BEAT && times[1] < times[0] + year;
    assert!(!beats().await.windows(2).any(is_gap), "some times have no run");
    run(dev, &["undeploy", "waits.beat"]);
}

async fn check_waits(dev: &Dev, version: u32) {
    let calls =
        [("order", "order"), ("draw", "delayed"), ("stuck", "suspended"), ("stuck", "running")];
    check_sleepers(dev, version, "waits", &calls, 12).await;
    check_schedule(dev).await;

    if version < FIRST_THAT_RUNS {
        return;
    }
    if Command::new("python3.11").arg("-V").output().is_ok_and(|output| output.status.success()) {
        check_sleepers(dev, version, "python", &calls[..1], 6).await;
    } else {
        skip("formats, the bundle", "it needs python3.11");
    }
}

/// Checks that the backlog and the loop go on in their order, and that the sagas are undone once, and listed.
async fn check_books(dev: &Dev) {
    answer(dev, "waits.deposit", r#"["ada",6]"#, None).await;
    answer(dev, "waits.rounds", "1", Some("rounds")).await;
    for key in ["given-up", "retrying"] {
        run(dev, &["invocations", "cancel", "--function", "waits.saga", "--key", key]);
    }

    let query = ListQuery { states: vec![State::Failed], ..ListQuery::default() };
    let listed = async || {
        let all = Client::from(dev.engines[0]).send(&Request::invocations(&query)).await.unwrap();
        all.invocations.into_iter().filter(|it| it.unnoticed).collect::<Vec<_>>()
    };
    until("both sagas in the list", async || listed().await.len() == 2).await;
    let books = [("ada", "[1,2,3,4,5,6]"), ("rounds", "[1,2,3,4,5]"), ("undone", "[1,99]")];
    assert_eq!(
        objects(dev, "waits/books").await,
        books.map(|(key, list)| (key.to_owned(), list.to_owned())).into()
    );

    for saga in listed().await {
        assert!(saga.error.unwrap().starts_with("in doubt"));
        run(dev, &["invocations", "dismiss", &saga.id]);
    }
    assert_eq!(listed().await, []);
}

/// Checks the order books, enters further orders, and counts a visit in C. `restarts`: how often this was
/// done.
async fn check_native_programs(dev: &Dev, restarts: u64) {
    for (namespace, archived) in [("rust", 50), ("cpp", 40)] {
        let export = || run(dev, &["table", "export", &format!("{namespace}/books")]);
        let before = archived + 10 * restarts;
        books::assert_export(&export(), before);
        // The first two of these have their answers already.
        for number in before - 2..before + 10 {
            let (order, key) = (books::order(number), number.to_string());
            answer(dev, &format!("{namespace}.order"), &order, Some(&key)).await;
        }
        books::assert_export(&export(), before + 10);
    }
    assert_eq!(answer(dev, "c.count", "home", None).await, (2 + restarts).to_string());
}

/// What a cluster was made of.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Source {
    Directory,
    /// The test has restored the backup, and has replaced its programs where that is needed.
    Backup,
}

/// Checks the cluster in the folder `data` of an archive.
fn check_cluster(version: u32, root: &Path, source: Source) {
    let data = root.join("data");
    // `formats/write.sh` has counted three visits itself, and one in a detached root.
    for visits in [4, 5] {
        let dev = start(&data);
        block_on(async {
            if version < FIRST_THAT_RUNS && source == Source::Directory && visits == 4 {
                replace_programs(&dev, version).await;
            }
            // The unfinished call goes on, with the random numbers that it had.
            if let Ok(until) = std::fs::read_to_string(root.join("until")) {
                assert_eq!(answer(&dev, "draw", until.trim(), Some("order-3")).await, "same");
            }
            check(&dev, visits).await;
            if version >= 3 && visits == 4 {
                check_waits(&dev, version).await;
            }
            if version >= 4 && visits == 4 {
                check_books(&dev).await;
            }
            if version >= 7 {
                check_native_programs(&dev, u64::from(visits - 4)).await;
            }
            if version >= 9 && visits == 4 {
                reads::check(&dev, root, source).await;
            }
            for number in (1..=24).filter(|_| version >= 5) {
                let name = format!("large-{number}");
                assert_eq!(answer(&dev, "look", &name, None).await, "whole whole", "{name}");
            }
            // The old tables can be switched like any others.
            set_protocol(&dev, "reads_free", "halfmoon-write").await;
            set_protocol(&dev, "writes_free", "halfmoon-read").await;
            until_protocol_is(&dev, "reads_free", "halfmoon-write").await;
            until_protocol_is(&dev, "writes_free", "halfmoon-read").await;
            for (name, state) in STORED {
                assert_eq!(answer(&dev, "look", name, None).await, format!("{state} {state}"));
            }
        });
        assert!(dev.stop());
    }

    let verified = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));
}

/// Starts a cluster that keeps the results of calls for ten years, because the results in the archives are
/// old.
fn start(data: &Path) -> Dev {
    Dev::start_with(data, &["--segment-mib", "1", "--keep-results-s", "315360000"])
}

#[test]
fn a_cluster_of_the_first_release_opens_with_all_its_data() {
    check_format(1);
}

#[test]
fn a_cluster_of_the_second_release_opens_with_all_its_data() {
    check_format(2);
}

#[test]
fn a_cluster_of_the_third_release_opens_with_all_its_data_and_finishes_its_calls() {
    check_format(3);
}

#[test]
fn a_cluster_of_the_fourth_release_opens_with_its_backlog_its_loop_and_its_sagas() {
    check_format(4);
}

#[test]
fn a_cluster_of_the_fifth_release_opens_with_its_parts_and_its_kept_segments() {
    check_format(5);
}

#[test]
fn a_cluster_of_the_sixth_release_opens_with_its_packed_results() {
    check_format(6);
}

#[test]
fn a_cluster_of_the_seventh_release_opens_with_its_patches_and_its_programs_in_c() {
    check_format(7);
}

#[test]
fn a_cluster_of_the_eighth_release_opens_and_parks_none_of_its_sleepers() {
    check_format(8);
}

#[test]
fn a_cluster_of_the_ninth_release_opens_with_its_feeds_and_the_reads_of_its_sleepers() {
    check_format(9);
}

#[test]
fn a_backup_of_the_second_release_is_restored_with_all_its_data() {
    check_backup(2);
}

#[test]
fn a_backup_of_the_third_release_is_restored_with_all_its_data_and_finishes_its_calls() {
    check_backup(3);
}

#[test]
fn a_backup_of_the_fourth_release_is_restored_with_its_backlog_its_loop_and_its_sagas() {
    check_backup(4);
}

#[test]
fn a_backup_of_the_fifth_release_is_restored_with_its_large_values() {
    check_backup(5);
}

#[test]
fn a_backup_of_the_sixth_release_is_restored_with_its_results() {
    check_backup(6);
}

#[test]
fn a_backup_of_the_seventh_release_is_restored_with_its_patches() {
    check_backup(7);
}

#[test]
fn a_backup_of_the_eighth_release_is_restored_with_its_sleepers() {
    check_backup(8);
}

#[test]
fn a_backup_of_the_ninth_release_is_restored_with_its_feeds_and_the_reads_of_its_sleepers() {
    check_backup(9);
}

fn check_backup(version: u32) {
    let scratch = Scratch::new();
    let Some(root) = unpack(version, &scratch) else { return };
    let (backup, data) = (root.join("backup"), root.join("data"));
    let (old, key) = (root.join("old"), "secrets.key");
    std::fs::rename(&data, &old).unwrap();
    let restored = restore(&backup, &data, &[]);
    assert!(restored.status.success(), "{}", text(&restored.stderr));
    if version >= 3 {
        std::fs::copy(old.join(key), data.join(key)).unwrap();
    }

    // The backup was made before this object was deleted.
    let dev = start(&data);
    block_on(async {
        if version < FIRST_THAT_RUNS {
            replace_programs(&dev, version).await;
        }
        assert_eq!(answer(&dev, "look", "gone", None).await, "whole whole");
        answer(&dev, "forget", "gone", None).await;
    });
    assert!(dev.stop());
    check_cluster(version, &root, Source::Backup);
}
