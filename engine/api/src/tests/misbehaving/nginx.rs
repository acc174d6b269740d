//! A real nginx before an engine.

use std::fs;
use std::io::Write as _;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use serde::Deserialize;
use tempfile::TempDir;

use super::{GIVE_UP_AFTER, NGINX_LISTENS};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Proxy {
    pub(super) about: String,
    has: String,
    pub(super) loses: Option<String>,
}

pub(super) struct Nginx {
    pub(super) address: SocketAddr,
    process: Child,
    directory: TempDir,
}

/// The program. If there is none, the test is noted as skipped.
pub(super) fn find(test: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let folders = std::env::split_paths(&path).chain(["/usr/sbin".into()]);
    let found = folders.map(|folder| folder.join("nginx")).find(|program| program.exists());
    if let Some(file) = std::env::var_os("HALFMOON_SKIP_FILE").filter(|_| found.is_none()) {
        let mut file = fs::File::options().create(true).append(true).open(file).ok()?;
        writeln!(file, "{test}: nginx is not installed").ok();
    }
    found
}

impl Nginx {
    pub(super) fn start(program: &Path, proxy: &Proxy, engine: SocketAddr) -> Self {
        let end = Instant::now() + GIVE_UP_AFTER;
        let mut nginx = Self::spawn(program, proxy, engine);
        // nginx writes this file once it listens.
        while !nginx.directory.path().join("pid").exists() {
            let errors = fs::read_to_string(nginx.directory.path().join("errors"));
            assert!(Instant::now() < end, "nginx does not start: {errors:?}");
            // Another process may have taken the port.
            if nginx.process.try_wait().unwrap().is_some() {
                nginx = Self::spawn(program, proxy, engine);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        nginx
    }

    fn spawn(program: &Path, proxy: &Proxy, engine: SocketAddr) -> Self {
        let address = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let settings = include_str!("nginx.conf")
            .replace("FIRST", &engine.to_string())
            .replace("SECOND", &engine.to_string())
            .replace("PORT", &format!("{} {NGINX_LISTENS}", address.port()))
            .replace("HAS", &proxy.has);
        fs::write(directory.path().join("nginx.conf"), settings).unwrap();
        let mut command = Command::new(program);
        command.args(["-e", "errors", "-c", "nginx.conf", "-p"]).arg(directory.path());
        Self { address, process: command.spawn().unwrap(), directory }
    }
}

impl Drop for Nginx {
    fn drop(&mut self) {
        self.process.kill().ok();
        self.process.wait().ok();
    }
}
