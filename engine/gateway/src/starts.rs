//! Lets all engines start the workers of a version, and releases it only then.
//!
//! - R1. If no engine starts the program, nothing changes.
//! - R2. One engine suffices. Each other one is named in a warning, and declines the program if a call needs
//!   it. An engine that is down, or of an earlier release, starts its workers when calls need them.
//! - R3. The release waits for each engine that gets on, because calls there would wait instead.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::Response;
use halfmoon_api::functions::{Start, StartQuery};
use halfmoon_api::{ErrorCode, path};
use halfmoon_host::{AcquireError, NextVersion, Readiness};
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_roots::command::{Command, Gate, Release};
use halfmoon_roots::describe_deployment;
use halfmoon_wire::broken;
use halfmoon_workers::binaries::Program;
use halfmoon_workers::libraries::{self, LINK_STATICALLY};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use super::Context;
use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::{self, Unanswered};
use super::deploy::{DEPLOY_WITHIN, not_deployed};
use super::peers::{Peer, PeerError};

/// The pause between two questions to the main thread.
const ASK_EVERY: Duration = Duration::from_millis(10);
/// How long a request waits for the workers. Another engine waits longer for its answer.
const ANSWER_AFTER: Duration = Duration::from_secs(2);
/// How long the metadata store may take to name the other engines.
const LIST_WITHIN: Duration = Duration::from_secs(4);
/// How long an engine may take for its next worker, once some engine has one. Twice the time that the release
/// had taken until then is added, which grows with the size of the binary and the length of its start.
const PATIENCE: Duration = Duration::from_secs(5);
/// How long an engine that has a worker may take for all others. Idle workers end after a minute.
const ALL_WITHIN: Duration = Duration::from_secs(45);
/// The time that is left for the release itself.
const RELEASE_WITHIN: Duration = Duration::from_secs(5);
/// The most replaced versions that another engine is told of. Usually, there is one.
const REPLACED_MAX: usize = 16;

/// The start of one version on all engines.
struct Starting {
    context: Arc<Context>,
    next: NextVersion,
    /// The headers of the client's request.
    headers: HeaderMap,
    /// When the client's request has come.
    requested: Instant,
    /// Whether any engine has a worker.
    has_worker: AtomicBool,
}

/// Makes a release, and answers the client whose request has come at the time `requested`.
pub(super) async fn release(
    context: Arc<Context>,
    release: Release,
    headers: HeaderMap,
    requested: Instant,
) -> Result<Response, Problem> {
    let ((stored, next), (open, opened)) = (oneshot::channel(), oneshot::channel());
    let command = |reply| Command::Release(Box::new(release), Gate { stored, opened }, reply);
    let (mut answer, deadline) = (ask::send(&context, command)?, requested + DEPLOY_WITHIN);

    let mut warnings = Vec::new();
    // Without a version, the answer says why there is none.
    if let Ok(next) = timeout_at(deadline.into(), next).await.map_err(|_| Unanswered::Late)? {
        let has_worker = AtomicBool::new(false);
        let starting = Arc::new(Starting { context, next, headers, requested, has_worker });
        warnings = starting.on_all_engines().await?;
        open.send(()).ok();
    }

    let released = ask::answer_until(&mut answer, deadline).await.map_err(Unanswered::of_change)?;
    let mut deployment = describe_deployment(released.map_err(not_deployed)?);
    deployment.warnings = warnings;
    let mut response = answer::document(StatusCode::OK, &deployment);
    response.headers_mut().insert(answer::CURSOR, deployment.cursor.into());
    Ok(response)
}

impl Starting {
    /// Returns the warnings.
    async fn on_all_engines(self: Arc<Self>) -> Result<Vec<String>, Problem> {
        let (mut engines, own) = (JoinSet::new(), self.context.peers.own_number());
        engines.spawn(Arc::clone(&self).follow(own, None));
        let listed = tokio::time::timeout(LIST_WITHIN, self.context.peers.list()).await;
        let peers = listed.ok().and_then(Result::ok);
        for peer in peers.iter().flatten() {
            engines.spawn(Arc::clone(&self).follow(peer.engine.0, Some(*peer)));
        }

        let mut starts = Vec::from_iter(engines.join_all().await.into_iter().flatten());
        starts.sort_by_key(|(engine, _)| (*engine != own, *engine));
        let mut warnings = judge(&starts)?;
        let unlisted =
            "the metadata store does not name the other engines, so calls there wait for the start";
        warnings.extend(peers.is_none().then(|| unlisted.to_owned()));
        Ok(warnings)
    }

    /// Asks an engine until its start has ended, or takes too long (R3). `None`: it takes no part.
    async fn follow(self: Arc<Self>, engine: u32, peer: Option<Peer>) -> Option<(u32, Start)> {
        let (began, mut last_ready, mut patient_until) = (Instant::now(), 0, None);
        let mut patience = None;
        loop {
            let start = match peer {
                Some(peer) => self.ask_peer(peer).await?,
                None => start_here(&self.context, &self.next).await,
            };
            let ready = match start {
                Start::Starting { ready } => ready,
                Start::Ready { .. } => {
                    self.has_worker.store(true, Ordering::Relaxed);
                    return Some((engine, start));
                }
                Start::Failed { .. } | Start::Unable { .. } => return Some((engine, start)),
            };

            let now = Instant::now();
            let has_worker = self.has_worker.fetch_or(ready > 0, Ordering::Relaxed) || ready > 0;
            if has_worker && (ready > last_ready || patient_until.is_none()) {
                let patience = *patience.get_or_insert(PATIENCE + 2 * (now - self.requested));
                (last_ready, patient_until) = (ready, Some(now + patience));
            }
            if patient_until.is_some_and(|until| now >= until)
                || ready > 0 && now >= began + ALL_WITHIN
                || now + RELEASE_WITHIN + ANSWER_AFTER >= self.requested + DEPLOY_WITHIN
            {
                return Some((engine, start));
            }
        }
    }

    async fn ask_peer(&self, peer: Peer) -> Option<Start> {
        let NextVersion { namespace, version, replaces } = &self.next;
        let replaces = Vec::from_iter(replaces.iter().take(REPLACED_MAX).map(ToString::to_string));
        let query =
            format!("namespace={namespace}&version={version}&replaces={}", replaces.join(","));
        let path = format!("{}?{query}", path::DEPLOY_START);
        match self.context.peers.ask(peer, Method::POST, &path, &self.headers).await {
            Err(PeerError::NotRunning) => None,
            Ok(reply) if reply.status == StatusCode::NOT_FOUND => None,
            reply => {
                let start = reply.and_then(|reply| reply.parse());
                Some(start.unwrap_or_else(|error| Start::Unable { why: error.to_string() }))
            }
        }
    }
}

/// Applies R1 and R2 to how far each engine has got. Returns the warnings.
fn judge(starts: &[(u32, Start)]) -> Result<Vec<String>, Problem> {
    let (mut warnings, mut is_started) = (Vec::new(), broken!(ReleasedWithoutStart));
    for (engine, start) in starts {
        match start {
            Start::Starting { ready } => {
                is_started |= *ready > 0;
                warnings.push(format!("engine {engine} is still starting workers"));
            }
            Start::Ready { libraries } => {
                is_started = true;
                let new = libraries.iter().map(|library| warning_about(library));
                warnings.extend(Vec::from_iter(new.filter(|it| !warnings.contains(it))));
            }
            Start::Failed { why } | Start::Unable { why } => {
                warnings.push(format!("engine {engine} has not started the program: {why}"));
            }
        }
    }
    if is_started && (warnings.is_empty() || !broken!(OneEngineStopsRelease)) {
        return Ok(warnings);
    }

    let Some(why) = starts.iter().find_map(|(_, start)| match start {
        Start::Failed { why } => Some(why),
        Start::Starting { .. } | Start::Ready { .. } | Start::Unable { .. } => None,
    }) else {
        return Err(Problem::unavailable(warnings.join("; ")));
    };
    let problem =
        Problem::new(ErrorCode::DeployRefused, format!("the program does not start: {why}"));
    Err(problem.hint(libraries::advice(why).as_deref().unwrap_or("nothing has changed")))
}

fn warning_about(library: &str) -> String {
    format!(
        "the library {library} is no part of this version. The sandbox lets workers load it, as with \
         `sandbox_read`, so the version changes whenever that file does. If it is your own, {LINK_STATICALLY}"
    )
}

/// Handles the request of another engine.
pub(super) async fn start(
    State(context): State<Arc<Context>>,
    Extension(caller): Extension<Caller>,
    headers: HeaderMap,
    query: Result<Query<StartQuery>, QueryRejection>,
) -> Result<Response, Problem> {
    let Query(query) = query.map_err(|error| Problem::bad_request(error.body_text()))?;
    let namespace = query.namespace.unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    caller.check_namespace(&namespace)?;
    names::check(&namespace).map_err(Problem::bad_request)?;
    context.peers.is_from_peer(&headers).map_err(Problem::unavailable)?;

    let parse = |it: &str| {
        it.parse().map_err(|_| Problem::bad_request("a version has 64 hexadecimal digits"))
    };
    let replaces = query.replaces.split_terminator(',').map(parse).collect::<Result<_, _>>()?;
    let next = NextVersion { namespace, version: parse(&query.version)?, replaces };
    Ok(answer::document(StatusCode::OK, &start_here(&context, &next).await))
}

/// Lets this engine start workers, and waits for them a little.
async fn start_here(context: &Context, next: &NextVersion) -> Start {
    let (until, version) = (Instant::now() + ANSWER_AFTER, next.version);
    loop {
        match ask::ask(context, |reply| Command::StartAhead(Box::new(next.clone()), reply)).await {
            Ok(Readiness::Starting { .. }) | Err(Unanswered::QueueFull)
                if Instant::now() < until =>
            {
                tokio::time::sleep(ASK_EVERY).await;
            }
            Ok(Readiness::Starting { ready }) => return Start::Starting { ready: ready as u64 },
            Ok(Readiness::Ready { pid }) => {
                // A bundle has its libraries in it.
                let binaries = context.binaries.clone();
                let find = move || {
                    let pid = pid
                        .filter(|_| matches!(binaries.find(version), Some(Program::Executable(_))));
                    pid.map(|pid| libraries::foreign_to_host(pid, version))
                };
                let found = tokio::task::spawn_blocking(find).await;
                return Start::Ready { libraries: found.ok().flatten().unwrap_or_default() };
            }
            Ok(Readiness::Failed(
                AcquireError::DoesNotStart(why) | AcquireError::Outdated { why, .. },
            )) => return Start::Failed { why },
            Ok(Readiness::Failed(error)) => return Start::Unable { why: error.to_string() },
            Err(_) => return Start::Unable { why: "its main thread does not answer".to_owned() },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failed() -> Start {
        Start::Failed { why: "no licence".to_owned() }
    }

    #[test]
    fn a_program_that_starts_nowhere_is_refused_and_a_trouble_of_hosts_is_not_its_fault() {
        let unable = || Start::Unable { why: "no process".to_owned() };
        for (starts, code) in [
            ([unable(), failed()], ErrorCode::DeployRefused),
            ([unable(), Start::Starting { ready: 0 }], ErrorCode::Unavailable),
        ] {
            let judged = judge(&Vec::from_iter((21..).zip(starts)));
            assert_eq!(judged.err().map(|problem| problem.code().clone()), Some(code));
        }
    }

    #[test]
    fn one_engine_suffices_and_the_others_are_named() {
        let judged = judge(&[(21, failed()), (22, Start::Ready { libraries: Vec::new() })]);
        assert_eq!(judged.ok().unwrap(), ["engine 21 has not started the program: no licence"]);
    }

    #[test]
    fn each_planted_bug_is_found() {
        broken::assert_found(&[
            (
                "ReleasedWithoutStart",
                a_program_that_starts_nowhere_is_refused_and_a_trouble_of_hosts_is_not_its_fault,
            ),
            ("OneEngineStopsRelease", one_engine_suffices_and_the_others_are_named),
        ]);
    }
}
