//! The ports of the stand-in's two machines. They differ in all that they may. So a node fails if it takes
//! something of its own port for that of its peer.

use std::fs;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;

use super::{NAME, Profile};
use crate::addresses::{DEVICE_FILES, DEVICES};

/// The only port of a machine.
pub(super) struct Port {
    pub(super) number: u8,
    /// The machine's address on the loopback interface.
    pub(super) ip: Ipv4Addr,
    /// The address of the port in its InfiniBand subnet; 0 on Ethernet.
    pub(super) lid: u16,
    pub(super) gid: Ipv6Addr,
    pub(super) gid_index: u8,
    pub(super) mtu: u32,
    pub(super) pkeys: Vec<u16>,
}

impl Port {
    /// The ports of both machines. The first is as the profile says.
    pub(super) fn both(profile: Profile) -> [Self; 2] {
        let [first, mut second] = [1, 2].map(|number| Self::new(profile, number));
        second.mtu = if profile.mtu == 5 { 4 } else { profile.mtu + 1 };
        second.gid_index *= 3;
        second.pkeys.reverse();
        [first, second]
    }

    fn new(profile: Profile, number: u8) -> Self {
        let (ip, lid, gid) = if profile.is_ethernet() {
            let ip = Ipv4Addr::new(127, 0, 0, number);
            (ip, 0, ip.to_ipv6_mapped())
        } else {
            // An IPoIB interface is found by its address, and the loopback interface lists only this one.
            let gid = Ipv6Addr::new(0xfe80, 0, 0, 0, 2, 0xc903, 1, number.into());
            (Ipv4Addr::LOCALHOST, 7 * u16::from(number), gid)
        };
        let Profile { gid_index, mtu, pkeys, .. } = profile;
        Self { number, ip, lid, gid, gid_index, mtu, pkeys: pkeys.to_vec() }
    }

    /// Adds the port and its adapter to the kernel's lists.
    pub(super) fn list_in(&self, sysfs: &Path, profile: Profile) {
        let write = |path: String, text: &str| {
            let path = sysfs.join(path);
            fs::create_dir_all(path.with_file_name(""))
                .and_then(|()| fs::write(path, format!("{text}\n")))
                .expect("temporary files can be written");
        };
        let port = format!("{DEVICES}/{NAME}/ports/{}", self.number);

        write(format!("{DEVICES}/{NAME}/device/vendor"), "0x0000");
        write(format!("{port}/link_layer"), profile.link_layer);
        // On Ethernet, each address is there twice.
        for index in self.gid_index.saturating_sub(1)..=self.gid_index {
            let is_routed = profile.is_ethernet() && index == self.gid_index;
            write(format!("{port}/gids/{index}"), &self.gid.to_string());
            write(
                format!("{port}/gid_attrs/types/{index}"),
                if is_routed { "RoCE v2" } else { "IB/RoCE v1" },
            );
        }
        for (index, key) in self.pkeys.iter().enumerate() {
            write(format!("{port}/pkeys/{index}"), &format!("{key:#06x}"));
        }
        if let Some(key) = profile.ipoib {
            let gid = self.gid.octets().map(|byte| format!("{byte:02x}")).join(":");
            write("class/net/lo/address".to_owned(), &format!("00:00:10:49:{gid}"));
            write("class/net/lo/pkey".to_owned(), &format!("{key:#06x}"));
        }
        write(format!("{DEVICE_FILES}/{NAME}/ibdev"), NAME);
    }
}
