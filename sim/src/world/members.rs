//! Replaces members one after another, each by a spare: a machine that was empty until then. A new member
//! copies the state of the others. Around each replacement, faults are injected that leave some writes on
//! only a few members. If the new member fails to copy such a write, the checks notice.
//!
//! In some runs, members are also added until there are five, and removed until there are three.

use std::ops::{Range, RangeInclusive};

use halfmoon_meta::{ClusterInfo, cluster};
use halfmoon_wire::NodeId;

use super::{Event, FaultStep, Traced, World};
use crate::disk::{Crash, DiskProfile};
use crate::host::Machine;
use crate::host::storage::StorageHost;
use crate::plan::{Plan, SIZES};
use crate::random::{Concern, Random, RareDelay};
use crate::time::MILLI;

/// The time between two checks whether the last new member has copied all of the state, in ns.
const CHECK_AFTER_NS: RangeInclusive<u64> = MILLI..=10 * MILLI;

/// The time between the choice of a member to be replaced and its replacement, in ns.
const REPLACE_AFTER_NS: RangeInclusive<u64> = MILLI..=40 * MILLI;

/// Chance in a million, at every check, that a member is replaced although it still copies the state.
const REPLACED_EARLY_CHANCE: u64 = 10_000;

/// Chance in a million, at every check, that a member is replaced while the members refill their state.
const REPLACED_DURING_REFILLS_CHANCE: u64 = 2_000;

/// Chance in a million that a change adds or removes a member, in a run that has such changes.
const RESIZED_CHANCE: u64 = 850_000;

/// Chance in a million that a replaced node is lost with its disk. Otherwise, it goes on.
const LOST_CHANCE: u64 = 600_000;

/// Chance in a million, at every check, that a member is lost while a new member copies the state. This
/// happens only while the replaced node still exists.
const LOST_MEANWHILE_CHANCE: u64 = 100_000;

/// Chance in a million that the new members come into effect with a takeover.
const WITH_TAKEOVER_CHANCE: u64 = 500_000;

/// Chance in a million that a member that stays hears no sequencer when the members change.
const CUT_FROM_SEQUENCERS_CHANCE: u64 = 300_000;

/// Chance in a million that a member that stays hears no engine for a while before the members change. What
/// is written then is only on the other member that stays, and on the one that is replaced.
const CUT_FROM_ENGINES_CHANCE: u64 = 500_000;

/// How long a member hears no engine, in ns.
const CUT_FROM_ENGINES_NS: RangeInclusive<u64> = 20 * MILLI..=100 * MILLI;

/// Chance in a million that the other member that stays has a lagging embedded database during that time.
const OTHER_LAGS_CHANCE: u64 = 500_000;

/// How an embedded database lags.
const LAG: RareDelay = RareDelay { chance: 900_000, longest_ns: 200 * MILLI };

/// Chance in a million, at every turn, that a node loses power while it records that it has all of the state.
const CRASH_DURING_COPY_COMPLETION_CHANCE: u64 = 200_000;

/// A change of the members.
#[derive(Clone, Copy)]
enum Change {
    /// A spare replaces the member in this place.
    Replace(usize),
    /// A spare becomes a further member.
    Add,
    /// The member in this place is removed.
    Remove(usize),
}

/// The members, and the spares that may replace one of them. Each member has a *place* in the list of
/// members, counted from 0. A new member gets the place of the one that it replaces.
pub(super) struct Members {
    /// The machine of the member in each place.
    machines: Vec<usize>,
    /// The machines of spares that were not used yet.
    spares: Vec<usize>,
    /// The number of changes that are still to be made.
    left: usize,
    /// The change that is made next.
    next: Option<Change>,
    /// Whether the last change of their number has made the members fewer.
    is_shrinking: bool,
    /// Whether every member has all of the state, as far as is known.
    all_have_state: bool,
    /// Chooses the members that are lost while another one copies the state.
    losses: Random,
}

impl Members {
    pub(super) fn new(seed: u64, plan: &Plan) -> Self {
        Self {
            machines: (0..plan.members).collect(),
            spares: Self::all_spares(plan).collect(),
            left: plan.replacements,
            next: None,
            is_shrinking: false,
            all_have_state: true,
            losses: Random::new(seed, Concern::Crash, 1),
        }
    }

    /// The machines of all storage nodes: those of the first members, and then those of all spares.
    pub(super) fn storage_machines(plan: &Plan) -> impl Iterator<Item = usize> + use<> {
        (0..plan.members).chain(Self::all_spares(plan))
    }

    fn all_spares(plan: &Plan) -> Range<usize> {
        // There is one spare more than the plan has replacements, because a lost member is replaced as well.
        let count = if plan.replacements > 0 { plan.replacements + 1 } else { 0 };
        // A twin needs a machine, too.
        let count = count + usize::from(plan.has_storage_twin());
        let first = plan.engine_machines().end;
        first..first + count
    }
}

impl World {
    /// The machine of the member in this place.
    pub(super) fn member(&self, place: usize) -> usize {
        self.members.machines[place]
    }

    /// Notes that the member in this place runs on another machine from now on.
    pub(super) fn move_member(&mut self, place: usize, machine: usize) {
        self.members.machines[place] = machine;
    }

    /// Takes a machine that was not used yet.
    pub(super) fn take_spare(&mut self) -> Option<usize> {
        self.members.spares.pop()
    }

    /// The number of members now.
    pub(super) const fn size(&self) -> usize {
        self.members.machines.len()
    }

    /// The index of a machine's storage node in the list of all storage nodes, if the machine has one.
    pub(super) fn storage_index(&self, machine: usize) -> Option<usize> {
        let first_spare = self.plan.engine_machines().end;
        if machine < self.plan.members {
            Some(machine)
        } else {
            machine.checked_sub(first_spare).map(|spare| self.plan.members + spare)
        }
    }

    pub(super) fn is_storage(&self, machine: usize) -> bool {
        self.storage_index(machine).is_some()
    }

    /// Whether a machine's process may start.
    pub(super) fn may_start(&self, machine: usize) -> bool {
        self.storage_index(machine).is_none_or(|index| self.storage[index].may_start())
    }

    /// Whether all replacements are done, and every member has all of the state.
    pub(super) fn are_replacements_done(&self) -> bool {
        self.members.left == 0 && self.members.all_have_state
    }

    pub(super) fn begin_replacing(&mut self) {
        if self.members.left > 0 && self.plan.lasting_faults.is_none() {
            let first = self.plan.settle_ns + self.chaos.below(self.plan.faults_ns / 2);
            self.schedule(first, Event::Replace);
        }
    }

    /// Makes the replacement of a run with lasting faults, if it has one. Returns the new member's machine.
    pub(super) fn replace_calmly(&mut self) -> Option<usize> {
        let (mut machines, new) = (self.members.machines.clone(), *self.members.spares.last()?);
        machines[self.chaos.index(self.members.machines.len())] = new;
        let nodes: Vec<_> = machines.iter().map(|at| self.node_of(*at)).collect();
        cluster::propose_members(&self.env.meta, &nodes).ok()?;
        self.install_members(machines);
        self.members.all_have_state = false;
        Some(new)
    }

    /// Whether the member on this machine has copied all of the state.
    pub(super) fn has_state(&self, machine: usize) -> bool {
        cluster::read(&self.env.meta).is_ok_and(|info| info.has_state(self.node_of(machine)))
    }

    /// Takes the next step towards the next replacement, and schedules the one after it.
    pub(super) fn replace(&mut self) {
        let pause_ns = match cluster::read(&self.env.meta) {
            Ok(info) => self.replacement_step(&info),
            // The metadata store has failed, so it is read again later.
            Err(_) => Some(CHECK_AFTER_NS),
        };

        if let Some(pause_ns) = pause_ns {
            let at = self.env.now() + self.chaos.within(pause_ns);
            self.schedule(at, Event::Replace);
        }
    }

    /// Takes the next step of a replacement. `info` is what the metadata store says of the cluster. Returns
    /// the range of the pause before the following step, or `None` if no replacement is left.
    fn replacement_step(&mut self, info: &ClusterInfo) -> Option<RangeInclusive<u64>> {
        self.complete_unknown_change(info);
        let lacks_state = |machine: &usize| !info.has_state(self.node_of(*machine));
        let copying = self.members.machines.iter().position(lacks_state);
        let is_refilling = !info.refilling().is_empty();
        self.members.all_have_state = copying.is_none() && !is_refilling;
        let chosen = self.members.next.take();

        if let Some(copying) = copying {
            // If another member is lost, the one that copies the state has to stay.
            if self.lost_place().is_none() {
                if self.chaos.chance(REPLACED_EARLY_CHANCE) {
                    self.change_members(Change::Replace(copying));
                } else {
                    self.maybe_lose_other_member(info, copying);
                }
            }
            return Some(CHECK_AFTER_NS);
        }

        if let Some(change) = chosen {
            self.change_members(change);
            return Some(CHECK_AFTER_NS);
        }

        if self.members.left == 0 {
            return is_refilling.then_some(CHECK_AFTER_NS);
        }
        let may_wait = is_refilling && self.lost_place().is_none();
        if may_wait && !self.chaos.chance(REPLACED_DURING_REFILLS_CHANCE) {
            return Some(CHECK_AFTER_NS);
        }

        let change = self.choose_change(is_refilling);
        self.members.next = Some(change);
        self.damage_values();
        match change {
            Change::Replace(place) => self.disturb_before_replacement(place),
            Change::Add => self.disturb_before_replacement(0),
            // Some writes are then on a bare quorum, which has the member that is removed.
            Change::Remove(place) => {
                (0..(self.size() - 1) / 2).for_each(|_| self.disturb_before_replacement(place));
            }
        }
        Some(REPLACE_AFTER_NS)
    }

    fn choose_change(&mut self, is_refilling: bool) -> Change {
        let (size, any) = (self.size(), self.chaos.index(self.size()));
        if let Some(lost) = self.lost_place() {
            return Change::Replace(lost);
        }
        if !self.plan.resizes || is_refilling || !self.chaos.chance(RESIZED_CHANCE) {
            return Change::Replace(any);
        }

        self.members.is_shrinking =
            size == *SIZES.end() || (self.members.is_shrinking && size > *SIZES.start());
        if self.members.is_shrinking { Change::Remove(any) } else { Change::Add }
    }

    /// May inject faults before the member in this place is replaced. Writes of that time then miss one of
    /// the members that stay.
    fn disturb_before_replacement(&mut self, place: usize) {
        if !self.has_faults() || !self.chaos.chance(CUT_FROM_ENGINES_CHANCE) {
            return;
        }

        // Of the members that stay, a random one becomes *deaf*: it hears no engine.
        let deaf_offset = self.chaos.index(self.size() - 1);
        let size = self.size();
        let staying = |offset: usize| (place + 1 + offset % (size - 1)) % size;
        let (deaf, other) = (staying(deaf_offset), staying(deaf_offset + 1));
        let deaf = self.machine(self.member(deaf)).host();
        let until = self.env.now() + self.chaos.within(CUT_FROM_ENGINES_NS);

        for index in 0..self.engines.len() {
            let engine = self.engines[index].host();
            for (from, to) in [(deaf, engine), (engine, deaf)] {
                self.env.net.cut(from, to);
                self.schedule(until, Event::FaultStep(FaultStep::Heal { from, to }));
            }
            // What engines have just sent to this member never arrives.
            self.env.net.break_between(deaf, engine, MILLI);
        }

        if self.chaos.chance(OTHER_LAGS_CHANCE)
            && let Some(index) = self.storage_index(self.member(other))
        {
            let profile = DiskProfile { lags: LAG, ..self.plan.disk.clone() };
            self.storage[index].drive().set_profile(profile);
            self.schedule(until, Event::FaultStep(FaultStep::HealDisk(index)));
        }
    }

    /// Proposes a change. If the metadata store takes it, the node that leaves may be lost.
    fn change_members(&mut self, change: Change) {
        let mut machines = self.members.machines.clone();
        let (place, old) = match (change, self.members.spares.last().copied()) {
            (Change::Replace(place), Some(new)) => {
                (place, Some(std::mem::replace(&mut machines[place], new)))
            }
            (Change::Add, Some(new)) => {
                machines.push(new);
                (machines.len() - 1, None)
            }
            (Change::Remove(place), _) => (place, Some(machines.remove(place))),
            (Change::Replace(_) | Change::Add, None) => return,
        };
        let nodes: Vec<_> = machines.iter().map(|at| self.node_of(*at)).collect();

        self.members.all_have_state = false;
        let Ok(set) = cluster::propose_members(&self.env.meta, &nodes) else { return };
        tracing::info!(members = ?set.nodes(), "the members change");
        self.add_to_trace(Traced::Replacement, place);
        self.install_members(machines);

        if self.chaos.chance(LOST_CHANCE)
            && let Some(index) = old.and_then(|old| self.storage_index(old))
        {
            self.storage[index].lose();
        }

        if self.has_faults() {
            let staying = (place + 1 + self.chaos.index(self.size() - 1)) % self.size();
            self.disturb_during_replacement(staying);
        }
    }

    /// The place of a member that is lost with its disk.
    fn lost_place(&self) -> Option<usize> {
        let is_lost = |machine: &usize| {
            self.storage_index(*machine).is_some_and(|index| self.storage[index].is_lost())
        };
        self.members.machines.iter().position(is_lost)
    }

    /// Sometimes destroys another member while the one in the place `copying` copies the state. Some writes
    /// were only on the lost member and on the node that was replaced. The new member then has to copy them
    /// from that node.
    fn maybe_lose_other_member(&mut self, info: &ClusterInfo, copying: usize) {
        let place = (copying + 1 + self.members.losses.index(self.size() - 1)) % self.size();
        let Some(index) = self.storage_index(self.member(place)) else { return };
        let node = self.storage[index].node();

        let others = self.storage.iter().filter(|other| !other.is_lost() && other.node() != node);
        let others: Vec<_> = others.map(StorageHost::node).collect();
        let replaced = info.replaced();
        let others_are_enough = info.may_recover_from(&others)
            && !replaced.is_empty()
            && replaced.iter().all(|node| others.contains(node));

        if others_are_enough
            && self.has_faults()
            && !self.members.spares.is_empty()
            && self.members.losses.chance(LOST_MEANWHILE_CHANCE)
        {
            tracing::info!(%node, "a member is lost while another copies");
            self.storage[index].lose();
            self.members.left = self.members.left.max(1);
        }
    }

    /// May inject faults while the members change. `staying` is the place of a member that stays.
    fn disturb_during_replacement(&mut self, staying: usize) {
        if self.chaos.chance(CUT_FROM_SEQUENCERS_CHANCE) {
            let machine = self.member(staying);
            let member = self.machine(machine).host();
            for sequencer in self.plan.sequencer_machines() {
                let sequencer = self.machine(sequencer).host();
                self.cut_for_a_while(member, sequencer);
                self.cut_for_a_while(sequencer, member);
            }
        }
        if self.chaos.chance(WITH_TAKEOVER_CHANCE) {
            self.take_over();
        }
    }

    /// Cuts the power of a member now and then while it records that it has all of the state. Returns whether
    /// that has happened.
    pub(super) fn crash_during_copy_completion(&mut self, machine: usize) -> bool {
        let Some(index) = self.storage_index(machine) else { return false };
        let dies = self.plan.replacements > 0
            && self.plan.lasting_faults.is_none()
            && self.has_faults()
            && self.storage[index].drive().is_completing_copy()
            && self.chaos.chance(CRASH_DURING_COPY_COMPLETION_CHANCE);
        if dies {
            self.storage[index].crash(Crash::Power);
        }
        dies
    }

    /// Completes a change whose outcome was unknown, if the metadata store has it after all.
    fn complete_unknown_change(&mut self, info: &ClusterInfo) {
        let nodes = info.members.nodes();
        let is_member = |machine: &usize| nodes.contains(&self.node_of(*machine));
        let mut new = self.members.spares.last().copied().filter(is_member);

        let before = self.members.machines.iter().copied();
        let mut machines: Vec<usize> =
            before.filter_map(|old| if is_member(&old) { Some(old) } else { new.take() }).collect();
        machines.extend(new);
        if machines != self.members.machines {
            self.install_members(machines);
        }
    }

    /// Notes that these machines have the members now, and starts the one that was a spare.
    fn install_members(&mut self, machines: Vec<usize>) {
        if machines.len() == self.size() {
            self.counts.replaced += 1;
        } else {
            self.counts.resized += 1;
        }
        self.members.left = self.members.left.saturating_sub(1);

        if let Some(spare) = self.members.spares.pop_if(|spare| machines.contains(spare)) {
            self.start_at(spare, self.env.now());
        }
        self.members.machines = machines;
    }

    /// The id of a machine's storage node.
    fn node_of(&self, machine: usize) -> NodeId {
        self.storage_index(machine).map_or(NodeId(0), |index| self.storage[index].node())
    }
}
