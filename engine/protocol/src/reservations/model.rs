//! A model of two engines with a few transactions that reserve objects, end, or hang. It tries every order of
//! these events, and of the records that the engines append.

use std::collections::VecDeque;

use halfmoon_wire::{Incarnation, NodeId, Tag};

use super::Access::{self, Change, Read, Write};
use super::claims::Claim;
use super::{Arrival, RESERVATION_MIN_NS, Request, Reservations, State, Ticket};

/// How many moves are made one after another.
const MOVES: usize = 5;
/// The engine of a transaction, its objects, and whether it has lost before.
type Transaction = (usize, &'static [(u64, Access)], bool);
const REQUESTS: [Transaction; 8] = [
    (0, &[(1, Change), (2, Change)], false),
    (0, &[(2, Change), (3, Read)], true),
    (0, &[(1, Write)], false),
    (0, &[(1, Write), (3, Write)], false),
    (0, &[(3, Read), (4, Change)], false),
    (1, &[(1, Change), (3, Read)], true),
    (1, &[(1, Read), (3, Change)], true),
    (1, &[(3, Read)], true),
];

/// One thing that can happen next.
#[derive(Clone, Copy, Debug)]
enum Move {
    /// The transaction with this index in [`REQUESTS`] asks for its objects. If it has asked before, it gives
    /// them up.
    Reserve(usize),
    /// Both engines apply the next record.
    Apply,
    /// Time passes, and reservations end.
    Tick,
}

#[derive(Clone)]
struct Cluster {
    engines: [Reservations; 2],
    /// The claims on their way through the log, each with its engine.
    log: VecDeque<(usize, Vec<u8>)>,
    now_ns: u64,
}

fn name(engine: usize) -> (NodeId, Incarnation) {
    (NodeId(u32::from(engine == 1)), Incarnation(1))
}

/// Tries every order of moves. Returns what is wrong with the first one that breaks a rule.
pub(crate) fn explore() -> Option<String> {
    let engines = [0, 1].map(|engine| Reservations::new(name(engine).0, name(engine).1));
    explore_from(&Cluster { engines, log: VecDeque::new(), now_ns: 0 }, &mut Vec::new())
}

/// Tries every order that begins with `moves`, which have led to this state.
fn explore_from(cluster: &Cluster, moves: &mut Vec<Move>) -> Option<String> {
    let flaw = cluster.engines.iter().find_map(flaw).or_else(|| cluster.clone().flaw_of_end());
    if let Some(what) = flaw {
        return Some(format!("{what}, after {moves:?}"));
    }
    if moves.len() == MOVES {
        return None;
    }

    let others = [Move::Tick].into_iter().chain(cluster.log.front().map(|_| Move::Apply));
    (0..REQUESTS.len()).map(Move::Reserve).chain(others).find_map(|next| {
        let mut then = cluster.clone();
        then.make(next);
        moves.push(next);
        let flaw = explore_from(&then, moves);
        moves.pop();
        flaw
    })
}

impl Cluster {
    fn make(&mut self, next: Move) {
        match next {
            Move::Reserve(index) => {
                let (engine, objects, needs_grant) = REQUESTS[index];
                let (all, arrival) = (&mut self.engines[engine], Arrival(index as u64));
                let objects =
                    objects.iter().map(|(object, access)| (Tag(*object), *access)).collect();
                let request = Request { objects, duration_ns: RESERVATION_MIN_NS, needs_grant };
                match all.tickets.contains_key(&arrival) {
                    true => all.give_up(arrival, self.now_ns),
                    false => all.request(arrival, request, self.now_ns),
                }
            }
            Move::Apply => {
                let (from, claim) = self.log.pop_front().expect("the log has a record");
                for all in &mut self.engines {
                    all.claims.add(name(from), Claim::decode(&claim).expect("the claim parses"));
                    all.follow_claims(self.now_ns);
                }
            }
            Move::Tick => {
                self.now_ns += RESERVATION_MIN_NS;
                self.engines.iter_mut().for_each(|all| all.expire(self.now_ns));
            }
        }
        for (engine, all) in self.engines.iter_mut().enumerate() {
            self.log.extend(all.take_records().into_iter().map(|record| (engine, record.payload)));
        }
    }

    /// Lets no further transaction come. Returns what goes wrong then, if anything does.
    fn flaw_of_end(mut self) -> Option<String> {
        // The second engine dies, and all holders of the first one hang.
        let mut alone = self.clone();
        for _ in 0..4 * REQUESTS.len() {
            alone.log.retain(|(engine, _)| *engine == 0);
            alone.make(if alone.log.is_empty() { Move::Tick } else { Move::Apply });
        }
        if !alone.engines[0].tickets.is_empty() {
            return Some("a transaction waits for ever".to_owned());
        }

        // Or each holder commits, and no time passes. Only time makes engines disagree on who has the grant.
        loop {
            let is_held = |index: &usize| self.held(*index).is_some();
            if !self.log.is_empty() {
                self.make(Move::Apply);
            } else if let Some(holder) = (0..REQUESTS.len()).find(is_held) {
                if let Some(what) = self.flaw_of_grant(holder).filter(|_| self.now_ns == 0) {
                    return Some(what.to_owned());
                }
                self.make(Move::Reserve(holder));
            } else {
                let is_left = self.engines.iter().any(|all| !all.tickets.is_empty());
                return (is_left && self.now_ns == 0)
                    .then(|| "a transaction waits for a time limit".to_owned());
            }
        }
    }

    fn held(&self, index: usize) -> Option<&Ticket> {
        self.engines[REQUESTS[index].0].held(Some(Arrival(index as u64)))
    }

    /// A transaction that has lost before gets a grant. It is never that of another engine, too.
    fn flaw_of_grant(&self, holder: usize) -> Option<&'static str> {
        let ((engine, _, has_lost), ticket) = (REQUESTS[holder], self.held(holder)?);
        if has_lost && ticket.grant.is_none() {
            return Some("a transaction gets no grant");
        }
        let others = (0..REQUESTS.len()).filter(|index| REQUESTS[*index].0 != engine);
        let clashes = |other: &Ticket| other.grant.is_some() && clash(ticket, other);
        let is_shared =
            others.filter(|it| REQUESTS[*it].2).filter_map(|it| self.held(it)).any(clashes);
        (has_lost && is_shared).then_some("two grants at once")
    }
}

/// Whether two transactions must not have their objects at the same time.
fn clash(one: &Ticket, other: &Ticket) -> bool {
    one.request.objects.iter().any(|(object, own)| {
        let both = other.request.objects.get(object).map(|theirs| (own, theirs));
        !matches!(both, None | Some((Read, Read) | (Write, Write)))
    })
}

/// Returns what is wrong with the queues of an engine, if anything is.
fn flaw(all: &Reservations) -> Option<String> {
    let is_held = |ticket: &Ticket| matches!(ticket.state, State::Held { .. });
    for (arrival, ticket) in &all.tickets {
        let others = || all.tickets.iter().filter(|(other, _)| *other != arrival);
        // Whether another transaction has reserved an object that this one must not have at the same time.
        let clashes = |other: &Ticket| is_held(other) && clash(ticket, other);
        if is_held(ticket) && others().any(|(_, other)| clashes(other)) {
            return Some("two transactions have reserved the same object".to_owned());
        }

        // A transaction waits for those that have reserved its objects, and for older ones that want them.
        let is_before = |(before, other): (&Arrival, &Ticket)| {
            clashes(other)
                || other.state == State::Queued && before < arrival && clash(ticket, other)
        };
        let waits_in_vain = match ticket.state {
            State::Queued => !others().any(is_before),
            State::BehindClaim => {
                let is_claimed = |(object, access)| {
                    all.claims.clash_with(
                        object,
                        if ticket.request.needs_grant { Change } else { access },
                    )
                };
                !ticket.request.objects.iter().any(is_claimed)
            }
            State::Held { .. } => false,
        };
        if waits_in_vain {
            return Some("a transaction waits, although nothing is in its way".to_owned());
        }
    }

    let is_empty = all.queues.is_empty() && all.ends.is_empty();
    (all.tickets.is_empty() && !is_empty).then(|| "a queue is left without any ticket".to_owned())
}
