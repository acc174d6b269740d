//! Reads from sysfs which adapters there are, and which addresses they have.
//!
//! An adapter has one or more *ports*, and each port has a table of addresses. In libibverbs, such an address
//! is called a *GID*.
//!
//! A lane finds its port by the local address of its TCP connection:
//!
//! - With RoCE v2, that address is one of the port's GIDs.
//! - With InfiniBand, it belongs to an IPoIB interface, whose hardware address ends with the port's GID.
//! - An InfiniBand port that the operator has named needs no IP address.

use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use halfmoon_transport::NoRdma;

use crate::choice::{Choice, Settings};
use crate::library::{self, Library, Missing};
use crate::message::{FULL_MEMBER, Fabric, gid_of};
use crate::verbs::{self, Device};

/// Where the kernel lists adapters.
pub(crate) const DEVICES: &str = "class/infiniband";

/// Where the kernel lists the files with which programs open adapters. An adapter that is being removed
/// disappears from here first. It disappears from [`DEVICES`] when all programs have closed it.
pub(crate) const DEVICE_FILES: &str = "class/infiniband_verbs";

/// The kind of address that lanes use on Ethernet: RDMA that is routed by IP.
const ADDRESS_KIND: &str = "RoCE v2";

/// The length of the hardware address of an IPoIB interface.
const IPOIB_ADDRESS_BYTES: usize = 20;

/// The machine that has the adapters.
#[derive(Clone)]
pub(crate) struct Host {
    /// Loads the library.
    pub(crate) library: fn() -> Result<&'static Library, Missing>,
    pub(crate) sysfs: PathBuf,
    pub(crate) settings: Settings,
}

/// An address of an adapter, with what is needed to connect from there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PortAddress {
    pub(crate) port: u8,
    pub(crate) gid_index: u8,
    pub(crate) gid: [u8; 16],
    /// The index of the partition's key in the port's table.
    pub(crate) pkey_index: u16,
    /// The size of the largest packet, as a number from 1 (256 bytes) to 5 (4096 bytes).
    pub(crate) mtu: u8,
    pub(crate) fabric: Fabric,
}

/// A port of an adapter that is open.
struct Port<'a> {
    device: &'a Arc<Device>,
    number: u8,
    folder: PathBuf,
}

/// An interface for IP over InfiniBand.
struct Ipoib {
    /// The second half of its port's GID. The first half names the subnet, and may change.
    guid: Vec<u8>,
    pkey: u16,
}

/// The file with which programs open an adapter.
pub(crate) struct DeviceFile {
    path: PathBuf,
    inode: u64,
    /// Whether the adapter has reported that it sends no more events.
    is_shut: AtomicBool,
}

impl DeviceFile {
    pub(crate) fn at(path: PathBuf) -> io::Result<Self> {
        let inode = fs::metadata(&path)?.ino();
        Ok(Self { path, inode, is_shut: AtomicBool::new(false) })
    }

    /// Notes that the adapter sends no more events. Its descriptors are then readable for ever.
    pub(crate) fn shut(&self) {
        self.is_shut.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_shut(&self) -> bool {
        self.is_shut.load(Ordering::Relaxed)
    }

    /// Whether this file and `other` belong to the same adapter.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        (&self.path, self.inode) == (&other.path, other.inode)
    }

    /// Whether the adapter can still be used: its file exists, and does not belong to another adapter by now.
    pub(crate) fn is_present(&self) -> bool {
        let is_same = |metadata: fs::Metadata| metadata.ino() == self.inode;
        !self.is_shut() && fs::metadata(&self.path).is_ok_and(is_same)
    }
}

impl Host {
    /// This machine, with the settings that this process has chosen.
    pub(crate) fn this() -> Self {
        Self { library: library::library, sysfs: "/sys".into(), settings: Settings::chosen() }
    }

    /// Opens all adapters.
    pub(crate) fn open(&self) -> Result<Vec<Arc<Device>>, Missing> {
        (self.library)().map(verbs::devices)
    }

    /// The inode numbers of all adapters and device files that the kernel lists. If an adapter is replaced by
    /// another one with the same name, the numbers differ.
    pub(crate) fn listed(&self) -> Vec<u64> {
        let lists = [DEVICES, DEVICE_FILES].map(|list| entries(&self.sysfs.join(list)));
        let mut inodes: Vec<u64> = lists.iter().flatten().map(|entry| entry.ino()).collect();
        inodes.sort_unstable();
        inodes
    }

    /// The number of adapters.
    pub(crate) fn count(&self) -> usize {
        entries(&self.sysfs.join(DEVICES)).len()
    }

    /// The adapters that may be used. Lanes rely on words of eight bytes that are written whole. Adapters
    /// made of software may write a word in parts, so they are used only if the operator asks for them.
    pub(crate) fn usable(&self, mut devices: Vec<Arc<Device>>, choice: Choice) -> Vec<Arc<Device>> {
        if choice == Choice::Auto {
            // An adapter made of software uses a network interface, and has no device of its own.
            devices.retain(|device| {
                let folder = self.folder_of(device);
                folder.join("device").exists() && !folder.join("parent").exists()
            });
        }
        devices
    }

    /// Finds the port for connections whose local address is `local`.
    pub(crate) fn locate(
        &self,
        devices: &[Arc<Device>],
        local: IpAddr,
    ) -> Result<(Arc<Device>, PortAddress), NoRdma> {
        let (infiniband, others): (Vec<_>, Vec<_>) =
            self.ports(devices).into_iter().partition(Port::is_infiniband);

        let ipoib = if infiniband.is_empty() { None } else { self.ipoib_with(local) };
        for port in infiniband {
            let Some(gid) = port.gid(0) else { continue };
            let ipoib = ipoib.as_ref().filter(|ipoib| gid.ends_with(&ipoib.guid));
            if ipoib.is_some() || self.settings.port.is_some() {
                let pkey = self.settings.pkey.or(ipoib.map(|ipoib| ipoib.pkey));
                return Ok((Arc::clone(port.device), port.infiniband_address(gid, pkey)?));
            }
        }

        // Most addresses are at the beginning of a table. In a container, the table may have long gaps.
        let gid = gid_of(local);
        for index in 0..=u8::MAX {
            if let Some(port) = others.iter().find(|port| port.has_roce_address(index, gid)) {
                return Ok((Arc::clone(port.device), port.roce_address(index, gid)?));
            }
        }
        Err(NoRdma::NoAddress)
    }

    fn folder_of(&self, device: &Device) -> PathBuf {
        self.sysfs.join(DEVICES).join(device.name())
    }

    /// The ports that the settings allow.
    fn ports<'a>(&self, devices: &'a [Arc<Device>]) -> Vec<Port<'a>> {
        let mut ports = Vec::new();
        for device in devices {
            for entry in entries(&self.folder_of(device).join("ports")) {
                let number = entry.file_name().to_str().and_then(|name| name.parse().ok());
                ports.extend(number.map(|number| Port { device, number, folder: entry.path() }));
            }
        }
        if let Some(named) = &self.settings.port {
            ports.retain(|port| port.device.name() == named.device && port.number == named.number);
        }
        ports.sort_by_key(|port| port.number);
        ports
    }

    /// The interface with this address, if it is one for IPoIB.
    fn ipoib_with(&self, local: IpAddr) -> Option<Ipoib> {
        let mut interfaces = library::interfaces().into_iter();
        let (_, name) = interfaces.find(|(address, _)| *address == local.to_canonical())?;
        let interfaces = self.sysfs.join("class/net");
        let name = read(&interfaces.join(&name).join("bonding/active_slave")).unwrap_or(name);

        let text = read(&interfaces.join(&name).join("address"))?;
        let bytes = text.split(':').map(|byte| u8::from_str_radix(byte, 16).ok());
        let bytes: [u8; IPOIB_ADDRESS_BYTES] =
            bytes.collect::<Option<Vec<_>>>()?.try_into().ok()?;
        let pkey = read_key(&interfaces.join(&name).join("pkey"))?;
        Some(Ipoib { guid: bytes.last_chunk::<8>()?.to_vec(), pkey })
    }
}

impl Port<'_> {
    fn is_infiniband(&self) -> bool {
        read(&self.folder.join("link_layer")).is_some_and(|layer| layer == "InfiniBand")
    }

    fn gid(&self, index: u8) -> Option<[u8; 16]> {
        let text = read(&self.folder.join(format!("gids/{index}")))?;
        text.parse().ok().as_ref().map(Ipv6Addr::octets)
    }

    fn has_roce_address(&self, index: u8, gid: [u8; 16]) -> bool {
        let kind = || read(&self.folder.join(format!("gid_attrs/types/{index}")));
        self.gid(index) == Some(gid) && kind().is_some_and(|kind| kind == ADDRESS_KIND)
    }

    fn roce_address(&self, gid_index: u8, gid: [u8; 16]) -> Result<PortAddress, NoRdma> {
        let port = self.number;
        let mtu = self.device.port(port).map_err(|_| NoRdma::PortDown)?.mtu;
        Ok(PortAddress { port, gid_index, gid, pkey_index: 0, mtu, fabric: Fabric::Roce })
    }

    fn infiniband_address(&self, gid: [u8; 16], pkey: Option<u16>) -> Result<PortAddress, NoRdma> {
        let port = self.number;
        let verbs::ActivePort { mtu, lid, needs_global_header } =
            self.device.port(port).map_err(|_| NoRdma::PortDown)?;
        let (pkey_index, pkey) = self.partition(pkey).ok_or(NoRdma::NoPartition)?;
        let fabric = Fabric::InfiniBand { lid, pkey, needs_global_header };
        Ok(PortAddress { port, gid_index: 0, gid, pkey_index, mtu, fabric })
    }

    /// The index and the key of the wanted partition, or of any. Full membership comes first, because two
    /// limited members cannot talk to each other.
    fn partition(&self, wanted: Option<u16>) -> Option<(u16, u16)> {
        let mut limited = None;
        for index in 0..=u16::MAX {
            let Some(key) = read_key(&self.folder.join(format!("pkeys/{index}"))) else { break };
            let partition = key & !FULL_MEMBER;
            if partition == 0 || wanted.is_some_and(|wanted| wanted & !FULL_MEMBER != partition) {
                continue;
            }
            if key & FULL_MEMBER != 0 {
                return Some((index, key));
            }
            limited.get_or_insert((index, key));
        }
        limited
    }
}

fn entries(folder: &Path) -> Vec<fs::DirEntry> {
    fs::read_dir(folder).into_iter().flatten().flatten().collect()
}

fn read(file: &Path) -> Option<String> {
    Some(fs::read_to_string(file).ok()?.trim().to_owned())
}

/// Reads the key of a partition, such as `0xffff`.
fn read_key(file: &Path) -> Option<u16> {
    u16::from_str_radix(read(file)?.strip_prefix("0x")?, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_adapter_is_not_present_even_if_another_one_gets_its_name() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("uverbs0");
        fs::create_dir(&path).unwrap();
        let file = DeviceFile::at(path.clone()).unwrap();
        assert!(file.is_present());

        // The file is kept under another name, so that the new one cannot get its inode.
        fs::rename(&path, folder.path().join("removed")).unwrap();
        assert!(!file.is_present());
        fs::create_dir(&path).unwrap();
        assert!(!file.is_present());
    }
}
