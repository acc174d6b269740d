//! A new project, new versions of a program, rollbacks, and functions that are removed.
//!
//! The examples `order` and `unruly` are two versions of one program, because both have the function `order`.

use std::path::Path;

use crate::binaries::until_deleted;
use crate::sleepers::{json, run, until_state};
use crate::support::{Dev, Scratch, block_on, example, halfmoon, text};

fn start(data: &Path) -> Dev {
    Dev::start_with(data, &["--keep-versions", "1", "--log", "warn,halfmoon_storage=info"])
}

/// Kills a cluster, and starts it again. Its engines have to fetch their binaries anew.
fn restart(dev: Dev, data: &Path) -> Dev {
    dev.kill_everything();
    for node in std::fs::read_dir(data).unwrap() {
        std::fs::remove_dir_all(node.unwrap().path().join("binaries")).ok();
    }
    start(data)
}

/// Runs a command that must fail. Returns its message.
fn refusal(dev: &Dev, arguments: &[&str]) -> String {
    let output = halfmoon(&[arguments, &["--server", &dev.server()]].concat());
    assert!(!output.status.success(), "{arguments:?}: {}", text(&output.stdout));
    text(&output.stderr)
}

/// What the output of a deployment says about a function.
fn note<'a>(output: &'a str, function: &str) -> &'a str {
    let mut notes = output.lines().filter_map(|line| line.trim().split_once(' '));
    notes.find(|(name, _)| *name == function).map_or("", |(_, note)| note.trim())
}

#[test]
fn a_rollback_brings_back_what_a_deployment_has_pruned() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = start(&data);
    assert_eq!(note(&run(&dev, &["deploy", &example("order")]), "order"), "new");
    assert!(refusal(&dev, &["rollback"]).contains("has replaced no version"));
    dev.deploy(&example("large_values"));

    let unruly = example("unruly");
    let taken = refusal(&dev, &["deploy", &unruly, "--prune"]);
    assert!(taken.contains(r#"order, free_seat of the program "order""#), "{taken}");
    assert!(refusal(&dev, &["deploy", &unruly, "--replace"]).contains("it lacks free_seat"));
    let second = run(&dev, &["deploy", &unruly, "--replace", "--keep"]);
    assert_eq!([note(&second, "order"), note(&second, "count")], ["changed", "new"]);
    assert!(note(&second, "free_seat").starts_with("left behind"), "{second}");
    run(&dev, &["invoke", "free_seat", r#""1A""#]);

    let pruned = json(&dev, &["deploy", &unruly, "--replace", "--prune"]);
    assert_eq!(
        pruned["removed"],
        serde_json::json!(["free_seat"]),
        "another program keeps its functions"
    );
    assert!(refusal(&dev, &["invoke", "free_seat", r#""1A""#]).contains("no such function"));
    assert_eq!(run(&dev, &["invoke", "count", "calls"]), "1\n");

    let dev = restart(dev, &data);
    let back = run(&dev, &["rollback"]);
    let notes = ["order", "free_seat", "count"].map(|function| note(&back, function));
    assert_eq!(notes, ["changed", "new", "removed"]);
    run(&dev, &["invoke", "free_seat", r#""1A""#]);
    assert!(refusal(&dev, &["invoke", "count", "calls"]).contains("no such function"));

    let version = pruned["version"].as_str().unwrap();
    assert!(run(&dev, &["versions"]).contains(&version[..16]));
    run(&dev, &["rollback", &version[..8].to_uppercase()]);
    assert_eq!(run(&dev, &["invoke", "count", "calls"]), "2\n", "tables stay");
    assert!(dev.stop());
}

#[test]
fn a_call_that_waits_ends_although_its_function_is_removed() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = start(&data);
    let version = json(&dev, &["deploy", &example("order")])["version"].clone();
    let order = ["invoke", "order", r#"["o1", "1A"]"#, "--key", "first"];
    let start_order = |dev: &Dev| json(dev, &[&order[..], &["--async"]].concat())["id"].clone();
    let id = start_order(&dev);
    block_on(until_state(&dev, id.as_str().unwrap(), "waiting"));

    // No call needs this binary. Once it is deleted, storage nodes have also judged the other one.
    dev.deploy(&example("large_values"));
    run(&dev, &["undeploy", "order", "free_seat", "order", "store", "look"]);
    until_deleted(&dev, 1);
    assert!(refusal(&dev, &["undeploy", "never"]).contains("no such function"));
    assert!(refusal(&dev, &["rollback", version.as_str().unwrap()]).contains("keeps no version"));

    let dev = restart(dev, &data);
    assert!(
        refusal(&dev, &["invoke", "order", r#"["o1", "1A"]"#, "--key", "other"])
            .contains("no such function")
    );
    assert_eq!(start_order(&dev), id, "a repeated request finds its call");
    let waiting = json(&dev, &["invocations", "--state", "waiting"]).to_string();
    assert!(waiting.contains(id.as_str().unwrap()), "it stays listed: {waiting}");
    run(&dev, &["table", "resolve", "payments", "o1", r#""paid""#]);
    assert_eq!(run(&dev, &order), "\"sold\"\n");

    until_deleted(&dev, 1);
    assert_eq!(run(&dev, &order), "\"sold\"\n", "the result needs no binary");
    assert!(dev.stop());
}

#[test]
fn a_new_project_names_the_sdk_and_overwrites_nothing() {
    let scratch = Scratch::new();
    let new = |name: &str| halfmoon(&["new", scratch.path(name).to_str().unwrap()]);
    assert!(new("shop").status.success());

    let manifest = std::fs::read_to_string(scratch.path("shop/Cargo.toml")).unwrap();
    let manifest: toml::Table = manifest.parse().unwrap();
    assert_eq!(manifest["package"]["name"].as_str(), Some("shop"));
    let sdk = Path::new(manifest["dependencies"]["halfmoon"]["path"].as_str().unwrap());
    assert!(sdk.is_relative() && scratch.path("shop").join(sdk).join("src/lib.rs").exists());
    let program = std::fs::read(scratch.path("shop/src/main.rs")).unwrap();
    assert_eq!(program, include_bytes!("../../ffi/sdk/examples/start.rs"));

    assert!(text(&new("shop").stderr).contains("has files already"));
    assert!(text(&new("1st \"shop\"").stderr).contains("is no name"));
}

#[test]
fn new_projects_share_one_sdk_in_a_workspace_or_by_an_option() {
    let scratch = Scratch::new();
    std::fs::write(scratch.path("Cargo.toml"), "[workspace]\nmembers = [\"services/*\"]\n")
        .unwrap();
    let sdk_of = |name: &str, options: &[&str]| {
        let project = scratch.path(name);
        assert!(
            halfmoon(&[&["new", project.to_str().unwrap()], options].concat()).status.success()
        );
        let mut cargo = std::process::Command::new(env!("CARGO"));
        let read = cargo
            .args(["metadata", "--no-deps", "--offline"])
            .current_dir(&project)
            .output()
            .unwrap();
        assert!(read.status.success(), "{}", text(&read.stderr));

        let manifest: toml::Table =
            std::fs::read_to_string(project.join("Cargo.toml")).unwrap().parse().unwrap();
        project
            .join(manifest["dependencies"]["halfmoon"]["path"].as_str().unwrap())
            .canonicalize()
            .unwrap()
    };
    assert_eq!(sdk_of("services/shop", &[]), sdk_of("services/desk", &[]));
    assert_eq!(
        sdk_of("shop", &[]),
        sdk_of("desk", &["--sdk", scratch.path("shop").to_str().unwrap()])
    );
}
