//! Each test runs a small server in the place of the store, on this machine.

use std::cell::Cell;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::mpsc::{Receiver, channel};

use halfmoon_tls::{Authority, CertificateRequest, Certificates, Name};

use super::*;

const OK: &str = "200 OK";

/// Starts a server that calls `serve` for each connection, with the connection's index.
fn server(mut serve: impl FnMut(TcpStream, usize) + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    // The thread ends with the test's process.
    std::thread::spawn(move || {
        for (index, stream) in listener.incoming().map_while(Result::ok).enumerate() {
            serve(stream, index);
        }
    });
    address
}

/// Starts a server that answers each request with the status and body that `decide` returns for its head and
/// its index. The receiver gets the heads.
fn answering(
    decide: impl Fn(&str, usize) -> (&'static str, &'static str) + Send + 'static,
) -> (SocketAddr, Receiver<String>) {
    let (sender, heads) = channel();
    let address = server(move |mut stream, index| {
        let head = read_request(&mut stream, || {});
        let (status, body) = decide(&head, index);
        sender.send(head).ok();
        answer(&mut stream, status, body);
    });
    (address, heads)
}

/// Reads a request, and returns its head in lower case. Calls `pause` after each 256 KiB of the body.
fn read_request(stream: &mut impl Read, pause: impl Fn()) -> String {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head).is_ok_and(|len| len > 2) {}
    let head = head.to_lowercase();

    let len = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = reader.take(len.map_or(0, |len| len.parse().unwrap()));
    while std::io::copy(&mut (&mut body).take(256 << 10), &mut std::io::sink()).unwrap_or(0) > 0 {
        pause();
    }
    head
}

fn head_of_answer(status: &str, len: usize) -> String {
    format!(
        "HTTP/1.1 {status}\r\netag: \"1\"\r\nlast-modified: Thu, 01 Jan 1970 00:00:00 GMT\r\n\
         connection: close\r\ncontent-length: {len}\r\n\r\n"
    )
}

fn answer(stream: &mut impl Write, status: &str, body: &str) {
    write!(stream, "{}{body}", head_of_answer(status, body.len()))
        .and_then(|()| stream.flush())
        .ok();
}

/// Opens a bucket with dummy keys. `more` adds variables, or replaces them.
fn open(address: SocketAddr, more: &[(&str, &str)]) -> Result<Bucket, String> {
    let endpoint = format!("http://{address}");
    let usual = [
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_METADATA_ENDPOINT", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "dummy"),
        ("AWS_SECRET_ACCESS_KEY", "hidden"),
    ];
    let all: std::collections::BTreeMap<_, _> = usual.iter().chain(more).copied().collect();
    Bucket::open(
        "bucket",
        &Variables::of(all.iter().map(|(name, value)| (name.into(), value.into()))),
    )
}

/// Writes an object of this length. Returns how it ended, and the failure after which it was sent again.
fn put(bucket: &Bucket, len: usize) -> (Result<(), Failure>, Option<String>) {
    let retried = Cell::new(None);
    let on_retry = |failure: &Failure, _| retried.set(Some(failure.why.clone()));
    (bucket.put(&Path::from("part"), vec![7; len], &on_retry), retried.take())
}

const NO_KEYS: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", ""), ("AWS_SECRET_ACCESS_KEY", "")];

#[test]
fn a_request_is_sent_again_while_the_store_is_away() {
    let address = server(|mut stream, index| {
        read_request(&mut stream, || {});
        match index {
            0 => answer(&mut stream, "503 Service Unavailable", "SlowDown"),
            1 => answer(&mut stream, "400 Bad Request", "<Code>RequestTimeout</Code>"),
            2 => {}
            _ => answer(&mut stream, OK, ""),
        }
    });
    let bucket = open(address, &[]).unwrap();
    assert_eq!(bucket.retry_max(), FIRST_RETRY_MAX);

    let (result, retried) = put(&bucket, 10);
    result.unwrap();
    assert_eq!(retried.unwrap(), format!("{address} answers 503 Service Unavailable SlowDown"));
    assert_eq!(bucket.retry_max(), STORE_RETRY_MAX);
}

#[test]
fn a_refusal_that_would_come_again_ends_the_request() {
    let (address, heads) = answering(|_, _| ("403 Forbidden", "<Code>InvalidAccessKeyId</Code>"));
    let failure = put(&open(address, &[]).unwrap(), 10).0.unwrap_err();
    assert_eq!(failure.kind, FailureKind::Forbidden);
    assert!(failure.why.contains("InvalidAccessKeyId"), "{failure}");
    assert_eq!(heads.try_iter().count(), 1);
}

#[test]
fn a_request_that_stalls_is_sent_again() {
    let mut silent = Vec::new();
    let address = server(move |mut stream, index| {
        if index == 0 {
            return silent.push(stream);
        }
        read_request(&mut stream, || {});
        answer(&mut stream, OK, "");
    });

    let (result, retried) = put(&open(address, &[("AWS_TIMEOUT", "300ms")]).unwrap(), 10);
    result.unwrap();
    assert!(retried.unwrap().contains("no bytes have moved for 300ms"));
}

/// A pause that is a small part of the time limit in the tests of slow lines. All pauses of one request
/// together are longer than the limit can become.
fn slow_line() {
    std::thread::sleep(Duration::from_millis(25));
}

#[test]
fn a_write_over_a_slow_line_may_take_longer_than_the_time_limit() {
    let address = server(|mut stream, _| {
        read_request(&mut stream, slow_line);
        answer(&mut stream, OK, "");
    });
    let bucket = open(address, &[("AWS_TIMEOUT", "600ms")]).unwrap();
    put(&bucket, crate::limits::PART_BYTES).0.unwrap();
}

#[test]
fn a_read_may_be_slow_and_goes_on_where_it_has_stalled() {
    let mut silent = Vec::new();
    let address = server(move |mut stream, index| {
        let head = read_request(&mut stream, || {});
        let range = head.split_once("range: bytes=").and_then(|(_, range)| range.split_once('-'));
        let from: usize = range.map_or(0, |(from, _)| from.parse().unwrap());
        let status = match range {
            Some(_) => format!("206 Partial Content\r\ncontent-range: bytes {from}-99/100"),
            None => OK.to_owned(),
        };

        stream.set_nodelay(true).unwrap();
        stream.write_all(head_of_answer(&status, 100 - from).as_bytes()).ok();
        for byte in (0..if index == 0 { 90 } else { 100 }).skip(from) {
            stream.write_all(&[byte]).ok();
            slow_line();
        }
        silent.push(stream);
    });

    let bucket = open(address, &[("AWS_TIMEOUT", "400ms")]).unwrap();
    let object = bucket.get(&Path::from("part"), &|_, _| {}).unwrap();
    assert_eq!(object, Some((0..100).collect()));
}

#[test]
fn a_write_has_a_checksum_unless_the_store_refuses_it() {
    const CHECKSUM: &str = "x-amz-checksum-sha256: ";
    let (with_object_lock, _) = answering(|head, _| match head.contains(CHECKSUM) {
        true => (OK, ""),
        false => ("400 Bad Request", "a checksum is required with Object Lock"),
    });
    put(&open(with_object_lock, &[]).unwrap(), 10).0.unwrap();

    let (older, heads) = answering(|head, _| match head.contains(CHECKSUM) {
        true => ("501 Not Implemented", ""),
        false => (OK, ""),
    });
    let bucket = open(older, &[]).unwrap();
    for _ in 0..2 {
        put(&bucket, 10).0.unwrap();
    }
    let checksums: Vec<bool> = heads.try_iter().map(|head| head.contains(CHECKSUM)).collect();
    assert_eq!(checksums, [true, false, false]);
}

#[test]
fn a_private_authority_is_trusted_if_it_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let lifetime = Duration::from_hours(24);
    let (authority, _) = Authority::create(directory.path(), "prod", lifetime).unwrap();
    let names = vec![Name::new("store", "prod").unwrap()];
    let wanted = CertificateRequest { names, hosts: vec!["127.0.0.1".to_owned()], lifetime };
    authority.issue(&wanted, directory.path()).unwrap();

    let config = Certificates::open(directory.path()).unwrap().current().https_server();
    let address = server(move |stream, _| {
        let connection = rustls::ServerConnection::new(Arc::clone(&config)).unwrap();
        let mut stream = rustls::StreamOwned::new(connection, stream);
        read_request(&mut stream, || {});
        answer(&mut stream, OK, "");
    });
    let endpoint = format!("https://{address}");
    let endpoint = ("AWS_ENDPOINT_URL", endpoint.as_str());

    let failure = put(&open(address, &[endpoint]).unwrap(), 10).0.unwrap_err();
    assert_eq!(failure.kind, FailureKind::Lasting);
    assert!(failure.why.contains("AWS_CA_BUNDLE"), "{failure}");

    // Some editors write a byte-order mark and CRLF.
    let pem = std::fs::read_to_string(directory.path().join("ca.pem")).unwrap();
    let bundle = directory.path().join("bundle.pem");
    std::fs::write(&bundle, format!("\u{feff}{}", pem.replace('\n', "\r\n"))).unwrap();
    let bundle = ("AWS_CA_BUNDLE", bundle.to_str().unwrap());
    put(&open(address, &[endpoint, bundle]).unwrap(), 10).0.unwrap();
}

#[test]
fn values_are_read_as_files_of_variables_have_them() {
    let (address, heads) = answering(|_, _| (OK, ""));
    let endpoint = format!("\"HTTP://{address}/\"\r");
    let variables = [
        ("AWS_ENDPOINT_URL", endpoint.as_str()),
        ("AWS_ACCESS_KEY_ID", "dummy\n"),
        ("AWS_REGION", " 'here' "),
        ("AWS_SESSION_TOKEN", ""),
        ("AWS_PAGER", "less\n-R"),
    ];
    put(&open(address, &variables).unwrap(), 10).0.unwrap();

    let head = heads.recv().unwrap();
    assert!(head.starts_with("put /bucket/part ") && head.contains("credential=dummy/"), "{head}");
    assert!(head.contains("/here/s3/") && !head.contains("security-token"), "{head}");
}

#[test]
fn a_wrong_value_is_refused_before_any_request_and_its_variable_is_named() {
    let (address, heads) = answering(|_, _| (OK, ""));
    let without_scheme = address.to_string();
    for (name, value) in [
        ("AWS_ENDPOINT_URL", without_scheme.as_str()),
        ("AWS_ENDPOINT_URL", "localhost:9000"),
        ("AWS_ENDPOINT_URL", "http:localhost"),
        ("AWS_ENDPOINT_URL", "http://localhost:99999"),
        ("AWS_ENDPOINT_URL", "http://localhost/a b"),
        ("AWS_ENDPOINT_URL_S3", "s3://localhost"),
        ("AWS_ACCESS_KEY_ID", "hidden\nhidden"),
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_SECRET_ACCESS_KEY", ""),
        ("AWS_SESSION_TOKEN", "hidden\u{a0}hidden"),
        ("AWS_REGION", "EU (Frankfurt)"),
        ("AWS_CA_BUNDLE", "/nowhere/ca.pem"),
        ("AWS_CA_BUNDLE", "/dev/null"),
        ("AWS_TIMEOUT", "long"),
        ("AWS_CHECKSUM_ALGORITHM", "crc7"),
        ("AWS_SERVER_SIDE_ENCRYPTION", "rot13"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "perhaps"),
    ] {
        let error = open(address, &[(name, value)]).err().unwrap_or_default();
        assert!(error.contains(name) && !error.contains("hidden"), "{name}={value}: {error}");
    }
    assert_eq!(heads.try_iter().count(), 0);
}

#[test]
fn the_role_of_the_machine_is_not_asked_for_if_the_user_wants_something_else() {
    let (address, _) = answering(|_, _| (OK, ""));
    for other in [("AWS_EC2_METADATA_DISABLED", "True"), ("AWS_PROFILE", "backups")] {
        let error = open(address, &[NO_KEYS[0], NO_KEYS[1], other]).err().unwrap();
        assert!(error.contains(other.0) && error.contains("Profiles"), "{error}");
        assert!(!open(address, &[other]).unwrap().uses_machine_role);
    }
}

#[test]
fn without_keys_those_of_the_role_of_the_machine_are_used() {
    let (address, heads) = answering(|_, index| match index {
        0 => (OK, "token"),
        1 => (OK, "role"),
        2 => (
            OK,
            r#"{"AccessKeyId":"of-role","SecretAccessKey":"dummy","Token":"dummy",
                "Expiration":"2999-01-01T00:00:00Z"}"#,
        ),
        _ => (OK, ""),
    });
    put(&open(address, &NO_KEYS).unwrap(), 10).0.unwrap();
    assert!(heads.try_iter().last().unwrap().contains("credential=of-role/"));

    let (without_role, _) = answering(|_, _| ("404 Not Found", ""));
    let failure = put(&open(without_role, &NO_KEYS).unwrap(), 10).0.unwrap_err();
    assert!(failure.why.contains("AWS_ACCESS_KEY_ID"), "{failure}");
}
