//! A model of a few transactions that reserve objects, end, or hang. It tries every order of these events.

use halfmoon_wire::Tag;

use super::{Arrival, Request, Reservations, Ticket, encode};

/// How long reservations last in this model, in ns.
const DURATION_NS: u64 = 10;
/// How many moves are made one after another.
const MOVES: usize = 6;
/// The objects that each transaction wants, and whether it shares them.
const REQUESTS: [(&[u64], bool); 4] =
    [(&[1, 2], false), (&[2, 3], false), (&[1], true), (&[1], true)];
/// The tag of the steps of an instance on another engine, which claims objects.
const CLAIMER: Tag = Tag(100);

/// One thing that can happen next.
#[derive(Clone, Copy, Debug)]
enum Move {
    /// The transaction with this index in [`REQUESTS`] asks for its objects. If it has asked before, it gives
    /// them up.
    Reserve(usize),
    /// Time passes.
    Tick,
    /// An instance on another engine claims two objects.
    Claim,
    /// The instance that claims makes a step.
    Step,
}

/// The request for these objects, as an entry of [`REQUESTS`] describes it.
fn request((objects, is_shared): (&[u64], bool)) -> Request {
    let objects = objects.iter().copied().map(Tag).collect();
    Request { steps: CLAIMER, objects, is_shared, duration_ns: DURATION_NS }
}

/// Tries every order of moves. Returns what is wrong with the first one that breaks a rule.
pub(crate) fn explore() -> Option<String> {
    let mut moves = Vec::new();
    explore_from(&Reservations::default(), 0, &mut moves)
}

/// Tries every order that begins with `moves`, which have led to the state `all`.
fn explore_from(all: &Reservations, now_ns: u64, moves: &mut Vec<Move>) -> Option<String> {
    if let Some(what) = flaw(all) {
        return Some(format!("{what}, after {moves:?}"));
    }

    if moves.len() == MOVES {
        return hangs(all.clone(), now_ns)
            .then(|| format!("a transaction waits for ever, after {moves:?}"));
    }

    let next_moves =
        (0..REQUESTS.len()).map(Move::Reserve).chain([Move::Tick, Move::Claim, Move::Step]);
    for next in next_moves {
        let (mut then, mut then_ns) = (all.clone(), now_ns);
        moves.push(next);
        if let Some(what) = make_move(&mut then, &mut then_ns, next) {
            return Some(format!("{what}, after {moves:?}"));
        }
        if let Some(what) = explore_from(&then, then_ns, moves) {
            return Some(what);
        }
        moves.pop();
    }

    None
}

/// Makes a move. Returns what is wrong, if the move itself shows that.
fn make_move(all: &mut Reservations, now_ns: &mut u64, next: Move) -> Option<String> {
    match next {
        Move::Reserve(index) => {
            let arrival = Arrival(super::FIRST_OWN_ARRIVAL + index as u64);
            match all.tickets.contains_key(&arrival) {
                true => drop(all.give_up(arrival, *now_ns)),
                false => all.request(arrival, request(REQUESTS[index]), *now_ns),
            }
        }
        Move::Tick => {
            *now_ns += DURATION_NS;
            all.expire(*now_ns);
        }
        Move::Claim => {
            all.add_claim(&encode(&request((&[1, 3], false))), *now_ns).expect("the claim parses");
            if !all.has_claims() {
                return Some("a claim is ignored".to_owned());
            }
        }
        Move::Step => all.end_claims(CLAIMER, *now_ns),
    }
    None
}

/// Returns what is wrong with the queues, if anything is.
fn flaw(all: &Reservations) -> Option<String> {
    let is_granted = |ticket: &Ticket| ticket.until_ns.is_some();
    let have_common_object =
        |one: &Ticket, other: &Ticket| !one.request.objects.is_disjoint(&other.request.objects);

    for (arrival, ticket) in &all.tickets {
        let others = || all.tickets.iter().filter(|(other, _)| *other != arrival);
        // Whether another transaction has reserved an object that this one must not have at the same time.
        let clashes = |other: &Ticket| {
            is_granted(other)
                && have_common_object(ticket, other)
                && !(ticket.request.is_shared && other.request.is_shared)
        };
        if is_granted(ticket) && others().any(|(_, other)| clashes(other)) {
            return Some("two transactions have reserved the same object".to_owned());
        }

        // A transaction waits for those that have reserved its objects, and for older ones that want them.
        let is_before = |(before, other): (&Arrival, &Ticket)| {
            clashes(other)
                || !is_granted(other) && before < arrival && have_common_object(ticket, other)
        };
        if !is_granted(ticket) && !others().any(is_before) {
            return Some("a transaction waits, although nothing is in its way".to_owned());
        }
    }

    let is_empty = all.queues.is_empty() && all.ends.is_empty();
    (all.tickets.is_empty() && !is_empty).then(|| "a queue is left without any ticket".to_owned())
}

/// Whether a transaction would wait for ever if all holders of reservations hung.
fn hangs(mut all: Reservations, mut now_ns: u64) -> bool {
    for _ in 0..all.tickets.len() {
        now_ns += DURATION_NS;
        all.expire(now_ns);
    }
    !all.tickets.is_empty()
}
