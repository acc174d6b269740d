//! Roots: how an attempt of a root starts, and how it goes on if another run of the root has won.
//!
//! This module also has the operations on a root from outside. They look up its end or its input, cancel it,
//! or choose the version of the function that its further attempts run.

use halfmoon_wire::wait::line::Queuing;
use halfmoon_wire::{Condition, FunctionName, InstanceId, RunId, SeqNum, ValueId, tag, wait};

use crate::call::{Ended, Input, Point};
use crate::checkpoint::LastCheckpoint;
use crate::init::InitState;
use crate::kept_root::{self, KeptRootState};
use crate::ops::{Append, AppendOutcome, StreamRecord, Value};
use crate::payload::{Body, Entry, Init, Launch, Lineage, Provenance, Seed, Stored, Trace};
use crate::step_log::{self, collision, find_last, last_step, parse};
use crate::{Attempt, Fault, INPUT_INLINE_MAX_BYTES, Mode, Object, Ops, ProtocolResult, Stop, ids};

/// A client's request to run a function.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Request<V> {
    /// Name of the function.
    pub function: FunctionName,
    /// Version of its binary (BLAKE3).
    pub version: [u8; 32],
    /// The function's input.
    pub input: Input<V>,
    /// How the tree is logged.
    pub mode: Mode,
    /// Whether the root's id comes from an idempotency key. Its Init must then be durable before the reply.
    pub keyed: bool,
    /// Whether the function is declared `read_only`.
    pub read_only: bool,
    /// The root's place in a trace, if it is traced.
    pub trace: Option<Trace>,
    /// What is special about the root's start.
    pub launch: Launch,
    /// Who starts the root.
    pub provenance: Provenance,
    /// What the root takes over from the one that starts it.
    pub lineage: Lineage,
    /// The lines of the root and of its ancestors. A root may be admitted if its line had room at
    /// [`Start::cursor`] (L3 in [`crate::queue`]).
    pub queuing: Option<Box<Queuing>>,
}

/// What a request asks for. Two requests with the same idempotency key must agree on this.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Requested {
    /// Name of the function.
    pub function: FunctionName,
    /// Fingerprint of the input.
    pub fingerprint: u128,
}

/// How to start an attempt of a root.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Start<V> {
    /// The root's id.
    pub root: InstanceId,
    /// The position at which the root begins, if the log has no Init of it. This is the engine's committed
    /// position. For a `linearizable` request, it is the end of the log, which the engine has just asked for.
    /// It is never below the lower bound that the client has passed. If the root has a random id and no
    /// idempotency key, all attempts on one engine use the same position.
    pub cursor: SeqNum,
    /// The root's seed, if the log has no Init of it. Attempts on one engine that use the same position use
    /// the same seed. `None`: some node does not know seeds.
    pub seed: Option<Seed>,
    /// The client's request. `None`: this is a takeover, and the log has the request.
    pub request: Option<Request<V>>,
}

/// What a start led to.
pub enum Started<O: Ops> {
    /// Run the function.
    Run(Box<Attempt<O>>),
    /// The root has ended before. The client gets this end as its reply.
    Ended(Ended<O::Value>),
    /// There is nothing to do: no client has requested this root, and the log has no Init of it.
    Nothing,
}

/// What a driver does about an attempt whose snapshot or horizon is gone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Reload<V> {
    /// Another attempt has ended the root. This is the reply.
    Ended(Ended<V>),
    /// The attempt had no effect, because the log has no Init of its run. The driver starts over with a new
    /// cursor.
    StartOver,
}

/// The identity of an instance: everything that an attempt knows of its place in the tree.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Identity {
    /// The id of the instance.
    pub instance: InstanceId,
    /// The id that the function is told, and from which its random numbers follow. It is `instance` in a
    /// root and in a first run. Unlike `instance`, it is the same in all runs (N1 in [`crate::lineage`]).
    pub known_as: InstanceId,
    /// The root of its tree.
    pub root: InstanceId,
    /// The root's run.
    pub run: RunId,
    /// The root's initial cursor.
    pub horizon: SeqNum,
    /// Name of the function.
    pub function: FunctionName,
    /// Version of the root's binary. In a callee, this is zero: callees run the version that the root sees.
    pub version: [u8; 32],
    /// How the tree is logged.
    pub mode: Mode,
    /// Whether the instance, or one above it, is declared `read_only`.
    pub read_only: bool,
    /// The root's place in a trace, if it is traced.
    pub trace: Option<Trace>,
    /// The root's seed.
    pub seed: Option<Seed>,
    /// What is special about the start of a root. In a callee, nothing is.
    pub launch: Launch,
    /// Who has started a root that has a seed. In a callee, this is empty.
    pub provenance: Provenance,
    /// What a root has taken over. A callee has only the first run.
    pub lineage: Lineage,
    /// The lines of a root and of its ancestors. A callee has none.
    pub queuing: Option<Box<Queuing>>,
}

impl Identity {
    /// The identity of the root with this Init.
    pub(crate) fn of_root(init: Init, run: RunId, horizon: SeqNum) -> Self {
        let root = init.root;
        Self {
            instance: root,
            known_as: root,
            root,
            run,
            horizon,
            function: init.function,
            version: init.version,
            mode: init.mode,
            read_only: init.read_only,
            trace: init.trace,
            seed: init.seed,
            launch: init.launch,
            provenance: init.provenance,
            lineage: init.lineage,
            queuing: init.queuing,
        }
    }
}

/// How a root began.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Beginning {
    /// The root's Init, or that of its last checkpoint.
    pub init: Init,
    /// The position at which the root began. For a detached root, this may be 0.
    pub position: SeqNum,
}

/// How a root is cancelled.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cancel {
    /// The log takes no further step of the root's tree.
    AtOnce,
    /// The same, unless the root has made a step since it was looked at. It may then have something to undo.
    IfIdle,
    /// The function is told at its next wait, and goes on.
    AtWait,
}

/// How often a request to cancel is tried on the condition that its root has made no further step. A root
/// that has made one each time is busy, and could keep such a request out of the log for ever.
const CANCEL_TRIES_MAX: u32 = 4;

/// Starts an attempt of a root: looks up the root's steps in the local index, and decides on a run.
///
/// If the log has an Init, the attempt belongs to that Init's run. It then has the cursor, function version
/// and input of the run, whatever the request says ([`Attempt::identity`], [`Attempt::input`]). A request
/// with another input is refused with [`crate::Stop::KeyReused`]. Without an Init, the attempt belongs to the
/// run that starts at `start.cursor`. The driver calls this again after [`crate::Stop::RunLost`].
pub async fn start<O: Ops>(ops: O, start: Start<O::Value>) -> ProtocolResult<Started<O>, O> {
    let Start { root, cursor, seed, request } = start;
    let is_logged = request.as_ref().is_none_or(|request| request.mode != Mode::Unlogged);
    let last_step = match is_logged {
        true => last_step(&ops, root).await.map_err(Stop::Ops)?,
        false => None,
    };

    let mut attempt = match (last_step, request) {
        (None, Some(request)) => attempt_of_new_run(ops, root, cursor, seed, request),
        (None, None) => return start_without_steps(&ops, root).await,
        (Some(last_step), request) => {
            let last = last_init(&ops, root, &last_step).await?;
            let init = match &last {
                LastInit::Shown(shown) => Some(shown.init.clone()),
                LastInit::Trimmed(_) => kept_root::find(&ops, root).await?.map(|kept| kept.init),
            };
            // The key has expired, but the log still has the end of its call. Without the Init, it is unknown
            // what that call was asked. The request is a new call once the end is trimmed, too.
            let has_expired = init.is_none() && !broken!(ResultForgotten);
            if has_expired && request.as_ref().is_some_and(|request| request.keyed) {
                return Err(Stop::SnapshotTooOld);
            }
            if let (Some(init), Some(request)) = (&init, &request)
                && kept_root::is_other_request(init, &request.function, request.input.fingerprint)
            {
                return Err(Stop::KeyReused);
            }
            if let Some(ended) = end_in::<O>(&ops, root, &last_step).await? {
                return Ok(Started::Ended(ended));
            }
            if is_suspend(&last_step)? {
                return Err(Stop::Asleep);
            }
            attempt_of_logged_run(ops, root, last, &last_step).await?
        }
    };

    if attempt.identity.mode == Mode::Boki {
        attempt.ensure_init().await?;
    }

    Ok(Started::Run(attempt))
}

/// Moves the last checkpoint of a root to the end of the log, if no step follows the checkpoint. More of the
/// log can then be trimmed. This is for roots that are parked, or wait for their next attempt. Returns
/// whether there is a new checkpoint.
pub async fn renew<O: Ops>(ops: O, root: InstanceId) -> ProtocolResult<bool, O> {
    match start(ops, Start { root, cursor: SeqNum::ZERO, seed: None, request: None }).await? {
        Started::Run(attempt) => attempt.renew_checkpoint().await,
        Started::Ended(_) | Started::Nothing => Ok(false),
    }
}

/// Decides how a root goes on after [`crate::Stop::RootGone`] or [`crate::Stop::SnapshotTooOld`].
///
/// `run` is the run of the attempt that was stopped, if the attempt had one yet. Before this call, the driver
/// asks for the end of the log, and waits until `ops` shows the log up to there.
pub async fn reload<O: Ops>(
    ops: &O,
    root: InstanceId,
    run: Option<RunId>,
) -> ProtocolResult<Reload<O::Value>, O> {
    let Some(last) = last_step(ops, root).await.map_err(Stop::Ops)? else {
        // Either the root has no Init, or it has ended and is trimmed.
        if let Some(kept) = kept_root::find(ops, root).await?
            && run == Some(ids::run_of(&kept.init))
            && let Some(ended) = kept_root::load_end(ops, &kept).await?
        {
            return Ok(Reload::Ended(ended));
        }
        return Ok(Reload::StartOver);
    };
    let winner = match last_init(ops, root, &last).await? {
        LastInit::Shown(shown) => shown.run,
        LastInit::Trimmed(run) => run,
    };

    // The attempt had no run yet, or its run has lost without its engine noticing. So its cursor says nothing
    // about the winner's. The winner may even have another input.
    if run != Some(winner) || is_suspend(&last)? {
        return Ok(Reload::StartOver);
    }

    match end_in::<O>(ops, root, &last).await? {
        Some(ended) => Ok(Reload::Ended(ended)),
        None => Err(Fault::SnapshotLost { root }.into()),
    }
}

/// How a root has ended, according to the log or to the root's kept result. `None`: the root has not ended,
/// or nothing is known of it.
pub async fn find_end<O: Ops>(
    ops: &O,
    root: InstanceId,
) -> ProtocolResult<Option<Ended<O::Value>>, O> {
    if let Some(last) = last_step(ops, root).await.map_err(Stop::Ops)? {
        return end_in::<O>(ops, root, &last).await;
    }
    match kept_root::find(ops, root).await? {
        Some(kept) => kept_root::load_end(ops, &kept).await,
        None => Ok(None),
    }
}

/// What a root has done, for people, if it has ended and its Finish has that.
pub async fn find_trail<O: Ops>(ops: &O, root: InstanceId) -> ProtocolResult<Option<O::Value>, O> {
    let last = last_step(ops, root).await.map_err(Stop::Ops)?;
    let trail = match last.as_ref().map(parse).transpose()? {
        Some(Entry { instance, body: Body::Finish { trail, .. }, .. }) if instance == root => trail,
        Some(_) => None,
        None => kept_root::find(ops, root).await?.and_then(|kept| kept.end?.trail),
    };
    let Some(trail) = trail else { return Ok(None) };
    step_log::load(ops, &Object::of_instance(root), &trail).await.map(Some)
}

/// Whether the id `root` belongs to a call, as P1 and P2 find that out. If so, says whether that call is what
/// is `requested`. A call whose Init has just expired counts as the same.
pub(crate) async fn is_taken<O: Ops>(
    ops: &O,
    root: InstanceId,
    requested: &Requested,
) -> ProtocolResult<Option<bool>, O> {
    let last = match last_step(ops, root).await.map_err(Stop::Ops)? {
        Some(step) => Some(last_init(ops, root, &step).await?),
        None => None,
    };
    let has_steps = last.is_some();
    let init = match last {
        Some(LastInit::Shown(shown)) => Some(shown.init),
        None if broken!(SpawnAsksNoStore) => None,
        Some(LastInit::Trimmed(_)) | None => {
            kept_root::find(ops, root).await?.map(|kept| kept.init)
        }
    };
    let Requested { function, fingerprint } = requested;
    let is_same = init.map(|init| !kept_root::is_other_request(&init, function, *fingerprint));
    Ok(is_same.or(has_steps.then_some(true)))
}

/// The result of a start without a request, if the log has no steps of the root.
async fn start_without_steps<O: Ops>(ops: &O, root: InstanceId) -> ProtocolResult<Started<O>, O> {
    let Some(kept) = kept_root::find(ops, root).await? else { return Ok(Started::Nothing) };
    let ended = kept_root::load_end(ops, &kept).await?.ok_or(Stop::RootGone)?;
    Ok(Started::Ended(ended))
}

/// What `root` was requested to run, if this record carries its Init.
#[must_use]
pub fn requested(root: InstanceId, payload: &[u8]) -> Option<Requested> {
    let entry = Entry::decode(payload).ok()?;
    let init = entry.init_of(root)?;
    Some(Requested { function: init.function.clone(), fingerprint: init.fingerprint })
}

/// How a root began. `None`: the log has no Init of the root, and storage nodes keep nothing of it.
pub async fn beginning<O: Ops>(ops: &O, root: InstanceId) -> ProtocolResult<Option<Beginning>, O> {
    // People ask this about a root with a damaged step, too.
    let if_intact =
        |step: &StreamRecord| Ok(Entry::decode(&step.payload).is_ok().then(|| step.clone()));
    let last = match find_last(ops, tag::step(root), SeqNum::ZERO, if_intact).await? {
        Some(step) => Some(last_init(ops, root, &step).await?),
        None => None,
    };
    let (init, checkpoint) = match last {
        Some(LastInit::Shown(shown)) => (shown.init, shown.checkpoint),
        Some(LastInit::Trimmed(_)) | None => match kept_root::find(ops, root).await? {
            Some(kept) => (kept.init, None),
            None => return Ok(None),
        },
    };

    let position = checkpoint.map(|checkpoint| checkpoint.began).or(init.cursor);
    Ok(Some(Beginning { init, position: position.unwrap_or_default() }))
}

/// The input of the root with this Init.
pub async fn input<O: Ops>(ops: &O, init: &Init) -> ProtocolResult<O::Value, O> {
    step_log::load(ops, &Object::of_instance(init.root), &init.input).await
}

/// Puts a request to cancel a root into the log, unless the log has the root's Finish. The root may still end
/// with a result, if it was faster.
///
/// A request after the Finish could stay in the log for longer than the root's result is kept. It would then
/// cancel the next call with the same idempotency key.
///
/// The root was not suspended at the position `awake_at`. Returns false if it was suspended since, so that
/// the request has to go with a Wake (Y6 in `suspend.rs`).
pub async fn cancel<O: Ops>(
    ops: &O,
    root: InstanceId,
    how: Cancel,
    awake_at: SeqNum,
) -> ProtocolResult<bool, O> {
    let (own_tag, body) = match how {
        Cancel::AtOnce | Cancel::IfIdle => (tag::cancel(root), Body::Cancel),
        Cancel::AtWait => (tag::inbox(root), Body::Ask),
    };
    let entry = Entry { instance: root, run: RunId(0), init: None, argument_hash: None, body };
    let awake_at = if broken!(LetterToSleeper) { SeqNum::MAX } else { awake_at };

    for tries in 0..=CANCEL_TRIES_MAX {
        let applied = ops.applied();
        if let Some(last) = ops.last(tag::step(root), applied).await.map_err(Stop::Ops)?
            && last.seq > ops.safe_point()
            && parse::<O::Value, O::Error>(&last)
                .is_ok_and(|last| matches!(last.body, Body::Finish { .. }))
        {
            break;
        }

        let mut conditions = vec![
            Condition::Length { tag: tag::cancel(root), length: 0 },
            Condition::NothingAfter { tag: wait::image(root).tag(), after: awake_at },
        ];
        if tries < CANCEL_TRIES_MAX {
            let after = if how == Cancel::IfIdle { awake_at } else { applied };
            conditions.push(Condition::NothingAfter { tag: tag::step(root), after });
        }
        let append = Append::of(&entry, vec![own_tag], conditions, SeqNum::MAX);

        match ops.append(append).await.map_err(Stop::Ops)? {
            // A conflict means that the root is cancelled already.
            AppendOutcome::Appended(_) | AppendOutcome::Conflict { condition: 0, .. } => break,
            AppendOutcome::Conflict { condition: 1, .. } => return Ok(false),
            AppendOutcome::Conflict { .. } | AppendOutcome::RootGone if how == Cancel::IfIdle => {
                return Ok(false);
            }
            AppendOutcome::Conflict { .. } | AppendOutcome::RootGone => {}
            AppendOutcome::Gap { .. } => return Err(Stop::RootGone),
        }
    }
    Ok(true)
}

/// Chooses the version of the function that further attempts of a root run, on any engine. Returns the
/// position of the choice in the log. If `current`, the attempts run the version that is deployed there.
/// Otherwise, they run the one in the root's Init again.
///
/// The choice is not a step, and its append has no conditions: the log checks which steps a root makes, and
/// not which version makes them. `starts` are bytes of the driver, for [`starts_of_choice`].
pub async fn choose_version<O: Ops>(
    ops: &O,
    root: InstanceId,
    current: bool,
    starts: Option<&[u8]>,
) -> ProtocolResult<SeqNum, O> {
    let starts = match starts {
        Some(bytes) => {
            let (own, id, value) =
                (Object::of_instance(root), ValueId(ops.nonce()), ops.inline(bytes));
            Some(step_log::store(ops, INPUT_INLINE_MAX_BYTES, &own, id, &value).await?)
        }
        None => None,
    };
    let entry = Entry {
        instance: root,
        run: RunId(0),
        init: None,
        argument_hash: None,
        body: Body::Resume { current, starts },
    };
    let append = Append::of(&entry, vec![tag::resume(root)], Vec::new(), SeqNum::MAX);

    match ops.append(append).await.map_err(Stop::Ops)? {
        AppendOutcome::Appended(seq) => Ok(seq),
        AppendOutcome::Conflict { .. } | AppendOutcome::Gap { .. } | AppendOutcome::RootGone => {
            Err(Stop::RootGone)
        }
    }
}

/// The version that further attempts of a root run. `Some(seq)`: the version that was deployed at `seq`.
/// `None`: the version in the root's Init.
///
/// If the log has no choice for this root, the result is the choice that the root's last checkpoint has
/// carried over. A choice from before the root began was made for an earlier call with the same key.
pub async fn chosen_version<O: Ops>(attempt: &Attempt<O>) -> ProtocolResult<Option<SeqNum>, O> {
    let root = attempt.identity.root;
    let chosen = find_last(&attempt.ops, tag::resume(root), attempt.began, |choice| {
        let Entry { instance, body: Body::Resume { current, .. }, .. } = parse(choice)? else {
            return Ok(None);
        };
        // Another root may share the tag.
        Ok((instance == root).then_some(current.then_some(choice.seq)))
    });
    Ok(chosen.await?.unwrap_or(attempt.chosen_version))
}

/// The last starts that a choice of the version has brought in this run and after the position `after`, with
/// the position of that choice.
pub async fn starts_of_choice<O: Ops>(
    attempt: &Attempt<O>,
    after: SeqNum,
) -> ProtocolResult<Option<(SeqNum, O::Value)>, O> {
    let Identity { root, horizon, .. } = attempt.identity;
    let found = find_last(&attempt.ops, tag::resume(root), after.max(horizon), |choice| {
        let Entry { instance, body: Body::Resume { starts, .. }, .. } = parse(choice)? else {
            return Ok(None);
        };
        Ok(starts.filter(|_| instance == root).map(|starts| (choice.seq, starts)))
    });
    let Some((seq, starts)) = found.await? else { return Ok(None) };
    Ok(Some((seq, attempt.load(&Object::of_instance(root), &starts).await?)))
}

/// An attempt of a run that has no Init in the log. Another run of the root may still win.
fn attempt_of_new_run<O: Ops>(
    ops: O,
    root: InstanceId,
    cursor: SeqNum,
    seed: Option<Seed>,
    request: Request<O::Value>,
) -> Box<Attempt<O>> {
    let fingerprint = request.input.fingerprint;
    let run = ids::run(root, cursor, &request.function, &request.version, fingerprint, seed);
    let identity = Identity {
        instance: root,
        known_as: root,
        root,
        run: ids::run_in_line(run, request.queuing.as_ref().and_then(|queuing| queuing.ticket)),
        horizon: cursor,
        function: request.function,
        version: request.version,
        mode: request.mode,
        read_only: request.read_only,
        trace: request.trace,
        seed,
        launch: request.launch,
        // Nodes that do not know seeds could not parse it.
        provenance: seed.map(|_| request.provenance).unwrap_or_default(),
        lineage: request.lineage,
        queuing: request.queuing,
    };

    let mut attempt =
        Box::new(Attempt::new(ops, identity, request.input, Point { cursor, counter: 0 }));
    attempt.keyed = request.keyed;
    attempt.keeps_result = request.keyed;
    if request.keyed && request.mode != Mode::Unlogged && !broken!(PastNotAsked) {
        attempt.kept_root = KeptRootState::Asked(attempt.ops.kept_root(root));
    }

    attempt
}

/// An attempt of the run whose Init is in the log.
async fn attempt_of_logged_run<O: Ops>(
    ops: O,
    root: InstanceId,
    last: LastInit,
    last_step: &StreamRecord,
) -> ProtocolResult<Box<Attempt<O>>, O> {
    let LastInit::Shown(shown) = last else { return Err(Stop::RootGone) };
    let ShownInit { seq, place, run, init, checkpoint } = *shown;
    let cursor = init.cursor.unwrap_or(seq);
    let object = Object::of_instance(root);
    let value = step_log::load(&ops, &object, &init.input).await?;
    let (input, keeps_result) = (Input { value, fingerprint: init.fingerprint }, init.keeps_result);
    let identity = Identity::of_root(init, run, cursor);
    let mut attempt = Box::new(Attempt::new(ops, identity, input, Point { cursor, counter: 0 }));
    attempt.keeps_result = keeps_result;

    if let Some(checkpoint) = checkpoint {
        let history = step_log::load(&attempt.ops, &object, &checkpoint.history).await?;
        let mut last = LastCheckpoint::parse(seq, place, &history.to_vec())?;
        let is_wake = last.is_wake();
        attempt.carried = last.take_carried();
        attempt.recall_reads(last.read_set());
        attempt.first_began = checkpoint.first_began;
        attempt.log = last.steps();
        attempt.earliest_now_ns = last.earliest_now_ns();
        attempt.last_checkpoint = Some(last);
        attempt.began = checkpoint.began;
        attempt.chosen_version = checkpoint.chosen_version;
        attempt.init = InitState::Known(seq);
        attempt.has_effects = true;
        attempt.point.cursor = seq;
        if is_wake {
            attempt.go_on_after_checkpoint();
        }
    }

    // The steps before the last checkpoint come from the checkpoint's history, and not from the log.
    let first = attempt.last_checkpoint.as_ref().map_or(place, LastCheckpoint::next_place);
    attempt.log.learn_up_to(first, last_step);
    attempt.peek().await?;
    // The attempt may have to wait for a worker, and so may thousands of others.
    attempt.log.release();
    Ok(attempt)
}

/// The last Init of a root. A checkpoint has one, too, so there may be several.
enum LastInit {
    /// The index shows the Init.
    Shown(Box<ShownInit>),
    /// The index shows steps of this run, but the Init before them was trimmed.
    Trimmed(RunId),
}

/// An Init that the index shows.
struct ShownInit {
    /// The position of the record in the log.
    seq: SeqNum,
    /// The place of the record among the root's steps.
    place: u64,
    run: RunId,
    init: Init,
    /// The other fields of the record, if it is a checkpoint.
    checkpoint: Option<Checkpoint>,
}

/// The fields of [`Body::Checkpoint`].
struct Checkpoint {
    began: SeqNum,
    first_began: Option<SeqNum>,
    chosen_version: Option<SeqNum>,
    history: Stored,
}

impl ShownInit {
    /// The Init of `root` in a record, which `entry` is parsed from.
    fn of(root: InstanceId, record: &StreamRecord, entry: Entry) -> Option<Self> {
        let init = entry.init_of(root)?;
        let (run, init) = (ids::run_of_record(&entry, init), init.clone());
        let checkpoint = if let Body::Checkpoint { began, resume_seq, history, woken } = entry.body
        {
            let first_began = woken.map(|woken| woken.declared_at);
            Some(Checkpoint { began, first_began, chosen_version: resume_seq, history })
        } else {
            None
        };
        Some(Self { seq: record.seq, place: record.place, run, init, checkpoint })
    }
}

/// Looks for the last Init of a root, from its `last` step backwards. Each step names its run, and the Init
/// of a run has a tag of its own. So the steps between the two are not read.
async fn last_init<O: Ops>(
    ops: &O,
    root: InstanceId,
    last: &StreamRecord,
) -> ProtocolResult<LastInit, O> {
    let mut step = last.clone();
    loop {
        let entry = parse(&step)?;
        let (instance, run) = (entry.instance, entry.run);
        if let Some(shown) = ShownInit::of(root, &step, entry) {
            return Ok(LastInit::Shown(Box::new(shown)));
        }

        let mut max = step.seq.prev();
        if instance == root {
            let init = ops.last(tag::init(run), max).await.map_err(Stop::Ops)?;
            let Some(init) = init else { return Ok(LastInit::Trimmed(run)) };
            max = init.seq;
        }
        step = match ops.latest(tag::step(root), max).await.map_err(Stop::Ops)? {
            Some(earlier) => earlier,
            None if instance == root => return Ok(LastInit::Trimmed(run)),
            None => return Err(collision(root, instance, step.seq)),
        };
    }
}

/// Whether a step is a Suspend.
fn is_suspend<V, E>(step: &StreamRecord) -> Result<bool, Stop<V, E>> {
    Ok(matches!(parse(step)?.body, Body::Suspend { .. }))
}

/// How an instance has ended, if its last step is a Finish.
pub(crate) async fn end_in<O: Ops>(
    ops: &O,
    instance: InstanceId,
    last: &StreamRecord,
) -> ProtocolResult<Option<Ended<O::Value>>, O> {
    let entry = parse(last)?;
    let Body::Finish { status, result, mut point, .. } = entry.body else { return Ok(None) };
    if entry.instance != instance {
        return Err(collision(instance, entry.instance, last.seq));
    }
    if broken!(FinishMovesCursor) {
        point.cursor = last.seq;
    }
    let result = step_log::load(ops, &Object::of_instance(instance), &result).await?;
    Ok(Some(Ended { status, result, point }))
}
