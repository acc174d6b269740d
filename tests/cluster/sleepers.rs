//! The order of `docs/waiting.md`, while everything else happens to its cluster.

use serde_json::Value;

use crate::backup::backup;
use crate::support::{Dev, Scratch, block_on, example, get, halfmoon, post, text};
use crate::tables::{set_protocol, until_protocol_is};
use crate::waiting::until;

/// Runs a command that must succeed, at the first engine. Returns its output.
pub fn run(dev: &Dev, arguments: &[&str]) -> String {
    let output = halfmoon(&[arguments, &["--server", &dev.server()]].concat());
    assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

pub fn json(dev: &Dev, arguments: &[&str]) -> Value {
    serde_json::from_str(&run(dev, &[arguments, &["--json"]].concat())).unwrap()
}

pub async fn until_state(dev: &Dev, id: &str, state: &str) {
    let path = format!("/v1/invocations/{id}");
    until(state, async || {
        let reply = get(dev.engines[1], &path).await;
        serde_json::from_slice::<Value>(&reply.body).unwrap()["state"] == state
    })
    .await;
}

/// Starts an order, and returns its id once it waits.
async fn order(dev: &Dev, seat: &str) -> String {
    let input = format!(r#"["o{seat}", "{seat}"]"#);
    let reply = post(dev.engines[0], "/v1/functions/order/start", &[], &input).await.unwrap();
    let started: Value = serde_json::from_slice(&reply.body).unwrap();
    let id = started["id"].as_str().unwrap().to_owned();
    until_state(dev, &id, "waiting").await;
    id
}

#[test]
fn the_page_shows_the_example() {
    let (_, code) = include_str!("../../examples/order.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../docs/waiting.md").contains(code));
}

#[test]
fn orders_survive_a_switch_a_new_version_and_kills_while_they_wait() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    block_on(async {
        let dev = Dev::start_with(&data, &["--engines", "2"]);
        dev.deploy(&example("order"));
        let (paid, cancelled) = (order(&dev, "1A").await, order(&dev, "2B").await);
        let forced = order(&dev, "3C").await;

        set_protocol(&dev, "seats", "halfmoon-write").await;
        until_protocol_is(&dev, "seats", "halfmoon-write").await;
        dev.deploy(&example("unruly"));
        until("a log without the orders", async || {
            let log = &json(&dev, &["status"])["log"];
            log["records"].as_u64().unwrap() < 10
        })
        .await;
        dev.kill_everything();

        let dev = Dev::start_with(&data, &["--engines", "2"]);
        let listed = run(&dev, &["invocations", "--state", "waiting"]);
        assert_eq!(listed.matches("in default/payments").count(), 3, "{listed}");
        until("the count", async || run(&dev, &["status"]).contains("suspended: 3 waiting")).await;

        run(&dev, &["table", "resolve", "payments", "o1A", r#""paid""#]);
        run(&dev, &["invocations", "cancel", &cancelled]);
        run(&dev, &["invocations", "cancel", "--force", &forced]);
        for (id, seat, state) in
            [(&paid, "1A", r#""sold""#), (&cancelled, "2B", ""), (&forced, "3C", r#""held""#)]
        {
            until_state(&dev, id, "finished").await;
            assert_eq!(run(&dev, &["invoke", "seat", seat]).trim(), state);
        }

        let resolve = async |value| {
            let path = "/v1/tables/payments/resolve?key=4D";
            post(dev.engines[1], path, &[], value).await.unwrap().status
        };
        for unreadable in ["", "paid", "7"] {
            assert_eq!(resolve(unreadable).await, 400);
        }
        assert_eq!(resolve(r#""paid""#).await, 200);
        assert_eq!(resolve(r#""paid""#).await, 200);
        assert_eq!(resolve(r#""declined""#).await, 409);
        assert!(dev.stop());
    });
}

#[test]
fn a_restored_cluster_wakes_nothing_until_it_is_told_to() {
    let scratch = Scratch::new();
    let (data, backups, trial) =
        (scratch.path("data"), scratch.path("backups"), scratch.path("trial"));
    block_on(async {
        let dev = Dev::start_with(&data, &["--engines", "2"]);
        dev.deploy(&example("order"));
        let paid = order(&dev, "1A").await;
        run(&dev, &["deploy", &example("unruly"), "--replace", "--keep"]);
        let far = json(&dev, &["invoke", "free_seat", r#""1A""#, "--at", "10years"]);
        until_state(&dev, far["id"].as_str().unwrap(), "waiting").await;
        backup(&backups, &data);
        dev.kill_everything();

        let restore = ["restore", backups.to_str().unwrap(), "--data-dir", trial.to_str().unwrap()];
        let said = text(&halfmoon(&restore).stdout);
        assert!(said.contains("unfinished calls: 2, schedules: 0. They go on after"), "{said}");
        let dev = Dev::start_with(&trial, &["--engines", "2"]);
        run(&dev, &["table", "resolve", "payments", "o1A", r#""paid""#]);
        let due = json(&dev, &["invoke", "seat", "1A", "--at", "2001-02-03T04:05:06+07:00"]);
        let due = due["id"].as_str().unwrap();
        until_state(&dev, due, "waiting").await;
        assert!(run(&dev, &["status"]).contains("paused: "));
        assert_eq!(run(&dev, &["invoke", "seat", "1A"]).trim(), r#""held""#);

        assert!(halfmoon(&["wake", "on", "--data-dir", trial.to_str().unwrap()]).status.success());
        until_state(&dev, &paid, "finished").await;
        until_state(&dev, due, "finished").await;
        assert_eq!(run(&dev, &["invoke", "seat", "1A"]).trim(), r#""sold""#);

        let wrong = [("halfmoon-start-at", "tomorrow")];
        assert_eq!(
            post(dev.engines[0], "/v1/functions/seat/start", &wrong, "1A").await.unwrap().status,
            400
        );
        assert_eq!(run(&dev, &["schedules"]).trim(), "no function has a schedule");
        assert!(dev.stop());
    });
}
