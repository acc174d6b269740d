//! A model of a database with snapshots. The tests run the real rules on it, in every order in which
//! transactions can begin and commit.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use std::rc::Rc;

use futures_util::FutureExt as _;
use futures_util::future::{join, join3};
use halfmoon_registry::Owner;
use halfmoon_wire::broken::assert_found;
use tokio::sync::oneshot;

use super::*;
use crate::stores::tests::{OWNER, put};

/// The database after a commit.
#[derive(Clone, Default)]
struct State {
    gates: BTreeMap<u8, Gate>,
    rows: BTreeMap<Vec<u8>, Row>,
    /// What this commit has changed.
    changed: BTreeSet<Name>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Name {
    Gate(u8),
    Row(Vec<u8>),
}

#[derive(Clone, Default)]
struct Model {
    history: Rc<RefCell<Vec<State>>>,
    /// The steps that may come next.
    waiting: Rc<RefCell<Vec<oneshot::Sender<()>>>>,
}

struct Open {
    model: Model,
    snapshot: usize,
    state: State,
}

impl Model {
    /// Waits until the test lets this step come next.
    async fn step(&self) {
        let (go, turn) = oneshot::channel();
        self.waiting.borrow_mut().push(go);
        turn.await.unwrap();
    }

    fn latest(&self) -> State {
        self.history.borrow().last().unwrap().clone()
    }

    async fn send(&self, action: Action) -> Tried<Answer> {
        write(self, &Request::new("t", OWNER, action)).await
    }

    /// Loses the last commit, unless that has made the table. All open transactions end.
    async fn fail_over(&self) {
        self.step().await;
        let mut history = self.history.borrow_mut();
        let earlier = history[(history.len() - 2).max(1)].clone();
        history.push(State { changed: ALL.map(Name::Gate).collect(), ..earlier });
    }
}

impl Documents for Model {
    const PART_ROWS: usize = 1;
    type Snapshot = usize;
    type Transaction = Open;

    async fn begin(&self) -> Tried<Open> {
        self.step().await;
        let state = State { changed: BTreeSet::new(), ..self.latest() };
        Ok(Open { model: self.clone(), snapshot: self.history.borrow().len() - 1, state })
    }

    async fn gate(&self, at: Option<usize>) -> Tried<Option<Gate>> {
        let state = at.map_or_else(|| self.latest(), |at| self.history.borrow()[at].clone());
        Ok(state.gates.get(&0).copied())
    }
}

impl Transaction for Open {
    async fn touch_gates(&mut self, numbers: Range<u8>) -> Tried<()> {
        self.state.changed.extend(numbers.map(Name::Gate));
        Ok(())
    }

    async fn gates(&mut self, numbers: Range<u8>) -> Tried<Vec<Gate>> {
        Ok(self.state.gates.range(numbers).map(|(_, gate)| *gate).collect())
    }

    async fn set_gates(&mut self, numbers: Range<u8>, gate: Gate) -> Tried<()> {
        self.state.gates.extend(numbers.clone().map(|number| (number, gate)));
        self.touch_gates(numbers).await
    }

    async fn put(&mut self, rows: &[Row]) -> Tried<()> {
        for row in rows {
            if self.state.rows.get(&row.key).is_none_or(|old| old.rank < row.rank) {
                self.state.rows.insert(row.key.clone(), row.clone());
                self.state.changed.insert(Name::Row(row.key.clone()));
            }
        }
        Ok(())
    }

    async fn prune(&mut self, below: Rank) -> Tried<bool> {
        let State { rows, changed, .. } = &mut self.state;
        let is_due = |row: &Row| row.value.is_none() && row.rank < below;
        changed
            .extend(rows.values().filter(|row| is_due(row)).map(|row| Name::Row(row.key.clone())));
        rows.retain(|_, row| !is_due(row));
        Ok(false)
    }

    async fn commit(self) -> Tried<()> {
        let Self { model, snapshot, state } = self;
        model.step().await;
        let conflicts = |later: &State| !later.changed.is_disjoint(&state.changed);
        if model.history.borrow()[snapshot + 1..].iter().any(conflicts) {
            return Err(Failure::Passing("a conflict".to_owned()));
        }

        let mut next = State { changed: state.changed.clone(), ..model.latest() };
        for name in state.changed {
            match name {
                Name::Gate(number) => next.gates.extend([(number, state.gates[&number])]),
                Name::Row(key) => {
                    next.rows.remove(&key);
                    next.rows.extend(state.rows.get(&key).map(|row| (key, row.clone())));
                }
            }
        }
        model.history.borrow_mut().push(next);
        Ok(())
    }
}

/// Runs a scenario on a new table, once for each order of its steps. It returns whether its put has
/// succeeded, which some orders must allow, and others prevent.
fn in_each_order(scenario: impl AsyncFn(&Model) -> bool) {
    let (mut orders, mut outcomes) = (vec![Vec::new()], BTreeSet::new());
    while let Some(mut order) = orders.pop() {
        let model = Model::default();
        model.history.borrow_mut().push(State::default());
        let mut run = Box::pin(async {
            model.send(Action::Create).await.unwrap();
            scenario(&model).await
        });

        for depth in 0.. {
            if let Some(outcome) = run.as_mut().now_or_never() {
                outcomes.insert(outcome);
                break;
            }
            let mut waiting = model.waiting.borrow_mut();
            if depth == order.len() {
                orders.extend((1..waiting.len()).map(|other| [&order[..], &[other]].concat()));
                order.push(0);
            }
            waiting.remove(order[depth]).send(()).unwrap();
        }
    }
    assert_eq!(outcomes.len(), 2);
}

/// A put at the position 5, with a part for each of these keys.
fn put_of(keys: &[u8], export: Option<u64>) -> Action {
    let row =
        |key: &u8| Row { key: vec![*key], rank: Rank::at(1, SeqNum(5)), value: Some("v".into()) };
    Action::Put { rows: keys.iter().map(row).collect(), as_of: SeqNum(5), export }
}

#[test]
fn no_row_arrives_after_a_transfer_or_a_prune_that_forbids_it() {
    let prune = Action::Prune { floor: SeqNum(9), below: Rank::at(1, SeqNum(9)) };
    for barrier in [Action::Transfer(Owner { cluster: 2, era: 1 }), prune] {
        for export in [None, Some(1)] {
            in_each_order(async |model| {
                model.send(put(b"a", 7, None)).await.unwrap();
                let barred = model.send(barrier.clone()).map(|it| it.map(|_| model.latest().rows));
                let (put, barred) = join(model.send(put_of(b"ab", export)), barred).await;
                assert!(barred.ok().is_none_or(|rows| rows == model.latest().rows));
                put.is_ok()
            });
        }
    }
}

#[test]
fn a_table_that_has_the_number_of_an_export_has_all_its_rows() {
    in_each_order(async |model| {
        // The earlier export was given up, and may still take effect.
        let [earlier, export] = [put_of(b"c", Some(1)), put_of(b"ab", Some(2))];
        let (_, put, ()) = join3(model.send(earlier), model.send(export), model.fail_over()).await;
        for State { gates, rows, .. } in &*model.history.borrow() {
            let has_number = gates.values().any(|gate| gate.header.exports == 2);
            assert!(!has_number || [b"a", b"b"].iter().all(|key| rows.contains_key(&key[..])));
        }
        put.is_ok()
    });
}

#[test]
fn a_stale_snapshot_is_neither_read_nor_taken_for_a_loss() {
    in_each_order(async |model| {
        let (put, ()) = join(model.send(put_of(b"ab", Some(1))), model.fail_over()).await;
        let get = Request { exports_min: 1, ..Request::new("t", OWNER, Action::Get(b"a".into())) };
        let (history, is_lost) =
            (model.history.borrow().clone(), model.latest().gates[&0].header.exports == 0);

        for (at, state) in history.iter().enumerate() {
            match header(model, &get, Some(at)).await {
                Ok(_) => assert_eq!(state.rows.len(), 2),
                Err(Failure::Final(error)) => assert!(is_lost && error == StoreError::GoneBack),
                Err(Failure::Passing(_)) => assert!(!is_lost),
            }
        }
        put.is_ok()
    });
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("GateOnlyRead", no_row_arrives_after_a_transfer_or_a_prune_that_forbids_it),
        ("ReceiptUnchecked", a_table_that_has_the_number_of_an_export_has_all_its_rows),
        ("StaleSnapshotRefuses", a_stale_snapshot_is_neither_read_nor_taken_for_a_loss),
    ]);
}
