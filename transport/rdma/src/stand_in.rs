//! A strict stand-in for libibverbs, for tests and for counts of instructions.
//!
//! Soft-RoCE forgives much that hardware does not. This stand-in does the worst that an adapter may do:
//!
//! - It refuses what exceeds the limits of its [`Profile`], and calls in the wrong state.
//! - It drops packets that come before their receiver is connected, that are too large for the path, or that
//!   have a wrong address, partition, class or limit of hops. It sends them again only after a timeout.
//! - It refuses a queue pair whose reports could overflow its completion queue.
//! - It reads the bytes of a request as late as it can.
//! - A processor sees a long write only with the next completion, and short ones at once.
//!
//! It shows how we read the manuals and the drivers. It shows nothing about hardware, and nothing about time.

mod abi;
mod model;
mod port;

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use halfmoon_reactor::SharedReactor;

use crate::addresses::Host;
use crate::library::{Library, Missing};
use crate::{Choice, PortName, Rdma, Settings};
use model::Model;
pub use model::{Allowance, Counts};
use port::Port;

/// The name of the adapter. Its address is that of the loopback interface.
pub const NAME: &str = "stand_in0";

/// What differs between adapters.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The kind of network, as sysfs names it.
    link_layer: &'static str,
    /// Where the usable address is in the port's table.
    gid_index: u8,
    /// The port's table of partition keys.
    pkeys: &'static [u16],
    /// The partition of the IPoIB interface, if there is one.
    ipoib: Option<u16>,
    needs_global_header: bool,
    /// The size of the largest packet, from 1 (256 bytes) to 5 (4096 bytes).
    mtu: u32,
    /// The most bytes within a work request. `None`: the adapter accepts any number, and ignores it.
    inline_bytes: Option<u32>,
    /// The most entries of a completion queue.
    entries_max: usize,
    /// The shortest time after which a packet is sent again, whatever a program asks for.
    least_timeout: Duration,
}

impl Profile {
    /// NVIDIA's ConnectX-4 and later, on Ethernet.
    pub const MLX5: Self = Self {
        link_layer: "Ethernet",
        gid_index: 3,
        pkeys: &[0xffff],
        ipoib: None,
        needs_global_header: true,
        mtu: 5,
        inline_bytes: Some(828),
        entries_max: 1 << 22,
        least_timeout: Duration::from_millis(500),
    };
    /// The same on InfiniBand, in a virtual machine. The tenant's partition is not the first one.
    pub const MLX5_IPOIB: Self = Self {
        link_layer: "InfiniBand",
        gid_index: 0,
        pkeys: &[0x7fff, 0, 0x8012, 0x8013],
        ipoib: Some(0x8013),
        ..Self::MLX5
    };
    /// ConnectX-3 on InfiniBand, without IPoIB.
    pub const MLX4_INFINIBAND: Self = Self {
        pkeys: &[0xffff],
        ipoib: None,
        needs_global_header: false,
        mtu: 4,
        ..Self::MLX5_IPOIB
    };
    /// Intel's E810 in a container, where the table of addresses has gaps.
    pub const IRDMA: Self = Self {
        gid_index: 29,
        mtu: 3,
        inline_bytes: Some(101),
        least_timeout: Duration::ZERO,
        ..Self::MLX5
    };
    /// Broadcom's adapters.
    pub const BNXT: Self = Self { gid_index: 1, inline_bytes: Some(96), ..Self::IRDMA };
    /// Microsoft's MANA. Its limit of entries is not known, so this profile has a low one.
    pub const MANA: Self = Self { inline_bytes: None, entries_max: 1024, ..Self::BNXT };
    /// Amazon's EFA, which lanes cannot use.
    pub const EFA: Self = Self { link_layer: "Unknown", gid_index: 0, ..Self::BNXT };

    fn is_ethernet(&self) -> bool {
        self.link_layer == "Ethernet"
    }
}

/// A network of two machines, each with one adapter. Lanes may also stay within a machine. Counts and faults
/// are those of both adapters.
#[derive(Clone)]
pub struct StandIn(Arc<Network>);

struct Network {
    profile: Profile,
    /// The folder with the sysfs of each machine.
    folder: tempfile::TempDir,
    model: Mutex<Model>,
    /// Each registration waits for this lock.
    registrations: Mutex<()>,
}

impl StandIn {
    /// Makes the network. A thread has one at a time.
    #[must_use]
    pub fn new(profile: Profile) -> Self {
        let folder = tempfile::tempdir().expect("there is a folder for temporary files");
        let model = Mutex::new(Model::new(profile));
        let network =
            Self(Arc::new(Network { profile, folder, model, registrations: Mutex::new(()) }));
        network.plug_in();
        abi::install(&network);
        network
    }

    /// A transport on the first machine, with the settings that its adapter needs.
    #[must_use]
    pub fn transport(&self, reactor: SharedReactor, choice: Choice) -> Rdma {
        Rdma::on(self.host(0, || Ok(&abi::LIBRARY)), reactor, choice).without_unix_sockets()
    }

    /// A transport on the second machine. It has to listen at [`Self::second_address`], because a connection
    /// always comes from the address of the first.
    #[must_use]
    pub fn second_transport(&self, reactor: SharedReactor, choice: Choice) -> Rdma {
        Rdma::on(self.host(1, || Ok(&abi::SECOND_LIBRARY)), reactor, choice).without_unix_sockets()
    }

    /// The address of the second machine.
    #[must_use]
    pub fn second_address(&self) -> Ipv4Addr {
        self.model().ports[1].ip
    }

    fn host(&self, machine: usize, library: fn() -> Result<&'static Library, Missing>) -> Host {
        let has_address = self.0.profile.is_ethernet() || self.0.profile.ipoib.is_some();
        let number = self.model().ports[machine].number;
        let port = (!has_address).then(|| PortName { device: NAME.to_owned(), number });
        Host {
            library,
            sysfs: self.sysfs(machine),
            settings: Settings { port, ..Settings::default() },
        }
    }

    /// What the adapter has done so far.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.model().counts
    }

    /// Lets the network drop packets with more bytes of data than this. With 0, it drops all.
    pub fn narrow_path_to(&self, bytes: usize) {
        self.model().path_bytes = bytes;
    }

    /// Lets the network carry only the packets of this service level and traffic class. At first, both are 0.
    pub fn carry_only(&self, service_level: u8, traffic_class: u8) {
        self.model().class = (service_level, traffic_class);
    }

    /// Lets the adapter of the first or the second machine do only this much from now on.
    pub fn allow(&self, machine: usize, allowance: Allowance) {
        self.model().allowances[machine] = allowance;
    }

    /// Makes all work requests of a queue pair fail, also those that wait.
    pub fn break_queue_pair(&self, number: u32) {
        self.model().break_pair(number);
    }

    /// Makes registrations of more than this many bytes fail.
    pub fn limit_registrations_to(&self, bytes: usize) {
        self.model().registration_max_bytes = bytes;
    }

    /// Makes all registrations wait until the result is dropped.
    pub fn hold_registrations(&self) -> MutexGuard<'_, ()> {
        self.0.registrations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the adapters to the kernel's lists.
    pub fn plug_in(&self) {
        for (machine, port) in self.model().ports.iter().enumerate() {
            port.list_in(&self.sysfs(machine), self.0.profile);
        }
    }

    /// Takes the adapters off the kernel's lists. They work until they are closed, as those made of software
    /// do. This can be done once.
    pub fn unplug(&self) {
        for sysfs in [self.sysfs(0), self.sysfs(1)] {
            fs::rename(sysfs.join("class"), sysfs.join("removed"))
                .expect("the adapter is plugged in");
        }
    }

    /// Removes the adapters as the drivers of hardware do, which do not wait for programs. From then on,
    /// nothing can be destroyed, and the descriptors of events are readable but give only errors.
    pub fn take_away(&self) {
        self.unplug();
        self.model().take_away();
    }

    fn sysfs(&self, machine: usize) -> PathBuf {
        self.0.folder.path().join(machine.to_string())
    }

    fn model(&self) -> MutexGuard<'_, Model> {
        self.0.model.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
