//! The command, and an engine of an earlier release. A server in the test plays that engine.

use std::sync::mpsc;

use axum::Router;
use axum::http::{Method, StatusCode, Uri};
use tokio::net::TcpListener;

use crate::support::{block_on, example, halfmoon, text};

/// Runs a command against an engine of 0.2.0, or of 0.3.0, which has a description of its API. Returns the
/// command's errors, and whether the engine has got a change.
fn run(has_description: bool, arguments: &[&str]) -> (String, bool) {
    let (changed, changes) = mpsc::channel();
    let engine =
        Router::new().fallback(async move |method: Method, uri: Uri, _: axum::body::Bytes| {
            if method == Method::POST {
                changed.send(()).unwrap();
            } else if uri.path() != "/v1/openapi.json" || !has_description {
                return (
                    StatusCode::NOT_FOUND,
                    r#"{"error":{"code":"no_such_path","message":""}}"#,
                );
            }
            (StatusCode::OK, r#"{"openapi":"3.1.0"}"#)
        });
    let engine = engine.layer(axum::extract::DefaultBodyLimit::disable());

    let mut arguments: Vec<String> = arguments.iter().map(|&argument| argument.into()).collect();
    let output = block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        arguments.extend(["--json".into(), format!("--server={}", listener.local_addr().unwrap())]);
        tokio::spawn(async { axum::serve(listener, engine).await });
        let command = move || halfmoon(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
        tokio::task::spawn_blocking(command).await.unwrap()
    });
    (text(&output.stderr), changes.try_recv().is_ok())
}

#[test]
fn an_earlier_engine_gets_nothing_that_it_would_skip() {
    let (plain, waits, key_field) = (example("relay"), example("cashier"), example("hooks"));
    for (arguments, taken_by) in [
        (&["deploy", &plain][..], [true, true]),
        (&["deploy", &plain, "--prune"], [false, true]),
        (&["deploy", &plain, "--env", "A=b"], [false, true]),
        (&["deploy", &waits], [false, true]),
        (&["deploy", &key_field], [false, false]),
        (&["invoke", "f", "--at", "90m"], [false, true]),
    ] {
        for (is_0_3, is_taken) in [false, true].into_iter().zip(taken_by) {
            let (errors, has_changed) = run(is_0_3, arguments);
            assert_eq!(has_changed, is_taken, "{arguments:?}, 0.3.0: {is_0_3}: {errors}");
            assert_eq!(errors.contains("Finish the upgrade first"), !is_taken, "{errors}");
        }
    }
}
