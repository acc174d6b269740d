//! Tests that a store with several parts behaves as one.

use std::assert_matches;
use std::collections::BTreeMap;
use std::time::Duration;

use halfmoon_fold::{BaseValue, key};
use halfmoon_wire::broken;
use halfmoon_wire::{NodeId, ObjectKey, SeqNum, ValueId};

use super::super::tests::Unheard;
use super::super::{AllPairs, LoggedWrites, Store, StoreSetup, clear, is_given_up};
use super::*;
use crate::{KeyValue as _, Pair, Put, PutRule, RoleConfig};

fn next_event(store: &Store) -> KeyValueEvent {
    store.events.recv_timeout(Duration::from_mins(1)).unwrap()
}

/// Gives 900 keys values of this byte. Returns the contents.
fn write_all(store: &mut Store, byte: u8) -> Vec<Pair> {
    let mut contents = BTreeMap::<Key, Arc<[u8]>>::new();
    for number in 0..300_u16 {
        let object = ObjectKey { table: "t", key: &number.to_be_bytes() };
        // The values of one object follow each other, in one part.
        let value = key::value(ObjectKey { key: b"", ..object }, ValueId(number.into()));
        for key in [key::base(object), key::cell(object), value] {
            contents.insert(key, vec![byte; usize::from(number) * 7].into());
        }
    }
    let put = |(key, value)| Put { rule: PutRule::Always, ..Put::new(key, value) };
    store.apply(contents.clone().into_iter().map(put).collect());
    assert_matches!(next_event(store), KeyValueEvent::Applied);
    contents.into_iter().collect()
}

fn read_pages(store: &mut Store, scan: fn(&mut Store, u64, Key), mut after: Key) -> Vec<Pair> {
    let mut all = Vec::new();
    loop {
        scan(store, 0, after);
        let KeyValueEvent::Page { page, .. } = next_event(store) else { panic!() };
        all.extend(page.items);
        if page.end {
            return all;
        }
        after = all.last().unwrap().0.clone();
    }
}

#[test]
fn pages_snapshots_and_lists_have_the_keys_of_all_parts_in_order() {
    for partition in [1, 3, 8].map(Partition::new) {
        let dir = tempfile::tempdir().unwrap();
        let config = RoleConfig::new(dir.path().to_owned(), NodeId(1), 1);
        let setup = StoreSetup::new(&config, partition, Arc::new(Unheard));
        let mut store = Store::open(dir.path(), &setup).unwrap();
        let contents = write_all(&mut store, 1);
        assert!(read_pages(&mut store, Store::scan, Key::default()) == contents);

        let parts = store.parts.as_ref().unwrap();
        assert!(parts.all.iter().all(|part| !part.cells.is_empty().unwrap()));
        for (first, max) in [(0, 0), (0, 1), (7, 100), (290, 10), (600, 256), (890, 50)] {
            let expected = contents[first..].iter().take(max).map(|(key, _)| key);
            assert!(parts.keys(&contents[first].0, b"w", max).unwrap().iter().eq(expected));
        }

        // The backup reads one page, gets some keys from another node, and comes back.
        store.keep_snapshot();
        next_event(&store);
        write_all(&mut store, 2);
        store.scan_snapshot(0, Key::default());
        next_event(&store);
        assert!(
            read_pages(&mut store, Store::scan_snapshot, contents[449].0.clone())
                == contents[450..]
        );

        store.persist(5);
        drop(store);
        let logged = LoggedWrites { puts: &[], trimmed: 5 };
        let mut pairs = AllPairs::open(dir.path(), partition, logged).unwrap();
        assert!(contents.iter().all(|(key, _)| *pairs.take().unwrap().unwrap().0 == **key));
    }
}

#[test]
fn a_store_has_durably_what_each_of_its_parts_has() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Parts::open(dir.path(), Partition::new(3), Caches::SMALL).unwrap();
    let synced = |entries, folded| Synced { entries, folded: SeqNum(folded) };
    for (part, own) in open().all.iter().zip([synced(9, 9), synced(4, 9), synced(9, 6)]) {
        part.persist(own).unwrap();
    }
    assert_eq!(open().synced(), synced(4, 6));

    broken::set(Some("FurthestPartCounts"));
    assert_ne!(open().synced(), synced(4, 6));
    broken::set(None);

    std::fs::remove_dir_all(directory(dir.path(), 2)).unwrap();
    assert_eq!(open().synced(), Synced::default());
}

#[test]
fn damage_in_one_part_gives_up_the_store_and_all_parts_are_cleared() {
    let dir = tempfile::tempdir().unwrap();
    let open = || Parts::open(dir.path(), Partition::new(2), Caches::SMALL).unwrap();
    let part = open().all.remove(1);
    part.persist(Synced { entries: 1, folded: SeqNum(1) }).unwrap();
    assert!(part.failed()(fjall::Error::Unrecoverable).is_state_lost() && is_given_up(dir.path()));

    drop(part);
    clear(dir.path()).unwrap();
    assert_eq!(open().all[1].synced, Synced::default());
}

#[test]
fn a_list_of_bases_tells_deleted_objects_from_empty_and_long_ones() {
    let dir = tempfile::tempdir().unwrap();
    let config = RoleConfig::new(dir.path().to_owned(), NodeId(1), 1);
    let setup = StoreSetup::new(&config, Partition::new(2), Arc::new(Unheard));
    let mut store = Store::open(dir.path(), &setup).unwrap();
    let key_of = |number: u8| key::base(ObjectKey { table: "t", key: &[number] });

    let document = vec![7; 30_000];
    let values = [
        BaseValue::Deleted,
        BaseValue::Inline(&[]),
        BaseValue::Inline(&document),
        BaseValue::Large(ValueId(1)),
    ];
    let put = |(number, value)| Put {
        rule: PutRule::Always,
        ..Put::new(key_of(number), Base { seq: SeqNum(1), value }.encode().into())
    };
    store.apply((0..).zip(values).map(put).collect());
    assert_matches!(next_event(&store), KeyValueEvent::Applied);

    let all = Selection::Bases { from: key_of(0), end: key_of(9) };
    let page = all.page(store.parts.as_ref().unwrap()).unwrap();
    assert!(page.items.iter().map(|(_, exists)| exists.len()).eq([0, 1, 1, 1]));
}
