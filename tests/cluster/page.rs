//! The web page, in a browser.

use serde_json::json;

use crate::browser::Browser;
use crate::sleepers::run;
use crate::support::{Dev, Scratch, example, halfmoon, skip, text};

/// A text that would change the page if it became markup, and that breaks an address unless it is encoded.
const MARKUP: &str = "<img src=x onerror=document.title=1><i>a&b#c%41+</i>";

/// Checks that a view shows a text, has no element from [`MARKUP`], and is no wider than the window.
fn check(browser: &Browser, selector: &str, text: &str) {
    browser.until_shown(selector, text);
    let script = "const { scrollWidth, clientWidth } = document.documentElement;
        return [document.querySelectorAll('main img, i').length, document.title, scrollWidth - clientWidth];";
    assert_eq!(browser.evaluate(script, &json!([])), json!([0, "Halfmoon", 0]), "{text}");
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
    check(browser, "dd", MARKUP);
    check(browser, "pre", MARKUP);
    check(browser, "tr:has(.track)", MARKUP);
    check(browser, "td", &format!("kept {MARKUP}"));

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

    browser.click("nav a", "Calls");
    browser.enter("input[name=function]", MARKUP);
    check(&browser, "main:not(:has(table))", "");

    // A token that may not cancel sees the call, and is refused.
    let call = format!("{page}#call?id={id}");
    for (token, outcome) in [(&caller, "does not have the right `cancel`"), (&admin, "accepted")] {
        browser.click("header a", "Token");
        browser.until_shown("main:not(:has(.notice))", "forgets the token");
        browser.enter("input[type=password]", token);
        browser.open(&call);
        browser.until_shown(".badge", "waiting");
        browser.click("button", "Cancel");
        check(&browser, "#message", outcome);
    }
    check(&browser, "dd", "the call was cancelled");

    drop(dev);
    check(&browser, ".notice", "The engine does not answer");
}
