//! Secrets: who gets their values, and where the values never are.

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde_json::Value;
use tokio::task::JoinSet;

use crate::backup::{backup, restore};
use crate::sleepers::{json, run, until_state};
use crate::support::{Dev, HALFMOON, Scratch, block_on, example, get, halfmoon, post, text};
use crate::waiting::until;

const FIRST: &str = "sk_live_4f9Qx7Lw2Zr8";
const SECOND: &str = "sk_live_Hc3Vn6Tb1Yd5";

fn reversed(value: &str) -> String {
    value.chars().rev().collect()
}

/// Sets a secret of the namespace `shop` from standard input, as `echo` gives it.
fn set(dev: &Dev, name: &str, value: &str) {
    let mut command = Command::new(*HALFMOON);
    command.args(["secret", "set", name, "--namespace", "shop", "--server", &dev.server()]);
    let mut process = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    writeln!(process.stdin.take().unwrap(), "{value}").unwrap();
    assert!(process.wait().unwrap().success());
}

/// The body of the answer to a call, whatever its status.
fn call(engine: SocketAddr, function: &str, input: &str) -> String {
    let path = format!("/v1/functions/{function}/invoke");
    let headers = [("halfmoon-consistency", "linearizable")];
    text(&block_on(post(engine, &path, &headers, input)).unwrap().body)
}

/// The files at or below `path` that have one of these texts.
pub fn files_with(path: &Path, texts: &[&str]) -> Vec<PathBuf> {
    let mut grep = Command::new("grep");
    grep.args(["--recursive", "--files-with-matches", "--fixed-strings", "--devices=skip"]);
    let found = grep.env("LC_ALL", "C").arg(texts.join("\n")).arg(path).output().unwrap();
    text(&found.stdout).lines().map(PathBuf::from).collect()
}

#[test]
fn a_secret_reaches_its_namespace_and_no_file() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let options = ["--segment-mib", "1", "--log", "debug"];
    let dev = Dev::start_with(&data, &options);
    for namespace in ["shop", "bank"] {
        run(&dev, &["deploy", &example("discreet"), "--namespace", namespace]);
    }

    // A call waits for its secret.
    let twice = ["invoke", "shop.tell_twice", "pay", "--key", "k"];
    let started = json(&dev, &[&twice[..], &["--async"]].concat());
    dev.until_logged("`halfmoon secret set pay --namespace shop` sets it");
    set(&dev, "pay", FIRST);
    block_on(until_state(&dev, started["id"].as_str().unwrap(), "waiting"));

    let long = FIRST.repeat(3000);
    set(&dev, "long", &long);
    for value in [FIRST, SECOND] {
        set(&dev, "pay", value);
        for engine in &dev.engines {
            assert_eq!(call(*engine, "shop.tell", "pay"), reversed(value));
            assert_eq!(call(*engine, "shop.tell_async", "long"), reversed(&long));
        }
    }
    assert!(call(dev.engines[0], "bank.tell", "pay").contains("the secret pay is not set"));
    assert!(call(dev.engines[0], "bank.tell", "shop.pay").contains("is not a name"));

    dev.kill_everything();
    let dev = Dev::start_with(&data, &options);
    backup(&scratch.path("backups"), &data);
    run(&dev, &["table", "resolve", "shop.gates", "pay", "open"]);
    assert_eq!(run(&dev, &twice), format!("{} {}\n", reversed(FIRST), reversed(SECOND)));

    let remove = ["secret", "remove", "long", "--namespace", "shop"];
    assert_eq!(
        [json(&dev, &remove), json(&dev, &remove)].map(|it| it["existed"] == true),
        [true, false]
    );
    assert!(call(dev.engines[1], "shop.tell", "long").contains("is not set"));
    assert!(dev.stop());

    assert_eq!(files_with(&scratch.path(""), &[FIRST, SECOND]), [] as [PathBuf; 0]);
    for place in ["data", "backups"] {
        let results = files_with(&scratch.path(place), &[&reversed(FIRST)]);
        assert!(!results.is_empty(), "the search finds what a function has recorded: {place}");
    }
    let verified = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));

    restored_cluster_needs_the_old_key(&scratch);
}

fn restored_cluster_needs_the_old_key(scratch: &Scratch) {
    let restored = scratch.path("restored");
    assert!(restore(&scratch.path("backups"), &restored, &["--paused"]).status.success());
    let list = ["secret", "list", "--namespace", "shop"];

    let dev = Dev::start(&restored);
    let refusal = call(dev.engines[0], "shop.tell", "pay");
    assert!(refusal.contains("another key") && refusal.contains("secrets_key"), "{refusal}");
    assert_eq!(run(&dev, &list).matches("another key").count(), 2);
    block_on(until("a status that names the secrets", async || {
        let status = text(&get(dev.engines[0], "/v1/status").await.body);
        status.matches("lacks the key of secrets (2), such as shop.long").count() == 2
    }));
    let metrics = text(&block_on(get(dev.engines[1], "/metrics")).body);
    assert!(metrics.contains("halfmoon_secrets_unreadable 2"), "{metrics}");
    assert!(dev.stop());

    // Functions may read and write all other files in this directory.
    let (key, other) = (scratch.path("old.key"), scratch.path("other"));
    std::fs::write(&key, std::fs::read(scratch.path("data/secrets.key")).unwrap()).unwrap();
    std::fs::write(&other, "open").unwrap();
    let dev = Dev::start_with(&restored, &["--secrets-key", key.to_str().unwrap()]);
    assert_eq!(call(dev.engines[1], "shop.tell", "pay"), reversed(SECOND));
    assert_eq!(json(&dev, &list)["secrets"][1]["readable"], true);

    if !dev.log().lines().any(|line| line.contains("WARN") && line.contains("sandbox of functions"))
    {
        let read = |path: &Path| call(dev.engines[0], "shop.file", path.to_str().unwrap());
        assert_eq!(read(&other), "open");
        assert_ne!(read(&key), std::fs::read_to_string(&key).unwrap());
    }
}

#[test]
fn the_limits_of_secrets_hold_while_two_engines_set_some() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--segment-mib", "1"]);
    let set = async |engine, name: String, value: String| {
        post(engine, &format!("/v1/secrets/{name}"), &[], &value).await.unwrap().status.as_u16()
    };

    block_on(async {
        for number in 0..250 {
            assert_eq!(set(dev.engines[0], format!("s{number}"), "v".into()).await, 200);
        }
        let mut at_once = JoinSet::new();
        for number in 0..16 {
            at_once.spawn(set(dev.engines[number % 2], format!("t{number}"), "v".into()));
        }
        let mut statuses = at_once.join_all().await;
        statuses.sort_unstable();
        assert_eq!(statuses, [&[200; 6][..], &[409; 10]].concat());

        for (name, len, status) in [
            ("s0", 65536, 200),
            ("s0", 65537, 413),
            ("s0", 0, 400),
            ("s0?namespace=shop", 1, 400),
            ("shop.s0", 1, 200),
        ] {
            assert_eq!(
                set(dev.engines[1], name.into(), "v".repeat(len)).await,
                status,
                "{name} {len}"
            );
        }
    });
    let listed: Value = json(&dev, &["secret", "list"]);
    assert_eq!(listed["secrets"].as_array().unwrap().len(), 256);
}
