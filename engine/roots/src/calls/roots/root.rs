//! The state of one root, and of the callers that wait for it.
//!
//! Its [life](super::life) decides when it is attempted, and its [hold](crate::base::hold) when it gives way
//! to the log. Tests and the simulator assert after each event how the rest relates to its life:
//!
//! - R1. A root that is attempted has a task and a seat.
//! - R2. A root that has a bed has no task.
//! - R3. The engine looks at a root in the table no later than its next attempt is due.
//! - R4. Once a root is accepted, no caller waits for that.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;

use halfmoon_host::metrics::count;
use halfmoon_host::sync::Notify;
use halfmoon_host::value::Value;
use halfmoon_protocol::lineage::Positions;
use halfmoon_protocol::payload::{Init, Seed};
use halfmoon_protocol::root::{Request, Requested};
use halfmoon_wire::{FunctionName, InstanceId, RunId, SeqNum, broken, tag};
use tokio::sync::{Semaphore, oneshot};

use super::attempts::has_init;
use super::fresh::Freshness;
use super::life::{Action, CALLER_TIMEOUT_NS, Event, Life, RetryPlan};
use crate::base::busy_objects::with_busy_object;
use crate::base::horizons::Horizon;
use crate::base::tree::{Awaited, Tree};
use crate::base::{Base, Ended, sources, trace};
use crate::calls::admission::Kind;
use crate::calls::messages::{Invoke, Invoked, Retry, RootStatus, Trouble, Wait};
use crate::calls::queues::Entry;
use crate::calls::seats::Seat;
use crate::calls::webhooks::fingerprint;

/// The status of a root shows what it waits for once the wait has taken this long, in ns. Normal waits are
/// far shorter.
const WAITS_SHOWN_NS: u64 = 1_000_000_000;

/// A released engine asserts no rules. A root that ended its engine would end each heir, too.
const HAS_ASSERTIONS: bool = cfg!(any(test, feature = "assertions"));

/// Where a root comes from.
pub(crate) enum Origin {
    /// A client's request. Its function has not been looked up yet.
    Client {
        invoke: Box<Invoke>,
        /// The fingerprint of its input.
        fingerprint: u128,
    },
    /// A complete request: that of a client, or of a function here, in a namespace that logs nothing.
    Request(Box<Request<Value>>),
    /// The log, which has the root's Init. The root was inherited, or started by a detached call.
    Log,
}

/// What serves a root at present.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Whereabouts {
    /// The root has a task.
    Task,
    /// The root has a row in the table of resting roots, with this time.
    Table { look_ns: u64 },
    /// The root needs a task, and waits for a seat.
    Queue,
}

/// Whether a root is sure to run to its end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Acceptance {
    /// The root may still be given up, if it has no effects.
    Open,
    /// An Init may be on its way to the log, because a caller has stopped waiting ([`keep`](super::keep)).
    Asked,
    /// The log has the root's Init, and callers were told so.
    Given,
}

/// The deployments that the attempts of a root see.
#[derive(Clone, Copy)]
pub(super) struct Sight {
    /// The positions in the log as of which the root sees functions and tables.
    pub(super) positions: Positions,
    /// Whether a person has resumed the root with the version of its function that was deployed there.
    /// Otherwise, it runs the version that it began with.
    pub(super) is_chosen: bool,
}

/// A root that is unfinished here.
pub(crate) struct Root {
    // What the root runs.
    pub(crate) id: InstanceId,
    /// Where the root comes from.
    pub(super) origin: RefCell<Origin>,
    /// The name of the root's function. Unless a client's request has begun the root, this is `None` until
    /// the first attempt starts.
    pub(crate) function: RefCell<Option<FunctionName>>,
    /// The function, and the fingerprint of the input. Unless a client's request has begun the root, this is
    /// `None` until the first attempt runs.
    pub(super) requested: RefCell<Option<Requested>>,
    /// The run of the present attempt, or of the last one; `None` before the first has begun.
    pub(super) run: Cell<Option<RunId>>,
    /// Whether an attempt here was seen to belong to a run with an Init, or the root has come from the log.
    is_logged: Cell<bool>,
    /// The position at which the last attempt was to begin if the log had no Init, and its seed for that
    /// case. `None` before the first attempt with a request.
    own_seed: Cell<Option<(SeqNum, Option<Seed>)>>,
    pub(super) keyed: Cell<Keyed>,
    pub(super) sight: Cell<Sight>,
    pub(super) freshness: Cell<Freshness>,

    // What the root takes up on this engine.
    /// From this position on, the root needs the log, so the engine does not let it be trimmed. This is the
    /// root's initial cursor. Before the first attempt has read the log, it may be an earlier position.
    pub(crate) horizon: Horizon,
    /// The root's seat, or its bed while it is parked or rests for more than a second.
    pub(crate) seat: RefCell<Option<Seat>>,
    pub(crate) whereabouts: Cell<Whereabouts>,
    /// Set during the first attempt, if that may enter the line of its queue as a holder.
    pub(super) entry: RefCell<Option<Box<Entry>>>,
    /// The span of the client's request, if that is traced.
    pub(super) span: Cell<Option<Box<trace::Open>>>,
    /// What the attempts of the root and of its callees share.
    pub(crate) tree: Rc<Tree>,

    // The attempts.
    /// When the root began on this engine, in ns.
    pub(crate) began_ns: u64,
    /// Whether the root is attempted or rests, and what its attempts have met.
    pub(super) life: RefCell<Life>,
    /// Tells the present attempt that the log has a request to cancel the root.
    pub(super) cancel: Notify,
    /// Has one permit, which whoever suspends or resumes the root holds.
    pub(crate) change: Semaphore,

    // The callers.
    /// Callers without an answer, and what each waits for.
    pub(super) waiters: RefCell<Vec<(Wait, oneshot::Sender<Invoked>)>>,
    /// Requests with the root's key and another input. They wait until the log says which request the key
    /// belongs to.
    pub(super) other_inputs: RefCell<Vec<(Invoke, oneshot::Sender<Invoked>)>>,
    /// Whether a survey has found that a client has stopped waiting for the result.
    pub(super) was_left: Cell<bool>,
    /// The answer that the callers got. A caller that asks again before the Finish is committed gets the
    /// same.
    pub(super) answered: RefCell<Option<Invoked>>,
    /// Whether the root is sure to run to its end.
    pub(super) acceptance: Cell<Acceptance>,
    /// Whether a client's request has begun the root here. As long as the log has nothing of such a root, the
    /// root is only needed while a client waits for it.
    pub(super) is_from_client: bool,
}

/// Whether the id of a root comes from an idempotency key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Keyed {
    Yes,
    No,
    /// The root is from the log, and no attempt here has read its seed.
    Unknown,
}

impl From<bool> for Keyed {
    fn from(has_key: bool) -> Self {
        if has_key { Self::Yes } else { Self::No }
    }
}

/// How a request relates to the root that has the same idempotency key.
pub(super) enum KeyUse {
    /// The root runs this very request.
    Same,
    /// The log says that the key belongs to another request.
    Reused,
    /// The request has to wait. Either the log does not say yet which request the key belongs to, or the root
    /// has yet to notice that the key does not belong to its own request.
    Unknown,
}

impl Root {
    pub(crate) fn new(id: InstanceId, origin: Origin, horizon: Horizon, now_ns: u64) -> Rc<Self> {
        let (requested, keyed) = match &origin {
            Origin::Client { invoke, fingerprint } => {
                let function = invoke.function.clone();
                (Some(Requested { function, fingerprint: *fingerprint }), invoke.keyed.into())
            }
            Origin::Request(request) => (None, request.keyed.into()),
            Origin::Log => (None, Keyed::Unknown),
        };

        let (mut known_ids, mut within_ns) = (Vec::new(), None);
        if let Origin::Client { invoke, .. } = &origin {
            within_ns = invoke.within_ns;
            // The state store may have the result of this call under another id.
            let others = invoke.known_ids.iter().copied().filter(|other| *other != id);
            if others.clone().next().is_some() {
                known_ids = others.chain([id]).collect();
            }
        }

        let tree = Tree::new(known_ids, now_ns);
        tree.contention.deadline_ns.set(within_ns.map(|within_ns| now_ns + within_ns));
        let positions = Positions::all(horizon.get());
        let function = requested.as_ref().map(|requested| requested.function.clone());
        let is_from_client = matches!(origin, Origin::Client { .. });
        Rc::new(Self {
            id,
            origin: RefCell::new(origin),
            function: RefCell::new(function),
            requested: RefCell::new(requested),
            run: Cell::new(None),
            is_logged: Cell::new(!is_from_client),
            own_seed: Cell::new(None),
            keyed: Cell::new(keyed),
            sight: Cell::new(Sight { positions, is_chosen: false }),
            freshness: Cell::new(Freshness::Confirmed),

            horizon,
            seat: RefCell::default(),
            whereabouts: Cell::new(Whereabouts::Task),
            entry: RefCell::default(),
            span: Cell::new(None),
            tree,

            began_ns: now_ns,
            life: RefCell::default(),
            cancel: Notify::default(),
            change: Semaphore::new(1),

            waiters: RefCell::default(),
            other_inputs: RefCell::default(),
            was_left: Cell::new(false),
            answered: RefCell::default(),
            acceptance: Cell::new(Acceptance::Open),
            is_from_client,
        })
    }

    /// The seed for an attempt that begins at `cursor`, if the log has no Init. `None`: some node does not
    /// know seeds.
    ///
    /// Attempts at one position get the same seed, so they belong to one run: the Init of an earlier attempt
    /// may still be on its way to the log. At a later position, only the time is new.
    pub(super) fn seed_at(&self, base: &Base, cursor: SeqNum, has_key: bool) -> Option<Seed> {
        let earlier = match self.own_seed.get() {
            Some((position, seed)) if position == cursor => return seed,
            Some((_, seed)) => seed,
            None => None,
        };

        let seed = base.log.sequencer_time_ns().map(|began_ns| {
            let secret = earlier.map_or_else(|| base.random.draw(), |seed| seed.secret);
            Seed { secret, began_ns, has_key, is_compared: true }
        });
        self.own_seed.set(Some((cursor, seed)));
        seed
    }

    /// Notes an event in the root's life. Returns what has to be done.
    pub(super) fn note(&self, base: &Base, event: Event) -> Option<Action> {
        let mut life = self.life.borrow_mut();
        let was_parked = life.parked().is_some();
        let action = life.next(event);

        let is_parked = life.parked().is_some();
        if is_parked && !was_parked {
            count(&base.metrics.roots_parked_total);
            count(&base.metrics.parked);
        } else if was_parked && !is_parked {
            base.metrics.parked.fetch_sub(1, Ordering::Relaxed);
        }
        drop(life);
        self.assert_rules();
        action
    }

    /// Asserts R1, R2 and R4.
    pub(super) fn assert_rules(&self) {
        if !HAS_ASSERTIONS {
            return;
        }
        let has_task = self.whereabouts.get() == Whereabouts::Task;
        let place = self.seat.borrow().as_ref().map(Seat::kind);
        assert!(!self.life.borrow().is_attempted() || has_task && place.is_some(), "R1");
        assert!(place != Some(Kind::Bed) || !has_task, "R2");
        assert!(self.acceptance.get() != Acceptance::Given || !self.wants_acceptance(), "R4");
    }

    /// Asserts all rules, once the engine has done what an event calls for.
    pub(super) fn assert_is_served(&self, now_ns: u64) {
        self.assert_rules();
        if HAS_ASSERTIONS && let Whereabouts::Table { look_ns } = self.whereabouts.get() {
            let life = self.life.borrow();
            let due_ns = life.due_ns().or(life.is_due().then_some(now_ns));
            assert!(due_ns.is_none_or(|due_ns| look_ns <= due_ns), "R3");
        }
    }

    /// The number of the root's attempts since its function last waited.
    pub(crate) fn attempts(&self) -> u32 {
        self.life.borrow().attempts()
    }

    /// The state of the root, for people.
    pub(crate) fn status(&self, now_ns: u64) -> RootStatus {
        let (function, attempts) = (self.function_text(), self.attempts());
        if let Some(error) = self.parked() {
            RootStatus::Parked { function: function.unwrap_or_default(), attempts, error }
        } else if let Some((ended, cursor)) = self.end() {
            // The caller may have its answer while the end is still being logged. That answer stands.
            RootStatus::Ended { ended, cursor }
        } else if let Some(retry) = self.retry(now_ns) {
            RootStatus::Retrying(retry)
        } else {
            RootStatus::Running { function, attempts, here: true, trouble: self.trouble(now_ns) }
        }
    }

    /// Whether no function runs for the root: it is parked, or waits for its next attempt.
    pub(crate) fn is_resting(&self) -> bool {
        self.life.borrow().is_resting() || self.whereabouts.get() == Whereabouts::Queue
    }

    /// Whether the root is tried again, and has failed for longer than a caller waits.
    pub(crate) fn keeps_failing(&self, now_ns: u64) -> bool {
        let (failures, for_ns) = self.life.borrow().failures(now_ns);
        failures > 0 && for_ns > CALLER_TIMEOUT_NS
    }

    /// The error for which the root is parked; `None` if it is not.
    pub(crate) fn parked(&self) -> Option<String> {
        self.life.borrow().parked().map(str::to_owned)
    }

    /// The function towards whose share the root counts.
    pub(super) fn function_name(&self) -> FunctionName {
        self.function.borrow().clone().unwrap_or_else(FunctionName::unknown)
    }

    /// The name of the root's function for people, where it is known.
    pub(crate) fn function_text(&self) -> Option<String> {
        self.function.borrow().as_deref().map(str::to_owned)
    }

    /// Adds a caller, which gets the answer that `wait` names.
    pub(super) fn wait(&self, wait: Wait, reply: oneshot::Sender<Invoked>) {
        self.waiters.borrow_mut().push((wait, reply));
    }

    /// Answers the callers. Returns whether one of them still waited.
    pub(super) fn answer(&self, outcome: &Invoked) -> bool {
        self.answered.replace(Some(outcome.clone()));
        let mut has_caller = false;
        for (_, reply) in self.waiters.take() {
            // A caller that has gone needs no answer.
            has_caller |= reply.send(outcome.clone()).is_ok();
        }
        has_caller
    }

    /// Answers the callers with the root's end, and with what it has cost.
    pub(super) fn answer_ended(
        &self,
        ended: Ended,
        is_expected_error: bool,
        cursor: SeqNum,
        now_ns: u64,
    ) -> bool {
        let stages = self.tree.stopwatch.read(now_ns);
        let has_caller = self.answer(&Invoked::Ended {
            ended,
            cursor,
            appends: self.tree.appends.get(),
            may_have_effects: self.may_have_effects(),
            is_expected_error,
            stages,
        });
        // Callers that come later have not waited for this long.
        if let Some(Invoked::Ended { stages, .. }) = &mut *self.answered.borrow_mut() {
            *stages = None;
        }
        has_caller
    }

    /// Whether an attempt here may have changed a table or the outside world, or started another root.
    pub(crate) fn may_have_effects(&self) -> bool {
        self.tree.may_have_changed.get() || self.tree.has_children.get()
    }

    /// Gives the callers an answer that is not final, so callers that come later do not get it.
    pub(super) fn tell(&self, state: &Invoked) {
        self.answer(state);
        self.answered.take();
    }

    /// Answers the callers that only wait until the root is sure to run.
    pub(super) fn accept(&self) {
        self.acceptance.set(Acceptance::Given);
        let mut waiters = self.waiters.borrow_mut();
        for (_, reply) in waiters.extract_if(.., |(wait, _)| *wait == Wait::Accepted) {
            reply.send(Invoked::Accepted).ok();
        }
    }

    /// Whether the root needs an Init, so that a caller can be told that it is sure to run.
    pub(super) fn wants_acceptance(&self) -> bool {
        self.acceptance.get() == Acceptance::Asked
            || self.waiters.borrow().iter().any(|(wait, _)| *wait == Wait::Accepted)
    }

    /// Whether the attempts here belong to a run whose Init is in the log (K2 in `webhooks`).
    pub(super) fn attempts_logged_run(&self, base: &Base) -> bool {
        has_init(base, self) && (self.is_logged.get() || broken!(JoinsOtherRun))
    }

    /// Notes if the log has the Init of the present attempt's run. After a checkpoint, it may be trimmed.
    pub(super) fn note_if_logged(&self, base: &Base) {
        let is_logged = |run| base.log.tag_len(tag::init(run)) > 0;
        self.is_logged.update(|known| known || self.run.get().is_some_and(is_logged));
    }

    /// Why the root has not ended yet, as far as this engine knows. Other transactions may change the same
    /// objects, the log or the state store may owe an answer, no worker may be free, or the last attempt may
    /// have broken off.
    pub(crate) fn trouble(&self, now_ns: u64) -> Option<Trouble> {
        let reserved_ns = self.tree.present_reservation_wait_ns(now_ns);
        if reserved_ns >= WAITS_SHOWN_NS {
            let reserved_s = reserved_ns / 1_000_000_000;
            let text = format!(
                "other transactions change the same objects: the invocation has waited {reserved_s} s for \
                 its turn"
            );
            let in_full = self.tree.contention.awaited().map(|object| {
                let named = with_busy_object(&text, &object);
                match object.table.split('/').next() {
                    Some(source) if source != self.function_name().namespace() => {
                        sources::add(source, &named)
                    }
                    Some(_) | None => named,
                }
            });
            return Some(Trouble { in_short: text, in_full });
        }

        let Some((since_ns, awaited)) = self.long_wait(now_ns) else {
            let life = self.life.borrow();
            if life.is_paced() {
                return Some("its next attempt waits for the rate of its queue".to_owned().into());
            }
            let (in_short, in_full) = ("an attempt has broken off".to_owned(), life.trouble()?);
            return Some(Trouble { in_short, in_full: Some(in_full.to_owned()) });
        };
        let waits = match awaited {
            Awaited::Store => {
                let waits_s = (now_ns - since_ns) / 1_000_000_000;
                format!("the log or the state store has not answered for {waits_s} s")
            }
            Awaited::Worker { concurrency: 0 } => "waits for a worker".to_owned(),
            Awaited::Worker { concurrency } => {
                format!(
                    "waits for a worker: the limit of `{}` is {concurrency}",
                    self.function_name()
                )
            }
            Awaited::WorkerOfCallee => {
                "waits for a worker, for a function that it calls".to_owned()
            }
        };
        Some(waits.into())
    }

    /// What the root has waited for longer than is normal, and since when.
    pub(crate) fn long_wait(&self, now_ns: u64) -> Option<(u64, Awaited)> {
        self.tree.awaited_since(now_ns.checked_sub(WAITS_SHOWN_NS)?)
    }

    /// How the root ended, if its caller was told so.
    pub(crate) fn end(&self) -> Option<(Ended, SeqNum)> {
        let answered = self.answered.borrow();
        let Some(Invoked::Ended { ended, cursor, .. }) = &*answered else { return None };
        Some((ended.clone(), *cursor))
    }

    /// How the root is tried again, if its attempts fail.
    pub(super) fn retry(&self, now_ns: u64) -> Option<Retry> {
        let life = self.life.borrow();
        let RetryPlan { error, end_ns, .. } = life.retry_plan()?;
        let ms_until = |at_ns: u64| at_ns.saturating_sub(now_ns) / 1_000_000;
        Some(Retry {
            function: self.function_text(),
            attempts: self.attempts(),
            error: error.clone(),
            next_in_ms: life.due_ns().map(ms_until),
            ends_in_ms: end_ns.map(ms_until),
        })
    }

    /// Like [`retry`](Self::retry), but `None` if the next attempt comes so soon that a caller can wait for
    /// it.
    pub(super) fn far_retry(&self, now_ns: u64) -> Option<Retry> {
        let retry = self.retry(now_ns)?;
        retry.next_in_ms.is_some_and(|ms| ms > CALLER_TIMEOUT_NS / 1_000_000).then_some(retry)
    }

    /// How a request with the root's idempotency key relates to the root.
    pub(super) fn key_use(&self, base: &Base, wanted: &Requested) -> KeyUse {
        let own = self.requested.borrow();
        let is_own = own.as_ref().is_some_and(|own| own == wanted);

        match base.requested(self.id) {
            Some(logged) if logged != *wanted => KeyUse::Reused,
            // The key belongs to the wanted request, but this root runs another one. The root ends once it
            // notices that, and the request waits until then.
            Some(_) if own.is_some() && !is_own => KeyUse::Unknown,
            Some(_) => KeyUse::Same,
            None if is_own => KeyUse::Same,
            None => KeyUse::Unknown,
        }
    }

    /// Whether the root was requested to run something else than this Init says.
    pub(super) fn is_other_request(&self, init: &Init) -> bool {
        let is_other =
            |own: &Requested| own.function != init.function || own.fingerprint != init.fingerprint;
        self.requested.borrow().as_ref().is_some_and(is_other)
    }

    /// Whether a later call may have the root's id, because the id comes from an idempotency key.
    pub(crate) fn may_have_key(&self) -> bool {
        self.keyed.get() != Keyed::No
    }

    /// Whether only its clients needed the root, and none of them waits any more.
    pub(super) fn is_abandoned(&self) -> bool {
        let waiters = self.waiters.borrow();
        !self.may_have_key()
            && self.acceptance.get() == Acceptance::Open
            && self.is_from_client
            && waiters.iter().all(|(_, reply)| reply.is_closed())
    }
}

impl Origin {
    /// The origin of a root that a client's request begins.
    pub(super) fn client(invoke: Invoke) -> Self {
        Self::Client { fingerprint: fingerprint(&invoke), invoke: Box::new(invoke) }
    }
}

/// What a client's request asks for.
pub(super) fn requested(invoke: &Invoke) -> Requested {
    let function = invoke.function.clone();
    Requested { function, fingerprint: fingerprint(invoke) }
}
