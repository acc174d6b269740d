//! The judge decides whether the outcome of a program is right.
//!
//! An outcome is what the functions observed, and the values that are left in the tables. It is right if some
//! *sequential run* has the same outcome: a run without failures, in which one operation takes effect after
//! another, and each program keeps its own order. In that run, a checked write finds its object as its
//! function has last seen it. A write is refused only if it does not, and its function has had an effect
//! since.

use std::collections::{BTreeMap, BTreeSet};

use super::program::{NO_OBJECT, Observed, Op, REFUSED, Scenario};
use super::stage::When;
use crate::Protocol;

/// One operation, in the partial order of the operations of all programs.
struct Node {
    /// What the operation has read and written, in order. In a sequential run, all of it happens at once.
    effects: Vec<Observed>,
    /// The indices of the operations that must come before this one.
    after: Vec<usize>,
    /// For each checked write: its object, the value that the function has last seen, and what has to hold.
    checks: Vec<(u8, u32, Check)>,
}

/// What the value of an object is like, compared with the one that a function has last seen.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Check {
    Same,
    Other,
    /// The write is refused, although the function could have read anew. No run has that.
    Never,
}

/// How an operation is ordered among those of its program.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Ordered {
    /// The operation makes a step, so it comes after everything before it.
    ByStep,
    /// The operation is log-free, and takes effect in program order.
    InPlace,
    /// The operation is a log-free write that may take effect later, because the order is relaxed.
    MaybeLater,
}

/// The frontier of a program in the partial order: the operations that its next one depends on.
#[derive(Clone, Default)]
struct Front {
    /// The operations that the next one follows.
    after: Vec<usize>,
    /// The log-free writes that may still take effect later.
    late: Vec<usize>,
    /// The value that the function has last seen of each object that it has read, and the index of that node.
    seen: BTreeMap<u8, (usize, u32)>,
    /// The objects that it has read since its last effect.
    recent: BTreeSet<u8>,
    /// The number of effects so far.
    effects: usize,
}

impl Front {
    /// Merges the fronts of two functions that ran at the same time.
    fn and(mut self, other: Self) -> Self {
        self.after.extend(other.after);
        self.late.extend(other.late);
        for (object, seen) in other.seen {
            self.seen.entry(object).and_modify(|own| *own = seen.max(*own)).or_insert(seen);
        }
        self.recent.clear();
        self
    }

    fn note_effect(&mut self) {
        self.recent.clear();
        self.effects += 1;
    }

    /// Notes the effects of the node with this index. Returns its checks.
    fn checks(&mut self, node: usize, effects: &[Observed]) -> Vec<(u8, u32, Check)> {
        let mut checks = Vec::new();
        for Observed { object, is_write, value, .. } in effects.iter().copied() {
            let seen = self.seen.get(&object).copied();
            if let Some((_, before)) = seen.filter(|(at, _)| is_write && *at != node) {
                let refusal =
                    if self.recent.contains(&object) { Check::Never } else { Check::Other };
                checks.push((object, before, if value == REFUSED { refusal } else { Check::Same }));
            }
            if (!is_write || seen.is_some()) && value != REFUSED {
                self.seen.insert(object, (node, value));
                self.recent.insert(object);
            }
        }
        if effects.iter().any(|one| one.is_write) {
            self.note_effect();
        }
        checks
    }
}

/// The operations of all programs, and the order that each program gives to its own.
struct PartialOrder<'a> {
    scenario: &'a Scenario,
    /// What was observed, by function and by the index of the operation in it.
    observed: BTreeMap<(u8, u8), Vec<Observed>>,
    nodes: Vec<Node>,
}

impl PartialOrder<'_> {
    /// Adds the operations of a function that begins at `front`. Returns the front after the function's last
    /// operation.
    fn add_function(&mut self, function: u8, mut front: Front) -> Front {
        let scenario = self.scenario;
        for (index, op) in scenario.functions[usize::from(function)].iter().enumerate() {
            let index = u8::try_from(index).expect("programs are short");
            let place = (function, index);
            front = match *op {
                Op::Read(object) | Op::ReadMany(object) => self.add_read(place, object, front),
                Op::Write(object, _) | Op::Delete(object) => self.add_write(place, object, front),
                Op::Transaction(_) => self.add(place, Ordered::ByStep, front),
                Op::Call(next) | Op::CallReadOnly(next) => self.add_callee(next, front),
                Op::Suspend(next) | Op::NextRound(next) => self.add_function(next, front),
                Op::CallBoth(one, other) | Op::CallFirstOf(one, other) => {
                    let first = self.add_callee(one, front.clone());
                    first.and(self.add_callee(other, front))
                }
                Op::CallAndWrite(callee, object) => {
                    front.note_effect();
                    let first = self.add_callee(callee, front.clone());
                    first.and(self.add_write(place, object, front))
                }
                Op::SideEffect
                | Op::LimitedEffect
                | Op::Fence
                | Op::Detach(_)
                | Op::SpawnWithKey(..) => {
                    front.after.append(&mut front.late);
                    front.note_effect();
                    front
                }
                Op::Random | Op::Now => front,
            };
        }

        front
    }

    /// A callee cannot read anew what its caller has read. The caller can, unless the callee has had an
    /// effect.
    fn add_callee(&mut self, function: u8, mut front: Front) -> Front {
        let (recent, effects) = (std::mem::take(&mut front.recent), front.effects);
        let mut end = self.add_function(function, front);
        match end.effects == effects {
            true => end.recent.extend(recent),
            false => end.recent.clear(),
        }
        end
    }

    fn add_read(&mut self, place: (u8, u8), object: u8, front: Front) -> Front {
        let ordered = match self.scenario.tables[usize::from(object)].effective() {
            Protocol::HalfmoonRead | Protocol::Auto => Ordered::InPlace,
            Protocol::HalfmoonWrite | Protocol::Boki | Protocol::Unlogged => Ordered::ByStep,
        };
        self.add(place, ordered, front)
    }

    fn add_write(&mut self, place: (u8, u8), object: u8, front: Front) -> Front {
        let ordered = match self.scenario.tables[usize::from(object)].effective() {
            Protocol::HalfmoonWrite if self.scenario.relaxed => Ordered::MaybeLater,
            Protocol::HalfmoonWrite => Ordered::InPlace,
            Protocol::HalfmoonRead | Protocol::Auto | Protocol::Boki | Protocol::Unlogged => {
                Ordered::ByStep
            }
        };
        self.add(place, ordered, front)
    }

    /// Adds the operation at `place`, which is a function and an index in it. An operation that has observed
    /// nothing is left out.
    fn add(&mut self, place: (u8, u8), ordered: Ordered, mut front: Front) -> Front {
        let Some(observed) = self.observed.get(&place) else { return front };
        let effects: Vec<Observed> =
            observed.iter().filter(|one| one.object != NO_OBJECT).copied().collect();
        let Some(first) = effects.first().copied() else { return front };

        // A step comes after all writes in `late`. Any other operation comes only after those that write the
        // same object.
        let mut before = front.after.clone();
        before.extend(front.late.iter().copied().filter(|node| {
            let written = &self.nodes[*node].effects;
            ordered == Ordered::ByStep || written.iter().any(|one| one.object == first.object)
        }));

        let node = self.nodes.len();
        let mut checks = front.checks(node, &effects);
        checks.retain(|(object, ..)| self.scenario.tables[usize::from(*object)].checks_writes);
        self.nodes.push(Node { effects, after: before, checks });
        match ordered {
            Ordered::MaybeLater => front.late.push(node),
            Ordered::ByStep => (front.after, front.late) = (vec![node], Vec::new()),
            Ordered::InPlace => front.after = vec![node],
        }
        front
    }
}

/// Whether a sequential run has this outcome: the observations of each root, and the last values of all
/// objects.
pub(crate) fn is_sequential(scenario: &Scenario, observed: &[Vec<Observed>], last: &[u32]) -> bool {
    let mut order = PartialOrder { scenario, observed: BTreeMap::new(), nodes: Vec::new() };
    for one in observed.iter().flatten() {
        order.observed.entry((one.function, one.op)).or_default().push(*one);
    }

    let mut ends: Vec<Front> = Vec::new();
    for spec in &scenario.roots {
        let after = match spec.attempts.first() {
            Some(When::After(root) | When::AtTailAfter(root)) => ends[*root].after.clone(),
            Some(_) | None => Vec::new(),
        };
        let mut end = order.add_function(spec.function, Front { after, ..Front::default() });
        end.after.append(&mut end.late);
        ends.push(end);
    }

    let mut values = vec![0; scenario.tables.len()];
    let mut search = Search { nodes: &order.nodes, last, tried: BTreeSet::new() };
    search.finds_run(0, &mut values)
}

/// The search for a sequential run. Sets of operations are bit masks.
struct Search<'a> {
    nodes: &'a [Node],
    /// The values of all objects at the end.
    last: &'a [u32],
    /// The states from which the search has gone on: the operations that were done, and the values then.
    tried: BTreeSet<(u128, Vec<u32>)>,
}

impl Search<'_> {
    /// Whether the operations that are not in `done` have an order that leads from `values` to the end.
    fn finds_run(&mut self, done: u128, values: &mut Vec<u32>) -> bool {
        if done.count_ones() as usize == self.nodes.len() {
            return values == self.last;
        }

        if !self.tried.insert((done, values.clone())) {
            return false;
        }

        let nodes = self.nodes;
        let is_done = |node: usize| done >> node & 1 == 1;
        for (index, node) in nodes.iter().enumerate() {
            let is_ready = node.after.iter().all(|before| is_done(*before));
            if is_done(index) || !is_ready {
                continue;
            }
            let before = values.clone();
            if apply(node, values) && self.finds_run(done | 1 << index, values) {
                return true;
            }
            *values = before;
        }

        false
    }
}

/// Carries out an operation. Returns whether it observes the same as in the outcome.
fn apply(node: &Node, values: &mut [u32]) -> bool {
    let holds = |(object, seen, check): &(u8, u32, Check)| match check {
        Check::Same => values[usize::from(*object)] == *seen,
        Check::Other => values[usize::from(*object)] != *seen,
        Check::Never => false,
    };
    node.checks.iter().all(holds)
        && node.effects.iter().filter(|one| one.value != REFUSED).all(|one| {
            let value = &mut values[usize::from(one.object)];
            if one.is_write {
                *value = one.value;
            }
            *value == one.value
        })
}
