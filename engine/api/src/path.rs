//! The paths of all requests. A part in braces stands for a name or an id, which [`fill`] puts in.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

/// `POST`: calls a function, and waits for its result.
pub const INVOKE: &str = "/v1/functions/{name}/invoke";
/// `POST`: calls a function, and waits until the call is durable.
pub const START: &str = "/v1/functions/{name}/start";
/// `POST`: like [`INVOKE`], with the idempotency key in hexadecimal digits. A proxy may strip a header or a
/// query, but passes on the path.
pub const INVOKE_WITH_KEY: &str = "/v1/functions/{name}/keys/{key}/invoke";
/// `POST`: the same for [`START`].
pub const START_WITH_KEY: &str = "/v1/functions/{name}/keys/{key}/start";
/// `GET`, `POST`: calls a webhook.
pub const WEBHOOK: &str = "/v1/webhooks/{name}";
/// `GET`: shows an invocation.
pub const INVOCATION: &str = "/v1/invocations/{id}";
/// `GET`: shows the invocation of a function that has an idempotency key.
pub const INVOCATION_BY_KEY: &str = "/v1/functions/{name}/invocation";
/// `GET`: shows the request and the steps of an invocation.
pub const HISTORY: &str = "/v1/invocations/{id}/history";
/// `GET`: lists the lines that functions have logged or printed.
pub const LOGS: &str = "/v1/logs";
/// `GET`: lists invocations.
pub const INVOCATIONS: &str = "/v1/invocations";
/// `POST`: makes the next attempt of an invocation now.
pub const RESUME: &str = "/v1/invocations/{id}/resume";
/// `POST`: cancels an invocation.
pub const CANCEL: &str = "/v1/invocations/{id}/cancel";
/// `POST`: resumes the invocations of a function, or those in some states.
pub const RESUME_MANY: &str = "/v1/invocations/resume";
/// `POST`: cancels the invocations of a function, or those in some states.
pub const CANCEL_MANY: &str = "/v1/invocations/cancel";
/// `POST`: takes an invocation off the list of those that have failed unnoticed, or are in doubt.
pub const DISMISS: &str = "/v1/invocations/{id}/dismiss";
/// `POST`: repeats an invocation that has failed or was cancelled.
pub const RETRY: &str = "/v1/invocations/{id}/retry";
/// `POST`: deploys the functions of a binary.
pub const DEPLOY: &str = "/v1/deploy";
/// `POST`: tries the unfinished calls on a binary, and deploys nothing.
pub const DEPLOY_CHECK: &str = "/v1/deploy/check";
/// `POST`: starts workers of a version that is about to be deployed. Engines send this to each other.
pub const DEPLOY_START: &str = "/v1/deploy/start";
/// `POST`: deploys an earlier version again.
pub const ROLLBACK: &str = "/v1/rollback";
/// `POST`: removes a function.
pub const UNDEPLOY: &str = "/v1/functions/{name}/undeploy";
/// `GET`: lists the versions that are kept.
pub const VERSIONS: &str = "/v1/versions";
/// `GET`: lists the interpreters with which an engine runs bundles.
pub const RUNTIMES: &str = "/v1/runtimes";
/// `GET`: lists the secrets of a namespace.
pub const SECRETS: &str = "/v1/secrets";
/// `POST`: sets a secret.
pub const SECRET: &str = "/v1/secrets/{name}";
/// `POST`: removes a secret.
pub const REMOVE_SECRET: &str = "/v1/secrets/{name}/remove";
/// `GET`: lists the deployed functions.
pub const FUNCTIONS: &str = "/v1/functions";
/// `GET`: lists the schedules.
pub const SCHEDULES: &str = "/v1/schedules";
/// `GET`: lists the queues.
pub const QUEUES: &str = "/v1/queues";
/// `GET`: lists the declared tables.
pub const TABLES: &str = "/v1/tables";
/// `POST`: decides how a table is logged.
pub const TABLE: &str = "/v1/tables/{name}";
/// `GET`: reads the value of a key.
pub const TABLE_GET: &str = "/v1/tables/{name}/get";
/// `GET`: reads a page of objects.
pub const TABLE_SCAN: &str = "/v1/tables/{name}/scan";
/// `GET`: reads the feed of a table, as server-sent events.
pub const TABLE_CHANGES: &str = "/v1/tables/{name}/changes";
/// `GET`: counts the objects of a table, and their bytes.
pub const TABLE_SIZE: &str = "/v1/tables/{name}/size";
/// `POST`: writes or deletes objects.
pub const TABLE_WRITE: &str = "/v1/tables/{name}/write";
/// `POST`: deletes all objects of a table, and removes it.
pub const TABLE_DROP: &str = "/v1/tables/{name}/drop";
/// `POST`: gives a promise a value.
pub const RESOLVE: &str = "/v1/tables/{name}/resolve";
/// `POST`: makes this cluster the owner of an external table.
pub const ADOPT: &str = "/v1/tables/{name}/adopt";
/// `GET`: shows what an engine does.
pub const STATUS: &str = "/v1/status";
/// `GET`: lists the nodes of the cluster.
pub const NODES: &str = "/v1/nodes";
/// `GET`: shows what the token of the request allows.
pub const ACCESS: &str = "/v1/access";
/// `GET`: the description of this API.
pub const OPENAPI: &str = "/v1/openapi.json";
/// `GET`: counters for Prometheus.
pub const METRICS: &str = "/metrics";
/// `GET`: whether an engine takes calls.
pub const HEALTH: &str = "/healthz";
/// `GET`: whether an engine takes calls.
pub const READY: &str = "/readyz";

/// The parameter of [`INVOKE`] and [`START`] that has the idempotency key, for proxies that strip its header.
pub const KEY_PARAMETER: &str = "idempotency_key";

/// What stands between the function and the key in [`INVOKE_WITH_KEY`] and [`START_WITH_KEY`].
#[doc(hidden)]
pub const BEFORE_KEY: &str = "/keys/";

/// The bytes that are encoded in a part of a path.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// Puts a name or an id into a path, in place of the part in braces. The value is encoded.
#[must_use]
pub fn fill(path: &str, value: &str) -> String {
    match (path.split_once('{'), path.split_once('}')) {
        (Some((before, _)), Some((_, after))) => {
            format!("{before}{}{after}", utf8_percent_encode(value, ENCODED))
        }
        _ => path.to_owned(),
    }
}
