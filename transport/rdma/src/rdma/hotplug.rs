//! Handles adapters that are added to the machine, or removed from it, while the node runs.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_transport::{DownReason, NoRdma};

use super::Rdma;
use crate::device_watcher::DeviceWatcher;
use crate::verbs::Device;

/// The time between two checks for adapters that have come or gone. The checks are necessary, because the
/// kernel does not always report that an adapter is removed. In particular, the removal of an adapter made of
/// software waits until all programs have closed it, and lanes work until then.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of attempts to open a new adapter. The kernel lists it a moment before programs may open it.
pub(super) const OPEN_ATTEMPTS: u8 = 5;

impl Rdma {
    /// Checks from time to time which adapters have come or gone, and whether a trial is due.
    pub(super) fn check_devices(&mut self, now: Instant) {
        if now < self.next_check {
            return;
        }
        self.next_check = now + CHECK_INTERVAL;

        let has_changed = self.watcher.as_mut().is_some_and(DeviceWatcher::has_changed);
        if has_changed || self.devices.iter().any(|device| device.file.is_shut()) {
            self.close_removed_devices();
        }
        if has_changed {
            self.open_attempts = OPEN_ATTEMPTS;
        }
        if self.open_attempts > 0 {
            self.open_new_devices(now);
        }
        self.begin_due_trial(now);
    }

    /// Opens adapters that are new.
    fn open_new_devices(&mut self, now: Instant) {
        if self.devices.len() >= self.host.count() {
            self.open_attempts = 0;
            return;
        }

        self.open_attempts -= 1;
        let Ok(all) = self.host.open() else { return };
        let mut new = self.host.usable(all, self.choice);
        new.retain(|device| !self.devices.iter().any(|known| known.file.is_same_as(&device.file)));
        new.retain(|device| self.watch_events(device));
        if new.is_empty() {
            return;
        }

        let names: Vec<&str> = new.iter().map(|device| device.name()).collect();
        tracing::info!(?names, "new RDMA devices");
        self.devices.extend(new);
        self.no_adapter = None;

        for why in self.why_tcp.values_mut() {
            if matches!(why, NoRdma::NoDevice | NoRdma::NoAddress) {
                *why = NoRdma::NewDevice;
            }
        }
        self.trials.forget_failures(now);
    }

    /// Makes the reactor wait for the events of an adapter. Returns whether that worked.
    fn watch_events(&self, device: &Arc<Device>) -> bool {
        let Some(events) = &self.events else { return false };
        match events.add(device) {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(%error, "events of an RDMA device cannot be received");
                false
            }
        }
    }

    /// Closes the adapters that are being removed. Their lanes go down, and are dialled again.
    pub(super) fn close_removed_devices(&mut self) {
        let all = std::mem::take(&mut self.devices);
        let (present, removed): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|device| device.file.is_present());
        self.devices = present;
        if removed.is_empty() {
            return;
        }

        if self.devices.is_empty() {
            self.no_adapter = Some(NoRdma::NoDevice);
        }
        // An adapter that has reported that it sends no more events may still be listed for a while. It must
        // not be opened again.
        self.open_attempts = 0;

        for device in removed {
            tracing::warn!(device = device.name(), "an RDMA device was removed, so its lanes end");
            if let Some(Err(error)) = self.events.as_ref().map(|events| events.remove(&device)) {
                tracing::warn!(%error, "events of a removed RDMA device are still received");
            }
            self.end_lanes_of(&device);
            self.exposures.forget_device(&device);
            self.copies.forget_device(&device);
        }
    }

    /// Ends the links that use an adapter.
    fn end_lanes_of(&mut self, device: &Arc<Device>) {
        for lane in self.links.lanes_where(|link| Arc::ptr_eq(link.device(), device)) {
            self.link_failed(lane, DownReason::Lost(io::ErrorKind::NetworkDown));
        }
    }
}
