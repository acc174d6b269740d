//! Reads from sysfs which adapters there are, and which addresses they have.
//!
//! An adapter has one or more *ports*, and each port has a table of addresses. In libibverbs, such an address
//! is called a *GID*.

use std::cell::Cell;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::{DirEntryExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::choice::Choice;
use crate::verbs::Device;

/// Where the kernel lists adapters.
const DEVICES: &str = "/sys/class/infiniband";

/// Where the kernel lists the files with which programs open adapters. An adapter that is being removed
/// disappears from here first. It disappears from [`DEVICES`] when all programs have closed it.
const DEVICE_FILES: &str = "/sys/class/infiniband_verbs";

/// The kind of address that lanes use: RDMA over Ethernet, routed by IP.
const ADDRESS_KIND: &str = "RoCE v2";

/// The most addresses of a port that are checked.
const ADDRESSES_MAX: u8 = 255;

/// The table of addresses is long and mostly empty. After more than this many empty entries in a row, the
/// search ends.
const EMPTY_ENTRIES_MAX: u8 = 16;

/// An address of an adapter, with what is needed to connect from there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PortAddress {
    pub(crate) port: u8,
    pub(crate) gid_index: u8,
    pub(crate) gid: [u8; 16],
    /// The size of the largest packet, as a number from 1 (256 bytes) to 5 (4096 bytes).
    pub(crate) mtu: u8,
}

/// An entry in the table of a port: its index, and the address there.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Gid {
    pub(crate) port: u8,
    pub(crate) index: u8,
    pub(crate) octets: [u8; 16],
}

/// The file with which programs open an adapter.
pub(crate) struct DeviceFile {
    path: PathBuf,
    inode: u64,
    /// Whether the adapter has reported that it sends no more events.
    pub(crate) is_shut: Cell<bool>,
}

impl DeviceFile {
    pub(crate) fn at(path: PathBuf) -> io::Result<Self> {
        let inode = fs::metadata(&path)?.ino();
        Ok(Self { path, inode, is_shut: Cell::new(false) })
    }

    /// Whether this file and `other` belong to the same adapter.
    pub(crate) fn is_same_as(&self, other: &Self) -> bool {
        (&self.path, self.inode) == (&other.path, other.inode)
    }

    /// Whether the adapter can still be used: its file exists, and does not belong to another adapter by now.
    pub(crate) fn is_present(&self) -> bool {
        let is_same = |metadata: fs::Metadata| metadata.ino() == self.inode;
        !self.is_shut.get() && fs::metadata(&self.path).is_ok_and(is_same)
    }
}

/// The inode numbers of all adapters and device files that the kernel lists. If an adapter is replaced by
/// another one with the same name, the numbers differ.
pub(crate) fn listed() -> Vec<u64> {
    let mut inodes = Vec::new();
    for list in [DEVICES, DEVICE_FILES] {
        let entries = fs::read_dir(list).into_iter().flatten().flatten();
        inodes.extend(entries.map(|entry| entry.ino()));
    }
    inodes.sort_unstable();
    inodes
}

/// The number of adapters.
pub(crate) fn count() -> usize {
    fs::read_dir(DEVICES).map_or(0, Iterator::count)
}

/// Finds an address in the tables of an adapter.
pub(crate) fn find(device: &str, octets: &[u8; 16]) -> Option<Gid> {
    find_in(&ports_of(device), |candidate| candidate == octets)
}

/// An IPv4 address of one of these adapters, at a port that is active.
pub(crate) fn any_address(devices: &[Rc<Device>]) -> Result<IpAddr, String> {
    let ipv4 = |octets: &[u8; 16]| Ipv6Addr::from(*octets).to_ipv4_mapped();
    for device in devices {
        let gid = find_in(&ports_of(device.name()), |octets| ipv4(octets).is_some());
        if let Some(gid) = gid
            && device.mtu(gid.port).is_ok()
            && let Some(address) = ipv4(&gid.octets)
        {
            return Ok(address.into());
        }
    }
    Err("no RDMA device here works and has an IPv4 address (RoCE v2)".to_owned())
}

/// The adapters that may be used. Lanes rely on words of eight bytes that are written whole. Adapters made of
/// software may write a word in parts, so they are used only if the operator asks for them.
pub(crate) fn usable(mut devices: Vec<Rc<Device>>, choice: Choice) -> Vec<Rc<Device>> {
    if choice == Choice::Auto {
        devices.retain(|device| is_hardware(device.name()));
    }
    devices
}

/// Whether an adapter is a device of the machine. An adapter made of software uses a network interface, and
/// has no device of its own.
fn is_hardware(device: &str) -> bool {
    let folder = Path::new(DEVICES).join(device);
    folder.join("device").exists() && !folder.join("parent").exists()
}

fn ports_of(device: &str) -> PathBuf {
    Path::new(DEVICES).join(device).join("ports")
}

/// The first address of the right kind that `is_wanted` accepts. `ports` is the folder with the adapter's
/// ports.
fn find_in(ports: &Path, is_wanted: impl Fn(&[u8; 16]) -> bool) -> Option<Gid> {
    let mut numbers: Vec<u8> = fs::read_dir(ports)
        .ok()?
        .filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
        .collect();
    numbers.sort_unstable();
    numbers.into_iter().find_map(|port| find_at_port(ports, port, &is_wanted))
}

fn find_at_port(ports: &Path, port: u8, is_wanted: impl Fn(&[u8; 16]) -> bool) -> Option<Gid> {
    let folder = ports.join(port.to_string());
    let mut empty_entries = 0;
    for index in 0..ADDRESSES_MAX {
        let read = |table: &str| fs::read_to_string(folder.join(table).join(index.to_string()));
        let address = read("gids").ok().and_then(|text| text.trim().parse::<Ipv6Addr>().ok());
        let octets = address.map_or([0; 16], |address| address.octets());
        if octets == [0; 16] {
            empty_entries += 1;
            if empty_entries > EMPTY_ENTRIES_MAX {
                return None;
            }
            continue;
        }

        empty_entries = 0;
        if is_wanted(&octets)
            && read("gid_attrs/types").is_ok_and(|kind| kind.trim() == ADDRESS_KIND)
        {
            return Some(Gid { port, index, octets });
        }
    }
    None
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

    #[test]
    fn the_search_skips_other_addresses_empty_entries_and_addresses_of_another_kind() {
        let ports = tempfile::tempdir().unwrap();
        let add = |port: &str, index: usize, address: &str, kind: &str| {
            for (list, text) in [("gids", address), ("gid_attrs/types", kind)] {
                let folder = ports.path().join(port).join(list);
                fs::create_dir_all(&folder).unwrap();
                fs::write(folder.join(index.to_string()), format!("{text}\n")).unwrap();
            }
        };

        let wanted = "0000:0000:0000:0000:0000:ffff:0a09:0001";
        add("1", 0, "fe80:0000:0000:0000:c874:e5ff:fe96:2b3d", "RoCE v2");
        add("1", 1, "0000:0000:0000:0000:0000:0000:0000:0000", "RoCE v2");
        add("1", 2, wanted, "IB/RoCE v1");
        add("1", 3, wanted, "RoCE v2");
        add("2", 0, wanted, "RoCE v2");
        let octets = wanted.parse::<Ipv6Addr>().unwrap().octets();
        let expected = Gid { port: 1, index: 3, octets };
        assert_eq!(find_in(ports.path(), |candidate| *candidate == octets), Some(expected));
        assert_eq!(find_in(ports.path(), |candidate| candidate[0] == 1), None);
        assert_eq!(find_in(&ports.path().join("none"), |_| true), None);
    }
}
