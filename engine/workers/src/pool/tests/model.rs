//! Runs random trees of calls on a pool until all invocations have ended. Checks rules P1, P2 and P5.

use std::collections::{BTreeMap, BTreeSet};

use super::*;

/// Random numbers from a seed.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % limit
    }

    fn choose<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }
}

/// An invocation that has not ended.
struct Invocation {
    request: WorkerRequest,
    /// The number of calls that the invocation has yet to make.
    calls_left: u64,
    caller: Option<Ticket>,
    /// The worker, once the invocation has one.
    worker: Option<WorkerId>,
    waits_for_callee: bool,
}

/// The functions, the workers and the clients of an engine.
struct World {
    pool: Pool,
    random: Random,
    invocations: BTreeMap<Ticket, Invocation>,
    /// The invocations in each worker.
    workers: BTreeMap<WorkerId, BTreeSet<Ticket>>,
    next_ticket: u64,
    /// The number of roots that have yet to begin.
    roots_left: usize,
}

const FUNCTIONS: [&str; 5] = ["a", "b", "c", "other.a", "other.b"];

impl World {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed * 0x9e37_79b9 + 1);
        let shared_workers = 1 + random.below(12) as usize;
        let queue_max = 1 + random.below(40) as usize;
        let workers_max = DEPTH_MAX + shared_workers;
        Self {
            pool: Pool::new(PoolConfig { workers_max, queue_max, ..CONFIG }),
            random,
            invocations: BTreeMap::new(),
            workers: BTreeMap::new(),
            next_ticket: 0,
            roots_left: 40,
        }
    }

    /// Makes a random invocation: a root, or one that this caller calls.
    fn draw_invocation(&mut self, caller: Option<Ticket>) -> Invocation {
        let function = name(self.random.choose(&FUNCTIONS));
        let (root, depth) = match caller.map(|caller| &self.invocations[&caller].request) {
            Some(caller) => (caller.root.clone(), caller.depth + 1),
            None => (function.clone(), 0),
        };
        let calls_left = if depth + 1 < DEPTH_MAX { self.random.below(3) } else { 0 };
        let binary = self.random.choose(&[0, 1, 2]);
        let runs_as = self.random.choose(&RunsAs::ALL);
        let invocations_max = self.random.choose(&[None, None, Some(3), Some(1)]);
        let of_binary = WorkerRequest { interpreted: binary == 2, ..request(binary, 0) };
        let request =
            WorkerRequest { function, depth, root, runs_as, invocations_max, ..of_binary };
        Invocation { request, calls_left, caller, worker: None, waits_for_callee: false }
    }

    /// Begins an invocation. Returns false if there is no place in the queue for it.
    fn begin(&mut self, caller: Option<Ticket>) -> bool {
        let ticket = Ticket(self.next_ticket);
        let invocation = self.draw_invocation(caller);
        if self.pool.request(ticket, invocation.request.clone()).is_err() {
            return false;
        }
        self.next_ticket += 1;
        self.invocations.insert(ticket, invocation);
        true
    }

    fn settle(&mut self) {
        while let Some(action) = self.pool.poll_action() {
            match action {
                Action::Spawn(id, _) => self.pool.ready(id),
                Action::Stop(id) => self.pool.exited(id),
                Action::Fail(ticket) => panic!("{ticket:?} fails"),
                Action::Assign(ticket, id) => {
                    self.invocations.get_mut(&ticket).unwrap().worker = Some(id);
                    self.workers.entry(id).or_default().insert(ticket);
                    self.check_worker(id);
                }
            }
        }
    }

    /// Checks P1: the invocations in a worker have the same binary, and none of them shares the worker with
    /// more others than it may.
    fn check_worker(&self, id: WorkerId) {
        let tickets = &self.workers[&id];
        let mut version = None;
        for ticket in tickets {
            let request = &self.invocations[ticket].request;
            assert_eq!(*version.get_or_insert(request.version), request.version, "{id:?}");

            let invocations_max = match request.runs_as {
                RunsAs::Process => 1,
                RunsAs::Thread | RunsAs::Task => request.invocations_max.unwrap_or(usize::MAX),
            };
            assert!(tickets.len() <= invocations_max, "{id:?} has too many invocations");
        }
    }

    /// Lets an invocation leave its worker. Sometimes the worker then ends, or gets no more invocations.
    fn leave(&mut self, worker: WorkerId, ticket: Ticket) {
        let tickets = self.workers.get_mut(&worker).unwrap();
        tickets.remove(&ticket);
        let is_last = tickets.is_empty();
        if is_last {
            self.workers.remove(&worker);
        }

        match self.random.below(10) {
            0 if is_last => return self.pool.exited(worker),
            1 => self.pool.close(worker),
            _ => {}
        }
        if self.pool.left(worker, ticket) {
            assert!(is_last, "{worker:?} has to end, but runs other invocations");
            self.pool.exited(worker);
        }
    }

    /// The invocations that can go on.
    fn runnable(&self) -> Vec<Ticket> {
        let is_runnable =
            |invocation: &Invocation| invocation.worker.is_some() && !invocation.waits_for_callee;
        let runnable = self.invocations.iter().filter(|(_, invocation)| is_runnable(invocation));
        runnable.map(|(ticket, _)| *ticket).collect()
    }

    /// Lets an invocation make its next call, or end. Returns false if there is no place in the queue for the
    /// callee.
    fn step(&mut self, ticket: Ticket) -> bool {
        if self.invocations[&ticket].calls_left > 0 {
            if !self.begin(Some(ticket)) {
                return false;
            }
            let caller = self.invocations.get_mut(&ticket).unwrap();
            caller.calls_left -= 1;
            caller.waits_for_callee = true;
            return true;
        }

        let ended = self.invocations.remove(&ticket).unwrap();
        if let Some(caller) = ended.caller {
            self.invocations.get_mut(&caller).unwrap().waits_for_callee = false;
        }
        self.leave(ended.worker.unwrap(), ticket);
        true
    }

    /// Checks P5: no invocation waits although it may have a worker.
    fn check_shares(&self) {
        for invocation in self.invocations.values().filter(|invocation| invocation.worker.is_none())
        {
            let WorkerRequest { root, depth, .. } = &invocation.request;
            let place = self.pool.worker_shares.find(root, *depth);
            assert!(place.is_none(), "{root} waits although it may have a worker");
        }
    }
}

#[test]
fn all_invocations_end_in_random_trees_of_calls() {
    for seed in 1..=30 {
        let mut world = World::new(seed);
        while world.roots_left > 0 || !world.invocations.is_empty() {
            if world.roots_left > 0 && world.random.below(3) > 0 && world.begin(None) {
                world.roots_left -= 1;
            }
            world.settle();
            world.check_shares();

            let mut runnable = world.runnable();
            if runnable.is_empty() {
                let have_ended = world.invocations.is_empty();
                assert!(have_ended, "P2: all invocations wait for each other, seed {seed}");
                continue;
            }

            let first = world.random.below(runnable.len() as u64) as usize;
            runnable.rotate_left(first);
            let has_moved = runnable.into_iter().any(|ticket| world.step(ticket));
            assert!(has_moved, "no callee finds a place in the queue, seed {seed}");
        }
        world.settle();
        assert_eq!((world.pool.busy_count(), world.pool.waiting_count()), (0, 0));
    }
}
