//! The programs that are explored. The name of each says what it tests.
//!
//! In `case(name, functions, roots)`, each function is a list of operations. Roots and calls name a function
//! by its index in `functions`. For example, `rivals(0)` is a root with two attempts of function 0, and
//! `Call(2)` calls function 2.
//!
//! Objects are named by letters. Each is the key `k` of a table of its own:
//!
//! | objects | protocol of their tables |
//! |---|---|
//! | `A`, `B` | `halfmoon-read` |
//! | `X`, `Z` | `halfmoon-write` |
//! | `P`, `Q` | `boki` |
//! | `S`, `U` | `halfmoon-read`, used by transactions |
//! | `C` | changes from `halfmoon-read` to `halfmoon-write` |
//! | `E` | changes from `halfmoon-write` to `halfmoon-read` |

use super::program::Op::{
    Call, CallAndWrite, CallBoth, CallFirstOf, CallReadOnly, Delete, Detach, Fence, LimitedEffect,
    NextRound, Now, Random, Read, ReadMany, SideEffect, SpawnWithKey, Suspend, Transaction, Write,
};
use super::program::TransactionBody::{
    CopyTo, Increment, IncrementAmongMany, Mark, MarkUnread, Overwrite, ReadBoth, Scatter,
    TakeSeat, ThroughCallee, WriteRandom, WriteSkew,
};
use super::program::{Op, RootSpec, Scenario, WantedCheckpoints, root_id};
use super::stage::When;
use super::switching::Switcher::{
    self, Back, BeginAnew, Complete, CompleteAndEmpty, GiveUpAndEmpty,
};
use crate::batch::Batching::{self, Off, Writes, WritesAndReads};
use crate::{Mode, Order, Protocol, TableSpec};

pub(crate) const A: u8 = 0;
pub(crate) const B: u8 = 1;
pub(crate) const X: u8 = 2;
pub(crate) const Z: u8 = 3;
pub(crate) const P: u8 = 4;
pub(crate) const Q: u8 = 5;
pub(crate) const S: u8 = 6;
pub(crate) const U: u8 = 7;
pub(crate) const C: u8 = 8;
pub(crate) const E: u8 = 9;

/// The tables of all objects, by the objects' numbers.
fn tables(order: Order) -> Vec<TableSpec> {
    let table = |name: &str, protocol, transactional| TableSpec {
        name: name.to_owned(),
        protocol,
        order,
        transactional,
        checks_writes: false,
        has_feed: false,
        watched: false,
        is_external: false,
        prefers_space: false,
        switching: None,
    };
    vec![
        table("a", Protocol::HalfmoonRead, false),
        table("b", Protocol::Auto, false),
        table("x", Protocol::HalfmoonWrite, false),
        table("z", Protocol::HalfmoonWrite, false),
        table("p", Protocol::Boki, false),
        table("q", Protocol::Boki, false),
        table("s", Protocol::HalfmoonRead, true),
        table("u", Protocol::HalfmoonRead, true),
        table("c", Protocol::Auto, false),
        table("e", Protocol::HalfmoonWrite, false),
    ]
}

/// A root of this function, with an attempt for each entry of `attempts`. `keyed` says whether it has an
/// idempotency key.
pub(crate) fn root(function: u8, keyed: bool, attempts: &[When]) -> RootSpec {
    let attempts = attempts.to_vec();
    RootSpec { function, keyed, attempts, large_input: false, inputs: Vec::new() }
}

/// A root with a key, and two attempts at any cursors.
pub(super) fn rivals(function: u8) -> RootSpec {
    root(function, true, &[When::Lagging, When::Rival])
}

/// A root without a key, and one attempt at any cursor.
pub(super) fn lagging(function: u8) -> RootSpec {
    root(function, false, &[When::Lagging])
}

/// A root without a key, and one attempt at the tail.
pub(super) fn at_tail(function: u8) -> RootSpec {
    root(function, false, &[When::AtTail])
}

/// A program in which nothing but its roots runs. The methods of [`Scenario`] add more.
pub(crate) fn case(name: &'static str, functions: &[&[Op]], roots: &[RootSpec]) -> Scenario {
    let mut roots = roots.to_vec();
    for root in &mut roots {
        // If a root begins with a step or a write, its initial cursor makes no difference. So one cursor is
        // enough. A table that changes its protocol is an exception: there, the cursor decides how the root
        // uses the table.
        let first = functions[usize::from(root.function)].first();
        let is_step = match first {
            Some(Write(object, _) | Delete(object)) => *object < C,
            first => matches!(first, Some(Read(X | Z | P | Q))),
        };
        if is_step && root.attempts == [When::Lagging] {
            root.attempts = vec![When::AtOnce];
        }
    }

    Scenario {
        name,
        tables: tables(Order::Sequential),
        functions: functions.iter().map(|ops| ops.to_vec()).collect(),
        roots,
        mode: Mode::Halfmoon,
        large: false,
        has_books: false,
        old_attempts: 0,
        checks_writes: false,
        begins_unconfirmed: false,
        finish: false,
        relaxed: false,
        cancel: None,
        collects: false,
        keeps_deletions: false,
        has_reservations: false,
        uncontended: None,
        is_wide: false,
        on_engine: &[],
        checkpoints: WantedCheckpoints { count: 0, from: 0 },
        renews: false,
        is_slow: false,
        has_slow_replays: false,
        is_full: false,
        are_replies_lost: false,
        batching: &[],
        switched_object: C,
        switchers: Vec::new(),
        interruptions_max: None,
    }
}

impl Scenario {
    /// All values are too long for records.
    pub(crate) fn large(self) -> Self {
        Self { large: true, ..self }
    }

    /// The values of objects are books.
    pub(super) fn with_books(self) -> Self {
        Self { has_books: true, ..self }
    }

    /// The tables have [`Order::Relaxed`].
    pub(crate) fn relaxed(self) -> Self {
        Self { relaxed: true, tables: tables(Order::Relaxed), ..self }
    }

    /// Attempts append their Finish.
    pub(crate) fn with_finish(self) -> Self {
        Self { finish: true, ..self }
    }

    /// Garbage is collected at any time.
    pub(super) fn collected(self) -> Self {
        Self { collects: true, finish: true, ..self }
    }

    /// Garbage is collected. The first root wants this many checkpoints, from the operation with the index
    /// `from` on.
    pub(super) fn checkpoints(self, count: usize, from: u8) -> Self {
        Self { checkpoints: WantedCheckpoints { count, from }, ..self.collected() }
    }

    /// A checkpoint of the first root is replaced by a later one.
    fn renewed(self) -> Self {
        Self { renews: true, ..self }
    }

    /// So much time passes between two records that markers are due.
    fn slow(self) -> Self {
        Self { is_slow: true, ..self.collected() }
    }

    /// Garbage is collected, and anything may happen before each step that an attempt reads.
    fn with_slow_replays(self) -> Self {
        Self { has_slow_replays: true, ..self.collected() }
    }

    /// Attempts make batches: the first one of each root as the first entry says, and so on.
    pub(super) fn batched(self, batching: &'static [Batching]) -> Self {
        Self { batching, ..self }
    }

    /// No reply reaches its client.
    fn with_lost_replies(self) -> Self {
        Self { are_replies_lost: true, ..self }
    }

    /// The first attempt has too many answers for a checkpoint.
    fn full(self) -> Self {
        Self { is_full: true, ..self }
    }

    /// The table of `object` changes its protocol. `switchers` are the engines that do that.
    fn switched(self, object: u8, switchers: &[Switcher]) -> Self {
        Self { switched_object: object, switchers: switchers.to_vec(), ..self.collected() }
    }

    /// Garbage collection leaves tombstones and the bases of deleted objects.
    fn with_deletions_kept(self) -> Self {
        Self { keeps_deletions: true, ..self }
    }

    /// A strand that could go on is interrupted at most `times` times on a path. This is for programs with
    /// too many interleavings.
    pub(super) fn interrupted(self, times: u8) -> Self {
        Self { interruptions_max: Some(times), ..self }
    }

    /// Transactions wait for a reservation before they commit.
    fn with_reservations(self) -> Self {
        Self { has_reservations: true, ..self }
    }

    /// Calls and ends are logged, too, as in the system Boki.
    pub(crate) fn boki(self) -> Self {
        Self { mode: Mode::Boki, ..self }
    }

    /// A request to cancel this root comes at any time.
    fn cancelled(self, root: usize) -> Self {
        Self { cancel: Some(root), ..self }
    }
}

/// All programs.
pub(crate) fn all() -> Vec<Scenario> {
    let mut all =
        [reads(), writes(), mixed(), relaxed(), boki(), transactions(), reservations()].concat();
    all.extend([garbage(), checkpoints(), checkpoints_and_calls(), others()].concat());
    all.extend([batches(), batches_and_more(), many(), long_calls(), patches()].concat());
    all.extend(super::following::scenarios());
    all.extend(super::following::wide_scenarios());
    all.extend(super::checked::scenarios());
    all.extend(switching());
    all.extend(emptying());
    all
}

fn reads() -> Vec<Scenario> {
    let long: &[&[Op]] =
        &[&[Read(A), Write(B, 1), Read(B), Write(A, 2)], &[Write(A, 3), Read(B), Write(B, 4)]];
    let short: &[&[Op]] = &[&[Read(A), Write(B, 1), Read(B)], &[Write(A, 3), Read(B), Write(B, 4)]];
    let call: &[&[Op]] =
        &[&[Read(A), Call(2), Read(B)], &[Write(A, 3), Read(B)], &[Read(A), Write(B, 1)]];
    vec![
        case("read: rivals and another root", long, &[rivals(0), lagging(1)]).with_finish(),
        case(
            "read: takeover and another root",
            long,
            &[root(0, false, &[When::Lagging, When::Init(root_id(0))]), lagging(1)],
        ),
        case("read: large values", short, &[rivals(0), lagging(1)]).large(),
        case(
            "read: a key is used twice",
            &[&[Write(A, 1), Write(A, 2), Delete(A), Read(A)], &[Read(A), Read(A)]],
            &[rivals(0), lagging(1)],
        ),
        case("read: a call", call, &[rivals(0), lagging(1)]),
        case(
            "read: a call taken over",
            call,
            &[root(0, false, &[When::Lagging, When::Init(root_id(0))]), lagging(1)],
        ),
        case(
            "read: a call before any step",
            &[&[Call(2), Read(A), Write(B, 1)], &[Write(A, 3)], &[Read(A)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "read: a callee that has finished",
            &[&[Call(2), Read(A)], &[Write(A, 3), Read(B)], &[Read(A), Write(B, 1)]],
            &[rivals(0), lagging(1)],
        )
        .with_finish(),
        case(
            "read: nested calls",
            &[&[Call(2), Read(B)], &[Write(A, 3)], &[Read(A), Call(3)], &[Write(B, 1)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "read: parallel callees",
            &[&[CallBoth(2, 3), Read(A)], &[Read(A), Write(A, 5)], &[Write(A, 1)], &[Write(A, 2)]],
            &[root(0, false, &[When::Lagging, When::Init(root_id(0))]), lagging(1)],
        ),
    ]
}

fn writes() -> Vec<Scenario> {
    let two: &[&[Op]] =
        &[&[Write(Z, 1), Write(X, 2), Read(X)], &[Write(X, 3)], &[Read(X), Read(Z)]];
    let later: &[&[Op]] = &[&[Read(X), Write(X, 1), Write(X, 2)], &[Write(X, 3)]];
    let parallel: &[&[Op]] = &[
        &[CallBoth(2, 3), Write(X, 4), Read(X)],
        &[Read(X)],
        &[Write(X, 1), Write(X, 2)],
        &[Write(X, 3)],
    ];
    vec![
        case(
            "write: rivals and another root, one object twice",
            &[&[Write(X, 1), Write(X, 2), Read(X), Write(X, 5)], &[Read(X), Write(X, 3)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "write: large values",
            &[&[Read(X), Write(A, 1), Read(X)], &[Write(X, 3), Write(X, 4)]],
            &[rivals(0), lagging(1)],
        )
        .large(),
        case(
            "write: deletes",
            &[&[Write(X, 1), Delete(X), Read(X)], &[Read(X), Write(X, 3)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "write: a log-free read decides what is written",
            &[&[Read(A), Write(X, 1), Read(X)], &[Write(A, 3), Read(X)]],
            &[rivals(0), lagging(1)],
        ),
        case("write: two objects", two, &[lagging(0), lagging(1), lagging(2)]),
        case(
            "write: two objects and rivals",
            &[&[Write(Z, 1), Write(X, 2), Read(X)], &[Read(X), Read(Z), Write(X, 3)]],
            &[rivals(0), lagging(1)],
        ),
        case("write: a later root", later, &[at_tail(0), root(1, false, &[When::AtTailAfter(0)])]),
        case(
            "write: a later root on an engine that lags",
            later,
            &[lagging(0), root(1, false, &[When::After(0)])],
        ),
        case(
            "write: through a callee",
            &[&[Call(2), Write(X, 2), Read(X)], &[Read(X), Write(X, 7)], &[Write(X, 1)]],
            &[root(0, true, &[When::AtOnce, When::Init(root_id(0))]), lagging(1)],
        )
        .with_finish(),
        case(
            "write: through a callee that writes after its caller",
            &[&[Write(X, 1), Call(2), Read(X)], &[Read(X)], &[Write(X, 2)]],
            &[root(0, false, &[When::Lagging, When::Init(root_id(0))]), lagging(1)],
        ),
        case(
            "write: through a callee after a read",
            &[&[Read(A), Call(2), Read(X)], &[Write(A, 3), Read(X)], &[Write(X, 1)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "write: parallel callees",
            parallel,
            &[root(0, false, &[When::AtTail, When::Init(root_id(0))]), lagging(1)],
        ),
    ]
}

fn mixed() -> Vec<Scenario> {
    vec![
        case(
            "mixed: write, then log-free read",
            &[&[Write(X, 1), Read(A)], &[Write(A, 2), Read(X)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "mixed: parallel callees",
            &[&[CallBoth(2, 3), Read(A)], &[Write(A, 2), Read(X)], &[Write(X, 1)], &[Write(B, 4)]],
            &[at_tail(0), lagging(1)],
        ),
        case(
            "mixed: caller writes, callee reads",
            &[&[Write(X, 1), Call(2), Read(X)], &[Read(X), Write(A, 5)], &[Read(A), Write(X, 2)]],
            &[root(0, false, &[When::Lagging, When::Init(root_id(0))]), lagging(1)],
        ),
        case(
            "mixed: a read_only callee asks for Init",
            &[&[CallReadOnly(2), Write(A, 1)], &[Write(X, 5), Read(A)], &[Read(X)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "mixed: a read_only callee below another asks for Init",
            &[&[CallReadOnly(2)], &[Write(X, 5)], &[CallReadOnly(3)], &[Read(X)]],
            &[lagging(0), lagging(1)],
        ),
        case(
            "mixed: a log-free root under a key",
            &[&[Read(A), Read(B)], &[Write(A, 1), Write(B, 2)]],
            &[rivals(0), lagging(1)],
        ),
    ]
}

fn relaxed() -> Vec<Scenario> {
    let two: &[&[Op]] =
        &[&[Write(Z, 1), Write(X, 2), Read(X)], &[Write(X, 3)], &[Read(X), Read(Z)]];
    vec![
        case("relaxed: two objects", two, &[lagging(0), lagging(1), lagging(2)]).relaxed(),
        case(
            "relaxed: write, then log-free read",
            &[&[Write(X, 1), Read(A)], &[Write(A, 2), Read(X)]],
            &[rivals(0), lagging(1)],
        )
        .relaxed(),
        case(
            "relaxed: rivals, one object twice",
            &[&[Write(X, 1), Write(X, 2), Read(X), Write(X, 5)], &[Read(X), Write(X, 3)]],
            &[rivals(0), lagging(1)],
        )
        .relaxed(),
        case(
            "relaxed: through callees",
            &[&[Write(X, 1), Call(2), Read(X)], &[Read(X)], &[Write(X, 2)]],
            &[lagging(1), root(0, false, &[When::AtOnce, When::Init(root_id(1))])],
        )
        .relaxed(),
        case(
            "relaxed: parallel callees",
            &[
                &[CallBoth(2, 3), Write(X, 4), Read(X)],
                &[Read(X)],
                &[Write(X, 1), Write(X, 2)],
                &[Write(X, 3)],
            ],
            &[root(0, false, &[When::AtOnce, When::Init(root_id(0))]), lagging(1)],
        )
        .relaxed(),
        case(
            "relaxed: a fence by hand",
            &[&[Write(X, 1), Fence, Read(A)], &[Write(A, 2), Read(X)]],
            &[rivals(0), lagging(1)],
        )
        .relaxed(),
    ]
}

fn boki() -> Vec<Scenario> {
    // These roots wait for their Init, so all their runs are alike. Two attempts of one run are enough.
    let twice = root(0, true, &[When::AtOnce, When::AtOnce]);
    let taken_over = root(0, false, &[When::AtOnce, When::Init(root_id(0))]);
    let single: &[&[Op]] = &[&[Read(P), Write(P, 1), Read(P)], &[Write(P, 3), Read(P)]];
    let objects: &[&[Op]] = &[&[Write(P, 1), Write(Q, 2)], &[Read(Q), Read(P)]];
    let call: &[&[Op]] = &[&[Read(P), Call(1)], &[Write(P, 1)]];
    let kinds: &[&[Op]] = &[&[Write(P, 1), Write(X, 2), Read(A)], &[Write(A, 3), Read(P)]];
    vec![
        case("boki: rivals and another root", single, &[twice.clone(), lagging(1)]),
        case("boki: two objects", objects, &[twice.clone(), lagging(1)]),
        case("boki: start and finish", &[&[Write(P, 1)], &[Read(P)]], &[twice, lagging(1)]).boki(),
        case("boki: a call", call, std::slice::from_ref(&taken_over)).boki(),
        case("boki: tables of all kinds", kinds, &[taken_over, lagging(1)]),
    ]
}

fn transactions() -> Vec<Scenario> {
    let increment: &[Op] = &[Transaction(Increment(S))];
    let seat: &[Op] = &[Transaction(TakeSeat(S)), Read(S)];
    let skew: &[&[Op]] = &[&[Transaction(WriteSkew(S, U, S))], &[Transaction(WriteSkew(S, U, U))]];
    vec![
        case("transaction: increment", &[increment, increment], &[rivals(0), rivals(1)]),
        case(
            "transaction: increment twice",
            &[&[Transaction(Increment(S)), Transaction(Increment(S)), Read(S)], increment],
            &[rivals(0), lagging(1)],
        ),
        case(
            "transaction: take a seat",
            &[seat, seat, &[Write(S, 5)]],
            &[rivals(0), at_tail(1), at_tail(2)],
        ),
        case("transaction: write skew", skew, &[rivals(0), rivals(1)]),
        case(
            "transaction: read-only",
            &[&[Transaction(ReadBoth(S, U)), Read(A)], &[Write(S, 1), Write(U, 2)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "transaction: large values",
            &[&[Transaction(CopyTo(S, U)), Read(U)], &[Write(S, 1), Write(U, 2)]],
            &[rivals(0), lagging(1)],
        )
        .large(),
        case(
            "transaction: one without a record, then one with",
            &[
                &[Transaction(ReadBoth(S, U)), Transaction(Increment(S))],
                &[Write(S, 5), Write(U, 1)],
            ],
            &[rivals(0), lagging(1)],
        ),
        case(
            "transaction: read-only after a log-free write",
            &[&[Write(X, 1), Transaction(ReadBoth(S, U))], &[Write(S, 2), Read(X)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "transaction: through a callee",
            &[
                &[Transaction(ThroughCallee(S, 2)), Read(U)],
                &[Write(S, 7), Write(U, 8)],
                &[Read(S), Write(U, 1)],
            ],
            &[rivals(0), lagging(1)],
        ),
        case(
            "transaction: draws are made again",
            &[&[Transaction(WriteRandom(S)), Random, Write(U, 1)], &[Write(S, 5)]],
            &[rivals(0), lagging(1)],
        ),
    ]
}

/// In each program, one root stores a book, and the others begin after its end.
fn patches() -> Vec<Scenario> {
    let store: &[Op] = &[Write(S, 1)];
    let mark = |index| Transaction(Mark(S, index));
    let (first, after) = (root(0, false, &[When::AtOnce]), When::AtTailAfter(0));
    let (once, twice) = (|it| root(it, false, &[after]), |it| root(it, true, &[after, after]));
    let roots = &[first.clone(), twice(1), once(2)];
    let scattered = |name| {
        case(
            name,
            &[&[Transaction(Scatter(S))], &[Transaction(Increment(S)), Read(S)]],
            &[root(0, true, &[When::AtOnce, When::AtOnce]), once(1)],
        )
    };
    let many_marks: Vec<_> =
        [Write(S, 1)].into_iter().chain((2..=9).rev().map(mark)).chain([Read(S)]).collect();
    let all = [
        case("patches: ranges", &[store, &[mark(9), Read(S)], &[mark(8)]], roots),
        case(
            "patches: a range and a difference",
            &[store, &[Transaction(Increment(S))], &[mark(8)]],
            roots,
        ),
        case(
            "patches: a write without a read",
            &[store, &[Transaction(Overwrite(S, 2))], &[Write(S, 5)]],
            roots,
        ),
        scattered("patches: attempts store different bytes"),
        Scenario {
            old_attempts: 2,
            ..scattered("patches: different bytes from before the upgrade")
        },
        case(
            "patches: folded, and stored anew",
            &[store, &[mark(9), mark(8), Read(S)], &[mark(7), mark(6)]],
            &[first.clone(), once(1), once(2)],
        )
        .collected(),
        case(
            "patches: before a checkpoint",
            &[&[Write(S, 1), Write(A, 1), mark(9), mark(8), Write(A, 2), Read(S)]],
            &[root(0, true, &[When::AtOnce, When::Init(root_id(0))])],
        )
        .checkpoints(1, 4),
        case(
            "patches: an unread range before a checkpoint",
            &[&[Write(S, 1), Transaction(MarkUnread(S, 9)), Delete(S), Write(A, 2), Read(S)]],
            &[root(0, true, &[When::AtOnce, When::Init(root_id(0))])],
        )
        .checkpoints(1, 3),
        case(
            "patches: reads before a checkpoint",
            &[&[Write(S, 1), Read(S), mark(9), Read(S), Write(A, 2), Read(S)]],
            &[root(0, true, &[When::AtOnce, When::Init(root_id(0))])],
        )
        .checkpoints(1, 4),
        case(
            "patches: one stored patch after another",
            &[&many_marks],
            std::slice::from_ref(&first),
        ),
    ];
    all.map(Scenario::with_books).into()
}

fn reservations() -> Vec<Scenario> {
    let increment: &[Op] = &[Transaction(Increment(S))];
    let skew: &[&[Op]] = &[&[Transaction(WriteSkew(S, U, S))], &[Transaction(WriteSkew(S, U, U))]];
    let seat: &[&[Op]] =
        &[&[Transaction(WriteSkew(S, U, S)), Read(A)], &[Write(S, 1), Write(U, 2)]];
    vec![
        case("reservations: increment", &[increment, increment], &[rivals(0), rivals(1)])
            .with_reservations(),
        case("reservations: write skew", skew, &[rivals(0), rivals(1)]).with_reservations(),
        case("reservations: nothing to write", seat, &[rivals(0), lagging(1)]).with_reservations(),
        case(
            "reservations: large values",
            &[&[Transaction(CopyTo(S, U)), Read(U)], &[Write(S, 1), Write(U, 2)]],
            &[rivals(0), lagging(1)],
        )
        .large()
        .with_reservations(),
        case(
            "reservations: read-only after a log-free write",
            &[&[Write(X, 1), Transaction(ReadBoth(S, U))], &[Write(S, 2), Read(X)]],
            &[rivals(0), lagging(1)],
        )
        .with_reservations(),
        case(
            "reservations: through a callee",
            &[
                &[Transaction(ThroughCallee(S, 2)), Read(U)],
                &[Write(S, 7), Write(U, 8)],
                &[Read(S), Write(U, 1)],
            ],
            &[rivals(0), lagging(1)],
        )
        .with_reservations(),
    ]
}

fn garbage() -> Vec<Scenario> {
    vec![
        case(
            "garbage: a key is used again after its end",
            &[&[Write(A, 1), Read(A)], &[Write(A, 3)]],
            &[root(0, true, &[When::AtTail, When::AtTail]), lagging(1)],
        )
        .collected(),
        case(
            "garbage: reads",
            &[&[Read(A), Write(B, 1), Read(B), Write(A, 2)], &[Write(A, 3), Read(B), Write(B, 4)]],
            &[rivals(0), lagging(1)],
        )
        .collected(),
        case(
            "garbage: a read after the last step",
            &[&[Write(B, 1), Read(A)], &[Write(A, 3)]],
            &[root(0, true, &[When::AtOnce, When::Init(root_id(0))]), lagging(1)],
        )
        .collected(),
        case(
            "garbage: large values",
            &[&[Read(A), Write(B, 1), Read(B)], &[Write(A, 3), Write(B, 4)]],
            &[rivals(0), lagging(1)],
        )
        .large()
        .collected(),
        case(
            "garbage: a result that no client has got",
            &[&[Write(A, 1), Read(A)]],
            &[root(0, false, &[When::AtTail, When::Init(root_id(0))])],
        )
        .large()
        .collected()
        .with_lost_replies(),
        case(
            "garbage: a transaction stores a value before its commit",
            &[&[Transaction(ThroughCallee(S, 1)), Read(U)], &[Write(U, 1), Read(U)]],
            &[rivals(0)],
        )
        .large()
        .collected(),
        case(
            "garbage: deletes",
            &[&[Write(X, 1), Delete(X), Read(X)], &[Read(X)]],
            &[root(0, true, &[When::AtOnce, When::AtOnce]), lagging(1)],
        )
        .collected(),
    ]
}

fn checkpoints() -> Vec<Scenario> {
    let twice = || root(0, true, &[When::AtTail, When::AtTail]);
    let taken_over = || root(0, false, &[When::AtTail, When::Init(root_id(0))]);
    vec![
        case(
            "checkpoint: reads",
            &[&[Read(A), Write(B, 1), Read(A)], &[Write(A, 3)]],
            &[taken_over(), lagging(1)],
        )
        .checkpoints(1, 1),
        case(
            "checkpoint: no step follows",
            &[&[Write(B, 1), Read(A)], &[Write(A, 3)]],
            &[twice(), lagging(1)],
        )
        .checkpoints(1, 1),
        case(
            "checkpoint: log-free writes",
            &[&[Write(X, 1), Write(A, 2)], &[Read(X), Delete(X)]],
            &[taken_over(), lagging(1)],
        )
        .checkpoints(1, 1),
        case("checkpoint: times", &[&[Write(A, 1), Now, Write(A, 2), Now]], &[twice()])
            .checkpoints(1, 1),
        case(
            "checkpoint: a fence",
            &[&[Write(X, 1), Write(Z, 2)], &[Read(Z), Read(X)]],
            &[taken_over(), at_tail(1)],
        )
        .checkpoints(1, 1),
        case("checkpoint: cancelled", &[&[Write(A, 1), Write(B, 2)]], &[taken_over()])
            .checkpoints(1, 1)
            .cancelled(0),
        case(
            "checkpoint: after a transaction",
            &[&[Write(A, 1), Transaction(Increment(S)), Write(A, 2), Write(A, 3)]],
            &[taken_over()],
        )
        .checkpoints(1, 1)
        .full(),
        case("checkpoint: side effects", &[&[SideEffect, SideEffect]], &[taken_over()])
            .large()
            .checkpoints(1, 1),
        case(
            "checkpoint: transactions",
            &[&[Transaction(Increment(S)), Read(U)], &[Write(S, 5)]],
            &[taken_over(), lagging(1)],
        )
        .checkpoints(1, 0),
        case(
            "checkpoint: made anew",
            &[&[Write(B, 1), Read(A)], &[Write(A, 3)]],
            &[root(0, false, &[When::AtTail]), lagging(1)],
        )
        .checkpoints(1, 0)
        .renewed(),
        case(
            "checkpoint: made anew before a transaction",
            &[&[Transaction(TakeSeat(S)), Read(U)], &[Write(S, 5), Write(U, 1)]],
            &[root(0, false, &[When::AtTail]), lagging(1)],
        )
        .checkpoints(1, 0)
        .renewed(),
        case(
            "checkpoint: several",
            &[&[Read(A), Write(B, 1), Write(B, 2)], &[Write(A, 3)]],
            &[taken_over()],
        )
        .checkpoints(2, 1),
    ]
}

fn checkpoints_and_calls() -> Vec<Scenario> {
    let taken_over = || root(0, false, &[When::AtTail, When::Init(root_id(0))]);
    let call: &[&[Op]] = &[&[Write(B, 2), Call(1)], &[Read(B), Write(B, 3)]];
    vec![
        case(
            "checkpoint: calls",
            &[&[Call(1), Write(A, 1)], &[Read(B), Write(B, 2)]],
            &[taken_over()],
        )
        .checkpoints(1, 0)
        .full(),
        case(
            "checkpoint: beside a callee",
            &[&[CallAndWrite(1, A)], &[Read(B), Write(B, 2)]],
            &[taken_over()],
        )
        .checkpoints(1, 0),
        case("checkpoint: before a call", call, &[taken_over()]).slow(),
        case("checkpoint: a marker before a call", call, &[taken_over()]).slow().full(),
        case(
            "checkpoint: before a call, then before a step",
            &[&[Write(X, 1), Call(1), Write(Z, 2), Write(A, 3)], &[]],
            &[taken_over()],
        )
        .checkpoints(2, 3)
        .slow(),
        case("checkpoint: random numbers", &[&[Random, Write(A, 1), Random]], &[taken_over()])
            .checkpoints(1, 1),
        case("checkpoint: boki", &[&[Call(1), Write(P, 1)], &[]], &[taken_over()])
            .boki()
            .checkpoints(1, 0),
    ]
}

fn batches() -> Vec<Scenario> {
    let taken_over = || root(0, false, &[When::Lagging, When::Init(root_id(0))]);
    let long: &[&[Op]] = &[
        &[Read(S), Write(A, 1), Read(B), Write(B, 2), Read(S)],
        &[Write(S, 3), Read(A), Write(B, 4)],
    ];
    let ahead: &[Batching] = &[WritesAndReads];
    vec![
        case(
            "batch: each reads what the other writes",
            &[&[Write(A, 1), Read(B)], &[Write(B, 2), Read(A)]],
            &[lagging(0), lagging(1)],
        )
        .batched(ahead),
        case("batch: rivals", long, &[rivals(0), lagging(1)]).batched(ahead).with_finish(),
        case("batch: a rival without", long, &[rivals(0), lagging(1)])
            .batched(&[WritesAndReads, Off]),
        case("batch: a rival that does not read ahead", long, &[rivals(0), lagging(1)])
            .batched(&[WritesAndReads, Writes]),
        case("batch: taken over", long, &[taken_over(), lagging(1)]).batched(ahead).collected(),
        case(
            "batch: own writes",
            &[&[Write(A, 1), Write(B, 2), Read(A), Write(B, 3), Delete(B)], &[Read(B), Read(A)]],
            &[rivals(0), lagging(1)],
        )
        .batched(ahead),
        case(
            "batch: beside cells",
            &[&[Write(A, 1), Write(X, 2), Write(B, 3), Read(S)], &[Write(S, 4), Read(X), Read(A)]],
            &[taken_over(), lagging(1)],
        )
        .batched(ahead),
        case(
            "batch: in a callee, and before one",
            &[&[Write(A, 1), Call(2)], &[Write(S, 3), Read(B)], &[Read(A), Write(B, 2), Read(S)]],
            &[taken_over(), lagging(1)],
        )
        .batched(ahead),
    ]
}

/// Programs in which batches meet cancels, transactions, checkpoints and switches.
fn batches_and_more() -> Vec<Scenario> {
    let taken_over = || root(0, false, &[When::AtTail, When::Init(root_id(0))]);
    let all = [
        case(
            "batch: cancelled",
            &[&[Write(A, 1), Write(B, 2), Now, Write(S, 3), Read(U)], &[Read(B), Read(A)]],
            &[rivals(0), lagging(1)],
        )
        .cancelled(0),
        case(
            "batch: beside a transaction and a side effect",
            &[
                &[Write(S, 1), Read(U), SideEffect, Write(A, 2), Transaction(Increment(U))],
                &[Transaction(CopyTo(S, U))],
            ],
            &[taken_over(), at_tail(1)],
        ),
        case(
            "batch: before a checkpoint",
            &[&[Write(A, 1), Read(S), Write(B, 2), Now, Read(S), Write(A, 3)], &[Write(S, 4)]],
            &[taken_over(), lagging(1)],
        )
        .checkpoints(1, 5),
        case("batch: during a switch", &[&[Write(C, 1), Write(A, 2), Read(C)]], &[taken_over()])
            .switched(C, &[Complete]),
    ];
    all.map(|scenario| scenario.batched(&[WritesAndReads])).to_vec()
}

fn others() -> Vec<Scenario> {
    let mut two_inputs = case(
        "root: a key used with two inputs",
        &[&[Write(A, 1)], &[Read(A)]],
        &[rivals(0), lagging(1)],
    )
    .large();
    two_inputs.roots[0].inputs = vec![1, 2];
    vec![
        two_inputs,
        case("root: rivals with different seeds", &[&[Random, Write(A, 1), Random]], &[rivals(0)]),
        case(
            "side effect: rivals",
            &[&[Read(A), SideEffect, Write(A, 1)], &[Write(A, 2)]],
            &[rivals(0), lagging(1)],
        ),
        case("side effect: large result", &[&[SideEffect, SideEffect, Write(A, 1)]], &[rivals(0)])
            .large(),
        case(
            "first-of: whichever is first is first for all",
            &[&[CallFirstOf(2, 3), Write(A, 1)], &[Read(A)], &[Write(X, 1)], &[Write(Z, 2)]],
            &[root(0, false, &[When::AtTail, When::Init(root_id(0))]), at_tail(1)],
        ),
        case(
            "detached: a root of its own",
            &[&[Read(A), Detach(2)], &[Write(A, 3)], &[Read(A), Write(B, 1)]],
            &[rivals(0), lagging(1), root(2, false, &[When::Detached])],
        ),
        case(
            "cancel: rivals",
            &[&[Write(X, 1), Write(B, 2), Write(A, 3)], &[Read(X), Read(B)]],
            &[rivals(0), lagging(1)],
        )
        .cancelled(0),
        case(
            "cancel: before the Init that a callee needs",
            &[&[Call(2), Write(A, 3)], &[Read(B)], &[Write(B, 2), Write(X, 1)]],
            &[at_tail(0), at_tail(1)],
        )
        .cancelled(0),
        case(
            "cancel: with a callee",
            &[&[Call(2), Write(A, 3)], &[Read(B)], &[Write(B, 2), Write(X, 1)]],
            &[root(0, false, &[When::AtTail, When::Init(root_id(0))]), at_tail(1)],
        )
        .cancelled(0),
    ]
}

/// Side effects with limits, long journals, rounds, and spawns with keys.
fn long_calls() -> Vec<Scenario> {
    let taken_over = |keyed| root(0, keyed, &[When::AtTail, When::Init(root_id(0))]);
    let add: &[Op] = &[Read(X), Write(X, 1)];
    let after = |function, other| root(function, false, &[When::AtTailAfter(other)]);
    // A client asks for the second root, or an engine finds its Init in the log.
    let spawned = || root(1, true, &[When::Lagging, When::Init(root_id(1))]);
    vec![
        case("side effect: given up by a rival", &[&[LimitedEffect, Write(A, 1)]], &[rivals(0)]),
        case(
            "replay: the steps are trimmed meanwhile",
            &[&[SideEffect, SideEffect]],
            &[taken_over(true)],
        )
        .with_slow_replays(),
        case(
            "replay: the ends of calls in either order",
            &[&[CallFirstOf(1, 2)], &[Write(A, 1)], &[Write(B, 2)]],
            &[taken_over(false)],
        )
        .boki()
        .interrupted(0),
        case("long: pieces of rivals", &[&[Write(X, 1), Suspend(1)], add], &[taken_over(false)])
            .with_finish(),
        case("long: pieces are collected", &[&[Suspend(1)], &[Suspend(2)], add], &[at_tail(0)])
            .collected(),
        case("long: rounds of rivals", &[&[Write(X, 1), NextRound(1)], add], &[rivals(0)])
            .with_finish(),
        case("long: rounds are collected", &[&[Random, NextRound(1)], add], &[taken_over(true)])
            .collected()
            .interrupted(2),
        case(
            "key: a spawn beside a request",
            &[&[SpawnWithKey(1, 1)], add],
            &[at_tail(0), spawned()],
        ),
        case(
            "key: a spawn after the end",
            &[add, &[Write(A, 1)], &[SpawnWithKey(0, 0)]],
            &[taken_over(true), after(1, 0), after(2, 1)],
        )
        .collected()
        .interrupted(2),
        case(
            "key: spawns of rivals",
            &[&[SpawnWithKey(1, 1), Write(A, 1)], &[Write(B, 1)]],
            &[rivals(0), spawned()],
        )
        .interrupted(2),
    ]
}

/// Functions, the roots that run them, and the engines that change a table.
type Program<'a> = (&'a [&'a [Op]], &'a [RootSpec], &'a [Switcher]);

fn switching() -> Vec<Scenario> {
    let taken_over = || root(0, false, &[When::AtTail, When::Init(root_id(0))]);
    let mut all = Vec::new();
    for (object, names) in [
        (
            C,
            [
                "switching: to write",
                "switching: to write, taken over",
                "switching: to write, deleted",
                "switching: to write, begun anew",
                "switching: to write, through a callee",
                "switching: to write, after a checkpoint",
            ],
        ),
        (
            E,
            [
                "switching: to read",
                "switching: to read, taken over",
                "switching: to read, deleted",
                "switching: to read, begun anew",
                "switching: to read, through a callee",
                "switching: to read, after a checkpoint",
            ],
        ),
    ] {
        let write: &[Op] = &[Write(object, 1)];
        let programs: [Program<'_>; 6] = [
            (&[write, &[Read(object)]], &[lagging(0), lagging(1)], &[Complete]),
            // Without other records, no root could begin during the change.
            (&[write, &[Write(A, 1)]], &[taken_over(), at_tail(1)], &[Complete]),
            (
                &[&[Write(object, 1), Delete(object)], &[Read(object)]],
                &[at_tail(0), at_tail(1)],
                &[Complete],
            ),
            (&[write], &[at_tail(0)], &[Complete, BeginAnew]),
            (&[&[Call(1)], write, &[Write(A, 1)]], &[at_tail(0), at_tail(2)], &[Complete]),
            (&[&[Write(object, 1), Write(object, 2)]], &[taken_over()], &[Complete]),
        ];
        for (index, (name, (functions, roots, switchers))) in
            names.into_iter().zip(programs).enumerate()
        {
            let program = case(name, functions, roots).switched(object, switchers);
            let has_checkpoint = index == 5;
            all.push(if has_checkpoint { program.checkpoints(1, 1) } else { program });
        }
    }

    let later = |function, after| root(function, false, &[When::AtTailAfter(after)]);
    let writers: [&[Op]; 2] = [&[Write(E, 1)], &[Write(E, 2)]];
    all.push(
        case("switching: interrupted, begun anew", &writers, &[at_tail(0), later(1, 0)])
            .switched(E, &[Complete, BeginAnew])
            .interrupted(2),
    );

    // The first root lets the others begin during the change.
    let readers: [&[Op]; 4] = [&[Write(A, 1)], &[Write(C, 1)], &[Read(C)], &[Read(C)]];
    let roots = [at_tail(0), later(1, 0), later(2, 0), later(3, 2)];
    all.push(
        case("switching: interrupted, two readers", &readers, &roots)
            .switched(C, &[Complete])
            .interrupted(2),
    );
    all
}

/// Programs in which an engine empties the place that a table has left.
fn emptying() -> Vec<Scenario> {
    let mut all = Vec::new();
    for (object, [alone, written, given_up, back, back_kept, back_deleted]) in [
        (
            C,
            [
                "emptying: to write",
                "emptying: to write, written again",
                "emptying: to write, given up",
                "emptying: to write and back",
                "emptying: to write and back, deletions kept",
                "emptying: to write and back, deleted",
            ],
        ),
        (
            E,
            [
                "emptying: to read",
                "emptying: to read, written again",
                "emptying: to read, given up",
                "emptying: to read and back",
                "emptying: to read and back, deletions kept",
                "emptying: to read and back, deleted",
            ],
        ),
    ] {
        let (write, read): (&[Op], &[Op]) = (&[Write(object, 1)], &[Read(object)]);
        let roots = [at_tail(0), root(1, false, &[When::AtTailAfter(0)])];
        let program = |name, second: &[Op], switchers: &[Switcher]| {
            case(name, &[write, second], &roots).switched(object, switchers)
        };

        let there_and_back = [CompleteAndEmpty, Back];
        all.extend([
            program(alone, read, &[CompleteAndEmpty]),
            program(written, &[Write(object, 2)], &[CompleteAndEmpty]).interrupted(2),
            program(given_up, read, &[Complete, GiveUpAndEmpty]).interrupted(2),
            program(back, read, &there_and_back).interrupted(2),
            program(back_kept, read, &there_and_back).with_deletions_kept().interrupted(2),
            program(back_deleted, &[Delete(object)], &there_and_back).interrupted(2),
        ]);
    }
    all
}

/// Reads of many objects at once.
fn many() -> Vec<Scenario> {
    let taken_over = || root(0, false, &[When::AtTail, When::Init(root_id(0))]);
    vec![
        case(
            "many: cells",
            &[&[Write(X, 1), ReadMany(X), Write(X, 5)], &[Read(X), Write(X, 3)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "many: write, then log-free read",
            &[&[Write(X, 1), ReadMany(A)], &[Write(A, 2), ReadMany(X)]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "many: in a transaction",
            &[&[Transaction(IncrementAmongMany(S))], &[Transaction(Increment(S))]],
            &[rivals(0), lagging(1)],
        ),
        case(
            "many: after a batch",
            &[&[Write(A, 1), ReadMany(B), Write(A, 4)], &[Write(B, 2), Read(A)]],
            &[rivals(0), lagging(1)],
        )
        .batched(&[WritesAndReads, Off]),
        case("many: during a switch", &[&[Write(C, 1)], &[ReadMany(C)]], &[lagging(0), lagging(1)])
            .switched(C, &[Complete]),
        case(
            "many: before a checkpoint",
            &[&[ReadMany(A), Write(B, 1), ReadMany(A)], &[Write(A, 3)]],
            &[taken_over(), lagging(1)],
        )
        .checkpoints(1, 1),
    ]
}
