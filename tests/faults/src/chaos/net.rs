//! The network of the cluster: a network namespace for each node, a bridge that joins them, and partitions.
//!
//! Each node has a permanent ARP entry for each other node. To cut the direction from node A to node B, A's
//! entry for B is set to a MAC address that no node has. Then everything that A sends to B is lost. No error
//! is reported, and existing connections are hit as well as new ones. B still reaches A. This needs only
//! iproute2, and no packet filter. To [delay] a direction, the entry is set to an address of this process.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;

use super::plan::Node;
use crate::delay::{self, DelayLine, delayed, direct, spell};
use crate::run::must_run;

/// The folder in which `ip` keeps the names of network namespaces. It is a file system that only this run
/// sees.
const NETNS_FOLDER: &str = "/run/netns";
/// The port for HTTP. Each node has an address of its own, so all can use this port.
pub(super) const PORT: u16 = 8080;
/// The address at which the nodes reach the process of the run.
pub(super) const HOST: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);
/// A MAC address that no node has.
const UNUSED_MAC_ADDRESS: [u8; 6] = [2, 0, 0, 0, 0xff, 0xff];

/// What is wrong with one direction between two nodes. Worse faults compare as greater.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Link {
    /// Packets take this long.
    Slow(Duration),
    /// Packets are lost.
    Cut,
}

/// The network of a cluster. It disappears with the namespaces of this process.
pub(super) struct Net {
    nodes: Vec<Node>,
    /// The directions that have a fault, each from the first node to the second one.
    links: BTreeMap<(Node, Node), Link>,
    delay_line: DelayLine,
}

impl Net {
    /// Makes a bridge, and a namespace for each node. This process must be in a network namespace and a mount
    /// namespace of its own.
    pub(super) fn make(nodes: &[Node]) -> anyhow::Result<Self> {
        std::fs::create_dir_all(NETNS_FOLDER)
            .with_context(|| format!("cannot make {NETNS_FOLDER}"))?;
        must_run(Command::new("mount").args(["-t", "tmpfs", "none", NETNS_FOLDER]))?;

        let mut script = format!(
            "link set lo up\nlink add bridge type bridge\nlink set bridge up\n\
             address add {HOST}/24 dev bridge\n",
        );
        let delay_line = DelayLine::start()?;
        writeln!(script, "link set {} master bridge txqueuelen 10000 up", delay::DEVICE)?;
        for node in nodes {
            let (name, port) = (node.to_string(), node.0);
            must_run(Command::new("ip").args(["netns", "add", &name]))?;
            let mac_address = spell(direct(node.0));
            writeln!(
                script,
                "link add v{port} type veth peer name eth0 netns {name} address {mac_address}\n\
                 link set v{port} master bridge up"
            )?;
        }

        batch(None, &script)?;

        for node in nodes {
            let own = address(*node);
            let mut script =
                format!("link set lo up\nlink set eth0 up\naddress add {own}/24 dev eth0\n");
            for other in nodes.iter().filter(|other| *other != node) {
                script += &neighbour(*other, direct(other.0));
            }
            batch(Some(*node), &script)?;
        }
        Ok(Self { nodes: nodes.to_vec(), links: BTreeMap::new(), delay_line })
    }

    /// Gives these directions their faults, each from the first node to the second one. All others work.
    pub(super) fn set_links(&mut self, links: BTreeMap<(Node, Node), Link>) -> anyhow::Result<()> {
        let delays = links.iter().filter_map(|((from, to), link)| match link {
            Link::Slow(delay) => Some(((from.0, to.0), *delay)),
            Link::Cut => None,
        });
        self.delay_line.set(delays.collect());

        for node in &self.nodes {
            let mut script = String::new();
            for to in self.nodes.iter().copied() {
                let link = links.get(&(*node, to));
                if link != self.links.get(&(*node, to)) {
                    let mac_address = match link {
                        None => direct(to.0),
                        Some(Link::Slow(_)) => delayed(to.0),
                        Some(Link::Cut) => UNUSED_MAC_ADDRESS,
                    };
                    script += &neighbour(to, mac_address);
                }
            }
            if !script.is_empty() {
                batch(Some(*node), &script)?;
            }
        }
        self.links = links;
        Ok(())
    }
}

/// A command that runs a program in a node's network.
pub(super) fn inside(node: Node) -> Command {
    let mut command = Command::new("nsenter");
    let name = PathBuf::from(NETNS_FOLDER).join(node.to_string());
    command.arg(format!("--net={}", name.display()));
    command
}

/// The address at which a node takes HTTP requests.
pub(super) fn gateway(node: Node) -> SocketAddr {
    SocketAddr::from((address(node), PORT))
}

pub(super) fn address(node: Node) -> Ipv4Addr {
    let last = u8::try_from(node.id()).unwrap_or(u8::MAX);
    Ipv4Addr::new(10, 77, 0, last.saturating_add(100))
}

/// The command that sets the MAC address to which packets for a node go.
fn neighbour(to: Node, mac_address: [u8; 6]) -> String {
    let mac_address = spell(mac_address);
    format!("neighbour replace {} lladdr {mac_address} dev eth0 nud permanent\n", address(to))
}

/// Runs `ip` with the commands in `script`, one per line. They apply to the namespace of `node`, or to the
/// namespace of this process if `node` is `None`.
fn batch(node: Option<Node>, script: &str) -> anyhow::Result<()> {
    let mut command = Command::new("ip");
    if let Some(node) = node {
        command.args(["-n", &node.to_string()]);
    }

    let mut child = command
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .context("cannot run ip")?;
    child.stdin.take().context("ip takes no input")?.write_all(script.as_bytes())?;

    let output = child.wait_with_output()?;
    let why = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "ip: {} in:\n{script}", why.trim());
    Ok(())
}
