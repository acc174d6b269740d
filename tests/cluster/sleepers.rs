//! The order of `docs/waiting.md`, while everything else happens to its cluster.

use serde_json::Value;

use crate::support::{Dev, Scratch, block_on, example, get, halfmoon, post, text};
use crate::tables::{set_protocol, until_protocol_is};
use crate::waiting::until;

/// Runs a command that must succeed, at the first engine. Returns its output.
fn run(dev: &Dev, arguments: &[&str]) -> String {
    let output = halfmoon(&[arguments, &["--server", &dev.server()]].concat());
    assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
    text(&output.stdout)
}

fn json(dev: &Dev, arguments: &[&str]) -> Value {
    serde_json::from_str(&run(dev, &[arguments, &["--json"]].concat())).unwrap()
}

async fn until_state(dev: &Dev, id: &str, state: &str) {
    let path = format!("/v1/invocations/{id}");
    until(state, async || {
        let reply = get(dev.engines[1], &path).await;
        serde_json::from_slice::<Value>(&reply.body).unwrap()["state"] == state
    })
    .await;
}

/// Starts an order, and returns its id once it waits.
async fn order(dev: &Dev, seat: &str) -> String {
    let reply = post(dev.engines[0], "/v1/functions/order/start", &[], seat).await.unwrap();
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

        run(&dev, &["table", "resolve", "payments", "1A", "paid"]);
        run(&dev, &["invocations", "cancel", &cancelled]);
        run(&dev, &["invocations", "cancel", "--force", &forced]);
        for (id, seat, state) in
            [(&paid, "1A", "sold"), (&cancelled, "2B", ""), (&forced, "3C", "held")]
        {
            until_state(&dev, id, "finished").await;
            assert_eq!(run(&dev, &["invoke", "seat", seat]).trim(), state);
        }

        let resolve = async |value| {
            let path = "/v1/tables/payments/resolve?key=4D";
            post(dev.engines[1], path, &[], value).await.unwrap().status
        };
        assert_eq!(resolve("paid").await, 200);
        assert_eq!(resolve("paid").await, 200);
        assert_eq!(resolve("declined").await, 409);
        assert!(dev.stop());
    });
}
