//! Calls of an attempt. Each callee runs in a task of its own, and on a worker of its own.

use std::collections::BTreeMap;
use std::rc::Rc;

use halfmoon_channel::tries::StepLimits;
use halfmoon_channel::{Outcome as Answer, Refusal};
use halfmoon_client::{JoinHandle, TooManyTasks};
use halfmoon_host::metrics::count;
use halfmoon_host::value::Value;
use halfmoon_host::{AcquireError, DEPTH_MAX, Refused, ValueAnswer, WorkerLost, fewer_invocations};
use halfmoon_protocol::attempt::Callee;
use halfmoon_protocol::call::{BeginCall, Ended, Envelope, Input, Outcome, Status};
use halfmoon_protocol::finish::Ending;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::{Attempt, Stop};
use halfmoon_registry::Function;
use halfmoon_wire::limits::{CALLS_MAX, INPUT_MAX_BYTES};
use halfmoon_wire::{FunctionName, SeqNum, broken};

use super::replays::compare_end;
use super::unjoined::Unjoined;
use super::watch::Doing;
use super::{AttemptLost, Plan, Session, Unanswered, Watch, run, wait_and_send_init};
use crate::base::journal::{CallResult, Pin, Recorded, Slot, Way};
use crate::base::limits::Limits;
use crate::base::ops::EngineOps;
use crate::base::sources;
use crate::base::tree::{Awaited, Tree};
use crate::calls::Calls;

/// The most bytes that the inputs of a function's running callees may have in the engine. A further call
/// waits until earlier callees have ended. It is enough for eight inputs of the largest size.
const INPUTS_HELD_MAX_BYTES: usize = 64 * 1024 * 1024;

type CalleeHandle = JoinHandle<Result<Unjoined, AttemptLost>>;

/// A call that was begun and not joined.
pub(super) enum Call {
    Live(LiveCall),
    /// The callee had ended before the root was suspended.
    Replayed(CallResult),
}

/// A call of the present run.
pub(super) enum LiveCall {
    /// The callee runs, as far as the caller knows. `number` is its number in [`Handles`].
    Runs { number: u32, slot: Option<Slot>, input_bytes: usize, watch: Rc<Watch> },
    /// The callee has ended.
    Ended(Box<Unjoined>),
}

/// The tasks of the callees under way, by the number that the caller's protocol gives each call. If the
/// caller's attempt ends, it drops this, and the tasks end.
#[derive(Default)]
pub(super) struct Handles(BTreeMap<u32, CalleeHandle>);

impl Drop for Handles {
    fn drop(&mut self) {
        self.0.values().for_each(JoinHandle::abort);
    }
}

impl Session {
    /// Calls a function, and waits for its end.
    pub(super) async fn call(
        &mut self,
        id: u64,
        function: &str,
        input: Value,
    ) -> Result<(), Unanswered> {
        match self.begin_call(id, function, input).await? {
            Some(call) => self.join(id, call).await,
            None => Ok(()),
        }
    }

    /// Begins a call, and does not wait for its end. The function will join the call by the id of this
    /// request.
    pub(super) async fn call_later(
        &mut self,
        id: u64,
        function: &str,
        input: Value,
    ) -> Result<(), Unanswered> {
        if let Some(call) = self.begin_call(id, function, input).await? {
            self.callees.insert(id, call);
            self.worker.reply(id, &Answer::Done)?;
        }
        Ok(())
    }

    /// Waits for the end of a call that was begun.
    pub(super) async fn join_begun(&mut self, id: u64, call: u64) -> Result<(), Unanswered> {
        match self.callees.remove(&call) {
            Some(call) => self.join(id, call).await,
            None => Ok(self.refuse(id, Refusal::NoSuchCall, "no such call is outstanding")?),
        }
    }

    /// The callee as it was declared at this position. Returns `None` if there is no such function, or if it
    /// is out of reach; the function is told so.
    pub(super) fn callee(
        &self,
        id: u64,
        function: &str,
        declared_at: SeqNum,
    ) -> Result<Option<Function>, Unanswered> {
        match self.find_callee(function, declared_at) {
            Ok(callee) => Ok(Some(callee)),
            Err(_) if self.is_begun() => Err(self
                .at_start(format!("has begun {function}, which is removed or out of its reach now"))
                .into()),
            Err((code, why)) => Ok(self.refuse(id, code, cut_text(&why)).map(|()| None)?),
        }
    }

    /// The callee as it was declared at this position, or why it is refused.
    pub(super) fn find_callee(
        &self,
        function: &str,
        declared_at: SeqNum,
    ) -> Result<Function, (Refusal, String)> {
        let Plan { function: caller, positions, .. } = &self.plan;
        let unknown = || {
            let text = format!("no function {function:?} was deployed when this call began");
            (Refusal::UnknownFunction, text)
        };
        let home = caller.name.namespace();
        let name = FunctionName::parse(function, home).map_err(|_| unknown())?;

        // The reach is checked first, so that the answer does not tell which functions others have.
        let registry = self.calls.base.registry.borrow();
        if name.namespace() != home
            && registry
                .reach(caller, positions.spawns_at)
                .is_some_and(|reach| !reach.includes(&name))
        {
            let text = format!(
                "{} may not call {function}: the token that has deployed it does not reach there. \
                 An administrator can allow that: halfmoon token add --calls {function}",
                caller.name
            );
            return Err((Refusal::NotAllowed, text));
        }
        registry.function(&name, declared_at).cloned().ok_or_else(unknown)
    }

    /// Begins a call. Returns `None` if the call is refused, or starts a child; the function is told so.
    async fn begin_call(
        &mut self,
        id: u64,
        function: &str,
        input: Value,
    ) -> Result<Option<Call>, Unanswered> {
        let slot = self.worker.journal(|recorder| recorder.next_callee()).flatten();
        if let Some(result) = slot.and_then(|slot| self.tree.journals.borrow().woken_result(slot)) {
            self.note_begun(slot);
            self.note_replayed_call();
            self.tree.may_have_changed.set(true);
            return Ok(Some(Call::Replayed(result)));
        }

        if broken!(CallerToldFirst) && self.is_to_be_told().await? {
            return Ok(self.refuse(id, Refusal::Cancelled, "").map(|()| None)?);
        }
        let Some((callee, way)) = self.choose_way(id, function, &input).await? else {
            return Ok(None);
        };
        if way == Way::Child {
            return Box::pin(self.start_child(id, &callee, input)).await.map(|()| None);
        }

        // Another attempt would nest its calls just as deeply. So the attempt goes on, and the function gets
        // an error that it can handle.
        if self.plan.callers.len() + 1 >= DEPTH_MAX {
            let text = Refused::TooDeep.to_string();
            self.refuse(id, Refusal::NotAllowed, &text)?;
            return Ok(None);
        }

        if self.callees.len() >= CALLS_MAX {
            let text = format!("{CALLS_MAX} calls are outstanding: join some of them first");
            self.refuse(id, Refusal::NotAllowed, &text)?;
            return Ok(None);
        }

        if self.refuses_input(id, &input)? {
            return Ok(None);
        }
        self.make_room_for_input(input.len_bytes()).await?;

        count(&self.calls.base.metrics.calls_total);
        let input = Input { value: input, fingerprint: 0 };
        let begun = self.attempt.begin_call(&callee.name, input, callee.spec.read_only).await?;
        self.note_followed();
        self.note_begun(slot);
        Ok(Some(Call::Live(match begun {
            BeginCall::Recorded(outcome) => {
                self.tree.may_have_changed.set(true);
                note_end(&self.tree, slot, &outcome);
                LiveCall::Ended(Box::new(Unjoined::in_memory(&self.tree, outcome)))
            }
            BeginCall::Run(envelope) => self.spawn_callee(callee, function, slot, *envelope)?,
        })))
    }

    /// Counts a call of an earlier run, so that later callees get other names (N1 in the protocols).
    pub(super) fn note_replayed_call(&mut self) {
        if !broken!(ReplayedCallsUncounted) {
            self.attempt.note_replayed_call();
        }
    }

    /// Notes in the journal that a call was begun, if the callee has a slot of its own.
    fn note_begun(&self, slot: Option<Slot>) {
        if slot.is_some() {
            self.worker.journal(|recorder| recorder.record(Some(Recorded::Begun)));
            self.note_reached();
        }
    }

    /// Refuses an input that is too long. Returns whether it did.
    pub(super) fn refuses_input(&self, id: u64, input: &Value) -> Result<bool, WorkerLost> {
        // A tree without a seed has begun under a release that took any value as an input. All attempts have
        // to get the same answer.
        let len = input.len_bytes();
        if len <= INPUT_MAX_BYTES || self.attempt.identity().seed.is_none() {
            return Ok(false);
        }
        let text = format!("the input has {len} bytes; at most {INPUT_MAX_BYTES} are allowed");
        self.refuse(id, Refusal::TooLong, &text).map(|()| true)
    }

    /// Waits for the oldest callees to end, until there is room for an input of `len` bytes, and for a task.
    async fn make_room_for_input(&mut self, len: usize) -> Result<(), Unanswered> {
        while self.input_bytes + len > INPUTS_HELD_MAX_BYTES || self.lacks_room_for_callee(len) {
            let running = self
                .callees
                .iter()
                .find(|(_, call)| matches!(call, Call::Live(LiveCall::Runs { .. })));
            let oldest = running.map(|(id, _)| *id).and_then(|id| self.callees.remove_entry(&id));
            let Some((id, Call::Live(oldest))) = oldest else { break };
            let ended = self.wait_for_end(oldest).await?;
            self.callees.insert(id, Call::Live(LiveCall::Ended(Box::new(ended))));
        }
        Ok(())
    }

    /// The limits for the side effects of the next callee or child.
    pub(super) fn limits_of_callee(&self) -> StepLimits {
        match broken!(LimitsNotInherited) {
            true => StepLimits::NONE,
            false => self.next_limits.or(self.plan.step_limits),
        }
    }

    /// Runs a callee in a task of its own. The function has `named` it like this.
    fn spawn_callee(
        &mut self,
        callee: Function,
        named: &str,
        slot: Option<Slot>,
        mut envelope: Envelope<Value>,
    ) -> Result<LiveCall, Unanswered> {
        let earlier_id = slot.and_then(|slot| self.tree.journals.borrow().woken_id(slot));
        envelope.known_as = earlier_id.unwrap_or(envelope.known_as);

        let mut callers = self.plan.callers.clone();
        callers.push(self.plan.function.name.clone());
        let limits =
            Limits::own(&self.calls.base, &callee.name).filter(|_| !broken!(CalleeLimitsIgnored));
        let watch =
            Rc::new(self.plan.watch.of_callee(limits, sources::of(&callee.name, &callers[0])));
        let plan = Plan {
            function: callee,
            slot,
            start: Some(self.asking.start_of(named)),
            is_version_chosen: self.plan.is_version_chosen,
            callers,
            attempt_number: self.plan.attempt_number,
            round: self.plan.round,
            positions: self.plan.positions,
            invocations_max: None,
            is_last: false,
            trace: self.plan.trace,
            step_limits: self.limits_of_callee(),
            cancel: self.cancel_of_callee(),
            is_repeat: self.plan.is_repeat,
            debt: self.plan.debt.clone(),
            parked_for: self.plan.parked_for.clone(),
            watch: Rc::clone(&watch),
        };

        let (number, input_bytes) = (envelope.call, envelope.input.len_bytes());
        let (calls, tree) = (Rc::clone(&self.calls), Rc::clone(&self.tree));
        let task = async move {
            let callee = envelope.instance;
            let outcome = run_callee(Rc::clone(&calls), Rc::clone(&tree), plan, envelope).await?;
            note_end(&tree, slot, &outcome);
            tree.callee_ended_ns.set(calls.base.now_ns());
            Ok(Unjoined::keep(&calls.base, &tree, callee, outcome).await)
        };
        let handle = self.calls.base.executor.spawn(task).map_err(|error: TooManyTasks| {
            Unanswered::Attempt(AttemptLost::Outage(error.to_string()))
        })?;
        self.handles.0.insert(number, handle);
        self.input_bytes += input_bytes;
        self.weigh();
        Ok(LiveCall::Runs { number, slot, input_bytes, watch })
    }

    /// Waits for the end of a call, and answers the function with it.
    async fn join(&mut self, id: u64, call: Call) -> Result<(), Unanswered> {
        let outcome = match call {
            Call::Live(call) => self.wait_for_callee(call).await?,
            Call::Replayed(CallResult { has_failed, bytes }) => {
                let kind = if has_failed { ValueAnswer::CalleeFailed } else { ValueAnswer::Value };
                return Ok(self.worker.reply_value(id, &Value::Bytes(bytes), kind).map(drop)?);
            }
        };
        let mut ended = self.attempt.join_calls(vec![outcome]).await?;
        let Some(Ended { status, result, .. }) = ended.pop() else { return Ok(()) };
        match status {
            Status::Returned => {
                self.worker.reply_value(id, &result, ValueAnswer::Value)?;
            }
            Status::Failed => {
                self.worker.reply_value(id, &result, ValueAnswer::CalleeFailed)?;
            }
            Status::Parked | Status::Cancelled => {
                self.refuse(id, Refusal::CalleeParked, "the callee was parked")?;
            }
        }
        Ok(())
    }

    /// Waits for the callees that still run, if the attempt is lost by a failure, or to another version or
    /// engine. Otherwise, one callee would end the side effects of all others, and they would be sent again.
    pub(super) async fn let_callees_end(&mut self, lost: AttemptLost) -> AttemptLost {
        let may_wait = matches!(
            lost,
            AttemptLost::Blamed(_)
                | AttemptLost::SharedWorker { .. }
                | AttemptLost::OtherVersion
                | AttemptLost::BusyObject
                | AttemptLost::NoMemory(_)
                | AttemptLost::NoWorker(
                    AcquireError::Declined(_)
                        | AcquireError::Lacks(_)
                        | AcquireError::Outdated { .. }
                )
        );
        if !may_wait || broken!(CalleesNotAwaited) {
            return lost;
        }

        self.plan.watch.restart(self.calls.base.now_ns(), Doing::Joining);
        let is_root = self.is_root();
        for handle in self.handles.0.values_mut() {
            if !is_root {
                drop(handle.await);
            } else if let Err(stop) =
                wait_and_send_init(&self.tree, &mut self.attempt, handle).await
            {
                return AttemptLost::Stop(stop);
            }
        }
        lost
    }

    /// Waits for the outcome of a callee.
    pub(super) async fn wait_for_callee(
        &mut self,
        call: LiveCall,
    ) -> Result<Outcome<Value>, Unanswered> {
        if let LiveCall::Runs { slot: Some(slot), .. } = call {
            self.worker.journal(|recorder| recorder.pin(Pin::Callee(slot)));
        }
        let ended = self.wait_for_end(call).await?;
        Ok(ended.take(&self.calls.base, &self.tree).await?)
    }

    /// Waits for the end of a callee. Meanwhile, a root sends its Init if a callee needs that.
    async fn wait_for_end(&mut self, call: LiveCall) -> Result<Unjoined, Unanswered> {
        let (number, input_bytes, watch) = match call {
            LiveCall::Ended(ended) => return Ok(*ended),
            LiveCall::Runs { number, input_bytes, watch, .. } => (number, input_bytes, watch),
        };

        let is_root = self.is_root();
        // The handle stays among the others while this waits. So the callee ends, too, if this wait is
        // dropped.
        let Some(handle) = self.handles.0.get_mut(&number) else {
            let why = "a call was joined twice".to_owned();
            return Err(Unanswered::Attempt(AttemptLost::Failed(why)));
        };
        self.plan.watch.restart(self.calls.base.now_ns(), Doing::Joining);
        let joined = if is_root {
            wait_and_send_init(&self.tree, &mut self.attempt, handle).await?
        } else {
            handle.await
        };

        self.handles.0.remove(&number);
        self.input_bytes -= input_bytes;
        self.plan.watch.restart(self.calls.base.now_ns(), Doing::Computing);
        if watch.has_progressed() {
            self.plan.watch.note_progress();
        }
        match joined {
            Ok(outcome) => outcome.map_err(Unanswered::Attempt),
            Err(aborted) => Err(Unanswered::Attempt(AttemptLost::Failed(aborted.to_string()))),
        }
    }
}

/// Keeps the result of a callee among the journals, if the callee has a slot there.
fn note_end(tree: &Tree, slot: Option<Slot>, outcome: &Outcome<Value>) {
    if let Some(slot) = slot {
        tree.journals.borrow_mut().note_end(slot, &outcome.ended, outcome.reads.clone());
    }
}

/// Attempts a callee until it ends or fails. If it fails, the root is attempted again.
async fn run_callee(
    calls: Rc<Calls>,
    tree: Rc<Tree>,
    mut plan: Plan,
    envelope: Envelope<Value>,
) -> Result<Outcome<Value>, AttemptLost> {
    let call = envelope.call;
    let (mut full_queues, mut has_ended) = (0, false);
    loop {
        match attempt_callee(&calls, &tree, &plan, envelope.clone()).await {
            Err(AttemptLost::Stop(Stop::Reread)) => {}
            // The next attempt finds the Finish, and what the callee has read.
            Err(AttemptLost::Stop(Stop::Ended(_))) if !std::mem::replace(&mut has_ended, true) => {}
            Err(AttemptLost::Stop(Stop::Ended(ended))) => {
                tree.may_have_changed.set(true);
                return Ok(Outcome::of(call, *ended));
            }
            Err(AttemptLost::SharedWorker { why, invocations }) => {
                let invocations_max = fewer_invocations(invocations);
                tracing::info!(
                    function = %plan.function.name,
                    invocations_max,
                    why,
                    "calling again, with fewer others in its process"
                );
                (plan.invocations_max, plan.is_repeat) = (Some(invocations_max), true);
                plan.watch.forget_progress();
                calls.base.executor.sleep(calls.base.backoff_ns(1)).await;
            }
            // The caller may have begun more calls than the queue for workers holds. This is not a failure,
            // so the callee waits and tries again.
            Err(AttemptLost::NoWorker(AcquireError::Refused(Refused::QueueFull { .. }))) => {
                let _wait = tree.begin_wait(calls.base.now_ns(), Awaited::WorkerOfCallee);
                full_queues += 1;
                calls.base.executor.sleep(calls.base.backoff_ns(full_queues)).await;
            }
            result => {
                plan.watch.forget_rerun();
                return result.inspect_err(|_| plan.watch.note_loss(&tree));
            }
        }
    }
}

/// Makes one attempt of a callee.
async fn attempt_callee(
    calls: &Rc<Calls>,
    tree: &Rc<Tree>,
    plan: &Plan,
    envelope: Envelope<Value>,
) -> Result<Outcome<Value>, AttemptLost> {
    let (ops, instance) =
        (|| EngineOps::new(Rc::clone(&calls.base), Rc::clone(tree)), envelope.instance);
    let attempt = match Attempt::callee(ops(), envelope).await.map_err(AttemptLost::Stop)? {
        Callee::Ended(outcome) => {
            Box::pin(compare_end(&ops(), tree, plan, instance)).await.map_err(AttemptLost::Stop)?;
            tree.may_have_changed.set(true);
            return Ok(outcome);
        }
        Callee::Run(attempt) => attempt,
    };
    let Ending { outcome, finish } = Box::pin(run(calls, tree, plan.clone(), attempt)).await?;
    if let Some(mut finish) = finish {
        // The Finish of a callee only saves work if the caller is attempted again. So nothing waits for the
        // append.
        calls.base.executor.spawn(async move { finish.append().await.is_ok() }).map(drop).ok();
    }
    Ok(outcome)
}

/// The beginning of a text, if the whole text is too long for an answer to a function.
pub(super) fn cut_text(text: &str) -> &str {
    &text[..text.floor_char_boundary(halfmoon_channel::limits::TEXT_MAX_BYTES)]
}
