//! Documents about an engine, for `halfmoon status` and other commands.

use halfmoon_client::SequencerLane;
use halfmoon_wire::SeqNum;
use serde_json::{Value, json};

use crate::command::Document;
use crate::engine::Engine;
use crate::switching;

/// The most roots in the document about an engine.
const LISTED_MAX: usize = 100;

/// Makes a document about an engine. The engine's host may add to it.
#[must_use]
pub fn document(engine: &Engine, what: Document) -> Value {
    match what {
        Document::Functions => functions(engine),
        Document::Tables => tables(engine),
        Document::Engine => engine_state(engine),
    }
}

fn functions(engine: &Engine) -> Value {
    let registry = engine.registry.borrow();
    let functions: Vec<Value> = registry
        .functions()
        .map(|function| {
            json!({
                "name": function.name.to_string(),
                "version": function.version,
                "read_only": function.spec.read_only,
                "timeout_ms": function.spec.timeout_ms,
                "max_attempts": function.spec.max_attempts,
                "retry_for_ms": function.spec.retried_for_ms(),
                "concurrency": function.spec.concurrency,
                "runs_as": function.spec.runs_as.name(),
                "reach": registry.reach(function, SeqNum::MAX),
            })
        })
        .collect();
    json!({ "functions": functions })
}

fn tables(engine: &Engine) -> Value {
    let declared: Vec<_> = engine.registry.borrow().tables().collect();
    let tables: Vec<Value> =
        declared.iter().map(|table| switching::describe(engine, table)).collect();
    json!({ "tables": tables })
}

/// The sequencers that this engine knows, and whether there are lanes to them.
fn sequencers(engine: &Engine) -> Vec<Value> {
    let describe = |lane: &SequencerLane| {
        json!({
            "node": lane.node.0,
            "role": if lane.is_active { "active" } else { "standby" },
            "connected": lane.is_up,
        })
    };
    engine.log.sequencers().iter().map(describe).collect()
}

/// How long the log is, and which root keeps it from being trimmed.
fn log(engine: &Engine) -> Value {
    let stats = engine.log.stats();
    json!({
        "records": stats.records,
        "bytes": stats.bytes,
        "safe_point_age_ms": stats.safe_point_age_ns / 1_000_000,
        "held_by": holder(engine),
    })
}

/// The unfinished root that keeps the safe point where it is. `None` if no root that is known here does so.
/// Other engines may have roots that are not in the log yet.
fn holder(engine: &Engine) -> Option<Value> {
    let roots = engine.roots.borrow();
    let here = roots.values().map(|root| (root.horizon.get(), root.id, engine.me.engine));
    let oldest_in_log = engine.intents.borrow().oldest();
    let oldest_in_log = oldest_in_log.map(|(id, root)| (root.horizon, id, root.owner.engine));

    let (horizon, id, node) = here.chain(oldest_in_log).min()?;
    if horizon > engine.log.safe_point() {
        return None;
    }

    let function = roots.get(&id).and_then(|root| root.function.borrow().clone());
    let function = function.or_else(|| engine.requested(id).map(|requested| requested.function));
    Some(json!({ "id": id.to_string(), "function": function, "engine": node.0 }))
}

fn engine_state(engine: &Engine) -> Value {
    let roots = engine.roots.borrow();
    let listed: Vec<Value> = roots
        .values()
        .take(LISTED_MAX)
        .map(|root| {
            let parked = root.parked.borrow();
            json!({
                "id": root.id.to_string(),
                "function": *root.function.borrow(),
                "attempts": root.attempts.get(),
                "cursor": root.horizon.get().0,
                "parked": *parked,
                "trouble": root.trouble(engine.executor.now_ns()),
            })
        })
        .collect();

    json!({
        "node": engine.me.engine.0,
        "incarnation": engine.me.incarnation.0,
        "epoch": engine.log.epoch().0,
        "open": engine.log.is_open(),
        "sequencers": sequencers(engine),
        "applied": engine.log.applied().0,
        "committed": engine.log.committed().0,
        "safe_point": engine.log.safe_point().0,
        "log": log(engine),
        "unanswered_appends": engine.log.unanswered(),
        "unfinished_roots": roots.len(),
        "unfinished_roots_of_cluster": engine.intents.borrow().len(),
        "takeovers": engine.takeovers.borrow().show(),
        "roots": listed,
        "stopping": engine.stopping.get(),
    })
}
