//! The payload of a record that an engine has appended: a step of a function, an Init, a Finish, and so on.
//!
//! A payload has the full names of the objects and instances that it is about. Two names may have the same
//! tag, so a reader that finds a record through a tag also compares the names.

mod argument_hash;
mod terms;
mod writes;

use std::sync::Arc;

use crate::limits::{KEY_MAX_BYTES, TABLE_NAME_MAX_BYTES, VALUE_MAX_BYTES};
use crate::patch::Patched;
use crate::wait::line::{Queuing, Ticket};
use crate::{
    DecodeError, FunctionName, InstanceId, ObjectKey, Reader, RunId, SeqNum, Tag, ValueId, Writer,
    tag,
};
pub use argument_hash::ArgumentHash;
pub use terms::{Role, Terms};
use writes::{find_write, put_writes, take_writes};

/// The name of a payload in error messages.
const WHAT: &str = "protocol entry";

/// The table that holds the large values of instances: inputs, results of calls and results of side effects.
const INSTANCE_TABLE: &str = "halfmoon.instance";

/// The bytes that an Init seldom exceeds, apart from its input.
const INIT_LIKELY_BYTES: usize = 256;

/// The same for a write, apart from its value, and for the rest of a payload.
const PART_LIKELY_BYTES: usize = 96;

/// A fence, for errors. Few functions ask for one by that name.
pub const FENCE_IN_WORDS: &str = "a fence (part of `after`, `sleep` or `read_latest`)";

/// The number in the commit of a plain write to a watched table. No transaction has it, or one of those
/// below.
pub const PLAIN_WRITE: u32 = u32::MAX;
/// The number in the commit of a plain write that a fence follows, so that there is a place for a checkpoint.
pub const WRITE_BEFORE_FENCE: u32 = u32::MAX - 1;
/// The commit of reads that were made anew has this number, plus what [`Body::Reread`] would have. Since the
/// same version.
pub const FIRST_REREAD: u32 = 1 << 31;
/// How many such numbers there are.
pub const REREAD_TRANSACTIONS: u32 = 1 << 30;

/// The longest name of a function, in bytes.
pub const FUNCTION_NAME_MAX_BYTES: usize = 256;

/// The value that stands for a deletion in an external table. No function can write it.
pub const DELETION: &[u8; 32] =
    b"\xffhalfmoon deleted\x00\x9c\x41\xe7\x0b\xd2\x68\x35\xfa\x8e\x17\xb3\x5d\xc4\xff";

/// A root that has an Init in some record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Begun {
    /// The root.
    pub root: InstanceId,
    /// Its place in a line, if it has one.
    pub ticket: Option<Ticket>,
}

/// What a record with the tag *intent* says about roots.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Intent {
    /// The record has the Inits of these roots. There can be two: the first step of a root has its Init, and
    /// may also start a detached root.
    Inits([Option<Begun>; 2]),
    /// The record is a checkpoint. It may wake the root.
    Checkpoint {
        /// The root that goes on from here.
        root: InstanceId,
        /// The position at which the root began.
        began: SeqNum,
        /// The root's place in a line, if it has one.
        ticket: Option<Ticket>,
    },
    /// The record is the Finish of this root.
    Finish(InstanceId),
    /// The record suspends this root. No engine has it any more.
    Suspend(InstanceId),
}

/// Parses a record with the tag *intent*. From these records, engines find the roots that have an Init and no
/// Finish.
pub fn intent(payload: &[u8]) -> Result<Intent, DecodeError> {
    intent_and_kept(payload, |_| {})
}

/// Like [`intent`]. It also calls `kept` with each root whose Init in this record asks to keep the result.
pub fn intent_and_kept(
    payload: &[u8],
    kept: impl FnMut(InstanceId),
) -> Result<Intent, DecodeError> {
    let (instance, own, body) = skim(payload)?;
    let detached = body.detached().map(Init::skimmed);
    let inits = own.iter().chain(&detached);
    inits.filter(|init| init.keeps_result).map(|init| init.begun.root).for_each(kept);

    if let Body::Finish { .. } = body {
        return Ok(Intent::Finish(instance));
    }
    if let Body::Suspend { .. } = body {
        return Ok(Intent::Suspend(instance));
    }
    if let Body::Checkpoint { began, .. } = body {
        return Ok(Intent::Checkpoint {
            root: instance,
            began,
            ticket: own.and_then(|it| it.begun.ticket),
        });
    }
    Ok(Intent::Inits([own, detached].map(|init| Some(init?.begun))))
}

/// What every engine needs of each Init.
#[derive(Clone, Copy)]
struct SkimmedInit {
    begun: Begun,
    keeps_result: bool,
}

/// The instance of a record, the root of its Init, and its body without names and values.
fn skim(payload: &[u8]) -> Result<(InstanceId, Option<SkimmedInit>, Body), DecodeError> {
    let mut reader = Reader::skimming(payload, WHAT);
    let (instance, root) = skim_head(&mut reader)?;
    let body = Body::decode(&mut reader)?;
    reader.finish().map(|()| (instance, root, body))
}

/// Takes what comes before the body.
fn skim_head(reader: &mut Reader<'_>) -> Result<(InstanceId, Option<SkimmedInit>), DecodeError> {
    let (instance, _run) = (reader.instance()?, reader.run()?);
    let root = reader.option(|reader| Init::decode(reader).map(|init| init.skimmed()))?;
    ArgumentHash::decode(reader).map(|_| (instance, root))
}

/// Like [`Entry::written_value`], for a payload. This does not parse the other writes of a long record.
pub fn written_value(
    payload: &[u8],
    object: &Object,
) -> Result<Option<Option<Stored>>, DecodeError> {
    let mut reader = Reader::skimming(payload, WHAT);
    skim_head(&mut reader)?;
    match reader.u8()? {
        1 => {
            let is_own = reader.bytes(TABLE_NAME_MAX_BYTES)? == object.table.as_bytes()
                && reader.bytes(KEY_MAX_BYTES)? == &*object.key;
            is_own.then(|| Reader::new(reader.rest(), WHAT).option(Stored::decode)).transpose()
        }
        kind @ (5 | 37) => {
            take_commit_head(&mut reader, kind).and_then(|_| find_write(reader.rest(), object))
        }
        25 | 30 => find_write(reader.rest(), object),
        _ => Ok(Entry::decode(payload)?.written_value(object).map(Option::<&Stored>::cloned)),
    }
}

/// A flag of an Init: the function is declared `read_only`.
const READ_ONLY: u8 = 1;
/// A flag of an Init: the result is not kept once the root's records are trimmed. Release 0.1.0 never sets
/// this flag, so all of its results are kept.
const RESULT_FORGOTTEN: u8 = 2;
/// A flag of an Init: the flags are followed by the root's place in a trace.
const TRACED: u8 = 4;
/// A flag of an Init: it ends with a seed.
const SEEDED: u8 = 8;
/// A flag of an Init: after the seed comes the time of a delayed start.
const DELAYED: u8 = 16;
/// A flag of an Init: after the seed comes the root's parent.
const CHILD: u8 = 32;
/// A flag of an Init: after the seed and the launch comes the root's provenance.
const PROVENANCE: u8 = 64;
/// A flag of an Init: it ends with the root's lineage, and with what it says about queues.
const LINEAGE: u8 = 128;
/// A flag after a lineage: what the Init says about queues follows.
const QUEUING: u8 = 1;
/// A flag after a lineage: the Init ends with the root's terms.
const TERMS: u8 = 2;
/// A flag after a lineage: after the terms comes how long the root's result is kept.
const KEPT_FOR: u8 = 4;

/// The kind of a record, for counts of appends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A standalone Init, or a checkpoint.
    Init,
    /// A step other than a fence or a marker. Records that write without being a step are counted here, too.
    Step,
    /// A fence, or another empty step.
    Fence,
    /// The Finish of an instance.
    Finish,
    /// A request to cancel.
    Cancel,
    /// A choice of the function version for later attempts.
    Resume,
    /// The notice of a rival.
    Rival,
}

/// The kind of the record with this payload. `None`: the payload does not parse.
#[must_use]
pub fn kind(payload: &[u8]) -> Option<Kind> {
    skim(payload).ok().map(|(.., body)| body.kind())
}

impl Body {
    /// The kind of a record with this body.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Init | Self::Checkpoint { .. } => Kind::Init,
            Self::Fence | Self::Marker { .. } | Self::Reread { .. } => Kind::Fence,
            Self::Finish { .. } => Kind::Finish,
            Self::Cancel | Self::Ask => Kind::Cancel,
            Self::Rival => Kind::Rival,
            Self::Resume { .. } => Kind::Resume,
            Self::Write { .. }
            | Self::Batch { .. }
            | Self::Import { .. }
            | Self::Read { .. }
            | Self::WriteIntent { .. }
            | Self::WriteDone { .. }
            | Self::Commit { .. }
            | Self::TooManyConflicts { .. }
            | Self::Conflict { .. }
            | Self::SideEffect { .. }
            | Self::Try { .. }
            | Self::GivenUp(_)
            | Self::Select { .. }
            | Self::Detached(_)
            | Self::KeyTaken { .. }
            | Self::Start { .. }
            | Self::Page { .. }
            | Self::CallIntent { .. }
            | Self::CallDone { .. }
            | Self::Waited(_)
            | Self::Suspend { .. }
            | Self::Change { .. }
            | Self::Begin => Kind::Step,
        }
    }
}

/// An object: a key of a table. A clone allocates nothing.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Object {
    /// Full name of the table.
    pub table: Arc<str>,
    /// The key within the table.
    pub key: Arc<[u8]>,
}

impl Object {
    /// The first bytes of the key, as a number. A lower number means a lower key, so most comparisons of a
    /// sort need nothing else.
    #[must_use]
    pub fn key_prefix(&self) -> u64 {
        let short = || self.key.iter().zip([56, 48, 40, 32, 24, 16, 8]);
        let short = || short().map(|(byte, shift)| u64::from(*byte) << shift).sum();
        self.key.first_chunk().copied().map_or_else(short, u64::from_be_bytes)
    }
}

/// How the starts, calls and ends of a tree are logged. The root decides this, and its callees inherit it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
#[repr(u8)]
pub enum Mode {
    /// Calls append nothing, and the Init is merged into the first step.
    #[default]
    Halfmoon = 0,
    /// As in Boki, an earlier system: a root waits until its start and its end are in the log, and a call
    /// appends four records.
    Boki = 1,
    /// Nothing is logged; operations on logged tables are refused.
    Unlogged = 2,
}

/// How far an instance has come: its cursor and its counter.
///
/// When a callee has ended, its caller takes the larger cursor and the larger counter of the two. If the
/// counter is above 0, the instance has made log-free writes since its last step.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug)]
pub struct Point {
    /// The position up to which the instance has seen the log.
    pub cursor: SeqNum,
    /// The number of log-free writes since the cursor moved.
    pub counter: u32,
}

/// How an instance ended.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[repr(u8)]
pub enum Status {
    /// The function returned a value.
    Returned = 0,
    /// The function returned an error; the value describes it.
    Failed = 1,
    /// A cancel request took effect; the value is empty.
    Cancelled = 2,
    /// The instance was parked; the value says why. This is never in the log.
    Parked = 3,
}

/// A value as a record holds it.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub enum Stored {
    /// A small value, in the record itself.
    Inline(Vec<u8>),
    /// A large value, which is in the state store under this id. It is durable there before the record is
    /// appended.
    Large(ValueId),
    /// A large value that differs little from one in the state store. Only a commit writes this.
    Patched(Box<Patched>),
}

/// Where a value lies in the state store.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct StoredValue {
    /// The object that the value belongs to.
    pub object: Object,
    /// The id of the value.
    pub id: ValueId,
}

/// The place of a root in a distributed trace (W3C Trace Context).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trace {
    /// The id of the trace.
    pub id: u128,
    /// The span that the root belongs to. 0: there is none yet.
    pub span: u64,
}

/// What one call has for itself, although an earlier call may have had the same idempotency key, and so the
/// same id.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Seed {
    /// Random bits that no client learns. The random numbers of the root and its callees come from them.
    pub secret: u128,
    /// The time at which the root began, by the sequencer's clock, in ns since 1970. A detached root without
    /// a key has 0 here, because it begins at a new record.
    pub began_ns: u64,
    /// Whether the root's id comes from an idempotency key.
    pub has_key: bool,
    /// Whether a replay has to repeat the arguments of its own version. That holds for calls that have begun
    /// since lane version 13, and for those that they start.
    pub is_compared: bool,
}

/// What is special about the start of a root.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Launch {
    /// Nothing is.
    #[default]
    Plain,
    /// The root is suspended before its function begins, until this time, in ns since 1970.
    Delayed(u64),
    /// The root is a *child* of this root, which waits for its end.
    ChildOf(InstanceId),
}

/// Who has started a root, for people. It changes nothing in what the root does. Only a root with a [`Seed`]
/// has one in the log. It is empty for a client that has sent neither a key nor a token.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Provenance {
    /// The idempotency key, or nothing. It has at most [`KEY_MAX_BYTES`].
    pub key: Vec<u8>,
    /// The caller in words, or nothing for a client without a token. It has at most [`KEY_MAX_BYTES`].
    pub caller: String,
    /// When a detached root was started, in ns since 1970. Any other root has 0 here, and a time in its seed.
    pub at_ns: u64,
}

/// What a root takes over from its earlier runs, and from the root that has started it. The first run of a
/// client's request has nothing here.
///
/// For each position, `None` is the one at which the root has first begun.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Lineage {
    /// The run from which the names of callees and of detached roots follow. `None`: the present one.
    pub first_run: Option<RunId>,
    /// The root sees functions and tables as they were declared at this position.
    pub declared_at: Option<SeqNum>,
    /// The roots that this one spawns see them as they were declared at this position.
    pub spawns_at: Option<SeqNum>,
    /// The root's work was decided on at this position: by a request, or by the plan of a schedule.
    pub caused_at: Option<SeqNum>,
    /// How often the function has begun anew, with another input.
    pub round: u64,
    /// What its parent or a person has decided about the root.
    pub terms: Terms,
    /// How long the root's result and its key are kept. `None`: as the cluster is set.
    pub kept_for: Option<KeptFor>,
}

/// How long a function keeps its results.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeptFor {
    /// The time from the end of a root on, in seconds.
    pub time_s: u32,
    /// Whether the cluster's time counts if that is longer.
    pub is_minimum: bool,
}

impl KeptFor {
    /// The time in a cluster that is set to `usual_ns`, in ns.
    #[must_use]
    pub fn in_cluster_ns(self, usual_ns: u64) -> u64 {
        (u64::from(self.time_s) * 1_000_000_000).max(if self.is_minimum { usual_ns } else { 0 })
    }
}

/// An Init: the part of a record that begins a root.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Init {
    /// The root's id.
    pub root: InstanceId,
    /// The initial cursor. `None`: the root is detached and has no key, and its cursor is the position of
    /// this record.
    pub cursor: Option<SeqNum>,
    /// Name of the root's function.
    pub function: FunctionName,
    /// Version of the function's binary (BLAKE3).
    pub version: [u8; 32],
    /// The root's input.
    pub input: Stored,
    /// 128 bits of a hash of the input.
    pub fingerprint: u128,
    /// How the root's tree is logged.
    pub mode: Mode,
    /// The function is declared `read_only`.
    pub read_only: bool,
    /// Whether the root's result can be asked for once its records are trimmed. If a Finish repeats the
    /// Init, that one decides.
    pub keeps_result: bool,
    /// Where the root belongs in a trace, if it is traced. Tracing changes nothing in what the root does.
    pub trace: Option<Trace>,
    /// The root's seed. `None`: the root began before all nodes knew seeds.
    pub seed: Option<Seed>,
    /// What is special about the root's start.
    pub launch: Launch,
    /// Who has started the root.
    pub provenance: Provenance,
    /// What the root has taken over.
    pub lineage: Lineage,
    /// The lines of the root and of its ancestors, if there are any.
    pub queuing: Option<Box<Queuing>>,
}

/// The payload of one record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Entry {
    /// The instance that the record belongs to.
    pub instance: InstanceId,
    /// The run of the instance's root.
    pub run: RunId,
    /// The root's Init. It is either in the root's first step, or in a record of its own. A checkpoint has an
    /// Init, too, and a Finish may repeat the Init.
    pub init: Option<Init>,
    /// What the function has asked for, if the record is a step whose body does not show that.
    pub argument_hash: Option<ArgumentHash>,
    /// What the record says.
    pub body: Body,
}

/// What is kept of a root once its Init is trimmed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeptRoot {
    /// The root's Init. A request with the same idempotency key must have the same function and input.
    pub init: Init,
    /// How the root has ended. `None`: its Finish is not folded yet, so the log still has it.
    pub end: Option<End>,
}

/// The end of a root. It is known once the root's Finish is folded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct End {
    /// Whether the root returned, failed or was cancelled.
    pub status: Status,
    /// The root's result.
    pub result: Stored,
    /// The root's cursor and counter at its end.
    pub point: Point,
    /// Until this time, in ns since 1970, the result can be asked for, and a request with the same
    /// idempotency key starts no new root.
    pub kept_until_ns: u64,
    /// What the root has done, for people.
    pub trail: Option<Stored>,
}

/// What a record says. The record is a step, unless this is `Init`, `Finish`, `Cancel`, `Resume`,
/// `Checkpoint`, `Import`, or one of those from `Suspend` on. A field `call` is the number that the caller
/// has given to one of its calls.
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "each variant's comment tells of its fields")]
pub enum Body {
    /// Nothing besides the Init.
    Init,
    /// A write of an object in a `halfmoon-read` table. Without a value, the object is deleted.
    Write { object: Object, value: Option<Stored> },
    /// Writes of different objects in `halfmoon-read` tables, in the order in which the function made them.
    Batch { writes: Vec<(Object, Option<Stored>)> },
    /// A read of an object's cell. Without a value, there was no such object.
    Read { object: Object, value: Option<Stored> },
    /// Under the protocol `boki`, the start of a write. The position of this record gives the write its rank.
    WriteIntent { object: Object },
    /// Under the protocol `boki`, the end of a write.
    WriteDone { object: Object },
    /// The commit of the transaction with this number. The transaction has read its objects as they were at
    /// `cursor`, unless it has `followed` other commits. An object without a value is deleted.
    Commit {
        transaction: u32,
        cursor: SeqNum,
        followed: Option<Followed>,
        writes: Vec<(Object, Option<Stored>)>,
    },
    /// The transaction with this number was given up after many conflicts. Only earlier releases write this:
    /// now, a transaction runs until it commits.
    TooManyConflicts { transaction: u32 },
    /// A write is refused, because its object has changed since the instance has read it. If it is part of a
    /// transaction, that one is refused.
    Conflict { object: Object, transaction: Option<u32> },
    /// An empty step that a replay takes early: at its first read after so many moves of its cursor. So the
    /// reads from there on are at this record. Since the same version.
    Reread { cursor_moves: u32 },
    /// The result of a side effect, and the name that the function has given to the effect. Only a tree with
    /// a [`Seed`] records names.
    SideEffect { name: Option<Vec<u8>>, result: Stored },
    /// The attempt that has appended this may send its side effect once. `at_ns` is the time of the
    /// sequencer's clock.
    Try { at_ns: u64 },
    /// A side effect has no result, and is not sent any more. Since the same version.
    GivenUp(GivenUp),
    /// An empty step.
    Fence,
    /// The function has waited for the first of several calls to end, and `call` has ended first.
    Select { call: u32 },
    /// The Init of a detached root: one that a function has started, and does not wait for.
    Detached(Box<Init>),
    /// A function has started no root, because a call with its idempotency key exists. `is_same` says whether
    /// that has the same input.
    KeyTaken { is_same: bool },
    /// Under [`Mode::Boki`], the start of a call.
    CallIntent { call: u32 },
    /// Under [`Mode::Boki`], the end of a call.
    CallDone { call: u32, status: Status, result: Stored, point: Point },
    /// Under [`Mode::Boki`], the start of a callee.
    Begin,
    /// The end of the instance. A root whose end has to outlive its records writes it into the
    /// [wait table](crate::wait). `trail` is what a root has done, for people, or the read set of a callee.
    Finish {
        status: Status,
        result: Stored,
        point: Point,
        writes: Vec<(Object, Option<Stored>)>,
        trail: Option<Stored>,
    },
    /// A request to cancel the root `instance`.
    Cancel,
    /// A choice of the function version for further attempts of the root `instance`. If `current` is true,
    /// they run the version that was deployed when this record was appended. Otherwise, they run the version
    /// in the root's Init. `starts` has the calls and spawns that they have to repeat.
    Resume { current: bool, starts: Option<Stored> },
    /// A checkpoint. The root goes on from this record as a new run, and the record has the Init of that run.
    ///
    /// - `began` is the position at which the root began.
    /// - `resume_seq` is the position of the `Resume` that has chosen the current function version, if there
    ///   is one. The root then runs the version that was deployed as of that position.
    /// - `history` has what an attempt needs to know of the time before the checkpoint.
    /// - `woken` is set if the root was ever suspended. It then counts as begun where it was last woken.
    Checkpoint { began: SeqNum, resume_seq: Option<SeqNum>, history: Stored, woken: Option<Woken> },
    /// An empty step before a call. It gives a long-running root a place for a checkpoint.
    Marker { call: u32 },
    /// The value of an object whose table changes from `halfmoon-write` to `halfmoon-read`. The value was in
    /// the object's cell, and readers of the log now find it here. The engine that switches the table appends
    /// this. After a switch to `halfmoon-write`, an import without a value removes the object from the log.
    /// The record belongs to no instance.
    Import { object: Object, value: Option<Stored> },
    /// The outcome of a wait.
    Waited(Waited),
    /// An encoded [`Page`](crate::scan::Page) of a scan. `asked` is a hash of the table and the range.
    Page { asked: u64, page: Stored },
    /// The Init of a detached root, with writes to the [wait table](crate::wait). The root is a child, or the
    /// run of a schedule. In that case, the record belongs to no instance.
    Start { init: Box<Init>, writes: Vec<(Object, Option<Stored>)> },
    /// The end of a run, at the place of the root's next step. The record writes the root's objects in the
    /// [wait table](crate::wait).
    Suspend { writes: Vec<(Object, Option<Stored>)> },
    /// A request to cancel the root `instance` at its next wait.
    Ask,
    /// Writes that belong to no instance: a promise is resolved from outside, or a mark is deleted.
    Change { writes: Vec<(Object, Option<Stored>)> },
    /// An engine attempts the run `run`, which belongs to another engine.
    Rival,
}

/// What a commit says of a body that has run before earlier commits were in the log. That body has read its
/// objects as they are just before its own record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Followed {
    /// The body was told no earlier time than this, in ns since 1970.
    pub earliest_now_ns: u64,
}

/// What a function gets in place of the result of a side effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GivenUp {
    /// Whether the root is cancelled. Otherwise, the side effect has reached a limit.
    pub is_cancelled: bool,
    /// The error. It has at most [`KEY_MAX_BYTES`].
    pub error: String,
}

/// The outcome of a wait.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Waited {
    /// The condition with this index holds.
    Changed(u8),
    /// The deadline has passed.
    TimedOut,
    /// Somebody has asked to cancel the root.
    Cancelled,
    /// The root cannot be suspended, because its journal is too long.
    TooLong,
}

/// What a checkpoint says of a root that was once suspended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Woken {
    /// The root sees functions and tables as they were declared at this position.
    pub declared_at: SeqNum,
    /// If the checkpoint is the *Wake* that ends a suspension, it deletes the root's objects in the
    /// [wait table](crate::wait), and may write the pace of its line. Later checkpoints write nothing.
    pub writes: Vec<(Object, Option<Stored>)>,
}

impl Object {
    /// The object under which the state store keeps the large values of an instance.
    #[must_use]
    pub fn of_instance(instance: InstanceId) -> Self {
        Self { table: INSTANCE_TABLE.into(), key: instance.0.to_le_bytes().into() }
    }

    /// The instance whose large values are kept under `object`; `None` if this is an ordinary object.
    #[must_use]
    pub fn instance_of(object: ObjectKey<'_>) -> Option<InstanceId> {
        let id = object.key.try_into().ok()?;
        (object.table == INSTANCE_TABLE).then(|| InstanceId(u128::from_le_bytes(id)))
    }

    /// The tag of the object's write records.
    #[must_use]
    pub fn tag(&self) -> Tag {
        tag::object(&self.table, &self.key)
    }
}

impl Init {
    /// The root's place in a line, if it has one.
    #[must_use]
    pub fn ticket(&self) -> Option<Ticket> {
        self.queuing.as_ref()?.ticket
    }

    fn skimmed(&self) -> SkimmedInit {
        let begun = Begun { root: self.root, ticket: self.ticket() };
        SkimmedInit { begun, keeps_result: self.keeps_result }
    }

    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        out.u128(self.root.0).option(self.cursor, |out, cursor| {
            out.seq(cursor);
        });
        out.text(&self.function).raw(&self.version);
        self.input.encode(out);

        let mut flags = 0;
        if self.read_only {
            flags |= READ_ONLY;
        }
        if !self.keeps_result {
            flags |= RESULT_FORGOTTEN;
        }
        if self.trace.is_some() {
            flags |= TRACED;
        }
        if self.seed.is_some() {
            flags |= SEEDED;
        }
        let Provenance { key, caller, at_ns } = &self.provenance;
        if !key.is_empty() || !caller.is_empty() || *at_ns != 0 {
            flags |= PROVENANCE;
        }
        if self.lineage != Lineage::default() || self.queuing.is_some() {
            flags |= LINEAGE;
        }
        flags |= match self.launch {
            Launch::Plain => 0,
            Launch::Delayed(_) => DELAYED,
            Launch::ChildOf(_) => CHILD,
        };
        out.u128(self.fingerprint).u8(self.mode as u8).u8(flags);
        if let Some(Trace { id, span }) = self.trace {
            out.u128(id).u64(span);
        }
        if let Some(Seed { secret, began_ns, has_key, is_compared }) = self.seed {
            out.u128(secret).u64(began_ns).u8(u8::from(has_key) | u8::from(is_compared) << 1);
        }
        match self.launch {
            Launch::Plain => {}
            Launch::Delayed(at_ns) => drop(out.u64(at_ns)),
            Launch::ChildOf(parent) => drop(out.u128(parent.0)),
        }
        if flags & PROVENANCE != 0 {
            out.bytes(key).text(caller).u64(*at_ns);
        }
        if flags & LINEAGE != 0 {
            self.lineage.encode(out);
            let terms = Some(self.lineage.terms).filter(|terms| *terms != Terms::default());
            let parts = self.queuing.as_ref().map_or(0, |_| QUEUING) | terms.map_or(0, |_| TERMS);
            out.u8(parts | self.lineage.kept_for.map_or(0, |_| KEPT_FOR));
            self.queuing.iter().for_each(|queuing| queuing.encode(out));
            terms.iter().for_each(|terms| terms.encode(out));
            if let Some(KeptFor { time_s, is_minimum }) = self.lineage.kept_for {
                out.u32(time_s).u8(is_minimum.into());
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let mut init = Self {
            root: reader.instance()?,
            cursor: reader.option(Reader::seq)?,
            function: reader.copied_text(FUNCTION_NAME_MAX_BYTES, FunctionName::recorded)?,
            version: take_version(reader)?,
            input: Stored::decode(reader)?,
            fingerprint: reader.u128()?,
            mode: match reader.u8()? {
                0 => Mode::Halfmoon,
                1 => Mode::Boki,
                2 => Mode::Unlogged,
                other => return Err(reader.invalid_value(u64::from(other))),
            },
            read_only: false,
            keeps_result: true,
            trace: None,
            seed: None,
            launch: Launch::Plain,
            provenance: Provenance::default(),
            lineage: Lineage::default(),
            queuing: None,
        };

        let flags = reader.u8()?;
        init.read_only = flags & READ_ONLY != 0;
        init.keeps_result = flags & RESULT_FORGOTTEN == 0;
        if flags & TRACED != 0 {
            init.trace = Some(Trace { id: reader.u128()?, span: reader.u64()? });
        }
        if flags & SEEDED != 0 {
            let (secret, began_ns) = (reader.u128()?, reader.u64()?);
            let (has_key, is_compared) = match reader.u8()? {
                bits @ ..4 => (bits & 1 != 0, bits & 2 != 0),
                other => return Err(reader.invalid_value(other.into())),
            };
            init.seed = Some(Seed { secret, began_ns, has_key, is_compared });
        }
        init.launch = match flags & (DELAYED | CHILD) {
            0 => Launch::Plain,
            DELAYED => Launch::Delayed(reader.u64()?),
            CHILD => Launch::ChildOf(reader.instance()?),
            _ => return Err(reader.invalid_value(u64::from(flags))),
        };
        if flags & PROVENANCE != 0 {
            // An empty provenance has no encoding.
            if reader.rest().starts_with(&[0; 16]) {
                return Err(reader.invalid_value(u64::from(flags)));
            }
            let key = reader.copied(KEY_MAX_BYTES)?;
            let caller = reader.copied_text(KEY_MAX_BYTES, str::to_owned)?;
            init.provenance = Provenance { key, caller, at_ns: reader.u64()? };
        }
        if flags & LINEAGE != 0 {
            init.lineage = Lineage::decode(reader)?;
            let parts = reader.u8()?;
            if parts & QUEUING != 0 {
                init.queuing = Some(Box::new(Queuing::decode(reader)?));
            }
            if parts & TERMS != 0 {
                init.lineage.terms = Terms::decode(reader)?;
            }
            if parts & KEPT_FOR != 0 {
                let (time_s, is_minimum) = (reader.u32()?, reader.flag()?);
                init.lineage.kept_for = Some(KeptFor { time_s, is_minimum });
            }
            if parts > QUEUING | TERMS | KEPT_FOR
                || parts == 0 && init.lineage == Lineage::default()
            {
                return Err(reader.invalid_value(u64::from(flags)));
            }
        }
        Ok(init)
    }
}

impl Lineage {
    /// The positions as of which the root or those that it spawns see functions, if they are not its own.
    pub fn deployments(&self) -> impl Iterator<Item = SeqNum> + use<> {
        self.declared_at.into_iter().chain(self.spawns_at)
    }

    fn encode(&self, out: &mut Writer<'_>) {
        out.option(self.first_run, |out, run| {
            out.u128(run.0);
        });
        for position in [self.declared_at, self.spawns_at, self.caused_at] {
            out.option(position, |out, position| {
                out.seq(position);
            });
        }
        out.u64(self.round);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(Self {
            first_run: reader.option(Reader::run)?,
            declared_at: reader.option(Reader::seq)?,
            spawns_at: reader.option(Reader::seq)?,
            caused_at: reader.option(Reader::seq)?,
            round: reader.u64()?,
            terms: Terms::default(),
            kept_for: None,
        })
    }
}

impl KeptRoot {
    /// The encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(INIT_LIKELY_BYTES);
        let mut out = Writer(&mut bytes);
        self.init.encode(&mut out);
        out.option(self.end.as_ref(), |out, end| {
            put_end(out, end.status, &end.result, end.point);
            out.u64(end.kept_until_ns);
            // Without this part, earlier releases can read the encoding.
            end.trail.iter().for_each(|trail| trail.encode(out));
        });
        bytes
    }

    /// Parses an encoding.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "kept result");
        let init = Init::decode(&mut reader)?;
        let end = reader.option(|reader| {
            let (status, result, point) = take_end(reader)?;
            let kept_until_ns = reader.u64()?;
            let trail = (!reader.rest().is_empty()).then(|| Stored::decode(reader)).transpose()?;
            Ok(End { status, result, point, kept_until_ns, trail })
        })?;
        reader.finish()?;
        Ok(Self { init, end })
    }

    /// Calls `take` for the input, the result and the trail, if they are values of the state store.
    pub fn stored_values(&self, mut take: impl FnMut(StoredValue)) {
        let of_end = self.end.iter().flat_map(|end| std::iter::once(&end.result).chain(&end.trail));
        for value in std::iter::once(&self.init.input).chain(of_end) {
            if let Some(id) = value.id() {
                take(StoredValue { object: Object::of_instance(self.init.root), id });
            }
        }
    }
}

impl Stored {
    /// The stored value that this names.
    #[must_use]
    pub fn id(&self) -> Option<ValueId> {
        match self {
            Self::Inline(_) => None,
            Self::Large(id) => Some(*id),
            Self::Patched(patched) => Some(patched.id),
        }
    }

    /// The same, and the stored patch that it names.
    pub fn ids(&self) -> impl Iterator<Item = ValueId> + use<> {
        let stored_patch = if let Self::Patched(it) = self { it.stored_patch() } else { None };
        self.id().into_iter().chain(stored_patch)
    }

    /// The bytes of the value or of the patch that are in the record itself.
    #[must_use]
    pub fn inline_bytes(&self) -> usize {
        match self {
            Self::Inline(bytes) => bytes.len(),
            Self::Large(_) => 0,
            Self::Patched(patched) => patched.patch.as_bytes().len(),
        }
    }

    pub(crate) fn encode(&self, out: &mut Writer<'_>) {
        match self {
            Self::Inline(bytes) => _ = out.u8(0).bytes(bytes),
            Self::Large(id) => _ = out.u8(1).u128(id.0),
            Self::Patched(patched) => patched.encode(out.u8(2 + u8::from(patched.basis.is_some()))),
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match reader.u8()? {
            0 => Ok(Self::Inline(reader.copied(VALUE_MAX_BYTES)?)),
            1 => Ok(Self::Large(reader.value_id()?)),
            kind @ (2 | 3) => Ok(Self::Patched(Box::new(Patched::decode(reader, kind == 3)?))),
            other => Err(reader.invalid_value(u64::from(other))),
        }
    }
}

impl Entry {
    /// The record's payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(self.likely_bytes());
        let mut out = Writer(&mut bytes);
        out.u128(self.instance.0).u128(self.run.0);
        out.option(self.init.as_ref(), |out, init| init.encode(out));
        if let Some(argument_hash) = self.argument_hash {
            argument_hash.encode(&mut out);
        }
        self.body.encode(&mut out);
        bytes
    }

    /// Enough room for the payload of most records, so that it is allocated once.
    fn likely_bytes(&self) -> usize {
        let inline = Stored::inline_bytes;
        let inits = self.inits().map(|init| INIT_LIKELY_BYTES + inline(&init.input));
        let writes = self.writes().map(|(_, value)| PART_LIKELY_BYTES + value.map_or(0, inline));
        PART_LIKELY_BYTES + inits.chain(writes).sum::<usize>()
    }

    /// Parses a payload.
    pub fn decode(payload: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(payload, WHAT);
        let entry = Self {
            instance: reader.instance()?,
            run: reader.run()?,
            init: reader.option(Init::decode)?,
            argument_hash: ArgumentHash::decode(&mut reader)?,
            body: Body::decode(&mut reader)?,
        };
        reader.finish()?;
        Ok(entry)
    }

    /// The Init of `root`, if it is in this record.
    pub fn init_of(&self, root: InstanceId) -> Option<&Init> {
        self.inits().find(|init| init.root == root)
    }

    /// The Inits in this record: that of its own root, and that of the detached root that it starts.
    pub fn inits(&self) -> impl Iterator<Item = &Init> {
        self.init.iter().chain(self.body.detached())
    }

    /// The objects that this record writes, each with its new value. `None`: the object is deleted.
    pub fn writes(&self) -> impl Iterator<Item = (&Object, Option<&Stored>)> {
        let single_write =
            if let Body::Write { object, value } | Body::Import { object, value } = &self.body {
                Some((object, value.as_ref()))
            } else {
                None
            };
        let listed = self.body.listed_writes().iter();
        single_write.into_iter().chain(listed.map(|(object, value)| (object, value.as_ref())))
    }

    /// Calls `take` for each value of the state store that this record names.
    pub fn stored_values(&self, mut take: impl FnMut(StoredValue)) {
        let mut take_large = |object: &Object, value: &Stored| {
            value.ids().for_each(|id| take(StoredValue { object: object.clone(), id }));
        };

        for init in self.inits() {
            take_large(&Object::of_instance(init.root), &init.input);
        }

        let own = Object::of_instance(self.instance);
        if let Body::Write { object, value: Some(value) }
        | Body::Import { object, value: Some(value) }
        | Body::Read { object, value: Some(value) } = &self.body
        {
            take_large(object, value);
        } else if let Body::SideEffect { result, .. }
        | Body::CallDone { result, .. }
        | Body::Finish { result, .. }
        | Body::Page { page: result, .. }
        | Body::Resume { starts: Some(result), .. }
        | Body::Checkpoint { history: result, .. } = &self.body
        {
            take_large(&own, result);
        }
        if let Body::Finish { trail: Some(trail), .. } = &self.body {
            take_large(&own, trail);
        }
        for (object, value) in self.body.listed_writes() {
            value.iter().for_each(|value| take_large(object, value));
        }
    }

    /// What this record writes to `object`. The outer `None`: it does not write to this object. The inner
    /// `None`: it deletes the object.
    pub fn written_value(&self, object: &Object) -> Option<Option<&Stored>> {
        self.writes().find(|(written, _)| *written == object).map(|(_, value)| value)
    }
}

impl Body {
    /// The writes of a record that has a list of them.
    pub fn listed_writes(&self) -> &[(Object, Option<Stored>)] {
        if let Self::Commit { writes, .. }
        | Self::Batch { writes }
        | Self::Suspend { writes }
        | Self::Change { writes }
        | Self::Start { writes, .. }
        | Self::Finish { writes, .. }
        | Self::Checkpoint { woken: Some(Woken { writes, .. }), .. } = self
        {
            writes
        } else {
            &[]
        }
    }

    /// Set if the record says where reads were made anew: the moves of the cursor before the first of them.
    pub fn reread(&self) -> Option<u32> {
        if let Self::Commit { transaction, .. } = self {
            return transaction.checked_sub(FIRST_REREAD).filter(|it| *it < REREAD_TRANSACTIONS);
        }
        if let Self::Reread { cursor_moves } = self { Some(*cursor_moves) } else { None }
    }

    /// Whether the record ends the suspension of a root.
    pub fn is_wake(&self) -> bool {
        matches!(self, Self::Checkpoint { woken: Some(woken), .. } if !woken.writes.is_empty())
    }

    /// The Init of the detached root that this record starts, if it starts one.
    pub fn detached(&self) -> Option<&Init> {
        if let Self::Detached(init) | Self::Start { init, .. } = self { Some(init) } else { None }
    }

    /// The kind of the record, in words, for errors.
    pub const fn description(&self) -> &'static str {
        match self {
            Self::Init => "an Init",
            Self::Write { .. } | Self::Batch { .. } => "a write",
            Self::Read { .. } => "a read",
            Self::WriteIntent { .. } => "the start of a write",
            Self::WriteDone { .. } => "the end of a write",
            Self::Commit { transaction: FIRST_REREAD.., .. } => "a write",
            Self::Commit { .. } | Self::TooManyConflicts { .. } => "a transaction",
            Self::Conflict { .. } => "a write of an object that had changed",
            Self::Reread { .. } => "a read that was made anew",
            Self::SideEffect { .. } | Self::Try { .. } | Self::GivenUp(_) => "a side effect",
            Self::Fence => FENCE_IN_WORDS,
            Self::Select { .. } => "a wait for the first of several calls",
            Self::Detached(_) | Self::KeyTaken { .. } => "a spawn",
            Self::CallIntent { .. } => "the start of a call",
            Self::CallDone { .. } => "the end of a call",
            Self::Begin => "the start of a callee",
            Self::Finish { .. } => "the end of the instance",
            Self::Cancel => "a cancel request",
            Self::Resume { .. } => "a choice of the version",
            Self::Checkpoint { .. } => "a checkpoint",
            Self::Marker { .. } => "a marker before a call",
            Self::Import { .. } => "an import",
            Self::Waited(_) => "a wait",
            Self::Page { .. } => "a scan or a read of many objects",
            Self::Start { .. } => "a call of a function that waits or is in a queue",
            Self::Suspend { .. } => "a suspension",
            Self::Ask => "a request to cancel at a wait",
            Self::Change { .. } => "a change from outside",
            Self::Rival => "the notice of a rival",
        }
    }

    fn encode(&self, out: &mut Writer<'_>) {
        match self {
            Self::Init => drop(out.u8(0)),
            Self::Write { object, value } => put_value(out.u8(1), object, value.as_ref()),
            Self::Read { object, value } => put_value(out.u8(2), object, value.as_ref()),
            Self::WriteIntent { object } => put_object(out.u8(3), object),
            Self::WriteDone { object } => put_object(out.u8(4), object),
            Self::Commit { transaction, cursor, followed, writes } => {
                put_writes(put_commit(out, *transaction, *cursor, *followed), writes);
            }
            Self::TooManyConflicts { transaction } => drop(out.u8(6).u32(*transaction)),
            Self::Conflict { object, transaction } => put_conflict(out, object, *transaction),
            Self::Reread { cursor_moves } => drop(out.u8(39).u32(*cursor_moves)),
            Self::SideEffect { name: None, result } => result.encode(out.u8(7)),
            Self::SideEffect { name: Some(name), result } => result.encode(out.u8(20).bytes(name)),
            Self::Try { at_ns } => drop(out.u8(31).u64(*at_ns)),
            Self::GivenUp(GivenUp { is_cancelled, error }) => {
                out.u8(32).u8(u8::from(*is_cancelled)).text(error);
            }
            Self::Fence => drop(out.u8(8)),
            Self::Select { call } => drop(out.u8(9).u32(*call)),
            Self::Detached(init) => init.encode(out.u8(10)),
            Self::CallIntent { call } => drop(out.u8(11).u32(*call)),
            Self::CallDone { call, status, result, point } => {
                put_end(out.u8(12).u32(*call), *status, result, *point);
            }
            Self::Begin => drop(out.u8(13)),
            Self::KeyTaken { is_same } => drop(out.u8(33).u8(u8::from(*is_same))),
            Self::Finish { status, result, point, writes, trail } => {
                let kind = kind_of_finish(writes, trail.as_ref());
                put_end(out.u8(kind), *status, result, *point);
                if kind != 14 {
                    put_writes(out, writes);
                }
                trail.iter().for_each(|trail| trail.encode(out));
            }
            Self::Cancel => drop(out.u8(15)),
            Self::Resume { current, starts } => put_resume(out, *current, starts.as_ref()),
            Self::Checkpoint { began, resume_seq, history, woken } => {
                let kind = if woken.is_some() { 23 } else { 17 };
                out.u8(kind).seq(*began).option(*resume_seq, |out, resume_seq| {
                    out.seq(resume_seq);
                });
                history.encode(out);
                if let Some(Woken { declared_at, writes }) = woken {
                    put_writes(out.seq(*declared_at), writes);
                }
            }
            Self::Marker { call } => drop(out.u8(18).u32(*call)),
            Self::Import { object, value } => put_value(out.u8(19), object, value.as_ref()),
            Self::Waited(waited) => waited.encode(out.u8(21)),
            Self::Suspend { writes } => put_writes(out.u8(22), writes),
            Self::Ask => drop(out.u8(24)),
            Self::Change { writes } => put_writes(out.u8(25), writes),
            Self::Rival => drop(out.u8(26)),
            Self::Batch { writes } => put_writes(out.u8(30), writes),
            Self::Page { asked, page } => page.encode(out.u8(27).u64(*asked)),
            Self::Start { init, writes } => {
                init.encode(out.u8(28));
                put_writes(out, writes);
            }
        }
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Init,
            1 => {
                Self::Write { object: take_object(reader)?, value: reader.option(Stored::decode)? }
            }
            2 => Self::Read { object: take_object(reader)?, value: reader.option(Stored::decode)? },
            3 => Self::WriteIntent { object: take_object(reader)? },
            4 => Self::WriteDone { object: take_object(reader)? },
            kind @ (5 | 37) => take_commit(reader, kind)?,
            6 => Self::TooManyConflicts { transaction: reader.u32()? },
            7 => Self::SideEffect { name: None, result: Stored::decode(reader)? },
            8 => Self::Fence,
            9 => Self::Select { call: reader.u32()? },
            10 => Self::Detached(Init::decode(reader)?.into()),
            11 => Self::CallIntent { call: reader.u32()? },
            12 => {
                let call = reader.u32()?;
                let (status, result, point) = take_end(reader)?;
                Self::CallDone { call, status, result, point }
            }
            13 => Self::Begin,
            kind @ (14 | 29 | 34) => take_finish(reader, kind)?,
            15 => Self::Cancel,
            kind @ (16 | 35) => take_resume(reader, kind)?,
            kind @ (17 | 23) => Self::Checkpoint {
                began: reader.seq()?,
                resume_seq: reader.option(Reader::seq)?,
                history: Stored::decode(reader)?,
                woken: match kind {
                    17 => None,
                    _ => Some(Woken { declared_at: reader.seq()?, writes: take_writes(reader)? }),
                },
            },
            18 => Self::Marker { call: reader.u32()? },
            19 => {
                Self::Import { object: take_object(reader)?, value: reader.option(Stored::decode)? }
            }
            20 => Self::SideEffect {
                name: Some(reader.copied(KEY_MAX_BYTES)?),
                result: Stored::decode(reader)?,
            },
            21 => Self::Waited(Waited::decode(reader)?),
            22 => Self::Suspend { writes: take_writes(reader)? },
            24 => Self::Ask,
            25 => Self::Change { writes: take_writes(reader)? },
            26 => Self::Rival,
            30 => Self::Batch { writes: take_writes(reader)? },
            27 => Self::Page { asked: reader.u64()?, page: Stored::decode(reader)? },
            28 => Self::Start { init: Init::decode(reader)?.into(), writes: take_writes(reader)? },
            31 => Self::Try { at_ns: reader.u64()? },
            32 => Self::GivenUp(GivenUp::decode(reader)?),
            33 => Self::KeyTaken { is_same: reader.flag()? },
            38 => Self::Conflict {
                object: take_object(reader)?,
                transaction: reader.option(Reader::u32)?,
            },
            39 => Self::Reread { cursor_moves: reader.u32()? },
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

impl GivenUp {
    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let is_cancelled = reader.flag()?;
        Ok(Self { is_cancelled, error: reader.copied_text(KEY_MAX_BYTES, str::to_owned)? })
    }
}

impl Waited {
    fn encode(self, out: &mut Writer<'_>) {
        match self {
            Self::Changed(index) => out.u8(0).u8(index),
            Self::TimedOut => out.u8(1),
            Self::Cancelled => out.u8(2),
            Self::TooLong => out.u8(3),
        };
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        Ok(match reader.u8()? {
            0 => Self::Changed(reader.u8()?),
            1 => Self::TimedOut,
            2 => Self::Cancelled,
            3 => Self::TooLong,
            other => return Err(reader.invalid_value(u64::from(other))),
        })
    }
}

/// A Finish has the oldest kind that is enough for it, so that earlier releases can read it.
const fn kind_of_finish(writes: &[(Object, Option<Stored>)], trail: Option<&Stored>) -> u8 {
    match (writes, trail) {
        ([], None) => 14,
        (_, None) => 29,
        (_, Some(_)) => 34,
    }
}

fn take_finish(reader: &mut Reader<'_>, kind: u8) -> Result<Body, DecodeError> {
    let (status, result, point) = take_end(reader)?;
    let writes = if kind == 14 { Vec::new() } else { take_writes(reader)? };
    let trail = if kind == 34 { Some(Stored::decode(reader)?) } else { None };
    if kind != kind_of_finish(&writes, trail.as_ref()) {
        return Err(reader.invalid_value(0));
    }
    Ok(Body::Finish { status, result, point, writes, trail })
}

/// Appends a commit without its writes.
fn put_commit<'a, 'b>(
    out: &'a mut Writer<'b>,
    transaction: u32,
    cursor: SeqNum,
    followed: Option<Followed>,
) -> &'a mut Writer<'b> {
    match followed {
        None => out.u8(5).u32(transaction).seq(cursor),
        Some(it) => out.u8(37).u32(transaction).seq(cursor).u64(it.earliest_now_ns),
    }
}

/// Takes what [`put_commit`] has written after the kind.
fn take_commit_head(
    reader: &mut Reader<'_>,
    kind: u8,
) -> Result<(u32, SeqNum, Option<Followed>), DecodeError> {
    let (transaction, cursor) = (reader.u32()?, reader.seq()?);
    let followed =
        if kind == 37 { Some(Followed { earliest_now_ns: reader.u64()? }) } else { None };
    Ok((transaction, cursor, followed))
}

fn take_commit(reader: &mut Reader<'_>, kind: u8) -> Result<Body, DecodeError> {
    let (transaction, cursor, followed) = take_commit_head(reader, kind)?;
    Ok(Body::Commit { transaction, cursor, followed, writes: take_writes(reader)? })
}

fn put_conflict(out: &mut Writer<'_>, object: &Object, transaction: Option<u32>) {
    put_object(out.u8(38), object);
    out.option(transaction, |out, transaction| _ = out.u32(transaction));
}

fn put_resume(out: &mut Writer<'_>, current: bool, starts: Option<&Stored>) {
    out.u8(if starts.is_some() { 35 } else { 16 }).u8(u8::from(current));
    if let Some(starts) = starts {
        starts.encode(out);
    }
}

fn take_resume(reader: &mut Reader<'_>, kind: u8) -> Result<Body, DecodeError> {
    let current = reader.flag()?;
    Ok(Body::Resume { current, starts: (kind == 35).then(|| Stored::decode(reader)).transpose()? })
}

pub(crate) fn put_object(out: &mut Writer<'_>, object: &Object) {
    out.text(&object.table).bytes(&object.key);
}

fn put_value(out: &mut Writer<'_>, object: &Object, value: Option<&Stored>) {
    put_object(out, object);
    out.option(value, |out, value| value.encode(out));
}

fn put_end(out: &mut Writer<'_>, status: Status, result: &Stored, point: Point) {
    result.encode(out.u8(status as u8));
    out.seq(point.cursor).u32(point.counter);
}

pub(crate) fn take_object(reader: &mut Reader<'_>) -> Result<Object, DecodeError> {
    let table = reader.copied_text(TABLE_NAME_MAX_BYTES, |name| name.into())?;
    let key = reader.bytes(KEY_MAX_BYTES)?;
    Ok(Object { table, key: if reader.is_skimming() { Arc::default() } else { key.into() } })
}

fn take_end(reader: &mut Reader<'_>) -> Result<(Status, Stored, Point), DecodeError> {
    let status = match reader.u8()? {
        0 => Status::Returned,
        1 => Status::Failed,
        2 => Status::Cancelled,
        3 => Status::Parked,
        other => return Err(reader.invalid_value(u64::from(other))),
    };
    let result = Stored::decode(reader)?;
    Ok((status, result, Point { cursor: reader.seq()?, counter: reader.u32()? }))
}

fn take_version(reader: &mut Reader<'_>) -> Result<[u8; 32], DecodeError> {
    let mut version = [0; 32];
    version.copy_from_slice(reader.raw(32)?);
    Ok(version)
}

#[cfg(test)]
mod tests;
