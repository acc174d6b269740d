//! The types against the answers of other releases.

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, from_value, json};

use crate::functions::{Deployment, Functions};
use crate::invocations::{Invocation, Invocations, Output, Progress, State};
use crate::status::Status;
use crate::tables::{Protocol, Tables};
use crate::{ErrorCode, Problem};

/// Parses a document as some type, and writes it again.
type Rewrite = fn(&Value) -> Value;

fn rewrite_as<T: Serialize + DeserializeOwned>(document: &Value) -> Value {
    json!(T::deserialize(document).unwrap_or_else(|error| panic!("{error}: {document}")))
}

/// The forms of an invocation. They are read and written by hand.
fn invocations() -> [Value; 9] {
    let ended = |key: &str, end: Value| {
        let state = "finished";
        json!({ "id": "7a", "status": state, "state": state, "cursor": 9, key: end })
    };
    [
        json!({ "id": "7a", "status": "accepted" }),
        json!({ "id": "7a", "status": "running" }),
        json!({
            "id": "7a", "status": "running", "state": "retrying", "function": "f", "attempts": 2,
            "here": true, "trouble": "away", "next_in_ms": 5, "ends_in_ms": 60,
        }),
        json!({
            "id": "7a", "status": "parked", "state": "parked", "function": "f", "attempts": 2,
            "engine": 21, "error": { "code": "parked", "message": "away", "hint": "resume it" },
        }),
        ended("result", json!({ "n": [1, 2.5] })),
        ended("result", Value::Null),
        ended("result_text", json!("hello")),
        ended("result_bytes", json!([255, 0])),
        ended("error", json!({ "code": "function_failed", "message": "sold out" })),
    ]
}

/// Answers as an engine writes them. Their lists have an entry with the defaults.
fn samples() -> Vec<(Rewrite, Value)> {
    let short: [(Rewrite, Value); _] = [
        (rewrite_as::<Problem>, json!({ "code": "forbidden", "hint": "ask" })),
        (rewrite_as::<Deployment>, json!({ "functions": [{}], "tables": [{}] })),
        (rewrite_as::<Functions>, json!({ "functions": [{}] })),
        (rewrite_as::<Invocations>, json!({ "invocations": [{}], "unanswered": [{}] })),
        (rewrite_as::<Tables>, json!({ "tables": [{ "switches": [{}], "load": {} }] })),
        (
            rewrite_as::<Status>,
            json!({
                "sequencers": [{}], "roots": [{}], "takeovers": [{}], "workers": [{}],
                "log": { "held_by": {} }, "transport": { "lanes": [{}] },
            }),
        ),
    ];
    let mut all = Vec::from(short.map(|(rewrite, short)| (rewrite, rewrite(&short))));
    all.extend(invocations().map(|it| (rewrite_as::<Invocation> as Rewrite, it)));
    all
}

/// The pointers to all objects in a document that have fixed keys.
fn objects(value: &Value, pointer: &str) -> Vec<String> {
    let mut found = Vec::new();
    if let Some(object) = value.as_object() {
        if !pointer.ends_with("/estimates") {
            found.push(pointer.to_owned());
        }
        for (key, value) in object.iter().filter(|(key, _)| *key != "result") {
            found.extend(objects(value, &format!("{pointer}/{key}")));
        }
    }
    for (index, value) in value.as_array().into_iter().flatten().enumerate() {
        found.extend(objects(value, &format!("{pointer}/{index}")));
    }
    found
}

#[test]
fn an_answer_is_written_as_it_was_read_and_a_key_of_a_later_release_is_skipped() {
    for (rewrite, answer) in samples() {
        assert_eq!(rewrite(&answer), answer);
        for pointer in objects(&answer, "") {
            let mut later = answer.clone();
            later.pointer_mut(&pointer).unwrap()["of_a_later_release"] = json!([{ "a": 1 }]);
            assert_eq!(rewrite(&later), answer, "{pointer}");
        }
    }
}

#[test]
fn an_answer_parses_whichever_key_it_lacks() {
    for (rewrite, answer) in samples() {
        for pointer in objects(&answer, "") {
            for key in answer.pointer(&pointer).unwrap().as_object().unwrap().keys() {
                let mut short = answer.clone();
                short.pointer_mut(&pointer).unwrap().as_object_mut().unwrap().remove(key);
                assert!(rewrite(&short).is_object(), "{answer}: {pointer}/{key}");
            }
        }
    }
}

#[test]
fn a_word_of_a_later_release_is_kept() {
    let list: Invocations = from_value(json!({ "invocations": [{ "state": "asleep" }] })).unwrap();
    assert_eq!(list.invocations[0].state, State::Other("asleep".to_owned()));

    let tables = json!({ "tables": [{ "protocol": "new", "estimates": { "new": { "us": 1 } } }] });
    let table = from_value::<Tables>(tables).unwrap().tables.remove(0);
    assert_eq!(table.protocol, Protocol::Other("new".to_owned()));
    assert!(table.estimates.unwrap().contains_key(&table.protocol));

    let asleep = json!({ "id": "7a", "status": "running", "state": "asleep" });
    let invocation: Invocation = from_value(asleep.clone()).unwrap();
    assert!(matches!(invocation.progress, Progress::Other { .. }), "{invocation:?}");
    assert_eq!(json!(invocation), asleep);
}

#[test]
fn a_short_answer_gets_its_state_from_its_status() {
    let progress = |document| from_value::<Invocation>(document).unwrap().progress;
    assert_eq!(progress(json!({ "status": "running" })), Progress::Unfinished);
    assert_eq!(
        progress(json!({ "status": "running", "function": null, "attempts": 1, "here": true })),
        Progress::Running { function: None, attempts: 1, here: true, trouble: None }
    );
    assert_eq!(
        progress(json!({ "status": "finished", "cursor": 4, "result": null })),
        Progress::Finished { cursor: 4, end: Ok(Output::Json(Value::Null)) }
    );

    let parked = progress(json!({ "status": "parked", "error": { "code": "parked" } }));
    assert!(matches!(parked, Progress::Parked { error, .. } if error.code == ErrorCode::Parked));
}
