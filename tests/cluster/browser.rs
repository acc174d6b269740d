//! Headless Chromium for a test, by the WebDriver protocol.

use std::io::{BufRead as _, BufReader};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rustix::process::{Signal, geteuid, kill_process_group};
use serde_json::{Value, json};

use crate::support::{TIMEOUT, process};

/// Waits until an element that fits a selector has a text. Returns the element, or else the page's text.
const UNTIL_SHOWN: &str = "
    const [selector, text, ms, done] = arguments;
    const look = () => {
        const found = [...document.querySelectorAll(selector)].find((e) => e.textContent.includes(text));
        if (found) done(found);
    };
    new MutationObserver(look).observe(document.body, { childList: true, subtree: true });
    setTimeout(() => done(document.body.innerText), ms);
    look();";

pub struct Browser {
    driver: Child,
    agent: ureq::Agent,
    /// The address of the session, below which the driver takes commands.
    session: String,
}

impl Browser {
    /// Starts a browser that keeps its files in `profile`. `None` if this machine has no `chromedriver`.
    pub fn start(profile: &Path) -> Option<Self> {
        let mut command = Command::new("chromedriver");
        let mut driver =
            command.arg("--port=0").stdout(Stdio::piped()).process_group(0).spawn().ok()?;
        let mut lines = BufReader::new(driver.stdout.as_mut()?).lines().map_while(Result::ok);
        let port = lines.find_map(|line| {
            Some(line.split_once("successfully on port ")?.1.trim_end_matches('.').to_owned())
        });

        let config = ureq::Agent::config_builder().http_status_as_error(false).proxy(None);
        let session = format!("http://127.0.0.1:{}/session", port?);
        let mut browser = Self { driver, agent: config.build().into(), session };

        let profile = format!("--user-data-dir={}", profile.display());
        let mut flags = vec!["--headless", "--disable-gpu", "--disable-component-update", &profile];
        flags.push("--disable-background-networking");
        // The sandbox of Chromium does not start for root.
        flags.extend(geteuid().is_root().then_some("--no-sandbox"));
        let wanted = json!({
            "goog:chromeOptions": {"args": flags},
            "timeouts": {"script": null},
            // Each cluster with HTTPS has an authority of its own.
            "acceptInsecureCerts": true,
        });
        let session = browser.command("", &json!({"capabilities": {"alwaysMatch": wanted}}));
        browser.session = format!("{}/{}", browser.session, session["sessionId"].as_str()?);
        Some(browser)
    }

    /// Loads a page anew, so that nothing of the last view is left.
    pub fn open(&self, url: &str) {
        self.command("/url", &json!({"url": "about:blank"}));
        self.command("/url", &json!({"url": url}));
    }

    /// Waits until an element that fits a CSS selector has a text.
    pub fn until_shown(&self, selector: &str, text: &str) -> Value {
        let arguments = json!([selector, text, TIMEOUT.as_millis()]);
        let found =
            self.command("/execute/async", &json!({"script": UNTIL_SHOWN, "args": arguments}));
        assert!(found.is_object(), "no {selector} has {text:?}. The page says: {found}");
        found
    }

    /// Clicks on an element with a text.
    pub fn click(&self, selector: &str, text: &str) {
        self.until_shown(selector, text);
        // The page may have been drawn again meanwhile, so the element is looked for again.
        let script = "const all = [...document.querySelectorAll(arguments[0])];
            all.find((element) => element.textContent.includes(arguments[1])).click();";
        self.evaluate(script, &json!([selector, text]));
    }

    /// Types a text into a field, and presses Enter.
    pub fn enter(&self, selector: &str, text: &str) {
        self.until_shown(selector, "");
        let script = "const field = document.querySelector(arguments[0]);
            field.value = arguments[1];
            field.form.requestSubmit();";
        self.evaluate(script, &json!([selector, text]));
    }

    /// Fills in some fields of a form by their names, and presses its button. A text ticks a checkbox.
    pub fn submit(&self, form: &str, fields: &[(&str, &str)]) {
        self.until_shown(form, "");
        let script = "const form = document.querySelector(arguments[0]);
            for (const [name, value] of arguments[1]) {
                Object.assign(form.elements[name], { value, checked: true });
            }
            form.querySelector('button:not([type])').click();";
        self.evaluate(script, &json!([form, fields]));
    }

    /// The text that a person sees.
    pub fn visible(&self) -> String {
        self.evaluate("return document.body.innerText;", &json!([])).as_str().unwrap().to_owned()
    }

    /// The texts of all elements that fit a selector.
    pub fn texts(&self, selector: &str) -> Vec<String> {
        let script =
            "return [...document.querySelectorAll(arguments[0])].map((it) => it.textContent);";
        serde_json::from_value(self.evaluate(script, &json!([selector]))).unwrap()
    }

    /// What the window shows, as a PNG.
    pub fn screenshot(&self) -> Vec<u8> {
        let command = json!({"cmd": "Page.captureScreenshot", "params": {}});
        BASE64_STANDARD
            .decode(self.command("/goog/cdp/execute", &command)["data"].as_str().unwrap())
            .unwrap()
    }

    pub fn resize(&self, width: u32, height: u32) {
        let size =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": false});
        let command = json!({"cmd": "Emulation.setDeviceMetricsOverride", "params": size});
        self.command("/goog/cdp/execute", &command);
    }

    /// Runs the body of a function in the page.
    pub fn evaluate(&self, script: &str, arguments: &Value) -> Value {
        self.command("/execute/sync", &json!({"script": script, "args": arguments}))
    }

    fn command(&self, path: &str, parameters: &Value) -> Value {
        let request = self.agent.post(format!("{}{path}", self.session));
        let mut answer = request.send(parameters.to_string()).unwrap();
        let text = answer.body_mut().read_to_string().unwrap();
        assert!(answer.status().is_success(), "{path} {parameters}: {text}");
        serde_json::from_str::<Value>(&text).unwrap()["value"].take()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        kill_process_group(process(self.driver.id()), Signal::KILL).ok();
        self.driver.wait().ok();
    }
}
