//! Chooses the processor of a node's main thread.

use std::fs;
use std::net::IpAddr;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::str::FromStr;
use std::sync::OnceLock;

use anyhow::Context as _;
use halfmoon_meta::node_info::{self, Host};
use halfmoon_meta::{MetaStore, machine};
use halfmoon_reactor::pinning;

/// The core to which this process's node is pinned.
static CHOSEN_CORE: OnceLock<usize> = OnceLock::new();

pub(crate) fn chosen_core() -> Option<usize> {
    CHOSEN_CORE.get().copied()
}

/// The setting `processor`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Processor {
    /// A core that no other node has, isolated and near the adapter if possible.
    Auto,
    /// The processor with this number.
    Number(usize),
}

/// A processor whose core no other node of this machine gets, for as long as this value lives.
#[derive(Debug)]
pub struct Claim {
    /// The number of the processor.
    pub processor: usize,
    /// The socket has the name of the core. Nodes of all users see that name, and it ends with its process.
    _socket: UnixDatagram,
}

impl FromStr for Processor {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.eq_ignore_ascii_case("auto") {
            return Ok(Self::Auto);
        }
        text.parse().map(Self::Number).map_err(|_| "give `auto`, or the number of a processor")
    }
}

impl Processor {
    /// Chooses the processor on which this thread is going to serve. `address` is that of the node.
    pub(crate) fn choose(
        self,
        address: IpAddr,
        meta: &dyn MetaStore,
    ) -> anyhow::Result<Option<Claim>> {
        let (processor, claim) = match self {
            Self::Number(processor) => (processor, Claim::of(processor)),
            Self::Auto => {
                // Nodes in other containers do not see a claim, but note their cores. A node info may be
                // outdated.
                let noted = node_info::list::<Host>(meta).unwrap_or_default();
                let mut candidates = candidates(address);
                candidates.sort_by_cached_key(|processor| {
                    let core = Some((machine::id(), core_of(*processor)));
                    noted.iter().any(|(.., host)| host.core == core)
                });
                let Some(claim) = candidates.into_iter().find_map(Claim::of) else {
                    tracing::warn!("other nodes have all cores, so the main thread is not pinned");
                    return Ok(None);
                };
                (claim.processor, Some(claim))
            }
        };

        pinning::choose(processor).with_context(|| {
            format!(
                "cannot pin the main thread to processor {processor}; the machine has to have it, and a \
                 service needs SystemCallFilter=sched_setaffinity"
            )
        })?;
        if claim.is_none() {
            tracing::warn!(processor, "another node is pinned to the same core");
        }
        tracing::info!(processor, "the main thread is pinned");
        CHOSEN_CORE.get_or_init(|| core_of(processor));
        Ok(claim)
    }
}

impl Claim {
    /// Claims a processor, unless its core is taken.
    #[must_use]
    pub fn of(processor: usize) -> Option<Self> {
        let core = core_of(processor);
        let name = SocketAddr::from_abstract_name(format!("halfmoon/core/{core}")).ok()?;
        let socket = UnixDatagram::bind_addr(&name).ok()?;
        Some(Self { processor, _socket: socket })
    }
}

/// A core has the number of its first processor.
fn core_of(processor: usize) -> usize {
    let siblings = format!("/sys/devices/system/cpu/cpu{processor}/topology/thread_siblings_list");
    read_list(Path::new(&siblings)).first().copied().unwrap_or(processor)
}

/// The processors that this thread can get, with the best one for lanes at `address` first. If no adapter has
/// that address, the first adapter counts.
#[must_use]
pub fn candidates(address: IpAddr) -> Vec<usize> {
    let route = halfmoon_rdma::routes().into_iter().min_by_key(|(own, _)| *own != address);
    let adapter =
        route.map(|(_, route)| Path::new("/sys/class/infiniband").join(route.port.device));
    // No process inherits an isolated processor. A control group may forbid it, too.
    let mut isolated = read_list(Path::new("/sys/devices/system/cpu/isolated"));
    isolated.retain(|processor| pinning::is_possible(*processor));
    rank(pinning::allowed(), &isolated, adapter.as_deref())
}

/// Puts isolated processors first, then those near an adapter, and high numbers before low ones, where the
/// kernel does more of its own work. `adapter` is a folder in sysfs.
fn rank(mut processors: Vec<usize>, isolated: &[usize], adapter: Option<&Path>) -> Vec<usize> {
    let near =
        adapter.map(|adapter| read_list(&adapter.join("device/local_cpulist"))).unwrap_or_default();
    processors.extend(isolated);
    processors.sort_by_key(|it| std::cmp::Reverse((isolated.contains(it), near.contains(it), *it)));
    processors.dedup();
    processors
}

fn read_list(file: &Path) -> Vec<usize> {
    parse_list(&fs::read_to_string(file).unwrap_or_default())
}

/// Parses one of the kernel's lists of processors, such as `0-3,8`.
#[must_use]
pub fn parse_list(list: &str) -> Vec<usize> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.parse::<usize>().ok()?..=last.parse().ok()?)
    };
    list.trim().split(',').filter_map(range).flatten().collect()
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn isolated_processors_and_those_near_the_adapter_come_first() {
        let adapter = tempfile::tempdir().unwrap();
        fs::create_dir(adapter.path().join("device")).unwrap();
        fs::write(adapter.path().join("device/local_cpulist"), "0-2,5\n").unwrap();
        assert_eq!(rank((1..8).collect(), &[], Some(adapter.path())), [5, 2, 1, 7, 6, 4, 3]);
        assert_eq!(rank(vec![0, 1], &[], None), [1, 0]);
        assert_eq!(rank(vec![0, 3, 7], &[2, 3], Some(adapter.path())), [2, 3, 0, 7]);
    }

    #[test]
    fn a_core_is_claimed_only_once() {
        // No node and no other test has this number.
        let processor = 100_000 + std::process::id() as usize;
        let claims = [Claim::of(processor), Claim::of(processor)];
        assert_matches!(claims, [Some(_), None]);
    }
}
