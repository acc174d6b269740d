//! Draws the steps of orders, and says which effects they have to have.

use halfmoon_programs::orders::Step;

use crate::chaos::programs::draw::Dice;

/// The most steps in a list.
const STEPS_MAX: usize = 3;
/// The most calls that are nested in each other.
const DEPTH_MAX: u32 = 3;
/// The longest sleep, and the latest start, in ms.
const WAIT_MAX_MS: u64 = 1500;

/// An order that was sent to its shop.
#[derive(Clone)]
pub(super) struct Order {
    pub(super) name: String,
    pub(super) steps: Vec<Step>,
}

/// A step that reaches the world outside.
pub(super) struct Effect {
    pub(super) name: String,
    pub(super) step: Step,
    /// The release of the function that makes the step.
    pub(super) release: u64,
}

/// The releases that count for a function.
#[derive(Clone, Copy)]
struct Releases {
    /// The one that it runs, and that its callees and children run.
    own: u64,
    /// The one that was current when its call was started. The calls that it spawns run this one. A child
    /// counts as a part of its parent's call.
    at_start: u64,
    /// The one that is current now.
    current: u64,
}

impl Order {
    /// The effects of the order. Their releases hold if the order has begun under the release `old`, and has
    /// made its steps under the release `new`.
    pub(super) fn effects(&self, old: u64, new: u64) -> Vec<Effect> {
        effects(&self.name, &self.steps, Releases { own: old, at_start: old, current: new })
    }
}

fn effects(part: &str, steps: &[Step], releases: Releases) -> Vec<Effect> {
    let Releases { own, at_start, current } = releases;
    let root = |own| Releases { own, at_start: current, current };

    let of_step = |(index, step): (usize, &Step)| {
        let name = format!("{part}.{index}");
        match step {
            Step::Charge | Step::Book => vec![Effect { name, step: step.clone(), release: own }],
            Step::Sleep(_) | Step::Payment => Vec::new(),
            Step::Call(steps) | Step::Child(steps) => effects(&name, steps, releases),
            Step::Spawn(steps) => effects(&name, steps, root(at_start)),
            Step::SpawnAt(_, steps) => effects(&name, steps, root(current)),
        }
    };
    steps.iter().enumerate().flat_map(of_step).collect()
}

/// Steps in which each kind of call has each effect, by itself and in a callee, and spawns a further call.
pub(super) fn every_kind() -> Vec<Step> {
    let both = vec![Step::Charge, Step::Book];
    let direct = [both.clone(), vec![Step::Call(both)]].concat();
    let all = [direct.clone(), vec![Step::Spawn(direct)]].concat();
    let calls = [Step::Child, Step::Spawn, |steps| Step::SpawnAt(1, steps)];
    [all.clone(), calls.map(|call| call(all.clone())).to_vec()].concat()
}

/// Random steps.
pub(super) fn draw(dice: &mut Dice) -> Vec<Step> {
    list(dice, 0, true)
}

fn list(dice: &mut Dice, depth: u32, may_wait: bool) -> Vec<Step> {
    (0..=dice.0.index(STEPS_MAX)).map(|_| step(dice, depth, may_wait)).collect()
}

fn step(dice: &mut Dice, depth: u32, may_wait: bool) -> Step {
    let ms = u16::try_from(dice.0.below(WAIT_MAX_MS)).unwrap_or(0);
    let may_call = depth < DEPTH_MAX;
    match dice.0.below(16) {
        0 if may_wait => Step::Sleep(ms),
        1..4 if may_wait => Step::Payment,
        4..7 if may_call => Step::Call(list(dice, depth + 1, false)),
        7..9 if may_call && may_wait => Step::Child(list(dice, depth + 1, true)),
        9 if may_call => Step::Spawn(list(dice, depth + 1, true)),
        10 if may_call => Step::SpawnAt(ms, list(dice, depth + 1, true)),
        _ if dice.one_in(2) => Step::Charge,
        _ => Step::Book,
    }
}
