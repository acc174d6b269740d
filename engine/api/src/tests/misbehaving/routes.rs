//! Engines that count the effects of one call, behind gateways that strip parts of its requests.

use std::collections::BTreeSet;
use std::io::{BufReader, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::sync::{Arc, Mutex};

use serde::Deserialize;
use serde_json::json;

use super::nginx::{self, Nginx};
use super::server::{Request, plain, read_request};
use super::{GIVE_UP_AFTER, KEY, block_on, cases};
use crate::client::id_of;
use crate::{Client, Error};

/// After so many effects, a call gets a final answer. So a client that keeps sending it ends.
const EFFECTS_MAX: usize = 3;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Route {
    about: String,
    #[serde(default)]
    strips: Vec<Part>,
    first: First,
    second: Option<Vec<Part>>,
    is: String,
    /// One, if this is left out.
    effects: Option<usize>,
    says: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Part {
    Headers,
    Query,
    Answer,
    /// The gateway refuses a path with a key.
    #[serde(rename = "key paths")]
    KeyPaths,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
enum First {
    #[serde(rename = "answers")]
    Answers,
    #[serde(rename = "hangs up")]
    HangsUp,
    /// The gateway hangs up on all further requests, too.
    #[serde(rename = "dies")]
    Dies,
    #[serde(rename = "times out")]
    TimesOut,
    #[serde(rename = "is unsure")]
    IsUnsure,
    #[serde(rename = "goes on")]
    GoesOn,
    /// A proxy asks another engine, which is overloaded. The client's token then expires.
    #[serde(rename = "is relayed")]
    IsRelayed,
}

/// The ids of the calls that have had their effect.
type Effects = Arc<Mutex<BTreeSet<String>>>;

struct Gateway {
    strips: Vec<Part>,
    first: First,
    effects: Effects,
    is_dead: bool,
}

impl Gateway {
    /// The thread ends with the test's process.
    fn start(strips: &[Part], first: First, effects: &Effects) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (strips, effects) = (strips.to_vec(), Arc::clone(effects));
        let mut gateway = Self { strips, first, effects, is_dead: false };
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                let request = read_request(&mut BufReader::new(&stream));
                let answer = request.and_then(|request| gateway.answer(&request));
                stream.write_all(answer.unwrap_or_default().as_bytes()).ok();
                stream.shutdown(Shutdown::Both).ok();
            }
        });
        address
    }

    fn answer(&mut self, request: &Request) -> Option<String> {
        let passes = |part| !self.strips.contains(&part);
        let header = |name| request.headers.get(name).filter(|_| passes(Part::Headers));
        let in_query = request.path.split_once("idempotency_key=").filter(|_| passes(Part::Query));
        let in_path = request.path.split_once("/keys/").map(|(_, rest)| {
            let digits = String::from_iter(KEY.bytes().map(|byte| format!("{byte:02x}")));
            assert_eq!(rest, format!("{digits}/invoke"));
            KEY
        });
        let key = header("idempotency-key").map(String::as_str).or(in_query.map(|(_, key)| key));
        let key = in_path.or(key);

        let mut effects = self.effects.lock().unwrap();
        let id = key.map(|key| id_of(request.function(), key));
        let id = id.unwrap_or_else(|| format!("{:032x}", effects.len()));
        let error = |code| json!({ "error": { "code": code, "message": "no token" } });
        let (status, body) = if self.is_dead {
            return None;
        } else if in_path.is_some() && !passes(Part::KeyPaths) {
            return Some(plain("403 No\r\nconnection: close", ""));
        } else if self.first == First::IsRelayed && !effects.is_empty() {
            (401, error("unauthorized"))
        } else if request.function() != "f" {
            (404, error("unknown_function"))
        } else if !effects.insert(id.clone()) {
            (200, json!(4))
        } else if effects.len() >= EFFECTS_MAX {
            return Some(plain("403 No", &error("forbidden").to_string()));
        } else {
            self.is_dead = self.first == First::Dies;
            match self.first {
                First::Answers => (200, json!(4)),
                First::HangsUp | First::Dies => return None,
                First::TimesOut => return Some(plain("504 No\r\nconnection: close", "")),
                First::IsUnsure => (503, error("unknown")),
                First::GoesOn => (202, json!({ "id": id, "status": "running" })),
                First::IsRelayed => (429, error("overloaded")),
            }
        };

        let (mut head, body) = (format!("{status} X\r\nconnection: close"), body.to_string());
        if self.first == First::IsRelayed {
            head += "\r\nvia: 1.1 proxy";
        }
        if passes(Part::Answer) {
            head += &format!("\r\nhalfmoon-instance: {id}\r\nhalfmoon-cursor: 9");
            if let Some(named) = header("halfmoon-request-id") {
                let len = body.len();
                head +=
                    &format!("\r\nhalfmoon-in-reply-to: {named}; status={status}; length={len}");
            }
        }
        Some(plain(&format!("{head}\r\ncache-control: no-store"), &body))
    }
}

/// Makes the call. The error is the text of an unknown outcome.
#[expect(clippy::unwrap_in_result, reason = "only an unknown outcome is an error")]
fn call(
    servers: &[SocketAddr],
    (effects, count): (&Effects, usize),
    about: &str,
) -> Result<(), String> {
    let client = Client::of_servers(servers.iter().copied().map(Into::into));
    let call = async { tokio::time::timeout(GIVE_UP_AFTER, client.call("f", KEY, "2")).await };
    let result = block_on(call).unwrap_or_else(|_| panic!("{about}: no end"));
    assert_eq!(effects.lock().unwrap().len(), count, "{about}: {result:?}");
    if let Err(Error::Unknown { why, .. }) = result {
        return Err(why);
    }
    assert_eq!(result.unwrap(), "4", "{about}");
    Ok(())
}

fn run_on(Route { about, strips, first, second, is, effects: count, says }: &Route) {
    let effects = Effects::default();
    let gateways = [strips].into_iter().chain(second);
    let servers = Vec::from_iter(gateways.map(|strips| Gateway::start(strips, *first, &effects)));
    let result = call(&servers, (&effects, count.unwrap_or(1)), about);
    assert_eq!(result.is_ok(), is == "success", "{about}: {result:?}");
    let why = result.err().unwrap_or_default();
    assert!(says.as_ref().is_none_or(|says| why.contains(says)), "{about}: {why}");
}

pub(super) fn run(about: &str) {
    cases().routes.iter().filter(|route| route.about == about).for_each(run_on);
}

#[test]
fn a_client_never_multiplies_a_call() {
    cases().routes.iter().for_each(run_on);
}

#[test]
fn no_call_has_two_effects_behind_nginx() {
    let Some(program) = nginx::find("no_call_has_two_effects_behind_nginx") else { return };
    let cases = cases();
    // Here, nginx does the stripping.
    let is_plain = |route: &&Route| route.strips.is_empty() && route.second.is_none();
    let routes = cases.routes.iter().filter(is_plain).filter(|route| route.is == "success");
    let troubles = Vec::from_iter(routes.map(|route| route.first).chain([First::Answers]));
    let run_behind = |proxy: &nginx::Proxy| {
        for first in &troubles {
            let effects = Effects::default();
            let nginx = Nginx::start(&program, proxy, Gateway::start(&[], *first, &effects));
            // A client with two addresses sends a probe.
            match call(&[nginx.address; 2], (&effects, 1), &proxy.about) {
                Ok(()) => assert_ne!(proxy.loses.as_deref(), Some("answers"), "{}", proxy.about),
                Err(why) => {
                    let is_named = why.contains("Idempotency-Key and all headers halfmoon-*");
                    assert!(proxy.loses.is_some() && is_named, "{}: {why}", proxy.about);
                }
            }
        }
    };
    std::thread::scope(|scope| {
        for proxy in &cases.proxies {
            scope.spawn(|| run_behind(proxy));
        }
    });
}
