//! A cluster whose engines require tokens.

use std::net::SocketAddr;
use std::process::{Command, Output, Stdio};

use halfmoon_meta::{FileStore, nodes};
use halfmoon_wire::{NodeId, Role};
use serde_json::Value;

use crate::backup::{backup, restore};
use crate::support::{Dev, HALFMOON, Scratch, block_on, example, get, halfmoon, text};
use crate::waiting::until_changed;

#[test]
fn commands_send_their_token_and_the_log_says_who_has_deployed() {
    let scratch = Scratch::new();
    let tokens = scratch.path("tokens");
    let tokens = tokens.to_str().unwrap();
    let add_token = |name: &str, more: &[&str]| {
        let arguments = [&["token", "add", name, "--tokens", tokens], more].concat();
        let output = halfmoon(&arguments);
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout).trim().to_owned()
    };
    let ci = add_token("ci", &["--rights", "deploy,invoke", "--namespaces", "shop"]);
    let root = add_token("root", &["--rights", "Admin"]);
    let listed = text(&halfmoon(&["token", "list", "--tokens", tokens]).stdout);
    assert!(listed.contains("ci") && listed.contains("shop") && !listed.contains(&ci), "{listed}");

    let dev = Dev::start_with(&scratch.path("data"), &["--tokens", tokens]);
    let server = dev.server();
    let run_with = |token: &str, arguments: &[&str]| -> Output {
        let mut command = Command::new(*HALFMOON);
        command.env("HALFMOON_TOKEN", token).args(arguments).args(["--server", &server]);
        command.output().unwrap()
    };

    let deploy = ["deploy", *HALFMOON, "--namespace", "shop"];
    let refused = text(&run_with("", &deploy).stderr);
    assert!(refused.contains("needs a token") && refused.contains("--token"), "{refused}");
    let deployed = run_with(&ci, &deploy);
    assert!(deployed.status.success(), "{}", text(&deployed.stderr));
    let line = dev.until_logged("POST /v1/deploy?namespace=shop");
    assert!(line.contains("ci") && line.contains("200") && line.contains("127.0.0.1"), "{line}");

    let order = ["invoke", "shop.order", r#"{"id":"a"}"#];
    let file = scratch.path("token");
    std::fs::write(&file, format!("{ci}\n")).unwrap();
    let answer = run_with(&format!("@{}", file.display()), &order);
    assert_eq!(text(&answer.stdout), "1\n", "{}", text(&answer.stderr));
    assert!(text(&run_with(&ci, &["status"]).stderr).contains("`read`"));
    assert!(run_with(&root, &["status"]).status.success());

    // Only an administrator of its namespace sees the input of a call, or finds it by a short id.
    let other = add_token("other", &["--rights", "admin", "--namespaces", "bank"]);
    assert!(run_with(&ci, &[&order[..], &["--key", "k"]].concat()).status.success());
    let show = ["invocations", "show", "--function", "shop.order", "--key", "k"];
    let [full, brief] = [&root, &ci].map(|token| text(&run_with(token, &show).stdout));
    assert!(full.contains("caller: token ci") && full.contains("input: "), "{full}");
    assert!(brief.contains("result: 2") && !brief.contains("input"), "{brief}");
    for (token, expected) in [(&ci, "needs the right `read`"), (&other, "no unfinished or recent")]
    {
        let refused = text(&run_with(token, &["invocations", "show", &full[..8]]).stderr);
        assert!(refused.contains(expected), "{refused}");
    }
    let refused = run_with(&other, &["invocations", "show", &full[..32]]);
    assert!(refused.stdout.is_empty() && text(&refused.stderr).contains("was not found"));

    // A removed token is refused from then on.
    assert!(halfmoon(&["token", "remove", "ci", "--tokens", tokens]).status.success());
    assert!(text(&run_with(&ci, &order).stderr).contains("not valid here"));
    assert!(!dev.log().contains(&ci) && !dev.log().contains(&root), "no token is in the log");
}

#[test]
fn a_function_keeps_the_reach_of_the_token_that_has_deployed_it_also_after_a_restore() {
    let scratch = Scratch::new();
    let path = |name: &str| scratch.path(name).to_str().unwrap().to_owned();
    let succeed = |arguments: &[&str]| {
        let output = halfmoon(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout).trim().to_owned()
    };
    let tokens = ["--tokens", &path("tokens")];
    let add_token = |name: &str, more: &[&str]| {
        succeed(&[&["token", "add", name, "--rights", "deploy,invoke"], more, &tokens].concat())
    };
    let root = add_token("root", &[]);
    let shop = add_token("shop", &["--namespaces", "shop", "--calls", "bank.count"]);

    let dev = Dev::start_with(&scratch.path("data"), &tokens);
    for (namespace, token) in [("bank", &root), ("shop", &shop)] {
        let target = ["--namespace", namespace, "--token", token, "--server", &dev.server()];
        succeed(&[&["deploy", &example("unruly")][..], &target].concat());
    }

    let check = |dev: &Dev, counts: [&str; 2]| {
        for (engine, count) in dev.engines.iter().zip(counts) {
            let target = ["--token", &shop, "--server", &engine.to_string()];
            let invoke = |call: &[&str]| halfmoon(&[&["invoke"], call, &target].concat());
            let allowed = invoke(&["shop.forward", "bank.count a"]);
            assert_eq!(text(&allowed.stdout).trim(), count, "{}", text(&allowed.stderr));

            let refused = text(&invoke(&["shop.forward", "bank.forward count a"]).stderr);
            assert!(refused.contains("shop.forward may not call bank.forward"), "{refused}");
            let direct = text(&invoke(&["bank.count", "a"]).stderr);
            assert!(direct.contains("not valid in the namespace bank"), "{direct}");
        }
    };
    check(&dev, ["1", "2"]);

    succeed(&["backup", &path("backups"), "--data-dir", &path("data")]);
    drop(dev);
    succeed(&["restore", &path("backups"), "--data-dir", &path("restored")]);
    check(&Dev::start_with(&scratch.path("restored"), &tokens), ["3", "4"]);
}

#[test]
fn a_token_is_never_shown_among_the_settings() {
    let secret = "hm_secret";
    let output_of = |arguments: &[&str]| {
        let output = Command::new(*HALFMOON).env("HALFMOON_TOKEN", secret).args(arguments).output();
        let output = output.unwrap();
        text(&output.stdout) + &text(&output.stderr)
    };
    for arguments in [&["config"][..], &["config", "--json"], &["invoke", "--help"], &["deploy"]] {
        let output = output_of(arguments);
        assert!(!output.contains(secret), "{output}");
    }
    assert!(output_of(&["config"]).contains("not shown"));

    // The same holds for a token in the configuration file.
    let scratch = Scratch::new();
    let file = scratch.path("config.toml");
    std::fs::write(&file, format!("token = \"{secret}\"\n")).unwrap();
    let file = file.to_str().unwrap();
    for arguments in [&["config", "--config", file][..], &["invoke", "--config", file, "--help"]] {
        let output = halfmoon(arguments);
        assert!(output.status.success(), "{}", text(&output.stderr));
        let output = text(&output.stdout) + &text(&output.stderr);
        assert!(!output.contains(secret), "{output}");
    }
}

#[test]
fn a_cluster_with_certificates_is_reached_over_https_by_those_who_trust_its_authority() {
    let scratch = Scratch::new();
    let path = |name: &str| scratch.path(name).to_str().unwrap().to_owned();
    let (pki, data) = (path("pki"), path("data"));
    let succeed = |arguments: &[&str]| {
        let output = halfmoon(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout)
    };

    let nodes = [
        "storage-1",
        "storage-2",
        "storage-3",
        "sequencer-10",
        "sequencer-11",
        "engine-21",
        "engine-22",
    ];

    succeed(&["cert", "new", &pki, "--cluster", "prod"]);
    succeed(&[&["cert", "issue", &pki], &nodes[..]].concat());
    succeed(&["cert", "issue", &pki, "alice"]);
    let _dev = Dev::start_with(&scratch.path("data"), &["--tls-dir", &path("pki/storage-1")]);

    let cluster = ["--data-dir", &data];
    let as_alice = ["--tls-dir", &path("pki/alice")];
    succeed(&[&["deploy", *HALFMOON][..], &cluster, &as_alice].concat());
    let order = ["invoke", "order", r#"{"id":"a"}"#];
    assert_eq!(succeed(&[&order[..], &cluster, &as_alice].concat()), "1\n");

    // Without the certificate's directory, the command does not know the cluster's authority.
    let refused = halfmoon(&[&order[..], &cluster].concat());
    assert!(!refused.status.success(), "{}", text(&refused.stdout));

    // The engines run, so the error has the true reason, and only that.
    succeed(&["cert", "new", &path("other"), "--cluster", "prod"]);
    for (authority, why) in
        [("other/ca.pem", "does not trust"), ("pki/ca.pem", "not valid for the name 127.0.0.1")]
    {
        let refused = halfmoon(&[&order[..], &cluster, &["--ca", &path(authority)]].concat());
        let refused = text(&refused.stderr);
        assert!(refused.matches(why).count() == 1 && !refused.contains("running"), "{refused}");
    }
}

#[test]
fn the_certificate_of_a_user_does_not_disturb_a_cluster_on_this_machine() {
    let scratch = Scratch::new();
    let path = |name: &str| scratch.path(name).to_str().unwrap().to_owned();
    assert!(halfmoon(&["cert", "new", &path("pki"), "--cluster", "prod"]).status.success());
    assert!(halfmoon(&["cert", "issue", &path("pki"), "alice"]).status.success());
    let alice = ["--tls-dir", &path("pki/alice")];
    let _dev = Dev::start_with(&scratch.path("data"), &alice);
    let status = halfmoon(&[&["status", "--data-dir", &path("data")], &alice[..]].concat());
    assert!(status.status.success(), "{}", text(&status.stderr));
}

#[test]
fn an_engine_takes_calls_and_administration_at_two_addresses() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    let meta = data.join("meta");
    let mut engine = Command::new(*HALFMOON)
        .args(["run", "--role", "engine", "--node", "77", "--admin", "127.0.0.1:0", "--meta"])
        .arg(&meta)
        .arg("--data-dir")
        .arg(scratch.path("engine"))
        .stderr(Stdio::null())
        .spawn()
        .unwrap();

    let store = FileStore::open(&meta).unwrap();
    let find = || nodes::find(&store, Role::Engine, NodeId(77)).unwrap();
    until_changed(&meta, "the engine's addresses", || find().is_some());
    let entry = find().unwrap();

    let status = |address: Option<SocketAddr>, path: &str| {
        block_on(get(address.unwrap(), path)).status.as_u16()
    };
    for path in ["/v1/status", "/metrics"] {
        assert_eq!(status(entry.gateway, path), 404, "{path} at the address for calls");
        assert_eq!(status(entry.admin, path), 200, "{path} at the address for administration");
    }

    let listed = halfmoon(&["functions", "--json", "--meta", meta.to_str().unwrap()]);
    assert!(serde_json::from_slice::<Value>(&listed.stdout).is_ok(), "{}", text(&listed.stderr));
    engine.kill().unwrap();
    engine.wait().unwrap();
    drop(dev);
}

#[test]
fn the_backup_of_a_protected_cluster_can_be_tried_on_one_machine_without_tokens() {
    let scratch = Scratch::new();
    let [data, backups, restored] = ["data", "backups", "restored"].map(|name| scratch.path(name));
    assert!(halfmoon(&["found", "--meta", data.join("meta").to_str().unwrap()]).status.success());
    let dev = Dev::start(&data);
    backup(&backups, &data);
    drop(dev);

    assert!(restore(&backups, &restored, &[]).status.success());
    assert!(Dev::start(&restored).stop());
}
