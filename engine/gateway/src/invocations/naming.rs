//! The ways in which people name an invocation: by its id, by the first digits of that, or by its key.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use halfmoon_api::ErrorCode;
use halfmoon_api::invocations::{KeyQuery, ListQuery, TimeQuery};
use halfmoon_registry::names::DEFAULT_NAMESPACE;
use halfmoon_wire::{FunctionName, InstanceId};

use super::list::gather;
use super::{Requester, ShowQuery, try_show};
use crate::Context;
use crate::answer::Problem;
use crate::headers::{IDEMPOTENCY_KEY, Key};
use crate::routes::InPath;
use crate::tokens::Right;

/// The digits of a whole id.
const ID_DIGITS: usize = 32;
/// The digits of a short id. With more or fewer, a text is a whole id without its leading zeros.
const SHORT_DIGITS: RangeInclusive<usize> = 6..=24;
/// The most invocations that an error names if a short id fits several.
const NAMED_MAX: usize = 5;

/// The id that a caller means by a text.
pub(super) async fn whole_id(
    context: &Context,
    requester: &Requester,
    text: &str,
) -> Result<InstanceId, Problem> {
    let id = text.parse().map_err(|_| not_an_id(text))?;
    if !SHORT_DIGITS.contains(&text.len()) {
        return Ok(id);
    }

    // Whoever knows an id may read the result. So only callers that may list all ids may guess them.
    if requester.caller.check_right(Right::Read).is_err() {
        return Err(Problem::new(ErrorCode::Forbidden, "a short id needs the right `read`")
            .hint("give all 32 digits"));
    }

    let query = ListQuery { id: Some(text.to_owned()), ..ListQuery::default() };
    let (wanted, found) = (
        ids_beginning_with(text)?,
        gather(context, &query, TimeQuery::default(), requester).await?,
    );
    let ids = found.invocations.iter().filter_map(|found| found.id.parse::<InstanceId>().ok());
    let ids: BTreeSet<_> = ids.filter(|id| wanted.contains(&id.0)).collect();
    match (ids.first(), ids.len(), found.unanswered.first()) {
        (Some(id), 1, _) => Ok(*id),
        (Some(_), ..) => {
            let some: Vec<String> = ids.iter().take(NAMED_MAX).map(ToString::to_string).collect();
            let why = format!("several ids begin with {text}: {}", some.join(", "));
            Err(Problem::bad_request(why).hint("give more digits"))
        }
        (None, _, Some(silent)) => Err(Problem::unavailable(format!(
            "engine {} may have an invocation that begins with {text}, and does not answer: {}",
            silent.engine, silent.why
        ))),
        (None, _, None) => {
            let why =
                format!("no unfinished or recent invocation has an id that begins with {text}");
            Err(Problem::new(ErrorCode::UnknownInvocation, why)
                .hint("an older one is found by all 32 digits, or by its key"))
        }
    }
}

/// All ids that begin with these hexadecimal digits.
pub(super) fn ids_beginning_with(digits: &str) -> Result<RangeInclusive<u128>, Problem> {
    let filled = |with: &str| {
        let rest = with.repeat(ID_DIGITS.checked_sub(digits.len())?);
        let is_hexadecimal =
            !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        u128::from_str_radix(&[digits, &rest].concat(), 16).ok().filter(|_| is_hexadecimal)
    };
    filled("0").zip(filled("f")).map(|(first, last)| first..=last).ok_or_else(|| not_an_id(digits))
}

fn not_an_id(text: &str) -> Problem {
    Problem::bad_request(format!("{text:?} is not an invocation's id"))
        .hint("32 hexadecimal digits, as in the halfmoon-instance header")
}

/// Shows the invocation of a function that has an idempotency key.
pub(crate) async fn by_key(
    State(context): State<Arc<Context>>,
    InPath(name): InPath,
    query: Result<Query<KeyQuery>, QueryRejection>,
    requester: Requester,
) -> Result<Response, Problem> {
    let function = FunctionName::parse(&name, DEFAULT_NAMESPACE).map_err(Problem::bad_request)?;
    requester.caller.check_namespace(function.namespace())?;

    // The key means what it would mean in the header of a call.
    let Query(KeyQuery { key }) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    let value = HeaderValue::from_bytes(key.as_bytes())
        .map_err(|_| Problem::bad_request("key: no idempotency key has control characters"))?;
    let sent = Key::in_header(&HeaderMap::from_iter([(IDEMPOTENCY_KEY, value)]), &IDEMPOTENCY_KEY)?;
    let forms: Vec<_> = sent.iter().flat_map(Key::forms).collect();

    let full_name = function.with_namespace();
    for form in forms {
        let id = halfmoon_protocol::ids::root(&full_name, form).to_string();
        match try_show(&context, &id, ShowQuery::default(), &requester).await {
            Ok(response) if response.status() == ErrorCode::UnknownInvocation.status() => {}
            Err(problem) if *problem.code() == ErrorCode::UnknownInvocation => {}
            answer => return answer,
        }
    }

    let why = format!("{function} has no invocation with the key {key:?}");
    Err(Problem::new(ErrorCode::UnknownInvocation, why)
        .hint("it was never sent, or the key has expired"))
}
