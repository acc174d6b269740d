//! Requests with and without tokens.

use std::path::PathBuf;

use halfmoon_api::functions::{Function, Functions, KeptVersion, Schedule, Schedules, Versions};
use halfmoon_api::queues::{Queue, Queues};
use halfmoon_api::tables::{Table, Tables};
use halfmoon_meta::{FileStore, MetaStore};
use halfmoon_roots::command::{ListedRoot, Listing, Retry, Trouble};
use halfmoon_wire::NodeId;

use super::super::access::RequiredRight;
use super::super::routes::{ROUTES, Route};
use super::super::tokens::{self, Grant, Right};
use super::*;

struct TokenFile {
    file: PathBuf,
    _directory: tempfile::TempDir,
}

impl TokenFile {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("tokens");
        std::fs::write(&file, "").unwrap();
        Self { file, _directory: directory }
    }

    /// Adds a token. Returns the header with which requests send it.
    fn add(&self, name: &str, right: Right, namespace: Option<&str>) -> String {
        let namespaces = namespace.map(|namespace| vec![namespace.to_owned()]);
        let (grant, token) = Grant::new(name, vec![right], namespaces, Vec::new()).unwrap();
        tokens::add(&self.file, &grant).unwrap();
        format!("Authorization: bearer  {token}\r\n")
    }

    fn setup(&self) -> Setup {
        let tokens = Some(Arc::new(Tokens::open(&self.file).unwrap()));
        Setup { tokens, ..Setup::default() }
    }
}

/// The path of a request about the namespace `shop`.
fn path(route: &Route) -> String {
    let path = route.path.replace("{name}", "shop.f").replace("{id}", "7").replace("{key}", "6b");
    if ["/v1/deploy", "/v1/deploy/start", "/v1/rollback"].contains(&&*path) {
        format!("{path}?namespace=shop")
    } else if ["/v1/invocations/resume", "/v1/invocations/cancel"].contains(&&*path) {
        format!("{path}?function=shop.f")
    } else {
        path
    }
}

fn send(fixture: &Fixture, route: &Route, headers: &str) -> Answer {
    fixture.send(route.method.as_str(), &path(route), headers, "")
}

/// Answers like an engine without public webhooks, which gets no other command.
fn find_no_webhook(command: Command) {
    let Command::FindWebhook(_, false, reply) = command else { panic!("{command:?}") };
    reply.send(halfmoon_roots::webhooks::Found::Nothing).unwrap();
}

/// The right of a request, as the docs name it.
fn name_of_right(route: &Route) -> String {
    let without_right = if route.required_right == RequiredRight::Any { "any" } else { "none" };
    let after =
        if matches!(route.required_right, RequiredRight::ReadOr(_)) { " or read" } else { "" };
    right(route).map_or(without_right, Right::name).to_owned() + after
}

const fn right(route: &Route) -> Option<Right> {
    match route.required_right {
        RequiredRight::Nothing | RequiredRight::Any => None,
        RequiredRight::UnlessPublic => Some(Right::Invoke),
        RequiredRight::InNamespace(right)
        | RequiredRight::ReadOr(right)
        | RequiredRight::Everywhere(right) => Some(right),
    }
}

#[test]
fn only_health_checks_and_the_description_of_the_api_need_no_valid_token() {
    let token_file = TokenFile::new();
    let removed = token_file.add("removed", Right::Admin, None);
    let fixture = Fixture::start(token_file.setup(), find_no_webhook);
    tokens::remove(&token_file.file, "removed").unwrap();

    let twice = format!("{removed}authorization: Bearer x\r\n");
    let basic = "authorization: Basic aTpq\r\n";
    for route in &ROUTES {
        for headers in ["", &removed, &twice, basic, "authorization: Bearer\r\n"] {
            let answer = send(&fixture, route, headers);
            if name_of_right(route) == "none" {
                assert_eq!(answer.status, 200, "{}", route.path);
                continue;
            }
            assert_eq!((answer.status, answer.code().as_str()), (401, "unauthorized"));
            assert!(answer.head.contains("www-authenticate: bearer"), "{}", answer.head);
            assert!(!answer.body.contains("hm_"), "{}", answer.body);
        }
    }

    let open: Vec<&str> = ROUTES
        .iter()
        .filter(|route| name_of_right(route) == "none")
        .map(|route| route.path)
        .collect();
    assert_eq!(open, ["/v1/openapi.json", "/healthz", "/readyz"]);
}

#[test]
fn a_token_without_the_required_right_is_refused() {
    let token_file = TokenFile::new();
    let tokens = Right::ALL.map(|right| (right, token_file.add(right.name(), right, None)));
    let fixture = Fixture::start(token_file.setup(), find_no_webhook);
    for route in &ROUTES {
        let Some(required) = right(route) else { continue };
        for (right, headers) in &tokens {
            let is_for_readers =
                required == Right::Metrics || name_of_right(route).ends_with("read");
            if *right == required
                || *right == Right::Admin
                || *right == Right::Read && is_for_readers
            {
                continue;
            }
            let answer = send(&fixture, route, headers);
            assert_eq!((answer.status, answer.code().as_str()), (403, "forbidden"));
            // Each token has the name of its right.
            for name in [right.name(), required.name()] {
                assert!(answer.body.contains(name), "{name} in {}", answer.body);
            }
        }
    }
}

#[test]
fn a_token_learns_what_it_allows() {
    let token_file = TokenFile::new();
    let front = token_file.add("front", Right::Cancel, None);
    let root = token_file.add("root", Right::Admin, Some("shop"));
    let access = |fixture: &Fixture, headers| fixture.send("GET", "/v1/access", headers, "").json();

    let fixture = Fixture::start(token_file.setup(), drop);
    assert_eq!(access(&fixture, &front), json!({"name": "front", "rights": ["cancel"]}));
    let rights = ["read", "invoke", "resolve", "cancel", "deploy", "publish", "admin"];
    let of_root = json!({"name": "root", "namespaces": ["shop"], "rights": rights});
    assert_eq!(access(&fixture, &root), of_root);
    assert_eq!(access(&Fixture::new(drop), ""), json!({"rights": Right::ALL.map(Right::name)}));
}

fn function(name: &str) -> Function {
    Function { name: name.to_owned(), ..Function::default() }
}

fn table(name: &str) -> Table {
    Table { name: name.to_owned(), ..Table::default() }
}

/// Answers like an engine with an invocation of the namespace `shop`.
fn answer_for_shop(command: Command) {
    if let Command::Status(InstanceId(7), reply) = command {
        let (ended, cursor) = (Ended::Returned(b"1".to_vec().into()), SeqNum(1));
        reply.send(RootStatus::Ended { ended, cursor }).unwrap();
    } else if let Command::Function(InstanceId(7), reply) = command {
        reply.send(Some("shop.f".into())).unwrap();
    } else if let Command::List(filter, reply) = command {
        assert_eq!(filter.namespaces.as_deref(), Some(&["billing".to_owned()][..]));
        reply.send(Listing::default()).unwrap();
    } else if let Command::ListFunctions(reply) = command {
        let functions = ["shop.f", "f", "billing.f"].map(function).into();
        reply.send(Functions { functions, ..Functions::default() }).unwrap();
    } else if let Command::ListSchedules(reply) = command {
        let schedule = Schedule { function: "shop.f".to_owned(), ..Schedule::default() };
        reply.send(Ok(Schedules { schedules: vec![schedule] })).unwrap();
    } else if let Command::ListQueues(_, reply) = command {
        let queue = Queue { name: "shop.q".to_owned(), ..Queue::default() };
        reply.send(Ok(Queues { queues: vec![queue] })).unwrap();
    } else if let Command::ListVersions(reply) = command {
        let kept = KeptVersion { namespace: "shop".to_owned(), ..KeptVersion::default() };
        reply.send(Versions { versions: vec![kept] }).unwrap();
    } else if let Command::ListTables(reply) = command {
        reply.send(Tables { tables: ["shop/t", "billing/t"].map(table).into() }).unwrap();
    } else {
        find_no_webhook(command);
    }
}

#[test]
fn the_right_to_read_allows_no_request_that_changes_something() {
    for route in ROUTES.iter().filter(|route| name_of_right(route).ends_with("read")) {
        assert_eq!(route.method, "GET", "{}", route.path);
    }
}

#[test]
fn a_token_of_another_namespace_is_refused_and_sees_nothing() {
    [Right::Admin, Right::Read].into_iter().for_each(sees_only_its_namespace);
}

fn sees_only_its_namespace(right: Right) {
    let token_file = TokenFile::new();
    let headers = token_file.add("root", right, Some("billing"));
    let fixture = Fixture::start(token_file.setup(), answer_for_shop);
    for route in &ROUTES {
        let answer = send(&fixture, route, &headers);
        match route.required_right {
            RequiredRight::Nothing | RequiredRight::Any => assert_eq!(answer.status, 200),
            RequiredRight::Everywhere(_) => assert_eq!(answer.status, 403, "{}", route.path),
            RequiredRight::InNamespace(_) | RequiredRight::ReadOr(_) if answer.status == 200 => {
                assert!(!answer.body.contains("shop"), "{}: {}", route.path, answer.body);
            }
            RequiredRight::InNamespace(_)
            | RequiredRight::ReadOr(_)
            | RequiredRight::UnlessPublic => {
                let code = answer.code();
                let is_refused = matches!(code.as_str(), "forbidden" | "unknown_invocation");
                assert!(is_refused, "{}: {}", route.path, answer.body);
            }
        }
    }

    let functions = fixture.send("GET", "/v1/functions", &headers, "").json();
    assert_eq!(functions["functions"], json!([function("billing.f")]));

    let tables = fixture.send("GET", "/v1/tables", &headers, "").json();
    assert_eq!(tables["tables"], json!([table("billing/t")]));
}

#[test]
fn a_request_about_an_invocation_of_unknown_namespace_or_of_another_one_changes_nothing() {
    let token_file = TokenFile::new();
    let headers = token_file.add("root", Right::Admin, Some("billing"));
    let elsewhere = RootStatus::Elsewhere { engine: NodeId(21), function: Some("shop.f".into()) };
    let starting = RootStatus::Unavailable("it starts".into());
    for (status, expected) in [(RootStatus::Unknown, 404), (starting, 503), (elsewhere, 404)] {
        // A further command would reach the invocation, if that has begun meanwhile.
        let (sender, further) = mpsc::channel();
        let fixture = Fixture::start(token_file.setup(), move |command| {
            if let Command::Status(_, reply) = command {
                reply.send(status.clone()).unwrap();
            } else {
                sender.send(format!("{command:?}")).unwrap();
            }
        });
        for route in ROUTES.iter().filter(|route| route.path.contains("{id}")) {
            let answer = send(&fixture, route, &headers);
            assert_eq!(further.try_recv().ok(), None, "{}", route.path);
            assert_eq!(answer.status, expected, "{}: {}", route.path, answer.body);
        }
    }
}

#[test]
fn a_token_to_invoke_calls_the_functions_of_its_namespace_and_reads_their_results() {
    let token_file = TokenFile::new();
    let shop = token_file.add("shop", Right::Invoke, Some("shop"));
    let fixture = Fixture::start(token_file.setup(), |command| {
        if let Command::Invoke(invoke, reply) = command {
            reply.send(ended(Ended::Returned(invoke.input.into()))).unwrap();
        } else {
            answer_for_shop(command);
        }
    });
    assert_eq!(fixture.send("POST", "/v1/functions/shop.f/invoke", &shop, "in").body, "in");
    assert_eq!(fixture.send("POST", "/v1/functions/f/invoke", &shop, "in").code(), "forbidden");
    assert_eq!(fixture.send("GET", "/v1/invocations/7", &shop, "").json()["result"], 1);
}

#[test]
fn the_main_address_serves_only_calls_if_there_is_an_address_for_administration() {
    let setup = Setup { has_admin_address: true, ..Setup::default() };
    let fixture = Fixture::start(setup, drop);
    let admin = fixture.addresses().admin.unwrap();
    for route in &ROUTES {
        let is_call =
            matches!(&*name_of_right(route), "none" | "invoke" | "invoke or read" | "resolve");
        let answer = send(&fixture, route, "");
        let is_refused = answer.status == 404 && answer.body.contains("address for administration");
        assert_eq!(is_refused, !is_call, "{}: {}", route.path, answer.body);

        let request = request(route.method.as_str(), &path(route), "", "");
        let answer = Answer::parse(&exchange(TcpStream::connect(admin).unwrap(), &request));
        assert_ne!(answer.status, 404, "{}: {}", route.path, answer.body);
    }
}

#[test]
fn a_front_end_cancels_at_the_address_for_calls_but_nobody_does_so_with_force() {
    let token_file = TokenFile::new();
    let rights = [Right::Invoke, Right::Cancel, Right::Admin];
    let [invoke, cancel, admin] = rights.map(|right| token_file.add(right.name(), right, None));
    let fixture = Fixture::start(Setup { has_admin_address: true, ..token_file.setup() }, drop);
    let status = |token: &str, query: &str| {
        let path = format!("/v1/invocations/{}/cancel{query}", InstanceId(7));
        fixture.send("POST", &path, token, "").status
    };

    // The engine of this test answers nothing.
    assert_eq!([status(&invoke, ""), status(&cancel, "")], [403, 503]);
    assert_eq!(status(&admin, "?force=true"), 404);
}

#[test]
fn an_engine_asks_another_one_with_the_token_of_its_client() {
    let token_file = TokenFile::new();
    let root = token_file.add("root", Right::Admin, None);
    let ci = token_file.add("ci", Right::Invoke, None);
    let directory = tempfile::tempdir().unwrap();
    let meta: Arc<dyn MetaStore> = Arc::new(FileStore::open(directory.path()).unwrap());
    // Engine 21 has the invocation.
    let engine = |number: u32| {
        let peers = Peers::new(Arc::clone(&meta), 7, NodeId(number));
        let setup = Setup { peers, has_admin_address: true, ..token_file.setup() };
        let fixture = Fixture::start(setup, move |command| match (number, command) {
            (21, Command::Status(_, reply)) => {
                let (function, error) = ("f".into(), "a bug".into());
                reply.send(RootStatus::Parked { function, attempts: 3, error }).unwrap();
            }
            (_, Command::Status(_, reply)) => {
                reply.send(RootStatus::Elsewhere { engine: NodeId(21), function: None }).unwrap();
            }
            (21, Command::Cancel(_, reply)) => {
                reply.send(halfmoon_roots::command::Cancelled::Asked(None)).unwrap();
            }
            other => panic!("{other:?}"),
        });
        fixture.publish(&*meta, number);
        fixture
    };

    let (first, _second) = (engine(20), engine(21));
    for headers in [&root, &ci] {
        let shown = first.send("GET", "/v1/invocations/7", headers, "").json();
        assert_eq!(shown["status"], "parked", "{shown}");
    }

    let admin = first.addresses().admin.unwrap();
    let cancel = |headers: &str| {
        let request = request("POST", "/v1/invocations/7/cancel", headers, "");
        Answer::parse(&exchange(TcpStream::connect(admin).unwrap(), &request)).status
    };
    assert_eq!([cancel(&root), cancel(&ci), cancel("")], [202, 403, 401]);
}

/// The page for users has a table of requests. The last cell of each row is the right that the request needs.
#[test]
fn the_docs_name_the_right_for_each_request() {
    let page = include_str!("../../../../docs/operating/http.md");
    for route in &ROUTES {
        let path =
            route.path.replace("{name}", "NAME").replace("{id}", "ID").replace("{key}", "KEY");
        let request = format!("`{} {path}", route.method);
        // The path ends here, or its query begins.
        let is_row = |line: &&str| {
            let rest = line.split_once(&request).map(|(_, rest)| rest);
            rest.is_some_and(|rest| rest.starts_with(['`', '?']))
        };
        let row = page.lines().find(is_row);
        let row = row.unwrap_or_else(|| panic!("{request}` is in no row"));

        let last_cell = row.trim_end_matches([' ', '|']).rsplit('|').next().unwrap_or_default();
        let required = name_of_right(route);
        assert_eq!(last_cell.trim().replace('`', ""), required, "{row}");
    }
}

#[test]
fn the_served_openapi_document_has_exactly_the_routes_and_their_rights() {
    let fixture = Fixture::new(|command| panic!("{command:?}"));
    let document = fixture.send("GET", "/v1/openapi.json", "", "").json();
    let mut documented = Vec::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, request) in methods.as_object().unwrap() {
            let right = request["x-right"].as_str().unwrap();
            documented.push(format!("{} {path} {right}", method.to_uppercase()));
        }
    }

    let describe =
        |route: Route| format!("{} {} {}", route.method, route.path, name_of_right(&route));
    let mut routes = ROUTES.map(describe);
    routes.sort();
    documented.sort();
    assert_eq!(documented, routes, "the requests are listed in engine/api/src/tests/openapi.rs");
}

#[test]
fn without_tokens_a_page_of_another_site_reaches_only_webhooks_and_health_checks() {
    let fixture = Fixture::new(|command| {
        let Command::FindWebhook(_, _, reply) = command else { panic!("{command:?}") };
        reply.send(halfmoon_roots::webhooks::Found::Nothing).unwrap();
    });
    let foreign = "origin: https://site.example\r\n";
    for route in &ROUTES {
        let expected = match route.required_right {
            RequiredRight::Nothing => "",
            RequiredRight::UnlessPublic => "unknown_function",
            RequiredRight::Any
            | RequiredRight::InNamespace(_)
            | RequiredRight::ReadOr(_)
            | RequiredRight::Everywhere(_) => "forbidden",
        };
        assert_eq!(send(&fixture, route, foreign).code(), expected, "{}", route.path);
    }

    // No page can add a token that it does not have.
    let token_file = TokenFile::new();
    let token = token_file.add("page", Right::Metrics, None);
    let fixture = Fixture::start(token_file.setup(), find_no_webhook);
    assert_eq!(fixture.send("GET", "/metrics", &format!("{foreign}{token}"), "").status, 200);
}

#[test]
fn the_text_of_a_failed_attempt_needs_the_right_to_read_in_all_of_its_namespaces() {
    let token_file = TokenFile::new();
    let tokens = [
        token_file.add("caller", Right::Invoke, Some("shop")),
        token_file.add("shop", Right::Admin, Some("shop")),
        token_file.add("root", Right::Admin, None),
    ];

    for (text, may_read) in
        [("iban", [false, true, true]), ("[in bank] iban", [false, false, true])]
    {
        let (function, error) = (|| "shop.f".to_owned(), || text.to_owned());
        let retry = Retry {
            function: None,
            attempts: 1,
            error: error(),
            next_in_ms: None,
            ends_in_ms: None,
        };
        let trouble = Some(Trouble { in_short: "waits".to_owned(), in_full: Some(error()) });
        for (status, outcome) in [
            (RootStatus::Retrying(retry.clone()), Invoked::Retrying(retry)),
            (
                RootStatus::Parked { function: function(), attempts: 1, error: error() },
                Invoked::Parked { error: error() },
            ),
            (
                RootStatus::Running { function: None, attempts: 1, here: true, trouble },
                Invoked::GaveUp { error: error() },
            ),
            (
                RootStatus::Waiting { function: function(), what: error(), next_in_ms: None },
                Invoked::GaveUp { error: error() },
            ),
        ] {
            let fixture = Fixture::start(token_file.setup(), move |command| {
                if let Command::Status(_, reply) = command {
                    reply.send(status.clone()).unwrap();
                } else if let Command::Invoke(_, reply) = command {
                    reply.send(outcome.clone()).unwrap();
                } else if let Command::Keep(_, reply) = command {
                    reply.send(Invoked::Accepted).unwrap();
                } else {
                    answer_for_shop(command);
                }
            });
            for (method, path) in
                [("GET", "/v1/invocations/7"), ("POST", "/v1/functions/shop.f/invoke")]
            {
                let bodies =
                    tokens.each_ref().map(|token| fixture.send(method, path, token, "").body);
                assert_eq!(bodies.each_ref().map(|it| it.contains("iban")), may_read, "{bodies:?}");
            }
        }
    }
}

#[test]
fn a_reader_sees_why_a_call_was_given_up_unless_that_is_from_another_namespace() {
    let token_file = TokenFile::new();
    let reader = token_file.add("reader", Right::Read, Some("shop"));
    for (text, may_read) in [("iban", true), ("[in bank] iban", false)] {
        let fixture = Fixture::start(token_file.setup(), move |command| {
            if let Command::List(_, reply) = command {
                let (state, error) = (halfmoon_roots::command::State::Failed, Some(text.into()));
                let row = ListedRoot { state, error, given_up: true, ..ListedRoot::default() };
                reply.send(Listing { listed: vec![row], ..Listing::default() }).unwrap();
            }
        });
        let list = fixture.send("GET", "/v1/invocations?state=failed", &reader, "").body;
        assert!(list.contains("given_up") && list.contains("iban") == may_read, "{list}");
    }
}
