//! Functions for transports that are built on this one, such as RDMA. Such a transport begins each lane over
//! TCP, and then has to find out whether the peer has the same transport.
//!
//! For that, a greeting may offer a region. If the peer has the same transport, it writes to the region.
//! Otherwise it ignores the offer, and the lane carries writes over TCP as usual.

use std::net::SocketAddr;

use halfmoon_transport::{LaneId, RegionId};

use crate::Tcp;
use crate::frame::{Header, Kind};

/// The version of offers. It grows whenever peers begin to use an offered region in another way. A peer with
/// another version ignores the offer.
pub(crate) const OFFER_VERSION: u64 = 3;

impl Tcp {
    /// Sends `greeting`, as [`greet`](halfmoon_transport::Transport::greet) does, and offers a region that
    /// was exposed to the lane. Region 0 offers nothing.
    pub fn greet_offering(&mut self, lane: LaneId, greeting: &[u8], offer: RegionId) {
        if let Some(connection) = self.lanes.get_mut(lane) {
            let header = Header {
                kind: Kind::Greeting,
                region: offer.0,
                offset: OFFER_VERSION,
                len: u32::try_from(greeting.len()).unwrap_or(u32::MAX),
            };
            connection.out.push(header, greeting);
            self.unflushed.push(lane);
        }
    }

    /// The region that the peer offered in its greeting. The offer of a peer with another version does not
    /// count, because the meaning of such a region may have changed.
    #[must_use]
    pub fn offered(&self, lane: LaneId) -> Option<RegionId> {
        self.lanes
            .get(lane)
            .map(|connection| RegionId(connection.offered))
            .filter(|region| region.0 != 0)
    }

    /// The addresses of this end of a lane and of the peer's end, once the lane is connected.
    #[must_use]
    pub fn addresses(&self, lane: LaneId) -> Option<(SocketAddr, SocketAddr)> {
        let socket = &self.lanes.get(lane)?.socket;
        let this = rustix::net::getsockname(&**socket).ok()?;
        let other = rustix::net::getpeername(&**socket).ok()??;
        Some((this.try_into().ok()?, other.try_into().ok()?))
    }
}
