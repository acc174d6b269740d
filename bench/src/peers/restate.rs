//! Starts Restate, with *handlers* for this benchmark. Handlers are what Restate calls its functions.
//!
//! At each start, Restate asks GitHub for its newest release, and no setting prevents that. So Restate runs
//! in its own network namespace, which has no route to the outside. Clients reach it through a socket in its
//! directory.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use serde_json::json;

use super::connection::{Address, Socket};
use super::server::find_program;

/// The program of the package `bench/restate`.
const RUST_HANDLERS: &str = "halfmoon-restate-handlers";
const NODE_HANDLERS: &str = include_str!("restate.mjs");
/// The oldest version of Node.js in which Restate's handlers are measured.
const NODE_VERSION_MIN: u32 = 26;
/// Starts the handlers (from `$2` on), and then executes the server (`$1`). The handlers end with the server.
const SCRIPT: &str = r#"
PATH="$PATH:/usr/sbin:/sbin" ip link set lo up || exit 1
server=$1
shift
setpriv --pdeathsig KILL "$@" &
exec "$server" --node-name bench --base-dir data --bind-ip 127.0.0.1 --advertised-host 127.0.0.1 \
    --log-filter warn
"#;

/// The language of the handlers that are used.
pub(super) fn language() -> &'static str {
    if find_program(RUST_HANDLERS).is_some() { "Rust" } else { "Node.js" }
}

/// The command that starts the server in this directory.
pub(super) fn command(directory: &Path) -> anyhow::Result<Command> {
    let modules = modules().context("it is not installed")?;
    let handlers = match find_program(RUST_HANDLERS) {
        Some(program) => vec![program],
        None => {
            node_handlers(&modules, directory).context("its handlers in Rust are not installed")?
        }
    };

    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--net"]);
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    command.args(["sh", "-c", SCRIPT, "restate"]).arg(server(&modules)).args(handlers);
    command.current_dir(directory).env("RESTATE_DISABLE_TELEMETRY", "true");
    command.env_remove("MALLOC_CONF");
    Ok(command)
}

/// Writes the handlers for Node.js into the directory. Returns the words that run them.
fn node_handlers(modules: &Path, directory: &Path) -> anyhow::Result<Vec<PathBuf>> {
    anyhow::ensure!(
        modules.join("@restatedev/restate-sdk").is_dir(),
        "nor is its library for Node.js"
    );
    let node = find_program("node").context("nor is Node.js")?;

    let version = Command::new(&node).arg("--version").output()?.stdout;
    let version = String::from_utf8_lossy(&version).trim().to_owned();
    let major =
        version.trim_start_matches('v').split('.').next().and_then(|text| text.parse().ok());
    let is_new_enough = major.is_some_and(|major: u32| major >= NODE_VERSION_MIN);
    anyhow::ensure!(
        is_new_enough,
        "the others need Node.js {NODE_VERSION_MIN} or later, and this is {version}"
    );

    std::fs::write(directory.join("handlers.mjs"), NODE_HANDLERS)?;
    symlink(modules, directory.join("node_modules"))?;
    Ok(vec![node, "handlers.mjs".into()])
}

/// The address where the server takes calls.
pub(super) fn ingress(directory: &Path) -> Address {
    Address::File(directory.join("data/bench/ingress.sock"))
}

/// Tells the server where the handlers are.
pub(super) async fn register(directory: &Path) -> anyhow::Result<()> {
    let admin = Address::File(directory.join("data/bench/admin.sock"));
    // With `force`, the registration can be repeated.
    let handlers = json!({ "uri": "http://127.0.0.1:9080", "force": true }).to_string();
    Socket::connect(&admin).await?.post("/deployments", &handlers).await
}

/// The directory in which npm has installed the server. It is `node_modules` in the working directory, or
/// `../lib/node_modules` relative to a directory in `PATH`.
fn modules() -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut candidates = vec![std::env::current_dir().ok()?.join("node_modules")];
    for programs in std::env::split_paths(&path) {
        candidates.push(programs.join("../lib/node_modules"));
    }

    candidates.into_iter().find(|modules| server(modules).is_file())
}

/// The server's program among the modules.
fn server(modules: &Path) -> PathBuf {
    let processor = if cfg!(target_arch = "aarch64") { "arm64" } else { "x64" };
    modules.join(format!("@restatedev/restate-server-linux-{processor}/bin/restate-server"))
}
