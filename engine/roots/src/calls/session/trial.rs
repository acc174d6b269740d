//! A *trial* replays the journals of a suspended root on a program that is not deployed. It compares what a
//! session compares, and ends where a session would carry something out. It has no attempt of the protocols,
//! so it can neither write nor let a side effect run.

use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_channel::tries::StepLimits;
use halfmoon_channel::{EndReason, Outcome as Answer, Refusal, is_unfit_input, many};
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::value::Value;
use halfmoon_host::{AcquireError, Invocation, ValueAnswer, WorkerLost, WorkerRequest};
use halfmoon_protocol::lineage::Positions;
use halfmoon_protocol::payload::{ArgumentHash, Object};
use halfmoon_protocol::{Stop, ids, outside, root};
use halfmoon_registry::Function;
use halfmoon_wire::wait::Image;
use halfmoon_wire::{FunctionName, InstanceId, SeqNum};

use super::answers::{RecordedWorker, differs, in_words};
use super::callees::cut_text;
use super::replays::other_arguments;
use super::starts::{other_start, start_in};
use super::steps::Steps;
use super::{Cancel, Plan, next_message_of, unwind, worker_request};
use crate::base::journal::{
    Asked, Asking, CallResult, Journals, Recorded, Recorder, Replay, Slot, Start, Way,
};
use crate::base::ops::Halt;
use crate::base::tree::Tree;
use crate::base::{Base, Look, secrets};
use crate::calls::Calls;
use crate::tables::scans;

/// The functions of a program, by their names.
pub(crate) type Program = BTreeMap<FunctionName, Function>;

/// Why a trial has not found that its root could move.
pub(crate) enum Obstacle {
    /// The program does something else. The text says where.
    Differs(String),
    /// The cluster cannot make the trial now.
    Outage(String),
}

/// Whether a function is answered, and goes on.
#[derive(PartialEq, Eq)]
enum Next {
    Operation,
    /// It has come as far as its journal reaches.
    Nothing,
}

/// The trial of one root.
pub(crate) struct Trial<'a> {
    calls: &'a Calls,
    program: &'a Program,
    image: &'a Image,
    tree: Rc<Tree>,
}

/// One function of a trial, on its worker.
struct Instance<'a> {
    trial: &'a Trial<'a>,
    plan: Plan,
    worker: RecordedWorker,
    /// The name from which its random numbers follow, and how many it has drawn.
    draws: (InstanceId, u64),
    asking: Asking,
    next_key: Option<Vec<u8>>,
    /// The calls that are not joined, by the ids of their requests. `None`: the callee has not ended.
    callees: BTreeMap<u64, Option<CallResult>>,
}

impl From<WorkerLost> for Obstacle {
    fn from(lost: WorkerLost) -> Self {
        Self::Differs(lost.to_string())
    }
}

impl From<Halt> for Obstacle {
    fn from(stop: Halt) -> Self {
        if let Stop::Fault(fault) = stop {
            Self::Differs(fault.to_string())
        } else {
            Self::Outage(stop.to_string())
        }
    }
}

impl<'a> Trial<'a> {
    /// Finds out whether the root with this image could move to a program.
    pub(crate) async fn run(
        calls: &'a Calls,
        program: &'a Program,
        image: &'a Image,
        journals: Journals,
    ) -> Result<(), Obstacle> {
        let tree = Tree::new(Vec::new(), calls.base.now_ns());
        tree.journals.replace(journals);
        let input = root::input(&calls.base.ops(), &image.init).await?;
        let trial = Self { calls, program, image, tree };
        trial.replay(&image.init.function, Slot::ROOT, Vec::new(), &input).await
    }

    fn plan(&self, name: &FunctionName, callers: Vec<FunctionName>) -> Result<Plan, Obstacle> {
        let registry = self.calls.base.registry.borrow();
        let function = self.program.get(name).or_else(|| registry.function(name, SeqNum::MAX));
        Ok(Plan {
            start: None,
            function: function
                .cloned()
                .ok_or_else(|| Obstacle::Differs(format!("{name} is removed")))?,
            slot: None,
            is_version_chosen: true,
            round: if callers.is_empty() { self.image.init.lineage.round } else { 0 },
            callers,
            attempt_number: self.image.carried.failures.attempts + 1,
            positions: Positions::of(self.image),
            invocations_max: None,
            is_last: false,
            trace: None,
            step_limits: StepLimits::NONE,
            cancel: Cancel::Ignored,
            is_repeat: true,
            debt: None,
            parked_for: None,
            watch: Rc::default(),
        })
    }

    async fn replay(
        &self,
        name: &FunctionName,
        slot: Slot,
        callers: Vec<FunctionName>,
        input: &Value,
    ) -> Result<(), Obstacle> {
        let (base, plan, root) =
            (&self.calls.base, self.plan(name, callers)?, self.image.init.root);
        let known_as = self.tree.journals.borrow().woken_id(slot).unwrap_or(root);
        // Calls that run must not hold a trial up.
        let request = WorkerRequest { concurrency: 0, ..worker_request(&plan) };
        let worker = Rc::clone(&base.host).acquire(request).await.map_err(|error| {
            let is_of_program =
                matches!(error, AcquireError::DoesNotStart(_) | AcquireError::Outdated { .. });
            (if is_of_program { Obstacle::Differs } else { Obstacle::Outage })(error.to_string())
        })?;
        worker.invoke(&Invocation {
            function: name,
            instance: known_as,
            root,
            voice: base.random.draw(),
            is_replaying: true,
            attempt: plan.attempt_number,
            time_limit_ms: plan.function.spec.timeout_ms,
            input,
            tree: &self.tree.notes,
        })?;

        let recorder = Recorder::new(&self.tree.journals, slot, known_as);
        let steps = Steps::new(&self.tree, &base.executor, 0, &plan);
        let is_compared = self.image.init.seed.is_some_and(|seed| seed.is_compared);
        let mut instance = Instance {
            trial: self,
            draws: (ids::in_round(known_as, plan.round), 0),
            asking: Asking::new(plan.function.version.short(), is_compared, None),
            plan,
            worker: RecordedWorker::new(worker, Some(recorder), steps),
            next_key: None,
            callees: BTreeMap::new(),
        };
        instance.serve().await
    }
}

impl Instance<'_> {
    fn base(&self) -> &Rc<Base> {
        &self.trial.calls.base
    }

    fn journal<T>(&self, with: impl FnOnce(&mut Recorder) -> T) -> T {
        self.worker.journal(with).expect("each function of a trial has a journal")
    }

    async fn serve(&mut self) -> Result<(), Obstacle> {
        loop {
            let (id, operation) = match next_message_of(&*self.worker).await? {
                Message::Ask(id, operation) => (id, operation),
                Message::Finish(finished) => return self.judge_end(finished),
            };
            let next = self.answer(id, operation).await;
            if !matches!(next, Ok(Next::Operation)) {
                self.worker.shared().reply(id, &Answer::Ended(EndReason::Superseded)).ok();
                unwind(self.base(), self.worker.shared(), EndReason::Superseded);
                return next.map(drop);
            }
        }
    }

    fn judge_end(&self, finished: Finished) -> Result<(), Obstacle> {
        let failure = match finished {
            Finished::Failed(error) if is_unfit_input(&error.bytes()) => {
                Some(String::from_utf8_lossy(&error.bytes()).into_owned())
            }
            Finished::Crashed(why) => {
                self.worker.mark_panicked();
                Some(why.trim_start_matches("panic: ").to_owned())
            }
            Finished::Retry { why, .. } => Some(why),
            Finished::Returned(_) | Finished::Failed(_) | Finished::Unwound => None,
        };

        // A call that fails as it does now is no worse off.
        let is_known = |why: &str| self.trial.image.carried.failures.error.contains(why);
        match (failure, self.journal(|recorder| recorder.left_out(true))) {
            (Some(why), None) if is_known(&why) => Ok(()),
            (Some(why), _) => Err(Obstacle::Differs(cut_text(&why).to_owned())),
            (None, Some((number, recorded))) => {
                Err(differs(number, recorded, "the end of the function").into())
            }
            (None, None) => Ok(()),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "all other operations have an entry")]
    async fn answer(&mut self, id: u64, operation: Operation) -> Result<Next, Obstacle> {
        let mut answer = Answer::Done;
        match operation {
            Operation::LimitNext(_)
            | Operation::Shield
            | Operation::NoteUndo
            | Operation::NoteSqlStep { .. }
            | Operation::Failing(_) => {}
            Operation::KeyNextSpawn { key } => self.next_key = Some(key),
            Operation::AboutNext { digest } => self.asking.note_subject(digest),
            Operation::FailNextWait { .. } if self.journal(|it| it.has_entries_ahead()) => {}
            Operation::IsReplaced
            | Operation::LastSqlStep { .. }
            | Operation::FailNextWait { .. }
            | Operation::IsInTransaction => {
                answer = Answer::Absent;
            }
            Operation::Random => {
                answer =
                    Answer::Draw(ids::draw(self.trial.image.init.seed, self.draws.0, self.draws.1));
                self.draws.1 += 1;
            }
            Operation::Secret { name } => return self.answer_secret(id, &name).await,
            Operation::Ending { undos, .. } => {
                if let Some(undos) = self.journal(|recorder| recorder.end(undos, true)) {
                    return self.reply(id, undos.to_le_bytes().to_vec().into(), ValueAnswer::Value);
                }
            }
            operation => return self.answer_from_journal(id, &operation).await,
        }
        self.worker.shared().reply(id, &answer)?;
        Ok(Next::Operation)
    }

    async fn answer_secret(&self, id: u64, name: &str) -> Result<Next, Obstacle> {
        let namespace = self.plan.function.name.namespace();
        let sealed = secrets::read(self.base(), namespace, name).await?.map(|(sealed, _)| sealed);
        let sealed = sealed.or_else(|| self.journal(|recorder| recorder.replayed_secret(name)));
        let value = secrets::open(self.base(), namespace, name, sealed.as_deref())
            .map_err(Obstacle::Differs)?;
        self.worker.note_secret(&value);
        self.reply(id, value.into(), ValueAnswer::Value)
    }

    async fn answer_from_journal(
        &mut self,
        id: u64,
        operation: &Operation,
    ) -> Result<Next, Obstacle> {
        let Some(asked) = Asked::of(operation, None) else { return Ok(Next::Nothing) };
        match (self.journal(|recorder| recorder.ask(Some(asked), true)), operation) {
            (Replay::Differs { number, recorded }, _) => {
                return Err(differs(
                    number,
                    recorded,
                    &in_words(operation, asked.kind, Some(recorded)),
                )
                .into());
            }
            (Replay::Stop, _) => {
                self.worker.shared().reply(id, &Answer::Ended(EndReason::Cancelled))?
            }
            (Replay::Entry(entry), _) => {
                self.compare(operation)?;
                if !self.worker.reply_recorded(id, &entry)? {
                    return Box::pin(self.call(id, operation)).await;
                }
            }
            (Replay::New, Operation::Join { call }) => match self.callees.remove(call) {
                Some(result) => return self.reply_result(id, result),
                None => self
                    .worker
                    .reply(id, &Answer::Refused { code: Refusal::NoSuchCall, text: "" })?,
            },
            (Replay::New, _) if self.journal(|recorder| recorder.left_out(true)).is_none() => {
                return Ok(Next::Nothing);
            }
            (Replay::New, Operation::Now) => {
                self.worker.reply(id, &Answer::Time(self.trial.image.now_ns))?
            }
            (Replay::New, _) => match Box::pin(self.look(operation)).await? {
                Some(found) => return self.reply(id, found, ValueAnswer::Value),
                None => self.worker.reply(id, &Answer::Absent)?,
            },
        }
        Ok(Next::Operation)
    }

    /// Compares the argument hash or the start in an operation that has an entry.
    fn compare(&mut self, operation: &Operation) -> Result<(), Obstacle> {
        let Function { name, version, spec, .. } = &self.plan.function;
        let is_in_transaction = self.journal(|recorder| recorder.is_in_transaction());
        let key = self.next_key.take();
        let argument_hash =
            self.asking.argument_hash(operation, key.as_deref(), is_in_transaction, true);
        let argument_hash =
            argument_hash.map(|argument_hash| ArgumentHash { own: None, ..argument_hash });
        self.asking.forget_subject();
        if let Some(fault) = argument_hash
            .and_then(|now| self.journal(|recorder| other_arguments(recorder, operation, now)))
        {
            return Err(Stop::Fault(fault).into());
        }

        let Some((way, function, input)) = start_in(operation) else { return Ok(()) };
        let start = Start::new(way, function, self.asking.input(), *version);
        let is_blind = matches!(operation, Operation::CallBegin { .. }) && !spec.waits;
        let why = match self.journal(|recorder| recorder.begin_start(start, *version, false, false))
        {
            Err(difference) => other_start(way, function, input, difference),
            Ok(()) if is_blind && self.journal(|it| it.earlier_way()) == Some(Way::Child) => {
                format!("has begun {function} as a child, and has to be declared to wait")
            }
            Ok(()) => return Ok(()),
        };
        let number = self.journal(|recorder| recorder.next_start());
        Err(Obstacle::Differs(format!("at its call or spawn number {number}, {name} {why}")))
    }

    /// Replays a callee that has begun, unless it has ended.
    async fn call(&mut self, id: u64, operation: &Operation) -> Result<Next, Obstacle> {
        let slot = self.journal(|recorder| recorder.next_callee());
        let Some((slot, (_, function, input))) = slot.zip(start_in(operation)) else {
            return Ok(Next::Nothing);
        };
        self.journal(|recorder| recorder.record(Some(Recorded::Begun)));

        let (journals, own) = (&self.trial.tree.journals, &self.plan.function.name);
        let (result, is_under_way) =
            (journals.borrow().woken_result(slot), journals.borrow().is_under_way(slot));
        if is_under_way && let Ok(name) = FunctionName::parse(function, own.namespace()) {
            let callers = self.plan.callers.iter().chain([own]).cloned().collect();
            self.trial.replay(&name, slot, callers, input).await.map_err(
                |obstacle| match obstacle {
                    Obstacle::Differs(why) => Obstacle::Differs(format!("in {name}: {why}")),
                    outage @ Obstacle::Outage(_) => outage,
                },
            )?;
        }

        if let Operation::Call { .. } = operation {
            return self.reply_result(id, result);
        }
        self.callees.insert(id, result);
        self.worker.reply(id, &Answer::Done)?;
        Ok(Next::Operation)
    }

    /// Reads what the recorded version has not read. A table that only the program declares is empty.
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "no other operation may be added to a journal"
    )]
    async fn look(&self, operation: &Operation) -> Result<Option<Value>, Halt> {
        let (base, namespace) = (self.base(), self.plan.function.name.namespace());
        let look = Look::new(base);
        let spec = |table| base.registry.borrow().table_for(namespace, table, look.at(), look.at());
        let read = async |table, key: &[u8]| {
            let Some(spec) = spec(table) else { return Ok(None) };
            let object = Object { table: spec.name.as_str().into(), key: key.into() };
            outside::read(&look.ops, &spec, &object, look.at()).await
        };

        match operation {
            Operation::Read { table, key } => read(table, key).await,
            Operation::ReadMany { table, keys } => {
                let (mut values, mut bytes) = (Vec::new(), 0);
                for key in many::decode_keys(&keys.bytes()).unwrap_or_default() {
                    let value = read(table, key).await?.map(|value| value.bytes());
                    bytes += value.as_ref().map_or(0, |value| value.len());
                    if bytes > many::VALUES_MAX_BYTES {
                        return Ok(None);
                    }
                    values.push(value);
                }
                Ok(Some(many::encode_values(values.into_iter()).into()))
            }
            Operation::Scan { table, prefix, after } => {
                let after = after.as_ref().map(Value::bytes);
                let page = match spec(table) {
                    Some(spec) => {
                        scans::page(base, &self.trial.calls.scans, &spec, prefix, after.as_deref())
                            .await?
                    }
                    None => Default::default(),
                };
                Ok(Some(page.encode().into()))
            }
            _ => Ok(None),
        }
    }

    fn reply_result(&self, id: u64, result: Option<CallResult>) -> Result<Next, Obstacle> {
        let Some(CallResult { has_failed, bytes }) = result else { return Ok(Next::Nothing) };
        self.reply(
            id,
            Value::Bytes(bytes),
            if has_failed { ValueAnswer::CalleeFailed } else { ValueAnswer::Value },
        )
    }

    fn reply(&self, id: u64, value: Value, kind: ValueAnswer) -> Result<Next, Obstacle> {
        self.worker.reply_value(id, &value, kind)?;
        Ok(Next::Operation)
    }
}
