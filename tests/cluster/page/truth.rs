//! The page shows nothing that is not so.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use super::{WIDTH, act, check, deploy, select_all, start, visit};
use crate::browser::Browser;
use crate::sleepers::{json, run, until_state};
use crate::support::{
    Dev, Scratch, block_on, example, freeze, get, halfmoon, post, process_of, skip, text,
};
use crate::waiting::until;

/// Runs a test with a browser, and with a cluster that has the functions of `notes`.
fn with_page(test: impl FnOnce(&Browser, &Dev, &Scratch)) {
    let scratch = Scratch::new();
    let Some(browser) = Browser::start(&scratch.path("browser")) else {
        return skip("the web page", "no chromedriver here; install chromium-driver");
    };
    let dev = Dev::start(&scratch.path("data"));
    deploy(&dev, "notes", "notes");
    browser.resize(WIDTH, 800);
    test(&browser, &dev, &scratch);
}

fn script(browser: &Browser, script: &str) -> Value {
    browser.evaluate(script, &json!([]))
}

fn document(dev: &Dev, path: &str) -> Value {
    serde_json::from_slice(&block_on(get(dev.engines[1], path)).body).unwrap()
}

/// Calls a function at the engine that does not serve the page. Returns the status of the answer.
fn invoke(dev: &Dev, function: &str, headers: &[(&str, &str)]) -> u16 {
    let path = format!("/v1/functions/{function}/invoke");
    block_on(post(dev.engines[0], &path, headers, "")).unwrap().status.as_u16()
}

fn waiting(dev: &Dev, function: &str, input: &str) -> String {
    let id = start(dev, &[function, input]);
    block_on(until_state(dev, &id, "waiting"));
    id
}

#[test]
fn a_function_that_fails_is_seen() {
    with_page(|browser, dev, _| {
        visit(browser, dev, "overview");
        check(browser, ".verdict", "All is well");
        calls_that_are_given_up(browser, dev);
        a_redraw_keeps_the_place(browser, dev);

        start(dev, &["falter", "x"]);
        visit(browser, dev, "overview");
        check(browser, ".verdict.bad", "Calls of falter fail, and are tried again.");
        a_parked_run_of_a_schedule(browser, dev);
    });
}

fn calls_that_are_given_up(browser: &Browser, dev: &Dev) {
    assert_eq!(["stumble", "stumble", "echo"].map(|it| invoke(dev, it, &[])), [503, 503, 200]);
    check(browser, ".verdict.bad", "Calls of stumble fail, and are given up.");
    check(browser, "section:has(svg) .badge", "given up: ");
    assert!(run(dev, &["status"]).contains("calls of stumble fail, and are given up"));
    assert!(run(dev, &["invocations", "--state", "failed"]).contains("KeyError: currency"));
    run(dev, &["invocations", "cancel", "--state", "failed"]);

    let metrics = text(&block_on(get(dev.engines[0], "/metrics")).body);
    for series in [
        r#"function_errors_total{function="stumble"} 2"#,
        r#"function_failed_attempts_total{function="stumble"} 2"#,
        r#"function_errors_total{function="echo"} 0"#,
        r#"function_seconds_count{function="echo"} 1"#,
        "roots_given_up_total 2",
    ] {
        assert!(metrics.contains(&format!("halfmoon_{series}\n")), "{series}: {metrics}");
    }

    browser.click("nav a", "Functions");
    check(browser, "main:has(h1) .notice.bad", "Calls of stumble fail");
    assert_eq!(browser.texts("td[data-heading=Ended]"), ["1", "2"]);
    assert_eq!(browser.texts("td[data-heading='With an error']"), ["0", "2"]);
    check(browser, "td[data-heading=Median]", "≤ ");

    browser.click("td a", "stumble");
    check(browser, "tr:has(.badge.bad) + tr", "given up");
    browser.click("tr:has(.badge.bad) a", "");
    check(browser, ".state", "the call was given upKeyError: currency");
    assert!(browser.texts("main button").is_empty());
}

fn a_redraw_keeps_the_place(browser: &Browser, dev: &Dev) {
    // A mark makes a part differ from its next drawing.
    let until_redrawn = |part: &str| {
        browser.evaluate("document.querySelector(arguments[0]).id = 'old';", &json!([part]));
        browser.until_shown(&format!("{part}:not(#old)"), "");
    };
    script(browser, "document.querySelector('.state pre').scrollTop = 90;");
    until_redrawn(".state");
    assert_eq!(script(browser, "return document.querySelector('.state pre').scrollTop;"), 90);

    visit(browser, dev, "calls");
    browser.until_shown("td a", "");
    let link =
        script(browser, "const it = document.querySelector('td a'); it.focus(); return it.href;");
    until_redrawn("section:has(table)");
    assert_eq!(script(browser, "return document.activeElement.href;"), link);
}

/// The schedule of `notes` hardly ever runs, so another parked call stands for its last run.
fn a_parked_run_of_a_schedule(browser: &Browser, dev: &Dev) {
    let id = start(dev, &["crash", "x"]);
    block_on(until_state(dev, &id, "parked"));
    let mut list = document(dev, "/v1/schedules");
    (list["schedules"][0]["last"], list["schedules"][0]["is_running"]) = (id.into(), true.into());
    list["schedules"][0]["next"] = "2001-01-01T00:00:00Z".into();
    let replace = "const [real, list] = [fetch, JSON.stringify(arguments[0])];
        window.fetch = async (path, rest) =>
            path.startsWith('v1/schedules') ? new Response(list) : real(path, rest);";
    browser.evaluate(replace, &json!([list]));
    browser.click("nav a", "Schedules");
    check(browser, "tr:has(.badge.bad)", "not before the last run has ended");
    assert_eq!(browser.texts("td .badge"), ["parked"]);
}

#[test]
fn the_page_says_when_it_is_paused_or_has_no_answer() {
    with_page(|browser, dev, scratch| {
        let store = halfmoon_meta::open_existing(scratch.path("data/meta").to_str().unwrap());
        let store = store.unwrap();
        let engine = document(dev, "/v1/status")["node"].as_u64().unwrap();
        let engine = process_of(&*store, Role::Engine, NodeId(engine.try_into().unwrap()));
        let until_not_well = |why: &str| {
            check(browser, "#news", why);
            assert!(!browser.visible().contains("All is well"), "{why}");
        };

        visit(browser, dev, "overview");
        check(browser, ".verdict", "All is well");
        script(browser, "getSelection().selectAllChildren(document.querySelector('td'));");
        until_not_well("Paused while text is selected");
        script(browser, "getSelection().empty();");
        browser.until_shown("body:has(#news:empty) .verdict", "All is well");
        assert!(browser.visible().contains("All is well"));

        // The list of nodes knows of a loss before the status does.
        script(
            browser,
            "const real = fetch;
            window.fetch = async (path, rest) => {
                const answer = await real(path, rest);
                if (!path.startsWith('v1/nodes')) return answer;
                const list = await answer.json();
                list.nodes.find((it) => it.role === 'storage' && it.node === 3).state = 'down';
                return Response.json(list);
            };",
        );
        check(browser, ".verdict.bad", "Storage 3 is down");

        visit(browser, dev, "overview");
        check(browser, ".verdict", "All is well");
        script(browser, "getSelection().selectAllChildren(document.querySelector('td'));");
        freeze(engine);
        until_not_well("No answer from the engine since");
        kill_process(engine, Signal::KILL).unwrap();
        until_not_well("The engine does not answer");
    });
}

#[test]
fn an_act_says_what_it_has_done() {
    with_page(|browser, dev, _| {
        a_promise_refuses_what_its_table_cannot_read(browser, dev);
        a_cancel_comes_too_late(browser, dev);
        failed_calls_are_retried_from_the_list(browser, dev);
        a_start_whose_answer_is_lost_makes_one_call(browser, dev);
    });
}

fn a_promise_refuses_what_its_table_cannot_read(browser: &Browser, dev: &Dev) {
    // The key of this promise is empty.
    let id = waiting(dev, "bill", "");
    visit(browser, dev, &format!("call?id={id}"));
    browser.click("main button", "Resolve");
    for (value, format, why) in [
        ("", "JSON", "type a value"),
        ("", "text", "it is empty, and has to be an integer"),
        ("\"90\"", "JSON", "it is a text in quotes"),
    ] {
        browser.submit("dialog form", &[("value", value), ("format", format)]);
        check(browser, "dialog fieldset:enabled .notice", why);
    }
    browser.submit("dialog form", &[("value", "90")]);
    check(browser, "#message .good", "1 resolved");
    check(browser, "main:has(h1 ~ .good) pre", "90");
}

fn a_cancel_comes_too_late(browser: &Browser, dev: &Dev) {
    let ids = ["a", "b"].map(|key| waiting(dev, "bill", key));
    select_all(browser, dev, "state=waiting", 2);
    check(browser, "#news", "Paused while calls are ticked");
    for (key, id) in ["a", "b"].into_iter().zip(&ids) {
        run(dev, &["table", "resolve", "fees", key, "1"]);
        block_on(until_state(dev, id, "finished"));
    }

    browser.click("main button", "Cancel");
    assert_eq!(browser.texts("dialog button"), ["Do nothing", "End 2 calls"]);
    browser.submit("dialog form", &[]);
    check(browser, "#message .warn", "Cancel: 2 had already ended.");
}

fn failed_calls_are_retried_from_the_list(browser: &Browser, dev: &Dev) {
    // The callers of these calls get their errors.
    for key in ["first", "second"] {
        assert_eq!(invoke(dev, "refuse", &[("idempotency-key", key)]), 422);
    }
    select_all(browser, dev, "", 5);
    browser.click("main button", "Retry");
    check(browser, "dialog h2", "Retry 2 of the 5 calls?");
    check(browser, "dialog li:first-child", "refuse second");
    check(browser, "dialog", "Calls that have not ended with an error");
    browser.submit("dialog form", &[]);
    check(browser, "#message", "started again");
}

fn a_start_whose_answer_is_lost_makes_one_call(browser: &Browser, dev: &Dev) {
    visit(browser, dev, "calls?function=default.keep");
    browser.click("main button", "Start a call");
    assert_eq!(script(browser, "return document.querySelector('dialog select').value;"), "keep");
    assert!(!browser.texts("dialog option").contains(&"aside".to_owned()), "it is private");

    script(
        browser,
        "const real = fetch;
        window.fetch = async (path, rest) => {
            const answer = await real(path, rest);
            if (rest.method !== 'POST') return answer;
            window.fetch = real;
            throw new TypeError('lost');
        };",
    );
    browser.submit("dialog form", &[("value", "1")]);
    check(browser, "dialog fieldset:enabled .notice", "It may have done what you asked for");
    browser.submit("dialog form", &[]);
    check(browser, "h1 ~ .badge", "waiting");
    let listed = json(dev, &["invocations", "--function", "keep"]);
    assert_eq!(listed["invocations"].as_array().unwrap().len(), 1, "{listed}");
    act(browser, "Force cancel", &[]);
}

#[test]
fn keys_numbers_and_lists_are_exact() {
    with_page(|browser, dev, _| {
        each_key_opens(browser, dev);
        numbers_keep_their_digits(browser, dev);
        wrong_input_keeps_the_forms(browser, dev);
        the_newest_calls_come_first(browser, dev);
    });
}

fn write(dev: &Dev, objects: &[(&[u8], Vec<u8>)]) {
    let object = |(key, value): &(&[u8], Vec<u8>)| {
        let [key, value] = [*key, &value[..]].map(|bytes| BASE64_STANDARD.encode(bytes));
        json!({"key_base64": key, "base64": value})
    };
    let batch = json!({"objects": objects.iter().map(object).collect::<Vec<_>>()}).to_string();
    let written = block_on(post(dev.engines[1], "/v1/tables/notes/write", &[], &batch)).unwrap();
    assert_eq!(written.status, 200);
}

fn each_key_opens(browser: &Browser, dev: &Dev) {
    let keys: [(&[u8], &str); 8] = [
        (b"", r#""""#),
        (b"\0\xff", r#""\x00\xff""#),
        (b" ", r#"" ""#),
        (br#""a\tb""#, r#""\"a\\tb\"""#),
        (b"a\tb", r#""a\tb""#),
        (b"a  b", r#""a  b""#),
        (b"a b", "a b"),
        ("ключ\u{200b}🌙".as_bytes(), r#""ключ\xe2\x80\x8b🌙""#),
    ];
    write(dev, &keys.map(|(key, shown)| (key, format!("of {shown}.").into_bytes())));
    visit(browser, dev, "table?name=default/notes");
    browser.until_shown("td a", "");
    assert_eq!(browser.texts("td a"), keys.map(|(_, shown)| shown));
    assert!(browser.visible().contains("a  b"));
    for (index, (_, shown)) in keys.iter().enumerate() {
        browser.click(&format!("tr:nth-child({}) td a", index + 1), "");
        check(browser, "pre", &format!("of {shown}."));
    }
    for prefix in [r#""\x00""#, r#""a\t""#, "ключ"] {
        visit(browser, dev, "table?name=default/notes");
        browser.enter("input[name=prefix]", prefix);
        check(browser, "tbody:not(:has(tr + tr)) a", prefix.trim_end_matches('"'));
    }

    write(dev, &[(b"long", vec![0; 20_000])]);
    visit(browser, dev, "table?name=default/notes&key=long");
    check(browser, "section:has(pre)", "The first 16,384 of 20,000 bytes");
    check(browser, "section:has(pre)", "`halfmoon table get` shows all");
}

fn numbers_keep_their_digits(browser: &Browser, dev: &Dev) {
    let long = format!("1{}", "0".repeat(100));
    let values =
        [r#"{"b":10.0,"2":[{"value":1.50}],"1":"a  ,}\""}"#, &long, "0.12345678901234567890"];
    let keys: [&[u8]; 3] = [b"n1", b"n2", b"n3"];
    write(dev, &[0, 1, 2].map(|index| (keys[index], values[index].into())));
    visit(browser, dev, "table?name=default/notes&prefix=n");
    browser.until_shown("td a", "n3");
    assert_eq!(browser.texts("td[data-heading=Value]"), values);

    for number in ["20000000000000000001", "10.0", "1.50"] {
        let id = start(dev, &["echo", &format!(r#"{{"a":[],"wei":{number}}}"#)]);
        visit(browser, dev, &format!("call?id={id}"));
        browser.until_shown("h2", "Result");
        let shown = format!("{{\n  \"a\": [],\n  \"wei\": {number}\n}}");
        assert_eq!(browser.texts(".columns pre"), [shown.as_str(); 2]);
    }
}

fn wrong_input_keeps_the_forms(browser: &Browser, dev: &Dev) {
    visit(browser, dev, "call?id=");
    check(browser, ".notice", "32 hexadecimal digits");
    visit(browser, dev, "calls");
    browser.enter("input[name=function]", "my order");
    check(browser, "main:has(.search) .notice", "is not a name");
}

fn the_newest_calls_come_first(browser: &Browser, dev: &Dev) {
    const CALLS: usize = 1300;
    let engine = dev.engines[0];
    // A busy machine may refuse a start, or lose its answer.
    let start_some = move |client: usize| async move {
        for number in 0..CALLS / 20 {
            let key = format!("{client}-{number}");
            loop {
                let headers = [("idempotency-key", key.as_str())];
                let reply = post(engine, "/v1/functions/bill/start", &headers, "old").await;
                match reply.unwrap().status.as_u16() {
                    202 => break,
                    status => assert!([429, 503].contains(&status), "{status}"),
                }
            }
        }
    };
    block_on(async {
        let tasks: Vec<_> = (0..20).map(|client| tokio::spawn(start_some(client))).collect();
        for task in tasks {
            task.await.unwrap();
        }
        until("all calls to wait", async || {
            let status: Value =
                serde_json::from_slice(&get(engine, "/v1/status").await.body).unwrap();
            status["suspended"]["waiting"] == CALLS
        })
        .await;
    });
    let mut newest = [(); 20].map(|()| waiting(dev, "bill", "new")[..12].to_owned());
    newest.reverse();

    // The clock of the browser is a day ahead.
    visit(browser, dev, "queues");
    script(browser, "const now = Date.now; Date.now = () => now() + 86400000;");
    for query in ["limit=10", "limit=1000", "function=bill"] {
        browser.click("nav a", "Queues");
        browser.until_shown("h1", "Queues");
        browser.evaluate("location.hash = arguments[0];", &json!([format!("calls?{query}")]));
        browser.until_shown("td a", &newest[0]);
        assert_eq!(browser.texts("td:first-child a")[..10], newest[..10], "{query}");
    }
    let started = browser.texts("td[data-heading=Started]").swap_remove(0);
    browser.click("td a", &newest[0]);
    check(browser, ".summary dd", &started);
}

#[test]
fn a_token_that_only_reads_has_every_view_of_its_namespaces_and_no_act() {
    let scratch = Scratch::new();
    let Some(browser) = Browser::start(&scratch.path("browser")) else {
        return skip("the web page", "no chromedriver here; install chromium-driver");
    };
    let file = scratch.path("tokens");
    let tokens = ["--tokens", file.to_str().unwrap()];
    let add_token = |arguments: &[&str]| {
        text(&halfmoon(&[&["token", "add"], arguments, &tokens].concat()).stdout).trim().to_owned()
    };
    let admin = add_token(&["admin", "--rights", "admin"]);
    let of_all = add_token(&["all", "--rights", "read"]);
    let of_shop = add_token(&["shop", "--rights", "read", "--namespaces", "shop"]);
    let dev = Dev::start_with(&scratch.path("data"), &tokens);
    let run = |arguments: &[&str]| run(&dev, &[arguments, &["--token", &admin]].concat());

    let [own, other] = ["shop", "bank"].map(|namespace| {
        run(&["deploy", &example("notes"), "--namespace", namespace]);
        run(&["invoke", &format!("{namespace}.crash"), "x", "--async"]);
        let started = run(&["invoke", &format!("{namespace}.file"), "7", "--async"]);
        started.split_whitespace().last().unwrap().to_owned()
    });
    run(&["deploy", &example("notes"), "--namespace", "shop", "--env", "OTHER=version"]);

    visit(&browser, &dev, "overview");
    browser.enter("input[type=password]", &of_shop);
    for (view, selector, shown) in [
        ("overview", "tr:has(.badge.bad)", "shop.crash"),
        ("calls", "tbody:has(.badge.busy)", "KeyError: x"),
        (&format!("call?id={}", &own[..12]), "main:has(.log pre) .state code", "7"),
        ("functions", "td", "in use"),
        ("tables", "td", "1 object"),
        ("table?name=shop/notes&key=7", "pre", "7"),
        ("queues", "td", "shop.filing"),
        ("queue?name=shop.filing", "td", &own[..12]),
        ("schedules", "td", "shop.refuse"),
    ] {
        visit(&browser, &dev, view);
        check(&browser, selector, shown);
        let acts = "main button:not(form button), main [type=checkbox], main .notice.bad";
        assert_eq!(browser.texts(acts), [""; 0], "{view}");
        assert!(!browser.visible().contains("bank"), "{view}");
    }
    visit(&browser, &dev, &format!("call?id={other}"));
    check(&browser, ".notice", "was not found");
    visit(&browser, &dev, "table?name=bank/notes");
    check(&browser, ".notice", "not valid in the namespace bank");

    visit(&browser, &dev, "token");
    browser.enter("input[type=password]", &of_all);
    check(&browser, "td", "orders the log");
    check(&browser, "section:has(svg)", "Time to a result");
}
