//! Makes the OpenAPI document from the types, and compares it with the committed one.

use std::collections::BTreeMap;

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::ErrorCode::{
    BadRequest, BodyTimeout, Cancelled, DeployRefused, Forbidden, FunctionFailed, GaveUp, InDoubt,
    InputGone, KeyReused, NeedsTls, NoSuchPath, NotFailed, NotParked, Overloaded, Parked,
    ResolvedOtherwise, TableRefused, TooLarge, Unauthorized, Unavailable, Unknown, UnknownFunction,
    UnknownInvocation, UnknownTable, UnsupportedEncoding,
};
use crate::functions::{
    DeployQuery, Deployment, Functions, RollbackQuery, Schedules, Undeployed, Versions,
};
use crate::history::History;
use crate::invocations::{
    CancelQuery, FlatInvocation, Handled, Invocations, KeyQuery, ListQuery, ResumeQuery, Selection,
};
use crate::logs::{Logs, LogsQuery};
use crate::nodes::Nodes;
use crate::objects::{
    AfterQuery, Batch, Dropped, GetQuery, Page, ScanQuery, Size, WriteQuery, Written,
};
use crate::queues::{Queues, QueuesQuery};
use crate::secrets::{SecretChanged, Secrets, SecretsQuery};
use crate::status::{Health, Status};
use crate::tables::{AdoptQuery, Adopted, ResolveQuery, Resolved, SetTableQuery, TableSet, Tables};
use crate::{ErrorAnswer, ErrorCode, header, path};

const ABOUT: &str = "Every engine of a Halfmoon cluster serves this API. Later releases may add keys, and \
    words such as error codes. A request needs a token only if the cluster has tokens; `x-right` names the \
    right that the token needs. If an engine has an address for administration, its other address takes only \
    the requests that need the right `invoke` or `resolve`, or none; with tokens, also cancels and feeds. \
    Any request may have the header `halfmoon-request-id`. \
    Its answer then has the header `halfmoon-in-reply-to: ID; status=200; length=17`, \
    which tells it from a proxy's answer. A request that changes something is refused if it has a parameter \
    or a body that this document does not name. Only a webhook takes any.";

/// The errors with which a call may end, or fail to begin.
const OF_CALLS: &[ErrorCode] = &[
    UnknownFunction,
    Cancelled,
    FunctionFailed,
    InDoubt,
    KeyReused,
    Overloaded,
    Parked,
    GaveUp,
    Unknown,
];

/// The schema of an enum of words. It names the known words, and allows others. Generators make a plain
/// string of it, and would make an awkward class of a choice between an enum and a string.
pub(crate) fn schema_of_words(about: &str, known: &[(&str, &str)]) -> Schema {
    let words: Vec<&str> = known.iter().map(|(word, _)| *word).collect();
    let list: String = known.iter().map(|(word, means)| format!("\n- `{word}`:{means}")).collect();
    schemars::json_schema!({
        "description": format!("{}\n{list}", about.trim()),
        "type": "string",
        "examples": words,
    })
}

/// The description of one request, while it is put together.
struct Operation<'a> {
    document: &'a mut Document,
    method: &'static str,
    path: &'static str,
    object: Value,
    parameters: Vec<Value>,
    errors: Vec<ErrorCode>,
}

struct Document {
    schemas: SchemaGenerator,
    paths: Value,
}

impl Document {
    /// Begins to describe a request. `right` is what its token needs.
    fn request(
        &mut self,
        (method, path): (&'static str, &'static str),
        name: &str,
        right: &str,
        summary: &str,
    ) -> Operation<'_> {
        let mut object = json!({ "operationId": name, "summary": summary, "x-right": right });
        let mut errors = vec![NeedsTls, Unavailable, Forbidden];
        if method == "post" {
            errors.extend([BadRequest, UnsupportedEncoding]);
        }
        match right {
            "none" => object["security"] = json!([]),
            "invoke" | "invoke or read" | "resolve" => errors.push(Unauthorized),
            _ => errors.extend([Unauthorized, NoSuchPath]),
        }
        Operation { document: self, method, path, object, parameters: Vec::new(), errors }
    }

    fn reference<T: JsonSchema>(&mut self) -> Value {
        json!({ "application/json": { "schema": self.schemas.subschema_for::<T>() } })
    }
}

impl Operation<'_> {
    fn in_path(mut self, name: &str, about: &str, pattern: &str) -> Self {
        self.parameters.push(json!({
            "in": "path", "name": name, "required": true, "description": about,
            "schema": { "type": "string", "pattern": pattern },
        }));
        // An engine drops an empty part of a path.
        self.errors(&[BadRequest, NoSuchPath])
    }

    fn id(self) -> Self {
        self.in_path(
            "id",
            "The id of the invocation. With the right `read`, its first 6 to 24 digits will do.",
            "^[0-9a-fA-F]{1,32}$",
        )
        .errors(&[UnknownInvocation])
    }

    fn header(mut self, name: &str, about: &str, schema: &Value) -> Self {
        self.parameters
            .push(json!({ "in": "header", "name": name, "description": about, "schema": schema }));
        self
    }

    /// Adds a parameter for each field of `T`. A field is required if it is written even with its default.
    fn query<T: JsonSchema>(mut self) -> Self {
        let mut schema = json!(T::json_schema(&mut self.document.schemas));
        for (name, field) in schema["properties"].as_object_mut().unwrap() {
            let field = field.as_object_mut().unwrap();
            let (about, default) = (field.remove("description"), field.remove("default"));
            self.parameters.push(json!({
                "in": "query", "name": name, "description": about, "required": default.is_some(),
                "explode": false, "schema": without_null(field),
            }));
        }
        self.errors(&[BadRequest])
    }

    fn variables(mut self) -> Self {
        self.parameters.push(json!({
            "in": "query", "name": "env", "description": "Variables for the workers, each as NAME=VALUE.",
            "explode": true, "schema": { "type": "array", "items": { "type": "string" } },
        }));
        self
    }

    fn body(mut self, about: &str, is_required: bool, types: &[&str]) -> Self {
        let content = any_content(types);
        self.object["requestBody"] =
            json!({ "description": about, "required": is_required, "content": content });
        self.errors(&[BadRequest, TooLarge])
    }

    fn answer<T: JsonSchema>(self, status: u16, about: &str) -> Self {
        let content = self.document.reference::<T>();
        self.answer_with(status, &json!({ "description": about, "content": content }))
    }

    fn answer_with(mut self, status: u16, answer: &Value) -> Self {
        self.object["responses"][status.to_string()] = answer.clone();
        self
    }

    /// Adds the answers of a request that runs a function.
    fn outcomes(self, running: &str) -> Self {
        let (text, number) = (json!({ "type": "string" }), json!({ "type": "integer" }));
        let id = json!({ "description": "The id of the call.", "schema": text });
        let returned = json!({
            "description": "The result of the function. It is sent as JSON if it is JSON of at most 64 KiB.",
            "content": any_content(&["application/json", "application/octet-stream"]),
            "headers": {
                header::INSTANCE: id,
                header::CURSOR: { "description": "The position at which the call ended.", "schema": number },
                header::APPENDS: { "description": "The records that the call appended.", "schema": number },
                header::APPENDS_BY_KIND: { "description": "These records, by kind.", "schema": text },
                header::SERVER_TIMING: { "description": "The stages, if asked for.", "schema": text },
            },
        });
        let running = json!({
            "description": running,
            "content": self.document.reference::<FlatInvocation>(),
            "headers": {
                header::INSTANCE: id,
                "location": { "description": "The path that shows the call.", "schema": text },
            },
        });
        self.answer_with(200, &returned).answer_with(202, &running).errors(OF_CALLS)
    }

    /// Adds the parameters and the body of a call.
    fn call(mut self) -> Self {
        let number = json!({ "type": "integer", "minimum": 0 });
        let key = json!({ "type": "string", "minLength": 1, "maxLength": 256 });
        let consistency = json!({ "type": "string", "enum": ["sequential", "linearizable"] });
        let text = json!({ "type": "string" });
        self.parameters.push(json!({
            "in": "query", "name": path::KEY_PARAMETER, "schema": key,
            "description": "The idempotency key, if the request has no such header.",
        }));
        self.parameters.extend(header::ALSO_IN_QUERY.map(|name| {
            let description = "The header of this name, if the request lacks it.";
            json!({ "in": "query", "name": name, "schema": text, "description": description })
        }));
        self.in_path("name", "The function: NAME or NAMESPACE.NAME.", &name_pattern("\\."))
            .header(header::IDEMPOTENCY_KEY, "Requests with the same key are one call.", &key)
            .header(
                header::DEADLINE_MS,
                "How long to wait; 30000 by default, 600000 at most.",
                &number,
            )
            .header(
                header::START_AT,
                "The function does not begin before this time.",
                &json!({ "type": "string", "format": "date-time" }),
            )
            .header(header::CONSISTENCY, "Which writes the call is sure to see.", &consistency)
            .header(
                header::CURSOR,
                "The cursor of an earlier call, whose writes this one sees.",
                &number,
            )
            .header(
                header::TIMING,
                "Asks for the time of each stage.",
                &json!({ "type": "boolean" }),
            )
            .header(header::TRACEPARENT, "The trace to which the call belongs.", &text)
            .body(
                "The input of the function, 8 MiB at most. Only `application/json` is checked.",
                false,
                &["application/json", "application/octet-stream"],
            )
            .errors(&[BodyTimeout, UnsupportedEncoding])
    }

    fn errors(mut self, codes: &[ErrorCode]) -> Self {
        self.errors.extend_from_slice(codes);
        self
    }

    /// Puts the description into the document.
    fn add(mut self) {
        self.errors.sort();
        self.errors.dedup();
        let mut by_status: BTreeMap<u16, Vec<String>> = BTreeMap::new();
        for code in &self.errors {
            by_status.entry(code.status()).or_default().push(format!("`{code}`"));
        }

        let content = self.document.reference::<ErrorAnswer>();
        for (status, codes) in by_status {
            let mut answer = json!({ "description": codes.join(", "), "content": content });
            if status == Overloaded.status() || status == Unavailable.status() {
                answer["headers"]["retry-after"] = json!({
                    "description": "The request may be sent again after this many seconds.",
                    "schema": { "type": "integer" },
                });
            }
            self.object["responses"][status.to_string()] = answer;
        }

        if !self.parameters.is_empty() {
            self.object["parameters"] = self.parameters.into();
        }
        self.document.paths[self.path][self.method] = self.object;
    }
}

/// The pattern of a name, which may have a namespace and a separator in front.
fn name_pattern(separator: &str) -> String {
    let part = "[A-Za-z_][A-Za-z0-9_-]{0,63}";
    format!("^({part}{separator})?{part}$")
}

/// A body that may be any JSON, or any bytes.
fn any_content(types: &[&str]) -> Value {
    let schema = |name| match name {
        "application/json" => json!({}),
        "text/plain" => json!({ "type": "string" }),
        _ => json!({ "type": "string", "format": "binary" }),
    };
    types.iter().map(|name| (*name, json!({ "schema": schema(*name) }))).collect()
}

/// The schema of a parameter that may be left out. A query cannot say `null`.
fn without_null(field: &Map<String, Value>) -> Value {
    let mut schema = Value::Object(field.clone());
    if let Some(choices) = field.get("anyOf") {
        return choices[0].clone();
    }
    if field.get("type").is_some_and(Value::is_array) {
        schema["type"] = schema["type"][0].take();
    }
    schema
}

/// Marks the keys that every answer has as required. Their defaults are only for answers of other releases.
fn require_written_keys(schema: &mut Value) {
    let Some(fields) = schema.get_mut("properties").and_then(Value::as_object_mut) else { return };
    let mut required = Vec::new();
    for (name, field) in fields {
        if field.as_object_mut().unwrap().remove("default").is_some() {
            required.push(name.clone());
        }
    }
    if !required.is_empty() {
        schema["required"] = required.into();
    }
}

/// Gives each integer a format that OpenAPI defines, and that holds all of its values. Generators take any
/// other for 32 bits.
fn set_formats_of_integers(part: &mut Value) {
    let is_integer = |kind: &Value| kind == "integer" || kind[0] == "integer";
    if part.get("type").is_some_and(is_integer) {
        let is_short = matches!(part["format"].as_str(), Some("uint8" | "uint16" | "int32"));
        part["format"] = if is_short { "int32" } else { "int64" }.into();
    } else if let Some(object) = part.as_object_mut() {
        object.values_mut().for_each(set_formats_of_integers);
    } else if let Some(array) = part.as_array_mut() {
        array.iter_mut().for_each(set_formats_of_integers);
    }
}

fn add_calls(document: &mut Document) {
    document
        .request(("post", path::INVOKE), "invoke", "invoke", "Call a function")
        .call()
        .outcomes("The call is still running at the deadline.")
        .add();
    document
        .request(
            ("post", path::START),
            "start",
            "invoke",
            "Start a call, and do not wait for its end",
        )
        .call()
        .outcomes("The call is durable: it runs even if every process is killed.")
        .add();
    for (path, name, summary) in [
        (path::INVOKE_WITH_KEY, "invoke_with_key", "Call a function, with the key in the path"),
        (path::START_WITH_KEY, "start_with_key", "Start a call, with the key in the path"),
    ] {
        let about = "The bytes of the idempotency key, in hexadecimal digits.";
        document
            .request(("post", path), name, "invoke", summary)
            .call()
            .in_path("key", about, "^([0-9a-fA-F]{2}){1,256}$")
            .outcomes("The call is durable, and goes on.")
            .add();
    }
}

fn add_promises(document: &mut Document) {
    document
        .request(("post", path::ADOPT), "adopt", "admin", "Become the owner of an external table")
        .in_path("name", "The table: NAME or NAMESPACE.NAME.", &name_pattern("\\."))
        .query::<AdoptQuery>()
        .answer::<Adopted>(200, "The table belongs to this cluster.")
        .errors(&[UnknownTable, TableRefused, Unknown])
        .add();
    document
        .request(("post", path::RESOLVE), "resolve", "resolve", "Give a promise a value")
        .in_path("name", "The watched table: NAME or NAMESPACE.NAME.", &name_pattern("\\."))
        .query::<ResolveQuery>()
        .body(
            "The value, 8 MiB at most. Only `application/json` is checked.",
            false,
            &["application/json", "application/octet-stream"],
        )
        .answer::<Resolved>(
            200,
            "The promise has this value, by this request or by an earlier one.",
        )
        .errors(&[
            UnknownTable,
            TableRefused,
            ResolvedOtherwise,
            BodyTimeout,
            UnsupportedEncoding,
            Unknown,
            Overloaded,
        ])
        .add();
}

fn add_objects(document: &mut Document) {
    fn of_table(operation: Operation<'_>) -> Operation<'_> {
        let about = "The table: NAME, NAMESPACE.NAME or NAMESPACE/NAME.";
        operation.in_path("name", about, &name_pattern("[./]")).errors(&[UnknownTable, Overloaded])
    }

    let value = any_content(&["application/octet-stream"]);
    of_table(document.request(("get", path::TABLE_GET), "get", "deploy or read", "Read a value"))
        .query::<GetQuery>()
        .answer_with(200, &json!({ "description": "The value.", "content": value }))
        .errors(&[ErrorCode::UnknownObject])
        .add();
    of_table(document.request(("get", path::TABLE_SCAN), "scan", "deploy or read", "Read objects"))
        .query::<ScanQuery>()
        .query::<crate::objects::PrefixQuery>()
        .answer::<Page>(200, "A page of objects.")
        .errors(&[ErrorCode::SnapshotGone])
        .add();
    let event = document.reference::<crate::feeds::Event>()["application/json"].clone();
    let about = "Server-sent events. Each has this JSON as its `data`, and its cursor as its `id`. \
        An event of the type `error` has the body of an error, and is the last one.";
    of_table(document.request(
        ("get", path::TABLE_CHANGES),
        "changes",
        "deploy or read",
        "Read a feed",
    ))
    .query::<crate::feeds::ChangesQuery>()
    .header("last-event-id", "The cursor, in place of `after`.", &json!({ "type": "string" }))
    .answer_with(200, &json!({ "description": about, "content": { "text/event-stream": event } }))
    .errors(&[TableRefused, ErrorCode::CursorGone, Overloaded])
    .add();
    of_table(document.request(
        ("get", path::TABLE_SIZE),
        "size",
        "deploy or read",
        "Count objects",
    ))
    .query::<AfterQuery>()
    .answer::<Size>(200, "The objects that were counted.")
    .add();

    let batch = document.reference::<Batch>();
    let mut write =
        of_table(document.request(("post", path::TABLE_WRITE), "write", "deploy", "Write objects"))
            .query::<WriteQuery>()
            .body("The batch, 40 MiB at most.", true, &[])
            .answer::<Written>(200, "The batch is durable.")
            .errors(&[BodyTimeout, Unknown]);
    write.object["requestBody"]["content"] = batch;
    write.add();
    of_table(document.request(("post", path::TABLE_DROP), "drop", "deploy", "Drop a table"))
        .query::<AfterQuery>()
        .answer::<Dropped>(200, "All objects are deleted.")
        .answer::<Dropped>(202, "Some objects are deleted. The next request goes on after them.")
        .errors(&[Unknown])
        .add();
}

fn add_invocations(document: &mut Document) {
    document
        .request(("get", path::INVOCATION), "invocation", "invoke or read", "Show an invocation")
        .id()
        .query::<crate::invocations::ShowQuery>()
        .answer::<FlatInvocation>(200, "The invocation, even if it has failed.")
        .errors(&[Overloaded])
        .add();
    document
        .request(("get", path::INVOCATIONS), "invocations", "read", "List invocations")
        .query::<ListQuery>()
        .query::<crate::invocations::TimeQuery>()
        .answer::<Invocations>(200, "The invocations of all engines.")
        .add();
    document
        .request(("post", path::RESUME), "resume", "admin", "Make the next attempt now")
        .id()
        .query::<ResumeQuery>()
        .answer::<FlatInvocation>(202, "The invocation goes on.")
        .errors(&[NotParked])
        .add();
    document
        .request(("post", path::CANCEL), "cancel", "cancel", "Cancel an invocation")
        .id()
        .query::<CancelQuery>()
        .answer::<FlatInvocation>(200, "The invocation had ended already.")
        .answer::<FlatInvocation>(202, "The invocation has ended now, or is about to.")
        .add();
    document
        .request(
            ("post", path::DISMISS),
            "dismiss",
            "cancel",
            "Take an invocation off the list of failed ones",
        )
        .id()
        .answer::<FlatInvocation>(200, "The invocation is not listed any more.")
        .errors(&[NotFailed])
        .add();
    document
        .request(("post", path::RETRY), "retry", "admin", "Repeat a failed or cancelled invocation")
        .id()
        .query::<crate::invocations::RetryQuery>()
        .outcomes("The invocation was started again.")
        .errors(&[NotFailed, ErrorCode::HadEffects, InputGone])
        .add();
}

fn add_searches(document: &mut Document) {
    document
        .request(
            ("get", path::INVOCATION_BY_KEY),
            "invocation_by_key",
            "invoke or read",
            "Find an invocation",
        )
        .in_path("name", "The function: NAME or NAMESPACE.NAME.", &name_pattern("\\."))
        .query::<KeyQuery>()
        .answer::<FlatInvocation>(200, "The invocation with this idempotency key.")
        .errors(&[UnknownInvocation, Overloaded])
        .add();
    document
        .request(("get", path::HISTORY), "history", "read", "Show what an invocation has done")
        .id()
        .answer::<History>(200, "The request and the steps.")
        .errors(&[Overloaded])
        .add();
    document
        .request(("get", path::LOGS), "logs", "read", "List the lines of functions")
        .query::<LogsQuery>()
        .answer::<Logs>(200, "The lines that the engines still have.")
        .errors(&[UnknownInvocation, UnknownFunction])
        .add();
    document
        .request(("post", path::RESUME_MANY), "resume_many", "admin", "Resume many invocations")
        .query::<Selection>()
        .query::<ResumeQuery>()
        .answer::<Handled>(200, "What was done to each invocation.")
        .add();
    document
        .request(("post", path::CANCEL_MANY), "cancel_many", "admin", "Cancel many invocations")
        .query::<Selection>()
        .query::<CancelQuery>()
        .answer::<Handled>(200, "What was done to each invocation.")
        .add();
}

fn add_deployments(document: &mut Document) {
    document
        .request(("post", path::DEPLOY), "deploy", "deploy", "Deploy the functions of a binary")
        .query::<DeployQuery>()
        .query::<crate::functions::ProgramQuery>()
        .variables()
        .body("The binary, 256 MiB at most.", true, &["application/octet-stream"])
        .answer::<Deployment>(200, "The deployment is durable.")
        .errors(&[DeployRefused, Unknown, Overloaded])
        .add();
    document
        .request(("post", path::DEPLOY_CHECK), "deploy_check", "deploy", "Try calls on a binary")
        .query::<DeployQuery>()
        .query::<crate::functions::ProgramQuery>()
        .variables()
        .body("The binary, 256 MiB at most.", true, &["application/octet-stream"])
        .answer::<crate::functions::DeployCheck>(200, "The sample. Nothing is deployed.")
        .errors(&[DeployRefused, Overloaded])
        .add();
    document
        .request(
            ("post", path::DEPLOY_START),
            "deploy_start",
            "deploy",
            "Start workers for a release",
        )
        .query::<crate::functions::StartQuery>()
        .answer::<crate::functions::Start>(200, "How far they are. Only engines need this request.")
        .add();
    document
        .request(("post", path::ROLLBACK), "rollback", "deploy", "Deploy an earlier version again")
        .query::<RollbackQuery>()
        .answer::<Deployment>(200, "The deployment is durable.")
        .errors(&[DeployRefused, Unknown])
        .add();
    document
        .request(("post", path::UNDEPLOY), "undeploy", "deploy", "Remove a function")
        .in_path("name", "The function: NAME or NAMESPACE.NAME.", &name_pattern("\\."))
        .answer::<Undeployed>(200, "The function is removed, by this request or by an earlier one.")
        .errors(&[UnknownFunction, DeployRefused, Unknown])
        .add();
    document
        .request(
            ("get", path::VERSIONS),
            "versions",
            "deploy or read",
            "List the versions that are kept",
        )
        .query::<crate::functions::VersionsQuery>()
        .answer::<Versions>(200, "The versions.")
        .add();
    document
        .request(("get", path::RUNTIMES), "runtimes", "deploy", "List this engine's runtimes")
        .answer::<crate::functions::Runtimes>(200, "The runtimes.")
        .add();
    document
        .request(
            ("get", path::FUNCTIONS),
            "functions",
            "deploy or read",
            "List the deployed functions",
        )
        .query::<crate::functions::FunctionsQuery>()
        .answer::<Functions>(200, "The functions.")
        .add();
}

fn add_declarations(document: &mut Document) {
    document
        .request(("get", path::SCHEDULES), "schedules", "deploy or read", "List the schedules")
        .answer::<Schedules>(200, "The schedules.")
        .add();
    document
        .request(("get", path::QUEUES), "queues", "deploy or read", "List the queues")
        .query::<QueuesQuery>()
        .answer::<Queues>(200, "The queues. If the query names one that is unknown, there is none.")
        .add();
    document
        .request(("get", path::TABLES), "tables", "deploy or read", "List the declared tables")
        .answer::<Tables>(200, "The tables.")
        .add();
    document
        .request(("post", path::TABLE), "set_table", "deploy", "Decide how a table is logged")
        .in_path(
            "name",
            "The table: NAME, NAMESPACE.NAME or NAMESPACE/NAME.",
            &name_pattern("[./]"),
        )
        .query::<SetTableQuery>()
        .answer::<TableSet>(202, "The decision is durable.")
        .errors(&[UnknownTable, TableRefused])
        .add();
}

fn add_webhooks(document: &mut Document) {
    let own = json!({ "description": "The status, type and body that the function has chosen." });
    for method in ["get", "post"] {
        let summary = "Call a webhook. A public one needs no token";
        let mut request = document
            .request((method, path::WEBHOOK), &format!("{method}_webhook"), "invoke", summary)
            .in_path("name", "The function: NAME or NAMESPACE.NAME.", &name_pattern("\\."))
            .errors(OF_CALLS);
        if method == "post" {
            request =
                request.body("Any body, 4 MiB at most.", false, &["*/*"]).errors(&[BodyTimeout]);
        }
        request.object["responses"]["default"] = own.clone();
        request.object["security"] = json!([{}, { "token": [] }]);
        request.add();
    }
}

fn add_secrets(document: &mut Document) {
    let (name, pattern) = ("The secret: NAME or NAMESPACE.NAME.", name_pattern("\\."));
    document
        .request(("post", path::SECRET), "set_secret", "deploy", "Set a secret")
        .in_path("name", name, &pattern)
        .body("The value, 1 to 65536 bytes.", true, &["application/octet-stream"])
        .answer::<SecretChanged>(200, "The value is durable.")
        .errors(&[ErrorCode::SecretRefused, BodyTimeout, Unknown, Overloaded])
        .add();
    document
        .request(("post", path::REMOVE_SECRET), "remove_secret", "deploy", "Remove a secret")
        .in_path("name", name, &pattern)
        .answer::<SecretChanged>(200, "There is no such secret any more.")
        .errors(&[ErrorCode::SecretRefused, Unknown])
        .add();
    document
        .request(("get", path::SECRETS), "secrets", "deploy", "List the secrets of a namespace")
        .query::<SecretsQuery>()
        .answer::<Secrets>(200, "The secrets, without their values.")
        .add();
}

fn add_engine(document: &mut Document) {
    document
        .request(("get", path::STATUS), "status", "read", "Show what this engine does")
        .answer::<Status>(200, "The status of the engine.")
        .add();
    document
        .request(("get", path::NODES), "nodes", "read", "List the nodes of the cluster")
        .answer::<Nodes>(200, "The nodes.")
        .errors(&[Overloaded])
        .add();

    document
        .request(("get", path::ACCESS), "access", "any", "Show what the request's token allows")
        .answer::<crate::access::Access>(200, "The rights of the token.")
        .add();

    let metrics = json!({ "description": "The metrics.", "content": any_content(&["text/plain"]) });
    document
        .request(("get", path::METRICS), "metrics", "metrics", "Get counters for Prometheus")
        .answer_with(200, &metrics)
        .add();

    for (path, name) in [(path::HEALTH, "health"), (path::READY, "ready")] {
        document
            .request(("get", path), name, "none", "Ask whether this engine takes calls")
            .answer::<Health>(200, "The engine takes calls.")
            .add();
    }

    let itself =
        json!({ "description": "This document.", "content": any_content(&["application/json"]) });
    document
        .request(("get", path::OPENAPI), "openapi", "none", "Get the description of this API")
        .answer_with(200, &itself)
        .add();
}

fn generate() -> Value {
    let settings = SchemaSettings::draft2019_09()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let mut document = Document { schemas: settings.into_generator(), paths: json!({}) };
    add_calls(&mut document);
    add_promises(&mut document);
    add_objects(&mut document);
    add_invocations(&mut document);
    add_searches(&mut document);
    add_deployments(&mut document);
    add_declarations(&mut document);
    add_secrets(&mut document);
    add_webhooks(&mut document);
    add_engine(&mut document);

    let mut schemas = json!(document.schemas.definitions());
    schemas.as_object_mut().unwrap().values_mut().for_each(require_written_keys);
    [&mut schemas, &mut document.paths].into_iter().for_each(set_formats_of_integers);
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Halfmoon", "version": "1", "description": ABOUT },
        "security": [{ "token": [] }, {}],
        "paths": document.paths,
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    })
}

#[test]
fn the_openapi_document_is_up_to_date() {
    let generated = format!("{:#}\n", generate());
    if std::env::var_os("HALFMOON_BLESS").is_some() {
        std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), generated).unwrap();
        return;
    }
    assert!(
        generated == crate::OPENAPI,
        "openapi.json is out of date; `HALFMOON_BLESS=1 cargo test -p halfmoon-api` writes it"
    );
}

/// The page for users has a table of errors. Each row begins with a status and its codes.
#[test]
fn the_page_and_the_document_name_each_error_code_with_its_status() {
    let page = include_str!("../../../../docs/operating/http.md");
    let paths = generate()["paths"].to_string();
    for (word, _) in ErrorCode::KNOWN {
        let (code, quoted) = (ErrorCode::from(*word), format!("`{word}`"));
        let is_row = |line: &str| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            cells.len() > 2 && cells[1] == code.status().to_string() && cells[2].contains(&quoted)
        };
        assert!(page.lines().any(is_row), "{word} is in no row with {}", code.status());
        // No request of the document has a wrong method.
        assert!(paths.contains(&quoted) || code == ErrorCode::WrongMethod, "{word}");
    }
}
