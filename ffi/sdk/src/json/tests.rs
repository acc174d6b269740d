//! What is special about serde's types. `tests/releases.toml` has the cases for all languages.

mod identities;

use std::collections::{BTreeMap, HashMap, HashSet};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::parts::{Origins, Reads};
use super::stored::Remembered;
use super::{encode, encode_stored};
use crate::Uuid;

#[derive(Serialize, Deserialize)]
struct Policy {
    #[serde(alias = "settled")]
    paid: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<Value>,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "is")]
enum State {
    Open {
        #[serde(flatten)]
        policy: Policy,
    },
    Closed,
}

/// The reads and writes of an attempt.
struct Attempt(Remembered);

impl Attempt {
    fn read<T: DeserializeOwned>(&mut self, key: &str, stored: &str) -> T {
        self.read_without(&[], key, stored)
    }

    fn read_without<T: DeserializeOwned>(
        &mut self,
        removed: &'static [&str],
        key: &str,
        stored: &str,
    ) -> T {
        let reads = |json: &[u8]| serde_json::from_slice::<T>(json).is_ok();
        self.0.note("t", key.as_bytes(), stored.as_bytes(), Reads::Rust(reads, removed));
        serde_json::from_str(stored).unwrap()
    }

    /// What is written. `None`: the attempt fails.
    fn write(&mut self, key: &str, value: &impl Serialize, origins: &Origins) -> Option<String> {
        let json = self.0.write("t", key.as_bytes(), encode(value).unwrap(), || origins.clone());
        String::from_utf8(json.ok()?).ok()
    }

    /// Whether the attempt goes on.
    fn delete(&mut self, key: &str) -> bool {
        self.0.delete("t", key.as_bytes()).is_ok()
    }
}

/// What is written after this change.
fn rewritten<T: Serialize + DeserializeOwned>(stored: &str, change: fn(&mut T)) -> Option<String> {
    let mut attempt = Attempt(Remembered::NOTHING);
    let mut value = attempt.read("k", stored);
    change(&mut value);
    attempt.write("k", &value, &Origins::default())
}

#[test]
fn only_unknown_fields_are_kept_whatever_the_attributes_are() {
    let stored = r#" { "settled": 0, "note": {"a": 1}, "id": 1.10 } "#;
    let cleared = rewritten::<Policy>(stored, |it| *it = Policy { paid: 1, note: None });
    assert_eq!(cleared.unwrap(), r#"{"paid":1,"id":1.10}"#);

    let stored = r#"{"is":"Open","paid":0,"note":2,"id":1}"#;
    assert_eq!(rewritten::<State>(stored, |_| {}).unwrap(), stored);
    assert_eq!(rewritten(stored, |it| *it = State::Closed).unwrap(), r#"{"is":"Closed","id":1}"#);
    assert_eq!(rewritten(stored, |it| *it = json!({})).unwrap(), "{}");
}

#[test]
fn a_field_follows_its_element_or_the_write_is_refused() {
    type Lists = BTreeMap<char, Vec<Policy>>;
    let reverse = |it: &mut Lists| it.values_mut().for_each(|list| list.reverse());
    let stored = r#"{"a":[{"paid":1,"note":"x","id":1},{"paid":2,"note":"y"}]}"#;
    let reversed = r#"{"a":[{"paid":2,"note":"y"},{"paid":1,"note":"x","id":1}]}"#;
    assert_eq!(rewritten(stored, reverse).unwrap(), reversed);
    let moved = |it: &mut Lists| *it = [('b', it.remove(&'a').unwrap())].into();
    assert_eq!(rewritten(stored, moved), None);

    // One of these may as well have passed 1 on to the other.
    assert_eq!(rewritten(r#"{"a":[{"paid":1,"id":1},{"paid":2}]}"#, reverse), None);
    // If the fields are equal, it does not matter.
    assert!(rewritten(r#"{"a":[{"paid":1,"id":1},{"paid":2,"id":1}]}"#, reverse).is_some());
}

#[test]
fn other_objects_are_written_as_usual_unless_a_field_may_have_moved() {
    let (policy, none) = (|paid| Policy { paid, note: None }, &Origins::default());
    let begin = || {
        let mut attempt = Attempt(Remembered::NOTHING);
        attempt.read::<Policy>("a", r#"{"paid":5,"id":1}"#);
        attempt.read::<Policy>("b", r#"{"paid":7,"id":2}"#);
        attempt
    };

    let mut transfer = begin();
    assert_eq!(transfer.write("a", &policy(4), none).unwrap(), r#"{"paid":4,"id":1}"#);
    assert_eq!(transfer.write("b", &policy(8), none).unwrap(), r#"{"paid":8,"id":2}"#);
    assert_eq!(transfer.write("new", &policy(1), none).unwrap(), r#"{"paid":1}"#);
    assert!(!transfer.delete("a"), "the new object may be this one");

    let mut removal = begin();
    assert!(removal.delete("a") && removal.write("log", &json!({ "removed": 5 }), none).is_some());
    assert_eq!(removal.write("new", &policy(1), none), None);
    assert_eq!(begin().write("a", &policy(7), none), None);
}

#[test]
fn only_the_fields_at_the_paths_of_a_removal_are_dropped() {
    #[derive(Serialize, Deserialize)]
    struct Book {
        list: Vec<Policy>,
        map: BTreeMap<String, Policy>,
    }
    let book = |list, map, own| {
        format!(r#"{{"list":[{{"paid":1{list}}}],"map":{{"id":{{"paid":2{map}}}}}{own}}}"#)
    };
    let id = r#","id":0"#;
    let cases: [(&[&str], _); 6] = [
        (&["id"], book(id, id, "")),
        (&["list.id"], book("", id, id)),
        (&["map.*.id", "list.paid"], book(id, "", id)),
        (&["*.id"], book("", "", "")),
        (&["*"], book(id, id, id)),
        (&["i", "list", "map.id"], book(id, id, id)),
    ];
    for (removed, left) in cases {
        let mut attempt = Attempt(Remembered::NOTHING);
        let value: Book = attempt.read_without(removed, "k", &book(id, id, id));
        assert_eq!(attempt.write("k", &value, &Origins::default()).unwrap(), left, "{removed:?}");
    }
}

#[test]
fn an_attempt_may_read_any_amount_unless_it_has_unknown_fields() {
    let (note, none) = ("n".repeat(1 << 20), &Origins::default());
    for (more, is_written) in [("", true), (r#","id":1"#, false)] {
        let mut attempt = Attempt(Remembered::NOTHING);
        let first: Policy = attempt.read("first", &format!(r#"{{"paid":1{more}}}"#));
        for key in 0..33 {
            attempt.read::<Policy>(&key.to_string(), &format!(r#"{{"paid":1,"note":"{note}"}}"#));
        }
        assert_eq!(attempt.write("first", &first, none).is_some(), is_written);
    }
}

#[test]
fn an_ordinary_write_asks_no_type() {
    let mut attempt = Remembered::NOTHING;
    let mut read = |key: &[u8], stored: &[u8]| {
        attempt.note("t", key, stored, Reads::Rust(|_| panic!("a probe"), &[]));
    };
    read(b"a", br#"{"map":{"x":{"n":1}},"list":[{"n":1}]}"#);
    read(b"b", br#"{"list":[],"map":{}}"#);
    let grown = br#"{"map":{"w":{"n":1},"x":{"n":2}},"list":[{"n":2},{"n":3}]}"#;
    for (key, json) in [(b"c", &br#"{"other":1}"#[..]), (b"a", grown)] {
        assert_eq!(attempt.write("t", key, json.to_vec(), Origins::default).unwrap(), json);
    }
}

#[test]
fn a_long_map_takes_few_probes() {
    let stored = json!(
        (0..20_000).map(|key| (key, json!({ "paid": 0, "id": key }))).collect::<BTreeMap<_, _>>()
    );
    let kept =
        rewritten::<BTreeMap<u32, Policy>>(&stored.to_string(), |it| it.retain(|key, _| *key == 7));
    assert_eq!(kept.unwrap(), r#"{"7":{"paid":0,"id":7}}"#);
}

#[test]
fn json_gives_back_what_it_got_or_refuses_it() {
    let numbers: Vec<f64> = (1..1000).map(|number| f64::from(number) / 107.0).collect();
    let value = (numbers, u128::MAX, Uuid(7), Some(Some(0.1_f32)));
    assert_eq!(value, serde_json::from_slice(&encode_stored(&value).unwrap()).unwrap());

    let nested = |depth| (0..depth).fold(json!(0), |inner, _| json!([inner]));
    assert_eq!(
        serde_json::from_slice::<Value>(&encode(&nested(127)).unwrap()).unwrap(),
        nested(127)
    );
    let refused = [
        encode(&nested(128)),
        encode(&[Some(f32::INFINITY)]),
        encode(&HashMap::from([(1, Ok::<_, ()>(f64::NAN))])),
        encode_stored(&Some(None::<u8>)),
    ];
    for error in refused.map(Result::unwrap_err) {
        assert!(error.to_string().contains("can be read back"), "{error}");
    }
}

#[test]
fn only_collections_without_an_order_are_sorted() {
    let hashed =
        || (0..20).map(|key| (key, (0..20).collect::<HashSet<_>>())).collect::<HashMap<_, _>>();
    assert_eq!(encode(&hashed()).unwrap(), encode(&hashed()).unwrap());

    let policy = Policy { paid: 1, note: Some(json!(2)) };
    let ordered = (BTreeMap::from([(9, [2, 1]), (10, [0, 0])]), State::Open { policy });
    assert_eq!(encode(&ordered).unwrap(), serde_json::to_vec(&ordered).unwrap());
}
