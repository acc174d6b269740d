//! Looking into calls: their histories and lines, and the status of their cluster. The functions are in
//! `functions/talkative.rs`.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use halfmoon_wire::{NodeId, Role};
use serde_json::{Value, json};

use crate::sleepers::{json, run, until_state};
use crate::support::{
    Dev, HALFMOON, Scratch, block_on, example, freeze, get, halfmoon, post, process_of, text,
};
use crate::waiting::until;

/// The steps of `charge` up to its wait.
const STEPS: [&str; 9] = [
    "0 read notes/cy",
    "0 call audit",
    "1 write notes/cy",
    "1 end audit",
    "0 transaction writes counters/cy",
    "0 side_effect provider",
    "0 failure away (2 times)",
    "0 spawn audit",
    "0 wait for payments/cy",
];

async fn document(dev: &Dev, engine: usize, path: &str) -> Value {
    let reply = get(dev.engines[engine], path).await;
    assert_eq!(reply.status, 200, "{path}: {}", text(&reply.body));
    serde_json::from_slice(&reply.body).unwrap()
}

async fn history(dev: &Dev, engine: usize, id: &str) -> Value {
    document(dev, engine, &format!("/v1/invocations/{id}/history")).await
}

/// The steps of a history, without the ids of spawned calls.
fn steps(history: &Value) -> Vec<String> {
    let describe = |step: &Value| {
        let detail = step["detail"].as_str().unwrap().split(" as ").next().unwrap();
        format!("{} {} {detail}", step["depth"], step["kind"].as_str().unwrap()).trim().to_owned()
    };
    history["steps"].as_array().unwrap().iter().map(describe).collect()
}

/// The texts of some lines, in alphabetical order: printed ones may come later than logged ones.
fn texts(logs: &Value) -> Vec<&str> {
    let lines = logs["lines"].as_array().unwrap().iter();
    let mut texts: Vec<&str> = lines.map(|line| line["text"].as_str().unwrap()).collect();
    texts.sort_unstable();
    texts
}

fn start(dev: &Dev, arguments: &[&str]) -> String {
    json(dev, &[&["invoke", "--async"], arguments].concat())["id"].as_str().unwrap().to_owned()
}

fn refusal(dev: &Dev, arguments: &[&str]) -> String {
    let output = halfmoon(&[arguments, &["--server", &dev.server()]].concat());
    assert!(!output.status.success(), "{arguments:?}: {}", text(&output.stdout));
    text(&output.stderr)
}

#[test]
fn a_call_shows_each_step_and_line_once_through_failures_a_wake_and_a_restart() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    block_on(async {
        let dev = Dev::start(&data);
        dev.deploy(&example("talkative"));
        let id = start(&dev, &["charge", "cy", "--key", "k 1"]);
        let later = start(&dev, &["charge", "al", "--key", "k2"]);
        until_state(&dev, &id, "waiting").await;
        until_state(&dev, &later, "waiting").await;

        let asleep = history(&dev, 1, &id[..8]).await;
        assert_eq!(steps(&asleep), STEPS);
        let request = ["id", "function", "key", "input_text", "caller"].map(|key| &asleep[key]);
        assert_eq!(json!(request), json!([id, "charge", "k 1", "cy", "client"]));
        assert_eq!(asleep.get("steps_missing"), None);

        let spawned = asleep["steps"][7]["detail"].as_str().unwrap().split(" as ").nth(1).unwrap();
        assert_eq!(history(&dev, 1, spawned).await["caller"], format!("call {id} of charge"));

        run(&dev, &["table", "resolve", "payments", "cy", "paid"]);
        until_state(&dev, &id, "finished").await;
        for engine in [0, 1] {
            let ended = history(&dev, engine, &id).await;
            assert_eq!(
                steps(&ended),
                [&STEPS[..], &["0 read payments/cy", "0 delete notes/cy", "0 end"]].concat()
            );
            let logs = document(&dev, engine, &format!("/v1/logs?invocation={id}")).await;
            let all = ["auditing", "charging", "printed \x1b[31mred", "waiting", "waiting"];
            assert_eq!(texts(&logs), all);
        }

        let shown = run(&dev, &["invocations", "show", "--function", "charge", "--key", "k 1"]);
        for part in [&id, "result: paid", "key: k 1", "input: cy", "Z    write notes/cy"] {
            assert!(shown.contains(part), "{part:?} in {shown}");
        }
        let printed = run(&dev, &["logs", &id[..6]]);
        assert!(printed.contains("charge stdout printed \\u{1b}[31mred\n"), "{printed}");
        assert!(refusal(&dev, &["logs", "--function", "charg"]).contains("did you mean charge?"));
        assert!(refusal(&dev, &["invocations", "show", "0000000000"]).contains("begins with"));

        let long = json(&dev, &["invoke", "many", &"é".repeat(10_000)]);
        let long = history(&dev, 1, long["id"].as_str().unwrap()).await;
        assert_eq!(steps(&long)[254..], ["0 read notes/999", "0 end"]);
        assert!(long["steps_missing"].is_string() && long["input_len"] == 20_000);
        assert!(run(&dev, &["invocations", "--state", "succeeded"]).contains(" many "));

        let before = history(&dev, 0, &later).await;
        dev.kill_everything();
        goes_on_with_its_past(&Dev::start(&data), &before).await;
    });
}

/// Checks a call that waited while its cluster was killed. `before` is the history that it had.
async fn goes_on_with_its_past(dev: &Dev, before: &Value) {
    let id = before["id"].as_str().unwrap();
    let asleep = history(dev, 0, &id[..8]).await;
    assert_eq!((&asleep["key"], &asleep["input_text"]), (&json!("k2"), &json!("al")));
    assert!(asleep["started_at_ms"].is_u64() && asleep.get("steps_missing").is_none(), "{asleep}");
    assert_eq!(steps(&asleep), steps(before));

    // What the function only replays is not shown as if it had happened now.
    run(dev, &["table", "resolve", "payments", "al", "paid"]);
    until_state(dev, id, "finished").await;
    let ended = history(dev, 0, id).await;
    let (earlier, all) = (steps(before), steps(&ended));
    assert_eq!(all[..earlier.len()], earlier);
    assert_eq!(all[earlier.len()..], ["0 read payments/al", "0 delete notes/al", "0 end"]);
    assert_eq!(ended["steps"][0]["at_ms"], asleep["steps"][0]["at_ms"]);
    assert_eq!(texts(&document(dev, 0, "/v1/logs?function=charge").await), ["waiting"]);
}

#[test]
fn parked_calls_are_handled_by_function_and_the_status_says_what_needs_attention() {
    let scratch = Scratch::new();
    let file = scratch.path("open").to_str().unwrap().to_owned();
    block_on(async {
        let dev = Dev::start(&scratch.path("data"));
        dev.deploy(&example("talkative"));
        let status = || run(&dev, &["status"]);
        until("health", async || status().starts_with("all is well\n")).await;
        assert!(!status().contains(" over ") && run(&dev, &["status", "-v"]).contains(" over "));

        let gates = [(); 3].map(|()| start(&dev, &["gate", &file]));
        let broken = start(&dev, &["broken"]);
        let held = [(); 3].map(|()| start(&dev, &["hold", &file]));
        let queue = "  2 of hold, each waits for a worker: the limit of `hold` is 1\n";
        until("parked and queued calls", async || {
            let status = status();
            status.starts_with("needs attention: calls are parked (4)\n") && status.contains(queue)
        })
        .await;

        let shown = run(&dev, &["invocations", "show", &broken[..10]]);
        assert!(
            shown.contains("panicked: a bug, at tests/cluster/functions/talkative.rs:"),
            "{shown}"
        );
        assert!(
            refusal(&dev, &["invoke", "plain"]).contains(r#"Table::new("notes").transactional()"#)
        );

        // The other engine resumes the calls, so both engines get the line that comes before the failure.
        let first = document(&dev, 0, "/v1/logs?function=gate").await;
        assert_eq!(texts(&first), ["at the gate"; 3]);
        std::fs::write(&file, "").unwrap();
        let resume = async |query: &str| {
            post(dev.engines[1], &format!("/v1/invocations/resume{query}"), &[], "").await.unwrap()
        };
        assert_eq!(resume("").await.status, 400);
        assert_eq!(text(&resume("?function=gate").await.body).matches(r#"{"id":"#).count(), 3);
        for id in gates.iter().chain(&held) {
            until_state(&dev, id, "finished").await;
        }
        let path = format!("/v1/logs?function=gate&after={}", first["next"].as_str().unwrap());
        assert_eq!(texts(&document(&dev, 1, &path).await), ["through the gate"; 3]);
        assert_eq!(run(&dev, &["logs", "--function", "gate"]).lines().count(), 6);

        let cancelled = run(&dev, &["invocations", "cancel", "--state", "Parked"]);
        assert_eq!(cancelled, format!("{broken} told to end\n1 told to end\n"));
        until("health", async || status().starts_with("all is well\n")).await;

        follows_new_lines(&dev);
        names_nodes_that_hang(&dev, &scratch).await;
    });
}

fn follows_new_lines(dev: &Dev) {
    let mut follower = Command::new(*HALFMOON)
        .args(["logs", "--function", "audit", "--follow", "--json"])
        .args(["--server", &dev.engines[1].to_string()])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    let seen = [(); 2].map(|()| {
        let id = json(dev, &["invoke", "audit"])["id"].clone();
        let line: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
        line["invocation"] == id
    });
    follower.kill().unwrap();
    follower.wait().unwrap();
    assert_eq!(seen, [true; 2]);
}

async fn names_nodes_that_hang(dev: &Dev, scratch: &Scratch) {
    let store = halfmoon_meta::open_existing(scratch.path("data/meta").to_str().unwrap()).unwrap();
    let other = document(dev, 1, "/v1/status").await["node"].as_u64().unwrap();
    for (role, node) in [(Role::Engine, other as u32), (Role::Storage, 3)] {
        freeze(process_of(&*store, role, NodeId(node)));
    }

    // A storage node that hangs is noticed once it misses a record.
    run(dev, &["invoke", "audit"]);
    until("both problems", async || {
        let problems = document(dev, 0, "/v1/status").await["problems"].to_string();
        problems.contains(&format!("engine {other} cannot")) && problems.contains("storage node 3")
    })
    .await;
    assert_eq!(document(dev, 0, "/v1/logs").await["unanswered"][0]["engine"], other);
}
