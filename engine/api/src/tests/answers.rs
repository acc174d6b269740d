//! The types against the answers of other releases.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, from_value, json};

use crate::functions::{Deployment, Functions};
use crate::invocations::{Invocation, Invocations, Output, Progress, State};
use crate::status::{Health, Status};
use crate::tables::{Protocol, TableSet, Tables};
use crate::{ErrorAnswer, ErrorCode, path};

/// An answer that an engine has given.
#[derive(Deserialize)]
struct Saved {
    about: String,
    path: String,
    status: u16,
    answer: Value,
}

/// Answers with the keys of release 0.2.0.
fn saved() -> Vec<Saved> {
    let saved: Vec<Saved> = serde_json::from_str(include_str!("answers-0.2.0.json")).unwrap();
    assert!(!saved.is_empty());
    saved
}

impl Saved {
    /// Parses a document as the type of this answer, and writes it again.
    fn rewrite(&self, document: &Value) -> Value {
        fn as_type<T: Serialize + DeserializeOwned>(document: &Value) -> Value {
            json!(T::deserialize(document).unwrap_or_else(|error| panic!("{error}: {document}")))
        }

        match self.path.as_str() {
            _ if self.status >= 400 => as_type::<ErrorAnswer>(document),
            path::INVOKE
            | path::START
            | path::INVOCATION
            | path::RESUME
            | path::CANCEL
            | path::RETRY => as_type::<Invocation>(document),
            path::INVOCATIONS => as_type::<Invocations>(document),
            path::DEPLOY => as_type::<Deployment>(document),
            path::FUNCTIONS => as_type::<Functions>(document),
            path::TABLES => as_type::<Tables>(document),
            path::TABLE => as_type::<TableSet>(document),
            path::STATUS => as_type::<Status>(document),
            path::HEALTH => as_type::<Health>(document),
            other => panic!("no type for {other}"),
        }
    }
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
fn the_answers_of_0_2_0_parse_and_are_written_as_they_were() {
    for saved in saved() {
        assert_eq!(saved.rewrite(&saved.answer), saved.answer, "{}: {}", saved.path, saved.about);
        if saved.status >= 400 {
            let ErrorAnswer { error } = from_value(saved.answer).unwrap();
            assert!(!matches!(error.code, ErrorCode::Other(_)), "{error:?}");
            assert_eq!(error.code.status(), saved.status, "{error:?}");
        }
    }
}

#[test]
fn a_key_of_a_later_release_is_skipped_in_every_object() {
    for saved in saved() {
        for pointer in objects(&saved.answer, "") {
            let mut later = saved.answer.clone();
            later.pointer_mut(&pointer).unwrap()["of_a_later_release"] = json!([{ "a": 1 }]);
            assert_eq!(saved.rewrite(&later), saved.answer, "{}: {pointer}", saved.about);
        }
    }
}

#[test]
fn an_answer_parses_whichever_key_an_earlier_release_lacks() {
    for saved in saved() {
        // A body without the key `error` is not an engine's error.
        let pointers = objects(&saved.answer, "").into_iter();
        for pointer in pointers.filter(|pointer| saved.status < 400 || !pointer.is_empty()) {
            for key in saved.answer.pointer(&pointer).unwrap().as_object().unwrap().keys() {
                let mut earlier = saved.answer.clone();
                earlier.pointer_mut(&pointer).unwrap().as_object_mut().unwrap().remove(key);
                assert!(saved.rewrite(&earlier).is_object(), "{}: {pointer}/{key}", saved.about);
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
