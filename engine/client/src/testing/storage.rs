//! A storage node that a test controls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use halfmoon_reactor::SharedReactor;
use halfmoon_tcp::Tcp;
use halfmoon_transport::{
    Access, Endpoint, EndpointOptions, HeapMemory, LaneId, Memory, RegionId, RemoteSpan, Source,
    memory,
};
use halfmoon_wire::*;

use super::CLUSTER;
use super::lane_event::LaneEvent;
use super::log::LogHandle;

/// The longest value that comes in the answer itself, in bytes. A longer one is written into the landing that
/// the client has named. If there is no landing, or too little room in it, the answer says how much the value
/// needs.
const INLINE_BYTES: usize = 4096;

/// The most keys on a page of a list.
const LISTED_MAX: usize = 100;

/// The table and the key of an object.
type Object = (String, Vec<u8>);

/// The state store of one node.
#[derive(Default)]
pub struct Store {
    /// The rank and the value of each cell. The value of a tombstone is `None`.
    pub cells: BTreeMap<Object, (WriteRank, Option<Vec<u8>>)>,
    pub values: BTreeMap<(Object, ValueId), Vec<u8>>,
    pub binaries: BTreeMap<[u8; 32], Vec<u8>>,
}

/// A fake storage node. Its public fields let a test inject faults, and see what it has received.
pub struct Storage {
    endpoint: Endpoint<Tcp>,
    pub address: String,
    log: LogHandle,
    pub(super) lanes: Vec<LaneId>,
    /// Where clients want their watermarks: the client's lane, the epoch, and the region.
    watermark_places: Vec<(LaneId, u64, RegionId)>,
    /// The last watermark that was written to each of these places.
    written: BTreeMap<(LaneId, u32), u64>,
    /// The memory into which each client writes its large values.
    staging: BTreeMap<LaneId, Arc<HeapMemory>>,
    /// The size of that memory for clients that connect from now on. No longer value can be stored.
    pub staging_bytes: usize,
    /// How many records are flushed; `None` means all.
    pub flushed: Option<u64>,
    pub store: Store,
    /// Whether requests get no answer. Those to the state store are handled once this is `false` again.
    pub mute: bool,
    /// The requests to the state store that wait for that.
    held: Vec<(LaneId, Vec<u8>)>,
    /// The number of rounds that an answer takes.
    pub slow: usize,
    /// The number of rounds so far.
    round: usize,
    /// The answers that are held back, each with the round in which it is sent.
    late: VecDeque<(usize, LaneId, Vec<u8>)>,
    /// The offsets of the pieces of binaries that were asked for.
    pub pieces: Vec<u64>,
    /// Whether the next staged value arrives damaged.
    pub damaged: bool,
    /// Whether requests to the state store fail.
    pub failing: bool,
    /// Requests to the state store are refused if they are of an earlier epoch than this.
    pub promised: u64,
    /// The number of requests to the state store, puts included.
    pub requests: usize,
    /// The number of requests for a part of the log.
    pub log_reads: usize,
    /// The number of puts of cells and stored values.
    pub puts: usize,
}

/// The key under which a [`Store`] keeps an object.
pub fn object(object: ObjectKey<'_>) -> Object {
    (object.table.to_owned(), object.key.to_vec())
}

impl Storage {
    pub(super) fn new(reactor: &SharedReactor, node: NodeId, log: &LogHandle) -> Self {
        let role = Role::Storage;
        let hello = Hello { cluster: CLUSTER, role, node, incarnation: Incarnation(1) }.to_bytes();
        let mut endpoint = Endpoint::new(Tcp::new(reactor.clone()), EndpointOptions::new(hello));
        let address = endpoint.listen("127.0.0.1:0").unwrap();

        Self {
            endpoint,
            address,
            log: log.clone(),
            lanes: Vec::new(),
            watermark_places: Vec::new(),
            written: BTreeMap::new(),
            staging: BTreeMap::new(),
            staging_bytes: 1 << 20,
            flushed: None,
            store: Store::default(),
            mute: false,
            held: Vec::new(),
            slow: 0,
            round: 0,
            late: VecDeque::new(),
            pieces: Vec::new(),
            damaged: false,
            failing: false,
            promised: 0,
            requests: 0,
            log_reads: 0,
            puts: 0,
        }
    }

    pub fn lanes(&self) -> &[LaneId] {
        &self.lanes
    }

    /// Sends a message to all clients in the next round.
    pub fn tell(&mut self, message: &Message<'_>) {
        self.late.extend(self.lanes.iter().map(|lane| (self.round, *lane, message.to_bytes())));
    }

    /// Handles all messages that have arrived, sends the answers that are due, and publishes the watermark.
    pub(super) fn turn(&mut self) {
        if !self.mute {
            for (lane, bytes) in std::mem::take(&mut self.held) {
                // The request was counted when it arrived.
                self.requests -= 1;
                self.handle_message(lane, Message::parse(&bytes).unwrap());
            }
        }

        for (lane, event) in LaneEvent::poll(&mut self.endpoint) {
            match event {
                LaneEvent::Up(_) => self.offer_staging(lane),
                LaneEvent::Message(bytes) => {
                    self.handle_message(lane, Message::parse(&bytes).unwrap())
                }
                LaneEvent::Down => {
                    self.lanes.retain(|known| *known != lane);
                    self.held.retain(|(known, _)| *known != lane);
                    self.watermark_places.retain(|(known, ..)| *known != lane);
                }
            }
        }

        self.round += 1;
        while self.late.front().is_some_and(|(due, ..)| *due <= self.round) {
            let Some((_, lane, bytes)) = self.late.pop_front() else { break };
            // The client that has asked may be gone.
            self.endpoint.send(lane, &[&bytes]).ok();
        }

        let log = self.log.borrow();
        let end = self.flushed.unwrap_or(log.records.len() as u64).min(log.records.len() as u64);
        for (lane, epoch, region) in &self.watermark_places {
            let written = self.written.entry((*lane, region.0)).or_default();
            if *epoch == log.epoch && *written < end {
                *written = end;
                let to = RemoteSpan { region: *region, offset: 0 };
                let word = end.to_le_bytes();
                self.endpoint.write(*lane, to, Source::bytes(&word), None).unwrap();
            }
        }

        self.endpoint.flush();
    }

    /// Gives a client memory for its large values.
    fn offer_staging(&mut self, lane: LaneId) {
        self.lanes.push(lane);
        let staging = Arc::new(HeapMemory::new(self.staging_bytes));
        let region = self.endpoint.expose(staging.clone(), Access::Lane(lane)).unwrap();
        self.staging.insert(lane, staging);
        let message =
            Message::Staging { region: region.0, len: self.staging_bytes.try_into().unwrap() };
        self.endpoint.send(lane, &[&message.to_bytes()]).unwrap();
    }

    fn handle_message(&mut self, lane: LaneId, message: Message<'_>) {
        match message {
            Message::WatermarkHere { epoch, region } => {
                self.watermark_places.push((lane, epoch.0, RegionId(region)));
            }
            Message::ReadLog { token, epoch, from, max_bytes, .. } => {
                self.log_reads += 1;
                if self.mute {
                    return;
                }
                let log = self.log.borrow();
                let records = log.chunk(from.0, max_bytes as usize);
                let first = SeqNum(from.0.max(log.start + 1));
                let end = SeqNum(log.records.len() as u64);
                let chunk = Message::LogChunk { token, epoch, first, end, records: &records };
                self.late.push_back((self.round + self.slow, lane, chunk.to_bytes()));
            }
            Message::State { token, epoch, request } => {
                self.requests += 1;
                if self.mute {
                    return self.held.push((lane, message.to_bytes()));
                }
                if epoch.0 < self.promised {
                    return self.answer(lane, token, StateReply::Failed("the epoch is over"));
                }
                if self.failing {
                    return self.answer(lane, token, StateReply::Failed("deliberate failure"));
                }
                self.handle_state_request(lane, token, request);
            }
            // A test sends the status that it needs.
            Message::AskStatus => {}
            other => panic!("{other:?}"),
        }
    }

    /// The bytes of a put. `None` if they do not match their checksum.
    fn receive_bytes(&mut self, lane: LaneId, source: ValueSource<'_>) -> Option<Vec<u8>> {
        match source {
            ValueSource::Inline(bytes) => Some(bytes.to_vec()),
            ValueSource::Staged { offset, len, crc } => {
                let mut bytes = Vec::new();
                let words = self.staging[&lane].words();
                memory::append_out(words, offset, len as usize, &mut bytes).unwrap();
                let damaged = std::mem::take(&mut self.damaged);
                let found = memory::crc32c(words, offset, len as usize);
                (found == Ok(crc) && !damaged).then_some(bytes)
            }
        }
    }

    /// Carries out a request to the state store.
    fn handle_state_request(&mut self, lane: LaneId, token: u64, request: StateRequest<'_>) {
        match request {
            StateRequest::PutCell { object: key, rank, value, .. } => {
                self.puts += 1;
                let value = value.map(|source| self.receive_bytes(lane, source));
                // There is a value, but its bytes do not match their checksum.
                if value == Some(None) {
                    return self.answer(lane, token, StateReply::Failed("wrong checksum"));
                }
                self.put_cell(object(key), rank, value.flatten());
                self.answer(lane, token, StateReply::Done);
            }
            StateRequest::PutValue { object: key, id, value, .. } => {
                self.puts += 1;
                let Some(value) = self.receive_bytes(lane, value) else {
                    return self.answer(lane, token, StateReply::Failed("wrong checksum"));
                };
                self.store.values.insert((object(key), id), value);
                self.answer(lane, token, StateReply::Done);
            }
            StateRequest::ForgetCell { object: key, rank } => {
                let found = self.store.cells.get(&object(key)).map(|cell| cell.0);
                assert!(found >= Some(rank), "every member has the tombstone, or a newer write");
                if found == Some(rank) {
                    self.store.cells.remove(&object(key));
                }
                self.answer(lane, token, StateReply::Done);
            }
            StateRequest::GetRank { object: key } => {
                let rank = self.store.cells.get(&object(key)).map(|cell| cell.0);
                self.answer(lane, token, StateReply::Rank(rank));
            }
            StateRequest::GetCell { object: key, landing } => {
                let cell = self.store.cells.get(&object(key)).cloned();
                let Some((rank, value)) = cell else {
                    return self.answer(lane, token, StateReply::Cell(None));
                };
                self.answer_with_value(lane, token, landing, value.as_deref(), |value| {
                    StateReply::Cell(Some(StoredCell { rank, value }))
                });
            }
            StateRequest::GetValue { object: key, id, landing } => {
                let found = self.store.values.get(&(object(key), id)).cloned();
                let Some(value) = found else {
                    return self.answer(lane, token, StateReply::Value(None));
                };
                self.answer_with_value(lane, token, landing, Some(&value), |value| {
                    StateReply::Value(Some((SeqNum(0), value)))
                });
            }
            StateRequest::PutBinary { hash, offset, bytes, .. } => {
                let binary = self.store.binaries.entry(hash).or_default();
                binary.truncate(usize::try_from(offset).unwrap());
                binary.extend_from_slice(bytes);
                self.answer(lane, token, StateReply::Done);
            }
            StateRequest::GetBinary { hash, offset } => {
                self.pieces.push(offset);
                let Some(binary) = self.store.binaries.get(&hash).cloned() else {
                    return self.answer(lane, token, StateReply::NoBinary);
                };
                let from = usize::try_from(offset).unwrap();
                let to = binary.len().min(from + limits::BINARY_PIECE_BYTES);
                let (total, bytes) = (binary.len() as u64, &binary[from..to]);
                self.answer(lane, token, StateReply::Binary { total, bytes });
            }
            StateRequest::List { after, bases } => self.list(lane, token, after, bases),
            StateRequest::ListCells { from, end } => {
                self.list_range(lane, token, (from, end), self.cells())
            }
            _ => self.answer_from_folded(lane, token, request),
        }
    }

    /// Answers with the keys of a table after `after`: those that have a base, or those that have a cell.
    fn list(&mut self, lane: LaneId, token: u64, after: ObjectKey<'_>, bases: bool) {
        let all = match bases {
            true => self.log.borrow().objects_with_base(),
            false => self.store.cells.keys().cloned().collect(),
        };
        let later = all.iter().filter(|(table, key)| table == after.table && **key > *after.key);
        self.answer_with_keys(lane, token, later.map(|(_, key)| &key[..]));
    }

    fn answer_with_keys<'a>(
        &mut self,
        lane: LaneId,
        token: u64,
        keys: impl Iterator<Item = &'a [u8]>,
    ) {
        let mut items: Vec<_> = keys.map(|key| StoredItem { key, total: 0, bytes: &[] }).collect();
        let end = items.len() <= LISTED_MAX;
        items.truncate(LISTED_MAX);
        self.answer(lane, token, StateReply::Page { items, end, folded: SeqNum::ZERO });
    }

    /// All cells, each with whether it has a value.
    fn cells(&self) -> Vec<(Object, bool)> {
        self.store
            .cells
            .iter()
            .map(|(object, (_, value))| (object.clone(), value.is_some()))
            .collect()
    }

    /// Answers with those of these objects that are in a range, each with whether it exists.
    fn list_range(
        &mut self,
        lane: LaneId,
        token: u64,
        (from, end): (ObjectKey<'_>, &[u8]),
        all: Vec<(Object, bool)>,
    ) {
        let mut items = Vec::new();
        for ((table, key), exists) in &all {
            if table == from.table && (from.key..end).contains(&&key[..]) {
                let bytes = &[1][..usize::from(*exists)];
                items.push(StoredItem { key, total: u32::from(*exists), bytes });
            }
        }

        let end = items.len() <= LISTED_MAX;
        items.truncate(LISTED_MAX);
        self.answer(lane, token, StateReply::Page { items, end, folded: SeqNum::ZERO });
    }

    /// Writes a cell, unless it has a newer value.
    fn put_cell(&mut self, object: Object, rank: WriteRank, value: Option<Vec<u8>>) {
        let cell = self.store.cells.entry(object).or_insert((rank, None));
        if rank >= cell.0 {
            *cell = (rank, value);
        }
    }

    fn answer_with_bases(
        &mut self,
        lane: LaneId,
        token: u64,
        (table, keys): (&str, &[u8]),
        cursor: SeqNum,
    ) {
        let keys = many::decode_keys(keys).unwrap_or_default().into_iter();
        let bases =
            Vec::from_iter(keys.map(|key| self.log.borrow().base(ObjectKey { table, key })));
        let folded_upto = SeqNum(self.log.borrow().safe_point.saturating_sub(1));
        let short = bases.iter().map(|base| match base {
            None if folded_upto <= cursor => ShortBase::Absent,
            Some((seq, Some(payload::Stored::Inline(value)))) if *seq <= cursor => {
                ShortBase::Present(*seq, Some(&value[..]))
            }
            _ => ShortBase::Other,
        });
        self.answer(lane, token, StateReply::Bases(short.collect()));
    }

    /// Answers a request for what the log says up to the safe point. A real node has folded that into its
    /// state store.
    fn answer_from_folded(&mut self, lane: LaneId, token: u64, request: StateRequest<'_>) {
        match request {
            StateRequest::GetBase { min_folded, .. }
            | StateRequest::GetBases { min_folded, .. }
            | StateRequest::GetResult { min_folded, .. }
            | StateRequest::ListRange { min_folded, .. }
            | StateRequest::ListResults { min_folded, .. }
                if min_folded.0 >= self.log.borrow().safe_point.max(1) =>
            {
                self.answer(lane, token, StateReply::Failed("not folded that far"));
            }
            StateRequest::GetBase { object: key, cursor, landing, .. } => {
                // A state store has only the last folded value. It cannot answer for a cursor before that.
                let base = self.log.borrow().base(key);
                let folded_upto = SeqNum(self.log.borrow().safe_point.saturating_sub(1));
                let written = base.as_ref().map_or(folded_upto, |(seq, _)| *seq);
                if written > cursor {
                    return self.answer(lane, token, StateReply::TooOld);
                }
                let Some((seq, stored)) = base else {
                    return self.answer(lane, token, StateReply::Value(None));
                };

                let value = match stored {
                    Some(payload::Stored::Inline(bytes)) => Some(bytes),
                    Some(stored) => {
                        return self.answer(lane, token, StateReply::StoredBase(seq, stored));
                    }
                    None => None,
                };

                self.answer_with_value(lane, token, landing, value.as_deref(), |value| {
                    StateReply::Value(Some((seq, value)))
                });
            }
            StateRequest::GetBases { table, keys, cursor, .. } => {
                self.answer_with_bases(lane, token, (table, keys), cursor);
            }
            StateRequest::ListRange { from, end, .. } => {
                let exists = |(table, key): &Object| {
                    matches!(self.log.borrow().base(ObjectKey { table, key }), Some((_, Some(_))))
                };
                let all = self.log.borrow().objects_with_base();
                let all = all.iter().map(|object| (object.clone(), exists(object))).collect();
                self.list_range(lane, token, (from, end), all);
            }
            StateRequest::ListResults { after, .. } => {
                let later =
                    self.log.borrow().kept_roots().into_iter().filter(|id| Some(*id) > after);
                let keys: Vec<_> = later.map(|id| id.0.to_be_bytes()).collect();
                self.answer_with_keys(lane, token, keys.iter().map(|key| &key[..]));
            }
            StateRequest::GetResult { root, landing, .. } => {
                let kept_root =
                    self.log.borrow().kept_root(root).map(|kept_root| kept_root.encode());
                let Some(kept_root) = kept_root else {
                    return self.answer(lane, token, StateReply::Value(None));
                };
                self.answer_with_value(lane, token, landing, Some(&kept_root), |value| {
                    StateReply::Value(Some((SeqNum(0), value)))
                });
            }
            _ => unreachable!(),
        }
    }

    /// Answers with a value. A long one is written into the landing that the client has named, if it fits
    /// there.
    fn answer_with_value<'a>(
        &mut self,
        lane: LaneId,
        token: u64,
        landing: Option<Landing>,
        value: Option<&'a [u8]>,
        reply: impl FnOnce(Option<ValueSource<'a>>) -> StateReply<'a>,
    ) {
        let len = u32::try_from(value.map_or(0, <[u8]>::len)).unwrap();
        let reply = match (value, landing) {
            (Some(bytes), Some(landing)) if bytes.len() > INLINE_BYTES => {
                if landing.capacity < len {
                    StateReply::NeedRoom { len }
                } else {
                    let region = RegionId(landing.region);
                    let to = RemoteSpan { region, offset: landing.offset };
                    self.endpoint.write(lane, to, Source::bytes(bytes), None).unwrap();
                    reply(Some(ValueSource::Staged { offset: 0, len, crc: 0 }))
                }
            }
            (Some(bytes), None) if bytes.len() > INLINE_BYTES => StateReply::NeedRoom { len },
            _ => reply(value.map(ValueSource::Inline)),
        };

        self.answer(lane, token, reply);
    }

    fn answer(&mut self, lane: LaneId, token: u64, reply: StateReply<'_>) {
        let bytes = Message::StateAnswer { token, reply }.to_bytes();
        if self.slow > 0 {
            self.late.push_back((self.round + self.slow, lane, bytes));
        } else {
            self.endpoint.send(lane, &[&bytes]).unwrap();
        }
    }
}
