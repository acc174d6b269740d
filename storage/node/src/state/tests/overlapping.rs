//! Lets reads of one cell overlap with each other and with its writes, in random orders.

use super::*;
use crate::state::entry::parse_cell;

/// A state store whose database does each step when the test says so. Cells are told apart by their cursors,
/// and 0 stands for no cell.
struct Model {
    fixture: Fixture,
    random: u64,
    /// The cell in the database.
    stored: u64,
    /// Whether the database has applied a batch, and has not said so yet.
    owes_event: bool,
    /// The reads that have found their cells, and have not said so yet.
    found: Vec<(u64, u64)>,
    /// The newest cell that was acknowledged to a writer, or sent to a reader.
    known: u64,
    last_token: u64,
    /// The writes without an answer, by their tokens.
    writes: BTreeMap<u64, u64>,
    /// The reads without an answer, by their tokens, each with the cell that was known when it was asked for.
    reads: BTreeMap<u64, u64>,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut fixture = Fixture::new();
        let (role, node, incarnation) = (Role::Engine, NodeId(2), Incarnation(1));
        fixture.lanes.add(request_id().lane, Hello { cluster: 1, role, node, incarnation });
        fixture.calls.borrow_mut().held_writes = Some(Vec::new());
        Self {
            fixture,
            random: seed,
            stored: 0,
            owes_event: false,
            found: Vec::new(),
            known: 0,
            last_token: 0,
            writes: BTreeMap::new(),
            reads: BTreeMap::new(),
        }
    }

    fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        usize::try_from(self.random >> 33).unwrap() % bound
    }

    fn next_id(&mut self) -> RequestId {
        self.last_token += 1;
        RequestId { token: self.last_token, ..request_id() }
    }

    /// Writes a cell. It may be older than the last few.
    fn write(&mut self) {
        let id = self.next_id();
        let cursor = id.token + self.below(8) as u64;
        self.writes.insert(id.token, cursor);
        let (rule, key, value) = (PutRule::IfNewer, key::cell(OBJECT), cell(cursor));
        let Fixture { state, lanes, .. } = &mut self.fixture;
        let entry = state.put(Put { rule, ..Put::new(key, value) });
        state.resume_after(entry, Pending { id, wanted: Wanted::Durable }, lanes);
    }

    fn read(&mut self) {
        let id = self.next_id();
        self.reads.insert(id.token, self.known);
        let content = StateRequest::GetRank { object: OBJECT };
        let Fixture { state, lanes, .. } = &mut self.fixture;
        state.request(&PeerRequest { id, epoch: Epoch(1), content }, lanes).unwrap();
    }

    /// Lets the database do one thing: apply a batch, look for a cell, or report one of these.
    fn step_database(&mut self) {
        let calls = self.fixture.calls.clone();
        let mut calls = calls.borrow_mut();
        match self.below(3) {
            0 if self.owes_event => {
                self.owes_event = false;
                calls.events.push_back(KeyValueEvent::Applied);
            }
            0 => {
                for put in calls.held_writes.replace(Vec::new()).unwrap() {
                    self.stored = self.stored.max(parse_cell(&put.value).unwrap().0.cursor.0);
                    self.owes_event = true;
                }
            }
            1 if !calls.reads.is_empty() => {
                let index = self.below(calls.reads.len());
                self.found.push((calls.reads.swap_remove(index), self.stored));
            }
            2 if !self.found.is_empty() => {
                let index = self.below(self.found.len());
                let (id, cursor) = self.found.swap_remove(index);
                let value = (cursor > 0).then(|| cell(cursor));
                calls.events.push_back(KeyValueEvent::Value { id, value });
            }
            _ => {}
        }
        drop(calls);
        self.fixture.state.handle_database_events(&mut self.fixture.lanes).unwrap();
    }

    fn check_answers(&mut self, seed: u64) {
        for bytes in self.fixture.lanes.take_messages(request_id().lane) {
            let Ok(Message::StateAnswer { token, reply }) = Message::parse(&bytes) else {
                panic!()
            };
            let cursor = if let StateReply::Rank(rank) = reply {
                let cursor = rank.map_or(0, |rank| rank.cursor.0);
                assert!(cursor >= self.reads.remove(&token).unwrap(), "seed {seed}");
                cursor
            } else {
                assert_eq!(reply, StateReply::Done);
                self.writes.remove(&token).unwrap()
            };
            self.known = self.known.max(cursor);
        }
    }
}

#[test]
pub(super) fn no_reader_gets_an_older_cell_than_was_known_when_it_asked() {
    for seed in 0..40 {
        let mut model = Model::new(seed);
        for _ in 0..1000 {
            match model.below(16) {
                0 => model.write(),
                1 | 2 => model.read(),
                3 => model.fixture.state.cache.remove(&key::cell(OBJECT)),
                4 | 5 => model.fixture.handle_events(),
                _ => model.step_database(),
            }
            model.check_answers(seed);
        }

        for _ in 0..1000 {
            model.fixture.handle_events();
            model.step_database();
            model.check_answers(seed);
        }
        assert!(model.reads.is_empty() && model.writes.is_empty(), "seed {seed}");
    }
}
