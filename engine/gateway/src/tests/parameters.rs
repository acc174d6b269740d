//! What a request says, and its handler would skip.

use axum::http::{Method, Uri};
use halfmoon_api::path;

use super::super::parameters::Takes;
use super::*;

/// Each request of the OpenAPI document that changes something, with its description. Only a webhook takes
/// what its sender chooses.
fn changing_requests() -> Vec<(String, String, Value)> {
    let document: Value = serde_json::from_str(halfmoon_api::OPENAPI).unwrap();
    let mut requests = Vec::new();
    for (route, methods) in document["paths"].as_object().unwrap() {
        let path = route.replace("{name}", "f").replace("{id}", "7").replace("{key}", "6b");
        for (method, described) in methods.as_object().unwrap() {
            if method != "get" && route != path::WEBHOOK {
                requests.push((method.to_uppercase(), path.clone(), described.clone()));
            }
        }
    }
    assert!(requests.len() >= 20, "{}", requests.len());
    requests
}

#[test]
fn each_request_that_changes_something_refuses_what_it_does_not_know() {
    let fixture = Fixture::new(|command| panic!("{command:?}"));
    for (method, path, described) in changing_requests() {
        let refused = |query: &str, headers, body, (status, why): (u16, &str)| {
            let answer = fixture.send(&method, &format!("{path}?{query}"), headers, body);
            assert_eq!(answer.status, status, "{path}?{query}: {}", answer.body);
            assert!(answer.body.contains(why), "{path}?{query}: {why} in {}", answer.body);
            assert!(described["responses"][status.to_string()].is_object(), "{path}: {status}");
        };

        for query in ["prefix=test-", "prefix", "&prefix=&", "%70refix=1"] {
            refused(query, "", "", (400, r#"no parameter \"prefix\""#));
        }
        refused("", "content-encoding: gzip\r\n", "x", (415, "gzip"));
        if described["requestBody"].is_null() {
            refused("", "", r#"{"prefix":"test-"}"#, (400, "no body"));
            refused("", "", "key=o3", (400, "no body"));
        }

        let parameters = described["parameters"].as_array().into_iter().flatten();
        for parameter in parameters.filter(|parameter| parameter["in"] == "query") {
            let name = parameter["name"].as_str().unwrap();
            refused(&format!("{name}=1&prefix=1"), "", "", (400, "no parameter"));
            refused(&format!("{name}=m%FCller"), "", "", (400, "UTF-8"));
            if parameter["required"] != true && name != "after" {
                refused(&format!("{name}="), "", "", (400, "is empty"));
            }
        }
    }
}

#[test]
fn what_is_unclear_is_refused_before_the_main_thread_sees_it() {
    let fixture = Fixture::new(|command| panic!("{command:?}"));
    for (method, path, body) in [
        ("POST", "/v1/invocations/7/resume?version=current&version=recorded", ""),
        ("POST", "/v1/invocations/cancel?function=f&state=,", ""),
        ("POST", "/v1/functions/f/keys/6dfc/invoke", ""),
        ("POST", "/v1/tables/t/write", r#"{"objects":[],"if_absent":true}"#),
        ("GET", "/v1/functions/f/invocation?key=m%FCller", ""),
        ("GET", "/v1/tables/t/get?key=m%FCller", ""),
        ("GET", "/v1/invocations?id=", ""),
    ] {
        assert_eq!(fixture.send(method, path, "", body).code(), "bad_request", "{path}");
    }

    let head = format!("POST {INVOKE} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n");
    let in_latin_1 = [head.as_bytes(), b"idempotency-key: m\xfcller\r\n\r\n"].concat();
    assert!(fixture.send_raw(&in_latin_1).contains("idempotency-key is not UTF-8"));
}

#[test]
fn what_says_nothing_or_changes_nothing_is_taken() {
    // The engine of this test answers nothing.
    let fixture = Fixture::new(drop);
    for (method, path, headers, body) in [
        ("POST", "/v1/tables/t/drop?", "", "{}\n"),
        ("POST", "/v1/tables/t/drop?after=", "content-encoding: Identity\r\n", ""),
        ("GET", "/v1/tables/t/get?key=%EF%BF%BD&_=17", "", ""),
        ("POST", "/v1/webhooks/f?from=m%FCller", "content-encoding: gzip\r\n", "x"),
    ] {
        assert_eq!(fixture.send(method, path, headers, body).status, 503, "{path}");
    }
}

#[test]
fn the_audit_log_has_the_names_of_variables_and_no_values() {
    let uri = Uri::from_static("/v1/deploy?namespace=shop&env=A%3Dx&%65nv=B=x=x&env=x&envs=C%3Dx");
    let logged = Takes::of(&Method::POST, path::DEPLOY).for_log(&uri);
    assert_eq!(logged, "/v1/deploy?namespace=shop&env=A&env=B&env=&envs=");
}
