//! Explores the rules of takeovers in small clusters: with every graph of links, and with every standby as
//! the winner of a race for the next epoch.
//!
//! Time passes in *ticks*. In a tick, the active sequencer sends one heartbeat and one probe, and each
//! standby that misses it asks once. The first sequencer is active at the start. A sequencer without any link
//! stands for one that is dead.

use halfmoon_wire::broken::assert_found;

use super::*;

const TICK_NS: u64 = 100_000_000;
const TIMEOUT_NS: u64 = MESSAGES_PER_TIMEOUT as u64 * TICK_NS;

/// Within this many ticks, a sequencer without a quorum gives way, and the others miss it.
const SETTLE_TICKS: u32 = UNANSWERED_MAX + MESSAGES_PER_TIMEOUT + 2;

/// The number of nodes of each role.
#[derive(Clone, Copy, Debug)]
struct Size {
    sequencers: usize,
    members: usize,
}

/// The links that work, with a bit for each pair of nodes.
#[derive(Clone, Copy, Debug)]
struct Links {
    size: Size,
    to_members: u32,
    from_members: u32,
    between_sequencers: u32,
}

#[derive(Clone)]
struct Cluster {
    now_ns: u64,
    epoch: Epoch,
    active: usize,
    probes: Probes,
    standbys: Vec<Standby>,
    members: Vec<Contact>,
    takeovers: u32,
}

#[derive(Clone, Default)]
struct Standby {
    silence_ns: u64,
    inquiry: Inquiry,
}

fn has_bit(bits: u32, index: usize) -> bool {
    bits >> index & 1 == 1
}

fn node(member: usize) -> NodeId {
    NodeId(u32::try_from(member).unwrap())
}

impl Size {
    /// All graphs in which a link to a member works in both directions or in none.
    fn graphs(self) -> impl Iterator<Item = Links> {
        let pairs = self.sequencers * (self.sequencers - 1) / 2;
        (0..1 << (self.sequencers * self.members)).flat_map(move |bits| {
            (0..1 << pairs).map(move |between_sequencers| Links {
                size: self,
                to_members: bits,
                from_members: bits,
                between_sequencers,
            })
        })
    }

    /// All graphs, also those with links to members that work in one direction only.
    fn directed_graphs(self) -> impl Iterator<Item = Links> {
        self.graphs().flat_map(move |links| {
            let all = 0..1 << (self.sequencers * self.members);
            all.map(move |from_members| Links { from_members, ..links })
        })
    }
}

impl Links {
    fn reaches(self, sequencer: usize, member: usize) -> bool {
        has_bit(self.to_members, sequencer * self.size.members + member)
    }

    fn is_answered(self, sequencer: usize, member: usize) -> bool {
        self.reaches(sequencer, member)
            && has_bit(self.from_members, sequencer * self.size.members + member)
    }

    fn has_quorum(self, sequencer: usize) -> bool {
        let answering =
            (0..self.size.members).filter(|member| self.is_answered(sequencer, *member));
        answering.count() > self.size.members / 2
    }

    fn some_has_quorum(self) -> bool {
        (0..self.size.sequencers).any(|sequencer| self.has_quorum(sequencer))
    }

    fn connects(self, one: usize, other: usize) -> bool {
        let (low, high) = (one.min(other), one.max(other));
        has_bit(self.between_sequencers, high * (high - 1) / 2 + low)
    }
}

impl Cluster {
    fn new(size: Size) -> Self {
        let epoch = Epoch(1);
        Self {
            now_ns: 0,
            epoch,
            active: 0,
            probes: Probes::new(&[(0..size.members).map(node).collect()]),
            standbys: vec![Standby::default(); size.sequencers],
            members: vec![Contact { epoch, silence_ns: 0 }; size.members],
            takeovers: 0,
        }
    }

    /// Lets a tick pass. Returns the standbys that want to take over.
    fn tick(&mut self, links: Links) -> Vec<usize> {
        self.now_ns += TICK_NS;
        self.probes.note_probe();
        let sends_heartbeats = !self.probes.must_give_way();

        for (member, contact) in self.members.iter_mut().enumerate() {
            contact.silence_ns += TICK_NS;
            let is_news = contact.epoch < self.epoch || sends_heartbeats;
            if links.reaches(self.active, member) && is_news {
                *contact = Contact { epoch: self.epoch, silence_ns: 0 };
            }
            if links.is_answered(self.active, member) {
                self.probes.note_answer(node(member));
            }
        }

        let active = self.active;
        let standbys = (0..self.standbys.len()).filter(|standby| *standby != active);
        standbys
            .filter(|standby| {
                let is_heard = sends_heartbeats && links.connects(active, *standby);
                self.watch(*standby, is_heard, links)
            })
            .collect()
    }

    /// Lets a tick pass for a standby. Returns whether it wants to take over.
    fn watch(&mut self, index: usize, is_active_heard: bool, links: Links) -> bool {
        let standby = &mut self.standbys[index];
        standby.silence_ns += TICK_NS;
        if is_active_heard {
            *standby = Standby::default();
        }
        if standby.silence_ns < TIMEOUT_NS {
            return false;
        }

        let suspect = Suspect { epoch: self.epoch, timeout_ns: TIMEOUT_NS };
        assert!(standby.inquiry.take_question(self.now_ns, suspect));
        for (member, contact) in self.members.iter().enumerate() {
            if links.is_answered(index, member) {
                standby.inquiry.note_answer(self.now_ns, node(member), *contact);
            }
        }

        // A lane stays up for a long time after its link has broken.
        let members = (0..self.members.len()).map(|member| (node(member), true));
        standby.inquiry.finding(self.now_ns, suspect, members) == Finding::Lost
    }

    fn take_over(&mut self, winner: usize) {
        self.epoch = Epoch(self.epoch.0 + 1);
        self.active = winner;
        self.probes = Probes::new(&[(0..self.members.len()).map(node).collect()]);
        self.standbys.fill(Standby::default());
        self.takeovers += 1;
    }

    /// Lets ticks pass, and calls `check` with each state in which they can end.
    fn explore(mut self, links: Links, ticks: u32, check: &mut impl FnMut(Self)) {
        for left in (0..ticks).rev() {
            let winners = self.tick(links);
            for winner in &winners {
                let mut next = self.clone();
                next.take_over(*winner);
                next.explore(links, left, check);
            }
            if !winners.is_empty() {
                return;
            }
        }
        check(self);
    }
}

#[test]
fn in_every_graph_there_is_one_takeover_if_it_helps_and_otherwise_none() {
    let size = |sequencers, members| Size { sequencers, members };
    let directed = [size(3, 1), size(2, 3)].into_iter().flat_map(Size::directed_graphs);
    let undirected = [size(3, 3), size(2, 5)].into_iter().flat_map(Size::graphs);

    for links in directed.chain(undirected) {
        let helps = !links.has_quorum(0) && links.some_has_quorum();
        Cluster::new(links.size).explore(links, 2 * SETTLE_TICKS, &mut |end| {
            assert_eq!(end.takeovers, u32::from(helps), "{links:?}");
            assert_eq!(links.has_quorum(end.active), links.some_has_quorum(), "{links:?}");
        });
    }
}

/// What the nodes remember of the first graph may cause one takeover that does not help.
#[test]
fn after_every_change_of_the_graph_at_most_two_takeovers_lead_to_a_sequencer_that_works() {
    for size in [Size { sequencers: 3, members: 1 }, Size { sequencers: 2, members: 3 }] {
        for before in size.graphs() {
            Cluster::new(size).explore(before, SETTLE_TICKS, &mut |changed| {
                for after in size.graphs() {
                    let changed = Cluster { takeovers: 0, ..changed.clone() };
                    changed.explore(after, 2 * SETTLE_TICKS, &mut |end| {
                        assert!(end.takeovers <= 2, "{before:?}, then {after:?}");
                        let works = after.has_quorum(end.active);
                        assert_eq!(works, after.some_has_quorum(), "{before:?}, then {after:?}");
                    });
                }
            });
        }
    }
}

#[test]
fn what_a_member_has_said_long_ago_does_not_count() {
    let suspect = Suspect { epoch: Epoch(1), timeout_ns: TIMEOUT_NS };
    let lost = Contact { epoch: Epoch(1), silence_ns: TIMEOUT_NS };
    let members = || (0..3).map(|member| (node(member), true));

    let mut inquiry = Inquiry::new();
    inquiry.note_answer(0, node(0), lost);
    inquiry.note_answer(TIMEOUT_NS, node(1), lost);
    assert_eq!(inquiry.finding(TIMEOUT_NS, suspect, members()), Finding::Lost);
    assert_eq!(inquiry.finding(TIMEOUT_NS + 1, suspect, members()), Finding::NoQuorum);
}

#[test]
fn a_sequencer_that_recovers_needs_a_quorum_of_every_member_set() {
    let mut probes = Probes::new(&[[0, 1, 2].map(node).into(), [1, 2, 3].map(node).into()]);
    for _ in 0..=UNANSWERED_MAX {
        assert!(!probes.must_give_way());
        probes.note_probe();
        probes.note_answer(node(2));
        probes.note_answer(node(3));
    }
    assert!(probes.must_give_way());
    assert_eq!(probes.lost(), [node(0), node(1)]);

    probes.note_answer(node(0));
    assert!(!probes.must_give_way());
}

#[test]
fn each_planted_bug_is_found() {
    let every_graph = in_every_graph_there_is_one_takeover_if_it_helps_and_otherwise_none;
    assert_found(&[
        ("TakeoverUnasked", every_graph),
        ("OneMemberDeposes", every_graph),
        ("NeverGivesWay", every_graph),
        ("OldAnswerCounts", what_a_member_has_said_long_ago_does_not_count),
    ]);
}
