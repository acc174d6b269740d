//! Queues the writes that do not join the chain of a link at once.

use halfmoon_tcp::Tcp;
use halfmoon_transport::{LaneId, PostError, RemoteSpan, Source, Token, Transport as _};

use super::Rdma;
use crate::link::DIRECT_BYTES;

impl Rdma {
    /// Queues a write on the link of a lane, or on its TCP connection.
    pub(super) fn queue_write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), PostError> {
        let Some(link) = self.links.open(lane) else {
            return self.tcp_for(lane)?.post_write(lane, to, source, token);
        };

        // If the memory is already registered, a long write leaves directly from there.
        let len = source.len();
        let registered = match &source {
            Source::Memory { memory, .. } if len >= DIRECT_BYTES => {
                let registered = self.exposures.registration_of(memory, link.device());
                if registered.is_none() {
                    self.exposures.prepare_source(memory, link.device());
                }
                registered
            }
            Source::Memory { .. } | Source::Bytes { .. } => None,
        };
        let is_copied = matches!(source, Source::Memory { .. }) && registered.is_none();

        link.push_write(to, source, token, registered)?;
        self.posted_bytes += len as u64;
        self.copied_bytes += if is_copied { len as u64 } else { 0 };
        Ok(())
    }

    /// Queues a write of which only the head is copied for this lane. `None`: nothing was queued.
    pub(super) fn queue_shared(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: &Source<'_>,
        copy: &mut Option<u64>,
    ) -> Option<()> {
        let (Source::Bytes { head, parts, tail }, link) = (source, self.links.open(lane)?) else {
            return None;
        };
        let len = source.len() - head.len();
        // A write that is out of bounds must not be applied in any part.
        if !link.is_in_bounds(to, source.len()) {
            return None;
        }

        let found = copy.and_then(|position| self.copies.find(link.device(), position));
        let (memory, offset) = found.or_else(|| {
            *copy = self.copies.add(link.device(), parts, tail, len);
            self.copies.find(link.device(), (*copy)?)
        })?;
        link.push_write(to, Source::bytes(head), None, None).ok()?;
        let after_head = RemoteSpan { offset: to.offset + head.len() as u64, ..to };
        link.push_registered(after_head, memory, offset, len);
        self.posted_bytes += source.len() as u64;
        Some(())
    }

    /// The transport for a lane that has no open link. It is an error if the lane does not use TCP.
    pub(super) fn tcp_for(&mut self, lane: LaneId) -> Result<&mut Tcp, PostError> {
        if self.lanes.contains_key(&lane) { Err(PostError::Dead) } else { Ok(&mut self.tcp) }
    }
}
