//! Webhooks in a cluster with tokens, and the variables of deployments.

use std::net::SocketAddr;

use halfmoon_cluster::http::Reply;
use tokio::task::JoinSet;

use crate::sleepers::run;
use crate::stored::refusal;
use crate::support::{Dev, Scratch, block_on, example, get, halfmoon, post, text};

fn shown(reply: &Reply) -> String {
    format!("{} {}", reply.status.as_u16(), text(&reply.body))
}

async fn event(engine: SocketAddr, id: String, signature: &str, body: &str) -> String {
    let headers = [("X-Event-Id", id.as_str()), ("x-signature", signature)];
    shown(&post(engine, "/v1/webhooks/event", &headers, body).await.unwrap())
}

#[test]
fn each_real_event_counts_once_and_strangers_learn_nothing() {
    let scratch = Scratch::new();
    let (data, file) = (scratch.path("data"), scratch.path("tokens"));
    let tokens = ["--tokens", file.to_str().unwrap()];
    let [ci, owner] =
        [("ci", "deploy,invoke"), ("owner", "deploy,publish")].map(|(name, rights)| {
            let added =
                halfmoon(&[&["token", "add", name, "--rights", rights][..], &tokens].concat());
            text(&added.stdout).trim().to_owned()
        });

    let dev = Dev::start_with(&data, &tokens);
    let deployed = run(&dev, &["deploy", &example("hooks"), "--token", &owner]);
    let version = deployed.split_whitespace().nth(2).unwrap();
    for command in [["deploy", &example("hooks")], ["rollback", version]] {
        let refused =
            halfmoon(&[&command[..], &["--token", &ci, "--server", &dev.server()]].concat());
        assert!(text(&refused.stderr).contains("`publish`"), "{}", text(&refused.stderr));
    }

    let bearer = format!("Bearer {ci}");
    block_on(async {
        let (first, second) = (dev.engines[0], dev.engines[1]);
        post(first, "/v1/secrets/signing", &[("authorization", &bearer)], "good").await.unwrap();

        // Forged requests come before the real ones, and among them.
        assert_eq!(event(second, "0".into(), "bad", "other").await, "401 wrong signature");
        let unsigned = post(first, "/v1/webhooks/event", &[("x-event-id", "0")], "").await.unwrap();
        assert!(unsigned.status == 422 && !shown(&unsigned).contains("private"), "{unsigned:?}");
        for id in 0..20 {
            let mut at_once = JoinSet::new();
            for (engine, signature) in [(first, "bad"), (first, "good 1"), (second, "good 2")] {
                at_once.spawn(async move {
                    (signature, event(engine, id.to_string(), signature, "paid").await)
                });
            }
            for (signature, answer) in at_once.join_all().await {
                assert!(
                    signature == "bad" || answer == format!("201 {}", id + 1),
                    "{id}: {answer}"
                );
            }
        }
        // A delivery with another body is not counted, and gets only the status of the first answer.
        assert_eq!(event(first, "0".into(), "good", "other").await, "201 ");

        only_what_is_declared_gets_in_or_out(first, &bearer).await;
    });

    dev.kill_everything();
    let dev = Dev::start_with(&data, &tokens);
    assert_eq!(block_on(event(dev.engines[1], "4".into(), "good 3", "paid")), "201 5");
    assert_eq!(block_on(event(dev.engines[0], "new".into(), "good", "paid")), "201 21");
}

async fn only_what_is_declared_gets_in_or_out(engine: SocketAddr, bearer: &str) {
    let refusal = shown(&get(engine, "/v1/webhooks/private").await);
    assert!(refusal.starts_with("401"), "{refusal}");
    for name in ["variable", "evenz"] {
        assert_eq!(shown(&get(engine, &format!("/v1/webhooks/{name}")).await), refusal);
    }

    let page = get(engine, "/v1/webhooks/rare?a=%20").await;
    assert_eq!(shown(&page), "200 GET ?a=%20\n\n");
    let safe = ["content-type", "content-security-policy", "x-content-type-options"];
    assert_eq!(safe.map(|name| page.header(name).unwrap()), ["text/html", "sandbox", "nosniff"]);

    let mut statuses = Vec::new();
    for _ in 0..20 {
        statuses.push(get(engine, "/v1/webhooks/rare").await.status.as_u16());
    }
    assert!(statuses.contains(&429), "{statuses:?}");

    // A token is not limited, and is not passed on.
    let headers = [("authorization", bearer), ("x-wanted", "yes"), ("x-other", "no")];
    for path in ["/v1/webhooks/rare", "/v1/webhooks/private"] {
        let echo = post(engine, path, &headers, "body").await.unwrap();
        assert_eq!(shown(&echo), "200 POST ?\nx-wanted: yes\n\nbody");
    }
}

#[test]
fn the_deliveries_of_an_event_get_one_answer_with_its_headers_though_their_bodies_differ() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("hooks"));
    let deliver = |engine, id: u32, time: usize| async move {
        let body = format!(r#"{{"sent":{time},"event":{{"id":"e{id}"}}}}"#);
        let reply = post(engine, "/v1/webhooks/tally", &[], &body).await.unwrap();
        let counts: Vec<_> = reply.headers.get_all("x-count").iter().collect();
        assert_eq!(counts, [&id.to_string(), "end"], "{}", shown(&reply));
    };

    block_on(async {
        for id in 1..=5 {
            let mut at_once = JoinSet::new();
            for time in 0..4 {
                at_once.spawn(deliver(dev.engines[time % 2], id, time));
            }
            at_once.join_all().await;
        }
        deliver(dev.engines[1], 1, 9).await;

        // The usual header is a client's key. Another input under it is a mistake.
        let key = [("idempotency-key", "k")];
        for (body, status) in [("a", 200), ("b", 422)] {
            let reply = post(dev.engines[0], "/v1/webhooks/private", &key, body).await.unwrap();
            assert_eq!(reply.status, status);
        }
    });
}

#[test]
fn a_webhook_without_a_key_says_so_and_never_asks_for_a_second_effect() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    let refused = halfmoon(&[
        "deploy",
        &example("hooks"),
        "--env",
        "FORGETS_KEY=1",
        "--server",
        &dev.server(),
    ]);
    assert!(text(&refused.stderr).contains("`without_key`"), "{}", text(&refused.stderr));

    dev.deploy(&example("hooks"));
    for (body, without_effect) in [("answers", 500), ("fails", 422), ("retries", 202)] {
        let status = |query| {
            let path = format!("/v1/webhooks/unlucky?{query}");
            block_on(post(dev.engines[0], &path, &[], body)).unwrap().status.as_u16()
        };
        assert_eq!(status("count"), 202, "{body}");
        if without_effect != 202 {
            assert_eq!(status("read"), without_effect, "{body}");
        }
    }
    assert_eq!(run(&dev, &["table", "get", "counts", "unlucky"]).trim(), "3");
    block_on(crate::waiting::until("the listed failure", async || {
        text(&get(dev.engines[0], "/metrics").await.body).contains("halfmoon_failed_unnoticed 1")
    }));
}

#[test]
fn a_rollback_brings_back_the_variables_of_the_same_binary() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    let value = |dev: &Dev, name| run(dev, &["invoke", "variable", name]);
    for proxy in ["a=1&b c", "second"] {
        let variable = format!("PROXY={proxy}");
        run(&dev, &["deploy", &example("hooks"), "--env", &variable, "--env", "PATH=/own"]);
        assert_eq!([value(&dev, "PROXY").trim(), value(&dev, "PATH").trim()], [proxy, "/own"]);
    }

    for (variable, cause) in [("PROXY", "NAME=VALUE"), ("HALFMOON_CHANNEL_FD=1", "by the engine")] {
        let refused =
            halfmoon(&["deploy", &example("hooks"), "--env", variable, "--server", &dev.server()]);
        assert!(text(&refused.stderr).contains(cause), "{}", text(&refused.stderr));
    }

    dev.kill_everything();
    let dev = Dev::start(&data);
    assert!(run(&dev, &["rollback"]).contains("with the variable PROXY"));
    assert_eq!(value(&dev, "PROXY").trim(), "a=1&b c");

    let with_one = ["deploy", &example("hooks"), "--env", "PROXY=third"];
    assert!(refusal(&dev, &with_one).contains("it lacks the variables PATH,"));
    run(&dev, &[&with_one[..], &["--forget-env"]].concat());
    assert_ne!(value(&dev, "PATH").trim(), "/own");

    // Without tokens, anybody may call a webhook that is not public.
    assert_eq!(block_on(get(dev.engines[1], "/v1/webhooks/private")).status, 200);
}
