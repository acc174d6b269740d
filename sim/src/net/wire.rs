//! A wire: one direction of a lane. A wire holds the parcels that are in flight, and decides how they arrive.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use halfmoon_transport::contract::MAX_GREETING_BYTES;
use halfmoon_transport::memory::{self, WORD};
use halfmoon_transport::regions::Target;
use halfmoon_transport::{DownReason, LaneId, Memory, Occurrence, RemoteSpan};

use super::{Event, LaneEnd, Network, WRITE_OVERHEAD_BYTES};
use crate::time::MILLI;

/// The pause before a connection that does not get through is tried again, in ns.
const DIAL_AGAIN_NS: u64 = 20 * MILLI;

/// How many times a connection that does not get through is tried again.
const DIAL_RETRIES: u32 = 5;

/// In each step of a torn write, 1/n of its missing words appear. n is a random number from 1 to this limit.
const SMALLEST_SHARE_DIVISOR: u64 = 4;

/// One direction of a lane.
pub(crate) struct Wire {
    pub(super) from: WireEnd,
    pub(super) to: WireEnd,
    batches: VecDeque<Batch>,
    /// The write at the front of the wire, if only some of its words have appeared. All else waits for it.
    torn: Option<TornWrite>,
    /// When the last batch arrives. Later batches do not overtake it.
    last_at: u64,
    /// When the next event for the wire is due.
    pub(super) scheduled: Option<u64>,
    /// Whether the receiver's end is down. Then nothing arrives any more.
    pub(super) is_receiver_down: bool,
    /// Whether the lane is broken, or its sender gone. Then nothing more is sent.
    pub(super) is_sending_over: bool,
}

/// A site, and its name for the lane.
#[derive(Clone, Copy)]
pub(crate) struct WireEnd {
    pub(super) site: usize,
    pub(super) lane: LaneId,
}

/// Parcels that arrive together.
struct Batch {
    at: u64,
    parcels: VecDeque<Parcel>,
}

/// A message or a write on its way.
pub(crate) enum Parcel {
    Greeting(Vec<u8>),
    Write(Write),
    /// A write whose sender has died. Some of its words appear, and nothing after them.
    HalfWrite(Write),
    /// Tells the sender of a signalled write that the write has completed.
    Completed,
    /// The last parcel of a lane: the sender's end is down.
    Closed,
}

/// A one-sided write.
pub(crate) struct Write {
    pub(super) to: RemoteSpan,
    pub(super) content: Content,
    /// Whether the sender is told when the write has completed.
    pub(super) is_signalled: bool,
}

/// The bytes of a write.
pub(crate) enum Content {
    Bytes(Vec<u8>),
    /// Memory that is read when the write arrives.
    Memory {
        memory: Arc<dyn Memory>,
        offset: u64,
        len: usize,
    },
}

/// A write of which only some words have appeared.
struct TornWrite {
    to: RemoteSpan,
    bytes: Vec<u8>,
    /// The words that are missing, as indices into the write, in the order in which they appear.
    missing: Vec<u32>,
    /// When more words appear.
    resume_at: u64,
    is_signalled: bool,
}

impl Content {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Bytes(bytes) => bytes.len(),
            Self::Memory { len, .. } => *len,
        }
    }

    /// The bytes, as they are when the write arrives.
    fn into_bytes(self) -> Vec<u8> {
        match self {
            Self::Bytes(bytes) => bytes,
            Self::Memory { memory, offset, len } => {
                let mut bytes = Vec::with_capacity(len);
                let read = memory::append_out(memory.words(), offset, len, &mut bytes);
                assert!(read.is_ok(), "the range was checked when it was posted");
                bytes
            }
        }
    }
}

impl Wire {
    fn new(from: WireEnd, to: WireEnd) -> Self {
        Self {
            from,
            to,
            batches: VecDeque::new(),
            torn: None,
            last_at: 0,
            scheduled: None,
            is_receiver_down: false,
            is_sending_over: false,
        }
    }

    /// Whether the wire has something left to deliver.
    pub(super) fn has_undelivered(&self) -> bool {
        !self.is_receiver_down && (self.torn.is_some() || !self.batches.is_empty())
    }

    /// Takes the next parcel of the first batch. `None`: that batch is empty.
    fn next_parcel(&mut self) -> Option<Parcel> {
        self.batches.front_mut()?.parcels.pop_front()
    }

    /// Keeps the first `kept` parcels, and drops the others. Returns the first one that is dropped, and when
    /// it would have arrived.
    fn truncate(&mut self, mut kept: usize) -> Option<(u64, Parcel)> {
        let mut first_dropped = None;
        for batch in &mut self.batches {
            if batch.parcels.len() > kept {
                let mut dropped = batch.parcels.split_off(kept);
                if first_dropped.is_none() {
                    first_dropped = dropped.pop_front().map(|parcel| (batch.at, parcel));
                }
            }
            kept -= batch.parcels.len();
        }
        first_dropped
    }
}

impl Network {
    /// Connects a lane of `site` to the site `to`, if the connection gets through.
    pub(super) fn connect(&mut self, site: usize, lane: LaneId, to: usize, tries: u32) {
        if !self.sites[site].is_alive || self.sites[site].lanes.get(lane).is_none() {
            return;
        }

        if !self.sites[to].is_alive {
            let kind = io::ErrorKind::ConnectionRefused;
            return self.take_down(site, lane, DownReason::Unreachable(kind));
        }

        if self.is_cut(site, to) || self.is_cut(to, site) {
            if tries >= DIAL_RETRIES {
                let kind = io::ErrorKind::TimedOut;
                return self.take_down(site, lane, DownReason::Unreachable(kind));
            }
            let at = self.now + DIAL_AGAIN_NS;
            return self.schedule(at, Event::Dial { site, lane, to, tries: tries + 1 });
        }

        let Some(peer_lane) = self.sites[to].lanes.add(LaneEnd::default()) else {
            let kind = io::ErrorKind::ConnectionRefused;
            return self.take_down(site, lane, DownReason::Unreachable(kind));
        };

        // There is a wire for each direction, and both ends know both of them.
        let (dialer, listener) = (WireEnd { site, lane }, WireEnd { site: to, lane: peer_lane });
        let (out, back) = (self.wires.len(), self.wires.len() + 1);
        self.wires.push(Wire::new(dialer, listener));
        self.wires.push(Wire::new(listener, dialer));
        if let Some(end) = self.sites[to].lanes.get_mut(peer_lane) {
            (end.out, end.inbound) = (Some(back), Some(out));
        }

        let mut greeting = None;
        if let Some(end) = self.sites[site].lanes.get_mut(lane) {
            (end.out, end.inbound) = (Some(out), Some(back));
            greeting = end.greeting.take();
        }

        if let Some(bytes) = greeting {
            self.send(out, [Parcel::Greeting(bytes)]);
        }

        self.tell(to, Occurrence::Incoming { lane: peer_lane });
    }

    /// Puts parcels on a wire, behind what is on it.
    pub(super) fn send(&mut self, index: usize, parcels: impl IntoIterator<Item = Parcel>) {
        let Wire { from, to, last_at, .. } = self.wires[index];
        let at = (self.now + self.delay() + self.distance(from.site, to.site)).max(last_at);
        let wire = &mut self.wires[index];
        if wire.is_sending_over || wire.is_receiver_down {
            return;
        }

        wire.last_at = at;
        wire.batches.push_back(Batch { at, parcels: parcels.into_iter().collect() });
        self.deliver_by(index, at);
    }

    /// Schedules a delivery on the wire for the time `at`, unless an earlier one is scheduled.
    fn deliver_by(&mut self, index: usize, at: u64) {
        let wire = &mut self.wires[index];
        if wire.scheduled.is_none_or(|scheduled| scheduled > at) {
            wire.scheduled = Some(at);
            self.schedule(at, Event::Wire(index));
        }
    }

    /// Delivers the parcels that have arrived, one after another.
    pub(super) fn deliver(&mut self, index: usize) {
        loop {
            let wire = &mut self.wires[index];
            if wire.is_receiver_down {
                wire.batches.clear();
                wire.torn = None;
                return;
            }

            // What comes after a torn write waits until all of its words have appeared.
            if let Some(torn) = wire.torn.take() {
                if torn.resume_at > self.now {
                    let at = torn.resume_at;
                    wire.torn = Some(torn);
                    return self.deliver_by(index, at);
                }
                self.continue_torn(index, torn);
                continue;
            }

            let Some(front) = wire.batches.front() else { return };
            let (at, from, to) = (front.at, wire.from.site, wire.to.site);
            if at > self.now {
                return self.deliver_by(index, at);
            }

            // The parcels wait until this direction is no longer cut.
            if self.is_cut(from, to) {
                return;
            }

            let wire = &mut self.wires[index];
            match wire.next_parcel() {
                Some(parcel) => self.arrive(index, parcel),
                None => drop(wire.batches.pop_front()),
            }
        }
    }

    /// Handles a parcel that has arrived at the receiver.
    fn arrive(&mut self, index: usize, parcel: Parcel) {
        let WireEnd { site, lane } = self.wires[index].to;
        match parcel {
            Parcel::Greeting(greeting) => {
                let Some(end) = self.sites[site].lanes.get_mut(lane) else { return };
                if end.is_up {
                    return;
                }
                if greeting.len() > MAX_GREETING_BYTES {
                    return self.take_down(site, lane, DownReason::NotHalfmoon);
                }
                end.is_up = true;
                self.tell(site, Occurrence::Greeted { lane, greeting });
            }
            Parcel::Write(write) => self.write(index, write),
            Parcel::HalfWrite(write) => self.write_half(index, write),
            Parcel::Completed => {
                let end = self.sites[site].lanes.get_mut(lane);
                if let Some(token) = end.and_then(|end| end.tokens.pop_front()) {
                    self.tell(site, Occurrence::Completed { lane, token });
                }
            }
            Parcel::Closed => self.take_down(site, lane, DownReason::PeerClosed),
        }
    }

    /// Applies a write to the receiver's memory, at once or in several steps.
    fn write(&mut self, index: usize, write: Write) {
        let Wire { from, to: receiver, .. } = self.wires[index];
        let Write { to, content, is_signalled } = write;
        self.counts.writes += 1;
        let len = content.len();
        if let Some(sender) = self.sites[from.site].lanes.get_mut(from.lane) {
            let bytes = &mut sender.bytes_in_flight;
            *bytes = bytes.saturating_sub(len + WRITE_OVERHEAD_BYTES);
        }

        match self.sites[receiver.site].regions.target(receiver.lane, to, len) {
            Target::Memory(memory) => {
                let memory = Arc::clone(memory);
                let bytes = content.into_bytes();
                if len > WORD && self.random.chance(self.profile.torn_chance) {
                    self.counts.torn += 1;
                    let (missing, resume_at) = (self.shuffled_words(to, len), self.now);
                    let torn = TornWrite { to, bytes, missing, resume_at, is_signalled };
                    return self.continue_torn(index, torn);
                }
                let written = memory::copy_in(memory.words(), to.offset, &bytes);
                assert!(written.is_ok(), "the target was judged to lie within the memory");
            }
            Target::Withdrawn => {}
            Target::Forbidden => {
                return self.take_down(receiver.site, receiver.lane, DownReason::OutOfBounds);
            }
        }

        self.wake(receiver.site);
        self.complete(index, is_signalled);
    }

    /// Applies some words of a write whose sender has died.
    fn write_half(&mut self, index: usize, Write { to, content, .. }: Write) {
        let WireEnd { site, lane } = self.wires[index].to;
        self.counts.half += 1;
        if let Target::Memory(memory) = self.sites[site].regions.target(lane, to, content.len()) {
            let memory = Arc::clone(memory);
            let bytes = content.into_bytes();

            let words = self.shuffled_words(to, bytes.len());
            let count = self.random.index(words.len() + 1);
            put_words(&*memory, to, &bytes, &words[..count]);
            self.wake(site);
        }
    }

    /// Tells the sender that a write has completed, if the write is signalled.
    fn complete(&mut self, index: usize, is_signalled: bool) {
        if !is_signalled {
            return;
        }
        let WireEnd { site, lane } = self.wires[index].to;
        let back = self.sites[site].lanes.get(lane).and_then(|end| end.out);
        if let Some(back) = back {
            self.send(back, [Parcel::Completed]);
        }
    }

    /// Applies more words of a torn write.
    fn continue_torn(&mut self, index: usize, mut torn: TornWrite) {
        let WireEnd { site, lane } = self.wires[index].to;
        let memory = match self.sites[site].regions.target(lane, torn.to, torn.bytes.len()) {
            Target::Memory(memory) => Arc::clone(memory),
            // The region was withdrawn meanwhile, so the other words are dropped.
            Target::Withdrawn | Target::Forbidden => {
                self.wake(site);
                return self.complete(index, torn.is_signalled);
            }
        };

        let share = torn.missing.len() as u64 / self.random.within(1..=SMALLEST_SHARE_DIVISOR);
        let count = usize::try_from(share).unwrap_or(0).max(1).min(torn.missing.len());
        let still_missing = torn.missing.split_off(count);
        put_words(&*memory, torn.to, &torn.bytes, &torn.missing);
        self.wake(site);
        if still_missing.is_empty() {
            return self.complete(index, torn.is_signalled);
        }

        let resume_at = self.now + self.random.within(1..=self.profile.torn_pause_max_ns);
        (torn.missing, torn.resume_at) = (still_missing, resume_at);
        self.wires[index].torn = Some(torn);
        self.deliver_by(index, resume_at);
    }

    /// The words that a write touches, in random order.
    fn shuffled_words(&mut self, to: RemoteSpan, len: usize) -> Vec<u32> {
        let skipped = usize::try_from(to.offset).unwrap_or(0) % WORD;
        let count = u32::try_from((skipped + len).div_ceil(WORD)).unwrap_or(u32::MAX);
        let mut words: Vec<u32> = (0..count).collect();
        for index in (1..words.len()).rev() {
            words.swap(index, self.random.index(index + 1));
        }
        words
    }

    /// Takes one end of a lane down. The other end learns of it after it has got all parcels that are in
    /// flight.
    pub(super) fn take_down(&mut self, site: usize, lane: LaneId, reason: DownReason) {
        let Some(end) = self.sites[site].lanes.remove(lane) else { return };
        self.sites[site].regions.withdraw_lane(lane);
        if let Some(inbound) = end.inbound {
            self.wires[inbound].is_receiver_down = true;
        }
        if let Some(out) = end.out {
            self.send(out, end.posted.into_iter().chain([Parcel::Closed]));
            self.wires[out].is_sending_over = true;
        }
        self.tell(site, Occurrence::Down { lane, reason });
    }

    /// Ends a wire whose sender is gone. Some of what is on its way still arrives: the first parcels, and
    /// perhaps half of the write after them. With `notice_ns`, the receiver learns of the end after this
    /// time.
    pub(super) fn sever(&mut self, index: usize, posted: Vec<Parcel>, notice_ns: Option<u64>) {
        if self.wires[index].is_sending_over || self.wires[index].is_receiver_down {
            return;
        }

        if !posted.is_empty() {
            self.send(index, posted);
        }

        let total: usize = self.wires[index].batches.iter().map(|batch| batch.parcels.len()).sum();
        let mut kept =
            if self.random.chance(400_000) { total } else { self.random.index(total + 1) };
        let stops_half_way = self.random.chance(500_000);
        if stops_half_way && self.wires[index].torn.take().is_some() {
            // The write that was appearing stops here, so nothing after it may appear.
            self.counts.half += 1;
            kept = 0;
        }

        let wire = &mut self.wires[index];
        let first_dropped = wire.truncate(kept);
        if stops_half_way
            && kept > 0
            && let Some((at, Parcel::Write(write))) = first_dropped
        {
            let parcels = VecDeque::from([Parcel::HalfWrite(write)]);
            wire.batches.push_back(Batch { at, parcels });
        }

        wire.batches.retain(|batch| !batch.parcels.is_empty());
        wire.is_sending_over = true;
        if let Some(notice_ns) = notice_ns {
            let at = wire.last_at.max(self.now + notice_ns);
            wire.last_at = at;
            wire.batches.push_back(Batch { at, parcels: VecDeque::from([Parcel::Closed]) });
            self.deliver_by(index, at);
        }

        if let Some(front) = self.wires[index].batches.front() {
            let at = front.at;
            self.deliver_by(index, at);
        }
    }
}

/// Stores some of a write's words. The first and the last word may belong to the write only in part.
fn put_words(memory: &dyn Memory, to: RemoteSpan, bytes: &[u8], words: &[u32]) {
    let skipped = usize::try_from(to.offset).unwrap_or(0) % WORD;
    for word in words {
        let start = (*word as usize * WORD).saturating_sub(skipped);
        let end = ((*word as usize + 1) * WORD - skipped).min(bytes.len());
        let offset = to.offset + start as u64;

        // A whole word appears at once.
        let is_whole = end - start == WORD && offset.is_multiple_of(WORD as u64);
        let index = usize::try_from(offset).unwrap_or(0) / WORD;
        if is_whole
            && let Some(stored) = memory.words().get(index)
            && let Some(new) = bytes[start..].first_chunk::<WORD>()
        {
            stored.store(u64::from_ne_bytes(*new), Ordering::Release);
            continue;
        }

        let written = memory::copy_in(memory.words(), offset, &bytes[start..end]);
        assert!(written.is_ok(), "the target was judged to lie within the memory");
    }
}
