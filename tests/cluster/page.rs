//! The web page, in a browser.

mod addresses;
mod truth;

use std::time::SystemTime;

use halfmoon_api::functions::DeployQuery;
use halfmoon_api::{Client, Credentials, Request};
use serde_json::json;

use crate::browser::Browser;
use crate::sleepers::{json, run, until_state};
use crate::support::{Dev, Scratch, block_on, example, get, halfmoon, skip, text};
use crate::waiting::until;

/// A text that would change the page if it became markup, and that breaks an address unless it is encoded.
const MARKUP: &str = "<img src=x onerror=document.title=1><i>a&b#c%41+</i>";

/// The width of a wide window, and so of the picture in the docs.
const WIDTH: u32 = 1060;

/// Checks that a view shows a text, has no element from [`MARKUP`], and is no wider than the window.
fn check(browser: &Browser, selector: &str, text: &str) {
    browser.until_shown(selector, text);
    let script = "const { scrollWidth, clientWidth } = document.documentElement;
        const made = document.querySelectorAll('main img, dialog img, i');
        return [made.length, document.title, scrollWidth - clientWidth];";
    assert_eq!(browser.evaluate(script, &json!([])), json!([0, "Halfmoon", 0]), "{text}");
}

/// Presses a button, answers its dialog, and waits until the page says that the act is done.
fn act(browser: &Browser, verb: &str, fields: &[(&str, &str)]) {
    browser.click("main button", verb);
    browser.submit("dialog[open] form", fields);
    check(browser, "body:not(:has(dialog)) #message .good", verb);
}

fn look_at_every_view(browser: &Browser) {
    browser.click("nav a", "Overview");
    check(browser, "td", "orders the log");
    check(browser, "section:has(svg)", "Time to a result");

    browser.click(".figures a", "failed");
    check(browser, "td", &format!("refused {MARKUP}"));

    browser.click("nav a", "Calls");
    check(browser, "td", "waits for");
    browser.click("tr:has(.badge.busy) a", "");
    check(browser, ".subtitle", MARKUP);
    check(browser, ".state", MARKUP);
    check(browser, "pre", MARKUP);
    check(browser, ".step .result", MARKUP);
    check(browser, ".log pre", &format!("kept {MARKUP}"));

    browser.click("nav a", "Schedules");
    check(browser, "td", "Europe/Berlin");

    browser.click("nav a", "Tables");
    check(browser, "td", "3 objects");
    browser.click("td a", "default/notes");
    check(browser, "td", &u64::MAX.to_string());
    browser.enter("input[name=prefix]", &MARKUP[..9]);
    browser.until_shown("tbody:not(:has(tr + tr))", MARKUP);
    browser.click("td a", MARKUP);
    check(browser, "pre", MARKUP);

    browser.click("nav a", "Functions");
    check(browser, "td", "free_seat");
    check(browser, "td[data-heading=Program]", "notes");
}

#[test]
fn the_page_shows_text_as_text_and_acts_with_the_rights_of_its_token() {
    let scratch = Scratch::new();
    let Some(browser) = Browser::start(&scratch.path("browser")) else {
        return skip("the web page", "no chromedriver here; install chromium-driver");
    };

    let tokens = scratch.path("tokens");
    let tokens = ["--tokens", tokens.to_str().unwrap()];
    let add_token = |name: &str, rights: &str| {
        let output = halfmoon(&[&["token", "add", name, "--rights", rights], &tokens[..]].concat());
        text(&output.stdout).trim().to_owned()
    };
    let (admin, caller) = (add_token("admin", "admin"), add_token("caller", "invoke"));
    let front = add_token("front", "invoke,cancel");
    let dev = Dev::start_with(&scratch.path("data"), &tokens);
    let run = |arguments: &[&str]| run(&dev, &[arguments, &["--token", &admin]].concat());

    run(&["deploy", &example("order")]);
    run(&["deploy", &example("notes")]);
    run(&["table", "put", "notes", "largest", &u64::MAX.to_string()]);
    run(&["invoke", "refuse", MARKUP, "--async"]);
    let [signed, id] = ["signed", MARKUP].map(|note| {
        let started = run(&["invoke", "keep", note, "--key", note, "--async"]);
        started.split_whitespace().last().unwrap().to_owned()
    });
    let signature = json!([MARKUP, u64::MAX]).to_string();
    run(&["table", "resolve", "signatures", "signed", &signature]);

    // The page is served by an engine that has not run the calls.
    let page = format!("http://{}/ui", dev.engines[1]);
    browser.open(&page);
    check(&browser, ".notice", "needs a token");
    browser.enter("input[type=password]", &admin);
    browser.open(&format!("{page}#call?id={signed}"));
    check(&browser, "pre", &format!("{MARKUP}\",\n  {}", u64::MAX));
    for (width, height) in [(1280, 800), (360, 640)] {
        browser.resize(width, height);
        look_at_every_view(&browser);
    }

    // A struct of small numbers is valid UTF-8.
    let structs = scratch.path("structs.jsonl");
    let lines = [r#"{"key":"z1","base64":"BwAAAA=="}"#, r#"{"key":"z2","base64":"/0E="}"#];
    std::fs::write(&structs, lines.join("\n")).unwrap();
    run(&["table", "import", "notes", structs.to_str().unwrap()]);
    browser.open(&format!("{page}#table?name=notes&key=z2"));
    check(&browser, "td", "07 00 00 00");
    check(&browser, "pre", "ff 41");
    let started = run(&["invoke", "refuse", "a\u{1}", "--async"]);
    browser.open(&format!("{page}#call?id={}", started.split_whitespace().last().unwrap()));
    check(&browser, "pre", "61 01");

    browser.click("nav a", "Calls");
    browser.enter("input[name=function]", MARKUP);
    check(&browser, "main:has(.search):not(:has(table)) .notice.bad", "is not a name");

    // Each token is offered only what it may do.
    let call = format!("{page}#call?id={id}");
    let of_admin = ["Cancel", "Force cancel", "Resolve"];
    for (token, offered) in [(&caller, &[][..]), (&front, &["Cancel"]), (&admin, &of_admin)] {
        browser.open(&format!("{page}#token"));
        browser.enter("input[type=password]", token);
        browser.open(&call);
        browser.until_shown("h1 ~ .badge", "waiting");
        assert_eq!(browser.texts("main button"), offered);
    }

    browser.open(&format!("{page}#token"));
    check(&browser, "dd", "admin");
    browser.enter("input[type=password]", &front);
    browser.open(&format!("{page}#calls"));
    check(&browser, ".notice", "needs the right `read`");
    browser.enter("input[name=id]", &id);
    act(&browser, "Cancel", &[]);
    check(&browser, ".state", "the call was cancelled");

    drop(dev);
    check(&browser, ".notice", "The engine does not answer");
}

/// Opens a view of the second engine.
fn visit(browser: &Browser, dev: &Dev, view: &str) {
    browser.open(&format!("http://{}/ui#{view}", dev.engines[1]));
}

/// Opens a list once it has this many calls, and selects all of them.
fn select_all(browser: &Browser, dev: &Dev, query: &str, count: usize) {
    visit(browser, dev, &format!("calls?{query}"));
    browser.until_shown(&format!("tbody tr:nth-child({count}):last-child"), "");
    browser.click(".selection input", "");
}

fn deploy(dev: &Dev, program: &str, name: &str) {
    let client = Client::new(&dev.server(), &Credentials::default()).unwrap();
    let request =
        Request::deploy(std::fs::read(example(program)).unwrap(), &DeployQuery::default());
    block_on(client.send(&request.program(name))).unwrap();
}

fn start(dev: &Dev, arguments: &[&str]) -> String {
    json(dev, &[&["invoke", "--async"], arguments].concat())["id"].as_str().unwrap().to_owned()
}

/// Writes the picture that the docs have: the view down to its steps. This command makes it anew:
/// `HALFMOON_BLESS=1 cargo xtask test a_person_follows`.
fn write_picture(browser: &Browser) {
    let script = "document.documentElement.style.overflow = 'hidden';
        const { bottom } = document.querySelector('section:has(.steps)').getBoundingClientRect();
        return Math.ceil(bottom) + 14;";
    browser.resize(WIDTH, serde_json::from_value(browser.evaluate(script, &json!([]))).unwrap());
    let picture = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/images/call.png");
    std::fs::write(picture, browser.screenshot()).unwrap();
}

/// No call gets the result of another one that has run beside it.
fn show_calls_that_run_at_once(browser: &Browser) {
    let call = |at| json!({"kind": "call", "detail": "f", "at_ms": at, "depth": 0});
    let end = |at, it| json!({"kind": "end", "detail": "f", "at_ms": at, "depth": 1, "result": it});
    let steps = [call(1), call(2), end(3, "b"), end(4, "a"), call(5), end(6, "c")];
    let script = "return import(new URL('ui/steps.js', location)).then(({ steps }) =>
        [...steps(arguments[0], 'failed').querySelectorAll('li:not([hidden]) .step')]
            .map((it) => it.textContent));";
    let shown = browser.evaluate(script, &json!([{"steps": steps}]));
    let fold = "callf, 2 timesHide 4 steps";
    assert_eq!(shown, json!([fold, "callf", "callf", "endf→ b", "endf→ a", "callf→ c"]));

    let fan_out: Vec<_> = (0..50).map(call).chain((50..100).map(|at| end(at, "a"))).collect();
    let shown = browser.evaluate(script, &json!([{"steps": fan_out}]));
    assert_eq!(shown, json!(["callf, 50 timesShow 100 steps"]));
}

fn roll_back(browser: &Browser, dev: &Dev) {
    run(dev, &["deploy", &example("checkout"), "--env", "OTHER=version"]);
    visit(browser, dev, "functions");
    browser.click("main button", "Roll back");
    check(browser, "dialog h2", "of tickets?");
    browser.submit("dialog form", &[]);
    check(browser, "tr:has(.badge.good)", "tickets");
}

fn follow_an_order(browser: &Browser, dev: &Dev) {
    deploy(dev, "checkout", "tickets");
    // The time line is not to show the start of the first worker.
    run(dev, &["invoke", "hold_seat", "1A"]);
    let id =
        start(dev, &["checkout", r#"{"customer": "ada", "seat": "12A"}"#, "--key", "order-17"]);
    block_on(until_state(dev, &id, "waiting"));
    run(dev, &["table", "resolve", "confirmations", "order-17", "yes"]);

    visit(browser, dev, &format!("call?id={id}"));
    check(browser, "main:has(h1 ~ .good)", "T-1042");
    browser.until_shown("main:not(:has(button)) .step .good", "end");
    let kinds = [
        "call",
        "transaction",
        "wait",
        "read",
        "side effect",
        "failed attempt",
        "write",
        "spawn",
        "end",
    ];
    assert_eq!(browser.texts(".step .badge")[..], kinds);
    check(browser, "li:has(.badge.busy)", r#"hold_seat→ {"cents": 4900}"#);
    check(browser, "li:has(.badge.warn) .result", "r-4711");
    check(browser, "li:has(.badge.warn) .took", "s");
    check(browser, "li:has(.badge.bad) .error", "the provider answered 503");
    check(browser, ".summary dd", "tickets ");

    if std::env::var_os("HALFMOON_BLESS").is_some() {
        write_picture(browser);
    }

    browser.click(".step a", "");
    check(browser, "h1", "send_ticket");
    browser.click(".summary a", &id[..12]);
    check(browser, "h1", "checkout");
}

fn start_and_resolve(browser: &Browser, dev: &Dev) {
    let key = format!("ключ {MARKUP}");
    visit(browser, dev, "functions");
    check(browser, "td", MARKUP);
    browser.click("tr:has(a[href$=witness]) button", "Start");
    browser.submit("dialog form", &[("value", MARKUP), ("key", &key)]);
    check(browser, "dialog .notice", "not JSON");
    browser.submit("dialog form", &[("format", "text")]);
    check(browser, ".subtitle", &key);

    browser.until_shown(".state", "waits for its child");
    check(browser, ".step:has(a)", "childkeep as ");
    browser.click(".state a", "");
    browser.until_shown("h1", "keep");
    check(browser, ".step .result", MARKUP);
    act(browser, "Resolve", &[("value", &json!([MARKUP]).to_string())]);
    browser.until_shown("h1 ~ .badge", "succeeded");
    browser.click(".summary dd > span > a", "");
    check(browser, "main:has(.subtitle):has(h1 ~ .good) pre", &format!("[\n  \"{MARKUP}\""));

    visit(browser, dev, "calls");
    browser.submit(".search", &[("key", &key[..14])]);
    check(browser, "tbody:not(:has(tr + tr))", &key);
}

fn search_by_key_and_time(browser: &Browser, dev: &Dev) {
    let id = start(dev, &["keep", "early", "--key", "early"]);
    block_on(until_state(dev, &id, "waiting"));
    for (from, to, found) in [
        ("2001-01-01T00:00", "2200-01-01T00:00", "tbody"),
        ("2200-01-01T00:00", "", "main:not(:has(tbody)) section"),
        ("", "2001-01-01T00:00", "main:not(:has(tbody)) section"),
    ] {
        for key in ["", "early"] {
            visit(browser, dev, &format!("calls?function=keep&from={from}&to={to}&key={key}"));
            check(browser, found, if found == "tbody" { "early" } else { "no such call" });
        }
    }

    // A call that has waited counts from its start, and not from its last wake.
    let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    run(dev, &["table", "resolve", "signatures", "early", "x"]);
    visit(browser, dev, "calls?state=succeeded&function=keep");
    check(browser, "tbody tr:first-child", "early");
    for (engine, bound) in dev.engines.iter().flat_map(|it| [(it, "since_ms"), (it, "until_ms")]) {
        let path = format!("/v1/invocations?state=succeeded&{bound}={now_ms}");
        let list = text(&block_on(get(*engine, &path)).body);
        assert_eq!(list.contains(&id), bound == "until_ms", "{path}: {list}");
    }

    // No list has a call that has ended with an expected error.
    let refused = ["invoke", "decline", "", "--key", "declined", "--server", &dev.server()];
    assert!(!halfmoon(&refused).status.success());
    visit(browser, dev, "calls?key=declined");
    check(browser, "tr:has(.badge.bad)", "sold out");
}

fn repair_one(browser: &Browser, dev: &Dev) {
    let id = start(dev, &["crash", MARKUP]);
    visit(browser, dev, "calls?state=parked");
    check(browser, "td", &format!("KeyError: {MARKUP}"));
    browser.click("td a", &id[..12]);
    check(browser, ".state pre", "in crash\n    return notes[note]\n");
    check(browser, ".step .error", &format!("KeyError: {MARKUP}\n  File"));
    assert_eq!(browser.texts("main button"), ["Resume", "Cancel", "Force cancel"]);
    act(browser, "Resume", &[]);
    act(browser, "Cancel", &[]);
    browser.until_shown("h1 ~ .badge", "cancelled");
    act(browser, "Repeat effects", &[]);
    check(browser, ".summary dd", "retry of");

    // The undo call of `keep` fails.
    let id = start(dev, &["keep", &format!("undone {MARKUP}")]);
    visit(browser, dev, &format!("call?id={id}"));
    browser.until_shown("h1 ~ .badge", "waiting");
    act(browser, "Cancel", &[]);
    check(browser, ".step:has(.badge.bad)", &format!("undorefuserefused undone {MARKUP}"));
    visit(browser, dev, "calls?state=failed&function=refuse");
    browser.click("td a", "");
    check(browser, ".summary dd", &format!("undo in call {}", &id[..12]));
    assert_eq!(browser.texts("main button"), ["Retry", "Repeat effects", "Dismiss"]);
    act(browser, "Dismiss", &[]);
    visit(browser, dev, "calls?state=failed&function=refuse");
    check(browser, "section", "no such call");

    // The log has nothing of this call, so it cannot be retried.
    assert!(!halfmoon(&["invoke", "refuse", "told", "--server", &dev.server()]).status.success());
    visit(browser, dev, "calls?state=failed&function=refuse");
    browser.click("td a", "");
    check(browser, ".state pre", "refused told");
    assert!(browser.texts("main button").is_empty());
}

fn repair_many(browser: &Browser, dev: &Dev) {
    let start_many = |function, lines| {
        visit(browser, dev, "calls");
        browser.click("main button", "Start a call");
        let fields = [("function", function), ("value", lines), ("key", function), ("many", "on")];
        browser.submit("dialog form", &fields);
    };

    start_many("keep", "1\n2\n\n3\n");
    check(browser, "#message .good", "3 started");
    select_all(browser, dev, "state=waiting", 3);
    browser.click("tbody input", "");
    assert_eq!(browser.texts(".selection button"), ["Resolve", "Cancel", "Force cancel"]);
    act(browser, "Force cancel", &[]);
    select_all(browser, dev, "state=waiting", 1);
    act(browser, "Resolve", &[("value", "true")]);
    visit(browser, dev, "calls?state=cancelled&function=keep");
    check(browser, "tbody tr:nth-child(2)", "keep-");
    // The call that was told of its cancel earlier is listed here, too.
    check(browser, "tbody tr:nth-child(3):last-child", "the call was cancelled");
    visit(browser, dev, "calls?state=succeeded&function=keep");
    check(browser, "td", "keep-");

    // One call is not started, because its key has another input. A forced cancel has made no undo call.
    start(dev, &["refuse", "other", "--key", "refuse-2"]);
    start_many("refuse", "1\n2\n3");
    check(browser, "#message", "2 started, 1 refused.line 2: the idempotency key was used");

    visit(browser, dev, "calls?state=failed&function=refuse");
    browser.until_shown("tr:has(td .faint) ~ tr:has(td .faint) ~ tr:has(td .faint)", "unnoticed");
    browser.click(".selection input", "");
    browser.click("main button", "Dismiss");
    check(browser, "dialog h2", "Dismiss 3 of the 4 calls?");
    browser.submit("dialog form", &[]);
    check(browser, "tbody:not(:has(tr + tr))", "refused told");
}

#[test]
fn a_person_follows_starts_finds_and_repairs_calls() {
    let scratch = Scratch::new();
    let Some(browser) = Browser::start(&scratch.path("browser")) else {
        return skip("the page of a call", "no chromedriver here; install chromium-driver");
    };
    let dev = Dev::start(&scratch.path("data"));
    deploy(&dev, "notes", MARKUP);

    browser.resize(WIDTH, 1000);
    follow_an_order(&browser, &dev);
    show_calls_that_run_at_once(&browser);
    roll_back(&browser, &dev);
    search_by_key_and_time(&browser, &dev);
    browser.resize(360, 640);
    start_and_resolve(&browser, &dev);
    repair_one(&browser, &dev);
    repair_many(&browser, &dev);
}

#[test]
fn the_command_and_the_page_show_who_runs_and_who_waits_in_a_queue() {
    let scratch = Scratch::new();
    let dev = Dev::start_with(&scratch.path("data"), &[]);
    run(&dev, &["deploy", &example("notes")]);
    let [first, second] = [0; 2].map(|_| {
        let started = run(&dev, &["invoke", "file", MARKUP, "--async"]);
        let id = started.split_whitespace().last().unwrap().to_owned();
        block_on(until_state(&dev, &id, "waiting"));
        id
    });

    let listed = || json(&dev, &["queues"])["queues"][0]["waiting"] == 1;
    block_on(until("the count", async || listed()));
    let shown = run(&dev, &["queues", "filing", "--key", MARKUP]);
    assert!(shown.contains(&format!("key \"{MARKUP}\": 1 running, 1 waiting")), "{shown}");
    assert!(shown.contains(&format!("{second}  waiting  file")), "{shown}");
    assert!(run(&dev, &["invocations", "show", &second]).contains(&format!("behind {first}")));

    let Some(browser) = Browser::start(&scratch.path("browser")) else {
        return skip("the web page", "no chromedriver here; install chromium-driver");
    };
    for (width, height) in [(1280, 800), (360, 640)] {
        browser.resize(width, height);
        visit(&browser, &dev, "queues");
        check(&browser, "td", "1 at once");
        browser.click("td a", "filing");
        check(&browser, "td", &second[..12]);
        browser.enter("input[name=key]", "another");
        check(&browser, "main", "No call runs or waits.");
        browser.enter("input[name=key]", MARKUP);
        check(&browser, "td", MARKUP);
    }
}
