//! A strict stand-in for libibverbs, for tests and for counts of instructions.
//!
//! Soft-RoCE forgives much that hardware does not. This stand-in does the worst that an adapter may do:
//!
//! - It refuses what exceeds the limits of its [`Profile`], and calls in the wrong state.
//! - It drops packets that come before their receiver is connected, that are too large for the path, or that
//!   have a wrong address or partition. It sends them again only after a timeout.
//! - It reads the bytes of a request as late as it can.
//! - A processor sees a long write only with the next completion, and short ones at once.
//!
//! It shows how we read the manuals and the drivers. It shows nothing about hardware, and nothing about time.

mod abi;
mod model;

use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use halfmoon_reactor::SharedReactor;

use crate::addresses::{DEVICE_FILES, DEVICES, Host};
use crate::{Choice, PortName, Rdma, Settings};
pub use model::Counts;
use model::Model;

/// The name of the adapter. Its address is that of the loopback interface.
pub const NAME: &str = "stand_in0";

/// The address of the port in its InfiniBand subnet.
const LID: u16 = 7;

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

    fn gid(&self) -> std::net::Ipv6Addr {
        let gid = if self.is_ethernet() { "::ffff:127.0.0.1" } else { "fe80::2:c903:1:2" };
        gid.parse().expect("both are addresses")
    }
}

/// A machine with one adapter, whose packets come back to it.
#[derive(Clone)]
pub struct StandIn(Arc<Machine>);

struct Machine {
    profile: Profile,
    sysfs: tempfile::TempDir,
    model: Mutex<Model>,
    /// Each registration waits for this lock.
    registrations: Mutex<()>,
}

impl StandIn {
    /// Makes the machine. A thread has one at a time.
    #[must_use]
    pub fn new(profile: Profile) -> Self {
        let sysfs = tempfile::tempdir().expect("there is a folder for temporary files");
        let model = Mutex::new(Model::new(profile));
        let machine =
            Self(Arc::new(Machine { profile, sysfs, model, registrations: Mutex::new(()) }));
        machine.plug_in();
        abi::install(&machine);
        machine
    }

    /// A transport on this machine, with the settings that its adapter needs.
    #[must_use]
    pub fn transport(&self, reactor: SharedReactor, choice: Choice) -> Rdma {
        let has_address = self.0.profile.is_ethernet() || self.0.profile.ipoib.is_some();
        let port = (!has_address).then(|| PortName { device: NAME.to_owned(), number: 1 });
        let settings = Settings { port, ..Settings::default() };
        let host = Host { library: || Ok(&abi::LIBRARY), sysfs: self.sysfs().into(), settings };
        Rdma::on(host, reactor, choice).without_unix_sockets()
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

    /// Lets processors see all writes in order, as they usually do on x86.
    pub fn show_writes_in_order(&self) {
        self.model().short_bytes = usize::MAX;
    }

    /// Makes registrations of more than this many bytes fail.
    pub fn limit_registrations_to(&self, bytes: usize) {
        self.model().registration_max_bytes = bytes;
    }

    /// Makes all registrations wait until the result is dropped.
    pub fn hold_registrations(&self) -> MutexGuard<'_, ()> {
        self.0.registrations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds the adapter to the kernel's lists.
    pub fn plug_in(&self) {
        let write = |path: String, text: &str| {
            let path = self.sysfs().join(path);
            fs::create_dir_all(path.with_file_name(""))
                .and_then(|()| fs::write(path, format!("{text}\n")))
                .expect("temporary files can be written");
        };
        let (profile, port) = (self.0.profile, format!("{DEVICES}/{NAME}/ports/1"));

        write(format!("{DEVICES}/{NAME}/device/vendor"), "0x0000");
        write(format!("{port}/link_layer"), profile.link_layer);
        // On Ethernet, each address is there twice.
        for index in profile.gid_index.saturating_sub(1)..=profile.gid_index {
            let is_routed = profile.is_ethernet() && index == profile.gid_index;
            write(format!("{port}/gids/{index}"), &profile.gid().to_string());
            write(
                format!("{port}/gid_attrs/types/{index}"),
                if is_routed { "RoCE v2" } else { "IB/RoCE v1" },
            );
        }
        for (index, key) in profile.pkeys.iter().enumerate() {
            write(format!("{port}/pkeys/{index}"), &format!("{key:#06x}"));
        }
        if let Some(key) = profile.ipoib {
            let gid = profile.gid().octets().map(|byte| format!("{byte:02x}")).join(":");
            write("class/net/lo/address".to_owned(), &format!("00:00:10:49:{gid}"));
            write("class/net/lo/pkey".to_owned(), &format!("{key:#06x}"));
        }
        write(format!("{DEVICE_FILES}/{NAME}/ibdev"), NAME);
    }

    /// Takes the adapter off the kernel's lists. This can be done once.
    pub fn unplug(&self) {
        let (listed, removed) = (self.sysfs().join("class"), self.sysfs().join("removed"));
        fs::rename(listed, removed).expect("the adapter is plugged in");
    }

    fn sysfs(&self) -> &Path {
        self.0.sysfs.path()
    }

    fn model(&self) -> MutexGuard<'_, Model> {
        self.0.model.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
