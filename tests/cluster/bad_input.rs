//! Wrong input gets a clear error, and does not disturb other requests.

use std::io::{Read, Write};
use std::net::TcpStream;

use serde_json::json;

use crate::support::{Dev, HALFMOON, Scratch, TIMEOUT, block_on, halfmoon, text};

#[test]
fn the_error_for_an_unknown_function_names_existing_ones() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(*HALFMOON);

    let output = halfmoon(&["invoke", "serch", "{}", "--server", &dev.server()]);
    assert_eq!(output.status.code(), Some(1));
    let message = text(&output.stderr);
    assert!(message.contains("serch") && message.contains("search"), "{message}");
}

#[test]
fn malformed_http_is_refused_and_others_are_served() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(*HALFMOON);

    let long = format!("GET /{} HTTP/1.1\r\n\r\n", "x".repeat(1 << 20));
    for request in ["\0\0\0\0\r\n\r\n", "POST / HTTP/9.9\r\n\r\n", "GET\r\n\r\n", &long] {
        let mut stream = TcpStream::connect(dev.engines[0]).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        // The server may close the connection before it has read the whole request.
        stream.write_all(request.as_bytes()).ok();

        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).ok();
        assert!(answer.is_empty() || text(&answer).starts_with("HTTP/1.1 4"), "{}", text(&answer));
    }

    block_on(async {
        assert_eq!(dev.result("order", &json!({"id": "a"}), None).await, json!(1));
    });
}

#[test]
fn a_file_that_is_not_a_function_binary_is_not_deployed() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    let file = scratch.path("nonsense");
    std::fs::write(&file, "this is no executable").unwrap();

    let output = halfmoon(&["deploy", file.to_str().unwrap(), "--server", &dev.server()]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("not deployed"), "{}", text(&output.stderr));

    let output = halfmoon(&["deploy", "/bin/true", "--server", &dev.server()]);
    assert_eq!(output.status.code(), Some(1), "{}", text(&output.stdout));
    let message = text(&output.stderr);
    assert!(message.contains("/bin/true") && message.contains("halfmoon::serve"), "{message}");
}

#[test]
fn the_error_names_a_data_directory_that_cannot_be_made() {
    let scratch = Scratch::new();
    let file = scratch.path("file");
    std::fs::write(&file, "").unwrap();

    let under = file.join("data");
    let output = halfmoon(&["dev", "--port", "0", "--data-dir", under.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(1));
    let message = text(&output.stderr);
    assert!(message.contains("--data-dir") && message.contains("file/data"), "{message}");
}

#[test]
fn a_command_without_a_cluster_says_how_to_start_one() {
    let scratch = Scratch::new();
    let data = scratch.path("nothing");
    let output = halfmoon(&["status", "--data-dir", data.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("halfmoon dev"), "{}", text(&output.stderr));
}
