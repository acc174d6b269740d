//! The client for Rust programs against a cluster.

use std::assert_matches;
use std::ops::RangeInclusive;

use halfmoon_api::functions::DeployQuery;
use halfmoon_api::invocations::{ListQuery, Output, Progress, ResumeQuery, State};
use halfmoon_api::status::PeerRole;
use halfmoon_api::tables::{Protocol, SetTableQuery};
use halfmoon_api::{Client, Credentials, Error, ErrorCode, Outcome, Request};
use halfmoon_meta::FileStore;
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};
use serde::Serialize;
use serde_json::{Value, json};

use crate::failover::active_sequencer;
use crate::support::{Dev, Scratch, TIMEOUT, block_on, example, halfmoon, process_of, text};

async fn send<T>(client: &Client, request: Request<T>) -> Result<T, Error> {
    client.send(&request.timeout(TIMEOUT)).await
}

/// Sends a request whose answer does not change. Checks that its type loses nothing of the answer.
async fn send_twice<T: Clone + Serialize>(client: &Client, request: Request<T>) -> T {
    let as_given: Value = send(client, request.clone().answer_as()).await.unwrap();
    let answer = send(client, request).await.unwrap();
    assert_eq!(json!(answer), as_given);
    answer
}

#[test]
fn a_program_deploys_calls_and_administers_with_the_typed_client() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    let client = Client::new(&dev.server(), &Credentials::default()).unwrap();
    block_on(async {
        let query = DeployQuery { namespace: Some("shop".to_owned()), ..DeployQuery::default() };
        let binary = std::fs::read(example("unruly")).unwrap();
        let deployment = send(&client, Request::deploy(binary, &query)).await.unwrap();
        let functions = send_twice(&client, Request::functions()).await.functions;
        assert_eq!(functions.len(), deployment.functions.len());
        assert_eq!(functions[0].version, deployment.version);

        call(&client, deployment.cursor).await;
        park_and_cancel(&client).await;

        let tables = send_twice(&client, Request::tables()).await.tables;
        let query = SetTableQuery { protocol: Protocol::HalfmoonWrite, prefer: None };
        let refused = send(&client, Request::set_table(&tables[0].name, &query)).await.unwrap_err();
        assert_eq!(refused.code(), Some(&ErrorCode::TableRefused), "{refused}");

        let status = send(&client, Request::status()).await.unwrap();
        assert!(status.open && status.applied >= deployment.cursor, "{status:?}");
        assert!(status.transport.lanes.iter().any(|lane| lane.role == PeerRole::Storage));
        assert_eq!(status.durability, "flush");
        assert_eq!(send(&client, Request::health()).await.unwrap().status, "ready");
        assert!(
            send(&client, Request::metrics()).await.unwrap().contains("halfmoon_requests_total")
        );
    });
}

async fn call(client: &Client, cursor: u64) {
    let count = |input| Request::invoke("shop.count", input).key("k").cursor(cursor);
    let outcome = send(client, count("visits").deadline(TIMEOUT)).await.unwrap();
    let Outcome::Returned(returned) = outcome else { panic!("{outcome:?}") };
    assert_eq!(returned.result, "1");
    assert!(returned.cursor > cursor && returned.appends > 0, "{returned:?}");

    let shown =
        send(client, Request::await_invocation(&returned.id, TIMEOUT)).await.unwrap().progress;
    let Progress::Finished { end, .. } = shown else { panic!("{shown:?}") };
    assert_eq!(end, Ok(Output::Json(json!(1))));

    let reused = send(client, count("others")).await.unwrap_err();
    assert_eq!(reused.code(), Some(&ErrorCode::KeyReused), "{reused}");
    let ended = send(client, Request::resume(&returned.id, &ResumeQuery::default())).await;
    assert_eq!(ended.unwrap_err().code(), Some(&ErrorCode::NotParked));
    let succeeded = send(client, Request::retry(&returned.id)).await;
    assert_eq!(succeeded.unwrap_err().code(), Some(&ErrorCode::NotFailed));
}

/// The function `stumble` crashes after its first effect, because its input is a path that exists.
async fn park_and_cancel(client: &Client) {
    let stumble = Request::invoke("shop.stumble", "/").key("k");
    let parked = loop {
        match send(client, stumble.clone()).await {
            // On a busy machine, the answer may come before the last attempt.
            Ok(Outcome::Running(_)) => {}
            Err(Error::Answered(reply)) => break reply,
            other => panic!("{other:?}"),
        }
    };
    assert_eq!((parked.status, parked.problem.code), (500, ErrorCode::Parked));
    let id = parked.id.unwrap();

    let query = ListQuery { states: vec![State::Parked, State::Failed], ..ListQuery::default() };
    let listed = send(client, Request::invocations(&query)).await.unwrap().invocations;
    assert_eq!((listed.len(), &listed[0].id, &listed[0].state), (1, &id, &State::Parked));
    let shown = send_twice(client, Request::invocation(&id)).await.progress;
    assert_matches!(shown, Progress::Parked { attempts: 2, .. });

    let cancelled = loop {
        let invocation = send(client, Request::cancel(&id)).await.unwrap();
        if let Progress::Finished { end, .. } = invocation.progress {
            break end;
        }
    };
    assert_eq!(cancelled.unwrap_err().code, ErrorCode::Cancelled);

    let refusal = send(client, Request::retry(&id)).await.unwrap_err();
    assert_eq!(refusal.code(), Some(&ErrorCode::HadEffects), "{refusal}");
    assert!(refusal.to_string().contains("repeats: transaction writes "), "{refusal}");
    let shown = send(client, Request::invocation(&id)).await.unwrap().progress;
    assert_matches!(shown, Progress::Finished { .. });
    send(client, Request::retry_with_effects(&id)).await.unwrap();
    // The same request again finds the new call.
    send(client, Request::retry(&id)).await.unwrap();
    assert!(
        send(client, Request::history(&id)).await.unwrap().caller.unwrap().starts_with("retry of")
    );
}

/// A cluster with three engines, their addresses, and a client that uses all of them.
fn spreading(scratch: &Scratch) -> (Dev, String, Client) {
    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "3"]);
    dev.deploy(&example("counter"));
    let servers = Vec::from_iter(dev.engines.iter().map(ToString::to_string)).join(",");
    let client = Client::new(&servers, &Credentials::default()).unwrap().spread();
    (dev, servers, client)
}

async fn count_and_look(client: &Client, numbers: RangeInclusive<u32>) {
    for number in numbers {
        for function in ["count", "look"] {
            let count = client.call(function, &format!("{function}-{number}"), "a").await;
            assert_eq!(count.unwrap(), number.to_string());
        }
    }
}

#[test]
fn a_client_that_spreads_reads_its_own_writes_while_nodes_die() {
    let scratch = Scratch::new();
    let (_dev, _, client) = spreading(&scratch);
    let store = FileStore::open(scratch.path("data/meta")).unwrap();
    let sequencer = active_sequencer(&store).0;
    let victims =
        [(Role::Engine, NodeId(22)), (Role::Sequencer, sequencer), (Role::Storage, NodeId(1))];
    block_on(async {
        for (before, (role, node)) in (0..).step_by(100).zip(victims) {
            count_and_look(&client, before + 1..=before + 50).await;
            kill_process(process_of(&store, role, node), Signal::KILL).unwrap();
            count_and_look(&client, before + 51..=before + 100).await;
        }
    });
}

#[test]
fn a_client_and_commands_that_spread_read_their_own_writes_at_all_engines() {
    let scratch = Scratch::new();
    let (dev, servers, client) = spreading(&scratch);
    block_on(count_and_look(&client, 1..=300));

    let requests = || {
        Vec::from_iter(dev.engines.iter().map(|engine| -> u64 {
            let metrics = block_on(send(&Client::from(*engine), Request::metrics())).unwrap();
            let lines = metrics.lines().filter(|line| line.starts_with("halfmoon_requests_total"));
            lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
        }))
    };
    let before = requests();
    assert!(before.iter().all(|count| *count > 50), "{before:?}");
    for key in (0..20).map(|number| format!("--key={number}")) {
        let output = halfmoon(&["invoke", "--spread", "look", "a", &key, "--server", &servers]);
        assert_eq!(text(&output.stdout).trim(), "300");
    }
    assert!(requests().iter().zip(&before).all(|(now, before)| now > before));
}
