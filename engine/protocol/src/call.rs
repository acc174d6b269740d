//! Calls between functions of one tree. The caller passes an [`Envelope`] down, and gets an [`Outcome`] back.
//! Nothing is appended for either, except under [`Mode::Boki`].
//!
//! A [`Point`] is the cursor of an instance together with its counter of log-free writes. The callee begins
//! at its caller's point. After the call, the caller goes on at the later of the two ([`join_points`]).

pub use halfmoon_wire::payload::{Point, Status};
use halfmoon_wire::{FunctionName, InstanceId, RunId, SeqNum};

use crate::checkpoint::NextOperation;
use crate::payload::{Body, Seed};
use crate::reread::Look;
use crate::transaction::Frame;
use crate::{Attempt, Mode, Object, Ops, ProtocolResult, ReadSet, Refused, Stop, ids};

/// The input of a function: a value, and a fingerprint of its bytes. Requests under one idempotency key are
/// compared by the fingerprint.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct Input<V> {
    /// The value.
    pub value: V,
    /// 128 bits of a cryptographic hash of the value's bytes.
    pub fingerprint: u128,
}

/// What a callee gets from its caller: its input, and all that it must know of the tree above it.
#[derive(Clone, Debug)]
pub struct Envelope<V> {
    /// The callee's id, which is a hash of the run, the caller and the call's number.
    pub instance: InstanceId,
    /// See [`crate::root::Identity::known_as`].
    pub known_as: InstanceId,
    /// The root of the tree.
    pub root: InstanceId,
    /// The root's run.
    pub run: RunId,
    /// See [`Lineage::first_run`](crate::payload::Lineage::first_run).
    pub first_run: Option<RunId>,
    /// The root's initial cursor: the horizon of every append of the tree.
    pub horizon: SeqNum,
    /// The root's seed.
    pub seed: Option<Seed>,
    /// The position at which the root began.
    pub began: SeqNum,
    /// The caller's number for this call.
    pub call: u32,
    /// Name of the function.
    pub function: FunctionName,
    /// The input.
    pub input: V,
    /// How the tree is logged.
    pub mode: Mode,
    /// The caller's point. The callee goes on from there.
    pub point: Point,
    /// A lower bound for the times that the callee is told, in ns since 1970.
    pub earliest_now_ns: u64,
    /// Whether the callee, or a function above it, is declared `read_only`.
    pub read_only: bool,
    /// The position of the run's Init, if the caller knows that the Init is committed.
    pub init: Option<SeqNum>,
    /// The open transaction that the callee takes part in.
    pub transaction: Option<Frame<V>>,
    /// What each of its callers has read.
    pub reads: Vec<ReadSet>,
}

/// The end of an instance, as its Finish has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ended<V> {
    /// The way in which the instance has ended.
    pub status: Status,
    /// The result, or what describes the failure.
    pub result: V,
    /// The instance's point at the end, with all callees joined.
    pub point: Point,
}

/// The outcome of a call. The callee's session passes it back to the caller's.
#[derive(Clone, Debug)]
pub struct Outcome<V> {
    /// The caller's number for the call.
    pub call: u32,
    /// The callee's end.
    pub ended: Ended<V>,
    /// The transaction that the callee took part in, with its reads and writes.
    pub transaction: Option<Frame<V>>,
    /// What the callee has read.
    pub reads: ReadSet,
}

impl<V> Outcome<V> {
    /// The outcome of a call that brings its caller no more than its end.
    #[must_use]
    pub fn of(call: u32, ended: Ended<V>) -> Self {
        Self { call, ended, transaction: None, reads: ReadSet::default() }
    }
}

/// What the driver does about a call that has begun.
#[derive(Clone, Debug)]
pub enum BeginCall<V> {
    /// Run the callee: pass this envelope to [`crate::Attempt::callee`].
    Run(Box<Envelope<V>>),
    /// The callee has ended before: its outcome is in a checkpoint, or under [`Mode::Boki`] in the caller's
    /// steps. Pass it to [`Attempt::join_calls`] at once.
    Recorded(Outcome<V>),
}

/// The larger cursor and the larger counter of two points.
#[must_use]
pub fn join_points(one: Point, other: Point) -> Point {
    if broken!(JoinLexicographic) {
        let larger = (other.cursor, other.counter) > (one.cursor, one.counter);
        return if larger { other } else { one };
    }
    Point { cursor: one.cursor.max(other.cursor), counter: one.counter.max(other.counter) }
}

/// Begins a call: gives it a number, and makes the callee's envelope.
pub(crate) async fn begin<O: Ops>(
    attempt: &mut Attempt<O>,
    function: &FunctionName,
    input: Input<O::Value>,
    read_only: bool,
) -> ProtocolResult<BeginCall<O::Value>, O> {
    let in_transaction = attempt.transaction.is_some();
    if in_transaction && !attempt.outstanding.is_empty() {
        return Err(Refused::ParallelInTransaction.into());
    }

    let call = attempt.calls;
    attempt.calls += 1;
    let makes_steps = attempt.identity.mode == Mode::Boki && !in_transaction;
    if makes_steps || broken!(CheckpointBeforeCall) {
        attempt.before_step().await?;
    } else {
        attempt.cursor_moves += 1;
    }

    if !makes_steps {
        attempt.arrive_at(NextOperation::Call(call));
        attempt.mark_before_call(call).await?;
        attempt.before_look(Look::Other, call).await?;
        if let Some(outcome) = attempt.outcome_before_checkpoint(call)? {
            attempt.outstanding.insert(call);
            return Ok(BeginCall::Recorded(outcome));
        }
    }

    let read_only = read_only || attempt.identity.read_only;
    match attempt.identity.mode {
        Mode::Boki if !in_transaction => {
            log_intent(attempt, call).await?;
            if let Some(outcome) = recorded_outcome(attempt, call).await? {
                attempt.outstanding.insert(call);
                return Ok(BeginCall::Recorded(outcome));
            }
        }
        // The callee may need the Init. Inside a transaction it does not: nothing is logged before the
        // commit, and the commit can carry the Init.
        Mode::Halfmoon if !read_only && !in_transaction => attempt.post_init().await?,
        Mode::Halfmoon | Mode::Boki | Mode::Unlogged => {}
    }

    attempt.outstanding.insert(call);
    let identity = &attempt.identity;
    let mut point = attempt.point;
    if broken!(CounterNotHandedDown) {
        point.counter = 0;
    }

    Ok(BeginCall::Run(Box::new(Envelope {
        instance: ids::callee(identity.run, identity.instance, call),
        known_as: attempt.name_of_call(call),
        root: identity.root,
        run: identity.run,
        first_run: identity.lineage.first_run,
        horizon: identity.horizon,
        seed: identity.seed,
        began: attempt.began,
        call,
        function: function.clone(),
        input: input.value,
        mode: identity.mode,
        point,
        earliest_now_ns: attempt.earliest_now_ns,
        read_only,
        init: attempt.known_init(),
        transaction: attempt.frame_for_callee(),
        reads: match attempt.is_shielded || broken!(ReadsNotHandedDown) {
            true => Vec::new(),
            false => attempt.reads.for_callee(), // CW4
        },
    })))
}

/// Joins callees that have ended. The caller goes on with the largest cursor and the largest counter among
/// its own point and theirs.
pub(crate) async fn join_calls<O: Ops>(
    attempt: &mut Attempt<O>,
    mut outcomes: Vec<Outcome<O::Value>>,
) -> ProtocolResult<Vec<Ended<O::Value>>, O> {
    outcomes.sort_by_key(|outcome| outcome.call);
    for outcome in &outcomes {
        if !attempt.outstanding.remove(&outcome.call) {
            return Err(Refused::NoSuchCall.into());
        }
    }

    let mut ended = Vec::with_capacity(outcomes.len());
    for mut outcome in outcomes {
        if let Some(frame) = outcome.transaction.take() {
            attempt.take_frame(frame);
            // A checkpoint does not carry over what a callee has done in a transaction.
            attempt.answers.give_up();
        } else if attempt.identity.mode == Mode::Boki {
            outcome.ended = log_done(attempt, outcome.call, outcome.ended).await?;
        } else {
            attempt.note_call(outcome.call, &outcome.ended);
        }

        if broken!(JoinForgetsCallee) {
            attempt.point = outcome.ended.point;
        } else if !broken!(PointNotReturned) {
            attempt.point = join_points(attempt.point, outcome.ended.point);
        }
        if !broken!(ReadsNotReturned) {
            let stretch = attempt.stretch_of_call(outcome.call);
            attempt.reads.merge(&outcome.reads, |_| stretch); // CW4
        }
        ended.push(outcome.ended);
    }

    attempt.last_written = None;
    attempt.cursor_moves += 1;
    match ended.iter().any(|ended| ended.status == Status::Cancelled) {
        true => Err(Stop::Cancelled),
        false => Ok(ended),
    }
}

/// Logs the start of a call, under [`Mode::Boki`].
async fn log_intent<O: Ops>(attempt: &mut Attempt<O>, call: u32) -> ProtocolResult<(), O> {
    let step = attempt.step(async |_, _| Ok(Body::CallIntent { call })).await?;
    if step.body != (Body::CallIntent { call }) {
        return attempt.nondeterministic(&step.body, "the start of a call");
    }
    Ok(())
}

/// Logs the end of a call, under [`Mode::Boki`]. Returns the end that is recorded, which another attempt may
/// have logged.
async fn log_done<O: Ops>(
    attempt: &mut Attempt<O>,
    call: u32,
    ended: Ended<O::Value>,
) -> ProtocolResult<Ended<O::Value>, O> {
    let (object, point) = (Object::of_instance(attempt.identity.instance), attempt.point);
    let Ended { status, result: own_result, .. } = &ended;
    let step = attempt.step(async |attempt, _| {
        let result = attempt.store_result(own_result).await?;
        Ok(Body::CallDone { call, status: *status, result, point: join_points(point, ended.point) })
    });

    let step = step.await?;
    let Body::CallDone { call: logged, status, result, point } = &step.body else {
        return attempt.nondeterministic(&step.body, "the end of a call");
    };

    if *logged != call {
        return attempt.nondeterministic(&step.body, "the end of another call");
    }

    if !step.by_other_attempt {
        return Ok(ended);
    }

    let result = attempt.load(&object, result).await?;
    Ok(Ended { status: *status, result, point: *point })
}

/// The outcome of a call under [`Mode::Boki`], if it is in the steps that the caller knows.
async fn recorded_outcome<O: Ops>(
    attempt: &mut Attempt<O>,
    call: u32,
) -> ProtocolResult<Option<Outcome<O::Value>>, O> {
    let Some(Body::CallDone { status, result, point, .. }) = attempt.known_end_of(call).await?
    else {
        return Ok(None);
    };
    let result = attempt.load(&Object::of_instance(attempt.identity.instance), &result).await?;
    Ok(Some(Outcome::of(call, Ended { status, result, point })))
}
