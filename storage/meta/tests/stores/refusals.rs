//! Tests with members of etcd that refuse, hang, or answer like another release. Each member is a small HTTP
//! server that the test runs.

use std::assert_matches;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use halfmoon_meta::{
    CasError, ClusterError, EtcdStore, Expected, MetaError, MetaStore as _, Revision, nodes,
};
use halfmoon_wire::{NodeId, broken};

/// An HTTP answer.
#[derive(Clone, Copy)]
struct Answer {
    status: &'static str,
    body: &'static str,
}

impl Answer {
    fn send(self, mut stream: &TcpStream) {
        let Self { status, body } = self;
        let len = body.len();
        let head =
            format!("HTTP/1.1 {status}\r\ncontent-length: {len}\r\nconnection: close\r\n\r\n");
        write!(stream, "{head}{body}").unwrap();
    }
}

/// A server in the place of a member of etcd.
struct Member {
    address: SocketAddr,
    /// The number of requests that it has got.
    requests: Arc<AtomicUsize>,
}

impl Member {
    /// A member that gives these answers one after another, and then repeats the last one.
    fn answering<const N: usize>(answers: [Answer; N]) -> Self {
        Self::start(move |stream, index| {
            read_request(&stream);
            answers[index.min(N - 1)].send(&stream);
        })
    }

    /// A member that accepts connections and never answers.
    fn hanging() -> Self {
        let mut open_streams = Vec::new();
        Self::start(move |stream, _| open_streams.push(stream))
    }

    /// A member that calls `serve` for each connection, with the connection's index.
    fn start(mut serve: impl FnMut(TcpStream, usize) + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let requests = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&requests);
        // The thread ends with the test's process.
        std::thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                serve(stream, count.fetch_add(1, Ordering::SeqCst));
            }
        });
        Self { address, requests }
    }

    fn requests(&self) -> usize {
        self.requests.load(Ordering::SeqCst)
    }
}

/// Reads a request, and returns its first line.
fn read_request(stream: &TcpStream) -> String {
    let mut reader = BufReader::new(stream);
    let (mut first_line, mut line, mut len) = (String::new(), String::new(), 0);
    reader.read_line(&mut first_line).unwrap();
    while reader.read_line(&mut line).unwrap() > 2 {
        if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
            len = value.trim().parse().unwrap();
        }
        line.clear();
    }
    reader.take(len).read_to_end(&mut Vec::new()).unwrap();
    first_line
}

fn store(members: &[&Member]) -> EtcdStore {
    let addresses: Vec<String> = members.iter().map(|member| member.address.to_string()).collect();
    EtcdStore::new(&format!("etcd://{}", addresses.join(","))).unwrap()
}

/// The answer to a read if the key has no value.
const NO_VALUE: Answer = Answer { status: "200 OK", body: r#"{"header":{"revision":"1"}}"# };

/// The answer while etcd elects a leader.
const NO_LEADER: Answer =
    Answer { status: "503 Service Unavailable", body: r#"{"message":"etcdserver: no leader"}"# };

#[test]
fn a_request_is_sent_again_if_etcd_has_no_leader() {
    let member = Member::answering([NO_LEADER, NO_VALUE]);
    assert_eq!(store(&[&member]).get("a").unwrap(), None);
    assert_eq!(member.requests(), 2);
}

/// A balancer whose first connection leads to a member that gives this answer, and keeps it open.
fn balancer_before(Answer { status, body }: Answer) -> Member {
    Member::start(move |mut stream, index| {
        if index > 0 {
            read_request(&stream);
            return NO_VALUE.send(&stream);
        }
        std::thread::spawn(move || {
            while !read_request(&stream).is_empty() {
                let len = body.len();
                write!(stream, "HTTP/1.1 {status}\r\ncontent-length: {len}\r\n\r\n{body}").unwrap();
            }
        });
    })
}

#[test]
fn a_connection_that_has_given_an_error_is_not_used_again() {
    let page = Answer { status: "200 OK", body: "<h1>Back soon</h1>" };
    for answer in [NO_LEADER, Answer { status: "404 Not Found", body: "" }, page] {
        let balancer = balancer_before(answer);
        let store = store(&[&balancer]);
        // A change is sent once, and on the caller's thread.
        store.delete("a", Revision(1)).unwrap_err();
        assert_eq!(store.get("a").unwrap(), None);
    }
}

#[test]
fn a_connection_without_errors_is_kept() {
    let balancer = balancer_before(NO_VALUE);
    let store = store(&[&balancer]);
    for _ in 0..3 {
        assert_eq!(store.get("a").unwrap(), None);
    }
    assert_eq!(balancer.requests(), 1);
}

#[test]
fn each_planted_bug_is_found() {
    broken::assert_found(&[(
        "EtcdConnectionOutlivesError",
        a_connection_that_has_given_an_error_is_not_used_again,
    )]);
}

#[test]
fn after_one_member_has_hung_only_the_others_are_asked() {
    let (hanging, answering) = (Member::hanging(), Member::answering([NO_VALUE]));
    let store = store(&[&hanging, &answering]);
    for _ in 0..3 {
        assert_eq!(store.get("a").unwrap(), None);
    }
    assert_eq!((hanging.requests(), answering.requests()), (1, 3));
}

#[test]
fn the_late_answer_of_a_member_counts_although_the_next_one_was_asked() {
    let (was_asked, next_was_asked) = std::sync::mpsc::channel();
    let next = Member::start(move |stream, _| drop(was_asked.send(stream)));
    let slow = Member::start(move |stream, index| {
        read_request(&stream);
        if index == 0 {
            let _unanswered = next_was_asked.recv().unwrap();
            NO_VALUE.send(&stream);
        }
    });
    assert_eq!(store(&[&slow, &next]).get("a").unwrap(), None);
}

/// The answer to a change that has taken effect.
const CHANGED: Answer =
    Answer { status: "200 OK", body: r#"{"header":{"revision":"2"},"succeeded":true}"# };

/// The answer to a change while etcd is full, and to the one that fills it.
const FULL: Answer = Answer {
    status: "429 Too Many Requests",
    body: r#"{"message":"etcdserver: mvcc: database space exceeded"}"#,
};

const FORBIDDEN: Answer =
    Answer { status: "403 Forbidden", body: r#"{"message":"etcdserver: permission denied"}"# };

fn change(store: &EtcdStore) -> Result<Revision, CasError> {
    store.compare_and_set("a", Expected::At(Revision(1)), b"")
}

#[test]
fn a_change_has_failed_only_if_etcd_cannot_have_made_it() {
    let cancelled = r#"{"message":"etcdserver: request canceled"}"#;
    for answer in [
        FULL,
        NO_LEADER,
        Answer { status: "408 Request Timeout", body: cancelled },
        Answer { status: "499 Client Closed Request", body: cancelled },
    ] {
        let member = Member::answering([answer]);
        let error = change(&store(&[&member])).unwrap_err();
        assert_matches!(error, CasError::Unknown { .. }, "{error}");
        assert_eq!(member.requests(), 1);
    }

    let error = change(&store(&[&Member::answering([FORBIDDEN])])).unwrap_err();
    assert_matches!(error, CasError::Failed(_), "{error}");

    let busy = Answer { body: r#"{"message":"etcdserver: too many requests"}"#, ..FULL };
    assert_eq!(change(&store(&[&Member::answering([busy, CHANGED])])).unwrap(), Revision(2));
}

#[test]
fn a_change_stays_unknown_as_long_as_one_of_its_writes_may_take_effect() {
    for (first, later, reason) in [(FULL, FULL, "etcd is full"), (NO_LEADER, FORBIDDEN, "denied")] {
        let mut next = first;
        let member = Member::start(move |stream, _| match read_request(&stream).contains("txn") {
            true => std::mem::replace(&mut next, later).send(&stream),
            false => NO_VALUE.send(&stream),
        });
        let error = nodes::next_incarnation(&store(&[&member]), NodeId(1)).unwrap_err();
        assert_matches!(error, ClusterError::Unknown(_), "{error}");
        assert!(error.to_string().contains(reason), "{error}");
    }
}

#[test]
fn the_user_logs_in_again_if_etcd_calls_its_token_old() {
    let login = Answer { status: "200 OK", body: r#"{"token":"new"}"# };
    for (status, body) in [
        ("400 Bad Request", r#"{"message":"etcdserver: revision of auth store is old"}"#),
        ("500 Internal Server Error", r#"{"error":"auth: revision in header is old"}"#),
    ] {
        // The first login comes while etcd elects a leader.
        let stale = Answer { status, body };
        let member = Member::answering([stale, NO_LEADER, stale, login, CHANGED]);
        let store = EtcdStore::new(&format!("etcd://user@{}", member.address)).unwrap();
        assert_eq!(change(&store).unwrap(), Revision(2));
        assert_eq!(member.requests(), 5);
    }
}

/// Returns the error for a read that gets this answer.
fn error_for(status: &'static str, body: &'static str) -> String {
    let member = Member::answering([Answer { status, body }]);
    let error = store(&[&member]).get("a").unwrap_err();
    assert_matches!(error, MetaError::Etcd { .. }, "{error}");
    error.to_string()
}

#[test]
fn the_error_has_the_reason_that_etcd_gives() {
    let up_to_3_5 = r#"{"error":"space exceeded","code":8}"#;
    let from_3_6 = r#"{"code":8,"message":"space exceeded"}"#;
    for body in [up_to_3_5, from_3_6] {
        let error = error_for("429 Too Many Requests", body);
        assert!(error.contains("space exceeded"), "{error}");
    }

    let error = error_for("418 Teapot", "");
    assert!(error.contains("418") && error.contains("no reason"), "{error}");
}

#[test]
fn the_error_says_what_to_change() {
    let gateway_off = error_for("404 Not Found", "404 page not found\n");
    assert!(gateway_off.contains("page not found"), "{gateway_off}");
    assert!(gateway_off.contains("enable-grpc-gateway: true"), "{gateway_off}");

    let without_tls =
        error_for("400 Bad Request", "Client sent an HTTP request to an HTTPS server.");
    assert!(without_tls.contains("TLS"), "{without_tls}");

    let without_user =
        error_for("400 Bad Request", r#"{"message":"etcdserver: user name is empty"}"#);
    assert!(without_user.contains("password"), "{without_user}");
}

#[test]
fn the_error_for_a_bad_address_says_what_is_missing_and_hides_passwords() {
    for (address, expected) in [
        ("etcds://a:1", "--tls-dir"),
        ("https://a:1", "--tls-dir"),
        ("http://a:1", "begins with etcd://"),
        ("etcd://root:secret@a:1", "HALFMOON_ETCD_PASSWORD"),
        ("http://root:secret@a:1", "begins with etcd://"),
        ("ftp://root:secret@a:1", "ftp://…@a:1"),
        ("root:secret@etcd://a:1", "begins with etcd://"),
        ("etcd://root:secret@a:1/x y", "its prefix"),
        ("etcd://root:x@secret@a:1/x y", "etcd://…@a:1/x y"),
        ("etcd://root:secret/x@a:1", "each member"),
        ("etcds://root@a:1", "--tls-dir"),
    ] {
        let error = halfmoon_meta::open(address).err().unwrap().to_string();
        assert!(error.contains(expected) && !error.contains("secret"), "{error}");
        assert!(!error.contains("root"), "{error}");
    }
}
