//! Acts as the operator of the cluster: runs commands and demos, and checks the results. The operator has the
//! `halfmoon` command, and the certificates and tokens that the playbooks have made.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use halfmoon_api::status::Status;

use super::machines::address;
use super::run::HOSTS;
use crate::process::ProcessTree;
use crate::run::{must_run, root};

/// The options of a demo that takes a few seconds.
const SHORT_DEMO: &str = "--quick";
/// The options of a demo for an emulated host, which is slow.
const SLOW_DEMO: &str = "--quick --rate 5";
/// The options of a demo of two minutes.
const LONG_DEMO: &str = "--slices 2 --seconds 60 --rate 20";
/// A demo prints this before its first request.
const DEMO_BEGINS: &str = "deployed and populated";
/// How long lanes may take to use RDMA. If an emulated host is too slow for a lane's first write, the lane
/// tries RDMA again later.
const LANES_MAX: Duration = Duration::from_mins(5);
/// How long Prometheus may take to reach all nodes.
const PROMETHEUS_MAX: Duration = Duration::from_secs(30);
/// How long a call may be without an answer while the cluster is changed.
const CALL_MAX: Duration = Duration::from_secs(30);
/// The pause between two checks of a condition.
const POLL_EVERY: Duration = Duration::from_millis(100);
/// Where Prometheus listens. No other program is in this network.
const PROMETHEUS: &str = "127.0.0.1:9090";

/// Where the playbooks put certificates and tokens: beside the inventory.
const CREDENTIALS: &str = "inventory.pki";

#[derive(Clone, Copy)]
pub(super) struct Operator<'a> {
    program: &'a Path,
    folder: &'a Path,
    /// The hosts whose etcd the operator's commands ask.
    hosts: &'a [u8],
}

/// A running demo. It makes load, and audits every effect at the end.
pub(super) struct Demo {
    process: Child,
    output: BufReader<ChildStdout>,
    /// The output so far.
    text: String,
}

impl Demo {
    fn start(command: &mut Command) -> anyhow::Result<Self> {
        let mut process = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let output = BufReader::new(process.stdout.take().context("no output")?);
        Ok(Self { process, output, text: String::new() })
    }

    /// Waits until the demo begins to send requests. Until then, the demo needs all engines to be up.
    fn wait_for_requests(mut self) -> anyhow::Result<Self> {
        while !self.text.contains(DEMO_BEGINS) {
            if self.output.read_line(&mut self.text)? == 0 {
                return self.finish().and_then(|()| anyhow::bail!("the demo sent nothing"));
            }
        }
        Ok(self)
    }

    /// Waits for the end of the demo. It has to succeed, with a clean audit.
    pub(super) fn finish(mut self) -> anyhow::Result<()> {
        self.output.read_to_string(&mut self.text)?;
        let output = self.process.wait_with_output()?;
        let (text, error) = (self.text, String::from_utf8_lossy(&output.stderr));
        anyhow::ensure!(output.status.success(), "{text}{error}");
        println!("  demo: {}", text.lines().last().unwrap_or_default());
        Ok(())
    }
}

impl<'a> Operator<'a> {
    pub(super) fn new(program: &'a Path, folder: &'a Path, hosts: &'a [u8]) -> Self {
        Self { program, folder, hosts }
    }

    /// Makes the operator ask the etcd of other hosts.
    pub(super) fn with_hosts(self, hosts: &'a [u8]) -> Self {
        Self { hosts, ..self }
    }

    /// The certificate or token of this name that the playbooks have made.
    pub(super) fn credentials(&self, name: &str) -> PathBuf {
        self.folder.join(CREDENTIALS).join(name)
    }

    /// The environment variables that an administrator sets, as the documents say.
    pub(super) fn environment(&self) -> Vec<(&'static str, String)> {
        let servers = self.hosts.iter().map(|number| format!("{}:2379", address(*number)));
        let servers = servers.collect::<Vec<_>>().join(",");
        vec![
            ("HALFMOON_META", format!("etcds://{servers}/halfmoon")),
            ("HALFMOON_TLS_DIR", self.credentials("admin").display().to_string()),
            ("HALFMOON_TOKEN", format!("@{}", self.credentials("admin.token").display())),
        ]
    }

    /// A `halfmoon` command with the administrator's environment. The variable `without` is left out; an
    /// empty name leaves out none.
    fn command(&self, without: &str) -> Command {
        let mut command = Command::new(self.program);
        command.env_clear().env("HOME", self.folder).current_dir(self.folder).stdin(Stdio::null());
        command.envs(self.environment().into_iter().filter(|(name, _)| *name != without));
        command
    }

    /// Runs a command, which has to succeed. Returns its output.
    pub(super) fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.command("").args(arguments).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "{arguments:?}: {error}");
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn start_demo(&self, options: &str) -> anyhow::Result<Demo> {
        let mut demo = self.command("");
        let [(_, meta), ..] = &self.environment()[..] else { anyhow::bail!("no metadata") };
        demo.args(["demo", "--protocols", "halfmoon-read", "--cluster", meta]);
        demo.args(options.split(' '));
        Demo::start(&mut demo)
    }

    pub(super) fn short_demo(&self) -> anyhow::Result<()> {
        self.start_demo(SHORT_DEMO)?.finish()
    }

    pub(super) fn slow_demo(&self) -> anyhow::Result<()> {
        self.start_demo(SLOW_DEMO)?.finish()
    }

    /// Waits until `halfmoon status` shows that an engine has lanes over the transport `used`, and none over
    /// `unused`.
    pub(super) fn wait_for_lanes(&self, used: &str, unused: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        loop {
            let Status { transport, .. } = serde_json::from_str(&self.run(&["status", "--json"])?)?;
            let traffic = |name| if name == "rdma" { &transport.rdma } else { &transport.tcp };
            let (lanes, bytes) = (traffic(used).lanes, traffic(used).bytes);
            if lanes > 0 && traffic(unused).lanes == 0 {
                println!("  {used}: {lanes} lanes, {bytes} bytes; {unused}: 0 lanes");
                return Ok(());
            }
            anyhow::ensure!(began.elapsed() < LANES_MAX, "{transport:?}");
            std::thread::sleep(POLL_EVERY);
        }
    }

    /// Starts a demo that goes on while a host is replaced. Returns once the demo has begun to send requests.
    pub(super) fn long_demo(&self) -> anyhow::Result<Demo> {
        self.start_demo(LONG_DEMO)?.wait_for_requests()
    }

    /// Runs demos, one after the other, while `change` changes the cluster.
    pub(super) fn under_load<T>(
        &self,
        change: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        beside(change, || self.short_demo())
    }

    /// Counts with one call after the other, while `change` changes the cluster. A call is sent again until
    /// it has an answer. Each has to count once.
    pub(super) fn while_counting<T>(
        &self,
        counter: &str,
        token: &Path,
        authority: &Path,
        change: impl FnOnce() -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let servers = HOSTS.map(|number| format!("https://{}:8080", address(number))).join(",");
        let count = |number: u32| {
            let mut call = Command::new(self.program);
            call.env_clear().args(["invoke", "count", counter, "--server", &servers]);
            call.arg(format!("--key={counter}-{number}"))
                .arg(format!("--token=@{}", token.display()));
            call.arg("--ca").arg(authority);

            let began = Instant::now();
            loop {
                let output = call.output()?;
                let text =
                    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
                if output.status.success() {
                    anyhow::ensure!(
                        text.trim() == number.to_string(),
                        "call {number} counted {text}"
                    );
                    return Ok(began.elapsed());
                }
                anyhow::ensure!(began.elapsed() < CALL_MAX, "call {number}: {text}");
                std::thread::sleep(POLL_EVERY);
            }
        };

        let (mut calls, mut longest) = (0, Duration::ZERO);
        let result = beside(change, || {
            calls += 1;
            longest = longest.max(count(calls)?);
            std::thread::sleep(POLL_EVERY);
            Ok(())
        });
        println!("  {calls} calls counted once each; the longest took {longest:.1?}");
        result
    }

    /// Checks that commands work with nothing but the file that the playbooks write.
    pub(super) fn check_settings_file(&self) -> anyhow::Result<()> {
        let server = format!("https://{}:8080", address(HOSTS[0]));
        let bench = ["bench", "log", "--cluster", "--seconds=1"];
        for arguments in [&["functions"][..], &["node", "list", "--server", &server], &bench] {
            let mut command = Command::new(self.program);
            command.env_clear().env("HALFMOON_CONFIG", self.credentials("halfmoon.toml"));
            must_run(command.args(arguments))?;
        }
        let settings = fs::read_to_string(self.credentials("halfmoon.toml"))?;
        anyhow::ensure!(settings.contains("server = \"https://"), "no engine is named: {settings}");
        Ok(())
    }

    /// Moves the directory with the certificates and tokens away. Returns where it is now.
    pub(super) fn lose_credentials(&self) -> anyhow::Result<PathBuf> {
        let lost = self.folder.join("lost.pki");
        fs::rename(self.folder.join(CREDENTIALS), &lost)?;
        Ok(lost)
    }

    /// Checks that commands without a token, or without a certificate, are refused.
    pub(super) fn check_refusals(&self) -> anyhow::Result<()> {
        self.run(&["functions"])?;
        for (missing, why) in [("HALFMOON_TOKEN", "token"), ("HALFMOON_TLS_DIR", "certificate")] {
            let output = self.command(missing).arg("functions").output()?;
            let error = String::from_utf8_lossy(&output.stderr);
            let is_refused = !output.status.success() && error.contains(why);
            anyhow::ensure!(is_refused, "without {missing}: {error:?}");
        }
        Ok(())
    }

    /// Whether the cluster accepts a command with this certificate.
    pub(super) fn is_accepted(&self, certificate: &str) -> anyhow::Result<bool> {
        let mut list = self.command("HALFMOON_TLS_DIR");
        list.env("HALFMOON_TLS_DIR", self.credentials(certificate)).args(["node", "list"]);
        Ok(list.output()?.status.success())
    }

    pub(super) fn deploy(&self, functions: &Path) -> anyhow::Result<()> {
        self.run(&["deploy", functions.to_str().context("no text")?]).map(drop)
    }

    /// Checks that a function which looks for files, and for other processes, finds none.
    pub(super) fn check_sandbox(&self, function: &Path) -> anyhow::Result<()> {
        self.deploy(function)?;
        let found = self.run(&["invoke", "pry", r#"["/var/lib", "/etc/halfmoon", "/run"]"#])?;
        anyhow::ensure!(found == "[]", "{found}");
        Ok(())
    }

    /// Adds one to a counter, and checks that it then has this value.
    pub(super) fn check_next_count(&self, expected: &str) -> anyhow::Result<()> {
        let count = self.run(&["invoke", "count", "visits"])?;
        anyhow::ensure!(count == expected, "the count is {count}, and not {expected}");
        Ok(())
    }

    /// Checks that the storage node with this number is a spare.
    pub(super) fn check_spare(&self, number: u8) -> anyhow::Result<()> {
        let listed: serde_json::Value =
            serde_json::from_str(&self.run(&["node", "list", "--json"])?)?;
        let mut nodes = listed["nodes"].as_array().into_iter().flatten();
        let is_spare = nodes.any(|node| node["node"] == number && node["state"] == "spare");
        anyhow::ensure!(is_spare, "{listed}");
        Ok(())
    }

    /// Runs Prometheus with its example settings, and the targets that the playbooks have written. Checks
    /// that it reaches this many nodes.
    pub(super) fn check_prometheus(&self, nodes: usize) -> anyhow::Result<()> {
        let folder = self.folder.join("prometheus");
        must_run(Command::new("cp").arg("-rT").arg(root().join("deploy/monitoring")).arg(&folder))?;
        for file in ["ca.pem", "prometheus.token", "targets.yml"] {
            fs::copy(self.credentials(file), folder.join(file))?;
        }
        let settings = folder.join("prometheus.yml");
        fs::write(&settings, fs::read_to_string(&settings)?.replace("15s", "1s"))?;

        let mut command = Command::new("prometheus");
        command.current_dir(&folder).arg("--config.file=prometheus.yml");
        command
            .arg(format!("--storage.tsdb.path=data-{nodes}"))
            .arg(format!("--web.listen-address={PROMETHEUS}"));
        let log = fs::File::create(folder.join("log"))?;
        let _process = ProcessTree::start(command.stdout(log.try_clone()?).stderr(log))?;

        let ask = |query: &str| -> anyhow::Result<String> {
            let mut promtool = Command::new("promtool");
            promtool.args(["query", "instant", &format!("http://{PROMETHEUS}"), query]);
            Ok(String::from_utf8_lossy(&promtool.output()?.stdout).trim().to_owned())
        };

        let began = Instant::now();
        while ask(&format!("count(up == 1) == {nodes}"))?.is_empty() {
            let missing = ask("up == 0")?;
            anyhow::ensure!(
                began.elapsed() < PROMETHEUS_MAX,
                "Prometheus does not reach {missing}"
            );
            std::thread::sleep(POLL_EVERY);
        }
        Ok(())
    }

    /// Writes a script that runs a command as this operator. `ansible` has the environment variables for
    /// playbooks.
    pub(super) fn write_script(
        &self,
        ansible: &[(&'static str, String)],
    ) -> anyhow::Result<PathBuf> {
        let mut text = "#!/bin/sh\n".to_owned();
        for (name, value) in self.environment().iter().chain(ansible) {
            text.push_str(&format!("export {name}='{value}'\n"));
        }
        let programs = self.program.parent().context("no folder")?.display();
        text.push_str(&format!("export PATH='{programs}':\"$PATH\"\n"));
        text.push_str(&format!("cd '{}'\n", root().join("deploy").display()));
        text.push_str("[ \"$#\" -gt 0 ] || set -- bash\nexec \"$@\"\n");

        let file = self.folder.join("operator");
        fs::write(&file, text)?;
        fs::set_permissions(&file, fs::Permissions::from_mode(0o755))?;
        Ok(file)
    }
}

/// Calls `load` again and again, for as long as `change` runs.
fn beside<T>(
    change: impl FnOnce() -> anyhow::Result<T>,
    mut load: impl FnMut() -> anyhow::Result<()> + Send,
) -> anyhow::Result<T> {
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let load = scope.spawn(|| {
            while !is_over.load(Ordering::Acquire) {
                load()?;
            }
            anyhow::Ok(())
        });
        let result = change();
        is_over.store(true, Ordering::Release);
        load.join().map_err(|_| anyhow::anyhow!("the load panicked"))??;
        result
    })
}
