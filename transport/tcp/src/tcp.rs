//! The transport over TCP. A lane is a TCP connection, and [`Connection`] is its state.
//!
//! The reactor sends and receives. `poll` takes the operations that the reactor has ended, and starts the
//! next ones.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_reactor::{Done, Op, SharedReactor, UserId};
use halfmoon_tls::Certificates;
use halfmoon_transport::contract::{MAX_GREETING_BYTES, MAX_WRITE_BYTES};
use halfmoon_transport::lanes::{LaneMap, MAX_LANES};
use halfmoon_transport::memory;
use halfmoon_transport::regions::{Regions, Target};
use halfmoon_transport::{
    Access, Carrier, DialError, DownReason, ExposeError, LaneId, ListenError, Memory, Occurrence,
    PostError, RegionId, RemoteSpan, Source, Token, Traffic, Transport, TransportTraffic,
};
use rustix::net::sockopt;

use crate::connection::{
    Body, Connection, LARGE_BYTES, Origin, QUEUE_BYTES, Segment, Stage, is_transient, why_lost,
};
use crate::frame::{HEADER_BYTES, Header, Kind};
use crate::handshakes::Handshakes;
use crate::offer::OFFER_VERSION;
use crate::socket;
use crate::tls::{Refusals, Tls};
use crate::unix::{self, UnixSockets};
use crate::users;

/// How long a peer has to connect and greet.
const GREETING_TIME: Duration = Duration::from_secs(5);

/// The token of the listener's operations. The operations of a lane have the lane's id as their token.
const LISTENER_TOKEN: u64 = u64::MAX;

/// One-sided writes over TCP, and over Unix sockets within a machine. The reactor may be shared.
pub struct Tcp {
    reactor: SharedReactor,
    user: UserId,
    /// Listening sockets. When the transport is dropped, they are shut down, because the reactor may still
    /// hold them.
    listeners: Vec<Arc<OwnedFd>>,
    /// A spare descriptor, which is used when the process has no others left: see [`socket::accept`].
    reserve: Option<OwnedFd>,
    unix_sockets: UnixSockets,
    /// When to check again for peers that have not greeted. `None`: all have.
    next_silence_check: Option<Instant>,
    pub(crate) lanes: LaneMap<Connection>,
    /// Lanes that had nothing to send when a write was posted, in the order of these writes. The next flush
    /// sends on these lanes first, because a role posts its most urgent writes first.
    posted: Vec<LaneId>,
    /// Other lanes that may have something to send: a greeting, acks, or a record of TLS.
    pub(crate) unflushed: Vec<LaneId>,
    /// Lanes on which the last poll has received bytes.
    received: Vec<LaneId>,
    regions: Regions,
    occurrences: Vec<Occurrence>,
    /// Bytes of writes that were posted.
    posted_bytes: u64,
    /// The part of `posted_bytes` that came from a [`Memory`], and was copied to be encrypted.
    copied_bytes: u64,
    /// `None`: lanes are not encrypted.
    pub(crate) handshakes: Option<Handshakes>,
    refusals: Refusals,
    /// A buffer for bytes of a [`Memory`], which are copied before they are encrypted.
    pub(crate) copy_buffer: Vec<u8>,
}

impl Tcp {
    /// Creates a transport whose lanes are not encrypted.
    #[must_use]
    pub fn new(reactor: SharedReactor) -> Self {
        Self::with(reactor, None)
    }

    /// Creates a transport whose lanes use TLS if this process has certificates.
    #[must_use]
    pub fn of_process(reactor: SharedReactor) -> Self {
        Self::with(reactor, Certificates::chosen())
    }

    /// Creates a transport. With certificates, its lanes use TLS, and both peers have to show a certificate.
    #[must_use]
    pub fn with(reactor: SharedReactor, certificates: Option<Certificates>) -> Self {
        let waker = reactor.borrow().waker();
        let handshakes = certificates.map(|certificates| Handshakes::start(certificates, waker));
        let user = reactor.borrow_mut().register();
        Self {
            reactor,
            user,
            listeners: Vec::new(),
            reserve: socket::open_reserve(),
            unix_sockets: UnixSockets::Everywhere,
            next_silence_check: None,
            lanes: LaneMap::new(),
            posted: Vec::new(),
            unflushed: Vec::new(),
            received: Vec::new(),
            regions: Regions::new(),
            occurrences: Vec::new(),
            posted_bytes: 0,
            copied_bytes: 0,
            handshakes,
            refusals: Refusals::default(),
            copy_buffer: Vec::new(),
        }
    }

    /// Whether the lanes use TLS.
    #[must_use]
    pub const fn is_encrypted(&self) -> bool {
        self.handshakes.is_some()
    }

    /// Sets which lanes within this machine use Unix sockets.
    #[must_use]
    pub const fn with_unix_sockets(mut self, which: UnixSockets) -> Self {
        self.unix_sockets = which;
        self
    }

    /// Listens on the Unix socket that belongs to a TCP address (see `unix.rs`). If this fails, peers of this
    /// machine use TCP.
    fn listen_beside(&mut self, address: &str) {
        if !self.unix_sockets.is_beside(address) {
            return;
        }
        match unix::listen_beside(address) {
            Ok(listener) => {
                self.listeners.push(Arc::clone(&listener));
                self.start(LISTENER_TOKEN, Op::Readable(listener));
            }
            Err(error) => tracing::info!(%error, address, "lanes within this machine use TCP"),
        }
    }

    /// Gives an operation to the reactor. It comes back from there with `token`.
    pub(crate) fn start(&self, token: u64, op: Op) {
        self.reactor.borrow_mut().start(self.user, token, op);
    }

    /// Makes a lane of a socket. Returns `None` if all lanes are in use.
    fn add(&mut self, socket: OwnedFd, origin: Origin) -> Option<LaneId> {
        socket::set_up(&socket);
        self.next_silence_check.get_or_insert_with(|| Instant::now() + GREETING_TIME);
        let tls = self.handshakes.is_some().then(|| Box::new(Tls::new()));
        self.lanes.add(Connection::new(Arc::new(socket), origin, tls))
    }

    /// Takes the operations that the reactor has ended.
    fn take_completions(&mut self) {
        loop {
            let done = self.reactor.borrow_mut().take(self.user);
            let Some(done) = done else { return };
            self.handle_completion(done);
        }
    }

    /// Goes on after an operation has ended.
    fn handle_completion(&mut self, done: Done) {
        let lane = LaneId::from_raw(done.token);
        match done.op {
            Op::Writable(_) => self.finish_connecting(lane),
            Op::Recv { buffer, from, .. } => self.handle_received(lane, buffer, from, done.result),
            Op::RecvMemory { .. } => self.handle_received_body(lane, done.result),
            Op::Send { buffer, from, .. } => {
                self.handle_sent(lane, Segment::Bytes { buffer, from }, done.result);
            }
            Op::SendMemory { memory, offset, len, .. } => {
                self.handle_sent(lane, Segment::Memory { memory, offset, len }, done.result);
            }
            Op::Readable(listener) => self.accept(listener),
            Op::Event { .. } | Op::Write { .. } | Op::Read { .. } => {}
        }
    }

    /// Accepts all connections that wait at a listener.
    fn accept(&mut self, listener: Arc<OwnedFd>) {
        while let Some(socket) = socket::accept(&listener, &mut self.reserve) {
            if !self.is_encrypted() && users::is_kept_out(socket.as_fd()) {
                tracing::debug!("a peer is refused: it is another user of this machine, or gone");
                continue;
            }
            self.free_a_lane();
            match self.add(socket, Origin::Accepted) {
                Some(lane) => {
                    self.occurrences.push(Occurrence::Incoming { lane });
                    self.receive(lane);
                }
                None => tracing::warn!("all {MAX_LANES} lanes are in use, a peer is refused"),
            }
        }
        self.start(LISTENER_TOKEN, Op::Readable(listener));
    }

    /// Frees a lane if all are in use: takes down the oldest accepted lane whose peer has not greeted.
    /// Otherwise, strangers could occupy all lanes and keep nodes out.
    fn free_a_lane(&mut self) {
        if self.lanes.lanes().count() < MAX_LANES {
            return;
        }
        let is_silent = |connection: &Connection| {
            connection.origin == Origin::Accepted && connection.stage != Stage::Up
        };
        let silent = self.lanes.iter().filter(|(_, connection)| is_silent(connection));
        if let Some((lane, _)) = silent.min_by_key(|(_, connection)| connection.began) {
            self.take_down(lane, DownReason::Silent);
        }
    }

    /// Goes on with a lane that was dialled, now that its socket is connected or has failed.
    fn finish_connecting(&mut self, lane: LaneId) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        match sockopt::socket_error(&connection.socket) {
            Ok(Ok(())) => {
                // On a blocking socket, io_uring itself waits for bytes. On a non-blocking one, every receive
                // would return at once.
                rustix::io::ioctl_fionbio(&connection.socket, false).ok();
                if connection.tls.is_some() {
                    connection.stage = Stage::Securing;
                    return self.handshake(lane, Vec::new());
                }
                connection.stage = Stage::Greeting;
                self.unflushed.push(lane);
                self.receive(lane);
            }
            Ok(Err(error)) | Err(error) => {
                let kind = io::Error::from(error).kind();
                self.take_down(lane, DownReason::Unreachable(kind));
            }
        }
    }

    /// Starts a receive, unless one is under way.
    pub(crate) fn receive(&mut self, lane: LaneId) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        if connection.receiving {
            return;
        }
        connection.receiving = true;

        let socket = Arc::clone(&connection.socket);
        if let Some(tls) = &mut connection.tls {
            let buffer = std::mem::take(&mut tls.inbox);
            return self.start(lane.raw(), Op::Recv { socket, buffer, from: 0 });
        }

        let op = match &connection.body {
            Some(Body { memory: Some(memory), header, done }) => Op::RecvMemory {
                socket,
                memory: Arc::clone(memory),
                offset: usize::try_from(header.offset).unwrap_or(usize::MAX).saturating_add(*done),
                len: header.len as usize - done,
            },
            Some(Body { memory: None, .. }) | None => {
                connection.make_room();
                let from = std::mem::take(&mut connection.filled);
                Op::Recv { socket, buffer: std::mem::take(&mut connection.inbox), from }
            }
        };

        self.start(lane.raw(), op);
    }

    /// Notes that bytes have arrived on a lane. They may be writes, and may need an answer.
    pub(crate) fn note_received(&mut self, lane: LaneId) {
        self.received.push(lane);
        self.unflushed.push(lane);
    }

    /// Goes on after a receive into the inbox, whose first `from` bytes were full already.
    fn handle_received(
        &mut self,
        lane: LaneId,
        buffer: Vec<u8>,
        from: usize,
        result: io::Result<usize>,
    ) {
        self.note_received(lane);
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        connection.receiving = false;
        let uses_tls = connection.tls.is_some();
        match &mut connection.tls {
            Some(tls) => tls.inbox = buffer,
            None => (connection.inbox, connection.filled) = (buffer, from),
        }

        match result {
            Ok(0) => {
                let reason = connection.why_peer_closed();
                self.take_down(lane, reason);
            }
            Ok(count) if uses_tls => self.handle_encrypted(lane, count),
            Ok(count) => {
                connection.filled += count;
                if self.apply_frames(lane).is_some() {
                    self.receive(lane);
                }
            }
            Err(error) if is_transient(&error) => self.receive(lane),
            Err(error) => self.take_down(lane, why_lost(&error)),
        }
    }

    /// Goes on after a receive of a large body, directly into its region.
    fn handle_received_body(&mut self, lane: LaneId, result: io::Result<usize>) {
        self.note_received(lane);
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        connection.receiving = false;
        match result {
            Ok(0) => return self.take_down(lane, DownReason::PeerClosed),
            Ok(count) => connection.note_body_received(count),
            Err(error) if is_transient(&error) => {}
            Err(error) => return self.take_down(lane, why_lost(&error)),
        }
        self.receive(lane);
    }

    /// Applies all complete frames in the inbox. Returns `None` if one of them took the lane down.
    pub(crate) fn apply_frames(&mut self, lane: LaneId) -> Option<()> {
        loop {
            let connection = self.lanes.get_mut(lane)?;
            connection.take_body_from_inbox().ok()?;
            if connection.body.is_some() {
                return Some(()); // The rest of this body is still to come.
            }

            let Some(head) = connection.unhandled().first_chunk::<HEADER_BYTES>() else {
                return Some(());
            };
            let Some(header) = Header::parse(head) else {
                let reason = connection.why_not_a_frame();
                self.take_down(lane, reason);
                return None;
            };

            match self.apply_frame(lane, header) {
                Ok(Applied::Yes) => {}
                Ok(Applied::NotYet) => return Some(()),
                Err(reason) => {
                    self.take_down(lane, reason);
                    return None;
                }
            }
        }
    }

    /// Applies one frame. Fails with the reason for which the lane has to go down.
    fn apply_frame(&mut self, lane: LaneId, header: Header) -> Result<Applied, DownReason> {
        let Some(connection) = self.lanes.get_mut(lane) else { return Ok(Applied::NotYet) };
        let len = header.len as usize;
        let begin = connection.taken + HEADER_BYTES;
        let is_complete = connection.filled - begin >= len;

        match (header.kind, connection.stage) {
            (Kind::Greeting, Stage::Greeting) => {
                if len > MAX_GREETING_BYTES {
                    return Err(DownReason::NotHalfmoon);
                }
                if !is_complete {
                    return Ok(Applied::NotYet);
                }
                let greeting = connection.inbox[begin..begin + len].to_vec();
                connection.taken = begin + len;
                connection.stage = Stage::Up;
                let is_offer_understood = header.offset == OFFER_VERSION;
                connection.offered = if is_offer_understood { header.region } else { 0 };
                self.occurrences.push(Occurrence::Greeted { lane, greeting });
                if self.lanes.iter().all(|(_, connection)| connection.stage == Stage::Up) {
                    self.next_silence_check = None;
                }
            }
            (Kind::Ack, Stage::Up) => {
                connection.taken = begin;
                let completed_writes = header.offset;
                for _ in 0..completed_writes {
                    let token = connection.out.tokens.pop_front().ok_or(DownReason::Corrupt)?;
                    self.occurrences.push(Occurrence::Completed { lane, token });
                }
            }
            (Kind::Write | Kind::Signalled, Stage::Up) => {
                return self.apply_write(lane, header);
            }
            _ => return Err(connection.why_not_a_frame()),
        }
        Ok(Applied::Yes)
    }

    /// Applies a write of the peer.
    fn apply_write(&mut self, lane: LaneId, header: Header) -> Result<Applied, DownReason> {
        let len = header.len as usize;
        if len > MAX_WRITE_BYTES {
            return Err(DownReason::Corrupt);
        }
        let to = RemoteSpan { region: RegionId(header.region), offset: header.offset };
        let memory = match self.regions.target(lane, to, len) {
            Target::Memory(memory) => Some(memory),
            Target::Withdrawn => None,
            Target::Forbidden => return Err(DownReason::OutOfBounds),
        };

        let Some(connection) = self.lanes.get_mut(lane) else { return Ok(Applied::NotYet) };
        let begin = connection.taken + HEADER_BYTES;
        if connection.filled - begin >= len {
            if let Some(memory) = memory {
                let body = &connection.inbox[begin..begin + len];
                memory::copy_in(memory.words(), header.offset, body)
                    .map_err(|_| DownReason::OutOfBounds)?;
            }
            connection.taken = begin + len;
            connection.owed_acks += u64::from(header.kind == Kind::Signalled);
            return Ok(Applied::Yes);
        }

        // A small body is applied once all of it has arrived. The rest of a large one is received directly
        // into the region. If the region was withdrawn, the body is dropped as it arrives.
        if len < LARGE_BYTES && memory.is_some() {
            return Ok(Applied::NotYet);
        }
        connection.taken = begin;
        connection.body = Some(Body { header, memory: memory.cloned(), done: 0 });
        Ok(Applied::Yes)
    }

    /// Goes on after a send has ended. A part of the segment may still have to be sent.
    fn handle_sent(&mut self, lane: LaneId, segment: Segment, result: io::Result<usize>) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        match result {
            Ok(sent) => connection.note_sent(segment, sent),
            Err(error) if is_transient(&error) => connection.note_sent(segment, 0),
            Err(error) => {
                // Before the peer closed the connection, it may have sent the reason for that. So a receive
                // that is under way goes on. It ends the lane, with the peer's reason or with its own error.
                connection.note_sent(segment, 0);
                connection.out.broken = true;
                if !connection.receiving {
                    return self.take_down(lane, why_lost(&error));
                }
            }
        }
        self.send_next(lane);
    }

    /// Flushes the lanes that may have something to send.
    fn flush_lanes(&mut self) {
        for index in 0..self.posted.len() {
            self.flush_lane(self.posted[index]);
        }
        self.posted.clear();

        while let Some(lane) = self.unflushed.pop() {
            if self.lanes.get(lane).is_some_and(|connection| !connection.is_flushed()) {
                self.flush_lane(lane);
            }
        }
    }

    /// Acknowledges the peer's signalled writes, and sends what was posted.
    fn flush_lane(&mut self, lane: LaneId) {
        if let Some(connection) = self.lanes.get_mut(lane)
            && connection.owed_acks > 0
        {
            let count = std::mem::take(&mut connection.owed_acks);
            let ack = Header { kind: Kind::Ack, region: 0, offset: count, len: 0 };
            connection.out.push(ack, &[]);
        }
        self.send_next(lane);
    }

    /// Starts the next send, unless one is under way. If nothing is left on a lane that is closing, the lane
    /// goes down.
    pub(crate) fn send_next(&mut self, lane: LaneId) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        if connection.stage == Stage::Connecting {
            return;
        }
        if connection.tls.is_some() {
            return self.send_encrypted(lane);
        }

        let socket = Arc::clone(&connection.socket);
        let op = match connection.out.next() {
            Some(Segment::Bytes { buffer, from }) => Op::Send { socket, buffer, from },
            Some(Segment::Memory { memory, offset, len }) => {
                Op::SendMemory { socket, memory, offset, len }
            }
            None => {
                if !connection.out.sending
                    && let Some(reason) = connection.closing.take()
                {
                    self.take_down(lane, reason);
                }
                return;
            }
        };

        self.start(lane.raw(), op);
    }

    /// Takes down the lanes whose peers have not greeted in time.
    fn take_down_silent(&mut self) {
        let now = Instant::now();
        self.next_silence_check = None;

        let mut silent = Vec::new();
        for (lane, connection) in self.lanes.iter().filter(|(_, lane)| lane.stage != Stage::Up) {
            if now > connection.began + GREETING_TIME {
                silent.push(lane);
            } else {
                self.next_silence_check = Some(now + GREETING_TIME / 10);
            }
        }
        for lane in silent {
            self.take_down(lane, DownReason::Silent);
        }
    }

    /// Ends a lane at once. If the lane was closing already, the reason for closing it is reported.
    pub(crate) fn take_down(&mut self, lane: LaneId, reason: DownReason) {
        let Some(connection) = self.lanes.remove(lane) else { return };
        let reason = connection.closing.clone().unwrap_or(reason);

        // The transport reports an untrusted peer only if that peer has dialled. If this node has dialled,
        // its role learns the reason from the event, and reports it.
        if connection.origin == Origin::Accepted
            && let DownReason::Untrusted { why } = &reason
        {
            self.refusals.log(&connection, why);
        }

        // Operations that the reactor still has on the socket keep the socket open. The shutdown ends them.
        rustix::net::shutdown(&connection.socket, rustix::net::Shutdown::Both).ok();
        self.regions.withdraw_lane(lane);
        self.occurrences.push(Occurrence::Down { lane, reason });
    }
}

/// Whether a frame was applied.
enum Applied {
    Yes,
    /// A part of the frame has not arrived yet.
    NotYet,
}

impl Transport for Tcp {
    fn listen(&mut self, address: &str) -> Result<String, ListenError> {
        let (listener, bound) = socket::listen(address)?;
        self.listeners.push(Arc::clone(&listener));
        self.start(LISTENER_TOKEN, Op::Readable(listener));
        self.listen_beside(&bound);
        Ok(bound)
    }

    fn dial(&mut self, address: &str) -> Result<LaneId, DialError> {
        let has_unix_socket = self.unix_sockets.is_beside(address);
        let unix_socket = if has_unix_socket { unix::dial_beside(address) } else { None };
        let (socket, refusal) = match unix_socket {
            Some(socket) => (socket, None),
            None => socket::dial(address)?,
        };

        let lane = self
            .add(socket, Origin::Dialled)
            .ok_or(DialError::TooManyLanes { limit: MAX_LANES })?;

        match refusal {
            Some(kind) => self.take_down(lane, DownReason::Unreachable(kind)),
            None => {
                if let Some(connection) = self.lanes.get(lane) {
                    self.start(lane.raw(), Op::Writable(Arc::clone(&connection.socket)));
                }
            }
        }
        Ok(lane)
    }

    fn greet(&mut self, lane: LaneId, greeting: &[u8]) {
        self.greet_offering(lane, greeting, RegionId(0));
    }

    fn close(&mut self, lane: LaneId, reason: DownReason) {
        let Some(connection) = self.lanes.get_mut(lane) else { return };
        if matches!(connection.stage, Stage::Connecting | Stage::Securing) {
            return self.take_down(lane, reason);
        }
        connection.closing = Some(reason);
        self.send_next(lane);
    }

    fn expose(&mut self, memory: Arc<dyn Memory>, access: Access) -> Result<RegionId, ExposeError> {
        if let Access::Lane(lane) = access
            && self.lanes.get(lane).is_none()
        {
            return Err(ExposeError::Dead);
        }
        self.regions.expose(memory, access)
    }

    fn withdraw(&mut self, region: RegionId) {
        self.regions.withdraw(region);
    }

    fn post_write(
        &mut self,
        lane: LaneId,
        to: RemoteSpan,
        source: Source<'_>,
        token: Option<Token>,
    ) -> Result<(), PostError> {
        let connection = self.lanes.get_mut(lane).ok_or(PostError::Dead)?;
        if connection.stage != Stage::Up || connection.closing.is_some() {
            return Err(PostError::Dead);
        }
        if connection.out.queued > QUEUE_BYTES {
            return Err(PostError::Full);
        }

        let len = source.len();
        if len > MAX_WRITE_BYTES {
            return Err(PostError::BadSource);
        }
        let kind = if token.is_some() { Kind::Signalled } else { Kind::Write };
        let len_u32 = u32::try_from(len).map_err(|_| PostError::BadSource)?;
        let header = Header { kind, region: to.region.0, offset: to.offset, len: len_u32 };
        if connection.out.queued == 0 {
            self.posted.push(lane);
        }

        match source {
            Source::Bytes { head, parts, tail } => {
                connection.out.push_parts(header, head, parts, tail)
            }
            Source::Memory { memory, offset, len } => {
                let at = memory::check_bounds(memory.words(), offset, len)
                    .map_err(|_| PostError::BadSource)?;
                connection.out.push(header, &[]);
                connection.out.push_memory(memory, at, len);
                self.copied_bytes += if connection.tls.is_some() { len as u64 } else { 0 };
            }
        }

        connection.out.tokens.extend(token);
        self.posted_bytes += len as u64;
        Ok(())
    }

    fn has_room(&self, lane: LaneId) -> bool {
        self.lanes.get(lane).is_some_and(|connection| {
            connection.stage == Stage::Up
                && connection.closing.is_none()
                && connection.out.queued <= QUEUE_BYTES
        })
    }

    #[inline]
    fn flush(&mut self) {
        if !self.posted.is_empty() || !self.unflushed.is_empty() {
            self.flush_lanes();
        }
    }

    #[inline(always)]
    fn poll(&mut self, occurrences: &mut Vec<Occurrence>) {
        self.received.clear();
        if self.reactor.borrow().has_done(self.user) {
            self.take_completions();
        }
        if self.handshakes.is_some() {
            self.take_handshakes();
        }
        if self.next_silence_check.is_some_and(|due| Instant::now() >= due) {
            self.take_down_silent();
        }
        if !self.occurrences.is_empty() {
            occurrences.append(&mut self.occurrences);
        }
    }

    fn written_lanes(&self) -> Option<&[LaneId]> {
        Some(&self.received)
    }

    fn traffic(&self) -> Traffic {
        let lanes =
            self.lanes.iter().filter(|(_, connection)| connection.stage == Stage::Up).count()
                as u64;
        // Only lanes with TLS add to `copied_bytes`. Without TLS, the kernel reads the memory directly.
        let tcp = TransportTraffic { lanes, bytes: self.posted_bytes, copied: self.copied_bytes };
        Traffic { tcp, ..Traffic::default() }
    }

    fn verify_peer(&self, lane: LaneId, hello: &[u8]) -> Result<(), DownReason> {
        self.check_hello(lane, hello)
    }

    fn carrier(&self, lane: LaneId) -> Option<Carrier> {
        self.lanes.get(lane).and_then(Connection::carrier)
    }
}

impl Drop for Tcp {
    /// Shuts all sockets down, so that peers learn of the end at once. The reactor may still hold the
    /// sockets.
    fn drop(&mut self) {
        let sockets = self.lanes.iter().map(|(_, connection)| &connection.socket);
        for socket in sockets.chain(&self.listeners) {
            rustix::net::shutdown(socket, rustix::net::Shutdown::Both).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use halfmoon_reactor::{Backend, Options, Reactor};

    use super::*;

    #[test]
    fn lanes_start_to_send_in_the_order_in_which_their_first_writes_were_posted() {
        // This backend starts and ends operations in the same order.
        let options = Options { backend: Some(Backend::Poll), ..Options::default() };
        let reactor = Reactor::shared(options).unwrap();
        let mut tcp = Tcp::new(reactor.clone());
        let (near, _far): (Vec<_>, Vec<_>) = (0..3).map(|_| UnixStream::pair().unwrap()).unzip();
        let lanes: Vec<LaneId> = near
            .into_iter()
            .map(|socket| tcp.add(socket.into(), Origin::Dialled).unwrap())
            .collect();
        for lane in &lanes {
            tcp.lanes.get_mut(*lane).unwrap().stage = Stage::Up;
        }

        let to = RemoteSpan { region: RegionId(1), offset: 0 };
        for lane in [2, 0, 2, 1] {
            tcp.post_write(lanes[lane], to, Source::bytes(b"word"), None).unwrap();
        }
        tcp.flush();

        reactor.borrow_mut().turn().unwrap();
        let next = || reactor.borrow_mut().take(tcp.user);
        let sent: Vec<u64> = std::iter::from_fn(next).map(|done| done.token).collect();
        assert_eq!(sent, [2, 0, 1].map(|lane: usize| lanes[lane].raw()));
    }
}
