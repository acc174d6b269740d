//! Checks RDMA devices for what lanes need.

use std::net::{IpAddr, Ipv6Addr};

use halfmoon_cluster::settings::Transport;
use halfmoon_rdma::{Choice, Route};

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

/// The counters of errors that an InfiniBand port has. The last two count packets of a wrong partition.
const ERROR_COUNTERS: [&str; 6] = [
    "symbol_error",
    "link_downed",
    "port_rcv_errors",
    "port_xmit_discards",
    "port_rcv_constraint_errors",
    "port_xmit_constraint_errors",
];

/// The kind of network that a port is on.
#[derive(Clone, PartialEq, Eq, Debug)]
enum Fabric {
    Roce,
    /// The keys are those of the port's partitions.
    InfiniBand {
        pkeys: Vec<String>,
    },
    /// Lanes cannot use a network of this name.
    Unsupported(&'static str),
}

/// A port of an adapter, as the kernel describes it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Port {
    pub(super) device: String,
    number: String,
    driver: Option<String>,
    is_hardware: bool,
    state: String,
    rate: String,
    firmware: Option<String>,
    fabric: Fabric,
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

/// The transport by which adapters are judged. Beside certificates, `auto` uses none of them.
pub(super) fn in_effect(transport: Transport, has_certificates: bool) -> Transport {
    if Choice::from(transport).allows_rdma(has_certificates) { transport } else { Transport::Tcp }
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

    let driver = files.link(&format!("{folder}/device/driver"));
    let is_iwarp =
        files.read(&format!("{folder}/node_type")).is_some_and(|kind| kind.ends_with("RNIC"));
    let fabric = match text("link_layer").as_str() {
        _ if is_iwarp => Fabric::Unsupported("iWARP"),
        _ if driver.as_deref() == Some("efa") => Fabric::Unsupported("EFA"),
        "Ethernet" => Fabric::Roce,
        "InfiniBand" => {
            let all = (0..=u16::MAX)
                .map_while(|index| files.read(&format!("{port_folder}/pkeys/{index}")));
            Fabric::InfiniBand {
                pkeys: all.filter(|key| key != "0x0000" && key != "0x8000").collect(),
            }
        }
        _ => Fabric::Unsupported("its kind of network"),
    };

    Port {
        driver,
        is_hardware: files.exists(&format!("{folder}/device"))
            && !files.exists(&format!("{folder}/parent")),
        state: text("state"),
        rate: text("rate"),
        firmware: files.read(&format!("{folder}/fw_ver")).filter(|version| !version.is_empty()),
        fabric,
        interface,
        addresses,
        device,
        number,
    }
}

/// Gives InfiniBand ports the addresses whose lanes would use them. Their own tables have no IP addresses.
pub(super) fn add_infiniband_addresses(ports: &mut [Port], routes: &[(IpAddr, Route)]) {
    for port in ports.iter_mut().filter(|port| matches!(port.fabric, Fabric::InfiniBand { .. })) {
        let name = format!("{}:{}", port.device, port.number);
        let own = routes.iter().filter(|(_, route)| route.port.to_string() == name);
        port.addresses = own.map(|(address, _)| *address).collect();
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
        !matches!(self.fabric, Fabric::Unsupported(_))
            && self.state() == "ACTIVE"
            && !self.addresses.is_empty()
    }

    fn finding(&self) -> Finding {
        let kind = if self.is_hardware { "hardware" } else { "software" };
        let driver = self.driver.as_deref().unwrap_or("driver unknown");
        let firmware = self.firmware.as_deref().unwrap_or("unknown");
        let port =
            format!("{} ({driver}, {kind}, firmware {firmware}, {})", self.name(), self.rate);
        let interface = self.interface();
        match &self.fabric {
            Fabric::Roce => {}
            Fabric::InfiniBand { pkeys } => return self.infiniband_finding(&port, pkeys),
            Fabric::Unsupported(name) => {
                let found = format!("{port}: {name} is not supported, so lanes go over TCP");
                return Finding::note("rdma device", found, "use RoCE v2 or InfiniBand");
            }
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

    /// Many hosts have an InfiniBand port for other programs. So one that lanes do not use is only a note.
    fn infiniband_finding(&self, port: &str, pkeys: &[String]) -> Finding {
        let port = format!("{port}: InfiniBand with the partitions {}", pkeys.join(", "));
        if self.state() != "ACTIVE" {
            let change =
                "look at cable and switch; a port stays at INIT until a subnet manager runs";
            return Finding::note("rdma device", format!("{port} is {}", self.state()), change);
        }
        if self.addresses.is_empty() {
            let change = format!(
                "give its IPoIB interface an address, or set rdma_device to {}:{}; rdma_pkey has to name one \
                 of its partitions, and libibverbs has to load",
                self.device, self.number
            );
            return Finding::note("rdma device", format!("{port}, which no lane uses"), change);
        }
        let addresses: Vec<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        Finding::ok("rdma device", format!("{port}, for lanes at {}", addresses.join(", ")))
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
        let Interface { name, mtu } =
            self.interface.as_ref().filter(|_| self.fabric == Fabric::Roce)?;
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

/// Makes findings about flow and congestion control for all hardware adapters.
pub(super) fn congestion(files: &Files, ports: &[Port]) -> Vec<Finding> {
    let of_port = |port: &Port| match port.fabric {
        Fabric::Roce | Fabric::Unsupported(_) => congestion_of(files, port),
        Fabric::InfiniBand { .. } => errors_of(files, port),
    };
    ports.iter().filter(|port| port.is_hardware).map(of_port).collect()
}

/// InfiniBand always has flow control. So a lost packet points to a cable, or to a wrong partition.
fn errors_of(files: &Files, port: &Port) -> Finding {
    let mut errors = counted(files, port, "counters", &ERROR_COUNTERS);
    errors.extend(counted(files, port, "hw_counters", &LOSS_COUNTERS));
    if errors.is_empty() {
        return Finding::ok("port errors", format!("{} has counted none", port.name()));
    }
    let found = format!("{} has counted {}", port.name(), errors.join(", "));
    Finding::note("port errors", found, "if they grow, look at the cable, and at `ibqueryerrors`")
}

/// Those counters in a folder of a port that are not zero, each with its value.
fn counted(files: &Files, port: &Port, folder: &str, counters: &[&str]) -> Vec<String> {
    let folder = format!("{DEVICES}/{}/ports/{}/{folder}", port.device, port.number);
    let describe = |name: &&str| {
        let count: u64 = files.read(&format!("{folder}/{name}"))?.parse().ok()?;
        (count > 0).then(|| format!("{name} {count}"))
    };
    counters.iter().filter_map(describe).collect()
}

/// On a machine with several NUMA nodes, names the processors that are near each usable port.
pub(super) fn numa(files: &Files, ports: &[Port]) -> Vec<Finding> {
    let nodes = files.read("sys/devices/system/node/online").filter(|nodes| nodes != "0");
    let of_port = |port: &Port| {
        let read = |name: &str| files.read(&format!("{DEVICES}/{}/device/{name}", port.device));
        let (node, near) = (read("numa_node").filter(|node| node != "-1")?, read("local_cpulist")?);
        let found = format!("{} is at node {node} of {}", port.name(), nodes.as_ref()?);
        let change =
            format!("processor = \"auto\" pins the main thread of a node to one of {near}");
        Some(Finding::note("numa", found, change))
    };
    ports.iter().filter(|port| port.is_usable()).filter_map(of_port).collect()
}

/// Judges flow and congestion control by the counters of lost packets, because the kernel does not show the
/// settings of switches and drivers in files.
fn congestion_of(files: &Files, port: &Port) -> Finding {
    let folder = format!("{DEVICES}/{}/ports/{}/hw_counters", port.device, port.number);
    let count = |name: &str| files.read(&format!("{folder}/{name}"))?.parse::<u64>().ok();
    let losses = counted(files, port, "hw_counters", &LOSS_COUNTERS);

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
