//! Tables that are restored, that come from an earlier release, and whose replica set grows into shards.

use halfmoon_roots::stores::contract::{Rank, Row};
use halfmoon_wire::{SeqNum, scan};
use mongodb::bson::{Bson, Document};

use super::servers::DATABASE;
use super::*;

const ROWS: &str = "halfmoon.rows.a/t";

fn export(number: u64, keys: &[u8], value: Option<&'static [u8]>) -> Action {
    let (rank, as_of) = (Rank::at(1, SeqNum(number)), SeqNum::MAX);
    let row = |key: &u8| Row { key: vec![*key], rank, value: value.map(Into::into) };
    Action::Put { rows: keys.iter().map(row).collect(), as_of, export: Some(number) }
}

fn documents(admin: &Admin, collection: &str) -> Vec<Bson> {
    let found = admin.run(DATABASE, &doc! { "find": collection });
    found.get_document("cursor").unwrap().get_array("firstBatch").unwrap().clone()
}

/// Looks at a table until it is tied, and has a checksum.
fn until_tied(asked: &Asked, admin: &Admin, table: &str) {
    let mut tied = format::one_gate(table, 0);
    tied.extend(doc! { "collection": { "$exists": true }, "weighings": { "$exists": true } });
    assert!(server::becomes_true(|| {
        let look = Request::new(table, OWNER, Action::Look);
        RUNTIME.block_on(asked.store.send(asked.address.as_bytes(), look)).ok();
        admin.count(format::GATES, &tied) == 1
    }));
}

/// Runs a whole round of upkeep in a new engine. Returns what a get then finds.
#[expect(clippy::unwrap_in_result, reason = "only the errors of the get are tested")]
fn after_upkeep(address: &str, key: &[u8]) -> Result<bool, StoreError> {
    let mongo = Arc::new(Mongo::new(address.as_bytes(), &Default::default()).unwrap());
    RUNTIME.block_on(async {
        mongo.table("a/t").await?.keep_up().expect("the engine is new").await.ok();
        let get = Request::new("a/t", OWNER, Action::Get(key.into()));
        Ok(mongo.carry_out(&get).await?.row.is_some())
    })
}

#[test]
fn a_table_is_refused_until_a_restore_has_brought_all_its_rows_back() {
    if !servers::are_installed() {
        return;
    }
    let mut set = Set::start("one", 1, "");
    let (admin, asked) = (set.primary().admin(), Asked::new(&set.address(), None));
    let run = |command: Document| drop(admin.run(DATABASE, &command));
    let lose_rows = async || {
        std::thread::scope(|scope| {
            scope.spawn(|| {
                until_tied(&Asked::new(&set.address(), None), &admin, "a/restored");
                admin.run(DATABASE, &doc! { "drop": "halfmoon.rows.a/restored" })
            });
        });
    };
    RUNTIME.block_on(conformance::restore(&asked.store, asked.address.as_bytes(), lose_rows));

    asked.until_done(&Action::Create);
    asked.until_done(&export(1, b"abcd", Some(b"v")));
    // This leaves the table as an earlier release has written it.
    let later = doc! { "collection": 1, "weight": 1, "weighed": 1, "weighings": 1 };
    for collection in [ROWS, format::GATES] {
        let update = doc! { "q": {}, "u": { "$unset": &later }, "multi": true };
        run(doc! { "update": collection, "updates": [update] });
    }
    run(doc! { "dropIndexes": ROWS, "index": format::KEYS_INDEX });
    assert_eq!(after_upkeep(&asked.address, b"a"), Ok(true));

    asked.until_done(&export(2, b"d", None));
    asked.until_done(&Action::Prune { floor: SeqNum(3), below: Rank::at(1, SeqNum(3)) });
    let earlier = documents(&admin, ROWS);
    asked.until_done(&export(3, b"bc", Some(b"w")));
    let dump = documents(&admin, ROWS);

    for (rows, found) in [(&dump[1..], None), (&earlier[..], None), (&dump[..], Some(true))] {
        run(doc! { "drop": ROWS });
        run(doc! { "insert": ROWS, "documents": rows, "writeConcern": { "w": "majority" } });
        assert_eq!(asked.ask(Action::Get(b"a".into())), Err(StoreError::GoneBack));
        assert_eq!(after_upkeep(&asked.address, b"a"), found.ok_or(StoreError::GoneBack));
    }

    // A restore that keeps the id of the collection still builds the indexes last.
    run(doc! { "dropIndexes": ROWS, "index": "*" });
    run(doc! { "delete": ROWS, "deletes": [{ "q": {}, "limit": 1 }] });
    assert_eq!(after_upkeep(&asked.address, b"a"), Err(StoreError::GoneBack));
}

#[test]
fn a_listing_loads_no_values() {
    if !servers::are_installed() {
        return;
    }
    let mut set = Set::start("one", 1, "");
    let (admin, asked) = (set.primary().admin(), Asked::new(&set.address(), None));
    asked.until_done(&Action::Create);
    until_tied(&asked, &admin, "a/t");
    asked.until_done(&export(1, b"ab", Some(b"v")));
    asked.until_done(&export(2, b"b", None));

    admin.run(DATABASE, &doc! { "profile": 2 });
    assert_eq!(asked.ask(Action::Keys(scan::range(&[], None))).unwrap().keys, [b"a"]);
    let listings = |examined| {
        let filter =
            doc! { "command.find": ROWS, "command.sort": { "_id": 1 }, "docsExamined": examined };
        admin.count("system.profile", &filter)
    };
    assert_eq!([listings(doc! { "$eq": 0 }), listings(doc! { "$gt": 0 })], [1, 0]);
}

#[test]
fn collections_that_are_not_sharded_become_so_and_each_read_checks_its_own_shard() {
    if !servers::are_installed() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let options = format!("--keyFile {}", servers::key_file(directory.path()).display());
    let sharded = Sharded::start([1, 1], 1, &options);
    let (admin, asked) = (&sharded.admin, Asked::new(&sharded.address(), None));

    // These collections are as a replica set of an earlier release leaves them.
    let header =
        halfmoon_roots::stores::contract::Header { owner: OWNER, floor: SeqNum::ZERO, exports: 1 };
    let gate = |number| {
        let mut gate = format::one_gate("a/t", number);
        gate.extend(format::fields(Gate { header, receipt: None }));
        gate
    };
    admin.run(
        DATABASE,
        &doc! { "insert": format::GATES, "documents": Vec::from_iter(gates::ALL.map(gate)) },
    );
    admin.run(DATABASE, &doc! { "create": ROWS });
    let is_sharded = doc! { "count": "collections", "query": {
        "_id": { "$regex": "^shop" }, "unsplittable": { "$ne": true },
    } };
    assert!(server::becomes_true(|| {
        asked.ask(Action::Look).ok();
        admin.run("config", &is_sharded).get("n").unwrap().to_string() == "2"
    }));

    let upper_half = doc! { "gate": 0_i64 };
    admin.run(
        "admin",
        &doc! { "moveRange": "shop.halfmoon.gates", "min": upper_half, "toShard": "b" },
    );
    sharded.move_range("a/t", b"b", "b");
    asked.until_done(&Action::Create);

    // The gates of the shard `b` go back.
    let is_on_b = doc! { "$expr": { "$gte": [{ "$toHashedIndexKey": "$gate" }, 0] } };
    let update = doc! { "q": is_on_b, "u": { "$set": { "exports": 0_i64 } }, "multi": true };
    admin.run(DATABASE, &commands::durable(doc! { "update": format::GATES, "updates": [update] }));
    let refusal = |action| {
        let request = Request { exports_min: 1, ..Request::new("a/t", OWNER, action) };
        let store = Patient(Databases(Arc::clone(&asked.store.0)));
        RUNTIME.block_on(store.send(asked.address.as_bytes(), request)).err()
    };
    assert!(server::becomes_true(
        || refusal(Action::Get(b"b".into())) == Some(StoreError::GoneBack)
    ));
    assert_eq!(refusal(Action::Look), Some(StoreError::GoneBack));
    assert_eq!(refusal(Action::Get(b"a".into())), None);
}
