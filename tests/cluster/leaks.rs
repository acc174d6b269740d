//! What errors quote stays inside: secrets for everybody, and data for those who may not read it.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use bytes::Bytes;
use halfmoon_cluster::http::{Call, Client};
use halfmoon_meta::{FileStore, nodes};
use halfmoon_wire::Role;
use hyper::Method;
use serde_json::Value;

use crate::backup::backup;
use crate::secrets::files_with;
use crate::support::{
    Dev, HALFMOON, Scratch, Shared, TIMEOUT, block_on, example, get, halfmoon, post, skip, text,
};
use crate::waiting::until;

const SECRET: &str = "4f9Qx7Lw \"ö/2Zr8Hc3V";
/// What each escaped form of the secret has, and each that is cut.
const OF_SECRET: [&str; 2] = ["4f9Qx7Lw", "2Zr8Hc3V"];
/// What the errors of `functions/discreet.rs` quote of their namespace's data.
const DATA: &str = "iban-XX00123";

/// The ways in which `slip` fails, and whether the error is the function's own.
const WAYS: [(&str, bool); 11] = [
    ("error", true),
    ("long error", true),
    ("expected", true),
    ("callee", true),
    ("undo", true),
    ("panic", false),
    ("cut panic", false),
    ("retry", false),
    ("side effect", false),
    ("given up", false),
    ("abort", false),
];

/// A cluster with tokens, and `discreet` in the namespaces `shop` and `bank`.
struct Cluster {
    dev: Dev,
    /// The tokens: of an administrator of all namespaces, of one of `shop`, and of a caller there.
    root: String,
    shop: String,
    caller: String,
}

impl Cluster {
    fn start(scratch: &Scratch, command: Command) -> Self {
        let tokens = scratch.path("tokens");
        let add = |name: &str, options: &str| {
            let add = ["token", "add", name, "--tokens", tokens.to_str().unwrap()];
            let added = halfmoon(&Vec::from_iter(add.into_iter().chain(options.split(' '))));
            text(&added.stdout).trim().to_owned()
        };
        let (root, shop, caller) = (
            add("root", "--rights admin"),
            add("shop", "--rights admin --namespaces shop"),
            add("caller", "--rights invoke,cancel --namespaces shop"),
        );

        let options =
            ["--segment-mib", "1", "--log", "debug", "--tokens", tokens.to_str().unwrap()];
        let dev = Dev::start_by(command, &scratch.path("data"), &options);
        let cluster = Self { dev, root, shop, caller };
        for namespace in ["shop", "bank"] {
            let (program, server) = (example("discreet"), cluster.dev.server());
            let deploy = ["deploy", &program, "--namespace", namespace, "--server", &server];
            let deployed = halfmoon(&[&deploy[..], &["--token", &cluster.root]].concat());
            assert!(deployed.status.success(), "{}", text(&deployed.stderr));
            let set = format!("POST /v1/secrets/{namespace}.pay");
            assert!(block_on(cluster.send(&cluster.root, &set, SECRET)).contains("cursor"));
        }
        cluster
    }

    /// The body of the answer to a request such as `GET /v1/status`. Calls go to the first engine, and
    /// questions to the second.
    async fn send(&self, token: &str, request: &str, body: &str) -> String {
        let ((method, path), bearer) =
            (request.split_once(' ').unwrap(), format!("Bearer {token}"));
        let (method, body) = (method.parse().unwrap(), Bytes::from(body.to_owned()));
        let engine = self.dev.engines[usize::from(method == Method::GET)];
        let headers = &[("authorization", &*bearer)];
        let call = Call { method, path, headers, body, timeout: TIMEOUT };
        text(&Client::new(engine).send(call).await.unwrap().body)
    }

    /// Calls `shop.slip` or `shop.call` twice: once waiting, and once not. Returns the first answer, and the
    /// id of the second call once that has ended or is parked.
    async fn call(&self, function: &str, input: &str) -> (String, String) {
        let request = |verb| format!("POST /v1/functions/shop.{function}/{verb}");
        let answer = self.send(&self.caller, &request("invoke"), input).await;
        let started = self.send(&self.caller, &request("start"), input).await;
        let id =
            serde_json::from_str::<Value>(&started).unwrap()["id"].as_str().unwrap().to_owned();
        until(input, async || {
            let shown = self.show(&self.root, &id).await;
            ["finished", "parked"]
                .iter()
                .any(|state| shown.contains(&format!(r#""state":"{state}""#)))
        })
        .await;
        (answer, id)
    }

    async fn show(&self, token: &str, id: &str) -> String {
        self.send(token, &format!("GET /v1/invocations/{id}"), "").await
    }

    /// All that a token can learn of a call.
    async fn inspect(&self, token: &str, id: &str) -> [String; 4] {
        [
            self.show(token, id).await,
            self.send(token, &format!("GET /v1/invocations/{id}/history"), "").await,
            self.send(token, &format!("GET /v1/invocations?id={id}"), "").await,
            self.send(token, &format!("GET /v1/logs?invocation={id}"), "").await,
        ]
    }
}

/// Starts a collector of traces. Returns its address, and what it has got.
fn collect_traces() -> (SocketAddr, Shared<String>) {
    let (listener, traces) =
        (TcpListener::bind("127.0.0.1:0").unwrap(), Shared::<String>::default());
    let (address, kept) = (listener.local_addr().unwrap(), traces.clone());
    let take = move |stream: TcpStream| {
        let (mut reader, mut len) = (BufReader::new(&stream), 0);
        for line in (&mut reader).lines().map_while(Result::ok).take_while(|it| !it.is_empty()) {
            if let Some(number) = line.to_lowercase().strip_prefix("content-length: ") {
                len = number.parse().unwrap();
            }
        }
        reader.take(len).read_to_string(&mut kept.lock().unwrap())?;
        (&stream).write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\nconnection: close\r\n\r\n{}")
    };
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| drop(take(stream))));
    (address, traces)
}

#[test]
fn a_secret_in_any_error_is_in_no_answer_log_trace_or_backup() {
    let (scratch, (collector, traces)) = (Scratch::new(), collect_traces());
    let mut command = Command::new(*HALFMOON);
    command.env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{collector}"));
    let cluster = Cluster::start(&scratch, command);

    let mut answers = Vec::new();
    block_on(async {
        for (way, is_own) in WAYS {
            let (answer, id) = cluster.call("slip", way).await;
            let shown = cluster.show(&cluster.caller, &id).await;
            for told in [&answer, &shown] {
                assert_eq!(told.contains(DATA), is_own, "{way}: {told:.300}");
                assert_eq!(told.contains("[secret]"), is_own, "{way}: {told:.300}");
            }
            let inspected = cluster.inspect(&cluster.shop, &id).await;
            let has_mask = |answer: &String| answer.contains(DATA) && answer.contains("[secret]");
            assert!(has_mask(&inspected[0]) || way == "abort", "{way}: {:.300}", inspected[0]);
            assert!(has_mask(&inspected[3]), "{way}: {}", inspected[3]);
            answers.extend([answer, shown].into_iter().chain(inspected));
        }
        for request in ["GET /v1/status", "GET /v1/invocations?state=failed,parked", "GET /v1/logs"]
        {
            answers.push(cluster.send(&cluster.root, request, "").await);
        }
        until("the last trace", async || traces.lock().unwrap().contains("signal")).await;
    });
    backup(&scratch.path("backups"), &scratch.path("data"));

    let log = cluster.dev.log();
    for (place, found) in
        [("answers", &answers.concat()), ("log", &log), ("traces", &traces.lock().unwrap())]
    {
        assert!(found.contains("[secret]"), "{place}");
        let leak = OF_SECRET.iter().find_map(|part| found.find(part));
        assert_eq!(leak.map(|at| format!("{:.200}", &found[at..])), None, "{place}");
    }
    assert!(!files_with(&scratch.path("backups"), &["[secret]"]).is_empty());
    assert!(files_with(&scratch.path(""), &OF_SECRET).is_empty());

    // A line end in a user's text begins no line of the log.
    let forged = Vec::from_iter(log.lines().filter(|line| line.contains("ERROR made up")));
    assert!(
        !forged.is_empty() && forged.iter().all(|line| line.contains("shop.slip")),
        "{forged:?}"
    );
}

#[test]
fn the_failures_and_steps_of_a_callee_need_a_token_of_its_namespace() {
    let scratch = Scratch::new();
    let cluster = Cluster::start(&scratch, Command::new(*HALFMOON));
    block_on(async {
        for way in ["panic", "side effect"] {
            let (answer, id) = cluster.call("call", &format!("bank.slip {way}")).await;
            assert!(answer.contains("needs the right `deploy`"), "{answer}");
            for seen in cluster.inspect(&cluster.root, &id).await {
                assert!(seen.contains(DATA) && seen.contains("bank"), "{way}: {seen}");
            }
            for seen in cluster.inspect(&cluster.shop, &id).await {
                assert!(!seen.contains(DATA) && !seen.contains("forbidden"), "{way}: {seen}");
            }
        }

        // A retry names the effects that it would repeat.
        let (_, id) = cluster.call("call", "bank.slip silent error").await;
        let retry = format!("POST /v1/invocations/{id}/retry");
        let [of_shop, of_root] =
            [&cluster.shop, &cluster.root].map(|it| cluster.send(it, &retry, ""));
        let (of_shop, of_root) = (of_shop.await, of_root.await);
        assert!(of_shop.contains("had_effects") && !of_shop.contains(DATA), "{of_shop}");
        assert!(of_root.contains(DATA), "{of_root}");
    });
}

/// Connects as the user `nobody`. On Linux, each thread has a user of its own.
fn connect_as_other_user(address: SocketAddr) -> TcpStream {
    let connect = move || {
        rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(65534)).unwrap();
        TcpStream::connect(address).unwrap()
    };
    std::thread::spawn(connect).join().unwrap()
}

#[test]
fn dev_serves_other_users_only_with_tokens() {
    if !rustix::process::geteuid().is_root() {
        return skip("dev_serves_other_users_only_with_tokens", "it needs root");
    }
    let scratch = Scratch::new();
    let (data, tokens) = (scratch.path("data"), scratch.path("tokens"));
    std::fs::write(&tokens, "").unwrap();

    for (options, status, clients) in [
        (&[][..], "403", Some("serves only its own user and root; lanes are not encrypted")),
        (&["--in-process"], "403", Some("serves only its own user and root")),
        (&["--tokens", tokens.to_str().unwrap()], "200", None),
    ] {
        let dev =
            Dev::start_with(&data, &[options, &["--segment-mib", "1", "--log", "debug"]].concat());
        let (mut stream, mut answer) = (connect_as_other_user(dev.engines[0]), String::new());
        stream.write_all(b"GET /readyz HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").unwrap();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with(&format!("HTTP/1.1 {status}")), "{answer}");
        assert_eq!(block_on(get(dev.engines[0], "/readyz")).status, 200);
        let shown = text(&halfmoon(&["status", "--server", &dev.server()]).stdout);
        assert!(clients.is_none_or(|clients| shown.contains(clients)), "{shown}");

        // No token opens the lanes.
        let refusals = || dev.log().matches("it is another user").count();
        let (store, before) = (FileStore::open(data.join("meta")).unwrap(), refusals());
        let storage =
            nodes::list(&store).unwrap().into_iter().find(|it| it.role() == Role::Storage);
        let _lane = connect_as_other_user(storage.unwrap().address);
        dev.until_log("the refusal of a lane", |_| refusals() > before);
        assert!(dev.stop());
    }
}

#[test]
fn a_long_number_keeps_its_digits_however_it_is_asked_for() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--segment-mib", "1"]);
    dev.deploy(&example("discreet"));
    let json = r#"{"z":123456789012345678901,"a":0.12345678901234567891}"#;

    let call = post(dev.engines[0], "/v1/functions/echo/invoke", &[("idempotency-key", "k")], json);
    let id = block_on(call).unwrap().header("halfmoon-instance").unwrap().to_owned();
    for path in [format!("/v1/invocations/{id}"), "/v1/functions/echo/invocation?key=k".to_owned()]
    {
        let shown = text(&block_on(get(dev.engines[1], &path)).body);
        assert!(shown.contains(&format!(r#""result":{json},"#)), "{shown}");
    }

    let run = |arguments: &[&str]| {
        text(&halfmoon(&[arguments, &["--server", &dev.server()]].concat()).stdout)
    };
    let shown = run(&["invocations", "show", &id]);
    assert!(
        ["result", "input"].iter().all(|it| shown.contains(&format!("{it}: {json}"))),
        "{shown}"
    );
    for arguments in [["invocations", "show", &id, "--json"], ["invoke", "echo", json, "--json"]] {
        let shown = run(&arguments);
        assert!(shown.contains(&format!(r#""result":{json}"#)), "{shown}");
    }
}
