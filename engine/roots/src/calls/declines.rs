//! What an engine does about programs that start only on other engines. It stays ready for all others.
//!
//! - D1. A root that needs such a program is suspended, and another engine wakes it. Its callers wait here.
//! - D2. For a while after that, this engine wakes no root of the same function. It cannot tell which of them
//!   need the program, because that may be a callee's.
//! - D3. A root that cannot be suspended, such as an inherited one, is [offered](halfmoon_host::offers). The
//!   other engine attempts it as a rival, and becomes its owner by a checkpoint.
//! - D4. A rival must not send side effects (A3 in the protocols), and a callee makes no checkpoint. So the
//!   rival *returns* a root that stands at a callee's side effect. Only an eviction moves that one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_host::offers::{OFFERED_MAX, Offers};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::{FunctionName, InstanceId, broken};

use super::admission::Kind;
use super::{Calls, Origin, Root, roots};

/// How long an engine leaves the roots of a function to the others (D2), in ns. Then it wakes some again,
/// because no other engine may be able to run them.
const LEFT_FOR_NS: u64 = 5_000_000_000;

/// The roots that move because of a program.
#[derive(Default)]
pub(crate) struct Declines {
    /// The functions whose roots are not woken here, each with the end of that time, in ns.
    left_until: RefCell<BTreeMap<FunctionName, u64>>,
    /// The roots here whose last attempt has needed a declined program.
    declined: RefCell<BTreeMap<InstanceId, Version>>,
    /// The roots that others offer to this engine.
    offered: RefCell<BTreeSet<InstanceId>>,
    /// Those of them that it returns.
    returned: RefCell<BTreeSet<InstanceId>>,
    /// Whether another engine returns a root of this one.
    is_stuck: Cell<bool>,
}

impl Declines {
    /// Notes that an attempt of a root has needed a program that starts only elsewhere.
    pub(crate) fn note_declined(&self, root: InstanceId, version: Version) {
        self.declined.borrow_mut().insert(root, version);
    }

    /// Leaves the roots of a function to other engines, unless they are left already (D2).
    pub(crate) fn leave(&self, function: FunctionName, now_ns: u64) {
        let mut left_until = self.left_until.borrow_mut();
        left_until.retain(|_, until_ns| now_ns < *until_ns);
        left_until.entry(function).or_insert(now_ns + LEFT_FOR_NS);
    }

    /// Whether the roots of a function are left to other engines.
    pub(crate) fn leaves(&self, function: &FunctionName, now_ns: u64) -> bool {
        self.left_until.borrow().get(function).is_some_and(|until_ns| now_ns < *until_ns)
            && !broken!(DeclinedRootWoken)
    }

    /// Whether another engine offers a root to this one.
    pub(crate) fn is_offered(&self, root: InstanceId) -> bool {
        self.offered.borrow().contains(&root)
    }

    /// Notes that only the owner of a root can go on with it.
    pub(crate) fn give_back(&self, root: InstanceId) {
        if self.is_offered(root) && !broken!(OfferNeverReturned) {
            self.returned.borrow_mut().insert(root);
        }
    }

    /// Whether this engine has a root that only an eviction moves (D4).
    pub(crate) fn is_stuck(&self) -> bool {
        self.is_stuck.get()
    }
}

/// Offers the roots that cannot go on here, and attempts those that others offer. Call this once a second.
pub(super) fn exchange_offers(calls: &Rc<Calls>) {
    let (base, declines) = (&calls.base, &calls.declines);
    let is_away = calls.time_to_wake_ns().is_none() || !base.is_caught_up();
    let is_own = |root: &InstanceId| base.own_horizon(*root).is_some();

    let rests = |id: &InstanceId| calls.roots.borrow().get(id).is_some_and(|it| it.is_resting());
    declines.declined.borrow_mut().retain(|root, _| rests(root));
    let declined = declines.declined.borrow().clone().into_iter();
    let offered = declined.filter(|(root, _)| is_own(root) || declines.is_offered(*root));
    let offered = offered.filter(|_| !broken!(DeclinedRootStays)).take(OFFERED_MAX).collect();
    let returned = declines.returned.borrow().iter().copied().collect();
    let heard = base.host.exchange(Offers { offered, returned, is_away });

    declines.offered.replace(heard.offered.iter().copied().collect());
    declines.returned.borrow_mut().retain(|root| declines.is_offered(*root));
    let is_declined = |root: &InstanceId| declines.declined.borrow().contains_key(root);
    let (own, offered_on): (Vec<_>, _) =
        heard.returned.into_iter().filter(is_declined).partition(is_own);
    declines.is_stuck.set(!own.is_empty());
    offered_on.into_iter().for_each(|root| declines.give_back(root));

    if !is_away {
        heard.offered.into_iter().for_each(|root| attempt_as_rival(calls, root));
    }
}

/// Begins a root of another engine, if it has room here.
fn attempt_as_rival(calls: &Rc<Calls>, id: InstanceId) {
    let base = &calls.base;
    let is_known =
        calls.roots.borrow().contains_key(&id) || calls.declines.returned.borrow().contains(&id);
    let unfinished = base.intents.borrow().find(id).copied();
    let Some(unfinished) = unfinished.filter(|it| it.owner != base.me && !is_known) else { return };

    let function = base.requested(id).map_or_else(FunctionName::unknown, |known| known.function);
    if calls.admission.borrow().has_room(Kind::Seat, &function) {
        let root = Root::new(id, Origin::Log, base.hold(unfinished.horizon), base.now_ns());
        root.seat.replace(Some(calls.seats.take(&function)));
        roots::begin(calls, &root);
    }
}
