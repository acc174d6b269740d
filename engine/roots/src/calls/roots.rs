//! Roots on this engine. Each root is started, and attempted until it ends or has failed too often. A root
//! can be parked, resumed and cancelled. Each caller that waits for it is answered once.

mod attempts;
mod contention;
mod dismiss;
mod ended;
mod ending;
mod fresh;
mod gates;
mod hand_on;
mod journals;
mod keep;
pub(crate) mod life;
mod lines;
mod memory;
mod moves;
mod overload;
mod preparation;
mod repeated;
mod rest;
mod restart;
mod root;
mod setbacks;
mod surplus;
mod suspension;
mod task;
mod unsuccessful;
mod versions;

use std::rc::Rc;

use tokio::sync::oneshot;

use crate::base::Base;
use crate::base::hold::HoldEvent;
use crate::calls::Calls;
use crate::calls::messages::{Invoke, Invoked, Wait};
use crate::calls::seats::Seat;
pub(crate) use contention::{busy_object_problems, losing_problems};
pub(crate) use dismiss::dismiss;
pub(crate) use ended::EndedRoots;
pub(crate) use fresh::Credits;
pub(crate) use keep::keep;
pub(crate) use lines::start_at_rate;
pub(crate) use memory::must_load;
pub(crate) use overload::{Refusals, check_is_wanted, survey_load};
pub(crate) use repeated::is_key_unused;
pub(crate) use rest::{RestTable, serve as serve_resting};
pub(crate) use restart::{Newest, newest_root, restart};
use root::{Acceptance, KeyUse, Sight, requested};
pub(crate) use root::{Origin, Root, Whereabouts};
pub(crate) use surplus::suspend_queued;
pub(crate) use suspension::{old_data_problem, relieve_log};
pub(crate) use unsuccessful::Unsuccessful;
pub(crate) use versions::{answer_to_move, resume};

/// Requests may have the idempotency key of a root, but another input. They wait until the log says which
/// request the key belongs to. At most this many of them may wait for one root.
const OTHER_INPUTS_MAX: usize = 64;

/// Handles a client's request. The request joins its root if that is here already. Otherwise, it begins the
/// root.
pub(crate) fn invoke(calls: &Rc<Calls>, request: Invoke, reply: oneshot::Sender<Invoked>) {
    let known = calls.roots.borrow().get(&request.id).cloned();
    if let Some(root) = known {
        join(&calls.base, &root, request, reply);
        return;
    }

    let seat = match admit(calls, &request) {
        Ok(seat) => seat,
        Err(refusal) => {
            reply.send(repeated::refuse(&calls.base, &request, refusal)).ok();
            return;
        }
    };

    let (id, wait) = (request.id, request.wait);
    let (origin, now_ns) = (Origin::client(request), calls.base.now_ns());
    let root = Root::new(id, origin, calls.base.hold(calls.base.log.applied()), now_ns);
    root.seat.replace(Some(seat));
    root.wait(wait, reply);
    if !begin(calls, &root) {
        root.answer(&Invoked::Overloaded("too many tasks run on this engine".to_owned()));
    }
}

/// Finds a seat for a new root, or says why the engine does not begin it.
fn admit(calls: &Calls, request: &Invoke) -> Result<Seat, Invoked> {
    if calls.base.is_draining() {
        return Err(Invoked::Unavailable("the engine is stopping".to_owned()));
    }
    if calls.health.stands_aside()
        && let Some(trouble) = calls.health.trouble(calls.base.me.engine)
    {
        return Err(Invoked::Unavailable(trouble));
    }
    // Until the engine has caught up with the log, what it knows of this root may be long out of date.
    if !calls.base.is_caught_up() {
        let why = "the engine has not seen the end of the log yet";
        return Err(Invoked::Unavailable(why.to_owned()));
    }
    calls
        .find_seat(request)
        .map_err(|why| calls.refusals.borrow_mut().note(why, calls.base.now_ns()))
}

/// Lets a request wait for a root that is here, or answers it at once.
fn join(base: &Base, root: &Root, request: Invoke, reply: oneshot::Sender<Invoked>) {
    let key_use = root.key_use(base, &requested(&request));
    let answered = root.answered.borrow().clone();
    let may_be_declined = request.webhook.is_some() && !root.attempts_logged_run(base);

    let answer = if matches!(key_use, KeyUse::Reused) {
        Invoked::KeyReused
    } else if let Some(error) = root.parked() {
        Invoked::Parked { error }
    } else if matches!(key_use, KeyUse::Unknown) || may_be_declined {
        wait_for_key(root, request, reply);
        return;
    } else if request.wait == Wait::Accepted && root.acceptance.get() == Acceptance::Given {
        Invoked::Accepted
    } else if let Some(answer) = answered {
        answer
    } else if let Some(retry) = root.far_retry(base.now_ns()) {
        Invoked::Retrying(retry)
    } else {
        root.tree.stopwatch.cancel();
        root.wait(request.wait, reply);
        return;
    };

    reply.send(answer).ok();
}

/// Lets a request with another input wait until the log says which request the root's key belongs to.
fn wait_for_key(root: &Root, request: Invoke, reply: oneshot::Sender<Invoked>) {
    let mut waiting = root.other_inputs.borrow_mut();
    waiting.retain(|(_, reply)| !reply.is_closed());
    if waiting.len() < OTHER_INPUTS_MAX && memory::add_input(root, request.input.len()) {
        waiting.push((request, reply));
        return;
    }

    let why = "too many requests with different inputs bear this key".to_owned();
    reply.send(Invoked::Overloaded(why)).ok();
}

/// Handles a root's Init, once it is in the log. The Init says which request the root's key belongs to, so
/// requests with another input are answered now. If the Init is in a checkpoint, the root's horizon moves
/// forward.
pub(crate) fn note_init(base: &Base, root: &Root) {
    let horizon = base.intents.borrow().find(root.id).map(|unfinished| unfinished.horizon);
    if let Some(horizon) = horizon.filter(|horizon| *horizon > root.horizon.get()) {
        root.horizon.set(horizon);
        root.tree.note_hold(HoldEvent::NewHorizon(base.now_ns()));
    }

    root.note_if_logged(base);
    for (request, reply) in root.other_inputs.take() {
        join(base, root, request, reply);
    }
}

/// Adds a new root to the engine, and starts its task. Returns false if there is no room for another task.
pub(crate) fn begin(calls: &Rc<Calls>, root: &Rc<Root>) -> bool {
    let is_begun = start_task(calls, root);
    if is_begun {
        calls.roots.borrow_mut().insert(root.id, Rc::clone(root));
    }
    is_begun
}

/// Starts a task for a root that has none. Returns false if there is no room for it.
pub(crate) fn start_task(calls: &Rc<Calls>, root: &Rc<Root>) -> bool {
    let (own_engine, own_root) = (Rc::clone(calls), Rc::clone(root));
    let is_started =
        calls.base.executor.spawn(async move { task::run(&own_engine, own_root).await }).is_ok();
    if is_started {
        root.whereabouts.set(Whereabouts::Task);
    }
    is_started
}
