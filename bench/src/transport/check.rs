//! The *check* between two hosts: it uses lanes as a cluster does, and compares each byte that arrives.
//!
//! On each of many lanes, the two ends take turns. One end names a value and a place for it. The other end
//! writes the value there, and then sends a message, in which it names the value that it wants itself. Values
//! leave from an arena and land in an arena, which is the memory that an engine shares with a worker.
//!
//! Meanwhile, the end that has dialled closes one lane after the other, in the middle of an exchange, and
//! dials it again. It also decides how many lanes are *busy*: have an exchange under way.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use halfmoon_channel::limits::ARENA_BYTES_DEFAULT;
use halfmoon_channel::{ChannelConfig, Doorbell, EngineSide};
use halfmoon_rdma::Rdma;
use halfmoon_reactor::{Polling, Reactor, SharedReactor};
use halfmoon_transport::{
    Access, DownReason, Endpoint, EndpointOptions, Event, LaneId, RegionId, RemoteSpan, SendError,
    Source, Transport as _, memory,
};
use serde::{Deserialize, Serialize};

use super::end::{ANSWER_WITHIN, WAIT_MAX};
use super::pattern::{self, PATTERN, PATTERN_BYTES};
use super::{TransportKind, options};

/// A storage node of a large cluster has about this many lanes.
const LANES: usize = 32;
/// The check takes at least this long, and has at least this many redials.
const TIME_MIN: Duration = Duration::from_secs(2);
const REDIALS_MIN: u64 = 4;
/// This many values arrive between two redials.
const VALUES_BETWEEN_REDIALS: u64 = 2 * LANES as u64;

/// If an exchange takes longer, half as many lanes may be busy. Otherwise, one more may be. Adapters send a
/// packet again after 67 ms, so more load would only clog a slow network. On a fast one, all lanes are busy.
const EXCHANGE_SLOW: Duration = Duration::from_millis(30);
const BUSY_LANES_MIN: usize = 2;

/// A lane has one message under way, which always fits into a ring of this size.
const RING_BYTES: usize = 1 << 20;
const PAYLOAD_MAX_BYTES: usize = 64 << 10;
/// The longest value. It takes several work requests.
const VALUE_MAX_BYTES: usize = 1280 << 10;
/// An arena has [`PATTERN`], and then this many places for values. Each lane has one. A lane that is dialled
/// again may come up before the old one is down.
const PLACES: usize = (ARENA_BYTES_DEFAULT - PATTERN_BYTES) / VALUE_MAX_BYTES;
const _: () = assert!(PLACES > LANES);

/// What a check has covered.
#[derive(Clone, Copy, Default, Debug, Serialize)]
pub(super) struct Checked {
    pub(super) lanes: usize,
    /// The most lanes that were busy at once.
    pub(super) busy_lanes_max: usize,
    pub(super) redials: u64,
    /// The values that were compared, at both ends.
    pub(super) writes: u64,
    /// The bytes of these values, and of the messages after them.
    pub(super) bytes: u64,
}

/// The first line of a message. If a value was written before it, the value's payload follows the line.
#[derive(Serialize, Deserialize)]
enum Head {
    /// The sender wants a value. It has compared this many writes and bytes so far.
    Wants { value: Value, region: u32, offset: usize, writes: u64, bytes: u64 },
    /// The sender has found a wrong byte, on any lane.
    Wrong(String),
}

/// A part of [`PATTERN`].
#[derive(Clone, Copy, Serialize, Deserialize)]
struct Value {
    start: usize,
    len: usize,
}

impl Value {
    /// The value with this number. Each number of digits is equally frequent among the lengths. It starts
    /// elsewhere than the values before it, so their bytes cannot pass for it.
    fn numbered(number: usize) -> Self {
        let scattered = number.wrapping_mul(2_654_435_761);
        let len_max = VALUE_MAX_BYTES >> (number * 7 % 19);
        let len = len_max - scattered % (len_max / 2);
        Self { start: scattered % (PATTERN_BYTES - VALUE_MAX_BYTES), len }
    }

    const fn bytes(self) -> Range<usize> {
        self.start..self.start.saturating_add(self.len)
    }

    /// What the message after the write carries.
    const fn payload(self) -> Range<usize> {
        self.start..self.start.saturating_add(self.len % PAYLOAD_MAX_BYTES)
    }
}

/// A value that the other end wants, and where.
struct Wish {
    value: Value,
    to: RemoteSpan,
}

struct Lane {
    /// The offset of the lane's place in the arena.
    place: usize,
    /// The value that this end has asked for.
    awaited: Option<Value>,
    asked_at: Instant,
}

enum Arrival {
    Up(LaneId),
    Wish(LaneId, Wish),
    /// This end has found a wrong byte.
    Wrong(LaneId, String),
    /// The other end has found one.
    WrongThere(String),
    Down(LaneId, DownReason),
}

/// One end of all lanes.
struct End {
    reactor: SharedReactor,
    endpoint: Endpoint<Rdma>,
    /// The region of the arena.
    region: RegionId,
    receiver: Receiver,
    /// The number of the last value that this end has asked for.
    last_number: usize,
}

/// Checks what arrives at one end.
struct Receiver {
    /// The owner of the arena.
    channel: EngineSide,
    lanes: BTreeMap<LaneId, Lane>,
    /// The writes and the bytes that were compared here, and those of which the other end has told.
    compared: (u64, u64),
    compared_there: (u64, u64),
}

impl Receiver {
    fn busy_lanes(&self) -> usize {
        self.lanes.values().filter(|lane| lane.awaited.is_some()).count()
    }

    fn take(&mut self, event: Event<'_>) -> anyhow::Result<Option<Arrival>> {
        Ok(match event {
            Event::Up { lane, .. } => {
                let mut places = (0..PLACES).map(|index| PATTERN_BYTES + index * VALUE_MAX_BYTES);
                let place = places.find(|place| self.lanes.values().all(|it| it.place != *place));
                let place = place.context("the other end has dialled too many lanes")?;
                self.lanes.insert(lane, Lane { place, awaited: None, asked_at: Instant::now() });
                Some(Arrival::Up(lane))
            }
            Event::Message { lane, bytes } => Some(self.take_message(lane, bytes)?),
            Event::Down { lane, reason } => {
                self.lanes.remove(&lane);
                Some(Arrival::Down(lane, reason))
            }
            Event::Written { .. } | Event::Room { .. } => None,
        })
    }

    /// Compares the value at once. A write that is late would be in place a moment later.
    fn take_message(&mut self, lane: LaneId, message: &[u8]) -> anyhow::Result<Arrival> {
        let mut parts = message.splitn(2, |byte| *byte == b'\n');
        let (head, payload) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let wish = match serde_json::from_slice(head).context("a message has arrived changed")? {
            Head::Wrong(what) => return Ok(Arrival::WrongThere(what)),
            Head::Wants { value, region, offset, writes, bytes } => {
                self.compared_there = self.compared_there.max((writes, bytes));
                Wish { value, to: RemoteSpan { region: RegionId(region), offset: offset as u64 } }
            }
        };

        let state = self.lanes.get_mut(&lane).context("a message has come before its lane")?;
        if let Some(value) = state.awaited.take() {
            let checked = pattern::check_write(&*self.channel.region(), state.place, value.bytes());
            if let Err(what) =
                checked.and_then(|()| pattern::check_message(payload, value.payload()))
            {
                return Ok(Arrival::Wrong(lane, what));
            }
            self.compared.0 += 1;
            self.compared.1 += (value.len + payload.len()) as u64;
        }
        Ok(Arrival::Wish(lane, wish))
    }
}

impl End {
    fn new(transport: TransportKind) -> anyhow::Result<Self> {
        let reactor = Reactor::shared(options(Polling::Adaptive))?;
        let wire = halfmoon_rdma::wire(reactor.clone(), transport.choice());
        let options =
            EndpointOptions { ring_bytes: RING_BYTES, ..EndpointOptions::new(Vec::new()) };
        let mut endpoint = Endpoint::new(wire, options);

        let channel = EngineSide::create(&ChannelConfig::default(), &Doorbell::new()?)?;
        let arena: Arc<dyn memory::Memory> = channel.region();
        memory::copy_in(arena.words(), 0, &PATTERN)?;
        let region = endpoint.expose(arena, Access::Any)?;
        let receiver =
            Receiver { channel, lanes: BTreeMap::new(), compared: (0, 0), compared_there: (0, 0) };
        Ok(Self { reactor, endpoint, region, receiver, last_number: 0 })
    }

    /// Waits until something has arrived, and returns all that has.
    fn next(&mut self) -> anyhow::Result<Vec<Arrival>> {
        let deadline = Instant::now() + ANSWER_WITHIN;
        loop {
            let mut arrivals = Vec::new();
            let receiver = &mut self.receiver;
            let turn =
                self.endpoint.poll(&mut |event| arrivals.extend(receiver.take(event).transpose()));
            if !arrivals.is_empty() {
                return arrivals.into_iter().collect();
            }
            ensure!(Instant::now() < deadline, "the other end did not answer in time");
            if !turn.more {
                self.reactor.borrow_mut().wait(WAIT_MAX)?;
            }
        }
    }

    /// Writes the value that the other end wants, if any, and asks for the next one.
    fn exchange(&mut self, lane: LaneId, wish: Option<Wish>) -> anyhow::Result<()> {
        let Some(state) = self.receiver.lanes.get_mut(&lane) else { return Ok(()) };
        self.last_number += 1;
        state.asked_at = Instant::now();
        let value = *state.awaited.insert(Value::numbered(self.last_number));
        let (offset, (writes, bytes)) = (state.place, self.receiver.compared);
        let head = Head::Wants { value, region: self.region.0, offset, writes, bytes };
        let Some(Wish { value, to }) = wish else { return self.send(lane, &head, &[]) };

        let payload = PATTERN.get(value.payload()).context("the other end wants no known value")?;
        let (memory, offset) = (self.receiver.channel.region(), value.start as u64);
        let source = Source::Memory { memory, offset, len: value.len };
        unless_dead(self.endpoint.write(lane, to, source, None))?;
        self.send(lane, &head, payload)
    }

    fn send(&mut self, lane: LaneId, head: &Head, payload: &[u8]) -> anyhow::Result<()> {
        let head = serde_json::to_string(head)? + "\n";
        unless_dead(self.endpoint.send(lane, &[head.as_bytes(), payload]))
    }

    /// Answers until all lanes are down.
    fn serve(mut self) -> anyhow::Result<()> {
        // The lane with a wrong byte may be closed already. So all later answers tell of it.
        let mut wrong: Option<String> = None;
        loop {
            for arrival in self.next()? {
                match (arrival, &wrong) {
                    (Arrival::Wish(lane, wish), None) => self.exchange(lane, Some(wish))?,
                    (Arrival::Wish(lane, _), Some(what)) => {
                        self.send(lane, &Head::Wrong(what.clone()), &[])?;
                    }
                    (Arrival::Wrong(lane, what), _) => {
                        self.send(lane, &Head::Wrong(wrong.get_or_insert(what).clone()), &[])?;
                    }
                    (Arrival::Down(..), _) if self.receiver.lanes.is_empty() => return Ok(()),
                    (Arrival::Up(_) | Arrival::Down(..) | Arrival::WrongThere(_), _) => {}
                }
            }
        }
    }

    /// Fails if a lane goes over another transport than it has to.
    fn check_carrier(&self, lane: LaneId, transport: TransportKind) -> anyhow::Result<()> {
        let wire = self.endpoint.transport();
        super::check_carrier(transport, wire.carrier(lane), wire)
    }

    /// Dials all lanes, one after the other.
    fn dial_all(&mut self, transport: TransportKind, address: &str) -> anyhow::Result<()> {
        for number in 1..=LANES {
            self.endpoint.dial(address)?;
            for arrival in self.next()? {
                let checked = match arrival {
                    Arrival::Up(lane) => self.check_carrier(lane, transport),
                    Arrival::Down(_, reason) => Err(lane_down(&reason)),
                    Arrival::Wish(..) | Arrival::Wrong(..) | Arrival::WrongThere(_) => {
                        bail!("the other end has sent a message too early")
                    }
                };
                checked.with_context(|| format!("dialling lane {number} of {LANES}"))?;
            }
        }
        Ok(())
    }

    fn run(mut self, transport: TransportKind, address: &str) -> anyhow::Result<Checked> {
        self.dial_all(transport, address)?;
        let mut waiting = VecDeque::from_iter(self.receiver.lanes.keys().map(|lane| (*lane, None)));
        let mut step = Step::Loading { until: VALUES_BETWEEN_REDIALS };
        let (began, mut redials) = (Instant::now(), 0);
        let (mut busy_limit, mut busy_lanes_max) = (BUSY_LANES_MIN, 0);

        while step != Step::Ending || self.receiver.busy_lanes() > 0 {
            while step != Step::Ending
                && self.receiver.busy_lanes() < busy_limit
                && let Some((lane, wish)) = waiting.pop_front()
            {
                self.exchange(lane, wish)?;
                busy_lanes_max = busy_lanes_max.max(self.receiver.busy_lanes());
                if matches!(step, Step::Loading { until } if self.receiver.compared.0 >= until) {
                    step = Step::Ending;
                    if redials < REDIALS_MIN || began.elapsed() < TIME_MIN {
                        self.endpoint.close(lane);
                        step = Step::Closing(lane);
                    }
                }
            }

            for arrival in self.next()? {
                match arrival {
                    Arrival::Wish(lane, wish) => {
                        let state = self.receiver.lanes.get(&lane);
                        let is_slow = state.is_some_and(|it| it.asked_at.elapsed() > EXCHANGE_SLOW);
                        busy_limit = if is_slow { busy_limit / 2 } else { busy_limit + 1 };
                        busy_limit = busy_limit.clamp(BUSY_LANES_MIN, LANES);
                        waiting.push_back((lane, Some(wish)));
                    }
                    Arrival::Down(lane, _) if step == Step::Closing(lane) => {
                        self.endpoint.dial(address)?;
                        step = Step::Dialling;
                    }
                    Arrival::Up(lane) => {
                        self.check_carrier(lane, transport).context("dialling under load")?;
                        waiting.push_front((lane, None));
                        redials += 1;
                        let until = self.receiver.compared.0 + VALUES_BETWEEN_REDIALS;
                        step = Step::Loading { until };
                    }
                    Arrival::Down(_, reason) => return Err(lane_down(&reason)),
                    Arrival::Wrong(_, what) => bail!("on this host, {what}"),
                    Arrival::WrongThere(what) => bail!("on the other host, {what}"),
                }
            }
        }

        let Receiver { compared: here, compared_there: there, .. } = self.receiver;
        let (writes, bytes) = (here.0 + there.0, here.1 + there.1);
        Ok(Checked { lanes: LANES, busy_lanes_max, redials, writes, bytes })
    }
}

/// What the end that has dialled is doing.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    /// All lanes take turns, until this many values have arrived here.
    Loading {
        until: u64,
    },
    Closing(LaneId),
    Dialling,
    /// The last values are under way.
    Ending,
}

/// The end of a lane is reported by itself.
fn unless_dead(sent: Result<(), SendError>) -> anyhow::Result<()> {
    if sent == Err(SendError::Dead) { Ok(()) } else { Ok(sent?) }
}

fn lane_down(reason: &DownReason) -> anyhow::Error {
    anyhow::anyhow!(
        "a lane went down: {reason}; check the counters of both adapters for lost packets, the MTU and \
         the flow control on the whole path, and the limit of locked memory"
    )
}

/// Runs the check. [`serve`] must be listening at `address`.
pub(super) fn run(address: &str) -> anyhow::Result<Checked> {
    End::new(TransportKind::Rdma)?.run(TransportKind::Rdma, address)
}

/// Acts as the other end of the check. `announce` gets the address at which this end listens.
pub(super) fn serve(address: SocketAddr, announce: impl FnOnce(&str)) -> anyhow::Result<()> {
    let mut end = End::new(TransportKind::Rdma)?;
    announce(&end.endpoint.listen(&address.to_string())?);
    end.serve()
}

#[cfg(test)]
mod tests;
