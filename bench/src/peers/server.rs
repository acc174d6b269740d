//! Starts other systems, with the settings that their manuals recommend for durable data.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use tokio::time::Instant;

use super::by_hand::KeptClients;
use super::connection::{Address, Connection, Socket};
use super::{Peer, restate};

/// How long a system may take to come up.
const UP_WITHIN: Duration = Duration::from_secs(30);
/// Where Debian has the programs of `PostgreSQL`, with a directory for each version. These directories are
/// not in `PATH`.
const POSTGRES_VERSIONS: &str = "/usr/lib/postgresql";
/// The user as which `PostgreSQL` runs if this process runs as root. `PostgreSQL` refuses to run as root.
const POSTGRES_USER: &str = "postgres";

/// A running system. It ends when this value is dropped, or when this process ends.
pub(crate) struct Server {
    pub(super) peer: Peer,
    pub(crate) address: Address,
    process: Child,
    pub(super) kept: KeptClients,
}

impl Server {
    /// Starts the system with its data in this directory, and waits until it works.
    pub(crate) async fn start(peer: Peer, directory: &Path) -> anyhow::Result<Self> {
        make_empty(directory)?;
        let free = free_address()?;
        let (command, address) = match peer {
            Peer::Redis => (redis(directory, free)?, Address::Tcp(free)),
            Peer::Postgres => (postgres(directory, free, None)?, Address::Tcp(free)),
            Peer::Etcd => (etcd(directory, free)?, Address::Tcp(free)),
            Peer::Nats => (nats(directory, free)?, Address::Tcp(free)),
            Peer::Restate => (restate::command(directory)?, restate::ingress(directory)),
        };
        let server = Self::run(peer, command, address, directory).await?;
        server.wait_until_prepared(directory).await.with_context(|| last_words(directory))?;
        Ok(server)
    }

    /// Starts `PostgreSQL` with these further settings. With a `primary`, it is a standby of that.
    pub(super) async fn postgres(
        directory: &Path,
        primary: Option<&Self>,
        settings: &[&str],
    ) -> anyhow::Result<Self> {
        make_empty(directory)?;
        let free = free_address()?;
        let mut command = postgres(directory, free, primary.map(|primary| &primary.address))?;
        command.args(settings.iter().flat_map(|setting| ["-c", setting]));

        let server = Self::run(Peer::Postgres, command, Address::Tcp(free), directory).await?;
        if primary.is_none() {
            server.wait_until_prepared(directory).await.with_context(|| last_words(directory))?;
        }
        Ok(server)
    }

    /// Runs a system, and waits until it listens.
    async fn run(
        peer: Peer,
        mut command: Command,
        address: Address,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        let log = directory.join("log");
        let output = std::fs::File::create(&log)?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let process = command.spawn().context("it could not be started")?;

        let mut server = Self { peer, address, process, kept: KeptClients::default() };
        server.wait_until_up().await.with_context(|| last_words(directory))?;
        Ok(server)
    }

    async fn wait_until_up(&mut self) -> anyhow::Result<()> {
        let deadline = Instant::now() + UP_WITHIN;
        while let Err(error) = Socket::connect(&self.address).await {
            anyhow::ensure!(self.process.try_wait()?.is_none(), "it has exited");
            anyhow::ensure!(
                Instant::now() < deadline,
                "nothing listens at {:?}: {error}",
                self.address
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// A system that listens may still refuse to work.
    async fn wait_until_prepared(&self, directory: &Path) -> anyhow::Result<()> {
        let deadline = Instant::now() + UP_WITHIN;
        while let Err(error) = self.prepare(directory).await {
            if Instant::now() > deadline {
                return Err(error);
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        Ok(())
    }

    /// Prepares the system for clients. Fails if it does not work yet.
    async fn prepare(&self, directory: &Path) -> anyhow::Result<()> {
        if self.peer == Peer::Restate {
            restate::register(directory).await?;
        }
        Connection::prepare(self.peer, &self.address).await
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}

/// Makes a directory, without the data that an earlier run may have left there.
fn make_empty(directory: &Path) -> std::io::Result<()> {
    if directory.exists() {
        std::fs::remove_dir_all(directory)?;
    }
    std::fs::create_dir_all(directory)
}

/// Says that the system in this directory does not work.
fn last_words(directory: &Path) -> String {
    let output = std::fs::read_to_string(directory.join("log")).unwrap_or_default();
    let last_line = output.lines().rfind(|line| !line.trim().is_empty()).unwrap_or("nothing");
    format!("it did not come up; its last output was: {last_line}")
}

/// An address of this machine with a port that is free now.
pub(crate) fn free_address() -> anyhow::Result<SocketAddr> {
    Ok(TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?)
}

/// The command that runs an installed program. The program is killed when this process ends.
pub(crate) fn program(name: &str) -> anyhow::Result<Command> {
    let program = find_program(name).context("it is not installed")?;
    let mut command = Command::new("setpriv");
    // `cargo run` passes on the compiler's settings for jemalloc, which Redis would take, too.
    command.args(["--pdeathsig", "KILL"]).arg(program).env_remove("MALLOC_CONF");
    Ok(command)
}

/// Where a program is, if this machine has it.
pub(crate) fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories: Vec<PathBuf> = std::env::split_paths(&path).collect();
    for version in std::fs::read_dir(POSTGRES_VERSIONS).into_iter().flatten().flatten() {
        directories.push(version.path().join("bin"));
    }
    directories.into_iter().map(|directory| directory.join(name)).find(|program| program.is_file())
}

fn redis(directory: &Path, address: SocketAddr) -> anyhow::Result<Command> {
    let mut command = program("redis-server")?;
    command.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()]);
    command.args(["--appendonly", "yes", "--appendfsync", "always", "--save", ""]);
    // A rewrite of the file cannot make a stream smaller, and would slow down this load and the next one.
    command.args(["--auto-aof-rewrite-percentage", "0"]);
    command.arg("--dir").arg(directory);
    Ok(command)
}

fn etcd(directory: &Path, address: SocketAddr) -> anyhow::Result<Command> {
    let mut command = program("etcd")?;
    let (for_clients, for_peers) =
        (format!("http://{address}"), format!("http://{}", free_address()?));
    command.arg("--data-dir").arg(directory.join("data"));
    command.args(["--listen-client-urls", &for_clients, "--advertise-client-urls", &for_clients]);
    command.args(["--listen-peer-urls", &for_peers, "--initial-advertise-peer-urls", &for_peers]);
    command.args(["--initial-cluster", &format!("default={for_peers}"), "--log-level", "error"]);
    // The records are never deleted, so they need more room than etcd has by default.
    command.args(["--quota-backend-bytes", "8000000000"]);
    Ok(command)
}

fn nats(directory: &Path, address: SocketAddr) -> anyhow::Result<Command> {
    let mut command = program("nats-server")?;
    let (host, port, store) = (address.ip(), address.port(), directory.join("data"));
    let settings = format!(
        "host: {host}\nport: {port}\njetstream {{ store_dir: {store:?}, sync_interval: always }}\n"
    );
    let file = directory.join("nats.conf");
    std::fs::write(&file, settings)?;
    command.arg("--config").arg(file);
    Ok(command)
}

fn postgres(
    directory: &Path,
    address: SocketAddr,
    primary: Option<&Address>,
) -> anyhow::Result<Command> {
    let data = directory.join("data");
    std::fs::DirBuilder::new().mode(0o700).create(&data)?;
    if rustix::process::geteuid().is_root() {
        let owner = format!("{POSTGRES_USER}:");
        let status = Command::new("chown").arg(owner).arg(&data).status()?;
        anyhow::ensure!(status.success(), "there is no user {POSTGRES_USER}");
    }

    let (name, options) = match primary {
        Some(Address::Tcp(primary)) => {
            ("pg_basebackup", format!("--write-recovery-conf -c fast -d postgres://{primary}"))
        }
        Some(Address::File(_)) | None => ("initdb", "--auth trust".to_owned()),
    };
    let mut create = postgres_program(name)?;
    create.args(options.split(' ')).args(["--username", POSTGRES_USER, "--pgdata"]).arg(&data);
    let output = create.current_dir("/").output()?;
    anyhow::ensure!(output.status.success(), "{name}: {}", String::from_utf8_lossy(&output.stderr));

    let mut command = postgres_program("postgres")?;
    command.current_dir("/").arg("-D").arg(&data);
    command.args(["-h", &address.ip().to_string(), "-p", &address.port().to_string()]);
    command.args(["-c", "unix_socket_directories=", "-c", "max_connections=2200"]);
    Ok(command)
}

/// The command for a program of `PostgreSQL`, as a user who may run it.
fn postgres_program(name: &str) -> anyhow::Result<Command> {
    let program = program(name)?;
    if !rustix::process::geteuid().is_root() {
        return Ok(program);
    }
    let mut command = Command::new("setpriv");
    command.args(["--reuid", POSTGRES_USER, "--regid", POSTGRES_USER, "--clear-groups"]);
    command.arg(program.get_program()).args(program.get_args());
    Ok(command)
}
