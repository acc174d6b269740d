//! `GET /v1/logs`: gathers the [lines](halfmoon_workers::lines) of functions from all engines.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::history::SilentEngine;
use halfmoon_api::logs::{Logs, LogsQuery};
use halfmoon_api::path;
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_roots::command::Command;
use halfmoon_wire::FunctionName;
use halfmoon_workers::lines::Page;

use super::{Requester, whole_id};
use crate::Context;
use crate::answer::{self, Problem};
use crate::ask::ask_for_list;
use crate::peers::PeerAnswer;

/// For each engine, the time of the last line that the client has got from it, in µs. It is written as
/// `ENGINE.TIME`, joined by `-`.
struct Cursor(BTreeMap<u32, u64>);

impl Cursor {
    fn parse(text: &str) -> Result<Self, Problem> {
        let of_engine = |part: &str| {
            let (engine, time) = part.split_once('.')?;
            engine.parse().ok().zip(time.parse().ok())
        };
        let times: Option<_> = text.split_terminator('-').map(of_engine).collect();
        times.map(Self).ok_or_else(|| {
            Problem::bad_request(format!("after: {text:?} is not a cursor"))
                .hint("send `next` from an earlier answer, or nothing")
        })
    }

    fn to_text(&self) -> String {
        let parts: Vec<_> =
            self.0.iter().map(|(engine, time)| format!("{engine}.{time}")).collect();
        parts.join("-")
    }
}

pub(crate) async fn logs(
    State(context): State<Arc<Context>>,
    query: Result<Query<LogsQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let Query(query) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    let cursor = Cursor::parse(query.after.as_deref().unwrap_or_default())?;
    let mut path = format!("{}?after={}", path::LOGS, cursor.to_text());

    let (mut function, mut root) = (None, None);
    if let Some(name) = &query.function {
        let name = FunctionName::parse(name, DEFAULT_NAMESPACE).map_err(Problem::bad_request)?;
        requester.caller.check_namespace(name.namespace())?;
        path.extend(["&function=", function.insert(name.to_string())]);
    }
    if let Some(id) = &query.invocation {
        let id = root.insert(whole_id(&context, &requester, id).await?);
        path.extend(["&invocation=", &id.to_string()]);
    }

    let me = context.peers.own_number();
    let is_wanted = |name: &str| {
        function.as_ref().is_none_or(|wanted| wanted == name) && requester.caller.may_see(name)
    };
    let own = context.lines.page(is_wanted, root, cursor.0.get(&me).copied().unwrap_or(0));
    if context.peers.is_from_peer(&requester.headers).map_err(Problem::unavailable)? {
        return Ok(answer::document(StatusCode::OK, &own));
    }

    let (mut pages, mut unanswered) = (vec![(me, own)], Vec::new());
    let answers = context.peers.ask_all(&path, &requester.headers).await;
    for PeerAnswer { peer, reply } in answers.map_err(Problem::unavailable)? {
        match reply.and_then(|reply| reply.parse()) {
            Ok(page) => pages.push((peer.engine.0, page)),
            Err(why) => {
                unanswered.push(SilentEngine { engine: peer.engine.0, why: why.to_string() })
            }
        }
    }

    let logs = Logs { unanswered, ..merge(pages, cursor) };
    if let Some(function) = function.filter(|_| logs.lines.is_empty() && query.after.is_none()) {
        check_deployed(&context, &requester, &function).await?;
    }
    Ok(answer::document(StatusCode::OK, &logs))
}

/// Joins the pages of engines. Of the lines with one mark, the client gets only the first.
fn merge(pages: Vec<(u32, Page)>, mut cursor: Cursor) -> Logs {
    let (mut lines, mut seen, mut more) = (Vec::new(), BTreeSet::new(), false);
    for (engine, page) in pages {
        cursor.0.insert(engine, page.next_us);
        lines.extend(page.lines);
        seen.extend(page.seen);
        more |= page.more;
    }

    lines.sort_by_key(|(line, _)| line.at_ms);
    lines.retain(|(_, mark)| mark.is_none_or(|mark| seen.insert(mark)));
    let lines = lines.into_iter().map(|(line, _)| line).collect();
    Logs { lines, next: cursor.to_text(), more, unanswered: Vec::new() }
}

/// Refuses the name of a function that is not deployed. Its lines would be awaited in vain.
async fn check_deployed(
    context: &Context,
    requester: &Requester,
    name: &str,
) -> Result<(), Problem> {
    let deployed = ask_for_list(context, Command::ListFunctions).await?.functions;
    let known = || deployed.iter().map(|function| &*function.name);
    if known().any(|known| known == name) {
        return Ok(());
    }
    let visible = known().filter(|known| requester.caller.may_see(known));
    Err(answer::unknown_function(&names::similar(name, visible)))
}
