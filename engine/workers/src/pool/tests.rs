//! Tests of the rules P1 to P9 and P13, one by one. `model` tests all of them together.

mod model;

use std::assert_matches;

use halfmoon_channel::limits::THREADS_MAX;
use halfmoon_host::NextVersion;

use super::*;

/// A pool with four shared workers, besides those that are set aside for callees. By rule S1 of [`Shares`], a
/// function that is alone gets three of the four.
const CONFIG: PoolConfig = PoolConfig {
    workers_max: DEPTH_MAX + 4,
    workers_min: 1,
    queue_max: 64,
    idle_for: Duration::from_secs(10),
    processors: 2,
};

/// A pool with as many workers as a machine with two cores has by default.
const LARGER: PoolConfig = PoolConfig { workers_max: DEPTH_MAX + 32, queue_max: 4096, ..CONFIG };

/// An invocation of an isolated function, whose binary has this number.
fn request(binary: u8, depth: usize) -> WorkerRequest {
    WorkerRequest {
        version: Version([binary; 32]),
        function: name("ns.f"),
        concurrency: 0,
        depth,
        root: name("ns.f"),
        recursive: false,
        runs_as: RunsAs::Process,
        interpreted: false,
        invocations_max: None,
        is_deferred: false,
    }
}

/// A root of an isolated function.
fn root(function: &str) -> WorkerRequest {
    WorkerRequest { function: name(function), root: name(function), ..request(1, 0) }
}

/// A root of a function that shares its worker.
fn sharing_root(function: &str, runs_as: RunsAs) -> WorkerRequest {
    WorkerRequest { runs_as, ..root(function) }
}

fn name(name: &str) -> FunctionName {
    FunctionName::parse(name, "ns").unwrap()
}

fn take_actions(pool: &mut Pool) -> Vec<Action> {
    std::iter::from_fn(|| pool.poll_action()).collect()
}

/// An invocation and its worker.
type Assignment = (Ticket, WorkerId);

/// Carries out all actions, and returns what was assigned. Workers start and end at once.
fn settle(pool: &mut Pool) -> Vec<Assignment> {
    let mut assigned = Vec::new();
    while let Some(action) = pool.poll_action() {
        match action {
            Action::Spawn(id, _) => pool.ready(id),
            Action::Assign(ticket, id) => assigned.push((ticket, id)),
            Action::Stop(id) => pool.exited(id),
            Action::Fail(ticket) => panic!("{ticket:?} gets no worker"),
        }
    }
    assigned
}

/// Ends an invocation. Its worker must stay usable.
fn leave(pool: &mut Pool, (ticket, id): Assignment) {
    assert!(!pool.left(id, ticket), "{id:?} is unfit");
}

#[test]
fn a_request_takes_its_worker_at_once_but_passes_no_other_action() {
    let mut pool = Pool::new(CONFIG);
    pool.request(Ticket(1), request(1, 0)).unwrap();
    assert_eq!(pool.poll_assignment(Ticket(1)), None);
    let [first] = settle(&mut pool)[..] else { panic!("one worker starts") };
    leave(&mut pool, first);

    pool.request(Ticket(2), request(1, 0)).unwrap();
    assert_eq!([3, 2, 2].map(|it| pool.poll_assignment(Ticket(it))), [None, Some(first.1), None]);
}

#[test]
#[should_panic = "left == right"]
fn a_request_that_takes_the_worker_of_another_is_found() {
    broken::set(Some("ForeignAssignmentTaken"));
    a_request_takes_its_worker_at_once_but_passes_no_other_action();
}

#[test]
fn a_worker_is_started_on_demand_and_used_again() {
    let mut pool = Pool::new(CONFIG);
    pool.request(Ticket(1), request(1, 0)).unwrap();
    let [Action::Spawn(id, _)] = take_actions(&mut pool)[..] else { panic!("one worker starts") };
    pool.ready(id);
    assert_eq!(take_actions(&mut pool), [Action::Assign(Ticket(1), id)]);

    leave(&mut pool, (Ticket(1), id));
    pool.request(Ticket(2), request(1, 0)).unwrap();
    assert_eq!(take_actions(&mut pool), [Action::Assign(Ticket(2), id)]);
    assert_eq!((pool.worker_count(), pool.busy_count()), (1, 1));
}

#[test]
fn namespaces_with_the_same_binary_share_no_worker_neither_at_once_nor_in_turn() {
    for runs_as in RunsAs::ALL {
        let mut pool = Pool::new(LARGER);
        let mut namespace_of = BTreeMap::new();
        let mut tickets = (1..).map(Ticket);
        // Both namespaces wait for new workers, then each finds only workers of the other, and so on.
        for functions in
            [&["shop.f", "bank.f"][..], &["shop.f"], &["bank.f"], &["bank.g", "shop.g"]]
        {
            let mut requested = BTreeMap::new();
            let mut assigned = Vec::new();
            for is_settled in [false, true] {
                for function in functions {
                    // The callee's namespace counts, and not that of its root.
                    let request = sharing_root(function, runs_as);
                    let request = WorkerRequest { root: name("shop.f"), ..request };
                    let ticket = tickets.next().unwrap();
                    requested.insert(ticket, name(function).namespace().to_owned());
                    pool.request(ticket, request).unwrap();
                    if is_settled {
                        assigned.extend(settle(&mut pool));
                    }
                }
            }

            assert_eq!(assigned.len(), requested.len());
            for (ticket, id) in assigned {
                let first = namespace_of.entry(id).or_insert_with(|| requested[&ticket].clone());
                assert_eq!(*first, requested[&ticket], "{runs_as:?}, {id:?}");
                leave(&mut pool, (ticket, id));
            }
        }
        let needed = if runs_as == RunsAs::Process { 4 } else { 2 };
        assert_eq!(namespace_of.len(), needed, "each namespace uses its workers again");
    }
}

#[test]
fn one_worker_is_started_for_each_isolated_invocation_and_no_more() {
    let mut pool = Pool::new(CONFIG);
    pool.request(Ticket(1), request(1, 0)).unwrap();
    pool.request(Ticket(2), request(1, 0)).unwrap();
    assert_eq!(take_actions(&mut pool).len(), 2);

    pool.tick(Duration::from_secs(1));
    pool.withdraw(Ticket(9));
    assert!(take_actions(&mut pool).is_empty());
}

#[test]
fn each_level_of_calls_finds_one_more_worker_than_the_level_above() {
    let mut pool = Pool::new(CONFIG);
    for ticket in 0..40 {
        pool.request(Ticket(ticket), request(1, 0)).unwrap();
    }
    assert_eq!(settle(&mut pool).len(), 3, "roots get no worker that is set aside");

    for depth in 1..DEPTH_MAX {
        pool.request(Ticket(100 + depth as u64), request(1, depth)).unwrap();
        assert_eq!(settle(&mut pool).len(), 1, "the first call at depth {depth}");
        pool.request(Ticket(200 + depth as u64), request(1, depth)).unwrap();
        assert_eq!(settle(&mut pool).len(), 0, "the second call at depth {depth}");
    }
    assert_eq!(pool.request(Ticket(999), request(1, DEPTH_MAX)), Err(Refused::TooDeep));
}

#[test]
fn the_deepest_invocation_gets_the_worker_that_becomes_free() {
    let mut pool = Pool::new(CONFIG);
    for ticket in 0..10 {
        pool.request(Ticket(ticket), request(1, 0)).unwrap();
    }
    let busy = settle(&mut pool);
    pool.request(Ticket(50), request(1, 1)).unwrap();
    pool.request(Ticket(51), request(1, 1)).unwrap();
    assert_eq!(settle(&mut pool).len(), 1, "one worker is set aside for callees of roots");

    leave(&mut pool, busy[0]);
    assert_eq!(settle(&mut pool), [(Ticket(51), busy[0].1)]);
}

#[test]
fn a_function_keeps_to_its_own_limit_unless_it_calls_itself() {
    let mut pool = Pool::new(CONFIG);
    let root = WorkerRequest { concurrency: 1, ..request(1, 0) };
    let callee = WorkerRequest { concurrency: 1, recursive: true, ..request(1, 1) };
    pool.request(Ticket(1), root.clone()).unwrap();
    pool.request(Ticket(2), root).unwrap();
    let roots = settle(&mut pool);
    assert_eq!(roots.len(), 1);

    pool.request(Ticket(3), callee).unwrap();
    let callees = settle(&mut pool);
    assert_eq!(callees.len(), 1);

    leave(&mut pool, callees[0]);
    leave(&mut pool, roots[0]);
    assert_eq!(settle(&mut pool)[0].0, Ticket(2));
}

#[test]
fn a_full_queue_refuses_at_once() {
    let mut pool = Pool::new(PoolConfig { queue_max: 2, ..CONFIG });
    pool.request(Ticket(1), request(1, 0)).unwrap();
    pool.request(Ticket(2), request(1, 0)).unwrap();
    assert_eq!(pool.request(Ticket(3), request(1, 0)), Err(Refused::QueueFull { waiting: 2 }));

    pool.withdraw(Ticket(1));
    pool.request(Ticket(3), request(1, 0)).unwrap();
}

#[test]
fn a_worker_that_does_not_start_fails_the_oldest_invocation() {
    let mut pool = Pool::new(CONFIG);
    pool.request(Ticket(1), request(1, 0)).unwrap();
    pool.request(Ticket(2), request(1, 0)).unwrap();
    let [Action::Spawn(first, _), Action::Spawn(second, _)] = take_actions(&mut pool)[..] else {
        panic!("two workers start")
    };

    pool.exited(first);
    assert_eq!(take_actions(&mut pool), [Action::Fail(Ticket(1))]);
    pool.exited(second);
    assert_eq!(take_actions(&mut pool), [Action::Fail(Ticket(2))]);
    assert_eq!(pool.worker_count(), 0);
}

#[test]
fn an_idle_worker_of_another_binary_makes_room() {
    let mut pool = Pool::new(CONFIG);
    for ticket in 0..3 {
        pool.request(Ticket(ticket), request(1, 0)).unwrap();
    }
    let mut busy = settle(&mut pool);

    // Each time, a worker becomes idle, and one with another binary starts.
    for binary in 2..3 + DEPTH_MAX as u8 {
        leave(&mut pool, busy.pop().unwrap());
        pool.request(Ticket(100 + u64::from(binary)), request(binary, 0)).unwrap();
        busy.extend(settle(&mut pool));
    }
    assert_eq!(pool.worker_count(), CONFIG.workers_max);

    leave(&mut pool, busy.pop().unwrap());
    pool.request(Ticket(900), request(99, 0)).unwrap();
    assert_matches!(take_actions(&mut pool)[..], [Action::Stop(_)]);
}

#[test]
fn the_place_of_a_killed_worker_is_free_again() {
    let mut pool = Pool::new(CONFIG);
    for ticket in 0..4 {
        pool.request(Ticket(ticket), request(1, 0)).unwrap();
    }
    let assigned = settle(&mut pool);
    assert_eq!((assigned.len(), pool.waiting_count()), (3, 1));

    pool.exited(assigned[0].1);
    assert_eq!(settle(&mut pool)[0].0, Ticket(3));
    assert_eq!(pool.busy_count(), 3);
}

#[test]
fn surplus_workers_are_stopped_when_they_have_been_idle_for_long() {
    let mut pool = Pool::new(CONFIG);
    pool.request(Ticket(1), request(1, 0)).unwrap();
    pool.request(Ticket(2), request(1, 0)).unwrap();
    for assigned in settle(&mut pool) {
        leave(&mut pool, assigned);
    }

    pool.tick(CONFIG.idle_for - Duration::from_secs(1));
    assert!(take_actions(&mut pool).is_empty());
    pool.tick(CONFIG.idle_for);
    assert_matches!(take_actions(&mut pool)[..], [Action::Stop(_)], "one of two is surplus");
}

#[test]
fn a_function_gets_a_worker_even_if_several_others_want_all_workers() {
    let mut pool = Pool::new(LARGER);
    let mut busy = Vec::new();
    let mut next_ticket = 0;
    let workers_of = [("a", 22), ("b", 6), ("c", 1), ("d", 1), ("e", 0), ("other.f", 1)];
    for (greedy, workers) in workers_of {
        for _ in 0..200 {
            pool.request(Ticket(next_ticket), root(greedy)).unwrap();
            next_ticket += 1;
        }
        let assigned = settle(&mut pool);
        assert_eq!(assigned.len(), workers, "{greedy}");
        busy.extend(assigned);
    }

    leave(&mut pool, busy[0]);
    leave(&mut pool, busy[1]);
    let first_of_e = Ticket(800);
    assert_eq!(settle(&mut pool)[0].0, first_of_e, "the function without a worker is the next");
}

#[test]
fn callees_of_a_greedy_function_take_no_workers_from_others() {
    let mut pool = Pool::new(LARGER);
    for ticket in 0..100 {
        pool.request(Ticket(ticket), root("greedy")).unwrap();
    }
    for (Ticket(caller), _) in settle(&mut pool) {
        let callee = WorkerRequest { function: name("callee"), depth: 1, ..root("greedy") };
        pool.request(Ticket(1000 + caller), callee).unwrap();
    }
    assert_eq!(settle(&mut pool).len(), 1, "one worker is set aside for callees of roots");

    pool.request(Ticket(2000), root("callee")).unwrap();
    assert_eq!(settle(&mut pool)[0].0, Ticket(2000), "a root of the same function gets a worker");
}

#[test]
fn a_namespace_gets_a_worker_even_if_another_has_many_busy_functions() {
    let mut pool = Pool::new(LARGER);
    for ticket in 0..400 {
        pool.request(Ticket(ticket), root(&format!("many.f{}", ticket % 40))).unwrap();
    }
    assert_eq!(settle(&mut pool).len(), 30);
    pool.request(Ticket(1000), root("other.f")).unwrap();
    assert_eq!(settle(&mut pool)[0].0, Ticket(1000));
}

#[test]
fn a_burst_of_one_function_leaves_places_in_the_queue_to_others() {
    let mut pool = Pool::new(PoolConfig { queue_max: 16, ..CONFIG });
    let accepted = (0..100).filter(|ticket| pool.request(Ticket(*ticket), root("a")).is_ok());
    assert_eq!(accepted.count(), 11);
    assert_eq!(pool.request(Ticket(100), root("b")), Ok(()));
}

#[test]
fn a_callee_finds_a_place_in_the_queue_when_roots_have_taken_all() {
    let mut pool = Pool::new(PoolConfig { queue_max: 2, ..CONFIG });
    let mut next_ticket = 0;
    while pool.request(Ticket(next_ticket), root("a")).is_ok() {
        settle(&mut pool);
        next_ticket += 1;
    }
    let callee = WorkerRequest { depth: 1, ..root("a") };
    pool.request(Ticket(next_ticket), callee).unwrap();
    assert_eq!(settle(&mut pool)[0].0, Ticket(next_ticket));
}

#[test]
fn functions_with_equally_many_workers_are_served_alternately() {
    let mut pool = Pool::new(PoolConfig { workers_max: DEPTH_MAX + 1, ..CONFIG });
    for ticket in 0..3 {
        pool.request(Ticket(ticket), root("a")).unwrap();
    }
    pool.request(Ticket(3), root("b")).unwrap();

    let mut order = Vec::new();
    while let [assigned] = settle(&mut pool)[..] {
        order.push(assigned.0.0);
        leave(&mut pool, assigned);
    }
    assert_eq!(order, [0, 3, 1, 2]);
}

#[test]
fn invocations_fill_one_worker_before_they_take_another() {
    let mut pool = Pool::new(PoolConfig { queue_max: 32 * 1024, ..LARGER });
    let more_than_one_worker_has = THREADS_MAX + 1;
    for ticket in 0..more_than_one_worker_has {
        pool.request(Ticket(ticket.into()), sharing_root("a", RunsAs::Thread)).unwrap();
    }
    pool.request(Ticket(1000), sharing_root("b", RunsAs::Thread)).unwrap();
    let on_threads = settle(&mut pool);
    assert_eq!(on_threads.len(), more_than_one_worker_has as usize + 1);
    assert_eq!((pool.worker_count(), pool.busy_count()), (2, 2));

    for ticket in 2000..6000 {
        pool.request(Ticket(ticket), sharing_root("c", RunsAs::Task)).unwrap();
    }
    assert_eq!(settle(&mut pool).len(), 4000);
    assert_eq!(pool.worker_count(), 2, "async functions find room beside threads");

    on_threads.into_iter().for_each(|assigned| leave(&mut pool, assigned));
    assert_eq!(pool.running_count(), 4000);
}

#[test]
fn a_closed_worker_gets_nothing_more_and_is_ended_with_its_last_invocation() {
    let mut pool = Pool::new(LARGER);
    for ticket in 0..2 {
        pool.request(Ticket(ticket), sharing_root("a", RunsAs::Thread)).unwrap();
    }
    let [(_, closed), (_, same)] = settle(&mut pool)[..] else { panic!("both get a worker") };
    assert_eq!(closed, same);

    pool.close(closed);
    pool.request(Ticket(2), sharing_root("a", RunsAs::Thread)).unwrap();
    let [(_, other)] = settle(&mut pool)[..] else { panic!("no worker was assigned") };
    assert_ne!(other, closed);

    assert!(!pool.left(closed, Ticket(0)));
    assert!(pool.left(closed, Ticket(1)), "the caller has to end the worker");
    pool.exited(closed);
    assert_eq!((pool.busy_count(), pool.running_count()), (1, 1));
}

#[test]
fn an_invocation_shares_its_worker_with_no_more_others_than_it_allows() {
    let mut pool = Pool::new(LARGER);
    let with_one_other =
        WorkerRequest { invocations_max: Some(2), ..sharing_root("a", RunsAs::Thread) };
    for ticket in 0..4 {
        pool.request(Ticket(ticket), with_one_other.clone()).unwrap();
    }
    pool.request(Ticket(4), sharing_root("a", RunsAs::Thread)).unwrap();

    let mut by_worker: BTreeMap<WorkerId, usize> = BTreeMap::new();
    for (_, id) in settle(&mut pool) {
        *by_worker.entry(id).or_default() += 1;
    }
    assert_eq!(by_worker.into_values().collect::<Vec<_>>(), [2, 2, 1]);
}

#[test]
fn an_invocation_that_must_be_alone_finds_a_worker_while_others_keep_coming() {
    /// Requests workers until ten invocations wait.
    fn keep_coming(pool: &mut Pool, busy: &mut VecDeque<Assignment>, next_ticket: &mut u64) {
        while pool.waiting_count() < 10 {
            pool.request(Ticket(*next_ticket), sharing_root("a", RunsAs::Thread)).unwrap();
            *next_ticket += 1;
            busy.extend(settle(pool));
        }
    }

    let mut pool = Pool::new(PoolConfig { queue_max: 32 * 1024, ..LARGER });
    let (mut busy, mut next_ticket) = (VecDeque::new(), 0);
    keep_coming(&mut pool, &mut busy, &mut next_ticket);
    let alone = Ticket(next_ticket);
    next_ticket += 1;
    let request = WorkerRequest { invocations_max: Some(1), ..sharing_root("a", RunsAs::Thread) };
    pool.request(alone, request).unwrap();

    for _ in 0..10_000 {
        let (ticket, id) = busy.pop_front().unwrap();
        if pool.left(id, ticket) {
            pool.exited(id);
        }
        let assigned = settle(&mut pool);
        if assigned.iter().any(|(ticket, _)| *ticket == alone) {
            return;
        }
        busy.extend(assigned);
        keep_coming(&mut pool, &mut busy, &mut next_ticket);
    }
    panic!("the invocation never got a worker");
}

#[test]
fn retired_workers_end_when_they_are_idle_and_do_not_use_up_the_pool() {
    let mut pool = Pool::new(LARGER);
    let mut running = Vec::new();
    for ticket in 0..100 {
        pool.request(Ticket(ticket), sharing_root("ns.f", RunsAs::Task)).unwrap();
        let [assignment] = settle(&mut pool)[..] else { panic!("{ticket} gets no worker") };
        pool.retire(assignment.1);
        running.push(assignment);
    }
    assert_eq!(pool.worker_count(), LARGER.workers_max / 4 + 1);

    let (ticket, first) = running[0];
    assert!(pool.left(first, ticket), "it has to end");
    let (_, last) = running[99];
    running
        .iter()
        .filter(|(_, id)| *id == last)
        .for_each(|assignment| leave(&mut pool, *assignment));
    pool.retire(last);
    assert_eq!(take_actions(&mut pool), [Action::Stop(last)]);
}

#[test]
fn invocations_of_a_bundle_are_spread_over_the_processors_and_wait_for_no_start() {
    let mut pool = Pool::new(LARGER);
    let request = WorkerRequest { interpreted: true, ..sharing_root("a", RunsAs::Thread) };
    pool.request(Ticket(0), request.clone()).unwrap();
    let [(_, first)] = settle(&mut pool)[..] else { panic!("one invocation is assigned") };

    pool.request(Ticket(1), request.clone()).unwrap();
    let [Action::Assign(_, shared), Action::Spawn(second, _)] = take_actions(&mut pool)[..] else {
        panic!("the invocation runs at once, and a worker starts for later ones");
    };
    assert_eq!(shared, first);
    pool.ready(second);

    (2..16).for_each(|ticket| pool.request(Ticket(ticket), request.clone()).unwrap());
    assert_eq!(settle(&mut pool).iter().filter(|(_, id)| *id == second).count(), 8);
    assert_eq!(pool.worker_count(), 2);
}

#[test]
fn workers_start_one_for_each_processor_at_a_time() {
    for interpreted in [true, false] {
        let mut pool = Pool::new(LARGER);
        let request = WorkerRequest { interpreted, ..root("a") };
        (0..6).for_each(|ticket| pool.request(Ticket(ticket), request.clone()).unwrap());
        let [Action::Spawn(first, _), Action::Spawn(second, _)] = take_actions(&mut pool)[..]
        else {
            panic!("two workers start");
        };

        pool.ready(first);
        pool.ready(second);
        assert_eq!(settle(&mut pool).len(), 6);
    }
}

#[test]
fn the_next_version_gets_as_many_workers_as_the_last_one_has_in_use() {
    let mut pool = Pool::new(PoolConfig { workers_min: 9, ..LARGER });
    (0..6).for_each(|ticket| pool.request(Ticket(ticket), root("a")).unwrap());
    let running = settle(&mut pool);
    leave(&mut pool, running[0]);
    pool.tick(Duration::from_secs(30));
    leave(&mut pool, running[1]);

    let (version, replaces) = (Version([2; 32]), [Version([1; 32])].into());
    let next = NextVersion { namespace: "ns".to_owned(), version, replaces };
    assert_eq!(pool.needed_by(&NextVersion { namespace: "other".to_owned(), ..next.clone() }), 1);
    assert_eq!(pool.needed_by(&next), 5);
    for count in [2, 4, 5, 5] {
        pool.start_ahead(&next, 5);
        assert_eq!((settle(&mut pool).len(), pool.workers_of(&next).len()), (0, count));
    }

    (6..11)
        .for_each(|it| pool.request(Ticket(it), WorkerRequest { version, ..root("a") }).unwrap());
    let actions = take_actions(&mut pool);
    assert!(actions.len() == 5 && actions.iter().all(|it| matches!(it, Action::Assign(..))));
}

#[test]
fn each_planted_bug_of_starts_is_found() {
    broken::assert_found(&[
        ("AllStartAtOnce", workers_start_one_for_each_processor_at_a_time),
        ("ReleaseGetsOneWorker", the_next_version_gets_as_many_workers_as_the_last_one_has_in_use),
    ]);
}

#[test]
fn async_functions_are_spread_only_for_some_time_after_their_thread_was_full() {
    let (mut pool, mut tickets) = (Pool::new(LARGER), (0..).map(Ticket));
    let request = sharing_root("a", RunsAs::Task);
    let mut workers_of_next = |pool: &mut Pool| {
        let mut workers = BTreeSet::new();
        for ticket in tickets.by_ref().take(20) {
            pool.request(ticket, request.clone()).unwrap();
            workers.extend(settle(pool).into_iter().map(|(_, id)| id));
        }
        workers
    };

    let first = workers_of_next(&mut pool);
    assert_eq!(first.len(), 1);
    pool.note_full_thread(request.version);
    assert_eq!(workers_of_next(&mut pool).len(), 2);
    pool.tick(Duration::from_secs(6));
    assert_eq!(workers_of_next(&mut pool), first);
}
