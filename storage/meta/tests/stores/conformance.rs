//! Tests the contract of a metadata store with each implementation: a directory, and a real etcd where one is
//! installed.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;

use halfmoon_meta::{
    CasError, Durability, Entry, EtcdStore, Expected, FileStore, MetaError, MetaStore, Revision,
    VALUE_MAX_BYTES, cluster,
};
use halfmoon_wire::NodeId;

use crate::etcd::{Etcd, free_port};

/// Opens a store. Stores with the same name have the same contents.
type Open<'a> = &'a dyn Fn(&str) -> Arc<dyn MetaStore>;

/// Checks the contract. The names of the functions say what it demands.
fn check_contract(open: Open<'_>) {
    a_written_value_is_read_by_another_process(open);
    a_change_that_expects_another_revision_changes_nothing(open);
    a_key_that_is_created_again_has_a_new_revision(open);
    a_key_can_be_deleted_once(open);
    a_list_has_the_keys_with_the_prefix_in_ascending_order(open);
    values_may_have_any_bytes(open);
    bad_keys_and_large_values_are_refused(open);
    no_two_processes_take_the_same_epoch(open);
}

fn a_written_value_is_read_by_another_process(open: Open<'_>) {
    let revision = open("set").compare_and_set("a", Expected::Absent, b"one").unwrap();
    let other = open("set");
    assert_eq!(other.get("a").unwrap(), Some(Entry { value: b"one".to_vec(), revision }));
    assert_eq!(other.get("b").unwrap(), None);
}

fn a_change_that_expects_another_revision_changes_nothing(open: Open<'_>) {
    let store = open("expect");
    let first = store.compare_and_set("a", Expected::Absent, b"one").unwrap();
    let second = store.compare_and_set("a", Expected::At(first), b"two").unwrap();
    assert!(second > first);
    for expected in [Expected::Absent, Expected::At(first)] {
        let error = store.compare_and_set("a", expected, b"three").unwrap_err();
        let CasError::Conflict { current } = error else { panic!("{error}") };
        assert_eq!(current, Some(Entry { value: b"two".to_vec(), revision: second }));
    }
    let error = store.compare_and_set("b", Expected::At(first), b"x").unwrap_err();
    assert_matches!(error, CasError::Conflict { current: None }, "{error}");
    assert_eq!(store.get("a").unwrap().unwrap().value, b"two");
}

fn a_key_that_is_created_again_has_a_new_revision(open: Open<'_>) {
    let store = open("again");
    let first = store.compare_and_set("a", Expected::Absent, b"one").unwrap();
    store.delete("a", first).unwrap();
    assert_eq!(store.get("a").unwrap(), None);
    let again = store.compare_and_set("a", Expected::Absent, b"one").unwrap();
    assert_ne!(first, again);
    assert_matches!(store.delete("a", first), Err(CasError::Conflict { current: Some(_) }));
}

fn a_key_can_be_deleted_once(open: Open<'_>) {
    let store = open("delete");
    let revision = store.compare_and_set("a", Expected::Absent, b"one").unwrap();
    store.compare_and_set("ab", Expected::Absent, b"other").unwrap();
    store.delete("a", revision).unwrap();
    assert_matches!(store.delete("a", revision), Err(CasError::Conflict { current: None }));
    assert_eq!(store.get("ab").unwrap().unwrap().value, b"other");
}

fn a_list_has_the_keys_with_the_prefix_in_ascending_order(open: Open<'_>) {
    let store = open("list");
    for key in ["nodes/b", "nodes/a", "nodes0", "node", "cluster"] {
        store.compare_and_set(key, Expected::Absent, key.as_bytes()).unwrap();
    }
    let keys: Vec<String> = store.list("nodes/").unwrap().into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, ["nodes/a", "nodes/b"]);
    assert_eq!(store.list("").unwrap().len(), 5);
    assert_eq!(store.list("nothing/").unwrap(), []);
}

fn values_may_have_any_bytes(open: Open<'_>) {
    let store = open("bytes");
    let every_byte: Vec<u8> = (0..=255).collect();
    let longest = [7; VALUE_MAX_BYTES];
    for (key, value) in [("every", &every_byte[..]), ("empty", b""), ("longest", &longest)] {
        store.compare_and_set(key, Expected::Absent, value).unwrap();
        assert_eq!(store.get(key).unwrap().unwrap().value, value, "{key}");
    }
}

fn bad_keys_and_large_values_are_refused(open: Open<'_>) {
    let store = open("limits");
    for key in ["", "a b", "ä", "line\n", &"k".repeat(257)] {
        let error = store.compare_and_set(key, Expected::Absent, b"").unwrap_err();
        assert_matches!(error, CasError::Failed(MetaError::BadKey { .. }), "{key:?}");
        assert_matches!(store.get(key), Err(MetaError::BadKey { .. }), "{key:?}");
    }
    let large = vec![0; VALUE_MAX_BYTES + 1];
    let error = store.compare_and_set("a", Expected::Absent, &large).unwrap_err();
    assert_matches!(error, CasError::Failed(MetaError::ValueTooLarge { .. }), "{error}");
    assert_eq!(store.list("").unwrap(), []);
}

fn no_two_processes_take_the_same_epoch(open: Open<'_>) {
    let members = [NodeId(1), NodeId(2), NodeId(3)];
    cluster::create(&*open("several"), 7, Durability::Flush, &members).unwrap();
    let stores: Vec<_> = (0..3).map(|_| open("several")).collect();
    let mut threads = Vec::new();
    for store in stores {
        threads.push(std::thread::spawn(move || {
            let take_epoch = |_| cluster::next_epoch(&*store, NodeId(9)).unwrap().epoch().0;
            (0..10).map(take_epoch).collect::<Vec<u64>>()
        }));
    }

    let mut all = BTreeSet::new();
    for thread in threads {
        let epochs = thread.join().unwrap();
        assert!(epochs.is_sorted_by(|a, b| a < b), "{epochs:?}");
        all.extend(epochs);
    }
    assert_eq!(all, (1..=30).collect());
}

#[test]
fn a_directory_keeps_the_contract() {
    let directory = tempfile::tempdir().unwrap();
    check_contract(&|name| Arc::new(FileStore::open(directory.path().join(name)).unwrap()));
}

#[test]
fn etcd_keeps_the_contract() {
    let Some(etcd) = Etcd::start("etcd_keeps_the_contract") else { return };
    check_contract(&|name| etcd.open(name));
}

#[test]
fn the_outcome_of_a_change_is_unknown_if_etcd_hangs_after_the_request() {
    let name = "the_outcome_of_a_change_is_unknown_if_etcd_hangs_after_the_request";
    let Some(etcd) = Etcd::start(name) else { return };
    let store = etcd.open("stopped");
    let first = store.compare_and_set("a", Expected::Absent, b"one").unwrap();

    etcd.pause();
    // The kernel accepts the request. etcd reads it when it continues.
    let error = store.compare_and_set("a", Expected::At(first), b"two").unwrap_err();
    assert_matches!(error, CasError::Unknown { .. }, "{error}");

    etcd.resume();
    // etcd may still carry out the first change, even between this read and the next change.
    let mut found = store.get("a").unwrap().unwrap();
    if let Err(error) = store.compare_and_set("a", Expected::At(found.revision), b"three") {
        assert_eq!(found.value, b"one", "{error}");
        found = store.get("a").unwrap().unwrap();
        assert_eq!(found.value, b"two");
        store.compare_and_set("a", Expected::At(found.revision), b"three").unwrap();
    }
}

#[test]
fn if_one_member_of_etcd_is_gone_another_one_answers() {
    let Some(etcd) = Etcd::start("if_one_member_of_etcd_is_gone_another_one_answers") else {
        return;
    };
    // Nothing listens at the first endpoint.
    let address = format!("etcd://127.0.0.1:{},{}/gone", free_port(), etcd.address());
    let store = EtcdStore::new(&address).unwrap();
    let revision = store.compare_and_set("a", Expected::Absent, b"one").unwrap();
    assert_eq!(store.get("a").unwrap().unwrap().revision, revision);

    let down = store.members_down(std::time::Duration::from_mins(1));
    assert!(down.len() == 1 && address.contains(&format!("//{},", down[0])), "{down:?}");
}

#[test]
fn when_etcd_has_ended_reads_and_changes_fail() {
    let Some(mut etcd) = Etcd::start("when_etcd_has_ended_reads_and_changes_fail") else {
        return;
    };
    let store = etcd.open("dead");
    etcd.kill();
    assert_matches!(store.get("a"), Err(MetaError::Etcd { .. }));
    let error = store.compare_and_set("a", Expected::At(Revision(1)), b"x").unwrap_err();
    assert_matches!(error, CasError::Failed(MetaError::Etcd { .. }), "{error}");
}
