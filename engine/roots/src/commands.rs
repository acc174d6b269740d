//! Carries out the commands of the gateway, on the engine's thread. Most of them are questions or requests
//! about one root. Such a root may have failed and been started again. Each restart makes a new root, and the
//! command applies to the *newest root* of the invocation.

use std::collections::BTreeSet;
use std::rc::Rc;

use halfmoon_api::status::Status;
use halfmoon_protocol::Stop;
use halfmoon_protocol::root::{self, Cancel};
use halfmoon_wire::{InstanceId, tag};
use tokio::sync::oneshot;

use crate::command::{Cancelled, Choice, Command, Invoke, Invoked, Resumed, RootStatus};
use crate::engine::{Engine, client_end};
use crate::history;
use crate::listing;
use crate::ops::EngineOps;
use crate::roots::{self, Newest};
use crate::schedules;
use crate::secrets;
use crate::sleepers::{self, Look};
use crate::status;
use crate::stores;
use crate::switching;
use crate::tree::Tree;
use crate::webhooks;

/// How long the sequencer may take to say where the log ends, in ns. After that, a question about a root is
/// answered with "cannot tell now". This is less than the gateway waits.
const TAIL_WITHIN_NS: u64 = 5_000_000_000;

/// How often a request to resume a root looks whether the root's suspension is over, in ns.
const CHANGED_CHECK_NS: u64 = 5_000_000;

/// Carries out a command, or starts the task that does. For [`Command::Describe`], `complete` adds what only
/// the engine's host knows.
#[expect(clippy::too_many_lines, reason = "it has one short arm for each command")]
pub fn carry_out(engine: &Rc<Engine>, command: Command, complete: impl FnOnce(&mut Status)) {
    let own = Rc::clone(engine);
    match command {
        Command::Invoke(invoke, reply) => match known_id(engine, &invoke) {
            Some(id) if id != invoke.id => {
                let known = Invoke { id, known_ids: Vec::new(), ..*invoke };
                reply.send(Invoked::KnownAs(Box::new(known))).ok();
            }
            Some(_) | None => roots::invoke(engine, *invoke, reply),
        },
        Command::Keep(id, reply) => {
            answer_later(engine, reply, async move { roots::keep(&own, id).await });
        }
        Command::FindWebhook(function, has_right, reply) => {
            answer_later(
                engine,
                reply,
                async move { webhooks::find(&own, &function, has_right).await },
            );
        }
        Command::Status(id, reply) => {
            answer_later(engine, reply, async move { roots::newest_root(&own, id).await.status });
        }
        Command::Function(id, reply) => {
            answer_later(engine, reply, async move { function_of(&own, id).await });
        }
        Command::History(id, reply) => {
            answer_later(engine, reply, async move { history::find(&own, id).await });
        }
        Command::Trails(id, reply) => {
            reply.send(history::here(engine, id)).ok();
        }
        Command::Resume(id, choice, reply) => {
            answer_later(engine, reply, async move { resume(&own, id, choice).await });
        }
        Command::Cancel(id, reply) => {
            answer_later(engine, reply, async move { cancel(&own, id, false).await });
        }
        Command::ForceCancel(id, reply) => {
            answer_later(engine, reply, async move { cancel(&own, id, true).await });
        }
        Command::Resolve(request, reply) => {
            answer_later(engine, reply, async move { sleepers::resolve(&own, *request).await });
        }
        Command::Data(command) => {
            drop(engine.executor.spawn(crate::data::carry_out(own, *command)))
        }
        Command::Restart(id, reply) => {
            answer_later(engine, reply, async move { roots::restart(&own, id).await });
        }
        Command::List(filter, reply) if filter.with_suspended => {
            answer_later(engine, reply, async move { listing::list(&own, &filter).await });
        }
        Command::List(filter, reply) => {
            reply.send(listing::list_with(engine, &filter, Vec::new())).ok();
        }
        Command::SetTable(table, policy, reply) => {
            answer_later(engine, reply, async move { switching::set(&own, &table, policy).await });
        }
        Command::Adopt(table, query, reply) => {
            let adopt =
                async move { Box::pin(stores::adopt(&own, &table, query.accept_loss)).await };
            answer_later(engine, reply, adopt);
        }
        Command::Deploy(binary, reply) => {
            answer_later(engine, reply, own.deploy(*binary));
        }
        Command::Rollback(rollback, reply) => {
            answer_later(engine, reply, own.roll_back(rollback));
        }
        Command::Undeploy(function, reply) => {
            answer_later(engine, reply, own.undeploy(function));
        }
        Command::ChangeSecret(change, reply) => {
            answer_later(engine, reply, async move { secrets::change(&own, *change).await });
        }
        Command::ListSecrets(namespace, reply) => {
            answer_later(engine, reply, async move { secrets::list(&own, &namespace).await });
        }
        Command::ListVersions(reply) => {
            reply.send(status::versions(engine)).ok();
        }
        Command::ListFunctions(reply) => {
            reply.send(status::functions(engine)).ok();
        }
        Command::ListSchedules(reply) => {
            answer_later(engine, reply, async move { schedules::list(&own).await });
        }
        Command::ListTables(reply) => {
            reply.send(status::tables(engine)).ok();
        }
        Command::Describe(reply) => {
            let mut status = status::describe(engine);
            complete(&mut status);
            reply.send(status).ok();
        }
    }
}

/// The id under which the log already has the call with this key, if it has one.
fn known_id(engine: &Engine, invoke: &Invoke) -> Option<InstanceId> {
    invoke.known_ids.iter().copied().find(|id| engine.log.tag_len(tag::step(*id)) > 0)
}

/// Starts a task that sends the answer to a command. If there is no room for the task, `reply` is dropped.
/// The gateway then tells its client that there is no answer.
fn answer_later<T: 'static>(
    engine: &Engine,
    reply: oneshot::Sender<T>,
    answer: impl Future<Output = T> + 'static,
) {
    let task = async move {
        reply.send(answer.await).ok();
    };
    engine.executor.spawn(task).map(drop).ok();
}

/// The state of a root, whether it was started again or not. If this engine does not know it, the log and the
/// state store are asked.
pub(crate) async fn status_of_root(engine: &Rc<Engine>, id: InstanceId) -> RootStatus {
    if let Some(status) = status_here(engine, id) {
        return status;
    }

    // If the answer is "unknown", the client may send the root again. So the engine gives that answer only
    // once it has seen the end of the log.
    if !engine.caught_up.get() {
        return RootStatus::Unavailable(
            "the engine has not seen the end of the log yet".to_owned(),
        );
    }

    if engine.log.tag_len(tag::step(id)) == 0 {
        let until_ns = engine.executor.now_ns() + TAIL_WITHIN_NS;
        match engine.executor.timeout_at(until_ns, engine.log.catch_up()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return RootStatus::Unavailable(error.to_string()),
            Err(late) => {
                return RootStatus::Unavailable(format!("the log did not say its end: {late}"));
            }
        }
    }

    if let Some(status) = status_here(engine, id) {
        return status;
    }

    // The look holds the log. So if the root is suspended after it, the log still shows that.
    let look = Look::new(engine);
    if engine.intents.borrow().find(id).is_none() {
        match look.find(id).await {
            Ok(Some(asleep)) => return sleepers::status(engine, &asleep.image),
            Ok(None) => {}
            Err(stop) => return RootStatus::Unavailable(stop.to_string()),
        }
    }

    let ops = EngineOps::new(Rc::clone(engine), Rc::new(Tree::default()));
    let end = root::find_end(&ops, id).await;
    let is_logged = engine.log.tag_len(tag::step(id)) > 0;
    match end {
        Ok(Some(end)) => {
            let ended = client_end(end.status, &end.result);
            RootStatus::Ended { ended, cursor: end.point.cursor }
        }
        // The log has steps of the root and no Finish, so it is running.
        Ok(None) | Err(Stop::Fault(_)) if is_logged => unfinished_status(engine, id),
        Ok(None) => match sleepers::find_failure(engine, id).await {
            Ok(Some(image)) => sleepers::status(engine, &image),
            Ok(None) => remembered(engine, id, true).unwrap_or(RootStatus::Unknown),
            Err(stop) => RootStatus::Unavailable(stop.to_string()),
        },
        Err(stop) => RootStatus::Unavailable(stop.to_string()),
    }
}

/// The name of a root's function. If this engine does not know it, the log is asked.
async fn function_of(engine: &Rc<Engine>, id: InstanceId) -> Option<String> {
    let running = engine.roots.borrow().get(&id).and_then(|root| root.function.borrow().clone());
    let remembered = || engine.ended_roots.borrow().find(id)?.function.clone();
    if let Some(function) = running.or_else(remembered) {
        return Some(function);
    }

    let ops = EngineOps::new(Rc::clone(engine), Rc::new(Tree::default()));
    if let Some(beginning) = root::beginning(&ops, id).await.ok()? {
        return Some(beginning.init.function);
    }
    let image = match Look::new(engine).find(id).await.ok()? {
        Some(asleep) => asleep.image,
        None => sleepers::find_failure(engine, id).await.ok()??,
    };
    Some(image.init.function)
}

/// The state of a root that is unfinished in the log, and that has no task here.
fn unfinished_status(engine: &Engine, id: InstanceId) -> RootStatus {
    let owner = engine.intents.borrow().find(id).map(|root| root.owner);
    let function = engine.requested(id).map(|requested| requested.function);
    match owner {
        Some(owner) if owner != engine.me => {
            RootStatus::Elsewhere { engine: owner.engine, function }
        }
        // This engine will take up the root.
        Some(_) => RootStatus::Running { function, attempts: 0, here: true, trouble: None },
        None => RootStatus::Running { function, attempts: 0, here: false, trouble: None },
    }
}

/// Makes the next attempt of the newest root of the invocation `id`, if this engine has that root, or if
/// it is suspended.
async fn resume(engine: &Rc<Engine>, id: InstanceId, choice: Option<Choice>) -> Resumed {
    let Newest { id, status, .. } = roots::newest_root(engine, id).await;
    if let RootStatus::Unavailable(why) = status {
        return Resumed::Unavailable(why);
    }

    loop {
        let root = engine.roots.borrow().get(&id).cloned();
        let Some(root) = root else { return sleepers::resume(engine, id, choice).await };
        if !root.is_being_changed.replace(true) {
            let resumed = roots::resume(engine, &root, choice).await;
            root.is_being_changed.set(false);
            return resumed;
        }
        engine.executor.sleep(CHANGED_CHECK_NS).await;
    }
}

/// Logs a request to cancel the newest root of the invocation `id`, if that root exists and has not ended.
/// An invocation that has ended is no longer listed as failed.
async fn cancel(engine: &Rc<Engine>, asked: InstanceId, force: bool) -> Cancelled {
    let Newest { id, status, .. } = roots::newest_root(engine, asked).await;
    match status {
        RootStatus::Unknown => return Cancelled::Unknown,
        RootStatus::Unavailable(why) => return Cancelled::Unavailable(why),
        ended @ RootStatus::Ended { .. } => {
            for id in BTreeSet::from([asked, id]) {
                if let Err(stop) = sleepers::dismiss_failure(engine, id).await {
                    return Cancelled::Unavailable(stop.to_string());
                }
            }
            return Cancelled::Ended(ended);
        }
        RootStatus::Running { .. }
        | RootStatus::Waiting { .. }
        | RootStatus::Retrying(_)
        | RootStatus::Elsewhere { .. }
        | RootStatus::Parked { .. } => {}
    }

    let how = match sleepers::cancel(engine, id, force).await {
        Ok(how) => how,
        Err(why) => return Cancelled::Unavailable(why),
    };

    let root = engine.roots.borrow().get(&id).cloned();
    if let Some(root) = root.filter(|_| how == Cancel::AtOnce) {
        return Cancelled::Asked(Some(root.note_cancel(engine)));
    }
    if engine.own_horizon(id).is_none() {
        return Cancelled::Asked(None);
    }
    let (reply, end) = oneshot::channel();
    sleepers::keep_caller(engine, id, reply);
    Cancelled::Asked(Some(end))
}

/// How a root has ended, if this engine remembers that. `has_key` says whether the root has to be one with an
/// idempotency key, or one without.
fn remembered(engine: &Engine, id: InstanceId, has_key: bool) -> Option<RootStatus> {
    let ended_roots = engine.ended_roots.borrow();
    let root = ended_roots.find(id).filter(|root| root.has_key == has_key)?;
    Some(RootStatus::Ended { ended: root.ended.clone(), cursor: root.cursor })
}

/// The state of a root, if this engine knows it without reading the log.
fn status_here(engine: &Engine, id: InstanceId) -> Option<RootStatus> {
    let Some(root) = engine.roots.borrow().get(&id).cloned() else {
        // The key of a remembered root may belong to a later call by now. So the log comes first for those.
        return remembered(engine, id, false);
    };

    let function = root.function.borrow().clone();
    let attempts = root.attempts.get();
    if let Some(error) = root.parked() {
        let function = function.unwrap_or_default();
        return Some(RootStatus::Parked { function, attempts, error });
    }

    // The caller may have its answer while the end is still being logged. That answer stands.
    if let Some((ended, cursor)) = root.end() {
        return Some(RootStatus::Ended { ended, cursor });
    }
    if let Some(retry) = root.retry(engine.executor.now_ns()) {
        return Some(RootStatus::Retrying(retry));
    }
    let trouble = root.trouble(engine.executor.now_ns());
    Some(RootStatus::Running { function, attempts, here: true, trouble })
}
