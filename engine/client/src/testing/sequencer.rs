//! A sequencer that a test controls.

use std::collections::BTreeMap;

use halfmoon_reactor::SharedReactor;
use halfmoon_tcp::Tcp;
use halfmoon_transport::{Endpoint, EndpointOptions, LaneId};
use halfmoon_wire::*;

use super::CLUSTER;
use super::lane_event::LaneEvent;
use super::log::LogHandle;

/// What an engine has reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Report {
    pub applied: u64,
    pub least_horizon: u64,
    pub answered: u64,
}

/// A fake sequencer. Its public fields let a test inject faults, and see what it has received.
pub struct Sequencer {
    endpoint: Endpoint<Tcp>,
    pub address: String,
    log: LogHandle,
    /// The epoch that this sequencer has opened. Once the log is in a later one, this sequencer is deposed.
    epoch: u64,
    /// The lanes that get the stream of records, and the next position for each.
    followers: Vec<(LaneId, u64)>,
    /// The lanes that are up.
    pub lanes: Vec<LaneId>,
    /// The engine on each lane.
    engines: BTreeMap<LaneId, (NodeId, Incarnation)>,
    /// The lanes of the engines that have asked for a source.
    asked_for_source: Vec<LaneId>,
    pub reports: Vec<Report>,
    /// Whether an engine has said that it stops.
    pub has_heard_leave: bool,
    /// Whether requests for the end of the log are held back in `tails`, instead of being answered.
    pub holds_tails: bool,
    /// The lane and the token of each request that is held back.
    pub tails: Vec<(LaneId, u64)>,
    /// Whether appends are dropped.
    pub loses_appends: bool,
    /// Whether the sequencer has yet to open its epoch. Until then, it takes no messages, and welcomes no
    /// engine.
    pub recovering: bool,
    /// How many of the next appends are refused as overloaded.
    pub overloaded: usize,
    /// The number of appends that have arrived, including those that were dropped or refused.
    pub appends_seen: usize,
    /// The number of messages in which those appends have arrived.
    pub append_messages_seen: usize,
}

impl Sequencer {
    pub(super) fn new(reactor: &SharedReactor, node: NodeId, log: &LogHandle) -> Self {
        let epoch = log.borrow().epoch;
        let role = Role::Sequencer;
        let incarnation = Incarnation(epoch);
        let hello = Hello { cluster: CLUSTER, role, node, incarnation }.to_bytes();
        let options = EndpointOptions::new(hello);
        let mut endpoint = Endpoint::new(Tcp::new(reactor.clone()), options);
        let address = endpoint.listen("127.0.0.1:0").unwrap();

        Self {
            endpoint,
            address,
            log: log.clone(),
            epoch,
            followers: Vec::new(),
            lanes: Vec::new(),
            engines: BTreeMap::new(),
            asked_for_source: Vec::new(),
            reports: Vec::new(),
            has_heard_leave: false,
            holds_tails: false,
            tails: Vec::new(),
            loses_appends: false,
            recovering: false,
            overloaded: 0,
            appends_seen: 0,
            append_messages_seen: 0,
        }
    }

    /// Ends the recovery: takes over the epoch that was opened last, and welcomes the engines.
    pub fn recover(&mut self) {
        self.recovering = false;
        self.epoch = self.log.borrow().epoch;
        for lane in std::mem::take(&mut self.lanes) {
            self.welcome(lane);
        }
    }

    /// Answers the requests for the end of the log that were held back.
    pub fn answer_tails(&mut self) {
        self.holds_tails = false;
        for (lane, token) in std::mem::take(&mut self.tails) {
            self.answer_tail(lane, token);
        }
    }

    fn answer_tail(&mut self, lane: LaneId, token: u64) {
        let seq = SeqNum(self.log.borrow().records.len() as u64);
        let time_ns = (!self.log.borrow().has_old_node).then(|| self.log.borrow().clock_ns);
        let tail = Message::Tail { token, seq, time_ns, doubt_ns: self.log.borrow().doubt_ns };
        self.endpoint.send(lane, &[&tail.to_bytes()]).unwrap();
    }

    /// Tells an engine whom to follow. Returns `false` if the engine has not asked for that.
    pub fn name_source(&mut self, engine: NodeId, forwarder: Option<(NodeId, &str)>) -> bool {
        let lane = self.asked_for_source.iter().find(|lane| self.engines[lane].0 == engine);
        let message = Message::Source { forwarder }.to_bytes();
        lane.is_some_and(|lane| self.endpoint.send(*lane, &[&message]).is_ok())
    }

    /// Whether this engine gets the stream from this sequencer.
    pub fn is_followed_by(&self, engine: NodeId) -> bool {
        self.followers.iter().any(|(lane, _)| self.engines[lane].0 == engine)
    }

    /// Closes all lanes. The sequencer keeps running.
    pub fn drop_lanes(&mut self) {
        for lane in self.lanes.drain(..) {
            self.endpoint.close(lane);
        }
        self.followers.clear();
    }

    /// Handles all messages that have arrived, and streams new records to the followers.
    pub(super) fn turn(&mut self) {
        for (lane, event) in LaneEvent::poll(&mut self.endpoint) {
            match event {
                LaneEvent::Up(hello) => {
                    self.engines.insert(lane, (hello.node, hello.incarnation));
                    self.welcome(lane);
                }
                LaneEvent::Message(bytes) => self.message(lane, &bytes),
                LaneEvent::Down => {
                    self.followers.retain(|(follower, _)| *follower != lane);
                    self.lanes.retain(|known| *known != lane);
                }
            }
        }

        let log = self.log.borrow();
        let end = log.records.len() as u64;
        for (lane, next) in &mut self.followers {
            if *next <= end && log.epoch == self.epoch {
                let records = log.chunk(*next, usize::MAX);
                let (epoch, first) = (Epoch(self.epoch), SeqNum(*next));
                let bytes = Message::Stream { epoch, first, records: &records }.to_bytes();
                if self.endpoint.send(*lane, &[&bytes]).is_ok() {
                    *next = end + 1;
                }
            }
        }

        self.endpoint.flush();
    }

    /// Tells an engine where the log begins and ends, and which nodes hold it.
    fn welcome(&mut self, lane: LaneId) {
        self.lanes.push(lane);
        if self.recovering {
            return;
        }

        let log = self.log.borrow();
        let message = Message::Welcome {
            start: SeqNum(log.start),
            epoch: Epoch(self.epoch),
            history: log
                .history
                .iter()
                .filter(|start| start.epoch.0 <= self.epoch)
                .copied()
                .collect(),
            window_start: SeqNum(log.window_start),
            tail: SeqNum(log.records.len() as u64),
            members: log.present_members(),
            lease_ms: 300,
            places_max: log.places_max.unwrap_or(u64::MAX),
        };

        self.endpoint.send(lane, &[&message.to_bytes()]).unwrap();
    }

    fn message(&mut self, lane: LaneId, bytes: &[u8]) {
        if self.recovering {
            return;
        }
        if let Some(appends) = append_views(bytes) {
            self.append_messages_seen += 1;
            for (epoch, append) in appends.map(Result::unwrap) {
                self.order(lane, epoch, &append.into());
            }
            return;
        }

        match Message::parse(bytes).unwrap() {
            Message::Follow { from } => self.followers.push((lane, from.0)),
            Message::Unfollow => self.followers.retain(|(follower, _)| *follower != lane),
            Message::AskSource { .. } => self.asked_for_source.push(lane),
            Message::Report { applied, least_horizon, answered } => {
                self.reports.push(Report {
                    applied: applied.0,
                    least_horizon: least_horizon.0,
                    answered: answered.0,
                });
            }
            Message::Health(_) => {}
            Message::Leave => self.has_heard_leave = true,
            Message::AskTail { token } if self.holds_tails => self.tails.push((lane, token)),
            Message::AskTail { token } => self.answer_tail(lane, token),
            other => panic!("{other:?}"),
        }
    }

    /// Judges an append as a real sequencer does, and puts it into the log or refuses it.
    fn order(&mut self, lane: LaneId, epoch: Epoch, append: &Append<'_>) {
        self.appends_seen += 1;
        if self.loses_appends || epoch.0 != self.epoch {
            return;
        }

        let mut log = self.log.borrow_mut();
        let local = append.local;
        let mut refuse = |refusal| {
            let message = Message::Refused { epoch, local, refusal };
            self.endpoint.send(lane, &[&message.to_bytes()]).unwrap();
        };

        if self.overloaded > 0 {
            self.overloaded -= 1;
            return refuse(Refusal::Overloaded);
        }

        let (engine, incarnation) = self.engines[&lane];
        let origin = Origin { engine, incarnation, local };
        if log.has(origin) {
            return;
        }

        if append.horizon.0 < log.safe_point {
            return refuse(Refusal::RootGone { safe_point: SeqNum(log.safe_point) });
        }

        for (index, condition) in append.conditions.iter().enumerate() {
            if let Some(refusal) = log.judge(index, *condition, origin) {
                return refuse(refusal);
            }
        }

        log.put_with(RecordKind::Data, origin, append.horizon, &append.tags, append.payload);
    }
}
