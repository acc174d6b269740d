//! The two ends of a lane that is measured.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use halfmoon_reactor::SharedReactor;
use halfmoon_transport::{
    Access, Carrier, DownReason, Endpoint, EndpointOptions, Event, HeapMemory, LaneId, RegionId,
    RemoteSpan, SendError, Source, Token, Transport,
};

/// The longest message whose delay is measured.
pub const MESSAGE_MAX_BYTES: usize = 1 << 20;
/// The size of a small message.
pub(super) const SMALL_BYTES: usize = 64;
/// The size of each end's ring. It has room for several messages of the maximum size.
const RING_BYTES: usize = 8 << 20;
/// The size of a large write.
const LARGE_BYTES: usize = 1 << 20;
/// The most large writes that are on their way at once.
const LARGE_IN_FLIGHT_MAX: usize = 8;
/// How long the other end may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// The longest wait between two turns. A transport checks its deadlines only in a turn.
const WAIT_MAX: Duration = Duration::from_millis(100);

/// The first byte of a message that the other end has to send back.
const ECHO: u8 = 0;
/// The first byte of a message that needs no answer.
const NO_ECHO: u8 = 1;

/// One end of a lane.
pub(super) struct End<T> {
    reactor: SharedReactor,
    endpoint: Endpoint<T>,
    /// The address at which this end listens, if it does.
    address: String,
    /// The lane to the other end, once it is up.
    lane: Option<LaneId>,
    /// The region of the other end for large writes.
    region: RegionId,
}

/// An event on the lane.
#[derive(Debug, PartialEq, Eq)]
enum Arrival {
    /// The lane is up. The other end takes large writes in this region.
    Up(LaneId, RegionId),
    /// A message that has to be sent back, or that was sent back.
    Echo(Vec<u8>),
    /// A large write is in place.
    Written,
    /// There is room for messages again.
    Room,
    /// The lane is down.
    Down(DownReason),
}

impl Arrival {
    /// Fails if this is the end of the lane.
    fn check_up(&self) -> anyhow::Result<()> {
        let Self::Down(reason) = self else { return Ok(()) };
        bail!("the lane to the other end is down: {reason}")
    }
}

impl<T: Transport> End<T> {
    fn new(reactor: SharedReactor, transport: T) -> anyhow::Result<Self> {
        let options =
            EndpointOptions { ring_bytes: RING_BYTES, ..EndpointOptions::new(Vec::new()) };
        let mut endpoint = Endpoint::new(transport, options);
        // The other end learns from the greeting where it may write.
        let region = endpoint.expose(Arc::new(HeapMemory::new(LARGE_BYTES)), Access::Any)?;
        endpoint.set_hello(region.0.to_le_bytes().to_vec());
        Ok(Self { reactor, endpoint, address: String::new(), lane: None, region: RegionId(0) })
    }

    /// The end that waits for the other one.
    pub(super) fn listen(
        reactor: SharedReactor,
        transport: T,
        address: &str,
    ) -> anyhow::Result<Self> {
        let mut end = Self::new(reactor, transport)?;
        end.address = end.endpoint.listen(address)?;
        Ok(end)
    }

    /// The end that connects to the other one.
    pub(super) fn dial(
        reactor: SharedReactor,
        transport: T,
        address: &str,
    ) -> anyhow::Result<Self> {
        let mut end = Self::new(reactor, transport)?;
        end.endpoint.dial(address)?;
        let arrival = end.next(&|arrival| matches!(arrival, Arrival::Up(..)))?;
        let Arrival::Up(lane, region) = arrival else {
            bail!("expected a new lane, but got {arrival:?}")
        };
        end.lane = Some(lane);
        end.region = region;
        Ok(end)
    }

    pub(super) fn address(&self) -> &str {
        &self.address
    }

    pub(super) fn transport(&self) -> &T {
        self.endpoint.transport()
    }

    pub(super) fn carrier(&self) -> Option<Carrier> {
        self.endpoint.transport().carrier(self.lane?)
    }

    /// Sends messages back until the lane goes down.
    pub(super) fn serve(mut self) -> anyhow::Result<()> {
        let mut to_send: VecDeque<Vec<u8>> = VecDeque::new();
        loop {
            for arrival in self.turn()? {
                match arrival {
                    Arrival::Up(lane, _) => self.lane = Some(lane),
                    Arrival::Echo(message) => to_send.push_back(message),
                    Arrival::Down(_) => return Ok(()),
                    Arrival::Written | Arrival::Room => {}
                }
            }

            if to_send.is_empty() {
                continue;
            }
            let Some(lane) = self.lane else { continue };
            while let Some(message) = to_send.front() {
                match self.endpoint.send(lane, &[message]) {
                    Ok(()) => drop(to_send.pop_front()),
                    Err(SendError::Full) => break,
                    Err(error @ (SendError::Dead | SendError::TooLong { .. })) => bail!(error),
                }
            }
            self.endpoint.flush();
        }
    }

    /// Measures the round-trip time of a message, `pings` times. Returns half of each time, in ns.
    pub(super) fn delays(&mut self, bytes: usize, pings: usize) -> anyhow::Result<Vec<u64>> {
        let lane = self.lane.context("there is no lane to the other end")?;
        let mut message: Vec<u8> = (ECHO..=250).cycle().take(bytes).collect();
        let mut times = Vec::with_capacity(pings);
        for _ in 0..pings {
            // Each message differs from the one before, in each of its packets.
            message.iter_mut().skip(1).step_by(256).for_each(|byte| *byte = byte.wrapping_add(1));
            let begin = Instant::now();
            self.endpoint.send(lane, &[&message])?;
            self.endpoint.flush();
            let echo = self.next(&|arrival| matches!(arrival, Arrival::Echo(_)))?;
            times.push(u64::try_from(begin.elapsed().as_nanos() / 2).unwrap_or(u64::MAX));
            let is_same = matches!(echo, Arrival::Echo(echo) if echo == message);
            anyhow::ensure!(is_same, "a message of {bytes} bytes has come back changed");
        }
        Ok(times)
    }

    /// Sends small messages as fast as there is room for them. Returns when all have arrived.
    pub(super) fn send_small(&mut self, messages: usize) -> anyhow::Result<()> {
        let lane = self.lane.context("there is no lane to the other end")?;
        let mut left = messages;
        while left > 0 {
            // The last message is sent back. When its echo arrives, the other end has received all messages.
            let message = [if left == 1 { ECHO } else { NO_ECHO }; SMALL_BYTES];
            match self.endpoint.send(lane, &[&message]) {
                Ok(()) => left -= 1,
                Err(SendError::Full) => drop(self.next(&|arrival| *arrival == Arrival::Room)?),
                Err(error @ (SendError::Dead | SendError::TooLong { .. })) => bail!(error),
            }
        }
        self.endpoint.flush();
        self.next(&|arrival| matches!(arrival, Arrival::Echo(_))).map(drop)
    }

    /// Memory for large writes. It is exposed, like that of a worker, so an adapter sends from it directly.
    pub(super) fn large_source(&mut self) -> anyhow::Result<Arc<HeapMemory>> {
        let lane = self.lane.context("there is no lane to the other end")?;
        let memory = Arc::new(HeapMemory::new(LARGE_BYTES));
        self.endpoint.expose(memory.clone(), Access::Lane(lane))?;
        Ok(memory)
    }

    /// Makes large writes, several at once. Returns their total size when all are in place.
    pub(super) fn write_large(
        &mut self,
        memory: &Arc<HeapMemory>,
        writes: usize,
    ) -> anyhow::Result<usize> {
        let lane = self.lane.context("there is no lane to the other end")?;
        let target = RemoteSpan { region: self.region, offset: 0 };
        let (mut posted, mut done) = (0, 0);
        while done < writes {
            while posted < writes && posted - done < LARGE_IN_FLIGHT_MAX {
                let source = Source::Memory { memory: memory.clone(), offset: 0, len: LARGE_BYTES };
                match self.endpoint.write(lane, target, source, Some(Token(posted as u64))) {
                    Ok(()) => posted += 1,
                    Err(SendError::Full) => break,
                    Err(error @ (SendError::Dead | SendError::TooLong { .. })) => bail!(error),
                }
            }
            self.endpoint.flush();

            let arrivals = self.turn()?;
            arrivals.iter().try_for_each(Arrival::check_up)?;
            done += arrivals.iter().filter(|arrival| **arrival == Arrival::Written).count();
        }
        Ok(writes * LARGE_BYTES)
    }

    /// Closes the lane. The other end stops then.
    pub(super) fn close(&mut self) -> anyhow::Result<()> {
        let lane = self.lane.context("there is no lane to the other end")?;
        self.endpoint.close(lane);
        self.endpoint.flush();
        self.next(&|arrival| matches!(arrival, Arrival::Down(_))).map(drop)
    }

    /// Waits for an arrival that is wanted, and skips all others.
    fn next(&mut self, is_wanted: &dyn Fn(&Arrival) -> bool) -> anyhow::Result<Arrival> {
        let deadline = Instant::now() + ANSWER_WITHIN;
        while Instant::now() < deadline {
            for arrival in self.turn()? {
                if is_wanted(&arrival) {
                    return Ok(arrival);
                }
                arrival.check_up()?;
            }
        }
        bail!("the other end did not answer in time")
    }

    /// Polls the lane once, and returns what has arrived. If nothing has, waits for activity and returns an
    /// empty list.
    fn turn(&mut self) -> anyhow::Result<Vec<Arrival>> {
        let mut arrivals = Vec::new();
        let turn = self.endpoint.poll(&mut |event| match event {
            Event::Up { lane, hello, .. } => {
                let region = hello.first_chunk().map_or(0, |bytes| u32::from_le_bytes(*bytes));
                arrivals.push(Arrival::Up(lane, RegionId(region)));
            }
            Event::Message { bytes, .. } if bytes.first() == Some(&ECHO) => {
                arrivals.push(Arrival::Echo(bytes.to_vec()));
            }
            Event::Message { .. } => {}
            Event::Written { .. } => arrivals.push(Arrival::Written),
            Event::Room { .. } => arrivals.push(Arrival::Room),
            Event::Down { reason, .. } => arrivals.push(Arrival::Down(reason)),
        });
        if arrivals.is_empty() && !turn.more {
            self.reactor.borrow_mut().wait(WAIT_MAX)?;
        }
        Ok(arrivals)
    }
}
