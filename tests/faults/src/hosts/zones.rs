//! The network of a cloud: packets between hosts take time, and hosts have public addresses.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::machines::{address, ip, name};
use crate::delay::{self, DelayLine, delayed, spell};
use crate::run::must_run;

/// The numbers of all hosts that a run may have.
const NUMBERS: std::ops::RangeInclusive<u8> = 1..=12;
/// The file that changes the round trip while hosts are kept.
const ROUND_TRIP_FILE: &str = "round-trip-ms";

/// Each host is in a zone of its own.
pub(super) struct Zones {
    delay_line: DelayLine,
    round_trip_file: PathBuf,
}

impl Zones {
    /// Adds the delay and the public addresses to the bridge.
    pub(super) fn new(folder: &Path, round_trip_ms: u16) -> anyhow::Result<Self> {
        let zones =
            Self { delay_line: DelayLine::start()?, round_trip_file: folder.join(ROUND_TRIP_FILE) };
        ip(&format!("link set {} master bridge txqueuelen 10000 up", delay::DEVICE))?;
        fs::write(&zones.round_trip_file, round_trip_ms.to_string())?;
        zones.read_round_trip();

        ip(&format!("route add {}/24 dev bridge", public_address(0)))?;
        let translate =
            |number| format!("ip daddr {} dnat to {};", public_address(number), address(number));
        let rules: String = NUMBERS.map(translate).collect();
        let table = format!(
            "add table ip cloud {{ chain out {{ type nat hook output priority 0; {rules} }}; }}"
        );
        must_run(Command::new("nft").arg(table))?;
        Ok(zones)
    }

    /// Sends a host's packets for other hosts through the delay.
    pub(super) fn add(number: u8) -> anyhow::Result<()> {
        NUMBERS.filter(|other| *other != number).try_for_each(|other| {
            let (to, mac) = (address(other), spell(delayed(other.into())));
            ip(&format!(
                "-n {} neighbour replace {to} lladdr {mac} dev eth0 nud permanent",
                name(number)
            ))
        })
    }

    /// Takes the round trip from its file, if that has a number.
    pub(super) fn read_round_trip(&self) {
        let text = fs::read_to_string(&self.round_trip_file).unwrap_or_default();
        let Ok(round_trip_ms) = text.trim().parse() else { return };
        let one_way = Duration::from_millis(round_trip_ms) / 2;
        let pairs = NUMBERS.flat_map(|from| NUMBERS.map(move |to| (from.into(), to.into())));
        self.delay_line.set(pairs.map(|pair| (pair, one_way)).collect());
    }
}

/// The public address of a host, as in the example inventory `cloud`.
fn public_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(203, 0, 113, number)
}
