//! Resumes or cancels the invocations of a function, or those in some states.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::invocations::{
    CancelQuery, Handled, HandledInvocation, Invocation, Invocations, ListQuery, Progress,
    ResumeQuery, ResumeVersion, Selection, ShowQuery, State as RootState, TimeQuery,
};
use halfmoon_api::{ErrorAnswer, ErrorCode};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_wire::{FunctionName, InstanceId};

use super::list::{LISTED_MAX, gather, gather_to_cancel};
use super::{Requester, choice_of, is_forced, try_cancel, try_dismiss, try_resume, try_show};
use crate::Context;
use crate::answer::{self, Problem};

/// The most invocations that one request handles at once. Each may need a request to another engine, and
/// this leaves half of those to other clients.
const AT_ONCE_MAX: usize = 32;
/// After this time, a request begins with no further invocations. The client is told that there are more.
const BEGIN_WITHIN: Duration = Duration::from_secs(10);

/// How often an invocation is resumed while its state changes, and the pause between two tries. A root that
/// was woken runs on an engine within that time.
const RESUME_TRIES_MAX: u32 = 5;
const RESUME_PAUSE: Duration = Duration::from_millis(50);

/// What is done to each invocation.
#[derive(Clone)]
enum Act {
    Resume(Option<ResumeVersion>),
    /// Resumes one that had failed when it was listed.
    ResumeFailed(Option<ResumeVersion>),
    Cancel {
        force: bool,
    },
    Dismiss,
}

/// The ids of invocations that may be handled at the same time, each with what is done to it.
type Wave = Vec<(String, Act)>;

/// The outcome for one invocation. A success may have a warning.
type Done = Result<Option<String>, halfmoon_api::Problem>;

pub(crate) async fn resume_many(
    State(context): State<Arc<Context>>,
    selection: Result<Query<Selection>, QueryRejection>,
    query: Result<Query<ResumeQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let Query(ResumeQuery { version }) =
        query.map_err(|error| Problem::bad_request(error.body_text()))?;
    choice_of(version.as_ref())?;

    let mut query = list_query(selection, &requester)?;
    if query.states.is_empty() {
        query.states = vec![RootState::Retrying, RootState::Parked];
    }
    let Invocations { invocations, more, unanswered, .. } =
        gather(&context, &query, TimeQuery::default(), &requester).await?;
    let wave = invocations.into_iter().filter(|listed| !listed.given_up).map(|listed| {
        match matches!(listed.state, RootState::Retrying | RootState::Parked) {
            true => (listed.id, Act::ResumeFailed(version.clone())),
            false => (listed.id, Act::Resume(version.clone())),
        }
    });
    let handled = Handled { invocations: Vec::new(), more, unanswered };
    Ok(handle_all(&context, vec![wave.collect()], handled, &requester).await)
}

pub(crate) async fn cancel_many(
    State(context): State<Arc<Context>>,
    selection: Result<Query<Selection>, QueryRejection>,
    query: Result<Query<CancelQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let (force, query) = (is_forced(query)?, list_query(selection, &requester)?);
    let (chosen, Invocations { invocations: others, more, unanswered, .. }) =
        gather_to_cancel(&context, &query, force, &requester).await?;

    let wave = |ids: &[InstanceId], act: Act| {
        ids.iter().map(|id| (id.to_string(), act.clone())).collect::<Wave>()
    };
    let [waiters, ancestors, mut last] =
        chosen.unfinished.map(|ids| wave(&ids, Act::Cancel { force }));
    // Whoever names the state `failed` means to take those calls off the list.
    last.extend(wave(&chosen.failed, Act::Dismiss));
    // Nothing is left of a call that was given up.
    let others = others.into_iter().filter(|listed| !listed.given_up);
    last.extend(others.map(|listed| (listed.id, Act::Cancel { force })));

    let handled = Handled { invocations: Vec::new(), more: more || chosen.more, unanswered };
    Ok(handle_all(&context, vec![waiters, ancestors, last], handled, &requester).await)
}

fn list_query(
    selection: Result<Query<Selection>, QueryRejection>,
    requester: &Requester,
) -> Result<ListQuery, Problem> {
    let Query(Selection { states, function }) =
        selection.map_err(|error| Problem::bad_request(error.body_text()))?;
    match &function {
        Some(name) => {
            let name =
                FunctionName::parse(name, DEFAULT_NAMESPACE).map_err(Problem::bad_request)?;
            requester.caller.check_namespace(name.namespace())?;
        }
        None if states.is_empty() => {
            return Err(Problem::bad_request("the request names neither a function nor a state")
                .hint("?function=NAME&state=parked"));
        }
        None => {}
    }
    Ok(ListQuery { states, function, id: None, limit: Some(LISTED_MAX) })
}

/// Handles one wave after the other, as far as one request may, and adds the invocations to `handled`.
async fn handle_all(
    context: &Arc<Context>,
    waves: Vec<Wave>,
    mut handled: Handled,
    requester: &Requester,
) -> Response {
    let (began, mut seen) = (Instant::now(), BTreeSet::new());
    'waves: for mut wave in waves {
        wave.retain(|(id, _)| seen.insert(id.clone()));
        // No wave begins while the cluster may not have taken a request of an earlier one.
        let mut errors = handled.invocations.iter().filter_map(|it| it.error.as_ref());
        let is_held_up =
            errors.any(|error| matches!(error.code, ErrorCode::Unavailable | ErrorCode::Unknown));
        let room = if is_held_up { 0 } else { LISTED_MAX - handled.invocations.len() };
        handled.more |= wave.len() > room;
        wave.truncate(room);

        for some in wave.chunks(AT_ONCE_MAX) {
            if began.elapsed() >= BEGIN_WITHIN {
                handled.more = true;
                break 'waves;
            }
            let start =
                |(id, act)| tokio::spawn(handle(Arc::clone(context), id, act, requester.clone()));
            let tasks: Vec<_> = some.iter().cloned().map(start).collect();
            for ((id, _), task) in some.iter().zip(tasks) {
                let stopped = |_| Err(Problem::unsure_of_change("this engine is stopping").error);
                let done = task.await.unwrap_or_else(stopped);
                let (warning, error) =
                    done.map_or_else(|error| (None, Some(error)), |warning| (warning, None));
                handled.invocations.push(HandledInvocation { id: id.clone(), error, warning });
            }
        }
    }
    answer::document(StatusCode::OK, &handled)
}

/// Handles one invocation.
async fn handle(context: Arc<Context>, id: String, act: Act, requester: Requester) -> Done {
    match act {
        Act::Dismiss => outcome_of(try_dismiss(&context, &id, &requester).await).await,
        Act::ResumeFailed(version) => resume_failed(&context, &id, version, &requester).await,
        Act::Resume(version) => {
            outcome_of(try_resume(&context, &id, version, &requester).await).await
        }
        Act::Cancel { force } => {
            outcome_of(try_cancel(&context, &id, force, &requester).await).await
        }
    }
}

/// Resumes an invocation that had failed when it was listed. Its next attempt may have begun since. That is
/// no error if the attempt has ended the invocation, or got past the failure.
async fn resume_failed(
    context: &Context,
    id: &str,
    version: Option<ResumeVersion>,
    requester: &Requester,
) -> Done {
    let mut tries = 0;
    loop {
        tries += 1;
        let done = outcome_of(try_resume(context, id, version.clone(), requester).await).await;
        let Err(error) = done else { return done };
        let is_last = tries == RESUME_TRIES_MAX;
        match progress_of(context, id, requester).await {
            Some(Progress::Finished { .. } | Progress::Waiting { .. }) => return Ok(None),
            Some(Progress::Running { trouble: None, .. })
                if is_last && error.code == ErrorCode::NotParked =>
            {
                return Ok(None);
            }
            Some(Progress::Running { .. } | Progress::Retrying { .. }) if !is_last => {
                tokio::time::sleep(RESUME_PAUSE).await;
            }
            Some(_) | None => return Err(error),
        }
    }
}

async fn progress_of(context: &Context, id: &str, requester: &Requester) -> Option<Progress> {
    let shown = try_show(context, id, ShowQuery::default(), requester).await.ok()?;
    let body = shown.status().is_success().then(|| shown.into_body())?;
    // The body is in memory already.
    let body = axum::body::to_bytes(body, usize::MAX).await.ok()?;
    serde_json::from_slice(&body).ok().map(|Invocation { progress, .. }| progress)
}

async fn outcome_of(answer: Result<Response, Problem>) -> Done {
    let response = answer.map_err(|problem| problem.error)?;
    let status = response.status();
    // The body is in memory already.
    let body = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap_or_default();
    if status.is_success() {
        return Ok(serde_json::from_slice(&body).ok().and_then(|it: HandledInvocation| it.warning));
    }
    let other = |_| Problem::new(ErrorCode::Unknown, format!("its engine answered {status}")).error;
    Err(serde_json::from_slice::<ErrorAnswer>(&body).map_or_else(other, |answer| answer.error))
}
