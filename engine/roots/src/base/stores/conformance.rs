//! The tests that every [`Store`] has to pass.

use bytes::Bytes;
use futures_util::future::join_all;
use halfmoon_registry::Owner;
use halfmoon_wire::limits::{KEY_MAX_BYTES, VALUE_MAX_BYTES};
use halfmoon_wire::{InstanceId, SeqNum, WriteRank, scan};

use super::contract::{Action, Answer, Header, KEYS_MAX, Rank, Request, Row, Store, StoreError};

const FIRST: Owner = Owner { cluster: u128::MAX - 1, era: 1 };
const SECOND: Owner = Owner { cluster: 7, era: 2 };

/// One table of the store under test.
#[derive(Clone, Copy)]
struct Table<'a> {
    store: &'a dyn Store,
    address: &'a [u8],
    name: &'a str,
    owner: Owner,
}

/// Runs all tests on a database without tables.
///
/// # Panics
/// If the store breaks a rule.
pub async fn run(store: &dyn Store, address: &[u8]) {
    let table = async |name| {
        let table = Table { store, address, name, owner: FIRST };
        assert_eq!(table.send(Action::Look).await, Err(StoreError::Missing));
        let header = table.done(Action::Create).await.header;
        assert_eq!(header, Header { owner: FIRST, floor: SeqNum::ZERO, exports: 0 });
        table
    };

    a_row_keeps_the_write_with_the_highest_rank(table("a/ranks").await).await;
    any_bytes_are_keys_and_values(table("a/'; drop table halfmoon.rows; --").await).await;
    keys_are_listed_in_the_order_of_their_bytes(table("a/keys").await).await;
    no_deleted_value_comes_back_after_a_prune(table("a/prunes").await).await;
    only_the_owner_uses_a_table(table("b/ranks").await).await;
    a_table_with_too_few_exports_is_left_alone(table("a/exports").await).await;
    a_request_is_either_sent_or_withdrawn(table("a/tickets").await).await;
    each_of_many_gets_at_once_finds_its_own_row(table("a/gets").await).await;
}

/// Checks that a table is not used while its rows are being restored (E14). `lose_rows` leaves the table
/// `a/restored` as a restore does that has only brought the header back.
///
/// # Panics
/// If the store breaks a rule.
pub async fn restore(store: &dyn Store, address: &[u8], lose_rows: impl AsyncFnOnce()) {
    let table = Table { store, address, name: "a/restored", owner: FIRST };
    let export = |number| {
        let rows = vec![row(b"k", number, Some(b"v"))];
        Action::Put { rows, as_of: SeqNum(9), export: Some(number) }
    };
    table.done(Action::Create).await;
    table.done(export(1)).await;
    table.done(Action::Prune { floor: SeqNum(9), below: Rank::at(1, SeqNum(9)) }).await;

    lose_rows().await;
    let (get, keys) = (Action::Get(b"k".to_vec()), Action::Keys(scan::range(&[], None)));
    for action in [get.clone(), keys, export(2), Action::Create, Action::Look, get] {
        assert_eq!(table.send(action.clone()).await, Err(StoreError::GoneBack), "{action:?}");
    }

    let header = Table { owner: SECOND, ..table }.done(Action::Salvage).await.header;
    assert_eq!(header, Header { owner: FIRST, floor: SeqNum::ZERO, exports: 0 });
    assert_eq!(table.get(b"k").await, None);
}

/// Checks that prunes go on until no tombstone is left. `count` is more than one prune deletes.
///
/// # Panics
/// If the store breaks a rule.
pub async fn prune_many(store: &dyn Store, address: &[u8], count: u16) {
    let table = Table { store, address, name: "a/tombstones", owner: FIRST };
    table.done(Action::Create).await;
    let rows: Vec<Row> = (0..count).map(|n| row(&n.to_be_bytes(), 1, None)).collect();
    table.done(put(rows.clone(), 1)).await;

    let prune = Action::Prune { floor: SeqNum(2), below: Rank::at(1, SeqNum(2)) };
    assert!(table.done(prune.clone()).await.has_more);
    while table.done(prune.clone()).await.has_more {}
    let found = join_all(rows.iter().rev().step_by(7).map(|row| table.get(&row.key))).await;
    assert!(found.iter().all(Option::is_none), "a tombstone is left");
}

async fn each_of_many_gets_at_once_finds_its_own_row(table: Table<'_>) {
    let row_of = |n: u8| match n % 50 {
        0 => None,
        1 => Some(row(&[n], 1, None)),
        2 => Some(row(&[n], 1, Some(&vec![n; 100_000]))),
        _ => Some(row(&[n], n.into(), Some(&[n]))),
    };
    table.done(put((0..=255).filter_map(row_of).collect(), 1)).await;

    // A stranger asks for each key, too, and the owner asks twice.
    let stranger = Table { owner: SECOND, ..table };
    let get = async |(asker, n): (Table<'_>, u8)| {
        let found = asker.send(Action::Get(vec![n])).await.map(|answer| answer.row);
        let expected = if asker.owner == FIRST { Ok(row_of(n)) } else { Err(StoreError::Foreign) };
        assert!(found == expected, "the get of {n} has a wrong answer: {:?}", found.err());
    };
    join_all((0..=255).rev().flat_map(|n| [(table, n), (stranger, n), (table, n)]).map(get)).await;
}

async fn a_table_with_too_few_exports_is_left_alone(table: Table<'_>) {
    let send = async |action, exports_min| {
        let request = Request { exports_min, ..Request::new(table.name, table.owner, action) };
        table.store.send(table.address, request).await.map(|answer| answer.header)
    };
    let export = |rows, number| Action::Put { rows, as_of: SeqNum::MAX, export: Some(number) };
    let header = table.done(export(Vec::new(), 1)).await.header;

    for action in [
        Action::Look,
        Action::Get(b"k".to_vec()),
        Action::Keys(scan::range(&[], None)),
        export(vec![row(b"k", 1, Some(b"v"))], 3),
        Action::Prune { floor: SeqNum(9), below: Rank::at(1, SeqNum(9)) },
    ] {
        assert_eq!(send(action, 2).await, Err(StoreError::GoneBack));
    }
    assert_eq!(
        send(Action::Salvage, 0).await,
        Ok(header),
        "a table with all its rows stays as it is"
    );
    assert_eq!((send(Action::Look, 1).await, table.get(b"k").await), (Ok(header), None));
    for (number, highest) in [(7, 7), (7, 7), (4, 7), (8, 8)] {
        let header = send(export(Vec::new(), number), 1).await;
        assert_eq!(header.map(|header| header.exports), Ok(highest));
    }
}

async fn a_request_is_either_sent_or_withdrawn(table: Table<'_>) {
    let request = || Request::new(table.name, table.owner, put(vec![row(b"k", 1, Some(b"v"))], 1));
    let (withdrawn, sent) = (request(), request());
    assert!(withdrawn.ticket.withdraw());
    assert!(table.store.send(table.address, withdrawn).await.is_err());
    assert_eq!(table.get(b"k").await, None);

    assert!(table.store.send(table.address, sent.clone()).await.is_ok());
    assert!(!sent.ticket.withdraw());
}

async fn a_row_keeps_the_write_with_the_highest_rank(table: Table<'_>) {
    let ranks =
        [(5, 0, 9), (5, 1, 3), (5, 1, u128::MAX), (5, 256, 0), (256, 0, 0), (u64::MAX, 0, 0)];
    let rows = ranks.map(|(cursor, counter, instance)| {
        let write = WriteRank { cursor: SeqNum(cursor), counter, instance: InstanceId(instance) };
        let value = (counter != 256).then(|| format!("{write:?}").into());
        Row { key: b"k".to_vec(), rank: Rank { era: 1, write }, value }
    });

    assert_eq!(table.get(b"k").await, None);
    for (index, highest) in rows.iter().enumerate() {
        for row in rows[..=index].iter().rev() {
            table.done(put(vec![row.clone()], 5)).await;
            assert_eq!(table.get(b"k").await.as_ref(), Some(highest));
        }
    }

    let export = Action::Put { rows: Vec::new(), as_of: SeqNum(5), export: Some(1) };
    assert_eq!(table.done(export).await.header.exports, 1);
}

async fn any_bytes_are_keys_and_values(table: Table<'_>) {
    let long_key: Vec<u8> = (0..=255).cycle().take(KEY_MAX_BYTES).collect();
    let rows = vec![
        row(b"", 1, Some(b"")),
        row(&long_key, 1, Some(&[vec![0xff; VALUE_MAX_BYTES - 1], vec![7]].concat())),
        row(b"'\\\xff", 1, Some(b"{\"b\": 1.0,  \"a\": \"\\u0000\"}")),
    ];
    table.done(put(rows.clone(), 1)).await;
    let keys = table.done(Action::Keys(scan::range(b"", None))).await.keys;
    assert!(keys.iter().eq(rows.iter().map(|row| &row.key)));
    for row in rows {
        assert!(table.get(&row.key).await == Some(row), "a row has changed");
    }

    let short = row(&long_key, 2, Some(b"short"));
    table.done(put(vec![short.clone()], 2)).await;
    assert!(table.get(&long_key).await == Some(short), "a part of the long value is left");
}

async fn keys_are_listed_in_the_order_of_their_bytes(table: Table<'_>) {
    let keys: Vec<Vec<u8>> = (0..1500_u16).map(|n| (n * 40).to_be_bytes().to_vec()).collect();
    let mut rows: Vec<Row> = keys.iter().map(|key| row(key, 1, Some(b""))).collect();
    rows[1].value = None;
    table.done(put(rows, 1)).await;

    let first = table.done(Action::Keys(scan::range(b"", None))).await.keys;
    assert_eq!(first, [&keys[..1], &keys[2..=KEYS_MAX]].concat());
    let some = table.done(Action::Keys(keys[1400].clone()..keys[1403].clone())).await.keys;
    assert_eq!(some, keys[1400..1403]);
}

async fn no_deleted_value_comes_back_after_a_prune(table: Table<'_>) {
    let rows = vec![row(b"a", 1, Some(b"kept")), row(b"b", 9, None), row(b"c", 10, None)];
    table.done(put(rows.clone(), 1)).await;
    for floor in [10, 4].map(SeqNum) {
        let pruned = table.done(Action::Prune { floor, below: Rank::at(1, floor) }).await;
        assert_eq!(pruned.header.floor, SeqNum(10));
    }

    let late = put(vec![row(b"b", 8, Some(b"deleted"))], 9);
    assert_eq!(table.send(late).await, Err(StoreError::Late));
    table.done(put(vec![row(b"c", 9, Some(b"deleted"))], 10)).await;
    let found = [table.get(b"a").await, table.get(b"b").await, table.get(b"c").await];
    assert_eq!(found, [Some(rows[0].clone()), None, Some(rows[2].clone())]);
}

async fn only_the_owner_uses_a_table(first: Table<'_>) {
    let (old, floor) = (row(b"k", 900, Some(b"old")), SeqNum(800));
    first.done(put(vec![old.clone()], 900)).await;
    first.done(Action::Prune { floor, below: Rank::at(1, floor) }).await;

    let heir = Table { owner: Owner { era: 1, ..SECOND }, ..first };
    let second = Table { owner: SECOND, ..first };
    assert_eq!(heir.done(Action::Create).await.header.owner, FIRST);
    assert_eq!(first.done(Action::Transfer(heir.owner)).await.header.floor, floor);
    assert_eq!(heir.done(Action::Transfer(SECOND)).await.header.floor, SeqNum::ZERO);

    for former in [first, heir] {
        for action in [
            Action::Get(b"k".to_vec()),
            Action::Keys(scan::range(b"", None)),
            put(vec![row(b"k", 901, None)], 901),
            Action::Prune { floor, below: Rank::at(1, floor) },
            Action::Transfer(FIRST),
        ] {
            assert_eq!(former.send(action).await, Err(StoreError::Foreign));
        }
    }

    assert_eq!(second.get(b"k").await, Some(old));
    let new = Row { rank: Rank::at(2, SeqNum(3)), ..row(b"k", 0, Some(b"new")) };
    second.done(put(vec![new.clone()], 3)).await;
    assert_eq!(second.get(b"k").await, Some(new));
}

impl Table<'_> {
    async fn send(self, action: Action) -> Result<Answer, StoreError> {
        self.store.send(self.address, Request::new(self.name, self.owner, action)).await
    }

    async fn done(self, action: Action) -> Answer {
        self.send(action).await.expect("the store takes the request")
    }

    async fn get(self, key: &[u8]) -> Option<Row> {
        self.done(Action::Get(key.to_vec())).await.row
    }
}

fn row(key: &[u8], cursor: u64, value: Option<&[u8]>) -> Row {
    let (rank, value) = (Rank::at(1, SeqNum(cursor)), value.map(Bytes::copy_from_slice));
    Row { key: key.to_vec(), rank, value }
}

const fn put(rows: Vec<Row>, as_of: u64) -> Action {
    Action::Put { rows, as_of: SeqNum(as_of), export: None }
}
