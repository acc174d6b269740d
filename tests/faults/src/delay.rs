//! Delays packets between nodes. Not every kernel has `netem`, so this process does it.
//!
//! The bridge has a TAP device, behind which each node has a second MAC address. A packet for that address
//! is held back here, and then sent on to the node. So only packets that are delayed pass through here.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use tappers::{Interface, Tap};

/// The name of the TAP device.
pub(crate) const DEVICE: &str = "delay";
/// The most bytes of a packet, with its Ethernet header.
const PACKET_MAX: usize = 2048;
/// The most packets that wait for the thread that holds them back. Beyond that, the device drops packets.
const WAITING_MAX: usize = 4096;

/// A MAC address. Its last byte is the index of a node, and the byte before is 1 behind the TAP device.
type Mac = [u8; 6];

/// The MAC address of a node.
pub(crate) fn direct(node: usize) -> Mac {
    [2, 0, 0, 0, 0, u8::try_from(node).unwrap_or(u8::MAX)]
}

/// The MAC address at which packets for a node are delayed.
pub(crate) fn delayed(node: usize) -> Mac {
    let mut mac = direct(node);
    mac[4] = 1;
    mac
}

/// A MAC address as `ip` takes it.
pub(crate) fn spell(mac_address: Mac) -> String {
    mac_address.map(|byte| format!("{byte:02x}")).join(":")
}

/// How long packets take from the first node to the second one.
pub(crate) type Delays = BTreeMap<(usize, usize), Duration>;

/// The TAP device. Its threads run until this process ends.
pub(crate) struct DelayLine {
    delays: Arc<Mutex<Delays>>,
}

impl DelayLine {
    pub(crate) fn start() -> anyhow::Result<Self> {
        let tap = Interface::new(DEVICE).and_then(Tap::new_named);
        let tap = Arc::new(tap.context("cannot make a TAP device")?);
        let delays = Arc::new(Mutex::new(Delays::new()));
        let (sender, receiver) = mpsc::sync_channel(WAITING_MAX);

        let (from_tap, shared) = (Arc::clone(&tap), Arc::clone(&delays));
        std::thread::spawn(move || take(&from_tap, &shared, &sender));
        std::thread::spawn(move || hold_back(&tap, &receiver));
        Ok(Self { delays })
    }

    pub(crate) fn set(&self, delays: Delays) {
        *self.delays.lock().unwrap_or_else(PoisonError::into_inner) = delays;
    }
}

/// Reads packets, addresses them anew, and passes them on with the time at which they are due.
fn take(tap: &Tap, delays: &Mutex<Delays>, due: &SyncSender<(Instant, Vec<u8>)>) {
    let mut buffer = [0; PACKET_MAX];
    while let Ok(len) = tap.recv(&mut buffer) {
        let (to, from) = (usize::from(buffer[5]), usize::from(buffer[11]));
        // The bridge also sends its broadcasts here.
        if buffer[..6] != delayed(to) {
            continue;
        }

        // The bridge learns from the sender's address that this address is behind the device.
        buffer[..12].copy_from_slice([direct(to), delayed(from)].as_flattened());
        let delays = delays.lock().unwrap_or_else(PoisonError::into_inner);
        let at = Instant::now() + delays.get(&(from, to)).copied().unwrap_or_default();
        drop(delays);
        if due.send((at, buffer[..len].to_vec())).is_err() {
            return;
        }
    }
}

/// Sends each packet when it is due. The windows of TCP bound how many are held.
fn hold_back(tap: &Tap, arriving: &Receiver<(Instant, Vec<u8>)>) {
    let mut held: BTreeMap<(Instant, u64), Vec<u8>> = BTreeMap::new();
    for number in 0.. {
        while let Some(first) = held.first_entry().filter(|first| first.key().0 <= Instant::now()) {
            // A packet that the device does not take is lost, as in any network.
            tap.send(&first.remove()).ok();
        }

        let next = held.keys().next().map(|(at, _)| at.saturating_duration_since(Instant::now()));
        match arriving.recv_timeout(next.unwrap_or(Duration::MAX)) {
            Ok((at, packet)) => drop(held.insert((at, number), packet)),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}
