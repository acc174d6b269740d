//! One descriptor that is readable when any adapter has an event.
//!
//! The reactor waits for this descriptor, and not for those of the adapters. The reactor keeps open what it
//! waits for, and an adapter cannot be removed from the machine until its descriptor is closed.

use std::os::fd::OwnedFd;
use std::rc::Rc;
use std::sync::Arc;

use rustix::event::epoll;
use rustix::io;

use crate::verbs::Device;

/// An epoll instance for the events of all adapters. When an adapter is closed, the kernel removes it from
/// the instance.
pub(crate) struct EventPoll {
    epoll: Arc<OwnedFd>,
}

impl EventPoll {
    /// Creates an instance that watches these adapters.
    pub(crate) fn of(devices: &[Rc<Device>]) -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let events = Self { epoll: Arc::new(epoll) };
        devices.iter().try_for_each(|device| events.add(device))?;
        Ok(events)
    }

    /// Watches one more adapter.
    pub(crate) fn add(&self, device: &Device) -> io::Result<()> {
        let data = epoll::EventData::new_u64(0);
        epoll::add(&self.epoll, device.events(), data, epoll::EventFlags::IN)
    }

    /// The descriptor. It is readable when an adapter has an event.
    pub(crate) fn descriptor(&self) -> &Arc<OwnedFd> {
        &self.epoll
    }
}
