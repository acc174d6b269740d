//! A simulated sequencer: the real role, and a simulated helper that asks the metadata store for it.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering;

use halfmoon_meta::{
    ClusterError, ClusterInfo, MemberSet, NodeEntry, Publisher, Witness, cluster, marks, nodes,
};
use halfmoon_sequencer::{
    ActiveSequencer, ClusterView, NewEpoch, Now, Options, Request, Role, RoleError,
};
use halfmoon_wire::{Epoch, Incarnation, NodeId, Role as WireRole, SeqNum, Versions};

use super::{CLUSTER, Env, Identity, Machine, TurnResult, listen_at};
use crate::disk::Crash;
use crate::meta::SimMeta;
use crate::net::{Host, SimTransport};
use crate::plan::Plan;
use crate::random::{Concern, Random};
use crate::time::{Clock, MICRO, MILLI, WallClock};

/// The longest time between two turns, in ns. It is the same as in a real sequencer.
const SLEEP_MAX_NS: u64 = 20 * MILLI;

/// Duration of a call of the metadata store, in ns.
const CALL_NS: RangeInclusive<u64> = 100 * MICRO..=3 * MILLI;

/// Bytes of the sequencer's window. The value is small, so that followers can fall behind the window. The
/// sequencer raises it to the smallest size that a window can have.
const WINDOW_BYTES: usize = halfmoon_wire::limits::narrow::RECORD_MAX_BYTES + (64 << 10);

const OPENED_ONCE: &str = "no two sequencers open the same epoch";
const ONE_TWIN_ENDS: &str = "a sequencer ends as a twin only if the other one runs";

/// The machine of a sequencer.
pub(crate) struct SequencerHost {
    env: Env,
    machine: usize,
    node: NodeId,
    host: Host,
    clock: Clock,
    plan: Plan,
    random: Random,
    wall_clock: WallClock,
    /// Until this time, the metadata store cannot be reached from here.
    cut_off_until: u64,
    process: Option<Process>,
    /// A second process with the same number.
    twin: Option<Process>,
    /// The number of epochs that this sequencer has begun.
    epochs: u64,
}

/// A sequencer that is up.
struct Process {
    role: Role<SimTransport>,
    helper: MetaHelper,
    /// Calls of the metadata store that are under way, in order.
    calls: VecDeque<Call>,
    /// When the helper next polls the metadata store.
    next_poll_at: u64,
    /// When it next reads the disk marks. A run is too short to do that with the polls.
    next_marks_at: u64,
}

/// A call of the metadata store.
struct Call {
    ends_at: u64,
    request: Request,
}

/// Carries out requests to the metadata store. In a real sequencer, a thread of its own does that.
struct MetaHelper {
    meta: SimMeta,
    node: NodeId,
    address: SocketAddr,
    /// The epoch in the entry of this node, once it has read one.
    published: Option<Epoch>,
    publisher: Publisher,
    witness: Witness,
    /// Whether a twin has answered.
    has_twin: bool,
    /// The last epoch that this node has taken. `None` once it is known to be over.
    taken: Option<TakenEpoch>,
    /// Requests that have failed, and are tried again.
    unfinished: Vec<Request>,
}

/// An epoch that this node has taken.
#[derive(Clone, Copy)]
struct TakenEpoch {
    epoch: Epoch,
    /// The version of the set of members that is in effect in the epoch.
    members_version: u64,
}

/// News in the metadata store for the active sequencer.
enum StoreNews {
    /// Another sequencer has taken this higher epoch.
    Successor(Epoch),
    /// There are new members, and this sequencer has taken an epoch for them.
    Members(NewEpoch),
    /// Nodes use this lane version from now on.
    Version(u16),
}

impl SequencerHost {
    pub(crate) fn new(env: Env, identity: Identity, plan: Plan) -> Self {
        let Identity { machine, node, host, clock, wall_clock } = identity;
        let random = Random::new(env.seed, Concern::Clock, machine as u64);
        Self {
            env,
            machine,
            node,
            host,
            clock,
            plan,
            random,
            wall_clock,
            cut_off_until: 0,
            process: None,
            twin: None,
            epochs: 0,
        }
    }

    pub(crate) const fn node(&self) -> NodeId {
        self.node
    }

    /// Describes the sequencer's state to a person.
    pub(crate) fn describe(&self) -> String {
        match &self.process {
            Some(process) => format!("{:?}", process.role.status()),
            None => "down".to_owned(),
        }
    }

    /// Whether this sequencer says that it does not open its epoch until a clock is set.
    pub(crate) fn waits_for_clocks(&self) -> bool {
        let mut problems = self.process.iter().flat_map(|process| process.role.problems());
        problems.any(|problem| problem.contains("Set the wrong clock"))
    }

    /// Whether this sequencer believes that it is the active one.
    pub(crate) fn is_active(&self) -> bool {
        self.process.as_ref().is_some_and(|process| process.role.status().is_open)
    }

    /// Starts a second process beside the first.
    pub(crate) fn start_twin(&mut self) {
        if self.process.is_some() && self.twin.is_none() {
            self.twin = self.begin();
        }
    }

    pub(crate) const fn has_twin(&self) -> bool {
        self.twin.is_some()
    }

    /// The number of epochs that this sequencer has begun.
    pub(crate) fn epochs(&self) -> u64 {
        self.epochs
    }

    /// Cuts the machine off from the metadata store until this time.
    pub(crate) fn cut_off_from_meta(&mut self, until: u64) {
        self.cut_off_until = until;
    }

    /// Makes this sequencer take an epoch if it is a standby, even if it suspects no other sequencer. Returns
    /// whether it has taken one.
    pub(crate) fn take_over(&mut self) -> bool {
        let clocks = self.clocks();
        let Some(process) = &mut self.process else { return false };
        if process.role.status().standby.is_none() {
            return false;
        }

        let Ok(info) = cluster::next_epoch(&self.env.meta, self.node) else { return false };
        process.helper.unfinished.clear();
        process.helper.taken = Some(TakenEpoch::of(&info));
        process.read_marks(clocks);
        process.role.begin_epoch(new_epoch(&info));
        self.epochs += 1;
        true
    }

    /// What the machine's clocks show.
    fn clocks(&self) -> Now {
        let now = self.env.now();
        Now { mono_ns: self.clock.local_time(now), wall_ns: self.wall_clock.time_ns(now) }
    }

    /// Starts a process. Returns `None` if the metadata store has failed.
    fn begin(&self) -> Option<Process> {
        let env = &self.env;
        cluster::read(&env.meta).ok()?;
        let is_other_sequencer =
            |entry: &NodeEntry| entry.role() == WireRole::Sequencer && entry.node() != self.node;
        let options = Options {
            cluster: CLUSTER,
            node: self.node,
            waits_for_first_heartbeat: nodes::list(&env.meta).ok()?.iter().any(is_other_sequencer),
            lease_ms: self.plan.lease_ms,
            window_bytes: WINDOW_BYTES,
            fan_out: self.plan.fan_out,
            places_max: halfmoon_sequencer::PLACES_MAX_DEFAULT,
            collect: true,
            safe_point_period_ns: self.plan.collect.safe_point_ns,
            suspect_ms: self.plan.suspect_ms,
            versions: Versions::OURS,
            settings: Vec::new(),
        };

        let mut role = Role::new(env.transport(self.machine, self.host), options);
        let address = role.listen(&listen_at(self.host)).ok()?.parse().ok()?;
        let mut helper = MetaHelper {
            meta: env.meta.clone(),
            node: self.node,
            address,
            published: None,
            publisher: Publisher::default(),
            witness: Witness::new(CLUSTER),
            has_twin: false,
            taken: None,
            unfinished: Vec::new(),
        };

        helper.keep_published();
        let next_poll_at = env.now() + self.plan.meta_poll_ns;
        Some(Process { role, helper, calls: VecDeque::new(), next_poll_at, next_marks_at: 0 })
    }

    /// Runs one turn of `self.process`. Returns the time of the next one. `None`: the process has ended.
    fn turn_of_process(&mut self) -> Option<u64> {
        self.use_meta();
        let (now, clocks) = (self.env.now(), self.clocks());
        if self.process.take_if(|process| process.helper.has_twin).is_some() && self.twin.is_none()
        {
            self.env.judge.report(now, ONE_TWIN_ENDS, format!("sequencer {}", self.node));
        }
        let process = self.process.as_mut()?;
        let turn = match process.role.turn(clocks) {
            Ok(turn) => turn,
            Err(RoleError::Deposed { .. }) => {
                process.role.stand_by();
                return Some(now);
            }
            Err(RoleError::Recovery(_)) => {
                self.process = None;
                return None;
            }
        };

        let metrics = process.role.metrics();
        let [epoch, tail] = [&metrics.epoch, &metrics.tail].map(|it| it.load(Ordering::Relaxed));
        self.env.shared.note_ordered(Epoch(epoch), SeqNum(tail));

        // Calls are carried out one after another, so none ends before the one that was made before it.
        while let Some(request) = process.role.next_request() {
            if request == Request::Publish {
                let (epoch, address) = (process.role.status().epoch, process.helper.address);
                if self.env.shared.note_opened(epoch, address) != address {
                    self.env.judge.report(now, OPENED_ONCE, format!("epoch {epoch}"));
                }
            }
            let last_ends_at = process.calls.back().map_or(0, |call| call.ends_at);
            let took_ns = self.random.within(CALL_NS) + 2 * self.plan.net.between_zones_ns;
            let ends_at = (now + took_ns).max(last_ends_at);
            process.calls.push_back(Call { ends_at, request });
        }

        if turn.more {
            return Some(now);
        }

        let latest = now + SLEEP_MAX_NS;
        let deadline = turn.deadline_ns.map_or(latest, |at| self.clock.true_time(at));
        let next_call_ends_at = process.calls.front().map_or(latest, |call| call.ends_at);
        Some(deadline.clamp(now + 1, latest).min(next_call_ends_at))
    }

    /// Completes the calls of the metadata store that are due. Now and then, polls the store for changes.
    fn use_meta(&mut self) {
        let (now, clocks) = (self.env.now(), self.clocks());
        let is_cut_off = now < self.cut_off_until;
        let Some(process) = &mut self.process else { return };
        while process.calls.front().is_some_and(|call| call.ends_at <= now) {
            let Some(Call { request, .. }) = process.calls.pop_front() else { break };
            let begins_epoch = if is_cut_off {
                process.answer_without_meta(clocks, request);
                false
            } else {
                process.answer(clocks, request)
            };
            self.epochs += u64::from(begins_epoch);
        }

        if now >= process.next_marks_at && !is_cut_off {
            process.next_marks_at = now + self.plan.marks().every_ns;
            if self.plan.marks().are_witnessed {
                process.helper.witness.look(&process.helper.meta).ok();
            }
            process.read_marks(clocks);
        }
        if now < process.next_poll_at || is_cut_off {
            return;
        }

        process.next_poll_at = now + self.plan.meta_poll_ns;
        process.helper.retry();
        process.helper.keep_published();
        match process.helper.read_news(now >= self.plan.upgrade.at_ns) {
            Some(StoreNews::Successor(epoch)) => {
                process.role.note_taken_epoch(epoch);
            }
            Some(StoreNews::Version(version)) => process.role.use_version(version),
            Some(StoreNews::Members(taken)) => {
                process.read_marks(clocks);
                process.role.begin_epoch(taken);
                self.epochs += 1;
            }
            None => {}
        }
    }
}

impl Process {
    /// Answers a request of the role. Returns whether the answer begins an epoch.
    fn answer(&mut self, clocks: Now, request: Request) -> bool {
        let Self { role, helper, .. } = self;
        match request {
            Request::FindStorageNode(node) => {
                let found = nodes::find(&helper.meta, WireRole::Storage, node).ok().flatten();
                let address = found.map(|entry| entry.address.to_string());
                role.note_storage_address(clocks, node, address.as_deref());
            }
            Request::FindActiveSequencer => self.answer_with_view(clocks),
            Request::TakeEpoch { after } => {
                helper.unfinished.clear();
                helper.keep_published();
                match cluster::take_epoch(&helper.meta, helper.node, after) {
                    Ok(info) => {
                        helper.taken = Some(TakenEpoch::of(&info));
                        self.read_marks(clocks);
                        self.role.begin_epoch(new_epoch(&info));
                        return true;
                    }
                    Err(ClusterError::EpochTaken { .. }) => self.answer_with_view(clocks),
                    Err(_) => role.note_store_failure(clocks),
                }
            }
            Request::Publish | Request::MarkMembersCommitted(_) => {
                helper.unfinished.push(request);
                helper.retry();
            }
            Request::ReportOldDisk(node, incarnation) => {
                marks::report_old(&helper.meta, CLUSTER, node, incarnation).ok();
            }
            Request::EndCluster => unreachable!("a simulated cluster has no successor"),
        }

        false
    }

    fn read_marks(&mut self, clocks: Now) {
        if let Ok(marks) = marks::list(&self.helper.meta, CLUSTER) {
            self.role.note_marks(clocks, marks);
        }
    }

    /// Tells the role what the metadata store says of the cluster.
    fn answer_with_view(&mut self, clocks: Now) {
        match self.helper.view() {
            Some(view) => self.role.note_view(clocks, view),
            None => self.role.note_store_failure(clocks),
        }
    }

    /// Answers a request of the role while the metadata store cannot be reached.
    fn answer_without_meta(&mut self, clocks: Now, request: Request) {
        match request {
            Request::FindStorageNode(node) => self.role.note_storage_address(clocks, node, None),
            Request::FindActiveSequencer | Request::TakeEpoch { .. } => {
                self.role.note_store_failure(clocks)
            }
            Request::Publish | Request::MarkMembersCommitted(_) => {
                self.helper.unfinished.push(request)
            }
            Request::ReportOldDisk(..) | Request::EndCluster => {}
        }
    }
}

impl TakenEpoch {
    fn of(info: &ClusterInfo) -> Self {
        Self { epoch: info.epoch(), members_version: info.members.version }
    }
}

impl MetaHelper {
    /// Publishes the address of this node, unless the store has it.
    fn keep_published(&mut self) {
        if let Ok(info) = cluster::read(&self.meta) {
            self.publish(self.published.unwrap_or(info.epoch())).ok();
        }
    }

    fn publish(&mut self, epoch: Epoch) -> Result<(), ClusterError> {
        self.published = Some(epoch);
        let entry =
            NodeEntry::new(WireRole::Sequencer, self.node, Incarnation(epoch.0), self.address);
        let published = self.publisher.publish(&self.meta, &entry, Versions::OURS);
        self.has_twin |= matches!(published, Err(ClusterError::Twin { .. }));
        published
    }

    /// Repeats the requests that are unfinished.
    fn retry(&mut self) {
        for request in std::mem::take(&mut self.unfinished) {
            if !self.carry_out(request) {
                self.unfinished.push(request);
            }
        }
    }

    /// Carries out a request. Returns whether the request is finished.
    fn carry_out(&mut self, request: Request) -> bool {
        use ClusterError::{MembersSuperseded, Twin};
        let Some(TakenEpoch { epoch, members_version }) = self.taken else { return true };
        let result = match request {
            Request::Publish => self.publish(epoch),
            Request::MarkMembersCommitted(committed) if committed != epoch => Ok(()),
            Request::MarkMembersCommitted(_) => {
                cluster::mark_committed(&self.meta, members_version, epoch).map(drop)
            }
            Request::FindStorageNode(_)
            | Request::FindActiveSequencer
            | Request::TakeEpoch { .. }
            | Request::ReportOldDisk(..)
            | Request::EndCluster => Ok(()),
        };
        // If this node has to end, or its members were superseded, the request has no point any more.
        matches!(result, Ok(()) | Err(Twin { .. } | MembersSuperseded { .. }))
    }

    /// Looks for a successor and for proposed members. Proposed members come into effect with a new epoch,
    /// which the active sequencer takes.
    fn read_news(&mut self, are_all_upgraded: bool) -> Option<StoreNews> {
        let TakenEpoch { epoch, members_version } = self.taken?;
        let info = cluster::read(&self.meta).ok()?;
        if info.epoch() > epoch {
            self.taken = None;
            return Some(StoreNews::Successor(info.epoch()));
        }

        if info.members.version > members_version {
            let info = cluster::take_epoch(&self.meta, self.node, epoch).ok()?;
            self.taken = Some(TakenEpoch::of(&info));
            return Some(StoreNews::Members(new_epoch(&info)));
        }

        let newest = Versions::OURS.newest();
        if info.lane_version >= newest || !are_all_upgraded {
            return None;
        }
        cluster::raise_version(&self.meta, epoch, newest).ok().map(StoreNews::Version)
    }

    /// What the metadata store says of the cluster. `None`: the store has failed.
    fn view(&self) -> Option<ClusterView> {
        let info = cluster::read(&self.meta).ok()?;
        let active = match &info.holder {
            None => None,
            Some(holder) => {
                let found = nodes::find(&self.meta, WireRole::Sequencer, holder.node()).ok()?;
                let address = found.map(|entry| entry.address.to_string());
                Some(ActiveSequencer { node: holder.node(), address })
            }
        };
        Some(ClusterView { epoch: info.epoch(), active, members: info.members.nodes() })
    }
}

fn new_epoch(info: &ClusterInfo) -> NewEpoch {
    let member_sets = info.recovery_sets().map(MemberSet::nodes).collect();
    NewEpoch { epoch: info.epoch(), member_sets, version: info.lane_version }
}

impl Machine for SequencerHost {
    fn host(&self) -> Host {
        self.host
    }

    fn is_up(&self) -> bool {
        self.process.is_some()
    }

    fn start(&mut self) -> bool {
        self.process = self.begin();
        self.process.is_some()
    }

    fn turn(&mut self) -> TurnResult {
        let mut next_at = self.turn_of_process();
        if self.twin.is_some() {
            std::mem::swap(&mut self.process, &mut self.twin);
            next_at = next_at.into_iter().chain(self.turn_of_process()).min();
            if self.twin.is_some() {
                std::mem::swap(&mut self.process, &mut self.twin);
            }
        }
        next_at.map_or(TurnResult::Died, TurnResult::SleepUntil)
    }

    fn crash(&mut self, _: Crash) {
        (self.process, self.twin) = (None, None);
    }
}
