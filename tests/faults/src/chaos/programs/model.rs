//! What a client's programs have to see: the result of running each of them once, one after the other.

use std::collections::BTreeMap;

use halfmoon_programs::{Access, Action, End, KEYS, Object, Op, Program, Stamp, Table};

/// The state of one client.
#[derive(Clone, Default)]
pub(super) struct Model {
    objects: BTreeMap<Object, Stamp>,
    /// How many transactions the client has committed.
    pub(super) transactions: u64,
    /// How often it has done [`Op::Tally`].
    pub(super) tallies: u64,
    /// The bytes of all values that the client has read.
    read_bytes: usize,
}

impl Model {
    /// Carries out operations. Returns what their reads find.
    pub(super) fn run(&mut self, ops: &[Op]) -> Vec<Option<Stamp>> {
        let mut values = Vec::new();
        for op in ops {
            values.extend(match op {
                Op::Access(access) => self.access(&[*access]),
                Op::ReadLatest(object) => self.access(&[(*object, Action::Read)]),
                Op::ReadMany(table, keys) => {
                    let reads = keys.iter().map(|key| (Object(*table, *key), Action::Read));
                    self.access(&reads.collect::<Vec<_>>())
                }
                Op::WriteDraft(object, stamp) => self.access(&[(*object, Action::Write(*stamp))]),
                Op::Transaction(accesses) => {
                    self.transactions += 1;
                    self.access(accesses)
                }
                Op::WideTransaction => {
                    self.transactions += 1;
                    continue;
                }
                Op::Tally(between) => {
                    self.tallies += 1;
                    self.run(between)
                }
                Op::Call(ops) => self.run(ops),
                Op::Child(_, ops) => {
                    let of_child = self.run(ops);
                    let read = |key| (Object(Table::Transactional, key), Action::Read);
                    self.access(&Vec::from_iter((0..KEYS).map(read)));
                    of_child
                }
                Op::Scan(table) => {
                    let objects = self
                        .objects
                        .keys()
                        .filter(|object| object.0 == *table && *table != Table::Unlogged);
                    objects.map(|object| Some(Stamp(object.1.into(), 0))).collect()
                }
                Op::Parallel(lists) => self.access(&lists.concat()),
                Op::Refused(_) | Op::Fence | Op::Spawn | Op::Now | Op::Retry | Op::Crash => {
                    continue;
                }
                Op::RetryLater
                | Op::Sleep(_)
                | Op::Promise(_)
                | Op::Unjoined(_)
                | Op::SpawnAt(_) => continue,
                Op::Random | Op::Uuid | Op::SideEffect | Op::NamedEffect => continue,
            });
        }
        values
    }

    fn access(&mut self, accesses: &[Access]) -> Vec<Option<Stamp>> {
        let mut values = Vec::new();
        for (object, action) in accesses.iter().copied() {
            let old = self.objects.get(&object).copied();
            if matches!(action, Action::Read | Action::Bump | Action::Amend | Action::Scatter) {
                self.read_bytes += old.map_or(0, |Stamp(_, len)| len);
                values.extend((object.0 != Table::Unlogged).then_some(old));
            }
            match action {
                Action::Read => None,
                Action::Write(stamp) => self.objects.insert(object, stamp),
                Action::Delete => self.objects.remove(&object),
                Action::Bump | Action::Amend | Action::Scatter => {
                    self.objects.insert(object, action.after(old))
                }
            };
        }
        values
    }
}

/// The states through which a client has gone. A backup has to have one of them.
pub(super) struct Ledger {
    /// The number of the last program that was begun.
    pub(super) number: u64,
    /// The number of the last program with effects that was answered.
    pub(super) answered: u64,
    /// The state after each program with effects that was begun, by the program's number.
    states: BTreeMap<u64, Model>,
}

impl Default for Ledger {
    fn default() -> Self {
        Self { number: 0, answered: 0, states: BTreeMap::from([(0, Model::default())]) }
    }
}

impl Ledger {
    /// Notes that a program begins. Returns what its reads have to find.
    pub(super) fn begin(&mut self, program: &Program) -> Vec<Option<Stamp>> {
        let mut state = self.states.values().next_back().cloned().unwrap_or_default();
        let values = state.run(&program.ops);
        self.number = program.number;
        if program.end != End::Look {
            self.states.insert(program.number, state);
        }
        values
    }

    /// How many bytes these operations would read, if they were the next program.
    pub(super) fn bytes_read_by(&self, ops: &[Op]) -> usize {
        let mut state = self.states.values().next_back().cloned().unwrap_or_default();
        state.read_bytes = 0;
        state.run(ops);
        state.read_bytes
    }

    /// The state after the program with this number.
    pub(super) fn state(&self, turn: u64) -> Option<Model> {
        self.states.get(&turn).cloned()
    }

    /// Forgets the states that no later backup may have.
    pub(super) fn forget_past(&mut self) {
        self.states = self.states.split_off(&self.answered);
    }
}
