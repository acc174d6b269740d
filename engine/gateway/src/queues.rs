//! The list of queues.

use std::sync::Arc;

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use halfmoon_api::queues::QueuesQuery;
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_roots::command::Command;
use halfmoon_wire::FunctionName;

use super::Context;
use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::ask_for_list;

/// Lists the queues that the caller may see. A queue is named like a function.
pub(super) async fn list(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    query: Result<Query<QueuesQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let refuse = |why| Problem::bad_request(why).hint("GET /v1/queues?name=QUEUE&key=KEY");
    let Query(mut query) = query.map_err(|_rejected| refuse("the query does not parse"))?;
    if let Some(name) = &mut query.name {
        let full = FunctionName::parse(name, DEFAULT_NAMESPACE).map_err(Problem::bad_request)?;
        caller.check_namespace(full.namespace())?;
        *name = full.to_string();
    } else if query.key.is_some() {
        return Err(refuse("a key needs the name of its queue"));
    }

    let list = ask_for_list(&context, |reply| Command::ListQueues(query, reply)).await?;
    let mut list = list.map_err(Problem::unavailable)?;
    list.queues.retain(|queue| caller.may_see(&queue.name));
    Ok(answer::document(StatusCode::OK, &list))
}
