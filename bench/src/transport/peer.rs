//! The other end of one measurement: the same program, with the option `--peer`.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};

use anyhow::Context as _;
use halfmoon_cluster::settings::RdmaSettings;
use halfmoon_reactor::Polling;

use super::TransportKind;

/// The value of `--peer` for the other end of the check.
pub(super) const CHECK: &str = "check";

/// The value of `--peer` for the other end of a measurement. `None` means plain sockets.
pub(super) fn name(transport: Option<TransportKind>) -> &'static str {
    transport.map_or("raw", TransportKind::name)
}

/// The process of the other end. The process is killed when this value is dropped.
pub(super) struct Peer {
    child: Child,
    /// The address at which the process listens.
    pub(super) address: String,
}

impl Peer {
    /// Starts the process. It listens at `address`.
    pub(super) fn start(
        name: &str,
        polling: Polling,
        sizes: usize,
        address: SocketAddr,
        rdma: &RdmaSettings,
        processor: Option<usize>,
    ) -> anyhow::Result<Self> {
        // The other end only needs to know how many sizes there are, so it gets a list of ones.
        let sizes = vec!["1"; sizes].join(",");
        let mut child = Command::new(std::env::current_exe()?)
            .args(["bench", "transport", "--peer", name, "--polling", polling.name()])
            .args(["--size", &sizes, "--at", &address.to_string()])
            .args(processor.iter().flat_map(|index| ["--processor".to_owned(), index.to_string()]))
            .args(rdma.arguments())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start the other end")?;

        let mut address = String::new();
        let output = child.stdout.take().context("the other end has no output")?;
        BufReader::new(output).read_line(&mut address)?;
        let peer = Self { child, address: address.trim().to_owned() };
        anyhow::ensure!(!peer.address.is_empty(), "the other end ({name}) did not start");
        Ok(peer)
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.child.kill().ok();
        self.child.wait().ok();
    }
}
