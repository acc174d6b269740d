//! Tests of the sequencer role over TCP on loopback. The tests play the storage nodes and engines, all on one
//! thread, and set the time.
#![allow(missing_docs, clippy::unwrap_used, clippy::wildcard_enum_match_arm, reason = "tests")]
#![allow(unreachable_pub, reason = "tests")]

mod cluster;
mod failover;
mod members;
mod peers;
mod trust;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use allocation_counter::measure;
use halfmoon_order::leases::SAFE_POINTS_AFTER;
use halfmoon_reactor::{Options as ReactorOptions, Reactor, SharedReactor};
use halfmoon_sequencer::{Now, ReadProgress, Request, Role, RoleError};
use halfmoon_tcp::Tcp;
use halfmoon_wire::limits::HISTORY_MAX;
use halfmoon_wire::{
    Condition, Epoch, Evict, Hello, Incarnation, LocalId, Message, NewRecord, NodeId, Open, Origin,
    RecordKind, RecordRef, Refusal, Role as WireRole, SeqNum, Tag, Versions,
};
use peers::*;

/// One sequencer with the nodes around it.
struct World {
    reactor: SharedReactor,
    storage: Vec<Storage>,
    role: Role<Tcp>,
    /// The address of the sequencer.
    address: String,
    engines: BTreeMap<NodeId, Client>,
    now: Now,
    /// All requests of the sequencer to the metadata store.
    requests: Vec<Request>,
    /// Why the last epoch has ended.
    ended: Option<RoleError>,
    /// The number of memory allocations during turns of the role.
    allocations: u64,
}

impl World {
    fn new() -> Self {
        Self::with_window(WINDOW_BYTES)
    }

    fn with_window(window_bytes: usize) -> Self {
        let reactor = Reactor::shared(ReactorOptions::default()).unwrap();
        let storage = STORAGE.map(|node| Storage::new(&reactor, node)).into();
        let (role, address) = start_active(&reactor, 1, window_bytes);
        Self {
            reactor,
            storage,
            role,
            address,
            engines: BTreeMap::new(),
            now: Now { mono_ns: 1, wall_ns: 1 },
            requests: vec![],
            ended: None,
            allocations: 0,
        }
    }

    /// Replaces the sequencer by another one, which begins this epoch with the same storage nodes.
    fn start_next_sequencer(&mut self, epoch: u64) {
        (self.role, self.address) = start_active(&self.reactor, epoch, WINDOW_BYTES);
        self.engines.clear();
    }

    fn connect_engine(&mut self, node: NodeId, incarnation: u64) {
        let hello = hello(WireRole::Engine, node, incarnation);
        self.engines.insert(node, Client::new(&self.reactor, &self.address, &hello));
        self.wait_until(|world| world.engine(node).welcomes() > 0);
    }

    fn engine(&mut self, node: NodeId) -> &mut Client {
        self.engines.get_mut(&node).unwrap()
    }

    /// Lets every node do one turn.
    fn turn(&mut self) {
        self.storage.iter_mut().for_each(Storage::turn);
        self.engines.values_mut().for_each(Client::turn);
        let allocated = measure(|| {
            if let Err(error) = self.role.turn(self.now) {
                self.ended = Some(error);
            }
        });
        self.allocations += allocated.count_total;

        while let Some(request) = self.role.next_request() {
            self.requests.push(request);
            if let Request::FindStorageNode(node) = request {
                let address = self.storage[node.0 as usize - 1].address.clone();
                self.role.note_storage_address(self.now, node, Some(&address));
            }
        }

        self.reactor.borrow_mut().wait(Duration::from_millis(1)).unwrap();
    }

    fn turns(&mut self, count: usize) {
        (0..count).for_each(|_| self.turn());
    }

    fn wait_until(&mut self, mut is_done: impl FnMut(&mut Self) -> bool) {
        let end = Instant::now() + Duration::from_secs(20);
        while !is_done(self) {
            assert!(Instant::now() < end, "the test timed out: {:?}", self.role.status());
            self.turn();
        }
    }

    /// Waits until the opening record is committed.
    fn wait_until_open(&mut self) {
        self.wait_until(|world| world.role.status().committed > SeqNum::ZERO);
    }

    /// Lets time pass in steps, while one engine keeps reporting that it has applied the log.
    fn pass_time(&mut self, ms: u64, reporting: NodeId) {
        for _ in 0..ms / 100 {
            self.now.mono_ns += 100 * MS;
            let applied = self.role.status().committed;
            let report = Message::Report { applied, least_horizon: applied, answered: LocalId(0) };
            self.engine(reporting).send(&report);
            self.turns(3);
        }
    }
}

/// Starts a sequencer that begins an epoch at once. Returns it with the address on which it listens.
fn start_active(reactor: &SharedReactor, epoch: u64, window_bytes: usize) -> (Role<Tcp>, String) {
    let (mut role, address) = start_standby(reactor, FIRST, window_bytes);
    role.begin_epoch(new_epoch(epoch));
    (role, address)
}

/// The condition that tag 1 has this length.
fn length(length: u64) -> Condition {
    Condition::Length { tag: Tag(1), length }
}

#[test]
fn all_nodes_get_the_appended_records_in_the_same_order() {
    let mut world = World::new();
    world.wait_until_open();
    assert!(world.requests.contains(&Request::Publish));

    world.wait_until(|world| world.requests.contains(&Request::MarkMembersCommitted(Epoch(1))));
    world.connect_engine(ENGINE, 1);
    world.connect_engine(OTHER_ENGINE, 1);
    world.engine(ENGINE).send(&Message::Follow { from: SeqNum(1) });

    // With the opening record, the log will have 101 records.
    for local in 1..=50 {
        world.engine(ENGINE).append(1, local, &[], &vec![7; 999]);
        world.engine(OTHER_ENGINE).append(1, local, &[], b"x");
    }

    world.wait_until(|world| world.role.status().committed == SeqNum(101));
    world.wait_until(|world| world.engine(ENGINE).stream().len() == 101);
    let received: Vec<_> =
        world.engine(ENGINE).stream().iter().map(|record| record.bytes().to_vec()).collect();
    world.wait_until(|world| world.storage.iter().all(|storage| storage.log.len() == 101));
    assert!(world.storage.iter().all(|storage| storage.log == received));

    let counted = world.role.metrics().snapshot();
    assert_eq!((counted.ordered, counted.refused, counted.committed), (100, 0, 101));
}

#[test]
fn each_append_of_a_message_is_judged_by_itself() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);

    // The second append loses against the first one, and the third one follows the first one.
    let appends = [(1, 0), (2, 0), (3, 1)]
        .map(|(local, tag_length)| append_bytes(1, local, &[length(tag_length)], b"x"));
    world.engine(ENGINE).send_bytes(&appends.concat());

    world.wait_until(|world| world.role.status().committed == SeqNum(3));
    let counted = world.role.metrics().snapshot();
    assert_eq!((counted.ordered, counted.refused, counted.violations), (2, 1, 0));
}

#[test]
fn the_log_is_trimmed_once_two_storage_nodes_have_folded_it() {
    let mut world = World::new();
    world.storage[0].folds_log = true;
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    (1..=20).for_each(|local| world.engine(ENGINE).append(1, local, &[], b"x"));
    world.wait_until(|world| world.role.status().committed == SeqNum(21));

    let start = |world: &World| world.role.metrics().snapshot().start;
    world.pass_time(2000, ENGINE);
    assert!(world.role.metrics().snapshot().safe_point >= 21);
    assert_eq!(start(&world), 0, "only one node has folded the log");

    world.storage[1].folds_log = true;
    world.engine(ENGINE).append(1, 21, &[], b"x");
    world.wait_until(|world| world.role.metrics().snapshot().ordered == 21);
    let last = world.role.status().tail;
    world.wait_until(|world| {
        world.pass_time(600, ENGINE);
        start(world) >= last.0 && world.storage[0].start >= last
    });
    let (end, start_before) = (world.storage[0].end(), world.storage[0].start);
    assert!(end.0 <= last.0 + SAFE_POINTS_AFTER, "an idle log gets too many safe points: {end}");

    // The next sequencer begins where the trimmed log starts, and so do its engines.
    world.storage[2].is_hanging = true;
    world.start_next_sequencer(2);
    world.wait_until_open();
    world.connect_engine(OTHER_ENGINE, 1);
    let welcome = world.engine(OTHER_ENGINE).messages().find_map(|message| match message {
        Message::Welcome { start, history, .. } => Some((start, history.len())),
        _ => None,
    });
    let (start, epochs) = welcome.unwrap();
    assert!(start >= start_before, "the log began after {start_before}, and now after {start}");
    assert!(epochs <= 2, "the history has {epochs} epochs");

    // The appends of a new engine are refused until it has applied every record that could have evicted it.
    world.engine(OTHER_ENGINE).append(2, 1, &[length(0)], b"too early");
    world.wait_until(|world| world.role.metrics().snapshot().refused == 1);
    let report = Message::Report { applied: start, least_horizon: start, answered: LocalId(0) };
    world.engine(OTHER_ENGINE).send(&report);
    world.engine(OTHER_ENGINE).append(2, 1, &[length(0)], b"first of the tag");
    world.wait_until(|world| world.role.metrics().snapshot().ordered == 1);
}

/// The opening record of an epoch that has no other records. Its position is the number of the epoch.
fn opening(epoch: u64) -> Vec<u8> {
    let mut bytes = Vec::new();
    NewRecord {
        seq: SeqNum(epoch),
        epoch: Epoch(epoch),
        time_ns: 0,
        origin: Origin { incarnation: Incarnation(epoch), ..Origin::default() },
        horizon: SeqNum::MAX,
        kind: RecordKind::Open,
        tags: &[],
        payload: &Open { members: STORAGE.to_vec() }.to_bytes(),
    }
    .encode(&mut bytes);
    bytes
}

#[test]
fn trimming_lets_sequencers_take_over_beyond_the_limit_on_epochs_in_the_log() {
    let mut world = World::new();
    // For weeks, each sequencer has crashed right after its takeover.
    let epochs = HISTORY_MAX as u64 - 1;
    for storage in &mut world.storage {
        storage.folds_log = true;
        storage.log = (1..=epochs).map(opening).collect();
    }
    world.start_next_sequencer(epochs + 1);

    let end = SeqNum(epochs);
    let all_read = ReadProgress { read: end, end };
    world.wait_until(|world| world.role.status().reading == Some(all_read));
    world.now.mono_ns += 1000 * MS;
    world.turns(9);
    assert!(
        !world.role.status().is_open,
        "the log has room for one more epoch, which must not begin at once"
    );

    world.now.mono_ns += epochs * 1000 * MS;
    world.wait_until_open();

    for epoch in epochs + 2..epochs + 9 {
        world.wait_until(|world| {
            world.now.mono_ns += 100 * MS;
            world.storage.iter().all(|storage| storage.history().len() <= 2)
        });
        world.start_next_sequencer(epoch);
        world.wait_until_open();
    }
}

#[test]
fn appends_reports_and_requests_for_the_tail_allocate_nothing() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.engine(ENGINE).send(&Message::Follow { from: SeqNum(1) });

    let rounds = |world: &mut World, locals: std::ops::Range<u64>| {
        for local in locals.step_by(2) {
            world.engine(ENGINE).append(1, local, &[], &[7; 100]);
            world.engine(ENGINE).append(1, local + 1, &[length(0)], b"refused");
            world.engine(ENGINE).send(&Message::AskTail { token: local });
            let applied = world.role.status().committed;
            let (least_horizon, answered) = (SeqNum(1), LocalId(local.saturating_sub(2)));
            world.engine(ENGINE).send(&Message::Report { applied, least_horizon, answered });
            world.wait_until(|world| {
                let (refusals, tails) =
                    (world.engine(ENGINE).refusals(), world.engine(ENGINE).tails());
                let status = world.role.status();
                refusals.iter().any(|(refused, _)| *refused == local + 1)
                    && tails.iter().any(|(token, _)| *token == local)
                    && status.committed == status.tail
            });
        }
    };

    // The tables and the window allocate whole chunks. The first rounds make them do that, and do not count.
    rounds(&mut world, 1..101);
    world.allocations = 0;
    rounds(&mut world, 101..601);
    assert_eq!(world.engine(ENGINE).refusals().len(), 300);
    assert_eq!(world.allocations, 0);
}

#[test]
fn a_refusal_names_the_winner_and_a_duplicate_gets_no_answer() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.engine(ENGINE).append(1, 1, &[length(0)], b"first");
    world.engine(ENGINE).append(1, 1, &[length(0)], b"first");
    world.engine(ENGINE).append(1, 2, &[length(0)], b"second");
    world.wait_until(|world| !world.engine(ENGINE).refusals().is_empty());
    let conflict = Refusal::Conflict { condition: 0, winner: SeqNum(2) };
    assert_eq!(world.engine(ENGINE).refusals(), [(2, conflict)]);
    assert_eq!(world.role.metrics().snapshot().duplicates, 1);
}

#[test]
fn the_next_sequencer_continues_the_log_and_drops_duplicates_of_its_records() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    for local in 1..=9 {
        world.engine(ENGINE).append(1, local, &[length(local - 1)], b"kept");
    }
    world.wait_until(|world| world.storage.iter().all(|storage| storage.log.len() == 10));

    // The third node hangs, and lacks some records.
    world.storage[2].is_hanging = true;
    world.storage[2].log.truncate(4);
    world.start_next_sequencer(2);
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.engine(ENGINE).send(&Message::Follow { from: SeqNum(1) });

    world.engine(ENGINE).append(1, 11, &[], b"meant for epoch 1");
    world.engine(ENGINE).append(2, 9, &[length(8)], b"kept");
    world.engine(ENGINE).append(2, 10, &[length(9)], b"new");
    world.wait_until(|world| world.engine(ENGINE).stream().len() == 12);
    let stream = world.engine(ENGINE).stream();
    assert_eq!((stream[9].epoch(), stream[9].origin().local), (Epoch(1), LocalId(9)));
    assert_eq!((stream[10].epoch(), stream[10].kind()), (Epoch(2), RecordKind::Open));
    assert_eq!((stream[11].epoch(), stream[11].origin().local), (Epoch(2), LocalId(10)));

    let counted = world.role.metrics().snapshot();
    assert_eq!((counted.duplicates, counted.misdirected), (1, 1));

    // The node that was down gets the records that it lacks.
    world.storage[2].is_hanging = false;
    world.storage[2].close_lanes();
    world.wait_until(|world| {
        world.now.mono_ns += MS;
        world.storage[2].log.len() == 12
    });
    assert_eq!(world.storage[2].log, world.storage[0].log);
}

#[test]
fn a_sequencer_stops_when_a_storage_node_has_promised_a_higher_epoch() {
    let mut world = World::new();
    world.storage[1].promised = 7;
    world.wait_until(|world| world.ended.is_some());
    let deposed = RoleError::Deposed { own: Epoch(1), promised: Epoch(7) };
    assert_eq!(world.ended, Some(deposed));
}

#[test]
fn a_request_for_the_tail_is_answered_once_two_storage_nodes_confirm_the_epoch() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.storage[1].confirms_epoch = false;
    world.storage[2].confirms_epoch = false;
    world.engine(ENGINE).append(1, 1, &[], b"x");
    world.engine(ENGINE).send(&Message::AskTail { token: 4 });
    world.wait_until(|world| world.storage.iter().all(|storage| storage.log.len() == 2));
    world.turns(20);
    assert_eq!(world.engine(ENGINE).tails(), []);

    world.storage[1].confirms_epoch = true;
    world.engine(ENGINE).send(&Message::AskTail { token: 5 });
    world.wait_until(|world| world.engine(ENGINE).tails().len() == 2);
    assert_eq!(world.engine(ENGINE).tails(), [(4, SeqNum(2)), (5, SeqNum(2))]);
}

#[test]
fn the_tail_comes_with_the_time() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    assert_eq!(time_after_step(&mut world, 3, 60_000 * MS), Some(1 + 60_000 * MS));
}

/// Sets the clocks of the sequencer and of some members ahead. Returns the time of the next tail.
fn time_after_step(world: &mut World, members: usize, ahead_ns: u64) -> Option<u64> {
    world.wait_until(|world| world.role.status().storage.iter().all(|node| node.has_promised));
    world.now.wall_ns = world.now.mono_ns + ahead_ns;
    world.storage[..members].iter_mut().for_each(|storage| storage.clock_ahead_ns = ahead_ns);
    let tails = world.engine(ENGINE).tails().len();
    world.engine(ENGINE).send(&Message::AskTail { token: 5 });
    world.wait_until(|world| world.engine(ENGINE).tails().len() > tails);
    world.engine(ENGINE).told_time_ns()
}

#[test]
fn the_time_follows_two_members_and_not_the_sequencer_with_one() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    assert_eq!(time_after_step(&mut world, 1, 60_000 * MS), Some(1));
    assert_eq!(time_after_step(&mut world, 2, 90_000 * MS), Some(1 + 90_000 * MS));
}

#[test]
fn engines_hear_of_a_doubt() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.storage[2].clock_ahead_ns = 900_000 * MS;
    assert_eq!(time_after_step(&mut world, 1, 600_000 * MS), Some(1));
    assert_eq!(world.engine(ENGINE).told_doubt_ns(), Some(900_000 * MS));
}

#[test]
fn a_storage_node_that_reconnects_is_asked_again_to_confirm_the_epoch() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.wait_until(|world| world.role.status().storage.iter().all(|node| node.has_promised));
    world.storage[1].confirms_epoch = false;
    world.storage[2].confirms_epoch = false;
    world.engine(ENGINE).send(&Message::AskTail { token: 4 });
    world.turns(20);
    assert_eq!(world.engine(ENGINE).tails(), []);

    world.storage[1].confirms_epoch = true;
    world.storage[1].close_lanes();
    world.wait_until(|world| {
        world.now.mono_ns += MS;
        !world.engine(ENGINE).tails().is_empty()
    });
    assert_eq!(world.engine(ENGINE).tails(), [(4, SeqNum(1))]);
}

#[test]
fn a_silent_engine_is_evicted_and_can_append_nothing_after_that() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 3);
    world.connect_engine(OTHER_ENGINE, 8);
    world.engine(OTHER_ENGINE).send(&Message::Follow { from: SeqNum(1) });
    world.pass_time(LEASE_MS + 300, OTHER_ENGINE);

    let find_eviction = |world: &mut World| {
        let stream = world.engine(OTHER_ENGINE).stream();
        let record = stream.iter().find(|record| record.kind() == RecordKind::Evict);
        record.map(|record| Evict::parse(record.payload()).unwrap())
    };
    world.wait_until(|world| find_eviction(world).is_some());
    let heirs = vec![(OTHER_ENGINE, Incarnation(8))];
    let expected = Evict { engine: ENGINE, incarnation: Incarnation(3), heirs };
    assert_eq!(find_eviction(&mut world), Some(expected));

    world.engine(ENGINE).append(1, 1, &[], b"late");
    world.wait_until(|world| world.engine(ENGINE).refusals() == [(1, Refusal::Evicted)]);

    // The engine connects again and learns that it was evicted. It gets no lease, because with a lease it
    // could become an heir.
    world.connect_engine(ENGINE, 3);
    let with_lease: Vec<_> = world.role.status().engines.iter().map(|engine| engine.node).collect();
    assert_eq!(with_lease, [OTHER_ENGINE]);
}

#[test]
fn an_engine_that_leaves_is_evicted_at_once() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 3);
    world.connect_engine(OTHER_ENGINE, 8);
    world.engine(OTHER_ENGINE).send(&Message::Follow { from: SeqNum(1) });
    world.engine(ENGINE).append(1, 1, &[], b"the last one");
    world.engine(ENGINE).send(&Message::Leave);
    world.wait_until(|world| world.engine(OTHER_ENGINE).stream().len() == 3);
    let kinds: Vec<_> = world.engine(OTHER_ENGINE).stream().iter().map(RecordRef::kind).collect();
    assert_eq!(kinds, [RecordKind::Open, RecordKind::Data, RecordKind::Evict]);
}

#[test]
fn a_node_that_does_not_speak_the_active_version_is_turned_away() {
    let mut world = World::new();
    world.wait_until_open();
    let hello = hello(WireRole::Engine, ENGINE, 1);
    let connect_old_engine = |world: &World| {
        Client::with_versions(Versions::up_to(0), &world.reactor, &world.address, &hello)
    };
    let mut connected_before = connect_old_engine(&world);
    world.wait_until(|_| {
        connected_before.turn();
        connected_before.welcomes() > 0
    });

    world.role.use_version(Versions::OURS.newest());
    let mut connected_after = connect_old_engine(&world);
    world.wait_until(|_| {
        connected_before.turn();
        connected_after.turn();
        connected_before.is_down && connected_after.is_down
    });
    world.connect_engine(OTHER_ENGINE, 1);
}

#[test]
fn an_earlier_incarnation_of_a_connected_engine_is_turned_away() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 2);
    let hello = hello(WireRole::Engine, ENGINE, 1);
    let mut earlier = Client::new(&world.reactor, &world.address, &hello);
    world.wait_until(|_| {
        earlier.turn();
        earlier.is_down
    });
    world.engine(ENGINE).append(1, 1, &[], b"x");
    world.wait_until(|world| world.role.status().committed == SeqNum(2));
    assert!(!world.engine(ENGINE).is_down);
}

#[test]
fn appends_are_committed_while_one_of_three_storage_nodes_hangs() {
    let mut world = World::new();
    world.storage[0].is_hanging = true;
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.engine(ENGINE).append(1, 1, &[], b"x");
    world.wait_until(|world| world.role.status().committed == SeqNum(2));
}

#[test]
fn no_epoch_opens_while_two_of_three_storage_nodes_hang() {
    let mut world = World::new();
    world.storage[1].is_hanging = true;
    world.storage[2].is_hanging = true;
    world.turns(100);
    assert!(!world.role.status().is_open);
    assert!(!world.requests.contains(&Request::Publish));
}

#[test]
fn appends_are_refused_while_the_window_is_full_of_uncommitted_records() {
    let mut world = World::with_window(0);
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    world.storage[1].is_hanging = true;
    world.storage[2].is_hanging = true;
    let payload = vec![7; 200 * 1024];

    let mut local = 0;
    while world.engine(ENGINE).refusals().is_empty() {
        local += 1;
        world.engine(ENGINE).append(1, local, &[], &payload);
        world.turns(4);
        assert!(local < 200, "the window is bounded");
    }
    assert_eq!(world.engine(ENGINE).refusals()[0].1, Refusal::Overloaded);

    for storage in &mut world.storage[1..] {
        storage.is_hanging = false;
        storage.close_lanes();
    }

    world.wait_until(|world| {
        world.now.mono_ns += MS;
        let status = world.role.status();
        status.committed == status.tail
    });
    let before = world.role.status().tail;
    world.engine(ENGINE).append(1, 1000, &[], &payload);
    world.wait_until(|world| world.role.status().committed > before);

    // An engine that asks for records from before the window is told where the window begins. It has to read
    // earlier records from storage.
    world.engine(ENGINE).append(1, 1001, &[], &payload);
    world.wait_until(|world| world.role.status().committed > before.next());
    let welcomes = world.engine(ENGINE).welcomes();
    world.engine(ENGINE).send(&Message::Follow { from: SeqNum(1) });
    world.wait_until(|world| {
        world.engine(ENGINE).welcomes() > welcomes || !world.engine(ENGINE).stream().is_empty()
    });
    let window_starts = world.engine(ENGINE).messages().filter_map(|message| match message {
        Message::Welcome { window_start, .. } => Some(window_start),
        _ => None,
    });
    assert!(window_starts.last().unwrap() > SeqNum(1));
}

#[test]
fn the_lane_of_a_peer_that_breaks_the_protocol_is_closed_and_others_stay() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);

    let of_other_cluster =
        Hello { cluster: CLUSTER + 1, ..hello(WireRole::Engine, OTHER_ENGINE, 1) };
    let storage_that_dials = hello(WireRole::Storage, NodeId(1), 1);
    for hello in [of_other_cluster, storage_that_dials] {
        let mut intruder = Client::new(&world.reactor, &world.address, &hello);
        world.wait_until(|_| {
            intruder.turn();
            intruder.is_down
        });
    }

    let message_of_sequencers = Message::Seal { epoch: Epoch(9) }.to_bytes();
    let beyond_the_end = Message::Follow { from: SeqNum(77) }.to_bytes();
    let unknown_message = vec![255, 1, 2];
    let truncated_message = vec![0, 1, 2];
    for bytes in [message_of_sequencers, beyond_the_end, unknown_message, truncated_message] {
        world.connect_engine(OTHER_ENGINE, 1);
        let engine = world.engine(OTHER_ENGINE);
        engine.endpoint.send(engine.lane, &[&bytes]).unwrap();
        world.wait_until(|world| world.engine(OTHER_ENGINE).is_down);
    }

    world.engine(ENGINE).append(1, 1, &[], b"x");
    world.wait_until(|world| world.role.status().committed == SeqNum(2));
    assert!(!world.engine(ENGINE).is_down);
}

#[test]
fn an_append_on_an_earlier_lane_of_the_same_engine_is_dropped() {
    let mut world = World::new();
    world.wait_until_open();
    world.connect_engine(ENGINE, 1);
    let mut earlier = world.engines.remove(&ENGINE).unwrap();
    world.connect_engine(ENGINE, 1);
    earlier.append(1, 1, &[], b"dropped");
    world.wait_until(|_| {
        earlier.turn();
        earlier.is_down
    });
    world.engine(ENGINE).append(1, 2, &[], b"x");
    world.wait_until(|world| world.role.status().committed == SeqNum(2));
    assert_eq!(world.role.metrics().snapshot().ordered, 1);
}
