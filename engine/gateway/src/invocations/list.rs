//! Lists the invocations of all engines.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::sync::Arc;
use std::time::SystemTime;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::invocations::{Invocations, ListQuery, TimeQuery, UnansweredEngine};
use halfmoon_api::path;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::{Command, Filter, Listing, Search, State as RootState, Waves};
use halfmoon_wire::FunctionName;
use tokio::sync::oneshot;

use super::Requester;
use super::naming::ids_beginning_with;
use crate::Context;
use crate::answer::{self, Problem};
use crate::ask::{ask_ahead, ask_for_list};
use crate::peers::{PeerAnswer, PeerError};

/// The most invocations in a list, unless the request has a limit of its own.
const LISTED_DEFAULT: usize = 100;
/// The highest limit that a request may have.
pub(super) const LISTED_MAX: usize = 1000;

/// The states that a request can name.
const STATES: [RootState; 7] = [
    RootState::Running,
    RootState::Waiting,
    RootState::Retrying,
    RootState::Parked,
    RootState::Failed,
    RootState::Cancelled,
    RootState::Succeeded,
];

/// The states of invocations that have not ended.
const UNFINISHED: [RootState; 4] =
    [RootState::Running, RootState::Waiting, RootState::Retrying, RootState::Parked];

pub(crate) async fn list(
    State(context): State<Arc<Context>>,
    query: Result<Query<ListQuery>, QueryRejection>,
    time: Result<Query<TimeQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let wrong = |error: QueryRejection| {
        Problem::bad_request(error.body_text())
            .hint("GET /v1/invocations?state=parked,retrying&function=NAME&limit=100")
    };
    let (Query(query), Query(time)) = (query.map_err(wrong)?, time.map_err(wrong)?);
    Ok(answer::document(StatusCode::OK, &gather(&context, &query, time, &requester).await?))
}

/// Lists the invocations of all engines that a caller may see. Another engine gets only those of this one.
pub(super) async fn gather(
    context: &Context,
    query: &ListQuery,
    time: TimeQuery,
    requester: &Requester,
) -> Result<Invocations, Problem> {
    let mut filter = parse_filter(query, requester)?;
    if context.peers.is_from_peer(&requester.headers).map_err(Problem::unavailable)? {
        let Listing { mut listed, more, .. } = list_here(context, &filter, time).await?;
        listed.iter_mut().for_each(|row| requester.caller.withhold_in_row(row));
        return Ok(Invocations { invocations: listed, more, ..Invocations::default() });
    }

    // Suspended invocations belong to no engine, so the one that the client has asked lists them.
    filter.with_suspended = true;
    let parts = list_everywhere(context, filter.clone(), query, time, requester);
    let mut list = with_missed(context, &filter, parts).await?;
    list.more |= search_for(time).choose(&mut list.invocations, filter.limit);
    list.invocations.iter_mut().for_each(|row| requester.caller.withhold_in_row(row));
    Ok(list)
}

/// Finds the invocations for a cancel of many: the suspended ones in their order, and a list of the others.
pub(super) async fn gather_to_cancel(
    context: &Context,
    query: &ListQuery,
    force: bool,
    requester: &Requester,
) -> Result<(Waves, Invocations), Problem> {
    let (filter, mut waves) = (parse_filter(query, requester)?, Waves::default());
    let parts = async {
        let choose = |reply| Command::ChooseToCancel(filter.clone().into(), force, reply);
        waves = ask_for_list(context, choose).await?.map_err(without_sleepers)?;
        list_everywhere(context, filter.clone(), query, TimeQuery::default(), requester).await
    };
    let others = with_missed(context, &filter, parts).await?;
    Ok((waves, others))
}

/// Makes a list, and adds the invocations that it has missed because they were suspended or woken meanwhile.
/// For the same reason, it may have some twice. Each is kept once.
async fn with_missed(
    context: &Context,
    filter: &Filter,
    list: impl Future<Output = Result<Invocations, Problem>>,
) -> Result<Invocations, Problem> {
    let (tell, listed) = oneshot::channel();
    let missed = ask_ahead(context, |reply| Command::Follow(filter.clone().into(), listed, reply))?;
    let (mut list, mut ids) = (list.await?, BTreeSet::new());
    list.invocations.retain(|it| {
        !UNFINISHED.contains(&it.state) || it.id.parse().ok().is_none_or(|id| ids.insert(id))
    });

    tell.send(ids).ok();
    list.invocations.extend(missed.await?.map_err(without_sleepers)?);
    Ok(list)
}

fn without_sleepers(why: String) -> Problem {
    Problem::unavailable(format!("the suspended invocations cannot be listed: {why}"))
}

async fn list_here(
    context: &Context,
    filter: &Filter,
    time: TimeQuery,
) -> Result<Listing, Problem> {
    let search = search_for(time);
    let command = |reply| match search == Search::default() {
        true => Command::List(filter.clone().into(), reply),
        false => Command::Search((filter.clone(), search.clone()).into(), reply),
    };
    let mut listing = ask_for_list(context, command).await?;
    listing.trouble.take().map_or(Ok(listing), |why| Err(without_sleepers(why)))
}

async fn list_everywhere(
    context: &Context,
    mut filter: Filter,
    query: &ListQuery,
    time: TimeQuery,
    requester: &Requester,
) -> Result<Invocations, Problem> {
    let Listing { mut listed, mut more, partial, mut unfinished, .. } =
        list_here(context, &filter, time).await?;

    // If an engine does not answer, its invocations are missing from the list. The log says how many
    // unfinished ones it has, and the client is told this number.
    unfinished.remove(&context.peers.own_number());
    filter.states.retain(|state| *state != RootState::Waiting);
    if filter.states.is_empty() {
        return Ok(Invocations { invocations: listed, more, partial, unanswered: Vec::new() });
    }
    let answers = context.peers.ask_all(&path_of(&filter, query, time), &requester.headers).await;
    let mut unanswered = Vec::new();
    for PeerAnswer { peer, reply } in answers.map_err(Problem::unavailable)? {
        let engine = peer.engine.0;
        let unfinished_there = unfinished.remove(&engine).unwrap_or(0);
        match reply.and_then(|reply| reply.parse::<Invocations>()) {
            Ok(peer_list) => {
                listed.extend(peer_list.invocations);
                more |= peer_list.more;
            }
            // The log has no unfinished invocations of this engine, so the client need not know of it.
            Err(PeerError::NotRunning) if unfinished_there == 0 => {}
            Err(why) => unanswered.push(unanswered_engine(engine, &why, unfinished_there)),
        }
    }
    for (engine, unfinished_there) in unfinished {
        unanswered.push(unanswered_engine(engine, &PeerError::NotRunning, unfinished_there));
    }

    Ok(Invocations { invocations: listed, more, partial, unanswered })
}

fn unanswered_engine(engine: u32, why: &dyn Display, unfinished: u64) -> UnansweredEngine {
    UnansweredEngine { engine, why: why.to_string(), unfinished }
}

/// The ages that calls of a period have now.
fn search_for(TimeQuery { since_ms, until_ms, newest_first }: TimeQuery) -> Search {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let age_of = |ms| u64::try_from(now.as_millis()).unwrap_or(u64::MAX).saturating_sub(ms);
    let ages_ms = until_ms.map_or(0, age_of)..=since_ms.map_or(u64::MAX, age_of);
    Search { ages_ms: since_ms.or(until_ms).map(|_| ages_ms), newest_first }
}

fn parse_filter(query: &ListQuery, requester: &Requester) -> Result<Filter, Problem> {
    query.states.iter().try_for_each(check_state)?;
    let states = match query.states.as_slice() {
        [] if query.id.is_some() => STATES.to_vec(),
        [] => UNFINISHED.to_vec(),
        states => states.to_vec(),
    };

    let limit = query.limit.unwrap_or(LISTED_DEFAULT);
    if !(1..=LISTED_MAX).contains(&limit) {
        return Err(Problem::bad_request(format!(
            "limit: {limit} is not allowed, only 1 to {LISTED_MAX}"
        )));
    }

    let function = match query.function.as_deref() {
        Some(name) => {
            let name = FunctionName::parse(name, DEFAULT_NAMESPACE);
            Some(name.map_err(Problem::bad_request)?)
        }
        None => None,
    };
    let ids = query.id.as_deref().map(ids_beginning_with).transpose()?;
    let namespaces = requester.caller.namespaces().map(<[_]>::to_vec);
    Ok(Filter { states, function, namespaces, ids, limit, with_suspended: false })
}

fn check_state(state: &RootState) -> Result<(), Problem> {
    if STATES.contains(state) {
        return Ok(());
    }
    let known = STATES.map(|known| known.to_string()).join(", ");
    Err(Problem::bad_request(format!("state: {:?} is not known", state.as_str())).hint(known))
}

/// The path by which another engine is asked for the same list.
fn path_of(filter: &Filter, query: &ListQuery, time: TimeQuery) -> String {
    let wanted = STATES.into_iter().filter(|state| filter.states.contains(state));
    let states = wanted.map(|state| state.to_string()).collect::<Vec<_>>().join(",");
    let mut path = format!("{}?limit={}&state={states}", path::INVOCATIONS, filter.limit);
    if let Some(function) = &filter.function {
        path.extend(["&function=", &function.to_string()]);
    }
    if let Some(digits) = &query.id {
        path.extend(["&id=", digits]);
    }
    path.extend(time.since_ms.map(|ms| format!("&since_ms={ms}")));
    path.extend(time.until_ms.map(|ms| format!("&until_ms={ms}")));
    path.extend(time.newest_first.then_some("&newest_first=true"));
    path
}
