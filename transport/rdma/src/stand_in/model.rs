//! What the stand-in's adapter and network do. They work whenever a program reads a completion queue.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{PipeWriter, Write as _};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use halfmoon_transport::memory;
use rdma_sys::ibv_qp_state::{IBV_QPS_ERR, IBV_QPS_INIT, IBV_QPS_RESET, IBV_QPS_RTR, IBV_QPS_RTS};
use rdma_sys::{
    ibv_access_flags, ibv_qp_attr, ibv_qp_attr_mask as Mask, ibv_qp_cap, ibv_sge,
    ibv_wc_status as status,
};

use super::{Port, Profile};
use crate::message::FULL_MEMBER;
use crate::work::{Failure, Finished, Outcome, RemoteKey};

/// A processor sees a write of more bytes only with the next completion.
const SHORT_BYTES: usize = 1024;
/// That completion comes after this many readings of a queue.
const LATE_BY: u8 = 8;
/// The vendor's number of each failure.
const VENDOR_ERROR: u32 = 0x81;

/// What an adapter has done.
#[derive(Clone, Copy, Default, Debug)]
pub struct Counts {
    /// Work requests that send.
    pub requests: u64,
    /// Those of them whose end was to be reported.
    pub reported: u64,
    /// Those of them that had their bytes inline.
    pub inline: u64,
    /// Packets that came before their receiver was connected.
    pub early_packets: u64,
    /// How often the adapter is open now.
    pub open: u64,
    /// The number of completion queues now.
    pub queues: u64,
}

/// How much an adapter does before it stands still.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// How often it tries to do a work request.
    pub requests: usize,
    /// How many reports it shows to programs.
    pub reports: usize,
}

impl Allowance {
    /// The adapter never stands still.
    pub const UNLIMITED: Self = Self { requests: usize::MAX, reports: usize::MAX };
}

/// All objects have their numbers from one counter. That of a region is also its key.
pub(super) struct Model {
    profile: Profile,
    /// The port of each machine.
    pub(super) ports: [Port; 2],
    /// What the adapter of each machine may still do.
    pub(super) allowances: [Allowance; 2],
    /// The service level and the traffic class that the network carries.
    pub(super) class: (u8, u8),
    pub(super) is_taken_away: bool,
    pub(super) counts: Counts,
    pub(super) path_bytes: usize,
    pub(super) short_bytes: usize,
    pub(super) registration_max_bytes: usize,
    last_number: u32,
    pub(super) regions: BTreeMap<u32, Region>,
    pub(super) queues: BTreeMap<u32, Queue>,
    pub(super) pairs: BTreeMap<u32, Pair>,
    /// The queue pairs that may have something to send.
    busy: BTreeSet<u32>,
}

pub(super) struct Region {
    pub(super) domain: u32,
    pub(super) words: &'static [AtomicU64],
    pub(super) is_for_peers: bool,
}

pub(super) struct Queue {
    pub(super) room: usize,
    /// Each report, with its queue pair, and the number of places that it frees in the send queue.
    pub(super) entries: VecDeque<(Finished, u32, u32)>,
    pub(super) is_armed: bool,
    /// The address of the program's object. An event is the queue's number, written to `events`.
    pub(super) address: usize,
    pub(super) events: Arc<PipeWriter>,
}

#[derive(Default)]
pub(super) struct Pair {
    machine: usize,
    domain: u32,
    pub(super) queue: u32,
    /// An alarm is one byte, written here.
    alarms: Option<Arc<PipeWriter>>,
    state: u32,
    /// The free places in the send queue.
    send_room: u32,
    receives_max: usize,
    /// The most reports that it can have in its completion queue.
    reports_max: usize,
    takes_writes: bool,
    pub(super) inline_bytes: u32,
    pkey: u16,
    /// The other end. 0 if its address is wrong.
    peer: u32,
    packet_bytes: usize,
    first_sent: u32,
    first_expected: u32,
    timeout: Duration,
    retries: u8,
    retry_at: Option<Instant>,
    sends: VecDeque<Request>,
    /// Requests that have ended without a report. They keep their places until the next one.
    unreported: u32,
    receives: VecDeque<(u64, ibv_sge)>,
    /// This pair's writes that no processor sees yet, and for how many readings they have waited.
    hidden: Vec<(RemoteKey, Vec<u8>)>,
    waited: u8,
}

pub(super) struct Request {
    pub(super) id: u64,
    pub(super) is_reported: bool,
    pub(super) from: ibv_sge,
    pub(super) inline: Option<Vec<u8>>,
    /// `None`: this is a send, and no write.
    pub(super) to: Option<RemoteKey>,
    pub(super) immediate: Option<u32>,
}

impl Model {
    pub(super) fn new(profile: Profile) -> Self {
        Self {
            profile,
            ports: Port::both(profile),
            allowances: [Allowance::UNLIMITED; 2],
            class: (0, 0),
            is_taken_away: false,
            counts: Counts::default(),
            path_bytes: usize::MAX,
            short_bytes: SHORT_BYTES,
            registration_max_bytes: usize::MAX,
            last_number: 0,
            regions: BTreeMap::new(),
            queues: BTreeMap::new(),
            pairs: BTreeMap::new(),
            busy: BTreeSet::new(),
        }
    }

    /// A new number. Its neighbours are never used, so a key that is nearly right is wrong.
    pub(super) const fn number(&mut self) -> u32 {
        self.last_number += 2;
        self.last_number
    }

    pub(super) fn pair(&mut self, number: u32) -> &mut Pair {
        self.pairs.get_mut(&number).expect("the queue pair exists")
    }

    pub(super) fn queue(&mut self, number: u32) -> &mut Queue {
        self.queues.get_mut(&number).expect("the completion queue exists")
    }

    pub(super) fn add_pair(
        &mut self,
        machine: usize,
        domain: u32,
        queue: u32,
        limits: ibv_qp_cap,
        alarms: Arc<PipeWriter>,
    ) -> Option<u32> {
        if self.profile.inline_bytes.is_some_and(|most| limits.max_inline_data > most) {
            return None;
        }
        let reports_max = (limits.max_send_wr + limits.max_recv_wr) as usize;
        let others = self.pairs.values().filter(|pair| pair.queue == queue);
        if others.map(|pair| pair.reports_max).sum::<usize>() + reports_max
            > self.queues[&queue].room
        {
            return None;
        }

        let pair = Pair {
            machine,
            reports_max,
            domain,
            queue,
            alarms: Some(alarms),
            send_room: limits.max_send_wr,
            receives_max: limits.max_recv_wr as usize,
            inline_bytes: limits.max_inline_data,
            ..Pair::default()
        };
        let number = self.number();
        self.pairs.insert(number, pair);
        Some(number)
    }

    /// Takes a queue pair to its next state. `mask` has to name the attributes that the manual demands.
    pub(super) fn modify(
        &mut self,
        number: u32,
        new: &ibv_qp_attr,
        peer_gid: [u8; 16],
        mask: u32,
    ) -> Option<()> {
        let (profile, path) = (self.profile, &new.ah_attr);
        let arrives = self.leads_to_peer(number, new, peer_gid);
        let pair = self.pairs.get_mut(&number)?;
        let port = &self.ports[pair.machine];
        let demanded = match (pair.state, new.qp_state) {
            (IBV_QPS_RESET, IBV_QPS_INIT) if new.port_num == port.number => {
                pair.takes_writes =
                    new.qp_access_flags & ibv_access_flags::IBV_ACCESS_REMOTE_WRITE.0 != 0;
                pair.pkey = *port.pkeys.get(usize::from(new.pkey_index))?;
                Mask::IBV_QP_PKEY_INDEX | Mask::IBV_QP_PORT | Mask::IBV_QP_ACCESS_FLAGS
            }
            (IBV_QPS_INIT, IBV_QPS_RTR) if path.port_num == port.number => {
                let is_global = path.is_global == 1;
                if new.path_mtu > port.mtu || profile.needs_global_header && !is_global {
                    return None;
                }
                pair.peer = if arrives { new.dest_qp_num } else { 0 };
                (pair.packet_bytes, pair.first_expected) = (128 << new.path_mtu, new.rq_psn);
                let mask = Mask::IBV_QP_AV
                    | Mask::IBV_QP_PATH_MTU
                    | Mask::IBV_QP_DEST_QPN
                    | Mask::IBV_QP_RQ_PSN;
                mask | Mask::IBV_QP_MAX_DEST_RD_ATOMIC | Mask::IBV_QP_MIN_RNR_TIMER
            }
            (IBV_QPS_RTR, IBV_QPS_RTS) => {
                (pair.first_sent, pair.retries) = (new.sq_psn, new.retry_cnt);
                pair.timeout = Duration::from_nanos(4096 << new.timeout).max(profile.least_timeout);
                let mask = Mask::IBV_QP_TIMEOUT | Mask::IBV_QP_RETRY_CNT | Mask::IBV_QP_RNR_RETRY;
                mask | Mask::IBV_QP_SQ_PSN | Mask::IBV_QP_MAX_QP_RD_ATOMIC
            }
            _ => return None,
        };
        (mask == (demanded | Mask::IBV_QP_STATE).0).then(|| pair.state = new.qp_state)
    }

    /// Whether packets with these attributes get from a queue pair to the one that they name.
    fn leads_to_peer(&self, number: u32, new: &ibv_qp_attr, peer_gid: [u8; 16]) -> bool {
        let Some(peer) = self.pairs.get(&new.dest_qp_num) else { return false };
        let (from, to) = (&self.ports[self.pairs[&number].machine], &self.ports[peer.machine]);
        let (path, (service_level, traffic_class)) = (&new.ah_attr, self.class);

        // On Ethernet, packets pass a router.
        let is_header_right = (path.grh.sgid_index, peer_gid) == (from.gid_index, to.gid.octets())
            && path.grh.traffic_class == traffic_class
            && (path.grh.hop_limit > 1 || !self.profile.is_ethernet());
        (path.dlid, path.sl) == (to.lid, service_level) && (path.is_global == 0 || is_header_right)
    }

    /// Ends all that programs have on the adapters, and makes their descriptors readable.
    pub(super) fn take_away(&mut self) {
        self.is_taken_away = true;
        self.regions.clear();
        let alarms = self.pairs.values().filter_map(|pair| pair.alarms.as_deref());
        for mut pipe in self.queues.values().map(|queue| &*queue.events).chain(alarms) {
            pipe.write_all(&[0]).ok();
        }
    }

    pub(super) fn post_receive(&mut self, number: u32, id: u64, into: ibv_sge) -> Option<()> {
        let pair = self.pair(number);
        let has_room = pair.state != IBV_QPS_RESET && pair.receives.len() < pair.receives_max;
        has_room.then(|| pair.receives.push_back((id, into)))
    }

    pub(super) fn post_send(&mut self, number: u32, request: Request) -> Option<()> {
        self.counts.requests += 1;
        self.counts.reported += u64::from(request.is_reported);
        self.counts.inline += u64::from(request.inline.is_some());
        self.busy.insert(number);

        let pair = self.pair(number);
        pair.send_room = pair.send_room.checked_sub(1)?;
        let fits = request.inline.is_none() || request.from.length <= pair.inline_bytes;
        (fits && pair.state >= IBV_QPS_RTS).then(|| pair.sends.push_back(request))
    }

    /// Takes the next report from a completion queue of a machine.
    pub(super) fn next_report(&mut self, machine: usize, queue: u32) -> Option<Finished> {
        let reports_left = self.allowances[machine].reports.checked_sub(1)?;
        let (finished, pair, freed) = self.queue(queue).entries.pop_front()?;
        self.allowances[machine].reports = reports_left;
        self.pairs.entry(pair).and_modify(|pair| pair.send_room += freed);
        Some(finished)
    }

    /// Does all requests that can be done now.
    pub(super) fn work(&mut self) {
        for number in std::mem::take(&mut self.busy) {
            while let Some(request) =
                self.pairs.get_mut(&number).and_then(|pair| pair.sends.pop_front())
            {
                match self.transmit(number, &request) {
                    Ok(true) if request.is_reported => {
                        let freed = std::mem::take(&mut self.pair(number).unreported) + 1;
                        self.report(number, request.id, Outcome::Sent, freed);
                    }
                    Ok(true) => self.pair(number).unreported += 1,
                    Ok(false) => {
                        self.pair(number).sends.push_front(request);
                        self.busy.insert(number);
                        break;
                    }
                    Err(status) => {
                        self.report(number, request.id, failed(status), 1);
                        self.break_pair(number);
                    }
                }
            }
        }
    }

    /// Tries to do a request. Returns whether it is done, or the status of its failure.
    fn transmit(&mut self, number: u32, request: &Request) -> Result<bool, u32> {
        let takes_slot = request.to.is_none() || request.immediate.is_some();
        let allowance = &mut self.allowances[self.pairs[&number].machine];
        let Some(requests_left) = allowance.requests.checked_sub(1) else { return Ok(false) };
        allowance.requests = requests_left;

        let pair = self.pair(number);
        if pair.state == IBV_QPS_ERR {
            return Err(status::IBV_WC_WR_FLUSH_ERR);
        }
        if pair.retry_at.is_some_and(|due| Instant::now() < due) {
            return Ok(false);
        }
        if takes_slot && !pair.hidden.is_empty() && pair.waited < LATE_BY {
            pair.waited += 1;
            return Ok(false);
        }

        let (peer, len) = (pair.peer, request.from.length as usize);
        if !self.arrives(number, len) {
            let pair = self.pair(number);
            pair.retries = pair.retries.checked_sub(1).ok_or(status::IBV_WC_RETRY_EXC_ERR)?;
            pair.retry_at = Some(Instant::now() + pair.timeout);
            return Ok(false);
        }

        let bytes = request.inline.clone().or_else(|| self.read(number, request.from));
        let mut bytes = bytes.ok_or(status::IBV_WC_LOC_PROT_ERR)?;
        if let Some(to) = request.to {
            self.write(number, to, std::mem::take(&mut bytes))?;
        }
        if takes_slot {
            let slot = self.pair(peer).receives.pop_front();
            let (id, into) = slot.ok_or(status::IBV_WC_RNR_RETRY_EXC_ERR)?;
            assert!(bytes.len() <= into.length as usize, "a control is longer than its slot");
            self.store(peer, RemoteKey { address: into.addr, rkey: into.lkey }, &bytes);
            self.show_hidden(number);
            let control = Outcome::Control { len: request.from.length };
            self.report(peer, id, request.immediate.map_or(control, Outcome::Immediate), 0);
        }
        Ok(true)
    }

    /// Whether the other end gets the packets of a request with this many bytes.
    fn arrives(&mut self, number: u32, len: usize) -> bool {
        let pair = &self.pairs[&number];
        let Some(peer) = self.pairs.get(&pair.peer) else { return false };
        self.counts.early_packets += u64::from(peer.state < IBV_QPS_RTR);
        matches!(peer.state, IBV_QPS_RTR | IBV_QPS_RTS)
            && (peer.peer, peer.first_expected, peer.packet_bytes)
                == (number, pair.first_sent, pair.packet_bytes)
            && pair.pkey | FULL_MEMBER == peer.pkey | FULL_MEMBER
            && pair.pkey.max(peer.pkey) > FULL_MEMBER
            && len.min(pair.packet_bytes) <= self.path_bytes
    }

    fn write(&mut self, number: u32, to: RemoteKey, bytes: Vec<u8>) -> Result<(), u32> {
        let peer = self.pair(number).peer;
        if !self.pairs[&peer].takes_writes
            || self.find(peer, to, bytes.len()).is_none_or(|(region, _)| !region.is_for_peers)
        {
            if let Some(mut alarms) = self.pair(peer).alarms.as_deref() {
                alarms.write_all(&[0]).ok();
            }
            self.break_pair(peer);
            return Err(status::IBV_WC_REM_ACCESS_ERR);
        }

        // Writes to the same bytes keep their order.
        let end = |at: RemoteKey, bytes: &[u8]| at.address + bytes.len() as u64;
        let is_long = bytes.len() > self.short_bytes;
        let hidden = &mut self.pair(number).hidden;
        let overlaps = hidden
            .iter()
            .any(|(at, old)| at.address < end(to, &bytes) && to.address < end(*at, old));
        if is_long || overlaps {
            hidden.push((to, bytes));
        } else {
            self.store(peer, to, &bytes);
        }
        Ok(())
    }

    fn show_hidden(&mut self, number: u32) {
        let pair = self.pair(number);
        let (peer, hidden) = (pair.peer, std::mem::take(&mut pair.hidden));
        pair.waited = 0;
        hidden.iter().for_each(|(to, bytes)| self.store(peer, *to, bytes));
    }

    /// The region with this range, and the range's offset there, if the queue pair may reach it.
    fn find(&self, pair: u32, at: RemoteKey, len: usize) -> Option<(&Region, u64)> {
        let region = self
            .regions
            .get(&at.rkey)
            .filter(|region| region.domain == self.pairs[&pair].domain)?;
        let offset = at.address.checked_sub(region.words.as_ptr() as u64)?;
        memory::check_bounds(region.words, offset, len).ok().map(|_| (region, offset))
    }

    fn read(&self, pair: u32, from: ibv_sge) -> Option<Vec<u8>> {
        let mut bytes = vec![0; from.length as usize];
        let (region, offset) =
            self.find(pair, RemoteKey { address: from.addr, rkey: from.lkey }, bytes.len())?;
        memory::copy_out(region.words, offset, &mut bytes).ok().map(|()| bytes)
    }

    fn store(&self, pair: u32, to: RemoteKey, bytes: &[u8]) {
        if let Some((region, offset)) = self.find(pair, to, bytes.len()) {
            memory::copy_in(region.words, offset, bytes).expect("the range was checked");
        }
    }

    /// Makes all further requests of a queue pair fail.
    pub(super) fn break_pair(&mut self, number: u32) {
        self.pair(number).state = IBV_QPS_ERR;
        for (id, _) in std::mem::take(&mut self.pair(number).receives) {
            self.report(number, id, failed(status::IBV_WC_WR_FLUSH_ERR), 0);
        }
    }

    fn report(&mut self, pair: u32, id: u64, outcome: Outcome, freed: u32) {
        let number = self.pair(pair).queue;
        let queue = self.queue(number);
        assert!(queue.entries.len() < queue.room, "a completion queue overflows");
        queue.entries.push_back((Finished { id, outcome }, pair, freed));
        if std::mem::take(&mut queue.is_armed) {
            // A test may have closed the other end.
            (&*queue.events).write_all(&number.to_ne_bytes()).ok();
        }
    }
}

const fn failed(status: u32) -> Outcome {
    Outcome::Failed(Failure { status, vendor: VENDOR_ERROR })
}
