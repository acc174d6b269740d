//! A real PostgreSQL for one test. `tests/cluster` uses this file, too.

use std::fs::{self, File, Permissions};
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

/// How long anything may take before a test gives up.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Server {
    pub(crate) directory: tempfile::TempDir,
    pub(crate) port: u16,
    process: Option<Child>,
}

impl Server {
    /// Starts a server in which the user `postgres` needs no password. If PostgreSQL is not installed, this
    /// notes that the test is skipped.
    pub(crate) fn start() -> Option<Self> {
        let initdb = installed("initdb", "postgresql")?;
        // The user `postgres` may not reach the directory of the build.
        let directory = tempfile::tempdir().unwrap();
        fs::set_permissions(directory.path(), Permissions::from_mode(0o777)).unwrap();

        let mut initdb = unprivileged(&initdb, directory.path());
        initdb.args(["--no-sync", "--no-locale", "-E", "UTF8", "-U", "postgres", "-D", "data"]);
        let output = initdb.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let access =
            "host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256";
        fs::write(directory.path().join("data/pg_hba.conf"), access).unwrap();

        let mut server = Self { directory, port: free_port(), process: None };
        server.restart(&[]);
        Some(server)
    }

    /// Starts the server with these settings. If it runs, it crashes first.
    pub(crate) fn restart(&mut self, settings: &[&str]) {
        self.crash();
        // What a process has written survives its crash without a flush.
        let usual =
            ["fsync=off", "autovacuum=off", "unix_socket_directories=", "shared_buffers=16MB"];
        let mut command = unprivileged(&find("postgres").unwrap(), self.directory.path());
        command.args(["-D", "data", "-h", "127.0.0.1", "-p", &self.port.to_string()]);
        command.args(usual.iter().chain(settings).flat_map(|setting| ["-c", setting]));
        command.stderr(File::create(self.directory.path().join("log")).unwrap());

        self.process = Some(command.spawn().unwrap());
        self.until("select true");
    }

    /// Ends the server at once, without a checkpoint.
    pub(crate) fn crash(&mut self) {
        if let Some(mut process) = self.process.take() {
            kill_process(Pid::from_child(&process), Signal::QUIT).ok();
            process.wait().unwrap();
        }
    }

    pub(crate) fn address(&self) -> String {
        format!("postgres://postgres@127.0.0.1:{}/postgres", self.port)
    }

    pub(crate) fn psql(&self) -> Command {
        let mut psql = Command::new(find("psql").unwrap());
        psql.args(["-XqAt", "-v", "ON_ERROR_STOP=1", &(self.address() + "?sslmode=disable")]);
        psql
    }

    /// Runs statements. Returns a line for each row, with `|` between its values.
    pub(crate) fn sql(&self, statements: &str) -> String {
        let output = self.psql().args(["-c", statements]).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
    }

    /// Whether a query returns true.
    pub(crate) fn holds(&self, query: &str) -> bool {
        self.psql().args(["-c", query]).output().unwrap().stdout == b"t\n"
    }

    /// Waits until a query returns true.
    pub(crate) fn until(&self, query: &str) {
        let log = || fs::read_to_string(self.directory.path().join("log")).unwrap();
        assert!(becomes_true(|| self.holds(query)), "never true: {query}\n{}", log());
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.crash();
    }
}

/// Relays connections to the server at this port. Returns the address for clients.
///
/// `on_commit` is called when the server has committed, and the client does not know that yet. If it returns
/// false, the connection ends there.
pub(crate) fn relay(port: u16, on_commit: impl Fn() -> bool + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("postgres://postgres@{}/postgres", listener.local_addr().unwrap());
    let copy = Arc::new(move |mut from: TcpStream, mut to: TcpStream| {
        let mut buffer = [0; 4096];
        to.set_nodelay(true).ok();
        while let Ok(len @ 1..) = from.read(&mut buffer) {
            // The search for earlier steps has a commit of its own, and the step begins after that.
            let last = |tag: &[u8]| buffer[..len].windows(tag.len()).rposition(|it| it == tag);
            let has_committed = last(b"COMMIT\0") > last(b"BEGIN\0");
            if has_committed && !on_commit() || to.write_all(&buffer[..len]).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both).ok();
    });

    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { continue };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                let copy = Arc::clone(&copy);
                thread::spawn(move || copy(from, to));
            }
        }
    });
    address
}

/// Checks a condition again and again, because no event tells when it changes.
pub(crate) fn becomes_true(mut condition: impl FnMut() -> bool) -> bool {
    let end = Instant::now() + TIMEOUT;
    while !condition() {
        if Instant::now() > end {
            return false;
        }
        thread::sleep(Duration::from_millis(20));
    }
    true
}

pub(crate) fn free_port() -> u16 {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port()
}

/// Finds a program. If there is none, this notes that the test is skipped.
pub(crate) fn installed(program: &str, package: &str) -> Option<PathBuf> {
    let found = find(program);
    if let Some(file) = std::env::var_os("HALFMOON_SKIP_FILE").filter(|_| found.is_none()) {
        let test = thread::current().name().unwrap_or("SQL steps").to_owned();
        let mut file = File::options().create(true).append(true).open(file).unwrap();
        file.write_all(format!("{test}: it needs the package {package}\n").as_bytes()).unwrap();
    }
    found
}

fn find(program: &str) -> Option<PathBuf> {
    // Debian has a directory for each version, which is not in `PATH`.
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = versions.map(|version| version.path().join("bin"));
    let directories = directories.chain(std::env::split_paths(&path)).chain(["/usr/sbin".into()]);
    directories.map(|directory| directory.join(program)).find(|file| file.is_file())
}

/// A command that does not run as root, and ends with the test.
pub(crate) fn unprivileged(program: &Path, directory: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if rustix::process::geteuid().is_root() {
        command.args(["--reuid", "postgres", "--regid", "postgres", "--clear-groups"]);
    }
    command.args(["--pdeathsig", "QUIT"]).arg(program).current_dir(directory).stdin(Stdio::null());
    command
}
