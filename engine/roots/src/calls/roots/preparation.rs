//! Prepares a client's request: finds its function and its place in the log, or refuses it.

use std::rc::Rc;

use halfmoon_client::LogError;
use halfmoon_host::stages::Stage;
use halfmoon_host::value::Value;
use halfmoon_protocol::Mode;
use halfmoon_protocol::call::Input;
use halfmoon_protocol::payload::{Launch, Lineage};
use halfmoon_protocol::root::{self, Request};
use halfmoon_registry::Function;
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{InstanceId, broken, tag};

use super::fresh;
use super::{Origin, Root, lines};
use crate::base::ops::Halt;
use crate::base::{Base, Look, tail_lease, trace};
use crate::calls::Calls;
use crate::calls::messages::{Invoke, Invoked};

/// Finds out what a client's request is to run, and where in the log it starts. The error is the answer to
/// the callers.
pub(super) async fn prepare(calls: &Calls, root: &Root) -> Result<(), Invoked> {
    let base = &calls.base;
    let (invoke, fingerprint) = match root.origin.replace(Origin::Log) {
        Origin::Client { invoke, fingerprint } => (*invoke, fingerprint),
        prepared @ (Origin::Request(_) | Origin::Log) => {
            root.origin.replace(prepared);
            return Ok(());
        }
    };

    let span = trace::Open::request(base, invoke.caller, root.id, &invoke.function);
    root.tree.stopwatch.start(base.now_ns());
    let lap = root.tree.stopwatch.lap(&base.executor, Stage::Sequencer);
    let (freshness, must_ask) = fresh::choose(calls, &invoke);
    root.freshness.set(freshness);
    catch_up_for_request(base, &invoke, must_ask).await?;
    drop(lap);
    root.horizon.set(base.log.applied());
    let (function, mut refusal) = match find_function(base, root, &invoke).await? {
        Some(function) => (function, None),
        None => {
            let registry = base.registry.borrow();
            let unknown = Invoked::Unknown(registry.similar_names(&invoke.function));
            let Some(removed) = registry.last_version(&invoke.function) else {
                return Err(unknown);
            };
            (removed.clone(), Some(unknown))
        }
    };
    if function.spec.private && !invoke.is_retry && !broken!(PrivateIsPublic) {
        refusal = refusal.or(Some(Invoked::Private));
    }
    let mut queuing = None;
    if function.spec.queue.is_some() && refusal.is_none() {
        match Box::pin(lines::prepare(calls, root, &invoke, &function)).await {
            Ok(place) => queuing = place,
            Err(without_key) => refusal = Some(without_key),
        }
    }
    let version = match refusal {
        Some(refusal) => Box::pin(refuse_unless_repeated(base, &invoke, refusal)).await?,
        None => function.version,
    };

    if invoke.webhook.is_some() && invoke.webhook != function.spec.webhook {
        return Err(Invoked::Unavailable("the webhook was changed a moment ago".to_owned()));
    }

    let mode = base.registry.borrow().mode(function.name.namespace());
    if invoke.start_at_ns.is_some() && mode != Mode::Halfmoon {
        return Err(Invoked::CannotDelay);
    }

    let request = Request {
        function: function.name.clone(),
        version: version.0,
        input: Input { fingerprint, value: Value::from(invoke.input) },
        mode,
        keyed: invoke.keyed,
        read_only: function.spec.read_only,
        trace: span.as_ref().and_then(trace::Open::place),
        launch: invoke.start_at_ns.map_or(Launch::Plain, Launch::Delayed),
        provenance: invoke.provenance,
        lineage: Lineage { kept_for: function.spec.kept_for(), ..Lineage::default() },
        queuing,
    };
    root.origin.replace(Origin::Request(Box::new(request)));
    root.span.set(span.map(Box::new));
    Ok(())
}

/// Waits until this engine has seen as much of the log as a client's request needs.
async fn catch_up_for_request(
    base: &Rc<Base>,
    invoke: &Invoke,
    must_ask: bool,
) -> Result<(), Invoked> {
    if must_ask || invoke.cursor > base.log.applied() {
        tail_lease::renew(base).await.map_err(unavailable)?;
    }

    // Any other request sees all that was committed until a moment before it came.
    if !base.lease.is_fresh(base.now_ns()) {
        tail_lease::renew(base).await.map_err(unavailable)?;
    }

    // Clients only get cursors that are in the log. So a cursor beyond the tail must come from another log.
    if invoke.cursor > base.log.applied() {
        return Err(Invoked::BeyondTail { cursor: invoke.cursor, tail: base.log.applied() });
    }
    Ok(())
}

/// The function as it is deployed where the root starts. If there is none, it may have been deployed through
/// another engine a moment ago. So the root then starts at the end of the log.
async fn find_function(
    base: &Rc<Base>,
    root: &Root,
    invoke: &Invoke,
) -> Result<Option<Function>, Invoked> {
    let name = &invoke.function;
    let find = || base.registry.borrow().function(name, root.horizon.get()).cloned();
    if let Some(function) = find() {
        return Ok(Some(function));
    }

    tail_lease::renew(base).await.map_err(unavailable)?;
    root.horizon.set(base.log.applied());
    Ok(find())
}

/// Refuses a request that does not fit what is deployed, unless it repeats one from before a release. It then
/// gets the answer of its call. The log has that call's version, so the request needs none.
async fn refuse_unless_repeated(
    base: &Rc<Base>,
    invoke: &Invoke,
    refusal: Invoked,
) -> Result<Version, Invoked> {
    let unavailable = |stop: Halt| Invoked::Unavailable(stop.to_string());
    let is_repeated = invoke.keyed && is_in_cluster(base, invoke.id).await.map_err(unavailable)?;
    if is_repeated { Ok(Version::NONE) } else { Err(refusal) }
}

/// Whether the log has a root, or the state store has its image or its result.
pub(super) async fn is_in_cluster(base: &Rc<Base>, id: InstanceId) -> Result<bool, Halt> {
    let look = Look::new(base);
    Ok(base.log.tag_len(tag::step(id)) > 0
        || look.find(id).await?.is_some()
        || root::find_end(&look.ops, id).await?.is_some())
}

fn unavailable(error: LogError) -> Invoked {
    Invoked::Unavailable(error.to_string())
}
