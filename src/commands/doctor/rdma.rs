//! Checks RDMA devices for what lanes need.

use std::net::{IpAddr, Ipv6Addr};

use halfmoon_cluster::settings::Transport;

use super::Finding;
use super::files::Files;

/// Where the kernel lists adapters.
const DEVICES: &str = "sys/class/infiniband";

/// The kind of address that lanes use.
const ROCE_V2: &str = "RoCE v2";

/// The most addresses of a port that are checked. The kernel calls them GIDs.
const GIDS_MAX: usize = 256;

/// The bytes of a packet besides its payload, as the kernel counts them.
const PACKET_HEADERS: u32 = 96;

/// The sizes of packets that adapters support, in bytes.
const PACKET_BYTES: [u32; 5] = [4096, 2048, 1024, 512, 256];

/// The counters of lost and repeated packets that each port has.
const LOSS_COUNTERS: [&str; 5] = [
    "local_ack_timeout_err",
    "out_of_sequence",
    "packet_seq_err",
    "rnr_nak_retry_err",
    "implied_nak_seq_err",
];

/// A port of an adapter, as the kernel describes it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Port {
    pub(super) device: String,
    number: String,
    driver: Option<String>,
    is_hardware: bool,
    state: String,
    rate: String,
    link_layer: String,
    interface: Option<Interface>,
    /// The addresses that lanes can use.
    addresses: Vec<IpAddr>,
}

/// The network interface of a port.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Interface {
    name: String,
    mtu: Option<u32>,
}

/// The names of the devices that the RDMA library opens, or why there is no library.
pub(super) type OpenedDevices = Result<Vec<String>, String>;

/// Loads the library, which opens all devices.
pub(super) fn library() -> OpenedDevices {
    halfmoon_rdma::devices()
}

/// Whether nodes with this transport are expected to use RDMA. With `auto`, they use no software adapter.
pub(super) fn is_expected(ports: &[Port], transport: Transport) -> bool {
    match transport {
        Transport::Tcp => false,
        Transport::Auto => ports.iter().any(|port| port.is_hardware && port.is_usable()),
        Transport::Rdma => !ports.is_empty(),
    }
}

/// Lists all ports of all adapters.
pub(super) fn devices(files: &Files) -> Vec<Port> {
    let mut ports = Vec::new();
    for device in files.list(DEVICES) {
        for number in files.list(&format!("{DEVICES}/{device}/ports")) {
            ports.push(port(files, device.clone(), number));
        }
    }
    ports
}

fn port(files: &Files, device: String, number: String) -> Port {
    let folder = format!("{DEVICES}/{device}");
    let port_folder = format!("{folder}/ports/{number}");
    let text = |name: &str| files.read(&format!("{port_folder}/{name}")).unwrap_or_default();
    let mut addresses = Vec::new();
    let mut interface = None;

    for index in 0..GIDS_MAX {
        let Some(gid) = files.read(&format!("{port_folder}/gids/{index}")) else { break };
        if let Some(address) = usable_address(&gid, &text(&format!("gid_attrs/types/{index}"))) {
            addresses.push(address);
            interface = interface.or(files.read(&format!("{port_folder}/gid_attrs/ndevs/{index}")));
        }
    }

    let interface = interface.or_else(|| files.read(&format!("{folder}/parent"))).or_else(|| {
        // This is the last resort, because an adapter with several ports lists all their interfaces here.
        files.list(&format!("{folder}/device/net")).into_iter().next()
    });

    let interface = interface.map(|name| {
        let mtu = files.read(&format!("sys/class/net/{name}/mtu"));
        Interface { mtu: mtu.and_then(|mtu| mtu.parse().ok()), name }
    });

    Port {
        driver: files.link(&format!("{folder}/device/driver")),
        is_hardware: files.exists(&format!("{folder}/device"))
            && !files.exists(&format!("{folder}/parent")),
        state: text("state"),
        rate: text("rate"),
        link_layer: text("link_layer"),
        interface,
        addresses,
        device,
        number,
    }
}

/// Returns the IP address of a GID, if lanes can use it. Nodes do not listen on link-local addresses.
fn usable_address(gid: &str, kind: &str) -> Option<IpAddr> {
    let gid: Ipv6Addr = gid.trim().parse().ok()?;
    if kind.trim() != ROCE_V2 || gid.is_unspecified() || gid.is_unicast_link_local() {
        return None;
    }
    Some(gid.to_ipv4_mapped().map_or(IpAddr::V6(gid), IpAddr::V4))
}

/// Returns the size of the packets that an adapter sends over an interface with this MTU. `None` if the MTU
/// is too small for any.
fn packet_bytes(mtu: u32) -> Option<u32> {
    PACKET_BYTES.into_iter().find(|bytes| bytes + PACKET_HEADERS <= mtu)
}

impl Port {
    fn name(&self) -> String {
        format!("{} port {}", self.device, self.number)
    }

    /// The name of the interface, or a placeholder for it in a command.
    fn interface(&self) -> &str {
        self.interface.as_ref().map_or("INTERFACE", |interface| &interface.name)
    }

    /// The state of the port. The kernel writes, for example, `4: ACTIVE`.
    fn state(&self) -> &str {
        self.state.split_once(": ").map_or(self.state.as_str(), |(_, name)| name)
    }

    /// Whether lanes can go over this port.
    fn is_usable(&self) -> bool {
        self.link_layer == "Ethernet" && self.state() == "ACTIVE" && !self.addresses.is_empty()
    }

    fn finding(&self) -> Finding {
        let kind = if self.is_hardware { "hardware" } else { "software" };
        let driver = self.driver.as_deref().unwrap_or("driver unknown");
        let port = format!("{} ({driver}, {kind}, {})", self.name(), self.rate);
        let interface = self.interface();
        if self.link_layer != "Ethernet" {
            let found = format!("{port}: {} is not supported, RoCE v2 only", self.link_layer);
            return Finding::note("rdma device", found, "use an adapter in Ethernet mode");
        }

        let state = self.state();
        if state != "ACTIVE" {
            let change = format!("ip link set {interface} up; then look at cable and switch");
            return self.fault(format!("{port} is {state}"), change);
        }

        if self.addresses.is_empty() {
            let found = format!("{port} has no RoCE v2 address that is an IP address");
            return self.fault(found, format!("ip addr add ADDRESS/PREFIX dev {interface}"));
        }

        let addresses: Vec<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        let found = format!("{port} on {interface}: RoCE v2 at {}", addresses.join(", "));
        if self.is_hardware {
            return Finding::ok("rdma device", found);
        }

        let change = "nothing; `--transport rdma` uses it, `auto` skips software";
        Finding::note("rdma device", found, change)
    }

    /// Makes a finding about a fault. For a software adapter, the finding is only a note, because lanes use
    /// such an adapter only on request.
    fn fault(&self, found: String, change: String) -> Finding {
        match self.is_hardware {
            true => Finding::problem("rdma device", found, change),
            false => Finding::note("rdma device", found, change),
        }
    }

    fn mtu_finding(&self) -> Option<Finding> {
        let Interface { name, mtu } = self.interface.as_ref()?;
        let mtu = (*mtu)?;
        let change =
            format!("ip link set {name} mtu 4200, there, at all peers and at all switches");
        let Some(bytes) = packet_bytes(mtu) else {
            let found = format!("{name}: MTU {mtu} is too small for RDMA");
            return Some(Finding::problem("mtu", found, change));
        };
        let found = format!("{name}: MTU {mtu}, so {} sends packets of {bytes} bytes", self.device);
        Some(if bytes < PACKET_BYTES[0] && self.is_hardware {
            Finding::note("mtu", found, change)
        } else {
            Finding::ok("mtu", found)
        })
    }
}

/// Makes the findings about adapters, the library, and the address to listen on.
pub(super) fn findings(
    ports: &[Port],
    opened: &OpenedDevices,
    listen: Option<IpAddr>,
    transport: Transport,
) -> Vec<Finding> {
    // Adapters often have a second port without a cable.
    let is_used = |port: &Port| match listen {
        _ if transport == Transport::Tcp => false,
        Some(address) => port.addresses.contains(&address),
        None => port.is_usable() || !ports.iter().any(Port::is_usable),
    };
    let is_expected = is_expected(ports, transport);

    let mut findings: Vec<Finding> =
        ports.iter().map(|port| port.finding().if_used(is_used(port))).collect();
    if ports.is_empty() {
        let change = "nothing, or load the adapter's driver; `rdma link` shows what there is";
        findings.push(Finding::note("rdma device", "none: lanes go over TCP", change));
    }

    findings.push(library_finding(ports, opened).if_used(is_expected));
    findings
        .extend(ports.iter().filter_map(|port| Some(port.mtu_finding()?.if_used(is_used(port)))));
    findings.extend(ports.iter().filter_map(write_order));
    if let Some(address) = listen {
        findings.push(listen_finding(ports, address).if_used(is_expected));
    }
    findings
}

fn listen_finding(ports: &[Port], listen: IpAddr) -> Finding {
    if let Some(port) = ports.iter().find(|port| port.addresses.contains(&listen)) {
        return Finding::ok("listen", format!("{listen} is an address of {}", port.name()));
    }
    let found = format!("{listen} is not the address of an RDMA device");
    if ports.is_empty() {
        return Finding::note("listen", found, "");
    }
    let found = format!("{found}: lanes go over TCP");
    Finding::problem("listen", found, "listen on one of the addresses above")
}

fn library_finding(ports: &[Port], opened: &OpenedDevices) -> Finding {
    match opened {
        Ok(names) => {
            let usable = ports.iter().filter(|port| port.is_usable());
            let devices = usable.map(|port| port.device.as_str());
            let missing: Vec<&str> =
                devices.filter(|device| !names.iter().any(|name| name == device)).collect();
            if missing.is_empty() {
                let found = format!("libibverbs loads and opens {} devices", names.len());
                return Finding::ok("rdma library", found);
            }
            let found = format!("libibverbs does not open {}", missing.join(", "));
            let change = "apt install ibverbs-providers; /dev/infiniband/uverbs* must be readable and \
                          writable for the user that runs nodes";
            Finding::problem("rdma library", found, change)
        }
        Err(why) if !ports.is_empty() => {
            let change = "apt install libibverbs1 ibverbs-providers";
            Finding::problem("rdma library", why.as_str(), change)
        }
        Err(why) => Finding::note("rdma library", format!("{why}: lanes go over TCP"), ""),
    }
}

/// Makes a finding for adapters whose firmware may let a later write overtake an earlier one, whatever a
/// program requests. Lanes rely on the order of writes. The kernel does not show this setting in files.
fn write_order(port: &Port) -> Option<Finding> {
    if !port.is_hardware || port.driver.as_deref() != Some("mlx5_core") {
        return None;
    }
    let found = format!("{}: whether its writes keep their order is not shown here", port.name());
    let change = format!(
        "see that `mlxconfig -d {} query PCI_WR_ORDERING` says per_mkey(0); with force_relax(1) lanes go \
         down as corrupt",
        port.device
    );
    Some(Finding::note("write order", found, change))
}

/// Makes findings about flow and congestion control for all hardware adapters.
pub(super) fn congestion(files: &Files, ports: &[Port]) -> Vec<Finding> {
    let hardware = ports.iter().filter(|port| port.is_hardware);
    hardware.map(|port| congestion_of(files, port)).collect()
}

/// Judges flow and congestion control by the counters of lost packets, because the kernel does not show the
/// settings of switches and drivers in files.
fn congestion_of(files: &Files, port: &Port) -> Finding {
    let folder = format!("{DEVICES}/{}/ports/{}/hw_counters", port.device, port.number);
    let count = |name: &str| files.read(&format!("{folder}/{name}"))?.parse::<u64>().ok();
    let mut losses = Vec::new();
    for counter in LOSS_COUNTERS {
        if let Some(count) = count(counter).filter(|count| *count > 0) {
            losses.push(format!("{counter} {count}"));
        }
    }

    let (name, interface) = (port.name(), port.interface());
    let found = if !losses.is_empty() {
        format!("{name} has lost packets or sent some again: {}", losses.join(", "))
    } else if let Some(marks) = count("np_ecn_marked_roce_packets") {
        format!("{name}: no packet was lost; {marks} were marked for congestion")
    } else {
        format!("{name}: the kernel shows neither settings nor marks")
    };
    let advice = format!(
        "look at `dcb pfc show dev {interface}`, `ethtool -S {interface} | grep -E \
         'prio|pause|discard'`, and whether the switches mark (ECN) and pause (PFC) the same priority"
    );
    Finding::note("pfc/ecn", found, advice)
}

#[cfg(test)]
mod tests;
