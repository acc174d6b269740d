//! Draws the operations of programs from a seed.

use std::ops::Range;

use halfmoon_programs::{Access, Action, KEYS, Object, Op, Stamp, Table};

use crate::chaos::plan::Random;

/// The most operations in a list.
const OPS_MAX: usize = 6;
/// The sizes at which a value takes another way: out of a worker's message, of a full record, of a put's
/// message, of a small frame, of any record, and of one entry of the state log. The last one is that of an
/// answer's message.
const SIZE_LIMITS: [usize; 7] =
    [1 << 10, 2 << 10, 8 << 10, 16 << 10, 32 << 10, 256 << 10, (512 << 10) - 256];
/// The most calls that are nested in each other.
const DEPTH_MAX: u32 = 2;

/// All objects of a client.
pub(super) fn objects() -> impl Iterator<Item = Object> {
    Table::ALL.into_iter().flat_map(|table| (0..KEYS).map(move |key| Object(table, key)))
}

/// The operations that do the same with all objects of a client.
pub(super) fn with_all_objects(action: Action) -> Vec<Op> {
    objects().map(|object| Op::Access((object, action))).collect()
}

/// The source of one client's programs.
pub(super) struct Dice(pub(super) Random);

impl Dice {
    /// Whether something happens that does so one time in `times`.
    pub(super) fn one_in(&mut self, times: u64) -> bool {
        self.0.below(times) == 0
    }

    /// Operations of any kind.
    pub(super) fn ops(&mut self) -> Vec<Op> {
        self.list(|dice| dice.op(0))
    }

    /// Puts a scan, a read of many objects and a wait among the other operations, each one time in two.
    pub(super) fn add_wait(&mut self, ops: &mut Vec<Op>) {
        // One wait in eight is long enough for the log to be trimmed meanwhile.
        let ms_max = if self.one_in(8) { 4000 } else { 400 };
        let ms = u16::try_from(self.0.below(ms_max)).unwrap_or(0);
        if self.one_in(2) {
            let scan = Op::Scan(self.object(0..KEYS).0);
            ops.insert(self.0.index(ops.len() + 1), scan);
        }
        if self.one_in(2) {
            let keys = [(); 3].map(|()| self.object(0..KEYS).1).to_vec();
            let read = Op::ReadMany(self.object(0..KEYS).0, keys);
            ops.insert(self.0.index(ops.len() + 1), read);
        }

        let wait = match self.0.below(14) {
            0 | 1 => Op::Sleep(ms),
            2 | 3 => Op::Promise(ms),
            4 => Op::Child(ms, self.list(|dice| dice.op(1))),
            5 => Op::Unjoined(ms),
            6 => Op::SpawnAt(ms),
            _ => return,
        };
        ops.insert(self.0.index(ops.len() + 1), wait);
    }

    /// Puts small changes of one object among the other operations, and often a long value before them.
    pub(super) fn add_changes(&mut self, ops: &mut Vec<Op>) {
        let book = Object(Table::Transactional, 0);
        for _ in 0..=self.0.index(3) {
            let change = |kind| match kind {
                0 => (book, Action::Scatter),
                1..8 => (book, Action::Amend),
                _ => (book, Action::Bump),
            };
            let body = (0..=self.0.index(2)).map(|_| change(self.0.below(16))).collect();
            ops.insert(self.0.index(ops.len() + 1), Op::Transaction(body));
        }
        if self.one_in(3) {
            let long = Stamp(self.stamp().0, (32 << 10) + self.0.index(40_000));
            ops.insert(0, Op::Access((book, Action::Write(long))));
        }
    }

    /// Puts an increment without a transaction among the other operations.
    pub(super) fn add_tally(&mut self, ops: &mut Vec<Op>, may_wait: bool) {
        let between = match self.0.below(6) {
            0 => vec![self.op(1)],
            1 | 2 if may_wait => vec![Op::Sleep(u16::try_from(self.0.below(400)).unwrap_or(0))],
            _ => Vec::new(),
        };
        let tally = Op::Tally(between);
        let has_callee = !may_wait && self.one_in(3);
        ops.insert(
            self.0.index(ops.len() + 1),
            if has_callee { Op::Call(vec![tally]) } else { tally },
        );
    }

    /// Operations that only read.
    pub(super) fn reads(&mut self) -> Vec<Op> {
        self.list(|dice| Op::Access((dice.object(0..KEYS), Action::Read)))
    }

    /// Every kind of operation, and a read and a write of every table, in one list for each kind.
    pub(super) fn everything(&mut self) -> Vec<Vec<Op>> {
        let bump = |table| (Object(table, 0), Action::Bump);
        let mut lists = Table::ALL.map(|table| vec![Op::Access(bump(table))]).to_vec();
        let large = Object(Table::WritesFree, 1);
        lists.extend([
            vec![Op::WriteDraft(large, Stamp(1, 100_000)), Op::Fence, Op::ReadLatest(large)],
            vec![Op::Transaction(vec![bump(Table::Transactional)]), Op::Spawn],
            vec![Op::Call(vec![Op::Now, Op::Retry]), Op::Parallel(vec![vec![bump(Table::Boki)]])],
            vec![Op::Random, Op::Uuid, Op::SideEffect, Op::NamedEffect],
        ]);
        lists
    }

    /// The padding of an input. Most inputs have none. Some are too long for a record.
    pub(super) fn padding(&mut self) -> String {
        " ".repeat(if self.one_in(20) { self.0.index(300_000) } else { 0 })
    }

    fn list<T>(&mut self, mut item: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..=self.0.index(OPS_MAX)).map(|_| item(self)).collect()
    }

    fn op(&mut self, depth: u32) -> Op {
        match self.0.below(120) {
            0..6 => Op::ReadLatest(self.object(0..KEYS)),
            6..12 => Op::WriteDraft(self.object(0..KEYS), self.stamp()),
            12..15 => Op::Fence,
            // Five of the longest values in records fit into one record, and six do not.
            15 => Op::Transaction(Vec::from_iter((0..KEYS).take(5 + self.0.index(2)).map(|key| {
                let len = (32 << 10) - Stamp::default().value().len();
                (Object(Table::Transactional, key), Action::Write(Stamp(self.stamp().0, len)))
            }))),
            16..25 => Op::Transaction(self.body()),
            25..33 if depth < DEPTH_MAX => Op::Call(self.list(|dice| dice.op(depth + 1))),
            33..37 => {
                let halves = [0..KEYS / 2, KEYS / 2..KEYS];
                let lists = halves.map(|keys| self.list(|dice| dice.access(keys.clone())));
                Op::Parallel(lists.to_vec())
            }
            37..41 => Op::Spawn,
            41..44 => Op::Now,
            44..47 => Op::Random,
            47..50 => Op::Uuid,
            50..53 => Op::SideEffect,
            53..56 => Op::Retry,
            // A crash also ends the other calls in the worker.
            56 => Op::Crash,
            57..60 => Op::NamedEffect,
            60 if self.one_in(2) => Op::RetryLater,
            61..63 => Op::Refused(self.body()),
            _ => Op::Access(self.access(0..KEYS)),
        }
    }

    /// What the body of a transaction does.
    fn body(&mut self) -> Vec<Access> {
        self.list(|dice| {
            let (Object(_, key), action) = dice.access(0..KEYS);
            (Object(Table::Transactional, key), action)
        })
    }

    fn access(&mut self, keys: Range<u8>) -> Access {
        let action = match self.0.below(10) {
            0..3 => Action::Read,
            3..6 => Action::Write(self.stamp()),
            6..8 => Action::Bump,
            _ => Action::Delete,
        };
        (self.object(keys), action)
    }

    fn object(&mut self, mut keys: Range<u8>) -> Object {
        let key = keys.nth(self.0.index(keys.len())).unwrap_or(0);
        Object(Table::ALL[self.0.index(Table::ALL.len())], key)
    }

    /// A value. Most are short. Some are too long for a record, and a few for a segment.
    fn stamp(&mut self) -> Stamp {
        let len = match self.0.below(100) {
            0 => self.0.index(2 << 20),
            1..10 => self.0.index(100_000),
            10..25 => {
                let limit = SIZE_LIMITS[self.0.index(SIZE_LIMITS.len())];
                limit - 1 + self.0.index(3) - Stamp::default().value().len()
            }
            25..35 => self.0.index(5000),
            _ => self.0.index(200),
        };
        Stamp(u32::try_from(self.0.below(1 << 32)).unwrap_or(0), len)
    }
}
