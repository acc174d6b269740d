//! Change feeds, with `functions/fed.rs`.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::{Command, Stdio};

use halfmoon_api::feeds::{Change, ChangesQuery, Event, EventKind, NewValue};
use halfmoon_api::objects::{Batch, Object};
use halfmoon_api::{Client, Credentials, Error, ErrorCode, Feed, Request, Token};
use halfmoon_meta::{FileStore, nodes};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};
use serde_json::json;

use crate::backup::{backup, restore};
use crate::browser::Browser;
use crate::members::{lose_disk, node};
use crate::native::has_programs;
use crate::sleepers::{json, run};
use crate::support::{
    Dev, Scratch, TIMEOUT, block_on, example, get, halfmoon, process, skip, text,
};
use crate::waiting::until;

#[path = "../../engine/api/src/tests/misbehaving/nginx.rs"]
#[expect(dead_code, reason = "the file is shared with other tests")]
mod nginx;

/// What `nginx` needs.
const GIVE_UP_AFTER: std::time::Duration = TIMEOUT;
const NGINX_LISTENS: &str = "";

fn deploy(dev: &Dev, keep_s: &str) {
    run(dev, &["deploy", &example("fed"), "--env", &format!("KEEP_S={keep_s}")]);
}

fn client(dev: &Dev) -> Client {
    Client::of_servers(dev.engines.iter().rev().map(|engine| (*engine).into()))
}

fn after(cursor: &str) -> ChangesQuery {
    ChangesQuery { after: Some(cursor.to_owned()), ..ChangesQuery::default() }
}

async fn now(dev: &Dev) -> String {
    client(dev).changes("items", ChangesQuery::default()).next().await.unwrap().cursor
}

/// The next event that is no heartbeat.
async fn next(feed: &mut Feed<'_>) -> Result<Event, Error> {
    loop {
        let event = tokio::time::timeout(TIMEOUT, feed.next()).await.unwrap()?;
        if event.kind != EventKind::Heartbeat {
            return Ok(event);
        }
    }
}

async fn read(dev: &Dev, query: ChangesQuery, count: usize) -> Vec<Event> {
    let (client, mut events) = (client(dev), Vec::new());
    let mut feed = client.changes("items", query);
    while events.len() < count {
        events.push(next(&mut feed).await.unwrap());
    }
    events
}

/// Takes each page from a connection of its own.
async fn keys_of_snapshot(dev: &Dev, prefix: &[u8]) -> Vec<Vec<u8>> {
    let mut query = ChangesQuery { snapshot: Some(true), ..ChangesQuery::default() }.prefix(prefix);
    let mut keys = Vec::new();
    loop {
        let page = read(dev, query.clone(), 1).await.remove(0);
        keys.extend(page.changes.into_iter().map(|it| it.key));
        if page.complete {
            return keys;
        }
        query.after = Some(page.cursor);
    }
}

async fn refusal(dev: &Dev, table: &str, query: ChangesQuery) -> Option<ErrorCode> {
    client(dev).changes(table, query).next().await.err()?.code().cloned()
}

async fn until_trimmed(dev: &Dev, position: u64) {
    until("a trimmed log", async || json(dev, &["status"])["safe_point"].as_u64() > Some(position))
        .await;
}

fn fill(count: u32, len: usize, letter: u8) -> Vec<Change> {
    let value = if len > 32 << 10 { NewValue::Long } else { NewValue::Bytes(vec![letter; len]) };
    (0..count)
        .map(|key| Change { key: format!("k{key:05}").into(), value: value.clone() })
        .collect()
}

#[test]
fn a_reader_gets_the_same_commits_live_from_new_disks_and_in_a_snapshot_but_none_after_a_restore() {
    let scratch = Scratch::new();
    let (data, archive) = (scratch.path("data"), scratch.path("backup"));
    let dev = Dev::start_with(&data, &["--spares", "1"]);
    deploy(&dev, "3600");
    let fills = [(1, 1, b'a'), (25, 32 << 10, b'b'), (2, 40_000, b'c'), (10_000, 20, b'd')];

    let (first, live) = block_on(async {
        let (client, first) = (client(&dev), now(&dev).await);
        let (mut feed, mut live) = (client.changes("items", after(&first)), Vec::new());
        for (count, len, letter) in fills {
            dev.result("fill", &json!([count, len, char::from(letter)]), None).await;
            live.push(next(&mut feed).await.unwrap());
            assert!(live[live.len() - 1].changes == fill(count, len, letter), "{count} of {len}");
        }
        let too_long = dev.invoke("fill", &json!([26, 32 << 10, 'x']), None).await.unwrap();
        assert!(
            text(&too_long.body).contains("In a table with a feed"),
            "{}",
            text(&too_long.body)
        );

        // No value of a write from outside is left out, either.
        let object = |it: &Change| Object { key: it.key.clone(), value: Some(vec![b'e'; 20_000]) };
        let objects = fill(40, 0, 0).iter().map(object).collect();
        client.send(&Request::write("items", &Batch { objects })).await.unwrap();
        run(&dev, &["table", "delete", "items", "k00001"]);
        while live[live.len() - 1].changes[0].value != NewValue::Deleted {
            live.push(next(&mut feed).await.unwrap());
        }
        let written = live[fills.len()..live.len() - 1].iter().flat_map(|it| it.changes.clone());
        assert!(Vec::from_iter(written) == fill(40, 20_000, b'e'));
        run(&dev, &["table", "put", "plain", "k", "1"]);
        until_trimmed(&dev, live[live.len() - 2].position).await;
        (first, live)
    });

    // Two of three disks are new, and the third one is lost.
    for (old, new) in [("1", "4"), ("2", "5")] {
        lose_disk(&data, old.parse().unwrap());
        block_on(until("a replaced node", async || {
            node(&data, &["replace", old, new]).0 == Some(0)
        }));
    }
    backup(&archive, &data);
    lose_disk(&data, 3);
    block_on(async {
        assert!(read(&dev, after(&first), live.len()).await == live);
        let of_key = read(&dev, after(&live[1].cursor).key(b"k00001"), 4).await;
        let values = [
            NewValue::Long,
            NewValue::Bytes(vec![b'd'; 20]),
            NewValue::Bytes(vec![b'e'; 20_000]),
            NewValue::Deleted,
        ];
        assert!(of_key.iter().flat_map(|it| &it.changes).map(|it| &it.value).eq(&values));
        let keys = keys_of_snapshot(&dev, b"k0").await;
        assert!(keys.len() == 9999 && keys.is_sorted_by(|one, next| one < next));
    });
    drop(dev);

    assert!(restore(&archive, &scratch.path("restored"), &[]).status.success());
    let dev = Dev::start(&scratch.path("restored"));
    assert_eq!(block_on(refusal(&dev, "items", after(&first))), Some(ErrorCode::CursorGone));
    let cursor = block_on(now(&dev));
    run(&dev, &["table", "put", "items", "new\n", "1"]);
    let printed = run(&dev, &["table", "changes", "items", "--after", &cursor, "--limit", "1"]);
    assert!(
        printed.starts_with("commit ") && printed.ends_with("\n  put new\\n\t1\n"),
        "{printed}"
    );
    assert!(dev.stop());
    let verified = halfmoon(&["verify", "--data-dir", scratch.path("restored").to_str().unwrap()]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));
}

#[test]
fn expired_commits_and_a_dropped_table_give_errors_and_free_their_room() {
    let scratch = Scratch::new();
    let (data, archive) = (scratch.path("data"), scratch.path("backup"));
    let dev = Dev::start(&data);
    deploy(&dev, "3600");
    let backup_bytes = || {
        std::fs::remove_dir_all(&archive).ok();
        backup(&archive, &data);
        let du = Command::new("du").arg("-sb").arg(&archive).output().unwrap();
        text(&du.stdout).split('\t').next().unwrap().parse::<u64>().unwrap()
    };

    block_on(async {
        let all = ChangesQuery::default;
        assert_eq!(refusal(&dev, "plain", all()).await, Some(ErrorCode::TableRefused));
        assert_eq!(refusal(&dev, "none", all()).await, Some(ErrorCode::UnknownTable));
        for wrong in ["after=", "after=7", "key=a&prefix=a", "cursor=1"] {
            let reply = get(dev.engines[0], &format!("/v1/tables/items/changes?{wrong}")).await;
            assert_eq!(reply.status, 400, "{wrong}");
        }

        let first = now(&dev).await;
        for _ in 0..10 {
            dev.result("fill", &json!([25, 32_000, 'a']), None).await;
        }
        let last = read(&dev, after(&first), 10).await.remove(9);
        run(&dev, &["table", "put", "plain", "k", "1"]);
        until_trimmed(&dev, last.position).await;
        let program = std::fs::metadata(example("fed")).unwrap().len();
        assert!(backup_bytes() - program > 10 * 25 * 32_000);
        // The deployment stores the program once more.
        deploy(&dev, "1");
        until("room", async || backup_bytes() - 2 * program < 2 * 25 * 32_000).await;
        assert_eq!(refusal(&dev, "items", after(&first)).await, Some(ErrorCode::CursorGone));

        // This cursor is older than the feed's time, but has missed nothing.
        deploy(&dev, "3600");
        let client = client(&dev);
        let mut feed = client.changes("items", after(&last.cursor));
        run(&dev, &["table", "put", "items", "k", "1"]);
        let put = next(&mut feed).await.unwrap();
        deploy(&dev, "none");
        run(&dev, &["table", "drop", "items", "--yes"]);
        let mut ended = next(&mut feed).await;
        while let Ok(deletions) = ended {
            assert!(deletions.changes.iter().all(|it| it.value == NewValue::Deleted));
            ended = next(&mut feed).await;
        }
        assert_eq!(ended.unwrap_err().code(), Some(&ErrorCode::CursorGone));
        deploy(&dev, "3600");
        assert_eq!(refusal(&dev, "items", after(&put.cursor)).await, Some(ErrorCode::CursorGone));
    });
}

#[test]
fn a_reader_that_reads_nothing_holds_neither_the_log_nor_much_memory_and_then_gets_all() {
    const COMMITS: usize = 150;
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &["--engines", "1"]);
    deploy(&dev, "3600");
    let mut stream = TcpStream::connect(dev.engines[0]).unwrap();
    stream.write_all(b"GET /v1/tables/items/changes HTTP/1.0\r\n\r\n").unwrap();
    stream.read_exact(&mut [0]).unwrap();

    block_on(async {
        for _ in 0..COMMITS {
            dev.result("fill", &json!([8, 32_000, 'a']), None).await;
        }
        run(&dev, &["table", "put", "items", "last", "1"]);
        let end =
            client(&dev).changes("items", ChangesQuery::default()).next().await.unwrap().position;
        until_trimmed(&dev, end - 2).await;
        let metrics = text(&get(dev.engines[0], "/metrics").await.body);
        let memory = metrics.lines().find_map(|it| it.strip_prefix("halfmoon_call_memory_bytes "));
        assert!(memory.unwrap().parse::<u64>().unwrap() < 8 << 20, "{memory:?}");
    });

    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let events =
        lines.filter_map(|it| serde_json::from_str::<Event>(it.strip_prefix("data:")?).ok());
    let commits = events.filter(|it| it.kind == EventKind::Commit);
    let positions =
        Vec::from_iter(commits.take_while(|it| it.changes.len() == 8).map(|it| it.position));
    assert!(
        positions.len() == COMMITS && positions.is_sorted_by(|one, next| one < next),
        "{positions:?}"
    );
}

#[test]
fn a_token_reads_only_its_namespace_and_only_until_it_is_removed() {
    let scratch = Scratch::new();
    let file = scratch.path("tokens").to_str().unwrap().to_owned();
    let token = |arguments: &[&str]| {
        text(&halfmoon(&[&["token"], arguments, &["--tokens", &file]].concat()).stdout)
            .trim()
            .to_owned()
    };
    let admin = token(&["add", "admin", "--rights", "admin"]);
    let caller = token(&["add", "caller", "--rights", "invoke"]);
    let reader = token(&["add", "reader", "--rights", "read", "--namespaces", "shop"]);
    let dev = Dev::start_with(&scratch.path("data"), &["--tokens", &file]);
    for namespace in ["shop", "bank"] {
        run(&dev, &["deploy", &example("fed"), "--namespace", namespace, "--token", &admin]);
    }
    let client = |token| {
        Client::new(&dev.server(), &Credentials::new(Some(&Token::Text(token)), None).unwrap())
            .unwrap()
    };

    block_on(async {
        let (caller, reader) = (client(caller), client(reader));
        for (client, table) in [(&caller, "shop/items"), (&reader, "bank/items")] {
            let refused = client.changes(table, ChangesQuery::default()).next().await.unwrap_err();
            assert_eq!(refused.code(), Some(&ErrorCode::Forbidden));
        }
        let mut feed = reader.changes("shop/items", ChangesQuery::default());
        feed.next().await.unwrap();
        token(&["remove", "reader"]);
        assert_eq!(next(&mut feed).await.unwrap_err().code(), Some(&ErrorCode::Unauthorized));
    });
}

#[test]
fn curl_gets_each_event_at_once_also_with_http2_and_behind_nginx() {
    let Some(program) = nginx::find("feeds").filter(|_| has_programs("feeds", &["curl"])) else {
        return;
    };
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    deploy(&dev, "3600");
    let plain = serde_json::from_value(json!({"about": "no settings", "has": ""})).unwrap();
    let proxy = nginx::Nginx::start(&program, &plain, dev.engines[1]);

    for (address, version) in
        [(dev.engines[1], "--http2-prior-knowledge"), (proxy.address, "--http1.1")]
    {
        let url = format!("http://{address}/v1/tables/items/changes?key=k");
        let mut curl = Command::new("curl");
        curl.args(["-sN", "--noproxy", "*", "--max-time", "60", version, &url]);
        let mut curl = curl.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(curl.stdout.take().unwrap()).lines().map(Result::unwrap);
        assert!(lines.next().unwrap().starts_with("id: "));
        run(&dev, &["table", "put", "items", "k", "1.50"]);
        assert!(
            lines.any(|line| line.ends_with(r#""changes":[{"key":"k","value":1.50}]}"#)),
            "{version}"
        );
        curl.kill().unwrap();
        curl.wait().unwrap();
    }
}

#[test]
fn a_browser_goes_on_by_itself_after_its_engine_has_died() {
    let scratch = Scratch::new();
    let Some(browser) = Browser::start(&scratch.path("profile")) else {
        return skip("feeds in a browser", "no chromedriver here; install chromium-driver");
    };
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    deploy(&dev, "3600");
    let survivor = dev.engines[1].to_string();
    let put = |value| {
        let put = halfmoon(&["table", "put", "items", "k", value, "--server", &survivor]);
        assert!(put.status.success());
    };
    put("1");

    let store = FileStore::open(data.join("meta")).unwrap();
    let engine = move || nodes::find(&store, Role::Engine, NodeId(21)).unwrap().unwrap();
    let pid = engine().pid;
    browser.open(&format!("http://{}/healthz", relay(move || engine().gateway.unwrap())));
    let script =
        "new EventSource('/v1/tables/items/changes?key=k&snapshot=true').onmessage = ({ data }) =>
        JSON.parse(data).changes.forEach(({ value }) => document.body.append(`<${value}>`));";
    browser.evaluate(script, &json!([]));
    browser.until_shown("body", "<1>");
    put("2");
    browser.until_shown("body", "<1><2>");

    kill_process(process(pid), Signal::KILL).unwrap();
    put("3");
    put("4");
    browser.until_shown("body", "<1><2><3><4>");
}

/// One address for an engine, which comes back with another port.
fn relay(engine: impl Fn() -> SocketAddr + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(engine()) else { continue };
            let back = (server.try_clone().unwrap(), client.try_clone().unwrap());
            for (mut from, mut to) in [(client, server), back] {
                std::thread::spawn(move || {
                    std::io::copy(&mut from, &mut to).ok();
                    to.shutdown(Shutdown::Both).ok();
                });
            }
        }
    });
    address
}
