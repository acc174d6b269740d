//! One list of small programs, which runs on a real engine and on the engine for tests. Both have to refuse
//! the same operations, with the same code and the same words, and to send side effects equally often.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use halfmoon::testing::{self, FakeEngine, FakeError};
use halfmoon::{
    App, Ctx, Error, Function, Limits, Prefer, Protocol, Queue, Refusal, Result, Table,
};
use halfmoon_channel::ErrorKind;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Command, Ended, Invoked, RootStatus};
use halfmoon_roots::secrets::Change;
use halfmoon_wire::Refused;
use halfmoon_wire::limits::{
    DEPTH_MAX, JOURNALS_MAX_BYTES, PIECE_BYTES, TXN_READS_MAX, TXN_WRITES_MAX, TXN_WRITES_MAX_BYTES,
};
use halfmoon_wire::payload::DELETION;
use halfmoon_wire::tally;
use halfmoon_wire::wait::child;
use tokio::sync::oneshot;

use super::{TestEngine, keyed};
use Coverage::{Case, Exception, InOtherWords};

/// How the list covers a refusal.
enum Coverage {
    /// The program with this name gets the refusal.
    Case(&'static str),
    /// The same, but engines explain the refusal in more words than the protocols have.
    InOtherWords(&'static str),
    /// No program gets the refusal from both engines, for this reason.
    Exception(&'static str),
}

/// No `match` on a [`Refusal`] compiles without a wildcard outside of its package. Here, the length of the
/// array stops the build if there is a new one.
const REFUSALS: [(Refusal, Coverage); Refusal::ALL.len()] = [
    (Refusal::UnknownTable, Case("read_unknown")),
    (Refusal::UnknownFunction, Case("call_unknown")),
    (Refusal::TooLong, Case("journal_too_long")),
    (Refusal::NotAllowed, Case("nest_too_deep")),
    (Refusal::NotTransactional, Case("update_plain")),
    (Refusal::Conflict, Case("write_changed")),
    (Refusal::TransactionTooLarge, Case("reads_too_many")),
    (Refusal::NoSuchCall, Case("join_twice")),
    (Refusal::CalleeParked, Exception("a callee that keeps failing fails its caller's attempt")),
    (Refusal::ArenaFull, Case("hold_too_much")),
    (Refusal::Cancelled, Case("cancelled")),
];

/// Makes a list of the arms of a `match` on [`Refused`], so the list has every variant.
macro_rules! each_refused {
    ($($variant:ident $({ $($field:ident: $value:expr),* })? => $coverage:expr,)*) => {
        [$(Refused::$variant { $($($field: $value),*)? }),*].map(|refused| match refused {
            $(Refused::$variant { .. } => (refused, $coverage),)*
        })
    };
}

fn refused_by_protocols() -> impl IntoIterator<Item = (Refused, Coverage)> {
    const NAMESPACE: &str = "the engine for tests cannot know the protocol of a namespace";
    each_refused! {
        ReadOnly => Case("read_only_write"),
        InTransaction => Case("spawn_in_transaction"),
        NotTransactional => InOtherWords("update_plain"),
        ParallelInTransaction => Case("parallel_in_transaction"),
        NoTransaction => Exception("no SDK ends a transaction that it has not begun"),
        TooManyReads => Case("reads_too_many"),
        TooManyWrites => Case("writes_too_many"),
        WritesTooLong => Case("writes_too_long"),
        TransactionTooLarge => Exception("the engine for tests has no calls of earlier releases"),
        LoggedTable => Exception(NAMESPACE),
        NameTooLong => Exception("an SDK refuses such a name before it sends it"),
        ValueTooLong => InOtherWords("read_many_too_long"),
        RangeBeyondLimit => Case("range_beyond_limit"),
        RangeBeyondEnd { offset: 2, len: 1 } => Case("range_beyond_end"),
        ReservedValue => Exception("`TestEngine` has no external tables; each engine has a test of its own"),
        NoSuchCall => Case("join_twice"),
        CallsOutstanding => Case("wait_beside_call"),
        CannotWait => Exception(NAMESPACE),
        KeyReused => Case("key_with_other_input"),
        Conflict => InOtherWords("write_changed"),
        KeyUnlogged => Exception(NAMESPACE),
    }
}

// Each program is a function with its declaration, and the beginning of the text that says how it ends. Most
// limits have a program on either side. These refusals have no program:
//
// - The engine for tests cannot know the reach of a token, or that a node cannot decrypt a secret.
// - An SDK refuses an input that is too long before it sends it.
// - To exceed `CALLS_MAX` or `CALLEES_MAX` takes too long.

type Program = (&'static str, Declare, Body, &'static str);
type Declare = fn(Function) -> Function;
type Body = fn(&mut Ctx) -> Result<()>;

const PLAIN: Declare = |function| function;
const READ_ONLY: Declare = Function::read_only;
const WAITS: Declare = Function::waits;
const ONCE: Declare = |function| function.max_attempts(1);
const WAITS_ONCE: Declare = |function| ONCE(function).waits();

const PASSES: &str = "passes";
const PARKED: &str = "parked: ";
const NO_TABLE: &str = "UnknownTable: table \"unknown\" was not declared";
const NO_FUNCTION: &str = "UnknownFunction: no function";
const NO_EFFECT: &str = "NotAllowed: a read_only function may not";
const IN_TRANSACTION: &str = "NotAllowed: this operation is not allowed inside a transaction";
const IN_OWN: &str = "parked: this operation is not allowed inside a transaction";
const NOT_TRANSACTIONAL: &str = "NotTransactional: table \"plain\" is not transactional";
const TOO_LARGE: &str = "TransactionTooLarge: a transaction may read";
const TOO_MANY: &str = "TransactionTooLarge: a transaction may write";
const TOO_MUCH: &str = "TransactionTooLarge: the writes of a transaction may take";
const OUTSTANDING: &str = "NotAllowed: calls are outstanding";
const CANCELLED: &str = "Cancelled: ";
const TOO_LONG_TO_WAIT: &str = "TooLong: the call cannot wait";

const TABLES: &[Program] = &[
    ("write", PLAIN, |ctx| ctx.write("plain", "k", "v"), PASSES),
    ("read_unknown", PLAIN, |ctx| ctx.read("unknown", "k").map(drop), NO_TABLE),
    ("read_many_unknown", PLAIN, |ctx| ctx.read_many("unknown", &["k"]).map(drop), NO_TABLE),
    ("write_unknown", PLAIN, |ctx| ctx.write("unknown", "k", "v"), NO_TABLE),
    ("scan_unknown", PLAIN, |ctx| ctx.scan("unknown", b"", None).map(drop), NO_TABLE),
    ("write_children", PLAIN, |ctx| ctx.write(child::TABLE, "k", "v"), "UnknownTable: "),
    ("long_text", PLAIN, |ctx| ctx.read(&"\u{1}".repeat(256), "k").map(drop), "UnknownTable: "),
    ("deletion_in_plain", PLAIN, |ctx| ctx.write("plain", "other", DELETION), PASSES),
    ("read_many_too_long", PLAIN, read_too_much_at_once, "TooLong: "),
    ("hold_too_much", PLAIN, hold_too_much, "ArenaFull: "),
    (
        "secret_not_set",
        ONCE,
        |ctx| ctx.secret("unset").map(drop),
        "parked: the secret unset is not set",
    ),
];

const READ_ONLY_FUNCTIONS: &[Program] = &[
    ("read_only_read", READ_ONLY, |ctx| ctx.read_latest("plain", "k").map(drop), PASSES),
    ("read_only_transaction", READ_ONLY, |ctx| reads(ctx, 1), PASSES),
    ("read_only_write", READ_ONLY, |ctx| ctx.write("plain", "k", "v"), NO_EFFECT),
    ("read_only_delete", READ_ONLY, |ctx| ctx.delete("plain", "k"), NO_EFFECT),
    ("read_only_unknown", READ_ONLY, |ctx| ctx.write("unknown", "k", "v"), NO_TABLE),
    ("read_only_update", READ_ONLY, |ctx| update(ctx, "accounts"), NO_EFFECT),
    ("read_only_effect", READ_ONLY, |ctx| effect(ctx, 1), NO_EFFECT),
    ("read_only_named_effect", READ_ONLY, |ctx| effect(ctx.name_next_effect("name"), 1), NO_EFFECT),
    ("read_only_spawn", READ_ONLY, |ctx| spawn(ctx, "nothing"), NO_EFFECT),
    ("read_only_call", READ_ONLY, |ctx| call(ctx, "nothing"), PASSES),
    ("read_only_above", READ_ONLY, |ctx| call(ctx, "write"), NO_EFFECT),
    ("read_only_below", PLAIN, |ctx| call(ctx, "read_only_write"), NO_EFFECT),
    ("read_only_child", |it| it.read_only().waits(), |ctx| call(ctx, "child"), NO_EFFECT),
];

const TRANSACTIONS: &[Program] = &[
    ("update", PLAIN, |ctx| update(ctx, "accounts"), PASSES),
    ("update_plain", PLAIN, |ctx| update(ctx, "plain"), NOT_TRANSACTIONAL),
    ("write_plain", PLAIN, |ctx| inside(ctx, "write"), NOT_TRANSACTIONAL),
    (
        "read_many_plain",
        PLAIN,
        |ctx| ctx.transaction(|txn| txn.read_many("plain", &["k"]).map(drop)),
        NOT_TRANSACTIONAL,
    ),
    ("reads_most", PLAIN, |ctx| reads(ctx, TXN_READS_MAX), PASSES),
    ("reads_too_many", PLAIN, |ctx| reads(ctx, TXN_READS_MAX + 1), TOO_LARGE),
    ("reads_with_callee", PLAIN, read_too_many_with_callee, TOO_LARGE),
    ("reads_not_counted", PLAIN, read_again_and_own_writes, PASSES),
    ("writes_most", PLAIN, |ctx| writes(ctx, TXN_WRITES_MAX, 0), PASSES),
    ("writes_too_many", PLAIN, |ctx| writes(ctx, TXN_WRITES_MAX + 1, 0), TOO_MANY),
    ("watched_most", PLAIN, |ctx| writes(ctx, 0, TXN_WRITES_MAX), PASSES),
    ("watched_too_many", PLAIN, |ctx| writes(ctx, 1, TXN_WRITES_MAX), TOO_MANY),
    ("writes_longest", PLAIN, |ctx| long_writes(ctx, 0), PASSES),
    ("writes_too_long", PLAIN, |ctx| long_writes(ctx, 1), TOO_MUCH),
    ("range_at_end", PLAIN, |ctx| range(ctx, "accounts", 1), PASSES),
    (
        "range_beyond_end",
        PLAIN,
        |ctx| range(ctx, "accounts", 2),
        "NotAllowed: the range begins at 2",
    ),
    (
        "range_beyond_limit",
        PLAIN,
        |ctx| range(ctx, "accounts", usize::MAX),
        "TooLong: the range ends",
    ),
    ("range_watched", PLAIN, |ctx| range(ctx, "promises", 0), PASSES),
    ("range_plain", PLAIN, |ctx| range(ctx, "plain", 0), NOT_TRANSACTIONAL),
    ("range_unknown", PLAIN, |ctx| range(ctx, "unknown", 0), NO_TABLE),
    ("range_read_only", READ_ONLY, |ctx| range(ctx, "accounts", 0), NO_EFFECT),
    ("range_is_read", PLAIN, range_after_most_reads, TOO_LARGE),
    ("nested_transaction", PLAIN, |ctx| inside(ctx, "update"), IN_TRANSACTION),
    ("spawn_in_transaction", PLAIN, |ctx| inside(ctx, "spawn"), IN_TRANSACTION),
    ("effect_in_transaction", PLAIN, |ctx| inside(ctx, "effect"), IN_TRANSACTION),
    ("fence_in_transaction", PLAIN, |ctx| inside(ctx, "fence"), IN_TRANSACTION),
    ("scan_in_transaction", PLAIN, |ctx| inside(ctx, "scan"), IN_TRANSACTION),
    ("child_in_transaction", WAITS, |ctx| inside(ctx, "child"), IN_TRANSACTION),
    (
        "parallel_in_transaction",
        PLAIN,
        |ctx| inside(ctx, "parallel"),
        "NotAllowed: a transaction calls one",
    ),
    ("transaction_beside_call", PLAIN, |ctx| beside_call(ctx, |ctx| reads(ctx, 1)), OUTSTANDING),
    ("fence_in_own", ONCE, |ctx| in_own_transaction(ctx, Ctx::fence), IN_OWN),
    ("wait_in_own", |it| ONCE(it).waits(), |ctx| in_own_transaction(ctx, wait), IN_OWN),
    (
        "end_in_own",
        PLAIN,
        |ctx| in_own_transaction(ctx, |_| Ok(())),
        "failed: the function ended inside",
    ),
];

const CHANGED: &str = "Conflict: \"counter\" in the table plain has changed since";
const CHANGED_ACCOUNT: &str = "Conflict: \"counter\" in the table accounts has changed since";

/// A child writes `counter` in each table between the two parts of [`around_change`].
const CHECKED_WRITES: &[Program] = &[
    ("change", WAITS, |ctx| TABLES_WITH_COUNTER.iter().try_for_each(|it| put(ctx, it)), PASSES),
    ("get", PLAIN, |ctx| get(ctx, "plain"), PASSES),
    ("put", PLAIN, |ctx| put(ctx, "plain"), PASSES),
    ("write_changed", WAITS, |ctx| around_change(ctx, "plain", get, put), CHANGED),
    ("write_unread", WAITS, |ctx| around_change(ctx, "plain", put, put), PASSES),
    ("write_named", WAITS, |ctx| around_change(ctx, "named", get, put), PASSES),
    ("write_auto", WAITS, |ctx| around_change(ctx, "auto", get, put), PASSES),
    (
        "delete_changed",
        WAITS,
        |ctx| around_change(ctx, "plain", get, |ctx, table| ctx.delete(table, "counter")),
        CHANGED,
    ),
    (
        "write_after_read_many",
        WAITS,
        |ctx| around_change(ctx, "plain", |ctx, it| ctx.read_many(it, &["counter"]).map(drop), put),
        CHANGED,
    ),
    (
        "write_read_again",
        WAITS,
        |ctx| around_change(ctx, "plain", get, |ctx, it| get(ctx, it).and_then(|()| put(ctx, it))),
        PASSES,
    ),
    (
        "write_twice",
        PLAIN,
        |ctx| [get, put, put].iter().try_for_each(|it| it(ctx, "plain")),
        PASSES,
    ),
    (
        "write_with_callee",
        PLAIN,
        |ctx| ["get", "put", "put"].iter().try_for_each(|it| call(ctx, it)),
        PASSES,
    ),
    (
        "callee_reads",
        WAITS,
        |ctx| around_change(ctx, "plain", |ctx, _| call(ctx, "get"), put),
        CHANGED,
    ),
    (
        "callee_writes",
        WAITS,
        |ctx| around_change(ctx, "plain", get, |ctx, _| call(ctx, "put")),
        CHANGED,
    ),
    ("update_changed", WAITS, |ctx| around_change(ctx, "accounts", get, update_counter), PASSES),
    (
        "write_after_update",
        WAITS,
        |ctx| around_change(ctx, "accounts", update_counter, put),
        CHANGED_ACCOUNT,
    ),
    (
        "transaction_writes_changed",
        WAITS,
        |ctx| {
            let write: Part = |ctx, table| ctx.transaction(|txn| txn.write(table, "counter", "v"));
            around_change(ctx, "accounts", get, write)
        },
        CHANGED_ACCOUNT,
    ),
];

const CALLS: &[Program] = &[
    ("nothing", PLAIN, |_| Ok(()), PASSES),
    ("spawn", PLAIN, |ctx| spawn(ctx, "nothing"), PASSES),
    ("effect", PLAIN, |ctx| effect(ctx, 1), PASSES),
    ("fence", PLAIN, Ctx::fence, PASSES),
    ("scan", PLAIN, |ctx| ctx.scan("accounts", b"", None).map(drop), PASSES),
    ("parallel", PLAIN, |ctx| beside_call(ctx, |ctx| call(ctx, "nothing")), PASSES),
    ("call_unknown", PLAIN, |ctx| call(ctx, "unknown"), NO_FUNCTION),
    ("spawn_unknown", PLAIN, |ctx| spawn(ctx, "unknown"), NO_FUNCTION),
    ("own_namespace", PLAIN, |ctx| call(ctx, &format!("{DEFAULT_NAMESPACE}.nothing")), PASSES),
    ("other_namespace", PLAIN, |ctx| call(ctx, "other.nothing"), NO_FUNCTION),
    ("nest_deepest", PLAIN, |ctx| nest(ctx, DEPTH_MAX - 1), PASSES),
    ("nest_too_deep", PLAIN, |ctx| nest(ctx, DEPTH_MAX), "NotAllowed: calls are nested more than"),
    ("key_again", PLAIN, |ctx| spawn_twice(ctx, "again", ""), PASSES),
    (
        "key_with_other_input",
        PLAIN,
        |ctx| spawn_twice(ctx, "other", "other"),
        "NotAllowed: a call of this",
    ),
    (
        "key_empty",
        PLAIN,
        |ctx| spawn(ctx.key_next_spawn(""), "nothing"),
        "NotAllowed: the key of a spawn",
    ),
    ("key_longest", PLAIN, |ctx| spawn(ctx.key_next_spawn([b'k'; 256]), "nothing"), PASSES),
    (
        "key_too_long",
        PLAIN,
        |ctx| spawn(ctx.key_next_spawn([b'k'; 257]), "nothing"),
        "TooLong: the key of a spawn",
    ),
    ("join_twice", WAITS, join_twice, "NoSuchCall: "),
];

const WAITING: &[Program] = &[
    ("child", WAITS, |_| Ok(()), PASSES),
    ("cancelled", WAITS, wait, CANCELLED),
    ("wait_undeclared", PLAIN, wait, "NotAllowed: this function is not declared to wait"),
    (
        "wait_in_callee",
        WAITS,
        |ctx| call(ctx, "wait_undeclared"),
        "NotAllowed: this function is not",
    ),
    ("wait_unknown", WAITS, |ctx| ctx.promise("unknown", "k", None).map(drop), NO_TABLE),
    (
        "wait_unwatched",
        WAITS,
        |ctx| ctx.promise("accounts", "k", None).map(drop),
        "NotAllowed: table",
    ),
    ("wait_beside_call", WAITS, |ctx| beside_call(ctx, wait), OUTSTANDING),
    (
        "child_beside_call",
        WAITS,
        |ctx| beside_call(ctx, |ctx| ctx.begin_call("child", "").map(drop)),
        PASSES,
    ),
    ("child_of_plain", PLAIN, |ctx| call(ctx, "child"), "NotAllowed: child is declared to wait"),
    ("journal_longest", WAITS, |ctx| fill_journal(ctx, 0).and_then(|()| wait(ctx)), CANCELLED),
    (
        "journal_too_long",
        WAITS,
        |ctx| fill_journal(ctx, 1).and_then(|()| wait(ctx)),
        TOO_LONG_TO_WAIT,
    ),
    ("journal_not_needed", WAITS, wait_briefly_with_long_journal, PASSES),
];

const GIVEN_UP: &str = "a side effect is given up, and may have happened: try 2 fails";

const LIMITS: &[Program] = &[
    ("tries_used_up", PLAIN, |ctx| fail_twice(ctx.limit_next(TWO_TRIES)), GIVEN_UP),
    ("fails_at_first", PLAIN, fail_twice, PASSES),
    ("tries_of_callee", PLAIN, |ctx| call(ctx.limit_next(TWO_TRIES), "fails_at_first"), GIVEN_UP),
    ("child_fails_at_first", WAITS, fail_twice, PASSES),
    (
        "tries_of_child",
        WAITS,
        |ctx| call(ctx.limit_next(TWO_TRIES), "child_fails_at_first"),
        GIVEN_UP,
    ),
    (
        "timeout_too_long",
        PLAIN,
        |ctx| effect(ctx.limit_next(Limits::new().timeout(Duration::from_secs(24 * 3600 + 1))), 0),
        "TooLong: the timeout of a side effect is 24 hours at most",
    ),
];

/// A program that is parked is then cancelled, and its undo calls count among its sends.
const FAILURES: &[Program] = &[
    ("once", ONCE, fail_twice, "parked: try 1 fails"),
    ("ten_times", |it| it.max_attempts(10), |ctx| fail_until(ctx, 5), PASSES),
    ("for_long", |it| it.retry_for(Duration::from_hours(1)), |ctx| fail_until(ctx, 5), PASSES),
    ("briefly", |it| it.retry_for(Duration::from_millis(1)), fail_twice, "parked: try 2 fails"),
    ("once_above", ONCE, |ctx| call(ctx, "fails_at_first"), "parked: try 1 fails"),
    ("once_below", PLAIN, |ctx| call(ctx, "once"), "parked: try 1 fails"),
    (
        "gets_on",
        |it| it.max_attempts(2),
        |ctx| (1..4).try_for_each(|last| fail_until(ctx, last)),
        PASSES,
    ),
    ("send", PLAIN, |ctx| fail_until(ctx, 0), PASSES),
    ("undone_at_effect", WAITS_ONCE, |ctx| with_undo(ctx, fail_twice), PARKED),
    ("undone_at_bug", WAITS_ONCE, |ctx| with_undo(ctx, |_| Err(Error::retry("a bug"))), PARKED),
    (
        "undoing_callee",
        ONCE,
        |ctx| fail_until(ctx, 0).and_then(|()| with_undo(ctx, fail_twice)),
        PARKED,
    ),
    ("undone_in_callee", WAITS, |ctx| with_undo(ctx, |ctx| call(ctx, "undoing_callee")), PARKED),
    (
        "result_of_other_type",
        ONCE,
        |ctx| with_undo(ctx, |ctx| ctx.call("send", "")?.view::<u8>().map(drop)),
        "parked: a call has succeeded, but",
    ),
];

const QUEUE: Queue = Queue::new("q");

const QUEUES: &[Program] = &[
    ("queued", |it| it.queue(QUEUE), |_| Ok(()), PASSES),
    ("queued_child", WAITS, |ctx| call(ctx, "queued"), PASSES),
    ("queued_spawn", |it| it.queue(QUEUE), |ctx| spawn(ctx, "queued"), PASSES),
    ("queued_callee", PLAIN, |ctx| call(ctx, "queued"), "NotAllowed: queued is in a queue, so"),
    ("queued_in_transaction", WAITS, |ctx| inside(ctx, "queued"), IN_TRANSACTION),
    ("queued_without_key", PLAIN, |ctx| spawn(ctx, "keyed"), "NotAllowed: keyed is in the queue"),
    ("queued_with_limits", WAITS, |ctx| call(ctx.limit_next(TWO_TRIES), "queued"), PASSES),
    (
        "queued_below_itself",
        |it| it.waits().queue(QUEUE),
        |ctx| call(ctx, "queued_child"),
        "NotAllowed: queued would wait for queued_below_itself",
    ),
];

const TWO_TRIES: Limits = Limits::new().max_attempts(2);

/// Makes a side effect that fails in the first two attempts.
fn fail_twice(ctx: &mut Ctx) -> Result<()> {
    fail_until(ctx, 2)
}

/// How often [`fail_until`] has sent its side effect.
static SENDS: AtomicU32 = AtomicU32::new(0);

/// Makes a side effect that fails up to the attempt with this number.
fn fail_until(ctx: &mut Ctx, last: u32) -> Result<()> {
    let attempt = ctx.attempt();
    let send = || {
        SENDS.fetch_add(1, Ordering::Relaxed);
        if attempt > last {
            Ok(Vec::new())
        } else {
            Err(Error::retry(format!("try {attempt} fails")))
        }
    };
    ctx.try_side_effect(send).map(drop)
}

/// Notes an undo call, which a cancel has to bring about.
fn with_undo(ctx: &mut Ctx, body: Body) -> Result<()> {
    ctx.undo("send", "");
    ctx.fence()?;
    body(ctx)
        .map_err(|error| if let Error::Cancelled = error { Error::expected("off") } else { error })
}

fn programs() -> impl Iterator<Item = Program> {
    [
        TABLES,
        READ_ONLY_FUNCTIONS,
        TRANSACTIONS,
        CHECKED_WRITES,
        CALLS,
        WAITING,
        LIMITS,
        FAILURES,
        QUEUES,
    ]
    .into_iter()
    .flatten()
    .copied()
}

/// Two such values are too long for one answer, and three for a worker's arena.
const LARGE_BYTES: usize = 6 * 1024 * 1024;
/// The key of a promise that gets no value. A call that waits for it is cancelled.
const NEVER: &str = "never";
/// With this input, a program says in an error how it has ended.
const AS_ERROR: &[u8] = b"as an error";
/// The name and the value of the secret that is set.
const SECRET: (&str, &str) = ("db", "address");

fn keys(count: usize) -> Vec<String> {
    (0..count).map(|number| number.to_string()).collect()
}

fn update(ctx: &mut Ctx, table: &str) -> Result<()> {
    ctx.update(table, "k", |_| b"v".to_vec()).map(drop)
}

const TABLES_WITH_COUNTER: [&str; 4] = ["plain", "accounts", "named", "auto"];

/// Does something with `counter` in a table.
type Part = fn(&mut Ctx, &str) -> Result<()>;

fn get(ctx: &mut Ctx, table: &str) -> Result<()> {
    ctx.read(table, "counter").map(drop)
}

fn put(ctx: &mut Ctx, table: &str) -> Result<()> {
    let value = ctx.random()?;
    ctx.write(table, "counter", value.to_le_bytes())
}

fn update_counter(ctx: &mut Ctx, table: &str) -> Result<()> {
    ctx.update(table, "counter", |_| b"v".to_vec()).map(drop)
}

fn around_change(ctx: &mut Ctx, table: &str, before: Part, after: Part) -> Result<()> {
    before(ctx, table)?;
    call(ctx, "change")?;
    after(ctx, table)
}

/// Writes the first byte of an object by a range, and then the one at `offset`.
fn range(ctx: &mut Ctx, table: &str, offset: usize) -> Result<()> {
    ctx.transaction(|txn| {
        [0, offset].into_iter().try_for_each(|at| txn.write_at(table, offset.to_string(), at, "v"))
    })
}

fn range_after_most_reads(ctx: &mut Ctx) -> Result<()> {
    ctx.transaction(|txn| {
        txn.read_many("accounts", &keys(TXN_READS_MAX))?;
        txn.write_at("accounts", "one more", 0, "v")
    })
}

fn effect(ctx: &mut Ctx, result_bytes: usize) -> Result<()> {
    ctx.side_effect(|| vec![0; result_bytes]).map(drop)
}

fn spawn(ctx: &mut Ctx, function: &str) -> Result<()> {
    ctx.spawn(function, "").map(drop)
}

/// Spawns twice with one key. Only the second spawn has an input.
fn spawn_twice(ctx: &mut Ctx, key: &str, input: &str) -> Result<()> {
    let first = ctx.key_next_spawn(key).spawn("nothing", "")?;
    let is_same = ctx.key_next_spawn(key).spawn("nothing", input)? == first;
    if is_same && ctx.spawn("nothing", "")? != first {
        Ok(())
    } else {
        Err("the ids are wrong".into())
    }
}

fn wait(ctx: &mut Ctx) -> Result<()> {
    ctx.promise("promises", NEVER, None).map(drop)
}

/// Calls a program, and ends as that one has.
fn call(ctx: &mut Ctx, program: &str) -> Result<()> {
    pass_on(&ctx.call(program, "")?)
}

/// Calls a program in a transaction, and ends as that one has. After a refusal, it would have no result.
fn inside(ctx: &mut Ctx, program: &str) -> Result<()> {
    ctx.transaction(|txn| match txn.call(program, AS_ERROR) {
        Err(Error::Callee { error, .. }) => pass_on(&error),
        end => pass_on(&end?),
    })
}

fn pass_on(end: &[u8]) -> Result<()> {
    if end == PASSES.as_bytes() { Ok(()) } else { Err(Error::app_bytes(end.to_vec())) }
}

/// Calls a function that calls itself, so that there are this many callees.
fn nest(ctx: &mut Ctx, callees: usize) -> Result<()> {
    if callees == 0 { Ok(()) } else { pass_on(&ctx.call("nest", vec![0; callees - 1])?) }
}

fn beside_call(ctx: &mut Ctx, body: Body) -> Result<()> {
    let pending = ctx.begin_call("nothing", "")?;
    let result = body(ctx);
    ctx.join(pending).and(result)
}

/// Only a function that is declared to wait has taken the answer to the begin before it joins.
fn join_twice(ctx: &mut Ctx) -> Result<()> {
    let pending = ctx.begin_call("nothing", "")?;
    ctx.join(halfmoon::embed::duplicate(&pending))?;
    ctx.join(pending).map(drop)
}

/// Does what `Txn` does not offer, in a transaction that a panic has left open. The function's result would
/// be lost with the transaction. So after a refusal, it asks for another attempt, and is parked.
fn in_own_transaction(ctx: &mut Ctx, body: Body) -> Result<()> {
    let begin = || ctx.transaction(|_| -> Result<()> { resume_unwind(Box::new(())) });
    catch_unwind(AssertUnwindSafe(begin)).unwrap_err();
    body(ctx).map_err(Error::retry)
}

fn reads(ctx: &mut Ctx, count: usize) -> Result<()> {
    ctx.transaction(|txn| {
        keys(count).iter().try_for_each(|key| txn.read("accounts", key).map(drop))
    })
}

fn read_too_many_with_callee(ctx: &mut Ctx) -> Result<()> {
    ctx.transaction(|txn| {
        txn.read_many("accounts", &keys(TXN_READS_MAX - 1))?;
        txn.call("read_one", "")?;
        txn.read("accounts", "one more").map(drop)
    })
}

fn read_again_and_own_writes(ctx: &mut Ctx) -> Result<()> {
    ctx.transaction(|txn| {
        txn.write("accounts", "own", "v")?;
        txn.read("accounts", "own")?;
        (0..2).try_for_each(|_| txn.read_many("accounts", &keys(TXN_READS_MAX)).map(drop))
    })
}

/// Writes objects of a table that is not watched, and then of one that is. Each is written twice.
fn writes(ctx: &mut Ctx, unwatched: usize, watched: usize) -> Result<()> {
    ctx.transaction(|txn| {
        for (table, count) in [("accounts", unwatched), ("promises", watched)].repeat(2) {
            keys(count).iter().try_for_each(|key| txn.write(table, key, "v"))?;
        }
        Ok(())
    })
}

/// Writes `excess` bytes more than a transaction may.
fn long_writes(ctx: &mut Ctx, excess: usize) -> Result<()> {
    const EACH: usize = 2000;
    let (all, besides) = (TXN_WRITES_MAX_BYTES - tally::TABLE_BYTES, tally::WRITE_BYTES + 8);
    ctx.transaction(|txn| {
        (0..all / EACH).try_for_each(|key| {
            txn.write("accounts", key.to_le_bytes(), [0; EACH].split_at(besides).1)
        })?;
        txn.write("accounts", "the last", vec![0; all % EACH - besides + excess])
    })
}

fn read_too_much_at_once(ctx: &mut Ctx) -> Result<()> {
    ctx.transaction(|txn| {
        txn.write("accounts", "large", vec![0; LARGE_BYTES])?;
        txn.read_many("accounts", &["large"; 2]).map(drop)
    })
}

fn hold_too_much(ctx: &mut Ctx) -> Result<()> {
    ctx.write("accounts", "large", vec![0; LARGE_BYTES])?;
    (0..3).map(|_| ctx.read("accounts", "large")).collect::<Result<Vec<_>>>().map(drop)
}

/// Gets answers of every kind. The journal then has `excess` bytes more than the most that can be kept.
fn fill_journal(ctx: &mut Ctx, excess: usize) -> Result<()> {
    /// The bytes of the journal, apart from the results of the side effects.
    const OTHER_BYTES: usize = 803;

    ctx.secret(SECRET.0)?;
    ctx.write("plain", "k", "v")?;
    ctx.read("plain", "k")?;
    ctx.read("plain", "absent")?;
    ctx.now()?;
    ctx.random()?;
    inside(ctx, "nothing")?;
    call(ctx, "nothing")?;
    beside_call(ctx, |ctx| reads(ctx, 1)).unwrap_err();
    spawn(ctx, "nothing")?;
    call(ctx, "child")?;
    long_effects(ctx, JOURNALS_MAX_BYTES - OTHER_BYTES + excess)
}

/// Makes side effects whose results have this many bytes together.
fn long_effects(ctx: &mut Ctx, bytes: usize) -> Result<()> {
    (0..bytes).step_by(PIECE_BYTES).try_for_each(|done| effect(ctx, PIECE_BYTES.min(bytes - done)))
}

/// Makes waits for which no call is suspended.
fn wait_briefly_with_long_journal(ctx: &mut Ctx) -> Result<()> {
    long_effects(ctx, JOURNALS_MAX_BYTES)?;
    ctx.write("promises", "kept", "v")?;
    ctx.promise("promises", "kept", None)?;
    ctx.sleep(Duration::from_millis(10))
}

/// The text that says how a program has ended.
fn end_in_words(result: Result<()>) -> Result<Vec<u8>> {
    let text = match result {
        Ok(()) => PASSES.to_owned(),
        Err(Error::Refused { code, text }) => format!("{code:?}: {text}"),
        Err(Error::Cancelled) => CANCELLED.to_owned(),
        Err(Error::InDoubt(why)) => why,
        Err(Error::App(of_callee)) => return Ok(of_callee),
        Err(error) => return Err(error),
    };
    Ok(text.into_bytes())
}

fn app() -> App {
    let app = App::new()
        .table("plain")
        .table(Table::new("accounts").transactional())
        .table(Table::new("named").protocol(Protocol::HalfmoonRead))
        .table(Table::new("auto").prefer(Prefer::Time))
        .table(Table::new("promises").watched())
        .function("nest", |ctx, below| end_in_words(nest(ctx, below.len())))
        .function_with(
            Function::new("keyed", |_, _| Ok(Vec::new())).queue(Queue::new("k").by("/k")),
        )
        .function("read_one", |ctx, _| ctx.read("accounts", "one").map(|_| Vec::new()));
    programs().fold(app, |app, (name, declare, body, _)| {
        // Virtual time passes while a function computes.
        let function = Function::new(name, move |ctx, input| match end_in_words(body(ctx))? {
            end if input == AS_ERROR && end != PASSES.as_bytes() => Err(Error::app_bytes(end)),
            end => Ok(end),
        });
        app.function_with(declare(function.timeout(Duration::from_mins(10))))
    })
}

fn real_engine() -> TestEngine {
    let mut engine = TestEngine::with_long_values(app());
    engine.control.lack_views.set(true);

    let (namespace, name) = (DEFAULT_NAMESPACE.into(), SECRET.0.into());
    let change = Change { namespace, name, value: Some(SECRET.1.into()) };
    let (reply, changed) = oneshot::channel();
    engine.carry_out(Command::ChangeSecret(Box::new(change), reply));
    engine.answer(changed).unwrap();
    engine
}

fn end_on_real(engine: &mut TestEngine, program: &str) -> String {
    let request = keyed(program, "key", b"");
    let (id, mut answer) = (request.id, engine.invoke(request));
    let (mut end, mut is_cancelled, mut is_parked) = (None, false, false);
    engine.until(program, |engine| {
        let status = engine.status(id);
        let answer = answer.try_recv();
        is_parked = matches!(answer, Ok(Invoked::Parked { .. }));
        end = match (answer, status) {
            (Ok(Invoked::Ended { ended, .. }), _) | (_, RootStatus::Ended { ended, .. }) => {
                Some(match ended {
                    Ended::Returned(text) => String::from_utf8(text.into()).unwrap(),
                    Ended::Failed(error) | Ended::CancelledWith(error) => failed(error.as_bytes()),
                    Ended::InDoubt(error) => {
                        failed(ErrorKind::InDoubt.mark_text(&error).as_bytes())
                    }
                    Ended::Cancelled => panic!("{program} was not told that it is cancelled"),
                })
            }
            (Ok(Invoked::Parked { error } | Invoked::GaveUp { error }), _) => {
                Some(format!("{PARKED}{error}"))
            }
            (_, RootStatus::Waiting { what, .. }) if what.contains(NEVER) && !is_cancelled => {
                let (reply, cancelled) = oneshot::channel();
                engine.carry_out(Command::Cancel(id, reply));
                engine.answer(cancelled);
                is_cancelled = true;
                None
            }
            _ => None,
        };
        end.is_some()
    });
    if is_parked {
        engine.cancel(id);
        engine.end_of(id);
    }
    end.unwrap()
}

fn end_in_memory(engine: &mut FakeEngine, program: &str) -> String {
    // A call that is parked at once does not return its id.
    let next_id = engine.start("nothing", b"").unwrap() + 1;
    let id = match engine.start(program, b"") {
        Err(FakeError::Parked { text, .. }) => {
            engine.cancel(next_id).unwrap();
            assert!(engine.result(next_id).is_some(), "{program} stays parked");
            return format!("{PARKED}{text}");
        }
        started => started.unwrap(),
    };
    engine.advance(Duration::from_secs(1)).unwrap();
    engine.cancel(id).unwrap();
    match engine.result(id).unwrap() {
        testing::Ended::Returned(text) => String::from_utf8(text.clone()).unwrap(),
        testing::Ended::Failed(error) => failed(error),
    }
}

fn failed(error: &[u8]) -> String {
    format!("failed: {}", String::from_utf8_lossy(error))
}

#[test]
fn the_engine_for_tests_refuses_what_a_real_engine_refuses() {
    let mut real = real_engine();
    let mut in_memory = testing::harness(&app()).unwrap();
    in_memory.set_secret(SECRET.0, SECRET.1);

    let (mut ends, mut wrong) = (Vec::new(), Vec::new());
    for (name, _, _, expected) in programs() {
        let with_sends = |end| (end, SENDS.swap(0, Ordering::Relaxed));
        let (real, real_sends) = with_sends(end_on_real(&mut real, name));
        let (in_memory, sends) = with_sends(end_in_memory(&mut in_memory, name));
        if sends != real_sends {
            wrong.push(format!("{name} sends {real_sends} times, and {sends} times in memory"));
        }
        // A cluster adds how its operator mends what has parked a call.
        let do_agree =
            real == in_memory || real.starts_with(PARKED) && real.starts_with(&in_memory);
        if !do_agree || !in_memory.starts_with(expected) {
            wrong.push(format!("{name}: {expected}\n  real: {real}\n  in memory: {in_memory}"));
        }
        ends.push((name, real));
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));

    let end_of = |name| &ends.iter().find(|(known, _)| *known == name).unwrap().1;
    for ((refusal, coverage), listed) in REFUSALS.into_iter().zip(Refusal::ALL) {
        assert_eq!(refusal, *listed);
        let is_it = |end: &String| end.starts_with(&format!("{refusal:?}: "));
        match coverage {
            Case(name) | InOtherWords(name) => assert!(is_it(end_of(name)), "{refusal:?}"),
            Exception(why) => assert!(!ends.iter().any(|(_, end)| is_it(end)), "{why}"),
        }
    }
    for (refused, coverage) in refused_by_protocols() {
        let is_it = |end: &String| end.ends_with(&refused.to_string());
        match coverage {
            Case(name) => assert!(is_it(end_of(name)), "{refused:?}"),
            InOtherWords(name) => assert_ne!(end_of(name), PASSES, "{refused:?}"),
            Exception(why) => assert!(!ends.iter().any(|(_, end)| is_it(end)), "{why}"),
        }
    }
}
