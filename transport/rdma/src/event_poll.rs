//! One descriptor that is readable when any adapter has an event, and one for their alarms.
//!
//! The reactor waits for these descriptors, and not for those of the adapters. The reactor keeps open what
//! it waits for, and an adapter cannot be removed from the machine until its descriptor is closed.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use halfmoon_reactor::Op;
use rustix::event::epoll;
use rustix::io;

use crate::verbs::Device;

/// The token of the reactor's operation that waits for events of completion queues.
pub(crate) const COMPLETIONS: u64 = 0;
/// The token of the operation that waits for alarms.
pub(crate) const ALARMS: u64 = 1;

/// An epoll instance for each of the two tokens.
pub(crate) struct EventPoll {
    completions: Arc<OwnedFd>,
    alarms: Arc<OwnedFd>,
}

impl EventPoll {
    /// Watches these adapters.
    pub(crate) fn of(devices: &[Arc<Device>]) -> io::Result<Self> {
        let create = || epoll::create(epoll::CreateFlags::CLOEXEC).map(Arc::new);
        let events = Self { completions: create()?, alarms: create()? };
        devices.iter().try_for_each(|device| events.add(device))?;
        Ok(events)
    }

    /// Watches one more adapter.
    pub(crate) fn add(&self, device: &Device) -> io::Result<()> {
        let data = epoll::EventData::new_u64(0);
        epoll::add(&self.completions, device.events(), data, epoll::EventFlags::IN)?;
        epoll::add(&self.alarms, device.alarms(), data, epoll::EventFlags::IN)
    }

    /// Stops watching an adapter. Closing it is not enough: if the kernel has taken it away, the library
    /// keeps its channel open, and that is readable for ever.
    pub(crate) fn remove(&self, device: &Device) -> io::Result<()> {
        epoll::delete(&self.completions, device.events())
            .and(epoll::delete(&self.alarms, device.alarms()))
    }

    /// The operation for a token.
    pub(crate) fn wait(&self, token: u64) -> Op {
        Op::Readable(Arc::clone(if token == ALARMS { &self.alarms } else { &self.completions }))
    }
}
