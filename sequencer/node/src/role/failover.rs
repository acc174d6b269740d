//! What the role does as a standby, during a takeover, and for the standbys that watch it.

use halfmoon_order::Recovery;
use halfmoon_transport::{Endpoint, LaneId, Transport};
use halfmoon_wire::health::Health;
use halfmoon_wire::limits::HISTORY_MAX;
use halfmoon_wire::{Message, Role as WireRole, SeqNum};

use super::clocks::Clocks;
use super::heartbeats::Heartbeats;
use super::stage::{PendingRead, Takeover};
use super::{
    Core, EPOCHS_WITHOUT_WAIT_MAX, HeldEpoch, NewLane, Phase, READ_TIMEOUT_MAX_NS, READ_TIMEOUT_NS,
    Stage, Violation, WAIT_PER_EPOCH_NS, new_standby,
};
use crate::host::{ClusterView, NewEpoch, Now, Request};
use crate::peers::Peers;
use crate::standby::{Due, FollowedLog, READ_MAX_BYTES, ReadAnswer};

/// The beginning and the end of an epoch.
impl Core {
    pub(super) fn begin_epoch(&mut self, new: NewEpoch) {
        let NewEpoch { epoch, member_sets, version } = new;
        let members = member_sets.last().cloned().unwrap_or_default();
        let heartbeats = Heartbeats::new(&member_sets);
        let mut recovery = Recovery::new(epoch, member_sets, self.options.window_bytes);
        match &mut self.stage {
            Stage::Standby(standby) => {
                recovery.use_learned(standby.take_learner());
                if let Some(lane) = standby.lane() {
                    self.close_lane(lane);
                }
            }
            // This sequencer holds an epoch already, and closes all lanes. So no message of the old epoch is
            // read in the new one, and all nodes learn of the new epoch on a new lane, as they would from
            // another sequencer.
            Stage::Holding(_) => self.abandon_epoch(),
        }

        self.version = version;
        for lane in self.storage_lanes.set_nodes(&recovery.nodes()) {
            self.close_lane(lane);
        }

        let phase = Phase::Recovering(Box::new(Takeover {
            recovery,
            opens_at_ns: None,
            pending_read: None,
            read_timeout_ns: READ_TIMEOUT_NS,
            unpromised: Vec::new(),
        }));
        let clocks = Clocks::new(&members);
        self.stage =
            Stage::Holding(Box::new(HeldEpoch { epoch, members, heartbeats, clocks, phase }));
        for lane in self.storage_lanes.unsealed_lanes() {
            self.seal(lane);
        }
    }

    /// Reads the log that the new epoch continues. A storage node may hang while its lane is up. If the node
    /// sends nothing in time, another one is asked.
    fn read_log(&mut self, now: Now) {
        let Some(Takeover { recovery, pending_read, read_timeout_ns, .. }) =
            self.stage.takeover_mut()
        else {
            return;
        };
        if recovery.progress().is_some_and(|progress| progress.read >= progress.end) {
            *pending_read = None;
        }

        if let Some((node, request)) = recovery.next_request()
            && let Some(lane) = self.storage_lanes.sealed_lane_to(node)
        {
            self.peers.tell(lane, &request);
            let deadline_ns = now.mono_ns.saturating_add(*read_timeout_ns);
            *pending_read = Some(PendingRead { node, lane, deadline_ns });
            return;
        }

        let is_late = |read: &mut PendingRead| read.deadline_ns <= now.mono_ns;
        let Some(late) = pending_read.take_if(is_late) else { return };
        let may_wait = *read_timeout_ns < READ_TIMEOUT_MAX_NS;
        *read_timeout_ns = (2 * *read_timeout_ns).min(READ_TIMEOUT_MAX_NS);
        if may_wait && !recovery.can_do_without(late.node) {
            // No other node could be asked instead, so a late answer counts.
            let deadline_ns = now.mono_ns.saturating_add(*read_timeout_ns);
            *pending_read = Some(PendingRead { deadline_ns, ..late });
            return;
        }

        tracing::warn!(lane = %late.lane, "a storage node sends no records, another one is asked");
        self.closing.push(late.lane);
        self.lane_down(now, late.lane);
    }

    /// Reads the log, and then opens the epoch.
    pub(super) fn recover(&mut self, now: Now) {
        self.read_log(now);
        let is_too_early = self.opens_at_ns(now).is_none_or(|at_ns| at_ns > now.mono_ns);
        let Some(HeldEpoch { clocks, phase: Phase::Recovering(takeover), .. }) =
            self.stage.held_mut()
        else {
            return;
        };
        let recovery = &mut takeover.recovery;
        let (clock, is_log_empty) = (&mut clocks.log, recovery.epoch_count() == Some(0));
        if is_too_early || !clock.may_open(now, is_log_empty) {
            return;
        }

        if let Some(recovered) = recovery.open(|last_ns| clock.open(now, last_ns)) {
            self.open(now, recovered);
        }
    }

    /// Returns the time at which the epoch may open, in ns. A log with very many epochs delays the opening.
    /// `None` until the recovery has chosen a log.
    fn opens_at_ns(&mut self, now: Now) -> Option<u64> {
        let takeover = self.stage.takeover_mut()?;
        let epochs = takeover.recovery.epoch_count()?;
        if let Some(at_ns) = takeover.opens_at_ns {
            return Some(at_ns);
        }

        let wait_ns = epochs.saturating_sub(EPOCHS_WITHOUT_WAIT_MAX) as u64 * WAIT_PER_EPOCH_NS;
        if wait_ns > 0 {
            tracing::warn!(
                epochs,
                most = HISTORY_MAX,
                wait_s = wait_ns / 1_000_000_000,
                "sequencers have taken over very often since the log was last trimmed: this one waits \
                 before it serves. The logs of the earlier sequencers say why they have ended"
            );
        }
        takeover.opens_at_ns = Some(now.mono_ns.saturating_add(wait_ns));
        takeover.opens_at_ns
    }

    pub(super) fn use_version(&mut self, version: u16) {
        if version <= self.version {
            return;
        }

        self.version = version;

        // A node with an older version may have connected after the versions of all nodes were compared. Its
        // lane is closed.
        let is_too_old = |lane: &LaneId| {
            let peer = self.peers.find(*lane);
            peer.is_some_and(|peer| peer.version < version && peer.role != WireRole::Observer)
        };
        self.closing.extend(self.peers.lanes().iter().copied().filter(is_too_old));
    }

    pub(super) fn stand_by(&mut self) {
        tracing::info!(epoch = self.stage.epoch().0, "the epoch is over, standing by");
        self.abandon_epoch();
        // Another sequencer has taken over, and needs time to send its first heartbeat.
        let waits_for_first_heartbeat = true;
        self.stage =
            Stage::Standby(Box::new(new_standby(&self.options, waits_for_first_heartbeat)));
    }

    /// Closes all lanes, and forgets what was to be done in this epoch.
    fn abandon_epoch(&mut self) {
        self.closing.extend(self.storage_lanes.set_nodes(&[]));
        self.closing.extend_from_slice(self.peers.lanes());
        self.peers = Peers::new();
        self.requests.clear();
        self.failure = None;
    }

    /// Closes a lane. Messages that still arrive on it are dropped.
    pub(super) fn close_lane(&mut self, lane: LaneId) {
        self.peers.remove(lane);
        self.closing.push(lane);
    }
}

/// The lanes between sequencers.
impl Core {
    /// Whether a lane to another sequencer is expected. Either this one watches the other, or the other
    /// watches this one.
    pub(super) fn is_sequencer_expected(&self, new: &NewLane) -> bool {
        let NewLane { lane, ref hello, is_dialled, .. } = *new;
        if !is_dialled {
            return hello.node != self.options.node;
        }
        match &self.stage {
            Stage::Standby(standby) => {
                standby.lane() == Some(lane) && standby.active() == Some(hello.node)
            }
            Stage::Holding(_) => false,
        }
    }

    /// Notes that a lane to another sequencer is up.
    pub(super) fn sequencer_up(&mut self, now: Now, lane: LaneId) {
        match &mut self.stage {
            Stage::Standby(standby) if standby.lane() == Some(lane) => {
                standby.note_lane_up(now.mono_ns, lane);
            }
            Stage::Standby(_) => {}
            Stage::Holding(held) => held.heartbeats.note_standby(),
        }
    }
}

/// The standby.
impl Core {
    /// Does what is due at this time for a standby.
    pub(super) fn watch(&mut self, now: Now) {
        let Stage::Standby(standby) = &mut self.stage else { return };
        let usual_ns = u64::from(self.options.suspect_ms) * 1_000_000;
        standby.suspect_after(self.backoff.suspect_ns(now.mono_ns, usual_ns));

        let lanes = self.storage_lanes.unsealed_lanes();
        if let Some(request) = standby.next_read_request(now.mono_ns, &lanes) {
            let read = Message::ReadLog {
                token: request.token,
                epoch: request.epoch,
                as_sealed: false,
                from: request.from,
                max_bytes: READ_MAX_BYTES,
            };
            self.peers.tell(request.lane, &read);
        }

        if standby.pass_time(now.mono_ns) == Due::Lookup {
            self.requests.push_back(Request::FindActiveSequencer);
        }
        if standby.has_suspicion() {
            self.inquire(now);
        }
    }

    /// Asks the members whether they have lost the active sequencer, too. Takes over if they have.
    fn inquire(&mut self, now: Now) {
        let is_connected =
            |lane: Option<LaneId>| lane.and_then(|lane| self.peers.find(lane)).is_some();
        let members: Vec<_> =
            self.storage_lanes.all().map(|(node, lane)| (node, is_connected(lane))).collect();

        let Stage::Standby(standby) = &mut self.stage else { return };
        if let Some(why) = standby.reason_to_take_over(now.mono_ns, &members) {
            self.take_over(now, why);
        } else if standby.take_question(now.mono_ns) {
            for lane in self.storage_lanes.unsealed_lanes() {
                self.ask_for_contact(lane);
            }
        }
    }

    /// Asks a storage node how long it has not heard the active sequencer.
    pub(super) fn ask_for_contact(&mut self, lane: LaneId) {
        self.peers.tell(lane, &Message::AskContact);
    }

    pub(super) fn note_view(&mut self, now: Now, view: ClusterView) {
        let Stage::Standby(standby) = &mut self.stage else { return };
        let members = view.members.clone();
        let lane_to_close = standby.note_view(now.mono_ns, view);
        for lane in lane_to_close.into_iter().chain(self.storage_lanes.set_nodes(&members)) {
            self.close_lane(lane);
        }
    }

    /// Dials the active sequencer, if that is due. Returns whether it has dialled. If so, the next turn must
    /// come at once: the connection may have been refused already, and only the next turn notices that.
    pub(super) fn dial_active<T: Transport>(
        &mut self,
        now: Now,
        endpoint: &mut Endpoint<T>,
    ) -> bool {
        let Stage::Standby(standby) = &mut self.stage else { return false };
        let Some(address) = standby.address_to_dial() else { return false };
        match endpoint.dial(address) {
            Ok(lane) => standby.note_dialled(now.mono_ns, lane),
            Err(error) => {
                tracing::warn!(%error, "the active sequencer cannot be dialled");
                standby.note_gone(now.mono_ns, "it cannot be dialled");
            }
        }

        true
    }

    /// Notes that a lane is down. This matters if it is the one to the active sequencer.
    pub(super) fn active_lane_down(&mut self, now: Now, lane: LaneId) {
        let Stage::Standby(standby) = &mut self.stage else { return };
        if standby.lane() == Some(lane) {
            standby.note_lane_down(now.mono_ns);
        }
    }

    /// Asks the host for the next epoch. `why` says what is wrong with the active sequencer.
    pub(super) fn take_over(&mut self, now: Now, why: &'static str) {
        let Stage::Standby(standby) = &mut self.stage else { return };
        let (after, lane) = (standby.epoch(), standby.lane());
        tracing::info!(after = after.0, why, "taking over");
        if standby.is_active_silent() {
            self.backoff.note_takeover(now.mono_ns);
        }
        standby.note_takeover();
        self.requests.push_back(Request::TakeEpoch { after });

        if let Some(lane) = lane {
            self.close_lane(lane);
        }
    }

    /// Handles a message of the watched sequencer, or of a standby.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a sequencer sends no other messages")]
    pub(super) fn sequencer_message(
        &mut self,
        now: Now,
        lane: LaneId,
        message: &Message<'_>,
    ) -> Result<(), Violation> {
        let refused = Violation::NotAllowed { role: WireRole::Sequencer };
        if let Message::Health(Health::ProbeAnswer(answer)) = message {
            self.note_probe_answer(lane, answer);
            return Ok(());
        }
        let Stage::Standby(standby) = &mut self.stage else { return Err(refused) };
        if !standby.is_watching(lane) {
            return Err(refused);
        }

        match message {
            Message::Heartbeat { epoch, committed } => {
                standby.note_heartbeat(*epoch);
                self.backoff.note_heartbeat(now.mono_ns);
                standby.note_committed(*epoch, *committed)?;
            }
            Message::Health(Health::Probe(probe)) => self.answer_probe(now, lane, *probe),
            Message::Stream { epoch, first, records } => {
                if !standby.continues_stream(*epoch, *first) {
                    return Err(Violation::OtherStream);
                }
                standby.learn(records)?;
            }
            Message::Welcome { epoch, start, history, window_start, tail, members, .. } => {
                let (epoch, start, window_start, tail) = (*epoch, *start, *window_start, *tail);
                let log = FollowedLog { epoch, start, window_start, tail };
                let follow_from = standby.note_welcome(now.mono_ns, log, history);
                for lane in self.storage_lanes.set_nodes(members) {
                    self.close_lane(lane);
                }
                self.follow_stream(follow_from);
            }
            _ => return Err(refused),
        }

        Ok(())
    }

    /// Handles records of the log that a storage node has sent to this standby.
    pub(super) fn learn_from_storage(
        &mut self,
        now: Now,
        message: &Message<'_>,
    ) -> Result<(), Violation> {
        let Stage::Standby(standby) = &mut self.stage else { return Ok(()) };
        let Message::LogChunk { token, epoch, first, records, .. } = message else {
            return Err(Violation::NotAllowed { role: WireRole::Storage });
        };

        let answer = ReadAnswer { token: *token, epoch: *epoch, first: *first, records };
        match standby.note_read(now.mono_ns, answer) {
            Ok(follow_from) => {
                if let Some(from) = follow_from {
                    tracing::info!(from = from.0, "the log is learned, its stream is followed");
                }
                self.follow_stream(follow_from);
                Ok(())
            }
            Err(error) => {
                // The standby begins again with a new lane.
                if let Some(lane) = standby.lane() {
                    self.close_lane(lane);
                }
                Err(error.into())
            }
        }
    }

    /// Asks the active sequencer for its stream, beginning at `from`. Does nothing if `from` is `None`.
    fn follow_stream(&mut self, from: Option<SeqNum>) {
        if let (Some(from), Stage::Standby(standby)) = (from, &self.stage)
            && let Some(lane) = standby.lane()
        {
            self.peers.tell(lane, &Message::Follow { from });
        }
    }
}
