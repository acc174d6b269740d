//! The roots that a function starts: those that it spawns, and its children.

use halfmoon_channel::limits::IDEMPOTENCY_KEY_MAX_BYTES;
use halfmoon_channel::{Outcome as Answer, Refusal, queues};
use halfmoon_host::ids::fingerprint;
use halfmoon_host::value::Value;
use halfmoon_protocol::call::Input;
use halfmoon_protocol::lineage::Positions;
use halfmoon_protocol::payload::{Launch, Lineage, Provenance, Role};
use halfmoon_protocol::root::Request;
use halfmoon_protocol::{Mode, Refused, ids};
use halfmoon_registry::Function;
use halfmoon_wire::wait::line::Queuing;
use halfmoon_wire::{FunctionName, InstanceId, SeqNum, broken};

use super::callees::cut_text;
use super::{Plan, Session, Unanswered};
use crate::calls::queues::place_as_deployed;

impl Session {
    /// Starts a function that no caller waits for.
    pub(super) async fn spawn(
        &mut self,
        id: u64,
        function: &str,
        input: Value,
        launch: Launch,
    ) -> Result<(), Unanswered> {
        let spawns_at = self.spawns_at(function);
        let Some(callee) = self.callee(id, function, spawns_at)? else { return Ok(()) };
        self.check_spawn(function).await?;
        let lineage = Positions { spawns_at, ..self.plan.positions }.passed_on(launch);
        self.start_root(id, &callee, input, launch, lineage).await
    }

    /// The position as of which a spawned function is looked up (N3 in the protocols).
    ///
    /// A release may have removed the function, together with its use by the spawner. The spawner's old code
    /// still needs it, and finds it in its own deployment. If the spawner is removed, too, it does not. So a
    /// loop ends once its functions are removed.
    fn spawns_at(&self, function: &str) -> SeqNum {
        let Plan { function: own, callers, positions, .. } = &self.plan;
        let registry = self.calls.base.registry.borrow();
        let exists = |name| registry.function(name, positions.spawns_at).is_some();

        let name = FunctionName::parse(function, own.name.namespace());
        let is_left_behind = name.as_ref().is_ok_and(|name| !exists(name))
            && exists(callers.first().unwrap_or(&own.name));
        if is_left_behind { positions.declared_at } else { positions.spawns_at }
    }

    /// Starts a spawned root or a child, and answers with its id.
    pub(super) async fn start_root(
        &mut self,
        id: u64,
        callee: &Function,
        input: Value,
        launch: Launch,
        mut lineage: Lineage,
    ) -> Result<(), Unanswered> {
        if self.refuses_input(id, &input)? {
            return Ok(());
        }
        let queuing = match self.queuing_for(callee, &input, launch) {
            Ok(queuing) => queuing.filter(|_| lineage.terms.role != Role::Cancelled),
            // The step is replayed, and has the line that was declared then.
            Err(_) if self.is_begun() => None,
            Err(why) => return Ok(self.refuse(id, Refusal::NotAllowed, cut_text(&why))?),
        };
        let key = self.next_key.take().filter(|_| !matches!(launch, Launch::ChildOf(_)));
        if key.as_ref().is_some_and(|key| !(1..=IDEMPOTENCY_KEY_MAX_BYTES).contains(&key.len())) {
            let text =
                format!("an idempotency key has from 1 to {IDEMPOTENCY_KEY_MAX_BYTES} bytes");
            return Ok(self.refuse(id, Refusal::TooLong, &text)?);
        }

        lineage.declared_at.take_if(|_| broken!(DetachedSeesNewest));
        lineage.caused_at.take_if(|_| broken!(GuardNotInherited));

        let request = Request { queuing, ..self.request_for(callee, &input, launch, lineage) };
        let root = match key {
            Some(key) => Box::pin(self.spawn_with_key(key, request.clone())).await?,
            None => self.attempt.call_detached(request.clone()).await?,
        };
        self.worker.steps.note_started(&callee.name, root);
        if let Launch::ChildOf(_) = launch {
            self.note_child(root);
        }
        if request.mode == Mode::Unlogged {
            // Nothing is in the log, so no other engine starts the root.
            self.tree.note_effect();
            self.calls.start_unlogged(root, request);
        }
        Ok(self.worker.reply(id, &Answer::Instance(root.0))?)
    }

    /// The lines of a root that this function starts, or why the root is refused.
    pub(super) fn queuing_for(
        &self,
        callee: &Function,
        input: &Value,
        launch: Launch,
    ) -> Result<Option<Box<Queuing>>, String> {
        let (identity, queue) = (self.attempt.identity(), callee.spec.queue.as_deref());
        let mut queuing = match queue {
            Some(_) if identity.mode != Mode::Halfmoon => {
                return Err(Refused::CannotWait.to_string());
            }
            Some(queue) => queue.queuing(&callee.name, &input.bytes())?,
            None => Queuing::default(),
        };

        match (launch, &identity.queuing) {
            // It enters its line when it is due.
            (Launch::Delayed(_), _) => return Ok(None),
            (Launch::ChildOf(_), Some(own)) => {
                if !broken!(AncestorsForgotten) {
                    queuing.above.clone_from(&own.above);
                }
                queuing.above.extend(own.ticket.map(|it| (it.line, identity.function.clone())));
            }
            (Launch::ChildOf(_), None) | (Launch::Plain, _) => {}
        }

        let line = queuing.ticket.map(|ticket| ticket.line);
        let ancestor = queuing.above.iter().find(|(held, _)| Some(*held) == line);
        if let Some(((_, ancestor), queue)) = ancestor.zip(queue) {
            return Err(queues::waits_for_ancestor(
                &callee.name,
                ancestor,
                &queue.name,
                &queuing.key,
            ));
        }
        if queuing.above.len() > queues::ABOVE_MAX {
            return Err(queues::too_many_above(&callee.name));
        }
        if queue.is_some() {
            place_as_deployed(&self.calls.base, &callee.name, &input.bytes(), &mut queuing);
        }
        Ok((queuing != Queuing::default()).then(|| Box::new(queuing)))
    }

    /// Spawns a root as a client's request with this key would, unless a call has the key. Returns its id.
    async fn spawn_with_key(
        &mut self,
        key: Vec<u8>,
        mut request: Request<Value>,
    ) -> Result<InstanceId, Unanswered> {
        let now_ns = self.sequencer_time_ns()?;
        let root = ids::root(&request.function.with_namespace(), &key);
        request.provenance.key = key;
        self.attempt.spawn_with_key(root, request, now_ns).await?;
        Ok(root)
    }

    /// The request for a root that this function starts.
    pub(super) fn request_for(
        &self,
        callee: &Function,
        input: &Value,
        launch: Launch,
        lineage: Lineage,
    ) -> Request<Value> {
        let bytes = input.bytes();
        let mode = self.attempt.identity().mode;
        let function = self.plan.callers.first().unwrap_or(&self.plan.function.name);
        let caller = format!("call {} of {function}", self.attempt.identity().root);
        Request {
            function: callee.name.clone(),
            version: callee.version.0,
            input: Input { fingerprint: fingerprint(&bytes), value: Value::Bytes(bytes) },
            mode,
            keyed: false,
            read_only: callee.spec.read_only,
            trace: self.plan.trace,
            launch,
            provenance: Provenance { key: Vec::new(), caller, at_ns: (self.calls.base.clock_ns)() },
            lineage: Lineage { kept_for: callee.spec.kept_for(), ..lineage },
            queuing: None,
        }
    }
}
