//! The sessions of the exhaustive tests: they run the functions of a program, as the sessions of an engine
//! do.

mod sleep;

use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use halfmoon_wire::{FunctionName, InstanceId, RunId, SeqNum};

use super::mock::Mock;
use super::program::{
    NO_OBJECT, Observed, Op, REFUSED, RootSpec, Scenario, TransactionBody, root_id,
};
use super::scenarios::{S, U};
use super::stage::{Never, Reply, When};
use super::world::TestValue;
use super::{books, following};
use crate::attempt::{BeginTransaction, Callee};
use crate::batch::Batching;
use crate::call::{BeginCall, Ended, Envelope, Input, Outcome, Point, Status};
use crate::finish::Finish;
use crate::payload::{GivenUp, Seed};
use crate::root::{self, Reload, Request, Start, Started};
use crate::side_effect::SideEffect;
use crate::transaction::Commit;
use crate::{Attempt, Mode, Refused, Reread, Stop, TableSpec};

/// No program has so many writes that a root would have to read anew more often.
const REREADS_MAX: u32 = 12;

type Stopped = Stop<TestValue, Never>;

/// How the session of a callee has ended.
#[expect(clippy::large_enum_variant, reason = "nearly every callee has an outcome")]
enum CalleeEnd {
    /// The callee has this outcome. If the callee was cancelled, the second field has its observations.
    /// Otherwise, they are encoded in its result.
    Outcome(Outcome<TestValue>, Option<Vec<Observed>>),
    /// Another run of the root has won.
    RunLost,
    /// The log or the state store no longer has what the callee needs. The session of the root deals with
    /// that.
    Gone,
}

/// An event for a session that waits for callees.
enum Event {
    /// The callees have ended.
    CalleesEnded,
    /// A callee needs the root's Init.
    InitWanted,
    /// The answer to the root's Init.
    InitAnswered(Result<(), Stopped>),
}

/// Where the session of a callee puts its end. The caller looks there.
type CalleeSlot = Rc<RefCell<Option<CalleeEnd>>>;

/// The execution of one function in one attempt.
struct Session<'a> {
    scenario: &'a Rc<Scenario>,
    mock: &'a Mock,
    function: u8,
    /// The last value that the function has read, written, or got from a callee.
    seen: u32,
    observed: Vec<Observed>,
    /// The length of `observed` before the open batch.
    before_batch: usize,
}

/// The number that a value stands for. An absent value stands for 0.
pub(super) fn number(value: Option<&TestValue>) -> u32 {
    let bytes = value.and_then(|value| value.bytes.first_chunk()).copied();
    value.and_then(books::marks).unwrap_or_else(|| bytes.map_or(0, u32::from_le_bytes))
}

/// The result of a function: the last value that it has seen, and all that it has observed.
fn encode(seen: u32, observed: &[Observed]) -> TestValue {
    let mut bytes = seen.to_le_bytes().to_vec();
    for one in observed {
        bytes.extend([one.function, one.op, one.object, u8::from(one.is_write)]);
        bytes.extend(one.value.to_le_bytes());
    }
    TestValue::small(&bytes)
}

/// The parts of a result that [`encode`] has made.
fn decode(value: &TestValue) -> (u32, Vec<Observed>) {
    let (seen, rest) = value.bytes.split_at(value.bytes.len().min(4));
    let one = |bytes: &[u8; 8]| Observed {
        function: bytes[0],
        op: bytes[1],
        object: bytes[2],
        is_write: bytes[3] == 1,
        value: u32::from_le_bytes([bytes[4], bytes[5], bytes[6], bytes[7]]),
    };
    let seen = seen.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
    (seen, rest.as_chunks().0.iter().map(one).collect())
}

/// The input that the client sends for this attempt of a root.
fn input(scenario: &Scenario, spec: &RootSpec, attempt: usize) -> Input<TestValue> {
    let number = spec.inputs.get(attempt).copied().unwrap_or(0);
    let large = spec.large_input || scenario.large;
    let value = TestValue { bytes: number.to_le_bytes().as_slice().into(), large };
    Input { value, fingerprint: u128::from(number) }
}

/// What the attempt with this number puts into batches.
fn batching(scenario: &Scenario, attempt: usize) -> Batching {
    scenario.batching.get(attempt).or(scenario.batching.last()).copied().unwrap_or_default()
}

/// The session of a root, for one of its attempts.
struct RootSession<'a> {
    scenario: &'a Rc<Scenario>,
    mock: &'a Mock,
    /// The index of the root in the scenario.
    index: usize,
    /// The number of this attempt of the root.
    number: usize,
    root: InstanceId,
}

/// What the session of a root does after an attempt.
enum Next {
    /// The session ends.
    End,
    /// The session makes another attempt.
    AttemptAgain,
    /// That attempt reads anew, with what this one leaves for it.
    Reread(Option<Box<Reread<Mock>>>),
    /// The root is suspended. The session wakes it, and makes another attempt.
    Wake,
    /// The log no longer has what the attempt needs. The field is the attempt's run, if it had one yet.
    Reload(Option<RunId>),
}

/// Runs the session of an attempt of root number `index`.
pub(crate) async fn root_session(
    scenario: Rc<Scenario>,
    index: usize,
    attempt_number: usize,
    mock: Mock,
) {
    let when = scenario.roots[index].attempts[attempt_number];
    let (mut cursor, detached) = mock.start(when).await;
    let root = detached.unwrap_or_else(|| root_id(index));
    let session =
        RootSession { scenario: &scenario, mock: &mock, index, number: attempt_number, root };

    let (mut is_unconfirmed, mut reread, mut rereads) = (scenario.begins_unconfirmed, None, 0);
    loop {
        match session.attempt(cursor, is_unconfirmed, reread.take()).await {
            Next::End => return,
            Next::AttemptAgain if std::mem::take(&mut is_unconfirmed) => {
                cursor = mock.catch_up().await
            }
            Next::AttemptAgain => {}
            Next::Reread(_) if rereads == REREADS_MAX => {
                return mock.violated(format!("root {index} reads anew for ever"));
            }
            Next::Reread(due) => (reread, rereads) = (due, rereads + 1),
            Next::Wake => cursor = session.wake().await,
            Next::Reload(run) => match session.reload(run).await {
                Some(tail) => cursor = tail,
                None => return,
            },
        }
    }
}

impl RootSession<'_> {
    /// The client's request. `None`: this attempt takes the root over.
    fn request(&self) -> Option<Request<TestValue>> {
        let spec = &self.scenario.roots[self.index];
        let asked = !matches!(spec.attempts[self.number], When::Init(_) | When::Detached);
        asked.then(|| Request {
            function: name_of(spec.function),
            version: [0; 32],
            input: input(self.scenario, spec, self.number),
            mode: self.scenario.mode,
            keyed: spec.keyed,
            read_only: false,
            trace: None,
            launch: Default::default(),
            provenance: Default::default(),
            lineage: Default::default(),
            queuing: None,
        })
    }

    /// The seed that this attempt's engine draws. It matters only to a function that draws random numbers.
    /// The attempts of all others have the same seed, so that they may also meet in one run.
    fn seed(&self) -> Seed {
        let spec = &self.scenario.roots[self.index];
        let draws = self.scenario.functions[usize::from(spec.function)].contains(&Op::Random);
        let secret = if draws && spec.keyed { self.number as u128 } else { 0 };
        // The engine believes that the sequencer's clock is a little ahead of the log.
        let is_ahead = self.index == 1 && !self.scenario.on_engine.is_empty();
        Seed {
            secret,
            began_ns: if is_ahead { 500 } else { 0 },
            has_key: spec.keyed,
            is_compared: true,
        }
    }

    /// Makes an attempt. It begins at `cursor`, unless the log has an Init of the root.
    async fn attempt(
        &self,
        cursor: SeqNum,
        is_unconfirmed: bool,
        reread: Option<Box<Reread<Mock>>>,
    ) -> Next {
        let Self { scenario, mock, index, root, .. } = *self;
        let start = Start { root, cursor, seed: Some(self.seed()), request: self.request() };
        let mut attempt = match root::start(mock.clone(), start).await {
            Ok(Started::Run(attempt)) => attempt,
            Ok(Started::Ended(ended)) => return self.replied(&ended, None),
            Ok(Started::Nothing) | Err(Stop::Cancelled) => return Next::End,
            Err(stop) => return self.stopped(None, stop),
        };

        // As if the attempt had too many answers for a checkpoint.
        if scenario.is_full && self.number == 0 {
            attempt.answers.give_up();
        }

        let run = Some(attempt.identity().run);
        let mut session = Session {
            scenario,
            mock,
            function: scenario.roots[index].function,
            seen: number(Some(attempt.input())),
            observed: Vec::new(),
            before_batch: 0,
        };
        attempt.set_batching(batching(scenario, self.number));
        reread.into_iter().for_each(|due| attempt.set_reread(due));
        if is_unconfirmed {
            attempt.begin_unconfirmed();
        }

        let ending = match session.run(&mut attempt).await {
            Err(Stop::Reread) => return Next::Reread(attempt.take_reread()),
            Ok(()) => {
                let result = encode(session.seen, &session.observed);
                attempt.finish(Ok(result)).await
            }
            Err(Stop::Cancelled) => attempt.finish_cancelled().await,
            Err(stop) => Err(stop),
        };

        match ending {
            Ok(ending) => {
                self.replied(&ending.outcome.ended, Some(session.observed));
                if let Some(finish) = ending.finish.filter(|_| scenario.finish) {
                    self.finish(finish).await;
                }
                Next::End
            }
            // The root needs an Init before it replies. The log has refused the Init, because a request to
            // cancel the root came first.
            Err(Stop::Cancelled) => {
                let (result, point) = (TestValue::small(&[]), Point::default());
                let ended = Ended { status: Status::Cancelled, result, point };
                self.replied(&ended, Some(session.observed))
            }
            Err(stop) => self.stopped(run, stop),
        }
    }

    /// Appends the Finish of the root.
    async fn finish(&self, mut finish: Finish<Mock>) {
        if self.scenario.are_replies_lost {
            finish.keep_result();
        }
        match finish.append().await {
            Ok(()) | Err(Stop::RunLost | Stop::Cancelled) => {}
            // Another attempt was faster, or this root has left no trace.
            Err(Stop::RootGone) if !self.mock.is_unfinished(self.root) => {}
            Err(stop) => self.mock.violated(format!("root {}: Finish: {stop}", self.index)),
        }
    }

    /// Decides what follows after an attempt has stopped without a reply.
    fn stopped(&self, run: Option<RunId>, stop: Stopped) -> Next {
        match stop {
            Stop::RunLost => Next::AttemptAgain,
            Stop::Reread => Next::Reread(None),
            Stop::Asleep => Next::Wake,
            Stop::Ended(ended) => self.replied(&ended, None),
            Stop::KeyReused if self.scenario.roots[self.index].inputs.len() > 1 => Next::End,
            Stop::RootGone | Stop::SnapshotTooOld if self.scenario.collects => Next::Reload(run),
            Stop::KeyReused
            | Stop::RootGone
            | Stop::SnapshotTooOld
            | Stop::Cancelled
            | Stop::Fault(_)
            | Stop::Refused(_)
            | Stop::Ops(_) => {
                self.mock.violated(format!("root {}: {stop}", self.index));
                Next::End
            }
        }
    }

    /// Decides what follows when the log no longer has what an attempt needs. Returns the cursor for another
    /// attempt, if there has to be one.
    async fn reload(&self, run: Option<RunId>) -> Option<SeqNum> {
        let Self { scenario, mock, index, root, .. } = *self;
        let spec = &scenario.roots[index];
        let is_evicted = !spec.keyed && spec.attempts.len() > 1 && mock.has_finished(root);
        let tail = mock.catch_up().await;
        match root::reload(mock, root, run).await {
            // If this engine is evicted, another one has taken the root over. The sequencer accepts nothing
            // more from this engine, so another attempt would be useless.
            Ok(Reload::StartOver) => return (!is_evicted).then_some(tail),
            Ok(Reload::Ended(ended)) => drop(self.replied(&ended, None)),
            Err(stop) => mock.violated(format!("root {index} after a reload: {stop}")),
        }
        None
    }

    /// Notes the root's reply, and ends the session.
    fn replied(&self, ended: &Ended<TestValue>, own: Option<Vec<Observed>>) -> Next {
        replied(self.mock, self.index, ended, own);
        Next::End
    }
}

/// Notes the reply of a root. `own` is what this attempt has observed, if it has run the function.
fn replied(mock: &Mock, root: usize, ended: &Ended<TestValue>, own: Option<Vec<Observed>>) {
    let mut observed = match ended.status {
        Status::Cancelled => own,
        Status::Returned | Status::Failed | Status::Parked => Some(decode(&ended.result).1),
    };
    if let Some(observed) = &mut observed {
        // The sort is stable, so the reads and writes of one transaction keep their order.
        observed.sort_by_key(|one| (one.function, one.op));
    }
    let reply = Reply { root, status: ended.status as u8, observed };
    mock.stage.0.borrow_mut().replies.push(reply);
}

/// Runs the session of a callee, and puts its end into `slot`.
async fn callee_session(
    scenario: Rc<Scenario>,
    mock: Mock,
    function: u8,
    envelope: Envelope<TestValue>,
    slot: CalleeSlot,
) {
    let give = |end| {
        slot.replace(Some(end));
        mock.wake_parent();
    };

    let call = envelope.call;
    let mut reread = None;
    let (attempt, session, ran) = loop {
        let mut attempt = match Attempt::callee(mock.clone(), envelope.clone()).await {
            Ok(Callee::Run(attempt)) => attempt,
            Ok(Callee::Ended(outcome)) => return give(CalleeEnd::Outcome(outcome, None)),
            Err(stop) => return give(stopped(&mock, call, stop)),
        };

        let (seen, observed) = (number(Some(attempt.input())), Vec::new());
        let mut session =
            Session { scenario: &scenario, mock: &mock, function, seen, observed, before_batch: 0 };
        attempt.set_batching(batching(&scenario, 0));
        reread.into_iter().for_each(|due| attempt.set_reread(due));
        match session.run(&mut attempt).await {
            Err(Stop::Reread) => reread = attempt.take_reread(),
            // The next attempt finds the Finish, with what the callee has read.
            Err(Stop::Ended(_)) if scenario.checks_writes => reread = None,
            ran => break (attempt, session, ran),
        }
    };
    let ending = match ran {
        Ok(()) => attempt.finish(Ok(encode(session.seen, &session.observed))).await,
        Err(Stop::Cancelled) => {
            return match attempt.finish_cancelled().await {
                Ok(ending) => give(CalleeEnd::Outcome(ending.outcome, Some(session.observed))),
                Err(stop) => give(stopped(&mock, call, stop)),
            };
        }
        Err(stop) => Err(stop),
    };

    match ending {
        Ok(ending) => {
            give(CalleeEnd::Outcome(ending.outcome, None));
            if let Some(mut finish) = ending.finish.filter(|_| scenario.finish) {
                match finish.append().await {
                    Ok(()) | Err(Stop::RunLost) => {}
                    Err(Stop::RootGone) if scenario.collects => {}
                    Err(stop) => mock.violated(format!("callee f{function}: Finish: {stop}")),
                }
            }
        }
        Err(stop) => give(stopped(&mock, call, stop)),
    }
}

/// The end of a callee whose attempt has stopped.
fn stopped(mock: &Mock, call: u32, stop: Stopped) -> CalleeEnd {
    match stop {
        Stop::Ended(ended) => CalleeEnd::Outcome(Outcome::of(call, *ended), None),
        Stop::RunLost => CalleeEnd::RunLost,
        Stop::RootGone | Stop::SnapshotTooOld if mock.collects() => CalleeEnd::Gone,
        Stop::Cancelled
        | Stop::Reread
        | Stop::Asleep
        | Stop::KeyReused
        | Stop::RootGone
        | Stop::SnapshotTooOld
        | Stop::Fault(_)
        | Stop::Refused(_)
        | Stop::Ops(_) => {
            mock.violated(format!("a callee: {stop}"));
            CalleeEnd::RunLost
        }
    }
}

impl Session<'_> {
    /// Runs all operations of the function.
    async fn run(&mut self, attempt: &mut Attempt<Mock>) -> Result<(), Stopped> {
        let ran = self.run_operations(attempt).await;
        // A cancel has come before the first write of the batch.
        if ran.is_err() && attempt.batched_writes() > 0 {
            self.observed.truncate(self.before_batch);
        }
        ran
    }

    async fn run_operations(&mut self, attempt: &mut Attempt<Mock>) -> Result<(), Stopped> {
        self.go_on_after_wake(attempt).await?;
        let ops = self.scenario.functions[usize::from(self.function)].clone();
        for (index, op) in ops.into_iter().enumerate() {
            let index = u8::try_from(index).expect("programs are short");
            self.run_operation(attempt, index, op).await?;
        }

        // The end sends the batch, too. But a cancel has to be met while the attempt can still log its end.
        if self.scenario.cancel.is_some() || self.scenario.checks_writes {
            attempt.before_end().await?;
        }
        if attempt.is_unconfirmed() && !attempt.confirms_itself() {
            self.mock.catch_up().await;
            attempt.confirm_reads()?;
        }
        Ok(())
    }

    /// Runs the operation with this index in the function.
    async fn run_operation(
        &mut self,
        attempt: &mut Attempt<Mock>,
        at: u8,
        op: Op,
    ) -> Result<(), Stopped> {
        let wanted = self.scenario.checkpoints;
        let is_first_root = self.function == self.scenario.roots[0].function;
        if wanted.count > 0
            && is_first_root
            && wanted.from <= at
            && self.mock.checkpoints() < wanted.count
        {
            attempt.want_checkpoint();
        }

        match op {
            Op::Read(object) => self.read(attempt, at, object).await.map(drop),
            Op::ReadMany(object) => self.read_many(attempt, at, object).await.map(drop),
            Op::Write(object, add) => {
                let value = add + 10 * (self.seen % 1000);
                self.write(attempt, at, object, Some(value)).await
            }
            Op::Delete(object) => self.write(attempt, at, object, None).await,
            Op::Call(function) => self.call(attempt, &[function], false).await.map(drop),
            Op::CallReadOnly(function) => self.call(attempt, &[function], true).await.map(drop),
            Op::CallBoth(one, other) => self.call(attempt, &[one, other], false).await.map(drop),
            Op::CallAndWrite(function, object) => {
                let slot = self.begin_call(attempt, function, false).await?;
                self.write(attempt, at, object, Some(1)).await?;
                self.join(attempt, &[slot]).await
            }
            Op::CallFirstOf(one, other) => self.first_of(attempt, at, one, other).await,
            Op::Detach(function) => {
                attempt.call_detached(self.request_for(function, self.seen)).await.map(drop)
            }
            Op::SpawnWithKey(function, root) => {
                attempt.spawn_with_key(root_id(root), self.request_for(function, 0), 0).await
            }
            Op::Suspend(function) => self.suspend(attempt, function).await,
            Op::NextRound(function) => self.next_round(attempt, function).await,
            Op::LimitedEffect => self.limited_effect(attempt, at).await,
            Op::Transaction(body) => self.transaction(attempt, at, body).await,
            Op::SideEffect => self.side_effect(attempt, at).await,
            Op::Random => {
                let [first, ..] = attempt.random();
                self.note_read(at, NO_OBJECT, u32::from(first));
                Ok(())
            }
            Op::Fence => attempt.fence().await,
            Op::Now => {
                let time_ns = attempt.now().await?;
                self.note_read(at, NO_OBJECT, u32::try_from(time_ns / 1000).unwrap_or(u32::MAX));
                Ok(())
            }
        }
    }

    /// The request for a root that this function starts.
    fn request_for(&self, function: u8, input: u32) -> Request<TestValue> {
        Request {
            function: name_of(function),
            version: [0; 32],
            input: Input { value: TestValue::small(&input.to_le_bytes()), fingerprint: 0 },
            mode: self.scenario.mode,
            keyed: false,
            read_only: false,
            trace: None,
            launch: Default::default(),
            provenance: Default::default(),
            lineage: Default::default(),
            queuing: None,
        }
    }

    /// Notes that operation `op` has read this value.
    fn note_read(&mut self, op: u8, object: u8, value: u32) {
        let function = self.function;
        self.observed.push(Observed { function, op, object, is_write: false, value });
    }

    /// Notes that operation `op` has written this value.
    fn note_write(&mut self, op: u8, object: u8, value: u32) {
        let function = self.function;
        self.observed.push(Observed { function, op, object, is_write: true, value });
    }

    /// The table of an object, as an engine has it for this attempt.
    fn table(&self, attempt: &Attempt<Mock>, object: u8) -> TableSpec {
        let declared = &self.scenario.tables[usize::from(object)];
        match self.scenario.switchers.is_empty() {
            true => declared.clone(),
            false => self.mock.table(declared, attempt.began()),
        }
    }

    async fn read(
        &mut self,
        attempt: &mut Attempt<Mock>,
        at: u8,
        object: u8,
    ) -> Result<u32, Stopped> {
        let table = self.table(attempt, object);
        let value = number(attempt.read(&table, b"k").await?.as_ref());
        self.seen = value;
        self.note_read(at, object, value);
        Ok(value)
    }

    async fn read_many(
        &mut self,
        attempt: &mut Attempt<Mock>,
        at: u8,
        object: u8,
    ) -> Result<u32, Stopped> {
        let table = self.table(attempt, object);
        let values = attempt.read_many(&table, &[b"j", b"k"]).await?;
        let values = halfmoon_wire::many::decode_values(&values.bytes).unwrap_or_default();
        let [None, value] = values[..] else { unreachable!("the key j is never written") };
        self.seen = number(value.map(TestValue::small).as_ref());
        self.note_read(at, object, self.seen);
        Ok(self.seen)
    }

    async fn write(
        &mut self,
        attempt: &mut Attempt<Mock>,
        at: u8,
        object: u8,
        value: Option<u32>,
    ) -> Result<(), Stopped> {
        let table = self.table(attempt, object);
        let Scenario { large, has_books, .. } = **self.scenario;
        let value = value.map(|value| if has_books { value % books::MARKS_MAX } else { value });
        let bytes = value.map(|value| match has_books {
            true => books::with_marks(0..value),
            false => TestValue { bytes: value.to_le_bytes().as_slice().into(), large },
        });
        match attempt.write(&table, b"k", bytes).await {
            Err(Stop::Refused(Refused::Conflict)) => {
                self.note_write(at, object, REFUSED);
                return Ok(());
            }
            written => written?,
        }
        if attempt.batched_writes() == 1 {
            self.before_batch = self.observed.len();
        }
        self.seen = value.unwrap_or(0);
        self.note_write(at, object, self.seen);
        Ok(())
    }

    async fn side_effect(&mut self, attempt: &mut Attempt<Mock>, at: u8) -> Result<(), Stopped> {
        let last_known = attempt.log.ahead().last();
        let value = match attempt.begin_side_effect(Some(&[at])).await? {
            SideEffect::Recorded(value) => value,
            SideEffect::Run => {
                if last_known >= Some(attempt.log.next) {
                    self.mock
                        .violated("a side effect is sent, although its step was known".to_owned());
                }
                self.mock.pause().await;
                let drawn = crate::Ops::nonce(self.mock).to_le_bytes();
                let value = TestValue { bytes: drawn[..2].into(), large: self.scenario.large };
                if self.scenario.mode != Mode::Unlogged {
                    self.mock.must_have_init(attempt.identity().root);
                }
                attempt.record_side_effect(Some(&[at]), value).await?.expect("no program gives up")
            }
            SideEffect::GivenUp(_) | SideEffect::Tried { .. } => {
                unreachable!("this side effect has no limits")
            }
        };

        let value = u32::from(value.bytes[0]) << 8 | u32::from(value.bytes[1]);
        self.seen = value;
        self.note_read(at, NO_OBJECT, value);
        Ok(())
    }

    async fn limited_effect(&mut self, attempt: &mut Attempt<Mock>, at: u8) -> Result<(), Stopped> {
        let why = GivenUp { is_cancelled: false, error: String::new() };
        let (mut found, mut was_tried) = (attempt.begin_side_effect(None).await?, false);
        let has_result = loop {
            found = match found {
                SideEffect::Recorded(_) => break true,
                SideEffect::GivenUp(_) => break false,
                SideEffect::Tried { is_own: true, .. } => {
                    break attempt.record_side_effect(None, TestValue::small(&[])).await?.is_ok();
                }
                SideEffect::Tried { .. } => {
                    was_tried = true;
                    attempt.begin_side_effect(None).await?
                }
                SideEffect::Run if was_tried => {
                    attempt.give_up_side_effect(None, why.clone()).await?
                }
                SideEffect::Run => attempt.try_side_effect(None, 0).await?,
            };
        };

        self.seen = u32::from(has_result);
        self.note_read(at, NO_OBJECT, self.seen);
        Ok(())
    }

    /// Calls these functions at the same time, and waits for all of them.
    async fn call(
        &mut self,
        attempt: &mut Attempt<Mock>,
        functions: &[u8],
        read_only: bool,
    ) -> Result<(), Stopped> {
        let mut slots = Vec::new();
        for function in functions {
            slots.push(self.begin_call(attempt, *function, read_only).await?);
        }
        self.join(attempt, &slots).await
    }

    /// Begins a call. If the callee has to run, this starts its session.
    async fn begin_call(
        &mut self,
        attempt: &mut Attempt<Mock>,
        function: u8,
        read_only: bool,
    ) -> Result<CalleeSlot, Stopped> {
        let slot = CalleeSlot::default();
        let value = TestValue::small(&self.seen.to_le_bytes());
        let input = Input { value, fingerprint: u128::from(self.seen) };
        match attempt.begin_call(&name_of(function), input, read_only).await? {
            BeginCall::Recorded(outcome) => {
                slot.replace(Some(CalleeEnd::Outcome(outcome, None)));
            }
            BeginCall::Run(envelope) => {
                let (scenario, to) = (Rc::clone(self.scenario), Rc::clone(&slot));
                self.mock
                    .spawn(move |mock| callee_session(scenario, mock, function, *envelope, to));
            }
        }

        Ok(slot)
    }

    /// Waits for callees, and joins them.
    async fn join(
        &mut self,
        attempt: &mut Attempt<Mock>,
        slots: &[CalleeSlot],
    ) -> Result<(), Stopped> {
        self.wait(attempt, || slots.iter().all(|slot| slot.borrow().is_some())).await?;
        let (mut outcomes, mut seen) = (Vec::new(), 0);
        for slot in slots {
            let (outcome, observed) = match slot.take() {
                Some(CalleeEnd::Outcome(outcome, observed)) => (outcome, observed),
                Some(CalleeEnd::Gone) => return Err(Stop::RootGone),
                Some(CalleeEnd::RunLost) | None => return Err(Stop::RunLost),
            };
            let (returned, decoded) = decode(&outcome.ended.result);
            seen += returned;
            self.observed.extend(observed.unwrap_or(decoded));
            outcomes.push(outcome);
        }

        attempt.join_calls(outcomes).await?;
        self.seen = seen;
        Ok(())
    }

    /// Waits until callees have ended, as `have_ended` says. Meanwhile, sends the Init if a callee needs it,
    /// and waits for the answer to the Init.
    async fn wait(
        &self,
        attempt: &mut Attempt<Mock>,
        have_ended: impl Fn() -> bool,
    ) -> Result<(), Stopped> {
        loop {
            let event = {
                let mut init_answer = pin!(attempt.watch_init());
                poll_fn(|context| {
                    if self.mock.take_wants_init() {
                        return Poll::Ready(Event::InitWanted);
                    }
                    if have_ended() {
                        return Poll::Ready(Event::CalleesEnded);
                    }
                    init_answer.as_mut().poll(context).map(Event::InitAnswered)
                })
                .await
            };
            match event {
                Event::CalleesEnded => return Ok(()),
                Event::InitWanted => attempt.send_init().await?,
                Event::InitAnswered(answer) => answer?,
            }
        }
    }

    /// Calls two functions at the same time, and notes which one counts as the first.
    async fn first_of(
        &mut self,
        attempt: &mut Attempt<Mock>,
        at: u8,
        one: u8,
        other: u8,
    ) -> Result<(), Stopped> {
        let slots = [
            self.begin_call(attempt, one, false).await?,
            self.begin_call(attempt, other, false).await?,
        ];
        let calls: Vec<u32> = attempt.outstanding().collect();
        self.wait(attempt, || slots.iter().any(|slot| slot.borrow().is_some())).await?;
        let first_here = if slots[0].borrow().is_some() { calls[0] } else { calls[1] };
        let [winner, loser] = match attempt.select(first_here).await? == calls[0] {
            true => [0, 1],
            false => [1, 0],
        };

        self.note_read(at, NO_OBJECT, u32::from(winner == 1));
        self.join(attempt, &slots[winner..=winner]).await?;
        let seen = self.seen;
        self.join(attempt, &slots[loser..=loser]).await?;
        self.seen = seen;
        Ok(())
    }

    /// Runs a transaction until it commits.
    async fn transaction(
        &mut self,
        attempt: &mut Attempt<Mock>,
        at: u8,
        body: TransactionBody,
    ) -> Result<(), Stopped> {
        let (before, observed) = (self.seen, self.observed.len());
        loop {
            self.seen = before;
            self.observed.truncate(observed);
            match (attempt.begin_transaction().await?, body) {
                (BeginTransaction::Run, _) => self.body(attempt, at, body).await?,
                (BeginTransaction::Refused(Some(_)), TransactionBody::Overwrite(object, _)) => {
                    break self.note_write(at, object, REFUSED);
                }
                // An earlier release has given this transaction up.
                (BeginTransaction::Refused(_), _) => break self.note_read(at, NO_OBJECT, 1),
            }

            let seen = &self.observed[observed..];
            if !self.scenario.on_engine.is_empty() && !following::is_serial(self.scenario, seen) {
                self.mock.violated(format!("no serial order has what a body has seen: {seen:?}"));
            }
            // A cancel may refuse the commit.
            let commit =
                attempt.commit().await.inspect_err(|_| self.observed.truncate(observed))?;
            if commit == Commit::Committed {
                break;
            }
        }

        // The whole body counts as one operation of this function, even what its callees have observed.
        for one in &mut self.observed[observed..] {
            (one.function, one.op) = (self.function, at);
        }

        Ok(())
    }

    /// Runs the body of a transaction.
    #[expect(clippy::too_many_lines, reason = "it has one short arm for each kind of body")]
    async fn body(
        &mut self,
        attempt: &mut Attempt<Mock>,
        at: u8,
        body: TransactionBody,
    ) -> Result<(), Stopped> {
        let (object, value) = match body {
            TransactionBody::Increment(object) => {
                (object, self.read(attempt, at, object).await? + 1)
            }
            TransactionBody::IncrementAmongMany(object) => {
                (object, self.read_many(attempt, at, object).await? + 1)
            }
            TransactionBody::TakeSeat(object) => {
                let taken = self.read(attempt, at, object).await?;
                self.seen = 20 + taken;
                if taken > 0 {
                    return Ok(());
                }
                (object, 1)
            }
            TransactionBody::WriteSkew(one, other, wanted) => {
                let taken =
                    self.read(attempt, at, one).await? + self.read(attempt, at, other).await?;
                self.seen = 20 + taken;
                if taken > 0 {
                    return Ok(());
                }
                (wanted, 1)
            }
            TransactionBody::ReadBoth(one, other) => {
                let first = self.read(attempt, at, one).await?;
                self.seen = 40 + first * 7 + self.read(attempt, at, other).await?;
                return Ok(());
            }
            TransactionBody::CopyTo(from, to) => (to, self.read(attempt, at, from).await? + 5),
            TransactionBody::ThroughCallee(object, function) => {
                self.write(attempt, at, object, Some(3)).await?;
                self.call(attempt, &[function], false).await?;
                self.read(attempt, at, object).await?;
                return Ok(());
            }
            TransactionBody::WriteRandom(object) => {
                self.read(attempt, at, object).await?;
                (object, 1 + u32::from(attempt.random()[0]))
            }
            TransactionBody::Mark(object, index) => {
                let table = self.table(attempt, object);
                attempt.write_at(&table, b"k", books::offset(index), &books::MARK).await?;
                self.seen = number(attempt.read(&table, b"k").await?.as_ref());
                self.note_read(at, object, self.seen - 1);
                self.note_write(at, object, self.seen);
                return Ok(());
            }
            TransactionBody::MarkUnread(object, index) => {
                let table = self.table(attempt, object);
                self.note_write(at, object, self.seen + 1);
                return attempt.write_at(&table, b"k", books::offset(index), &books::MARK).await;
            }
            TransactionBody::Transfer => {
                let first = self.read(attempt, at, S).await?;
                self.mock.pause().await;
                let second = self.read(attempt, at, U).await?;
                self.write(attempt, at, S, Some(first + 1)).await?;
                (U, second + 1)
            }
            TransactionBody::Stamp => {
                let (now, last) = (attempt.now().await?, self.read(attempt, at, S).await?);
                if now < last.into() {
                    self.mock.violated(format!("at the time {now}, a body reads the time {last}"));
                }
                (S, u32::try_from(now).unwrap_or(u32::MAX))
            }
            TransactionBody::Overwrite(object, value) => (object, value),
            TransactionBody::Scatter(object) => {
                let (table, index) = (self.table(attempt, object), self.mock.strand % 2);
                let book = books::with_marks([u32::from(index == 1)]);
                attempt.write(&table, b"k", Some(book)).await?;
                self.note_write(at, object, 1);
                return Ok(());
            }
        };

        self.write(attempt, at, object, Some(value)).await
    }
}

/// The name of the function with this number.
fn name_of(function: u8) -> FunctionName {
    FunctionName::recorded(&format!("f{function}"))
}
