//! Handles deployments: receives a binary, gets its manifest, and passes both to the main thread. The
//! manifest lists the binary's functions and tables.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Extension;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use halfmoon_api::ErrorCode;
use halfmoon_api::functions::{DeployQuery, ProgramQuery};
use halfmoon_registry::manifest::{FunctionSpec, Manifest, ManifestError, Protocol, Version};
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_registry::{Consent, LeftBehind, variables};
use halfmoon_roots::command::{Command, DeployBinary, NotDone, Release};
use halfmoon_workers::binaries::{StoreError, Unpacked};
use halfmoon_workers::bundles::{self, BundleError, Runnable};
use halfmoon_workers::libraries;
use halfmoon_workers::manifest_reader::ReadManifestError;

use super::access::Caller;
use super::answer::{self, Problem};
use super::ask::ask_until;
use super::room::{ReceivedBody, Room};
use super::tokens::Right;
use super::{Context, runtimes, starts};

/// The largest function binary, in bytes.
pub(super) const BINARY_MAX_BYTES: usize = 256 * 1024 * 1024;
/// The hint for a client whose upload is not a function binary. Most often, it has sent the wrong file.
const HINT: &str = "a function binary is an executable whose main ends with halfmoon::serve(app), \
    or in C with hm_serve(app)";
/// The longest name of a program, in bytes. No name of a file is longer.
const PROGRAM_MAX_BYTES: usize = 255;
/// How long the whole deployment may take.
pub(super) const DEPLOY_WITHIN: Duration = Duration::from_mins(2);

/// A file that is removed when this is dropped.
struct TemporaryBinary(PathBuf);

/// Handles a deployment, or its check.
pub(super) async fn deploy<const ONLY_CHECKS: bool>(
    State(context): State<Arc<Context>>,
    Extension(room): Extension<Room>,
    Extension(caller): Extension<Caller>,
    query: Result<Query<DeployQuery>, QueryRejection>,
    program: Result<Query<ProgramQuery>, QueryRejection>,
    request: Request,
) -> Result<Response, Problem> {
    let wrong = |_rejected| {
        let usage =
            "POST /v1/deploy?namespace=NAME&protocol=NAME&without_transactions=true&prune=true";
        Problem::bad_request("the query does not parse").hint(usage)
    };
    let (Query(query), Query(program)) = (query.map_err(wrong)?, program.map_err(wrong)?);
    let namespace = query.namespace.clone().unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned());
    caller.check_namespace(&namespace)?;

    let requested = Instant::now();
    let deadline = requested + DEPLOY_WITHIN;
    let parameters =
        Query::<Vec<(String, String)>>::try_from_uri(request.uri()).unwrap_or_default();
    let headers = request.headers().clone();
    // The binary is read before the names in the query are checked, because many clients read no answer
    // before they have sent everything.
    let received = tokio::time::timeout_at(deadline.into(), receive(&room, request)).await;
    let ReceivedBody { mut bytes, reserved: _reserved } = match received {
        Ok(received) => received?,
        Err(_) => return Err(Problem::bad_request("the binary did not arrive in time")),
    };

    names::check(&namespace).map_err(Problem::bad_request)?;
    let consent = consent_of(&query)?;
    let protocol = query.protocol.map(|protocol| parse_protocol(protocol.as_str())).transpose()?;
    let program = check_program(program)?;
    let env = parameters.iter().filter(|(name, _)| name == "env").map(|(_, value)| value.as_str());
    bytes.extend(variables::trailer(env).map_err(Problem::bad_request)?);

    let binary: Arc<[u8]> = bytes.into();
    let version = Version::of(&binary);
    let (printed, unpacked) = if bundles::is_bundle(&binary) {
        let (printed, unpacked) = describe_bundle(&context, Arc::clone(&binary), &headers).await?;
        (printed, Some(unpacked))
    } else {
        (describe_executable(&context, Arc::clone(&binary)).await?, None)
    };

    let mut manifest = parse_manifest(&printed)?;
    manifest.program = program;
    manifest.sdk = manifest.sdk.map(|sdk| sdk.chars().take(PROGRAM_MAX_BYTES).collect());
    manifest.functions.iter_mut().for_each(|spec| spec.interpreted = unpacked.is_some());
    if manifest.public_webhook().is_some() {
        caller.check_right(Right::Publish)?;
    }
    let is_silent = |spec: &&FunctionSpec| spec.webhook.as_ref().is_some_and(|it| !it.says_key());
    if let Some(FunctionSpec { name, .. }) = manifest.functions.iter().find(is_silent) {
        let why =
            format!("the webhook {name:?} has no key, so each delivery of an event would run it");
        return Err(Problem::new(ErrorCode::DeployRefused, why).hint(
            "declare `key_header` or `key_field`. If its senders name no event, declare `without_key`; in C, \
             that is hm_app_without_key",
        ));
    }
    if query.without_transactions {
        manifest.tables.iter_mut().for_each(|table| table.transactional = false);
    }

    let reach = caller.reach();
    let deploy = DeployBinary { namespace, protocol, reach, manifest, version, binary, consent };
    if ONLY_CHECKS {
        return check(&context, deploy, unpacked, deadline).await;
    }
    if let Err(error) = store_here(&context, &deploy, unpacked).await? {
        tracing::warn!(%error, "a binary is not kept, so its first worker fetches it");
    }
    starts::release(context, Release::Deploy(deploy), headers, requested).await
}

fn consent_of(query: &DeployQuery) -> Result<Consent, Problem> {
    let left_behind = match (query.prune, query.keep) {
        (false, false) => LeftBehind::Refused,
        (false, true) => LeftBehind::Kept,
        (true, false) => LeftBehind::Removed,
        (true, true) => return Err(Problem::bad_request("`prune` and `keep` exclude each other")),
    };
    Ok(Consent { left_behind, replace: query.replace, forget_env: query.forget_env })
}

/// Puts a binary on this engine's disk.
async fn store_here(
    context: &Context,
    deploy: &DeployBinary,
    unpacked: Option<Unpacked>,
) -> Result<Result<(), StoreError>, Problem> {
    let (binaries, version, binary) =
        (context.binaries.clone(), deploy.version, Arc::clone(&deploy.binary));
    blocking(move || match unpacked {
        Some(unpacked) => binaries.store_unpacked(version, &unpacked),
        None => binaries.store(version, &binary),
    })
    .await
}

/// Lets the engine try its unfinished calls on a binary, which only this engine's disk gets.
async fn check(
    context: &Context,
    deploy: DeployBinary,
    unpacked: Option<Unpacked>,
    deadline: Instant,
) -> Result<Response, Problem> {
    // The end of a check deletes the binaries of all others.
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = tokio::time::timeout_at(deadline.into(), TURN.lock())
        .await
        .map_err(|_| Problem::overloaded("other checks are under way here"))?;

    let stored = store_here(context, &deploy, unpacked).await?;
    stored.map_err(|error| Problem::unavailable(error.to_string()))?;

    let checked =
        ask_until(context, deadline, |reply| Command::CheckDeploy(Box::new(deploy), reply)).await?;
    Ok(answer::document(StatusCode::OK, &checked.map_err(not_deployed)?))
}

pub(super) fn not_deployed(why: NotDone) -> Problem {
    Problem::not_done(why, ErrorCode::DeployRefused)
}

fn check_program(ProgramQuery { program }: ProgramQuery) -> Result<Option<String>, Problem> {
    match program.as_ref().map_or(0, String::len) {
        0 => Ok(None),
        1..=PROGRAM_MAX_BYTES => Ok(program),
        len => Err(Problem::bad_request(format!(
            "program: the name has {len} bytes; at most {PROGRAM_MAX_BYTES} are allowed"
        ))),
    }
}

fn parse_protocol(name: &str) -> Result<Protocol, Problem> {
    Protocol::of_name(name).ok_or_else(|| {
        let known: Vec<&str> = Protocol::ALL.iter().map(|(name, _)| *name).collect();
        Problem::bad_request(format!("there is no protocol {name:?}")).hint(known.join(", "))
    })
}

/// Receives an executable or a bundle.
async fn receive(room: &Room, request: Request) -> Result<ReceivedBody, Problem> {
    let received = room.of_operator().read(request, BINARY_MAX_BYTES).await;
    let body = received.map_err(|problem| {
        let is_too_large = *problem.code() == ErrorCode::TooLarge;
        if is_too_large { problem.hint("strip the binary of debug information") } else { problem }
    })?;
    if !body.bytes.starts_with(b"\x7fELF") && !bundles::is_bundle(&body.bytes) {
        return Err(Problem::bad_request(
            "the body is not an executable (ELF), and not a bundle (zip)",
        )
        .hint(format!("{HINT}; curl sends one with --data-binary @FILE")));
    }
    Ok(body)
}

/// Returns what an executable prints as its manifest.
async fn describe_executable(context: &Context, binary: Arc<[u8]>) -> Result<Vec<u8>, Problem> {
    let path = context.binaries.scratch().join(format!("deploy-{:032x}", context.random.draw()));
    let (reader, variables) = (Arc::clone(&context.manifest_reader), variables::of(&binary));
    let read = move || reader.read_manifest(&TemporaryBinary::write(path, &binary)?.0, variables);
    blocking(read).await?.map_err(|error| {
        if error.is_of_machine() {
            return Problem::unavailable(error.to_string());
        }
        let why = error.to_string();
        match libraries::advice(&why) {
            Some(advice) => {
                Problem::bad_request(format!("the program does not start: {why}")).hint(advice)
            }
            None => Problem::bad_request(format!("the binary does not describe itself: {why}"))
                .hint(HINT),
        }
    })
}

/// Unpacks a bundle, and returns what it prints as its manifest. `headers` are those of the deployment.
async fn describe_bundle(
    context: &Context,
    bundle: Arc<[u8]>,
    headers: &HeaderMap,
) -> Result<(Vec<u8>, Unpacked), Problem> {
    let refused =
        |error: BundleError| Problem::bad_request(format!("the bundle is refused: {error}"));
    let (binaries, variables) = (context.binaries.clone(), variables::of(&bundle));
    let unpack = move || {
        let unpacked = binaries.unpack(&bundle)?;
        Ok((Runnable::open(&unpacked.0, &binaries.runtimes)?, unpacked))
    };
    let (runnable, unpacked) = blocking(unpack).await?.map_err(refused)?;
    runtimes::check_peers(context, &runnable.runtime, headers).await.map_err(refused)?;

    let reader = Arc::clone(&context.manifest_reader);
    let read = move || Ok((reader.read_manifest_of_bundle(&runnable, variables)?, unpacked));
    blocking(read).await?.map_err(|error| match error {
        _ if error.is_of_machine() => Problem::unavailable(error.to_string()),
        ReadManifestError::Failed { status, printed } => {
            Problem::bad_request(format!("the bundle ended with {status}:\n{printed}"))
        }
        ReadManifestError::Start(_)
        | ReadManifestError::Timeout { .. }
        | ReadManifestError::Overloaded(_)
        | ReadManifestError::NoThread(_) => {
            Problem::bad_request(format!("the bundle does not start: {error}"))
        }
    })
}

/// Does work that blocks on a thread of its own.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Problem> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|_| Problem::unavailable("the engine is stopping"))
}

fn parse_manifest(printed: &[u8]) -> Result<Manifest, Problem> {
    Manifest::parse(printed).map_err(|error| {
        let why = format!("the binary's description of its functions cannot be used: {error}");
        let problem = Problem::bad_request(why);
        // If the output is not even JSON, the file is probably not a function binary.
        let is_not_json = matches!(error, ManifestError::Json(_));
        if is_not_json { problem.hint(HINT) } else { problem }
    })
}

impl TemporaryBinary {
    fn write(path: PathBuf, binary: &[u8]) -> Result<Self, ReadManifestError> {
        halfmoon_workers::binaries::write_executable(&path, binary)
            .map_err(ReadManifestError::Start)?;
        Ok(Self(path))
    }
}

impl Drop for TemporaryBinary {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::warn!(%error, path = %self.0.display(), "cannot remove a temporary binary");
        }
    }
}
