//! Settings, and the start and the stop of a cluster.

use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use rustix::process::{Signal, kill_process, kill_process_group};
use serde_json::{Value, json};

use crate::orders::{Acknowledged, check, send_some, send_until_gone};
use crate::support::{
    Dev, HALFMOON, Scratch, TIMEOUT, block_on, example, halfmoon, post, process, text,
};

/// Runs `halfmoon config` with this file and these arguments. The environment has nothing but these
/// variables.
fn config(file: &Path, environment: &[(&str, &str)], arguments: &[&str]) -> Output {
    Command::new(*HALFMOON)
        .env_clear()
        .envs(environment.iter().copied())
        .arg("--config")
        .arg(file)
        .arg("config")
        .args(arguments)
        .output()
        .unwrap()
}

#[test]
fn a_setting_comes_from_flag_environment_file_or_default_in_that_order() {
    let scratch = Scratch::new();
    let file = scratch.path("config.toml");
    let settings = "port = 1\nengines = 3\nsegment_mib = 5\ndata_dir = \"data\"\n";
    std::fs::write(&file, settings).unwrap();
    let environment = [("HALFMOON_PORT", "2"), ("HALFMOON_ENGINES", "4")];

    let output = config(&file, &environment, &["--port", "6", "--json"]);
    let config_output: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(config_output["file"], json!({"path": file, "found": true}));
    let setting = |name: &str| config_output["settings"][name].clone();
    assert_eq!(setting("port"), json!({"value": 6, "from": "flag"}));
    assert_eq!(setting("engines"), json!({"value": 4, "from": "environment"}));
    assert_eq!(setting("segment_mib"), json!({"value": 5, "from": "file"}));
    assert_eq!(setting("durability"), json!({"value": "flush", "from": "default"}));
    let data = scratch.path("data");
    assert_eq!(setting("data_dir"), json!({"value": data, "from": "file"}));

    // For people, each line names the source of a setting.
    let output = text(&config(&file, &environment, &["--port", "6"]).stdout);
    for source in ["--port", "HALFMOON_ENGINES", "default", file.to_str().unwrap()] {
        assert!(output.contains(source), "{source} in {output}");
    }
}

#[test]
fn the_settings_show_the_user_of_etcd_but_no_password() {
    let scratch = Scratch::new();
    let file = scratch.path("config.toml");
    std::fs::write(&file, "data_dir = \"data\"\n").unwrap();
    let shown = |address: &str| text(&config(&file, &[], &["--meta", address]).stdout);

    let output = shown("etcd://root@a:1");
    assert!(output.contains("etcd://root@a:1"), "{output}");
    let output = shown("etcd://root:sesame@a:1");
    assert!(output.contains("etcd://…@a:1") && !output.contains("sesame"), "{output}");
}

#[test]
fn an_error_in_the_file_names_the_file_the_line_and_the_allowed_settings() {
    let scratch = Scratch::new();
    let file = scratch.path("config.toml");
    std::fs::write(&file, "engines = 2\nprot = 1\n").unwrap();
    let output = config(&file, &[], &[]);
    assert_eq!(output.status.code(), Some(1));
    let message = text(&output.stderr);
    for part in [file.to_str().unwrap(), "line 2", "prot", "`port`", "`data_dir`"] {
        assert!(message.contains(part), "{part} in {message}");
    }

    let missing = scratch.path("missing.toml");
    let message = text(&config(&missing, &[], &[]).stderr);
    assert!(message.contains("missing.toml") && message.contains("cannot read"), "{message}");
    let message = text(&config(&file, &[("HALFMOON_PORT", "many")], &[]).stderr);
    assert!(message.contains("many") && message.contains("--port"), "{message}");
}

#[test]
fn an_error_names_the_variable_or_the_file_that_has_set_the_value() {
    let scratch = Scratch::new();
    let file = scratch.path("config.toml");
    let error = |settings: &str, environment: &[(&str, &str)], arguments: &str| {
        std::fs::write(&file, settings).unwrap();
        let mut command = Command::new(*HALFMOON);
        command.env_clear().env("HALFMOON_CONFIG", &file).envs(environment.iter().copied());
        let output =
            command.current_dir(scratch.path("")).args(arguments.split(' ')).output().unwrap();
        assert!(!output.status.success(), "{arguments}");
        text(&output.stderr)
    };

    let node = "run --role storage --node 1 --data-dir node";
    for (name, value, arguments) in [
        ("HALFMOON_PORT", "many", "config"),
        ("HALFMOON_ENGINES", "\"17\"", "config"),
        ("HALFMOON_TRANSPORT", "udp", "config"),
        ("HALFMOON_LOG", "loud", "config"),
        ("HALFMOON_CONFIG", "missing.toml", "config"),
        ("HALFMOON_NODE", "1", "restore backups"),
        ("HALFMOON_SEGMENT_MIB", "4", "demo --cluster meta"),
        ("HALFMOON_TLS_DIR", "no-certificates", "status"),
        ("HALFMOON_META", "no-metadata", node),
    ] {
        let message = error("", &[(name, value)], arguments);
        assert!(message.contains(&format!("is set by the variable {name}")), "{name}: {message}");
    }

    let message = error("tls_dir = \"no-certificates\"", &[], "status");
    assert!(
        message.contains(&format!("`tls_dir` is set by the file {}", file.display())),
        "{message}"
    );

    // The flag has overridden the variable.
    let message = error("", &[("HALFMOON_PORT", "1")], "config --port=many");
    assert!(message.contains("--port") && !message.contains("HALFMOON_PORT"), "{message}");
}

#[test]
fn the_variables_of_a_kubernetes_service_are_not_settings() {
    let scratch = Scratch::new();
    let file = scratch.path("config.toml");
    std::fs::write(&file, "port = 7\ndata_dir = \"data\"\n").unwrap();
    let environment = [
        ("HALFMOON_PORT", "tcp://127.0.0.1:8080"),
        ("HALFMOON_PORT_8080_TCP", "tcp://127.0.0.1:8080"),
        ("HALFMOON_SERVICE_HOST", "127.0.0.1"),
        ("HALFMOON_SERVICE_PORT", "8080"),
    ];

    let shown: Value =
        serde_json::from_slice(&config(&file, &environment, &["--json"]).stdout).unwrap();
    assert_eq!(shown["settings"]["port"], json!({"value": 7, "from": "file"}));
}

#[test]
fn the_file_in_the_home_directory_is_read_if_it_exists() {
    let scratch = Scratch::new();
    let home = scratch.path("home");
    let config_of = |home: &Path| {
        let mut command = Command::new(*HALFMOON);
        let output = command.env_clear().env("HOME", home).args(["config", "--json"]).output();
        serde_json::from_slice::<Value>(&output.unwrap().stdout).unwrap()
    };

    assert_eq!(config_of(&home)["file"]["found"], json!(false));
    let directory = home.join(".config/halfmoon");
    std::fs::create_dir_all(&directory).unwrap();
    std::fs::write(directory.join("config.toml"), "port = 7\n").unwrap();
    assert_eq!(config_of(&home)["settings"]["port"], json!({"value": 7, "from": "file"}));
}

#[test]
fn a_cluster_runs_as_its_file_says_and_commands_find_it_there() {
    let scratch = Scratch::new();
    let file = scratch.path("config.toml");
    std::fs::write(&file, "engines = 1\nport = 0\ndata_dir = \"data\"\nlog = \"debug\"\n").unwrap();
    let mut command = Command::new(*HALFMOON);
    command.arg("--config").arg(&file);
    let dev = Dev::start_by(command, &scratch.path("data"), &[]);
    assert_eq!(dev.engines.len(), 1);
    // The start of a worker is logged at this level only.
    dev.deploy(&example("each_kind"));
    assert!(halfmoon(&["invoke", "count", "visits", "--server", &dev.server()]).status.success());
    dev.until_logged("DEBUG");
    let output = halfmoon(&["--config", file.to_str().unwrap(), "status", "--json"]);
    assert!(output.status.success(), "{}", text(&output.stderr));

    // A directory that is named on the command line wins over a server in a file.
    std::fs::write(&file, "server = \"127.0.0.1:1\"\n").unwrap();
    let data = scratch.path("data");
    let data = data.to_str().unwrap();
    let output = halfmoon(&["--config", file.to_str().unwrap(), "status", "--data-dir", data]);
    assert!(output.status.success(), "{}", text(&output.stderr));
}

#[test]
fn a_port_in_use_is_named_before_anything_is_started() {
    let scratch = Scratch::new();
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let data = scratch.path("data");
    let output = halfmoon(&["dev", "--port", &port, "--data-dir", data.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(1));
    let message = text(&output.stderr);
    assert!(
        message.contains(&port) && message.contains("in use") && message.contains("--port"),
        "{message}"
    );
    assert!(!data.join("storage-1").exists(), "no node was started");

    let output = halfmoon(&["dev", "--port", "65535", "--data-dir", data.to_str().unwrap()]);
    assert!(text(&output.stderr).contains("lower --port"), "{}", text(&output.stderr));
}

#[test]
fn a_second_cluster_in_a_directory_is_refused_and_the_first_is_not_harmed() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let dev = Dev::start(&data);
    dev.deploy(*HALFMOON);
    let output = halfmoon(&["dev", "--port", "0", "--data-dir", data.to_str().unwrap()]);
    assert_eq!(output.status.code(), Some(1));
    let message = text(&output.stderr);
    assert!(
        message.contains("another cluster runs in") && message.contains("--data-dir"),
        "{message}"
    );
    block_on(async {
        assert_eq!(dev.result("order", &json!({"id": "a"}), None).await, json!(1));
    });
}

#[test]
fn everything_acknowledged_is_there_after_an_orderly_stop_under_load() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let acknowledged = Acknowledged::default();

    // A service manager sends the signal to the command alone. A terminal sends it to the whole process
    // group.
    for (round, signal, to_group) in
        [(0, Signal::TERM, false), (1, Signal::TERM, true), (2, Signal::INT, true)]
    {
        let mut in_own_group = Command::new(*HALFMOON);
        in_own_group.process_group(0);
        let dev = Dev::start_by(in_own_group, &data, &[]);
        if round == 0 {
            dev.deploy(*HALFMOON);
        }
        block_on(async {
            check(&dev, &acknowledged).await;
            send_some(&dev, &format!("round-{round}"), &acknowledged, 10).await;
            let kill = if to_group { kill_process_group } else { kill_process };
            kill(dev.pid(), signal).unwrap();
            // Requests go on while the cluster stops.
            send_until_gone(&dev, &format!("stop-{round}"), &acknowledged).await;
        });
        assert!(dev.wait_for_success(), "round {round}");
    }

    let dev = Dev::start(&data);
    block_on(check(&dev, &acknowledged));
}

/// Receives what processes report to their service manager.
struct ServiceManager {
    socket: UnixDatagram,
    directory: tempfile::TempDir,
}

impl ServiceManager {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = UnixDatagram::bind(directory.path().join("notify")).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        Self { socket, directory }
    }

    /// The value of `NOTIFY_SOCKET`, by which processes find the manager.
    fn address(&self) -> PathBuf {
        self.directory.path().join("notify")
    }

    /// Waits for the next message.
    fn receive(&self) -> String {
        let mut bytes = [0; 64];
        let len = self.socket.recv(&mut bytes).unwrap();
        text(&bytes[..len]).trim_end().to_owned()
    }
}

#[test]
fn a_service_manager_learns_when_a_cluster_or_a_node_is_ready_and_when_it_stops() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let manager = ServiceManager::new();
    let mut command = Command::new(*HALFMOON);
    command.env("NOTIFY_SOCKET", manager.address());
    let dev = Dev::start_by(command, &data, &[]);
    assert_eq!(manager.receive(), "READY=1");
    assert!(dev.stop());
    assert_eq!(manager.receive(), "STOPPING=1");

    let mut nodes = Nodes(Vec::new());
    for (role, node) in [("storage", "1"), ("storage", "2"), ("sequencer", "10")] {
        let child = Command::new(*HALFMOON)
            .env("NOTIFY_SOCKET", manager.address())
            .args(["run", "--role", role, "--node", node, "--meta"])
            .arg(data.join("meta"))
            .arg("--data-dir")
            .arg(data.join(format!("{role}-{node}")))
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        nodes.0.push(child);
        assert_eq!(manager.receive(), "READY=1");
    }

    while let Some(child) = nodes.0.last_mut() {
        kill_process(process(child.id()), Signal::TERM).unwrap();
        assert!(child.wait().unwrap().success());
        assert_eq!(manager.receive(), "STOPPING=1");
        nodes.0.pop();
    }
}

#[test]
fn a_healthy_node_reports_to_its_watchdog() {
    let scratch = Scratch::new();
    let meta = scratch.path("meta");
    assert!(halfmoon(&["found", "--meta", meta.to_str().unwrap()]).status.success());
    let manager = ServiceManager::new();
    let node = Command::new(*HALFMOON)
        .env("NOTIFY_SOCKET", manager.address())
        .env("WATCHDOG_USEC", "100000")
        .args(["run", "--role", "sequencer", "--node", "10", "--meta"])
        .arg(&meta)
        .arg("--data-dir")
        .arg(scratch.path("sequencer"))
        .stderr(Stdio::null())
        .spawn()
        .unwrap();

    let _node = Nodes(vec![node]);
    let mut expected = vec!["READY=1", "WATCHDOG=1", "WATCHDOG=1"];
    while !expected.is_empty() {
        let message = manager.receive();
        if let Some(index) = expected.iter().position(|expected| *expected == message) {
            expected.remove(index);
        }
    }
}

/// Processes that do not outlive the test.
struct Nodes(Vec<Child>);

impl Drop for Nodes {
    fn drop(&mut self) {
        for child in &mut self.0 {
            child.kill().ok();
            child.wait().ok();
        }
    }
}

#[test]
fn dev_leaves_the_cluster_alone_that_the_settings_name() {
    let scratch = Scratch::new();
    let (meta, file) = (scratch.path("real"), scratch.path("config.toml"));
    let meta = meta.to_str().unwrap();
    assert!(halfmoon(&["found", "--meta", meta, "--without-authentication"]).status.success());
    std::fs::write(&file, "meta = \"real\"\nserver = \"127.0.0.1:1\"\n").unwrap();

    let data = scratch.path("data");
    let refused = halfmoon(&["dev", "--meta", meta, "--data-dir", data.to_str().unwrap()]);
    assert!(text(&refused.stderr).contains("joins no other"), "{}", text(&refused.stderr));

    let more = ["--config", file.to_str().unwrap(), "--allowed-hosts", "ui.example"];
    let dev = Dev::start_with(&data, &more);
    assert!(dev.log().contains("leaves that one alone"), "{}", dev.log());
    let real = halfmoon_meta::open_existing(meta).unwrap();
    assert!(halfmoon_meta::nodes::list(&*real).unwrap().is_empty());

    // The cluster has no tokens, so only the pages of the named host may use it.
    for (origin, status) in [("http://ui.example", 404), ("http://site.example", 403)] {
        let headers = [("origin", origin)];
        let reply = block_on(post(dev.engines[0], "/v1/functions/f/invoke", &headers, ""));
        assert_eq!(reply.unwrap().status, status);
    }
}
