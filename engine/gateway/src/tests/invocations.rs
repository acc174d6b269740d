//! Requests about invocations, to an engine without peers and to each of two engines.

use std::sync::Mutex;

use halfmoon_meta::{FileStore, MetaStore};
use halfmoon_roots::command::{Cancelled, Choice, ListedRoot, Listing, Resumed, Retry, State};
use halfmoon_wire::NodeId;

use super::*;

#[test]
fn the_status_of_a_root_is_shown() {
    let outcomes = Mutex::new(vec![
        RootStatus::Unknown,
        RootStatus::Running {
            function: Some("f".into()),
            attempts: 2,
            here: true,
            trouble: Some("no answer".to_owned().into()),
        },
        RootStatus::Parked { function: "f".into(), attempts: 10, error: "crashed".into() },
        RootStatus::Ended { ended: Ended::Returned(b"[1]".to_vec().into()), cursor: SeqNum(5) },
        RootStatus::Ended { ended: Ended::Returned(vec![0xff].into()), cursor: SeqNum(5) },
        RootStatus::Ended { ended: Ended::Failed("no".into()), cursor: SeqNum(5) },
        RootStatus::Ended { ended: Ended::CancelledWith("no".into()), cursor: SeqNum(5) },
    ]);
    let fixture = Fixture::new(move |command| {
        let Command::Status(id, reply) = command else { panic!("{command:?}") };
        assert_eq!(id, InstanceId(0xab));
        reply.send(outcomes.lock().unwrap().remove(0)).unwrap();
    });
    let show = || fixture.send("GET", "/v1/invocations/ab", "", "");
    assert_eq!(show().status, 404);
    assert_eq!(show().json()["attempts"], 2);

    let parked = show().json();
    assert_eq!((&parked["status"], &parked["error"]["code"]), (&json!("parked"), &json!("parked")));
    assert_eq!(show().json()["result"], json!([1]));
    assert_eq!(show().json()["result_bytes"], json!([255]));

    let failed = show().json();
    assert_eq!(failed["status"], "finished");
    assert_eq!(failed["error"], json!({ "code": "function_failed", "message": "no" }));

    let told = show().json()["error"].take();
    assert_eq!((&told["code"], &told["cancelled"]), (&json!("function_failed"), &json!(true)));
    assert!(serde_json::from_value::<halfmoon_api::Problem>(told).unwrap().is_cancelled());
}

#[test]
fn requests_to_resume_and_cancel_are_answered_with_their_outcome() {
    let running = || {
        let (function, trouble) = (Some("f".into()), None);
        RootStatus::Running { function, attempts: 1, here: true, trouble }
    };
    let fixture = Fixture::new(move |command| {
        if let Command::Status(id, reply) = command {
            let is_known = id != InstanceId(4);
            reply.send(if is_known { running() } else { RootStatus::Unknown }).unwrap();
        } else if let Command::Resume(id, choice, reply) = command {
            let outcome = match (id.0, choice) {
                (1, None) | (2, Some(Choice::Current)) | (3, Some(Choice::Recorded)) => {
                    Resumed::Yes
                }
                (4, _) => Resumed::NotHere,
                _ => Resumed::Runs,
            };
            reply.send(outcome).unwrap();
        } else if let Command::Cancel(id, reply) = command {
            reply.send(cancel_outcome(id)).unwrap();
        } else {
            panic!("{command:?}");
        }
    });

    let post = |path: &str| fixture.send("POST", &format!("/v1/invocations/{path}"), "", "");
    assert_eq!(post("1/resume").status, 202);
    assert_eq!(post("2/resume?version=current").status, 202);
    assert_eq!(post("3/resume?version=recorded").status, 202);
    assert_eq!(post("3/resume?version=newest").code(), "bad_request");
    assert_eq!(post("2/resume").code(), "not_parked");
    assert_eq!(post("4/resume").code(), "unknown_invocation");

    let cancelled = post("1/cancel");
    assert_eq!((cancelled.status, cancelled.code().as_str()), (202, "cancelled"));
    assert_eq!(post("2/cancel").json()["status"], "running");

    let ended = post("3/cancel");
    assert_eq!((ended.status, &ended.json()["result"]), (200, &json!(7)));
    let unknown = post("4/cancel");
    assert_eq!((unknown.status, unknown.code().as_str()), (404, "unknown_invocation"));
}

#[test]
fn resuming_many_does_not_fail_for_those_whose_next_attempt_has_just_begun() {
    let resumed = Mutex::new(Vec::new());
    let fixture = Fixture::new(move |command| {
        if let Command::List(_, reply) = command {
            let listed = (1..=4).map(|id| listed(id, 0, 0)).collect();
            reply.send(Listing { listed, ..Listing::default() }).unwrap();
        } else if let Command::Status(id, reply) = command {
            let function = "f".to_owned();
            let status = match id.0 {
                2 => RootStatus::Ended { ended: Ended::Cancelled, cursor: SeqNum(5) },
                4 => RootStatus::Parked { function, attempts: 1, error: "set aside".into() },
                _ => RootStatus::Running {
                    function: Some(function),
                    attempts: 1,
                    here: true,
                    trouble: None,
                },
            };
            reply.send(status).unwrap();
        } else if let Command::Resume(id, _, reply) = command {
            let mut resumed = resumed.lock().unwrap();
            let outcome = match id.0 {
                1 if resumed.contains(&id) => Resumed::Yes,
                1 => {
                    Resumed::NotDone(NotDone::Unavailable("the next attempt has just begun".into()))
                }
                2 => Resumed::NotHere,
                3 => Resumed::Runs,
                _ => Resumed::SetAside,
            };
            resumed.push(id);
            reply.send(outcome).unwrap();
        }
    });

    let handled = fixture.send("POST", "/v1/invocations/resume?function=f", "", "").json();
    let have_failed = [0, 1, 2, 3].map(|index| handled["invocations"][index]["error"].is_object());
    assert_eq!(have_failed, [false, false, false, true], "{handled}");
}

#[test]
fn a_cancel_of_many_ends_no_holder_while_a_waiter_is_left() {
    let is_log_away = Mutex::new(true);
    let fixture = Fixture::new(move |command| {
        if let Command::ChooseToCancel(_, false, reply) = command {
            let unfinished = [3, 2, 1].map(|id| vec![InstanceId(id)]);
            reply
                .send(Ok(halfmoon_roots::command::Waves {
                    unfinished,
                    failed: vec![InstanceId(5)],
                    more: false,
                }))
                .unwrap();
        } else if let Command::List(_, reply) = command {
            let listed = vec![listed(3, 0, 0), listed(4, 0, 0)];
            reply.send(Listing { listed, ..Listing::default() }).unwrap();
        } else if let Command::Status(_, reply) = command {
            let (function, error) = ("f".to_owned(), "failed".to_owned());
            reply.send(RootStatus::Parked { function, attempts: 1, error }).unwrap();
        } else if let Command::Dismiss(InstanceId(5), reply) = command {
            let ended = Ended::InDoubt(String::new());
            reply.send(Ok(RootStatus::Ended { ended, cursor: SeqNum(5) })).unwrap();
        } else if let Command::Cancel(InstanceId(1..5), reply) = command {
            let outcome = match std::mem::take(&mut *is_log_away.lock().unwrap()) {
                true => Cancelled::NotDone(NotDone::Unavailable("the log is away".into())),
                false => Cancelled::Asked(None),
            };
            reply.send(outcome).unwrap();
        }
    });

    let cancel = || fixture.send("POST", "/v1/invocations/cancel?function=f", "", "").json();
    let first = cancel();
    assert_eq!((first["invocations"].as_array().unwrap().len(), &first["more"]), (1, &json!(true)));
    let handled = [3, 2, 1, 5, 4].map(|id| json!({ "id": InstanceId(id).to_string() }));
    assert_eq!(cancel(), json!({ "invocations": handled, "more": false, "unanswered": [] }));
}

#[test]
fn a_cancel_or_a_retry_that_the_engine_has_taken_and_not_answered_is_unknown() {
    let fixture = Fixture::new(|command| {
        if let Command::Status(_, reply) = command {
            let (function, error) = ("f".to_owned(), "failed".to_owned());
            reply.send(RootStatus::Parked { function, attempts: 1, error }).unwrap();
        }
    });

    for act in ["cancel", "cancel?force=true", "resume", "retry"] {
        let path = format!("/v1/invocations/{}/{act}", InstanceId(1));
        assert_eq!(fixture.send("POST", &path, "", "").code(), "unknown", "{act}");
    }
}

/// Invocation 1 ends when it is cancelled, 2 goes on for a while, 3 had ended before, and others are unknown.
fn cancel_outcome(id: InstanceId) -> Cancelled {
    match id.0 {
        1 => {
            let (sender, end) = tokio::sync::oneshot::channel();
            sender.send(ended(Ended::Cancelled)).unwrap();
            Cancelled::Asked(Some(end))
        }
        2 => Cancelled::Asked(None),
        3 => {
            let (ended, cursor) = (Ended::Returned(b"7".to_vec().into()), SeqNum(5));
            Cancelled::Ended(RootStatus::Ended { ended, cursor })
        }
        _ => Cancelled::Unknown,
    }
}

#[test]
fn a_client_whose_call_is_retried_gets_its_id_and_the_error() {
    let retry = Retry {
        function: Some("f".into()),
        attempts: 11,
        error: "the provider is away".into(),
        next_in_ms: Some(2_500),
        ends_in_ms: Some(3_590_000),
    };
    let (fixture, invocations) = answer_invocations(move |_| Invoked::Retrying(retry.clone()));
    let answer = fixture.send("POST", INVOKE, "", "");
    let id = invocations.recv().unwrap().id.to_string();
    assert_eq!(answer.status, 202);
    assert!(answer.head.contains(&format!("location: /v1/invocations/{id}")), "{}", answer.head);

    let document = answer.json();
    assert_eq!(document["status"], "running");
    assert_eq!(document["id"], id);
    assert_eq!(document["trouble"], "the provider is away");
    assert_eq!(document["next_in_ms"], 2500);
}

const CLUSTER: u128 = 0xc1;

fn listed(id: u128, age_ms: u64, engine: u32) -> ListedRoot {
    ListedRoot {
        id: InstanceId(id).to_string(),
        state: State::Parked,
        function: Some("f".into()),
        age_ms,
        attempts: 3,
        error: Some("a bug".into()),
        next_in_ms: None,
        ends_in_ms: None,
        engine,
        ..ListedRoot::default()
    }
}

/// Engines 20 and 21. Engine 21 has the invocations 7 and 8, and the log has nothing of 8 yet. The log also
/// says that engine 22 has invocation 9, but that engine does not run.
struct TwoEngines {
    engines: [Fixture; 2],
    /// The commands that each engine got.
    commands: Arc<Mutex<Vec<(u32, String)>>>,
    _directory: tempfile::TempDir,
}

impl TwoEngines {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let meta: Arc<dyn MetaStore> = Arc::new(FileStore::open(directory.path()).unwrap());
        let commands: Arc<Mutex<Vec<(u32, String)>>> = Arc::default();
        let engines = [20, 21].map(|number| {
            let commands = Arc::clone(&commands);
            let peers = Peers::new(Arc::clone(&meta), CLUSTER, NodeId(number));
            let fixture = Fixture::with_peers(peers, move |command| {
                commands.lock().unwrap().push((number, format!("{command:?}")));
                answer_as(number, command);
            });
            fixture.publish(&*meta, number);
            fixture
        });
        Self { engines, commands, _directory: directory }
    }
}

/// Answers a command as the engine with this number does.
fn answer_as(engine: u32, command: Command) {
    match (engine, command) {
        (21, Command::Status(InstanceId(7 | 8), reply)) => {
            let (function, error) = ("f".into(), "a bug".into());
            reply.send(RootStatus::Parked { function, attempts: 3, error }).unwrap();
        }
        (20, Command::Status(InstanceId(7), reply)) => {
            reply.send(RootStatus::Elsewhere { engine: NodeId(21), function: None }).unwrap();
        }
        (_, Command::Status(InstanceId(9), reply)) => {
            reply.send(RootStatus::Elsewhere { engine: NodeId(22), function: None }).unwrap();
        }
        (_, Command::Status(_, reply)) => reply.send(RootStatus::Unknown).unwrap(),
        (21, Command::Resume(.., reply)) => reply.send(Resumed::Yes).unwrap(),
        (21, Command::Cancel(InstanceId(7 | 8), reply)) => {
            reply.send(Cancelled::Asked(None)).unwrap();
        }
        (_, Command::Cancel(_, reply)) => reply.send(Cancelled::Unknown).unwrap(),
        (engine, Command::List(filter, reply)) => {
            let listed = match engine {
                20 => vec![listed(1, 50, 20), listed(2, 10, 20)],
                _ => vec![listed(7, 30, 21)],
            };
            let unfinished = [(20, 2), (21, 1), (22, 4)].into();
            let more = listed.len() > filter.limit;
            reply.send(Listing { listed, more, unfinished, ..Listing::default() }).unwrap();
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn every_engine_answers_for_the_one_that_has_an_invocation() {
    let cluster = TwoEngines::new();
    for engine in &cluster.engines {
        for id in ["7", "8"] {
            let path = format!("/v1/invocations/{id}");
            let shown = engine.send("GET", &path, "", "").json();
            assert_eq!((&shown["status"], &shown["engine"]), (&json!("parked"), &json!(21)));
            let post =
                |action: &str| engine.send("POST", &format!("{path}/{action}"), "", "").status;
            assert_eq!((post("resume?version=current"), post("cancel")), (202, 202));
        }
        assert_eq!(engine.send("GET", "/v1/invocations/6", "", "").status, 404);
        assert_eq!(engine.send("POST", "/v1/invocations/6/cancel", "", "").status, 404);

        let lost = engine.send("GET", "/v1/invocations/9", "", "").json();
        assert_eq!(lost["status"], "running");
        assert!(lost["trouble"].as_str().unwrap().contains("engine 22"), "{lost}");

        let resumed = engine.send("POST", "/v1/invocations/9/resume", "", "");
        assert_eq!(resumed.status, 503);
        assert!(resumed.body.contains("engine 22"), "{}", resumed.body);
    }

    let mut resumed = 0;
    for (engine, command) in &*cluster.commands.lock().unwrap() {
        if command.starts_with("Resume") {
            assert!(*engine == 21 && command.contains("Current"), "engine {engine}: {command}");
            resumed += 1;
        }
    }
    assert_eq!(resumed, 4);
}

#[test]
fn a_list_is_the_same_from_every_engine_and_names_those_that_do_not_answer() {
    let TwoEngines { engines: [first, second], .. } = &TwoEngines::new();
    let list = |engine: &Fixture, query: &str| {
        engine.send("GET", &format!("/v1/invocations{query}"), "", "").json()
    };
    let all = list(first, "?state=parked&function=f");
    assert_eq!(all, list(second, "?state=parked&function=f"));

    let invocations = all["invocations"].as_array().unwrap();
    let ages: Vec<&Value> = invocations.iter().map(|invocation| &invocation["age_ms"]).collect();
    assert_eq!(ages, [50, 30, 10], "the oldest comes first");
    let unanswered = json!([{ "engine": 22, "why": "it does not run", "unfinished": 4 }]);
    assert_eq!(all["unanswered"], unanswered);
    assert_eq!(all["more"], false);

    let some = list(second, "?limit=2");
    assert_eq!((some["invocations"].as_array().unwrap().len(), &some["more"]), (2, &json!(true)));

    for (query, hint) in [
        ("?state=lost", "running, waiting, retrying"),
        ("?limit=0", "1 to 1000"),
        ("?limit=many", "limit"),
        ("?function=a.b.c", "b.c"),
    ] {
        let refused = first.send("GET", &format!("/v1/invocations{query}"), "", "");
        assert!(refused.status == 400 && refused.body.contains(hint), "{}", refused.body);
    }
}

#[test]
fn an_engine_lists_its_own_invocations_for_its_peers_and_nothing_for_other_clusters() {
    let TwoEngines { engines: [first, _second], .. } = &TwoEngines::new();
    let header = "halfmoon-cluster: 00000000000000000000000000000077\r\n";
    let answer = first.send("GET", "/v1/invocations", header, "");
    assert_eq!((answer.status, answer.code().as_str()), (503, "unavailable"));

    let header = format!("halfmoon-cluster: {CLUSTER:032x}\r\n");
    let answer = first.send("GET", "/v1/invocations", &header, "").json();
    assert_eq!(answer["invocations"].as_array().unwrap().len(), 2);
}
