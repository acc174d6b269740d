//! The commands of the gateway's threads to the engine's thread, and how that carries them out.

mod queue;

use std::collections::BTreeSet;
use std::rc::Rc;

use halfmoon_api::functions::{DeployCheck, Functions, Schedules, Versions};
use halfmoon_api::queues::{Queues, QueuesQuery};
use halfmoon_api::secrets::{SecretChanged, Secrets};
use halfmoon_api::status::Status;
use halfmoon_api::tables::Tables;
use halfmoon_host::{NextVersion, Readiness};
use halfmoon_wire::transition::LoggingPolicy;
use halfmoon_wire::{FunctionName, InstanceId};
use tokio::sync::oneshot;

pub use crate::base::tree::Appends;
pub use crate::base::{Ended, NotDone};
use crate::base::{Look, secrets};
use crate::calls::history::{self, Known};
pub use crate::calls::listing::Search;
pub use crate::calls::messages::{
    Cancelled, Choice, Consistency, Filter, Invoke, Invoked, ListedRoot, Listing, Resolve,
    Resolved, Restarted, Resumed, Retry, RootStatus, State, Trouble, Wait, Waves,
};
use crate::calls::{
    Calls, checking, listing, queues, requests, roots, schedules, sleepers, usage, webhooks,
};
use crate::engine::Engine;
use crate::status;
use crate::tables::data::{self, DataCommand};
use crate::tables::feeds::{self, FeedCommand};
pub use crate::tables::releasing::{
    DeployBinary, Deployed, Gate, Release, Released, Rollback, Undeployed,
};
use crate::tables::{external, releasing, switching};
pub use queue::{COMMANDS_MAX, Commands};

/// A command, with the channel for its answer.
#[derive(Debug)]
pub enum Command {
    /// Run a function.
    Invoke(Box<Invoke>, oneshot::Sender<Invoked>),
    /// Make a root sure to run, because its caller stops waiting. The answer is [`Invoked::Accepted`], unless
    /// the root has ended first, or the log does not take it.
    Keep(InstanceId, oneshot::Sender<Invoked>),
    /// Tell whether it is sure that the cluster has no call with this id, which follows from a key.
    IsKeyUnused(InstanceId, oneshot::Sender<bool>),
    /// Find a webhook for a request. The flag says whether the request has a token that may call it.
    FindWebhook(FunctionName, bool, oneshot::Sender<webhooks::Found>),
    /// Report the state of a root.
    Status(InstanceId, oneshot::Sender<RootStatus>),
    /// Wait until a root has ended, or is parked, or its attempts fail for long.
    Await(InstanceId, oneshot::Sender<Invoked>),
    /// Name the function of a root, if this engine or the log knows it.
    Function(InstanceId, oneshot::Sender<Option<String>>),
    /// Tell what an invocation was asked, and what it has done here. The error says why that is not possible
    /// now.
    History(InstanceId, oneshot::Sender<Result<Known, String>>),
    /// Tell what a root has done here.
    Trails(InstanceId, oneshot::Sender<Known>),
    /// Make the next attempt of a root that has failed or is parked. Without a choice, it runs the version
    /// that is deployed now.
    Resume(InstanceId, Option<Choice>, oneshot::Sender<Resumed>),
    /// Ask for a root to be cancelled. A function that waits is told at a wait, and goes on.
    Cancel(InstanceId, oneshot::Sender<Cancelled>),
    /// Cancel a root at once, even if its function waits.
    ForceCancel(InstanceId, oneshot::Sender<Cancelled>),
    /// Take a root that has ended off the list of failed ones. The answer is its state.
    Dismiss(InstanceId, oneshot::Sender<Result<RootStatus, NotDone>>),
    /// Give a promise a value, unless it has one.
    Resolve(Box<Resolve>, oneshot::Sender<Resolved>),
    /// Read or write the objects of a table.
    Data(Box<DataCommand>),
    /// Read the feed of a table.
    Feed(Box<FeedCommand>),
    /// Start a failed or cancelled root once more.
    Restart(InstanceId, oneshot::Sender<Restarted>),
    /// Answers like [`Self::Restart`], but starts nothing.
    FindRestart(InstanceId, oneshot::Sender<Restarted>),
    /// List roots.
    List(Box<Filter>, oneshot::Sender<Listing>),
    /// List the roots of a period, or the newest.
    Search(Box<(Filter, Search)>, oneshot::Sender<Listing>),
    /// Follow the roots that are suspended or woken from now on. Once the ids in a list have arrived, answer
    /// with the roots that it has missed. The engine holds the log until then.
    Follow(
        Box<Filter>,
        oneshot::Receiver<BTreeSet<InstanceId>>,
        oneshot::Sender<Result<Vec<ListedRoot>, String>>,
    ),
    /// Choose the suspended roots for a cancel of many. The flag says whether that is by force.
    ChooseToCancel(Box<Filter>, bool, oneshot::Sender<Result<Waves, String>>),
    /// Decide how the table with this full name is logged.
    SetTable(String, LoggingPolicy, oneshot::Sender<Result<(), NotDone>>),
    /// Make this cluster the owner of the external table with this full name. The answer is its era.
    Adopt(String, halfmoon_api::tables::AdoptQuery, oneshot::Sender<Result<u32, NotDone>>),
    /// Make a binary's functions available.
    Deploy(Box<DeployBinary>, oneshot::Sender<Deployed>),
    /// Try suspended roots on a binary that the engine's host has, and deploy nothing.
    CheckDeploy(Box<DeployBinary>, oneshot::Sender<Result<DeployCheck, NotDone>>),
    /// Deploy an earlier version again.
    Rollback(Rollback, oneshot::Sender<Deployed>),
    /// Deploy or roll back, once the workers of the version have started.
    Release(Box<Release>, Gate, oneshot::Sender<Deployed>),
    /// Start workers of a version that is about to be deployed, and tell how far they are.
    StartAhead(Box<NextVersion>, oneshot::Sender<Readiness>),
    /// Remove a function.
    Undeploy(FunctionName, oneshot::Sender<Undeployed>),
    /// Set or remove a secret.
    ChangeSecret(Box<secrets::Change>, oneshot::Sender<Result<SecretChanged, NotDone>>),
    /// List the secrets of a namespace. The error says why that is not possible now.
    ListSecrets(String, oneshot::Sender<Result<Secrets, String>>),
    /// List the versions that are kept.
    ListVersions(oneshot::Sender<Versions>),
    /// List those, and all others that have unfinished roots, each with their number.
    CountCalls(oneshot::Sender<Versions>),
    /// List the functions in their current versions.
    ListFunctions(oneshot::Sender<Functions>),
    /// The same, with what this engine knows of their calls.
    ListFunctionsWithCalls(oneshot::Sender<Functions>),
    /// List the schedules. The error says why that is not possible now.
    ListSchedules(oneshot::Sender<Result<Schedules, String>>),
    /// List the queues. The error says why that is not possible now.
    ListQueues(QueuesQuery, oneshot::Sender<Result<Queues, String>>),
    /// List the declared tables.
    ListTables(oneshot::Sender<Tables>),
    /// Describe the engine: log, roots, workers, lanes.
    Describe(oneshot::Sender<Status>),
}

/// Carries out a command, or starts the task that does. For [`Command::Describe`], `complete` adds what only
/// the engine's host knows.
// This is not generic, because each caller's package would then compile all tasks again.
#[expect(clippy::too_many_lines, reason = "it has one short arm for each command")]
pub fn carry_out(engine: &Rc<Engine>, command: Command, complete: &mut dyn FnMut(&mut Status)) {
    let (base, calls) = (Rc::clone(&engine.base), Rc::clone(&engine.calls));
    match command {
        Command::Invoke(invoke, reply) => match requests::known_id(&base, &invoke) {
            Some(id) if id != invoke.id => {
                let known = Invoke { id, known_ids: Vec::new(), ..*invoke };
                reply.send(Invoked::KnownAs(Box::new(known))).ok();
            }
            Some(_) | None => roots::invoke(&calls, *invoke, reply),
        },
        Command::Await(id, reply) => {
            // Without room for the task, the caller learns that from its channel.
            base.executor
                .spawn(async move { requests::wait_for(&calls, id, reply).await })
                .map(drop)
                .ok();
        }
        Command::Keep(id, reply) => {
            answer_later(engine, reply, async move { roots::keep(&calls, id).await });
        }
        Command::IsKeyUnused(id, reply) => {
            answer_later(engine, reply, async move { roots::is_key_unused(&base, id).await });
        }
        Command::FindWebhook(function, has_right, reply) => {
            answer_later(engine, reply, async move {
                webhooks::find(&calls, &function, has_right).await
            });
        }
        Command::Status(id, reply) => {
            answer_later(engine, reply, async move {
                requests::counted(&base, roots::newest_root(&calls, id).await.status)
            });
        }
        Command::Function(id, reply) => {
            answer_later(engine, reply, async move { requests::function_of(&calls, id).await });
        }
        Command::History(id, reply) => {
            answer_later(engine, reply, async move { history::find(&calls, id).await });
        }
        Command::Trails(id, reply) => {
            reply.send(history::here(&calls, id)).ok();
        }
        Command::Resume(id, choice, reply) => {
            answer_later(engine, reply, async move { requests::resume(&calls, id, choice).await });
        }
        Command::Cancel(id, reply) => {
            answer_later(engine, reply, async move { requests::cancel(&calls, id, false).await });
        }
        Command::ForceCancel(id, reply) => {
            answer_later(engine, reply, async move { requests::cancel(&calls, id, true).await });
        }
        Command::Dismiss(id, reply) => {
            answer_later(engine, reply, async move { requests::dismiss(&calls, id).await });
        }
        Command::Resolve(request, reply) => {
            answer_later(engine, reply, async move { sleepers::resolve(&base, *request).await });
        }
        Command::Data(command) => {
            let work = data::carry_out(base, Rc::clone(&engine.data), *command);
            drop(engine.base.executor.spawn(work));
        }
        Command::Feed(command) => {
            let work = feeds::carry_out(base, Rc::clone(&engine.feeds), *command);
            drop(engine.base.executor.spawn(work));
        }
        Command::Restart(id, reply) => {
            answer_later(engine, reply, async move { roots::restart(&calls, id, true).await });
        }
        Command::FindRestart(id, reply) => {
            answer_later(engine, reply, async move { roots::restart(&calls, id, false).await });
        }
        Command::List(filter, reply) => list(engine, calls, (*filter, Search::default()), reply),
        Command::Search(wanted, reply) => list(engine, calls, *wanted, reply),
        Command::Follow(filter, listed, reply) => {
            let began = Look::new(&base);
            answer_later(engine, reply, async move {
                listing::follow(&calls, &began, &filter, listed).await
            });
        }
        Command::ChooseToCancel(filter, force, reply) => answer_later(engine, reply, async move {
            sleepers::waves(&calls, &filter, force).await.map_err(|stop| stop.to_string())
        }),
        Command::SetTable(table, policy, reply) => {
            answer_later(engine, reply, async move { switching::set(&base, &table, policy).await });
        }
        Command::Adopt(table, query, reply) => {
            let scans = Rc::clone(&engine.scans);
            let adopt = async move {
                Box::pin(external::adopt(&base, &scans, &table, query.accept_loss)).await
            };
            answer_later(engine, reply, adopt);
        }
        Command::Deploy(binary, reply) => {
            answer_later(engine, reply, releasing::deploy(base, calls, *binary, None));
        }
        Command::CheckDeploy(binary, reply) => {
            answer_later(engine, reply, checking::check(calls, *binary))
        }
        Command::Rollback(rollback, reply) => {
            answer_later(engine, reply, releasing::roll_back(base, calls, rollback, None));
        }
        Command::Release(release, gate, reply) => {
            answer_later(engine, reply, releasing::release_after(base, calls, *release, gate));
        }
        Command::StartAhead(next, reply) => {
            reply.send(base.host.start_ahead(&next)).ok();
        }
        Command::Undeploy(function, reply) => {
            answer_later(engine, reply, releasing::undeploy(base, calls, function));
        }
        Command::ChangeSecret(change, reply) => {
            answer_later(engine, reply, async move { secrets::change(&base, *change).await });
        }
        Command::ListSecrets(namespace, reply) => {
            answer_later(engine, reply, async move { secrets::list(&base, &namespace).await });
        }
        Command::ListVersions(reply) => {
            reply.send(status::versions(&base)).ok();
        }
        Command::CountCalls(reply) => answer_later(engine, reply, async move {
            status::versions_with(&base, usage::count(&calls).await)
        }),
        Command::ListFunctions(reply) => {
            reply.send(status::functions(&base)).ok();
        }
        Command::ListFunctionsWithCalls(reply) => {
            reply.send(status::functions_with_calls(&calls)).ok();
        }
        Command::ListSchedules(reply) => {
            answer_later(engine, reply, async move { schedules::list(&base).await });
        }
        Command::ListQueues(query, reply) => {
            answer_later(engine, reply, async move { queues::list(&calls, &query).await });
        }
        Command::ListTables(reply) => {
            reply.send(status::tables(&base)).ok();
        }
        Command::Describe(reply) => {
            let mut status = status::describe(engine);
            complete(&mut status);
            reply.send(status).ok();
        }
    }
}

fn list(
    engine: &Engine,
    calls: Rc<Calls>,
    (filter, search): (Filter, Search),
    reply: oneshot::Sender<Listing>,
) {
    answer_later(engine, reply, async move { listing::list(&calls, &filter, &search).await });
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
    engine.base.executor.spawn(task).map(drop).ok();
}
