//! `cargo xtask monitoring`: a real Prometheus watches a small cluster, with the alerts and the dashboard of
//! `deploy/monitoring`.
//!
//! Without a fault, no alert may fire. All metrics that the alerts and the documents name must exist, and
//! every query of the dashboard must have a result. A traced request must leave a span for each function that
//! ran for it. Then a storage node is killed, and the alerts for this must fire.

mod collector;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use collector::Collector;
use halfmoon_api::{Request, header};
use halfmoon_cluster::returned;
use serde_json::{Value, json};

use crate::cluster::Cluster;
use crate::gateways::Gateways;
use crate::process::ProcessTree;
use crate::run::{Tally, has, must_run, root, succeeds, target};
use crate::{Program, build};

/// The nodes of the cluster: their roles and numbers.
const NODES: [(&str, u32); 6] = [
    ("storage", 1),
    ("storage", 2),
    ("storage", 3),
    ("sequencer", 11),
    ("sequencer", 12),
    ("engine", 21),
];
/// The alerts that have to fire when one of the storage nodes is killed.
const EXPECTED_ALERTS: [&str; 2] = ["HalfmoonNodeDown", "HalfmoonQuorumAtRisk"];
/// The alert that may fire because this machine's own disk is nearly full.
const DISK_ALERT: &str = "HalfmoonDiskFillsUp";
/// The prefix of the metrics that only nodes with certificates have.
const CERTIFICATE_METRICS: &str = "halfmoon_certificate_";
/// How long the cluster and Prometheus may take for each step.
const STEP_MAX: Duration = Duration::from_mins(1);
/// The pause between two checks of a condition.
const PAUSE: Duration = Duration::from_millis(100);
/// A node logs the address of its metrics right after one of these texts.
const ADDRESS_TEXTS: [&str; 2] = ["metrics are served address=", "engine started http="];

/// The folder with the files that an operator installs.
fn operator_files() -> PathBuf {
    root().join("deploy/monitoring")
}

pub(crate) fn command(program: &Program) -> anyhow::Result<Tally> {
    let tally = run(program)?;
    tally.print_details();
    println!("{tally}");
    Ok(tally)
}

fn run(program: &Program) -> anyhow::Result<Tally> {
    if let Some(missing) = ["prometheus", "promtool"].into_iter().find(|program| !has(program)) {
        let why = format!("{missing} is not installed; Debian has it in the package prometheus");
        return Ok(Tally::skip("monitoring", why));
    }

    let mut tally = Tally::default();
    for arguments in [
        // Only the syntax, because the example names files that an operator has yet to add.
        &["check", "config", "--syntax-only", "prometheus.yml"][..],
        &["check", "rules", "alerts.yml"],
        &["test", "rules", "alerts.test.yml"],
    ] {
        let mut promtool = Command::new("promtool");
        let ok = succeeds(promtool.args(arguments).current_dir(operator_files()))?;
        tally.add(Tally::of(&format!("promtool {}", arguments.join(" ")), ok));
    }

    println!("$ monitoring");
    let folder = target().join(format!("monitoring-{}", std::process::id()));
    fs::create_dir_all(&folder)?;
    let outcome = watch(program, &folder);
    if outcome.is_ok() {
        fs::remove_dir_all(&folder)?;
    }
    let logs = format!("{} has the logs", folder.display());
    tally.add(Tally::judged("monitoring", outcome.context(logs)));
    Ok(tally)
}

/// Starts the cluster and Prometheus in `folder`, and runs the checks that the top of this file lists.
fn watch(program: &Program, folder: &Path) -> anyhow::Result<()> {
    let program = program.path()?;
    let cluster = Cluster { segment_mib: 1, ..Cluster::new(&program, folder.to_owned())? };
    let meta = cluster.meta()?;
    let found = ["found", "--without-authentication", "--meta"];
    let output = Command::new(&program).args(found).arg(&meta).output()?;
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let collector = Collector::start()?;
    let start = |(role, number)| Process::node(&cluster, role, number, &collector.endpoint());
    let mut nodes: Vec<Process> = NODES.into_iter().map(start).collect::<Result<_, _>>()?;
    let addresses: Vec<String> =
        nodes.iter().map(|node| node.logged_after(&ADDRESS_TEXTS)).collect::<Result<_, _>>()?;
    let prometheus = Prometheus::start(folder, &addresses)?;
    prometheus.wait_for(&format!("count(halfmoon_ready == 1) == {}", NODES.len()))?;

    // After the demo, all metrics have values.
    let mut demo = Command::new(&program);
    demo.args(["demo", "--quick", "--protocols", "halfmoon-read", "--cluster"]).arg(&meta);
    anyhow::ensure!(succeeds(demo.current_dir(folder))?, "the demo failed");
    deploy_queues(&program, &meta)?;
    prometheus.wait_for("halfmoon_queue_calls_waiting{queue=\"accounts\"} == 0")?;
    let firing = format!("ALERTS{{alertstate=\"firing\",alertname!=\"{DISK_ALERT}\"}}");
    prometheus.wait_for(&format!("absent({firing})"))?;
    prometheus.check_metrics_and_queries()?;

    let engine = NODES.iter().position(|(role, _)| *role == "engine").context("no engine")?;
    deploy_for_trace(&program, &meta)?;
    check_trace(addresses[engine].parse()?, &collector)?;

    // Dropping a node kills it.
    let killed = NODES.iter().rposition(|(role, _)| *role == "storage").context("no storage")?;
    drop(nodes.remove(killed));
    for alert in EXPECTED_ALERTS {
        prometheus.wait_for(&format!("ALERTS{{alertname=\"{alert}\",alertstate=\"firing\"}}"))?;
    }
    Ok(())
}

/// Deploys functions in queues. The demo has none, and only a queue has their metrics.
fn deploy_queues(program: &Path, meta: &str) -> anyhow::Result<()> {
    let mut deploy = Command::new(program);
    deploy.arg("deploy").arg(build::released()?.join("examples/orders"));
    must_run(deploy.args(["--env", "BANK=1", "--meta", meta]))
}

/// Deploys the functions of the demo, which has removed its own, and leaves a room and a seat to reserve.
fn deploy_for_trace(program: &Path, meta: &str) -> anyhow::Result<()> {
    let binary = program.to_str().context("the path of the program is not UTF-8")?;
    for arguments in [
        &["deploy", binary, "--namespace", "traced"][..],
        &["table", "put", "traced/rooms", "1", "1"],
        &["table", "put", "traced/seats", "1", "1"],
    ] {
        must_run(Command::new(program).args(arguments).args(["--meta", meta]))?;
    }
    Ok(())
}

/// Sends a request that belongs to a trace. The trace must have a span for the request, one for its attempt,
/// and one for each further function. The request and its attempt both have the name of the first function,
/// `frontend`. The parent of each span must be the span that started it.
fn check_trace(engine: SocketAddr, collector: &Collector) -> anyhow::Result<()> {
    let trace = format!("{:032x}", u64::from(std::process::id()));
    let body = r#"{"op":"reserve","id":"traced","hotel":1,"flight":1,"atomic":true}"#;
    let call = Request::invoke("traced.frontend", body).linearizable();
    let call = call.header(header::TRACEPARENT, format!("00-{trace}-00000000000000aa-01"));
    returned(Gateways::new(vec![engine]).call(call, STEP_MAX).context("the traced request")?)?;

    let expected = ["frontend", "frontend", "order", "reserve"];
    let start = Instant::now();
    loop {
        let spans = collector.trace(&trace);
        let text = |span: &Value, field: &str| span[field].as_str().unwrap_or("").to_owned();
        let mut names: Vec<String> = spans.iter().map(|span| text(span, "name")).collect();
        names.sort();
        if names.iter().map(|name| name.rsplit('.').next().unwrap_or(name)).eq(expected) {
            // The parent of each span is the one before it. The parent of the first one is the client's span.
            let mut parent = "00000000000000aa".to_owned();
            for function in ["frontend", "frontend", "reserve", "order"] {
                let is_child = |span: &&Value| {
                    text(span, "parentSpanId") == parent && text(span, "name").ends_with(function)
                };
                let child = spans.iter().find(is_child);
                parent = text(child.with_context(|| format!("{function}: {spans:?}"))?, "spanId");
            }
            return Ok(());
        }
        anyhow::ensure!(start.elapsed() < STEP_MAX, "the trace has only {names:?}");
        std::thread::sleep(PAUSE);
    }
}

/// A process that logs to a file. It is killed when this object is dropped.
struct Process {
    _processes: ProcessTree,
    log: PathBuf,
}

impl Process {
    fn node(cluster: &Cluster, role: &str, number: u32, collector: &str) -> anyhow::Result<Self> {
        let log = cluster.layout.root().join(format!("{role}-{number}.log"));
        let mut command = Command::new(&cluster.program);
        cluster.add_node(&mut command, role, number, File::create(&log)?)?;
        command.args(["--http", "127.0.0.1:0", "--log", "info"]);
        command.env("OTEL_EXPORTER_OTLP_ENDPOINT", collector);
        // No sampling: a request is traced only if its caller asks for a trace.
        command.env("OTEL_TRACES_SAMPLER_ARG", "0");
        Ok(Self { _processes: ProcessTree { child: command.spawn()? }, log })
    }

    /// Waits until the log has one of these texts, and returns the word after it.
    fn logged_after(&self, texts: &[&str]) -> anyhow::Result<String> {
        let start = Instant::now();
        loop {
            let log = fs::read_to_string(&self.log)?;
            let rest = texts.iter().find_map(|text| Some(log.split_once(text)?.1));
            // The word is complete once something follows it.
            if let Some((word, _)) = rest.and_then(|rest| rest.split_once(char::is_whitespace)) {
                return Ok(word.to_owned());
            }
            anyhow::ensure!(start.elapsed() < STEP_MAX, "{} has no address", self.log.display());
            std::thread::sleep(PAUSE);
        }
    }
}

struct Prometheus {
    _process: Process,
    url: String,
}

impl Prometheus {
    /// Starts Prometheus with the alerts that an operator installs, but without their delays, so that they
    /// fire at once. `promtool` tests the delays.
    fn start(folder: &Path, nodes: &[String]) -> anyhow::Result<Self> {
        let alerts = fs::read_to_string(operator_files().join("alerts.yml"))?;
        let is_delay = |line: &&str| line.trim_start().starts_with("for:");
        let alerts: Vec<&str> = alerts.lines().filter(|line| !is_delay(line)).collect();
        fs::write(folder.join("alerts.yml"), alerts.join("\n"))?;

        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": ["alerts.yml"],
            "scrape_configs": [
                { "job_name": "halfmoon", "static_configs": [{ "targets": nodes }] },
            ],
        });
        let file = folder.join("prometheus.yml");
        fs::write(&file, config.to_string())?;

        let mut command = Command::new("setpriv");
        command
            .args(["--pdeathsig", "KILL", "prometheus", "--web.listen-address=127.0.0.1:0"])
            .arg(format!("--config.file={}", file.display()))
            .arg(format!("--storage.tsdb.path={}", folder.join("prometheus").display()));
        let log = folder.join("prometheus.log");
        command.stdout(Stdio::null()).stderr(File::create(&log)?);
        let process = Process { _processes: ProcessTree::start(&mut command)?, log };
        let address = process.logged_after(&["msg=\"Listening on\" address="])?;
        Ok(Self { _process: process, url: format!("http://{address}") })
    }

    /// Returns the result of a query as text, with a line for each series.
    fn query(&self, query: &str) -> anyhow::Result<String> {
        let mut promtool = Command::new("promtool");
        let output = promtool.args(["query", "instant", &self.url, query]).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "{query}: {}", error.trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    /// Waits until a query has a result.
    fn wait_for(&self, query: &str) -> anyhow::Result<()> {
        let start = Instant::now();
        while self.query(query).unwrap_or_default().is_empty() {
            if start.elapsed() > STEP_MAX {
                let firing = self.query("ALERTS{alertstate=\"firing\"}")?;
                anyhow::bail!("{query} has no result; these alerts fire: {firing}");
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Checks that all metrics that the alerts and the documents name exist, and that all queries of the
    /// dashboard have results.
    fn check_metrics_and_queries(&self) -> anyhow::Result<()> {
        let mut names = BTreeSet::new();
        for file in ["deploy/monitoring/alerts.yml", "docs/operating/metrics.md"] {
            names.extend(metrics(&fs::read_to_string(root().join(file))?));
        }
        names.retain(|name| !name.starts_with(CERTIFICATE_METRICS));
        let queries = queries(&dashboard()?);

        let mut wrong = Vec::new();
        // A histogram has series such as `NAME_count`, but none that is just called `NAME`.
        let metrics = names.iter().map(|name| format!("{{__name__=~\"{name}(_count)?\"}}"));
        for query in metrics.chain(queries.iter().cloned()) {
            let result = self.query(&query)?;
            if result.is_empty() || result.contains("=> NaN") {
                wrong.push(format!("{query}: {result:?}"));
            }
        }
        println!("{} metrics and {} queries, {} wrong", names.len(), queries.len(), wrong.len());
        anyhow::ensure!(wrong.is_empty(), "no result:\n{}", wrong.join("\n"));
        Ok(())
    }
}

fn dashboard() -> anyhow::Result<Value> {
    Ok(serde_json::from_str(&fs::read_to_string(operator_files().join("dashboard.json"))?)?)
}

/// The names of Halfmoon's metrics in a text. A word that ends with `_` is only a prefix, not a name.
fn metrics(text: &str) -> BTreeSet<String> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    let is_metric = |word: &&str| word.starts_with("halfmoon_") && !word.ends_with('_');
    words.filter(is_metric).map(str::to_owned).collect()
}

/// The queries of a dashboard, for all clusters.
fn queries(dashboard: &Value) -> BTreeSet<String> {
    match dashboard {
        Value::Object(fields) => {
            let own = fields
                .get("expr")
                .and_then(Value::as_str)
                .map(|query| query.replace("$cluster", ".*").replace("$__rate_interval", "1m"));
            own.into_iter().chain(fields.values().flat_map(queries)).collect()
        }
        Value::Array(values) => values.iter().flat_map(queries).collect(),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => BTreeSet::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_alert_has_a_test_and_its_section_in_the_documents() {
        let read = |path: &str| fs::read_to_string(root().join(path)).unwrap();
        let (alerts, tests) =
            (read("deploy/monitoring/alerts.yml"), read("deploy/monitoring/alerts.test.yml"));
        let page = read("docs/operating/alerts.md");
        let sections: Vec<&str> =
            page.lines().filter_map(|line| line.strip_prefix("## Halfmoon")).collect();
        let mut names = BTreeSet::new();
        for alert in alerts.split("- alert: Halfmoon").skip(1) {
            let name = alert.split_whitespace().next().unwrap();
            assert!(tests.contains(&format!("alertname=\"Halfmoon{name}\"")), "{name}");
            let help = format!("help: docs/operating/alerts.md#halfmoon{}\n", name.to_lowercase());
            assert!(alert.contains(&help), "{name}");
            names.insert(name);
        }
        assert_eq!(names, sections.into_iter().collect());
    }

    #[test]
    fn queries_are_found_wherever_a_dashboard_has_them() {
        let board = json!({
            "panels": [
                { "targets": [{ "expr": "rate(a{cluster=~\"$cluster\"}[$__rate_interval])" }] },
                { "panels": [{ "targets": [{ "expr": "b" }, { "legendFormat": "c" }] }] },
            ],
        });
        let expected = ["b".to_owned(), "rate(a{cluster=~\".*\"}[1m])".to_owned()];
        assert_eq!(queries(&board), expected.into());
        assert!(queries(&dashboard().unwrap()).len() > 40);
        let names = metrics("halfmoon_a_total > 1, `halfmoon_…`, halfmoon_b{x=\"halfmoon\"}");
        assert_eq!(names, ["halfmoon_a_total".to_owned(), "halfmoon_b".to_owned()].into());
    }
}
