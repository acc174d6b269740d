//! `examples/billing` under kills, with a second version and a rollback. At the end, its books have to agree
//! with those of the payment provider.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use halfmoon_meta::FileStore;
use halfmoon_wire::{NodeId, Role};
use ring::hmac;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

use crate::sleepers::{json, run, until_state};
use crate::sql::server::Server;
use crate::sql::set_secret;
use crate::support::{Dev, Scratch, block_on, children, example, halfmoon, post, process_of, text};
use crate::waiting::{until, until_changed};

const CUSTOMERS: usize = 200;
const MONTHS: [&str; 2] = ["2099-01", "2099-02"];
const API_KEY: &str = "the key of the provider";
const WEBHOOK_KEY: &str = "the key of the signatures";

fn name(customer: usize) -> String {
    format!("c{customer:03}")
}

/// The customers whose cards the provider declines.
fn late_payers() -> impl Iterator<Item = usize> {
    (0..CUSTOMERS).step_by(10)
}

fn record(customer: usize) -> Value {
    let card = if late_payers().any(|late| late == customer) { "empty" } else { "good" };
    json!({"card": card, "cents": 1000 + 2 * customer})
}

struct Provider {
    process: Child,
    output: PathBuf,
    /// The options of a deployment that uses this provider.
    variables: Vec<String>,
}

impl Provider {
    fn start(scratch: &Scratch) -> Self {
        let (output, certificate) = (scratch.path("books"), scratch.path("provider.pem"));
        let mut command = Command::new(example("billing_provider"));
        command.arg(&certificate).env("API_KEY", API_KEY).stdout(File::create(&output).unwrap());
        let process = command.spawn().unwrap();

        let read = |file| fs::read_to_string(file).unwrap();
        until_changed(&output, "the provider", || read(&output).ends_with('\n'));
        let variables = vec![
            format!("--env=PROVIDER={}", read(&output).trim()),
            format!("--env=PROVIDER_CA={}", read(&certificate)),
            "--env=REMIND_AFTER=1s".to_owned(),
        ];
        Self { process, output, variables }
    }

    /// The cents of all acts of one kind, by invoice.
    fn books(&self, act: &str) -> BTreeMap<String, Value> {
        let output = fs::read_to_string(&self.output).unwrap();
        let entries = output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let invoice = |entry: &Value| entry["invoice"].as_str().unwrap().to_owned();
        let entries = entries.filter(|entry| entry["act"] == act);
        entries.map(|entry| (invoice(&entry), entry["cents"].clone())).collect()
    }

    fn until_it_has(&self, count: usize, act: &str) {
        until_changed(&self.output, &format!("{count} {act}"), || self.books(act).len() >= count);
    }
}

impl Drop for Provider {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

fn deploy(dev: &Dev, program: &str, provider: &Provider) {
    let variables: Vec<&str> = provider.variables.iter().map(String::as_str).collect();
    run(dev, &[&["deploy", &example(program)], &variables[..]].concat());
}

fn set_up(dev: &Dev, scratch: &Scratch, provider: &Provider) {
    let file = scratch.path("input");
    let path = file.to_str().unwrap();
    for (secret, value) in [("api_key", API_KEY), ("webhook_key", WEBHOOK_KEY)] {
        fs::write(&file, value).unwrap();
        run(dev, &["secret", "set", secret, "--file", path]);
    }
    deploy(dev, "billing", provider);

    block_on(dev.result("subscribe", &json!([name(0), record(0)]), None));
    let line =
        |customer| format!("{}\n", json!({"key": name(customer), "value": record(customer)}));
    fs::write(&file, (1..CUSTOMERS).map(line).collect::<String>()).unwrap();
    run(dev, &["table", "import", "customers", path]);
}

/// Sends the webhook of a payment, signed with `key`. Returns the status of the answer.
fn pay(dev: &Dev, invoice: &str, key: &str) -> u16 {
    let signature =
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes()), invoice.as_bytes());
    let headers = [("X-Signature", &*BASE64_STANDARD.encode(signature))];
    block_on(post(dev.engines[0], "/v1/webhooks/paid", &headers, invoice)).unwrap().status.as_u16()
}

fn bill(dev: &Dev, month: &str) {
    run(dev, &["invoke", "bill", &format!("{month}-01T03:00:00+00:00"), "--async"]);
}

/// Waits until the cluster lists a call in this state whose reason has a text. Returns the call's id.
fn until_listed(dev: &Dev, state: &str, reason: &str) -> String {
    let mut id = None;
    block_on(until(reason, async || {
        let list = run(dev, &["invocations", "--state", state]);
        id = list.lines().find(|line| line.contains(reason)).map(|line| line[..32].to_owned());
        id.is_some()
    }));
    id.unwrap()
}

pub fn until_all_calls_have_ended(dev: &Dev) {
    let is_idle = async || json(dev, &["invocations"])["invocations"] == json!([]);
    block_on(until("the end of all calls", is_idle));
}

#[test]
fn the_example_has_under_200_lines() {
    assert!(include_str!("../../examples/billing/main.rs").lines().count() < 200);
}

#[test]
fn the_books_agree_after_kills_a_second_version_and_a_rollback() {
    let scratch = Scratch::new();
    let (data, mut provider) = (scratch.path("data"), Provider::start(&scratch));
    let dev = Dev::start(&data);
    let reports = start_reports(&dev, &mut provider);
    set_up(&dev, &scratch, &provider);

    // One customer pays in advance, and gets no reminder. Another one's record does not parse.
    assert_eq!(pay(&dev, "c010/2099-01", "a forged key"), 401);
    assert_eq!(pay(&dev, "c000/2099-01", WEBHOOK_KEY), 200);
    run(&dev, &["table", "put", "customers", "c007", r#"{"card": "good", "amount": 1014}"#]);

    bill(&dev, MONTHS[0]);
    provider.until_it_has(CUSTOMERS / 10, "charges");
    dev.kill_everything();
    let dev = Dev::start(&data);
    let stuck = until_listed(&dev, "retrying,parked", "c007");
    run(&dev, &["invocations", "cancel", &stuck, "--force"]);
    block_on(until_state(&dev, &stuck, "finished"));
    run(&dev, &["table", "put", "customers", "c007", &record(7).to_string()]);
    run(&dev, &["invocations", "retry", &stuck, "--repeat-effects"]);
    provider.until_it_has(CUSTOMERS, "charges");
    provider.until_it_has(late_payers().count() - 1, "reminders");

    // The renewals of late payers sleep through both releases.
    deploy(&dev, "billing_discounts", &provider);
    run(&dev, &["invoke", "discount", r#""c001""#]);
    bill(&dev, MONTHS[1]);
    provider.until_it_has(CUSTOMERS + CUSTOMERS / 10, "charges");
    let nodes = FileStore::open(data.join("meta")).unwrap();
    for worker in children(process_of(&nodes, Role::Engine, NodeId(21))) {
        kill_process(worker, Signal::KILL).ok();
    }
    kill_process(process_of(&nodes, Role::Storage, NodeId(1)), Signal::KILL).unwrap();
    run(&dev, &["rollback"]);
    let removed = halfmoon(&["invoke", "discount", r#""c001""#, "--server", &dev.server()]);
    assert!(text(&removed.stderr).contains("no such function"), "{}", text(&removed.stderr));
    provider.until_it_has(2 * CUSTOMERS, "charges");
    provider.until_it_has(2 * late_payers().count() - 1, "reminders");

    // The renewal has been woken for its reminder, and has run its beginning again.
    let sleeper = until_listed(&dev, "waiting", "c020/2099-02");
    assert_eq!(run(&dev, &["logs", &sleeper]).matches("charging 1040 cents").count(), 1);

    // One customer cancels after the payment, and one before it.
    for customer in [r#""c001""#, r#""c010""#] {
        run(&dev, &["invoke", "cancel", customer]);
    }
    for (customer, month) in late_payers().flat_map(|late| MONTHS.map(|month| (late, month))) {
        assert_eq!(pay(&dev, &format!("{}/{month}", name(customer)), WEBHOOK_KEY), 200);
    }
    provider.until_it_has(2, "refunds");
    until_all_calls_have_ended(&dev);
    audit(&dev, &provider);
    reports.inspect(|reports| audit_reports(reports, &provider));
}

/// Lets the service write its report, if PostgreSQL is installed.
fn start_reports(dev: &Dev, provider: &mut Provider) -> Option<Server> {
    let server = Server::start()?;
    server.sql("create table revenue (month text primary key, cents bigint)");
    set_secret(dev, "reports_db", &server.address());
    provider.variables.push("--env=REPORT=on".to_owned());
    Some(server)
}

fn audit_reports(reports: &Server, provider: &Provider) {
    let sum = |act: &str, month: &str| -> i64 {
        let books = provider.books(act).into_iter();
        books.filter(|(id, _)| id.ends_with(month)).filter_map(|(_, cents)| cents.as_i64()).sum()
    };
    let row = |month| format!("{month}|{}", sum("charges", month) - sum("refunds", month));
    assert_eq!(reports.sql("select * from revenue order by month"), MONTHS.map(row).join("\n"));
}

fn audit(dev: &Dev, provider: &Provider) {
    let mut expected = BTreeMap::new();
    for (customer, month) in (0..CUSTOMERS).flat_map(|all| MONTHS.map(|month| (all, month))) {
        expected.insert(format!("{}/{month}", name(customer)), record(customer)["cents"].clone());
    }
    expected.insert("c001/2099-02".to_owned(), json!(501));
    let refunds = ["c001/2099-02", "c010/2099-02"].map(|id| (id.to_owned(), expected[id].clone()));
    let refunds = BTreeMap::from(refunds);
    assert_eq!(provider.books("charges"), expected);
    assert_eq!(provider.books("refunds"), refunds);
    let reminders = provider.books("reminders");
    assert!(reminders.contains_key("c010/2099-01") && !reminders.contains_key("c000/2099-01"));

    let invoice = |(id, cents): (&String, &Value)| {
        let state = if refunds.contains_key(id) { "refunded" } else { "paid" };
        json!({"id": id, "cents": cents, "state": state})
    };
    let invoices: Vec<Value> = expected.iter().map(invoice).collect();
    let export = run(dev, &["table", "export", "invoices"]);
    let value = |line| serde_json::from_str::<Value>(line).unwrap()["value"].take();
    assert_eq!(export.lines().map(value).collect::<Vec<_>>(), invoices);
    assert_eq!(block_on(dev.result("invoices", &json!("c001"), None)), json!(invoices[2..4]));
    assert_eq!(json(dev, &["invocations", "--state", "failed"])["invocations"], json!([]));
}
