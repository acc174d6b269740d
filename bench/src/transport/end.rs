//! The two ends of a lane that is measured.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use halfmoon_reactor::SharedReactor;
use halfmoon_transport::{
    Access, Carrier, DownReason, Endpoint, EndpointOptions, Event, HeapMemory, LaneId, Memory as _,
    RegionId, RemoteSpan, SendError, Source, Token, Transport, memory,
};

use super::pattern::{self, PATTERN, PATTERN_BYTES};

/// The longest message whose delay is measured.
pub const MESSAGE_MAX_BYTES: usize = 1 << 20;
/// The size of a small message.
pub(super) const SMALL_BYTES: usize = 64;
/// The size of each end's ring. It has room for several messages of the maximum size.
const RING_BYTES: usize = 8 << 20;
/// The size of a large write.
const LARGE_BYTES: usize = 1 << 20;
/// The number of large writes in a round. Each has a place of its own, where it is checked afterwards.
const LARGE_WRITES: usize = 64;
/// The most large writes that are on their way at once.
const LARGE_IN_FLIGHT_MAX: usize = 8;
/// How long the other end may take to answer.
pub(super) const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// How long all small messages of a round may take. An emulated adapter carries about a thousand in a second.
const SMALL_WITHIN: Duration = Duration::from_mins(2);
/// The longest wait between two turns. A transport checks its deadlines only in a turn.
pub(super) const WAIT_MAX: Duration = Duration::from_millis(100);

/// The first byte of a message that the other end has to send back.
const ECHO: u8 = 0;
/// The first byte of a small message, which needs no answer. The rest is the next part of [`PATTERN`].
const SMALL: u8 = 2;
/// The first byte of a message that asks whether all small messages and large writes were right, and of its
/// answer. The rest of the answer says what was wrong.
const VERDICT: u8 = 3;

/// One end of a lane.
pub(super) struct End<T> {
    reactor: SharedReactor,
    endpoint: Endpoint<T>,
    /// The address at which this end listens, if it does.
    address: String,
    /// The lane to the other end, once it is up.
    lane: Option<LaneId>,
    /// The other end's region for large writes.
    target: RegionId,
    /// The memory into which the other end makes large writes. Only an end that listens has it.
    landing: Option<Arc<HeapMemory>>,
    /// The number of small messages that have arrived, and what was wrong with the first wrong one.
    small_messages: usize,
    small_verdict: Result<(), String>,
}

/// The part of [`PATTERN`] that the small message with this number has after its first byte.
const fn small_part(number: usize) -> Range<usize> {
    let start = number * SMALL_BYTES % PATTERN_BYTES;
    start..start + SMALL_BYTES - 1
}

/// An event on the lane.
#[derive(Debug, PartialEq, Eq)]
enum Arrival {
    /// The lane is up.
    Up(LaneId, RegionId),
    /// A message that has to be sent back, or that was sent back.
    Echo(Vec<u8>),
    /// The question for a verdict, or the verdict. It is empty if nothing was wrong.
    Verdict(String),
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
    fn new(reactor: SharedReactor, transport: T) -> Self {
        let options =
            EndpointOptions { ring_bytes: RING_BYTES, ..EndpointOptions::new(Vec::new()) };
        Self {
            reactor,
            endpoint: Endpoint::new(transport, options),
            address: String::new(),
            lane: None,
            target: RegionId(0),
            landing: None,
            small_messages: 0,
            small_verdict: Ok(()),
        }
    }

    /// The end that waits for the other one.
    pub(super) fn listen(
        reactor: SharedReactor,
        transport: T,
        address: &str,
    ) -> anyhow::Result<Self> {
        let mut end = Self::new(reactor, transport);
        // No page is filled for the first time while something is measured.
        let landing = Arc::new(HeapMemory::new(LARGE_WRITES * LARGE_BYTES));
        landing.words().iter().step_by(512).for_each(|word| word.store(0, Ordering::Release));
        LazyLock::force(&PATTERN);

        // The other end learns from the greeting where it may write.
        let region = end.endpoint.expose(landing.clone(), Access::Any)?;
        end.endpoint.set_hello(region.0.to_le_bytes().to_vec());
        end.landing = Some(landing);
        end.address = end.endpoint.listen(address)?;
        Ok(end)
    }

    /// The end that connects to the other one.
    pub(super) fn dial(
        reactor: SharedReactor,
        transport: T,
        address: &str,
    ) -> anyhow::Result<Self> {
        let mut end = Self::new(reactor, transport);
        LazyLock::force(&PATTERN);
        end.endpoint.dial(address)?;
        let arrival = end.next(&|arrival| matches!(arrival, Arrival::Up(..)))?;
        let Arrival::Up(lane, target) = arrival else {
            bail!("expected a new lane, but got {arrival:?}")
        };
        end.lane = Some(lane);
        end.target = target;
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
                    Arrival::Verdict(_) => {
                        let wrong = self.verdict().err().unwrap_or_default();
                        to_send.push_back([&[VERDICT], wrong.as_bytes()].concat());
                    }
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

    /// Whether all small messages and large writes have arrived as they were sent.
    fn verdict(&self) -> Result<(), String> {
        self.small_verdict.clone()?;
        let Some(landing) = &self.landing else { return Ok(()) };
        (0..LARGE_WRITES).try_for_each(|index| {
            pattern::check_write(&**landing, index * LARGE_BYTES, 0..LARGE_BYTES)
        })
    }

    /// Fails if the other end has got a wrong byte in a small message or in a large write.
    pub(super) fn ask_for_verdict(&mut self) -> anyhow::Result<()> {
        let lane = self.lane.context("there is no lane to the other end")?;
        self.endpoint.send(lane, &[&[VERDICT]])?;
        let arrival = self.next(&|arrival| matches!(arrival, Arrival::Verdict(_)))?;
        let Arrival::Verdict(wrong) = arrival else {
            bail!("expected a verdict, but got {arrival:?}")
        };
        anyhow::ensure!(wrong.is_empty(), "at the other end, {wrong}");
        Ok(())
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
            let kind = if left == 1 { ECHO } else { SMALL };
            match self.endpoint.send(lane, &[&[kind], &PATTERN[small_part(messages - left)]]) {
                Ok(()) => left -= 1,
                Err(SendError::Full) => drop(self.next(&|arrival| *arrival == Arrival::Room)?),
                Err(error @ (SendError::Dead | SendError::TooLong { .. })) => bail!(error),
            }
        }
        self.endpoint.flush();
        let echo = self.next_within(SMALL_WITHIN, &|it| matches!(it, Arrival::Echo(_)))?;
        let is_same =
            matches!(echo, Arrival::Echo(echo) if echo[1..] == PATTERN[small_part(messages - 1)]);
        anyhow::ensure!(is_same, "a message of {SMALL_BYTES} bytes has come back changed");
        Ok(())
    }

    /// Memory for large writes. It is exposed, like that of a worker, so an adapter sends from it directly.
    /// This returns when the other end is ready for the writes.
    pub(super) fn large_source(&mut self) -> anyhow::Result<Arc<HeapMemory>> {
        let lane = self.lane.context("there is no lane to the other end")?;
        let memory = Arc::new(HeapMemory::new(LARGE_BYTES));
        memory::copy_in(memory.words(), 0, &PATTERN[..LARGE_BYTES])?;
        self.endpoint.expose(memory.clone(), Access::Lane(lane))?;

        let deadline = Instant::now() + ANSWER_WITHIN;
        while !self.endpoint.prepare(lane, self.target) {
            anyhow::ensure!(Instant::now() < deadline, "the other end did not answer in time");
            self.turn()?.iter().try_for_each(Arrival::check_up)?;
        }
        Ok(memory)
    }

    /// Makes large writes, several at once. Returns their total size when all are in place.
    pub(super) fn write_large(&mut self, memory: &Arc<HeapMemory>) -> anyhow::Result<usize> {
        let lane = self.lane.context("there is no lane to the other end")?;
        let (mut posted, mut done) = (0, 0);
        while done < LARGE_WRITES {
            while posted < LARGE_WRITES && posted - done < LARGE_IN_FLIGHT_MAX {
                let target =
                    RemoteSpan { region: self.target, offset: (posted * LARGE_BYTES) as u64 };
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
        Ok(LARGE_WRITES * LARGE_BYTES)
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
        self.next_within(ANSWER_WITHIN, is_wanted)
    }

    fn next_within(
        &mut self,
        time: Duration,
        is_wanted: &dyn Fn(&Arrival) -> bool,
    ) -> anyhow::Result<Arrival> {
        let deadline = Instant::now() + time;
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
            Event::Message { bytes: bytes @ [ECHO, ..], .. } => {
                arrivals.push(Arrival::Echo(bytes.to_vec()));
            }
            Event::Message { bytes: [SMALL, rest @ ..], .. } => {
                if self.small_verdict.is_ok() {
                    self.small_verdict =
                        pattern::check_message(rest, small_part(self.small_messages));
                }
                self.small_messages += 1;
            }
            Event::Message { bytes: [VERDICT, wrong @ ..], .. } => {
                arrivals.push(Arrival::Verdict(String::from_utf8_lossy(wrong).into_owned()));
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

#[cfg(test)]
mod tests {
    use halfmoon_reactor::{Options, Reactor};
    use halfmoon_transport::{LocalNet, LocalTransport};

    use super::*;

    /// The verdict on what `send` sends.
    fn verdict_on(send: fn(&mut End<LocalTransport>)) -> String {
        let parts = |net: &LocalNet| {
            let reactor = Reactor::shared(Options::default()).unwrap();
            let transport = net.transport(Arc::new(reactor.borrow().waker()));
            (reactor, transport)
        };
        let (net, (sender, address)) = (LocalNet::new(), std::sync::mpsc::channel());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let (reactor, transport) = parts(&net);
                let end = End::listen(reactor, transport, "local:0").unwrap();
                sender.send(end.address().to_owned()).unwrap();
                end.serve().unwrap();
            });
            let address = address.recv().unwrap();
            let (reactor, transport) = parts(&net);
            let mut end = End::dial(reactor, transport, &address).unwrap();
            send(&mut end);
            let verdict = end.ask_for_verdict();
            end.close().unwrap();
            verdict.unwrap_err().to_string()
        })
    }

    #[test]
    fn a_measurement_fails_if_a_large_write_or_a_small_message_is_wrong() {
        let verdict = verdict_on(|end| {
            let source = end.large_source().unwrap();
            memory::copy_in(source.words(), 77, &[!PATTERN[77]]).unwrap();
            end.write_large(&source).unwrap();
        });
        assert!(verdict.contains("a write has arrived changed: byte 77 of"), "{verdict}");

        // The second call begins with the first part of the pattern again.
        let verdict = verdict_on(|end| (0..2).for_each(|_| end.send_small(2).unwrap()));
        assert!(verdict.contains("a message has arrived changed"), "{verdict}");
    }
}
