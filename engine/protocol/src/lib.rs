//! The logging protocols, as pure async functions.
//!
//! The engine has a session for each function that runs. The session is the *driver* of an [`Attempt`]: it
//! calls a method of the attempt for each operation that the function asks for. The attempt uses the log and
//! the state store through the trait [`Ops`] alone. There is no runtime, no clock and no random generator in
//! this package.
//!
//! # Words
//! The glossary in `ARCHITECTURE.md` has most words. This package often uses the following ones:
//!
//! - The *point* of an instance is its cursor together with its counter ([`call::Point`]).
//! - The *sub-stream* of a tag, or *stream* for short, is the sequence of all records with this tag. A
//!   record's *place* is its index in that sequence, and its *position* is its number in the whole log.
//! - The *local index* is the committed log as far as the attempt's engine has applied it.
//! - A root *holds* the log: nothing from the root's horizon on can be trimmed.
//! - A root *rests* while it is parked, or waits for its next attempt.
//!
//! # Rules
//! Each module begins with the rules that it keeps. Comments refer to them by a letter and a number:
//!
//! | letter | module | letter | module |
//! |---|---|---|---|
//! | S | `step_log`: steps and their replay | T | [`transaction`] |
//! | I | `init` | Q | [`reservations`] |
//! | R | `halfmoon_read` | C | `checkpoint` |
//! | W | `halfmoon_write` | M | `marker` |
//! | B | `boki` | X | [`switching`]: tables that change their protocol |
//! | U | `unlogged` | E | [`intents`]: unfinished roots and their engines |
//! | F | [`finish`] | O | [`ops`] |
//! | P | `kept_root`: results that outlive the log | Y | [`suspend`]: roots without an engine |
//! | Z | [`wait`] | V | [`watch`]: tables on which functions wait |
//! | D | [`outside`]: reads and writes without a function | Q | [`batch`]: writes that share a record |
//! | N | `scan` | G | `many`: reads of many objects at once |
//! | A | [`side_effect`] | K | `rounds`: loops under one id |
//! | H | [`detached`]: spawns and children | L | [`queue`]: roots that wait for admission |
//! | P | `patches`: small changes of large values | J | [`following`]: commits that do not wait for a flush |
//! | CW | `checked`: writes of what was read | RR | `reread`: reads that are made anew |
//! | FR | `fresh`: roots that miss nothing | | |
//!
//! [`broken`] lists what happens if a rule is broken. `cargo run -p halfmoon-protocol --features mutants
//! --bin mutants` breaks each one, and shows that the tests notice.
//! Where one attempt can tell that a rule holds, `assert_rule!` checks it.
//!
//! # What a driver does about a [`Stop`]
//! The driver of a callee hands some stops on to the driver of the root.
//!
//! | stop | root | callee |
//! |---|---|---|
//! | `RunLost` | calls [`root::start`] again, with the same request | ends without an outcome |
//! | `Reread` | the same, and hands [`Attempt::take_reread`] to the new attempt | the same, with [`Attempt::callee`] |
//! | `Ended` | replies with the outcome of the attempt that ended first | returns that outcome |
//! | `Cancelled` | calls [`Attempt::finish_cancelled`] | the same; the caller is then cancelled, too |
//! | `Asleep` | forgets the root | – |
//! | `KeyReused` | refuses the request | – |
//! | `RootGone`, `SnapshotTooOld` | applies the log to its end, then calls [`root::reload`] | hands it on |
//! | `Fault` | parks the root | hands it on |
//! | `Refused` | tells the function | tells the function |
//! | `Ops` | makes another attempt after a pause | hands it on |
//!
//! While the driver of a root waits for its worker or for a callee, it also waits for
//! [`Attempt::watch_init`]. The reason is that a callee may need the root's Init. If the log refuses that
//! Init, only the driver of the root learns of it. So without this watch, the callee would wait for ever.

#![forbid(unsafe_code)]

#[macro_use]
pub mod broken;

pub mod attempt;
pub mod audit;
pub mod batch;
mod boki;
mod budget;
pub mod call;
mod change;
// This takes long to compile, so the other tests do without it.
#[cfg(any(all(test, clippy), feature = "mutants"))]
pub mod check;
mod checked;
mod checkpoint;
pub mod detached;
mod error;
pub mod external;
pub mod failure;
pub mod feed;
mod fence;
pub mod finish;
pub mod following;
pub mod force;
mod fresh;
pub mod guarded;
mod halfmoon_read;
mod halfmoon_write;
pub mod ids;
mod init;
pub mod intents;
mod kept_root;
pub mod lineage;
pub mod lines;
mod many;
mod marker;
pub mod ops;
pub mod outside;
mod patches;
mod pieces;
pub mod queue;
mod read_set;
mod reread;
pub mod reservations;
pub mod root;
mod rounds;
pub mod scan;
pub mod schedule;
pub mod side_effect;
mod step_log;
pub mod suspend;
pub mod switching;
mod table;
pub mod transaction;
mod unlogged;
pub mod wait;
pub mod watch;

pub use attempt::Attempt;
pub use checkpoint::history_encoded_again;
pub use error::{Fault, ProtocolResult, Stop};
pub use halfmoon_wire::Refused;
pub use halfmoon_wire::limits::{
    INLINE_MAX_BYTES, SHORT_MAX_BYTES, TXN_READS_MAX, TXN_WRITES_MAX, narrow,
};
pub use halfmoon_wire::payload::{self, Mode};
pub use ops::{Object, Ops};
pub use read_set::ReadSet;
pub use reread::Reread;
pub use table::{Order, Protocol, Switching, TableSpec, Transitions};

/// Inputs up to this many bytes travel inside Init; longer ones are stored values.
pub const INPUT_INLINE_MAX_BYTES: usize = 64 * 1024;
/// How long a root may keep the log from being trimmed, in ns. After that, the root makes a checkpoint as
/// soon as it can. So the log only has to keep the last few minutes. One checkpoint a minute costs next to
/// nothing.
pub const HOLD_MAX_NS: u64 = 60_000_000_000;
/// The most answers that a root remembers for its next checkpoint: log-free reads, times, and outcomes of
/// calls. A root with more makes no checkpoint, and the log is not trimmed until the root has ended.
pub const REMEMBERED_MAX: usize = 64 * 1024;
/// The most bytes of steps and answers that a checkpoint carries over. A root with more makes no checkpoint.
pub const HISTORY_MAX_BYTES: usize = 4 * 1024 * 1024;
/// The same, together with the large values that the root has read. The history has to fit into one value.
pub const HISTORY_WITH_VALUES_MAX_BYTES: usize = 15 * 1024 * 1024;
/// The most bytes of ranges that a transaction holds in the engine. Beyond that, it stores a changed value.
pub const TXN_RANGES_MAX_BYTES: usize = 64 * 1024 * 1024;
/// The most bytes of written values that a transaction holds in the engine until its commit. Further values
/// go to the state store at once, unless they fit into a record.
pub const TXN_HELD_MAX_BYTES: usize = 16 * 1024 * 1024;
