//! Resumes or cancels the invocations of a function, or those in some states.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::invocations::{
    CancelQuery, Handled, HandledInvocation, Invocations, ListQuery, ResumeQuery, ResumeVersion,
    Selection, State as RootState,
};
use halfmoon_api::{ErrorAnswer, ErrorCode};
use halfmoon_roots::names::{DEFAULT_NAMESPACE, FunctionName};

use super::list::{LISTED_MAX, gather};
use super::{Requester, choice_of, is_forced, try_cancel, try_resume};
use crate::gateway::Context;
use crate::gateway::answer::{self, Problem};

/// The most invocations that one request handles at once. Each may need a request to another engine, and
/// this leaves half of those to other clients.
const AT_ONCE_MAX: usize = 32;
/// After this time, a request begins with no further invocations. The client is told that there are more.
const BEGIN_WITHIN: Duration = Duration::from_secs(10);

/// What is done to each invocation.
#[derive(Clone)]
enum Act {
    Resume(Option<ResumeVersion>),
    Cancel { force: bool },
}

pub(in crate::gateway) async fn resume_many(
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
    handle_all(&context, &query, Act::Resume(version), &requester).await
}

pub(in crate::gateway) async fn cancel_many(
    State(context): State<Arc<Context>>,
    selection: Result<Query<Selection>, QueryRejection>,
    query: Result<Query<CancelQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let act = Act::Cancel { force: is_forced(query)? };
    handle_all(&context, &list_query(selection, &requester)?, act, &requester).await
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

async fn handle_all(
    context: &Arc<Context>,
    query: &ListQuery,
    act: Act,
    requester: &Requester,
) -> Result<Response, Problem> {
    let began = Instant::now();
    let Invocations { invocations, more, unanswered } = gather(context, query, requester).await?;

    let mut handled = Handled { invocations: Vec::new(), more, unanswered };
    for (round, some) in invocations.chunks(AT_ONCE_MAX).enumerate() {
        if round > 0 && began.elapsed() >= BEGIN_WITHIN {
            handled.more = true;
            break;
        }

        let start = |id: &str| {
            let (context, requester) = (Arc::clone(context), requester.clone());
            tokio::spawn(handle(context, id.to_owned(), act.clone(), requester))
        };
        let tasks: Vec<_> = some.iter().map(|listed| (&listed.id, start(&listed.id))).collect();
        for (id, task) in tasks {
            let stopped = |_| Some(Problem::unsure_of_change("this engine is stopping").error);
            let error = task.await.unwrap_or_else(stopped);
            handled.invocations.push(HandledInvocation { id: id.clone(), error });
        }
    }
    Ok(answer::document(StatusCode::OK, &handled))
}

/// Resumes or cancels one invocation. Returns the error, if there is one.
async fn handle(
    context: Arc<Context>,
    id: String,
    act: Act,
    requester: Requester,
) -> Option<halfmoon_api::Problem> {
    let answer = match act {
        Act::Resume(version) => try_resume(&context, &id, version, &requester).await,
        Act::Cancel { force } => try_cancel(&context, &id, force, &requester).await,
    };

    match answer {
        Ok(response) if response.status().is_success() => None,
        Ok(response) => {
            // The body is in memory already.
            let status = response.status();
            let body = axum::body::to_bytes(response.into_body(), usize::MAX).await;
            let parsed = serde_json::from_slice::<ErrorAnswer>(&body.unwrap_or_default());
            let other =
                |_| Problem::new(ErrorCode::Unknown, format!("its engine answered {status}")).error;
            Some(parsed.map_or_else(other, |answer| answer.error))
        }
        Err(problem) => Some(problem.error),
    }
}
