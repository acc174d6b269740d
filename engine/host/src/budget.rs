//! Something that all threads of an engine draw on, such as the bytes that calls keep in memory. Functions
//! share it by rule S1 of [`shares`](crate::shares).
//!
//! Whoever can still refuse or wait asks for room first. What is there already is charged in any case, so a
//! budget can be overdrawn. No thread waits for another one: an [`Account`] is a counter, which the hash of a
//! name chooses. So the names that clients send take no memory, and two functions may have one share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use halfmoon_wire::FunctionName;
use halfmoon_wire::wait::digest;

use crate::shares::gets_share;

/// An answer or an image is *long* if it has more bytes than this. A socket takes a shorter answer at once.
pub const LONG_BYTES: usize = 64 * 1024;

/// The number of accounts for functions, and of those for namespaces.
const ACCOUNTS: usize = 4096;
/// An amount of up to one part in so many is not counted, so that ordinary calls cost nothing here. An engine
/// has far fewer seats and connections, which bound the sum of such amounts.
const UNCOUNTED_PART: usize = 64 * 1024;
/// The operator has one part in so many, whatever others have taken.
const OPERATOR_PART: usize = 8;

/// An amount that functions share.
pub struct Budget {
    max: usize,
    taken: AtomicUsize,
    functions: Box<[AtomicUsize]>,
    namespaces: Box<[AtomicUsize]>,
}

/// Whose share something counts towards.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Account {
    function: usize,
    namespace: usize,
}

/// A part of a budget. Dropping this gives it back.
#[derive(Default, Debug)]
pub struct Charge(Option<Box<Charged>>);

#[derive(Debug)]
struct Charged {
    budget: Arc<Budget>,
    account: Account,
    amount: usize,
}

/// Bytes that count for as long as anybody has them.
struct CountedBytes {
    bytes: Bytes,
    _charge: Charge,
}

impl Account {
    /// Deployments, secrets, promises, imports, and what shows the cluster.
    pub const OPERATOR: Self = Self::special(0);
    /// Questions for the results of calls, and for the objects of tables.
    pub const READERS: Self = Self::special(1);
    /// The connections of all readers of feeds.
    pub const FEEDS: Self = Self::special(2);
    /// What the engine stores for no root that is awake, such as the input of one that it wakes.
    pub const CHORES: Self = Self::special(3);

    /// The account of a function.
    #[must_use]
    pub fn of(function: &FunctionName) -> Self {
        Self::named(function, function.namespace())
    }

    /// The account of the readers of a feed, by the full name of its table.
    #[must_use]
    pub fn of_table(table: &str) -> Self {
        Self::named(table, table.split('/').next().unwrap_or_default())
    }

    fn named(name: &str, namespace: &str) -> Self {
        let index = |name: &str| digest(Some(name.as_bytes())) as usize % ACCOUNTS;
        Self { function: index(name), namespace: index(namespace) }
    }

    const fn special(number: usize) -> Self {
        Self { function: ACCOUNTS + number, namespace: ACCOUNTS + number }
    }
}

impl Budget {
    /// Makes a budget of this size.
    #[must_use]
    pub fn new(max: usize) -> Arc<Self> {
        let counters = || (0..=Account::CHORES.function).map(|_| AtomicUsize::new(0)).collect();
        Arc::new(Self {
            max,
            taken: AtomicUsize::new(0),
            functions: counters(),
            namespaces: counters(),
        })
    }

    /// The size of the budget.
    #[must_use]
    pub const fn max(&self) -> usize {
        self.max
    }

    /// What all accounts have.
    #[must_use]
    pub fn taken(&self) -> usize {
        self.taken.load(Relaxed)
    }

    /// What one account has.
    #[must_use]
    pub fn of(&self, account: Account) -> usize {
        self.functions[account.function].load(Relaxed)
    }

    /// Whether rule S1 lets an account have more. `beside` is what the asker has of it, which is left out.
    #[must_use]
    pub fn has_share(&self, account: Account, beside: usize) -> bool {
        let counts =
            [self.taken(), self.of(account), self.namespaces[account.namespace].load(Relaxed)];
        let [taken, own, of_namespace] = counts.map(|count| count.saturating_sub(beside));
        gets_share(self.max, taken, own, of_namespace)
    }

    /// Whether the asker may have `wanted` in place of what it `has`. Each account has a little for itself,
    /// so a modest function is served even if others have overdrawn the budget.
    #[must_use]
    pub fn has_room(&self, account: Account, has: usize, wanted: usize) -> bool {
        let of_others = self.of(account).saturating_sub(has);
        let is_modest = match account {
            Account::OPERATOR => of_others <= self.max / OPERATOR_PART || !self.counts(wanted),
            _ => of_others + wanted <= self.max / ACCOUNTS,
        };
        is_modest || self.has_share(account, has)
    }

    /// Says why an account of a budget of bytes has no room. `whose` names the account.
    #[must_use]
    pub fn why_full(&self, account: Account, whose: &str) -> String {
        let [taken, max, own] = [self.taken(), self.max, self.of(account)].map(|bytes| bytes >> 20);
        format!(
            "the memory for calls is used up: {taken} of {max} MiB are taken, {own} of them by {whose}"
        )
    }

    /// Whether such an amount is counted.
    #[must_use]
    pub const fn counts(&self, amount: usize) -> bool {
        amount > self.max / UNCOUNTED_PART
    }

    /// Takes an amount, even if there is no room.
    #[must_use]
    pub fn charge(self: &Arc<Self>, account: Account, amount: usize) -> Charge {
        let mut charge = Charge::default();
        charge.set(self, || account, amount);
        charge
    }

    /// Counts bytes until their last clone is dropped.
    pub fn count(self: &Arc<Self>, account: Account, bytes: Bytes) -> Bytes {
        Bytes::from_owner(CountedBytes { _charge: self.charge(account, bytes.len()), bytes })
    }
}

impl Charge {
    /// The amount that is counted.
    #[must_use]
    pub fn amount(&self) -> usize {
        self.0.as_ref().map_or(0, |charged| charged.amount)
    }

    /// Changes the amount, even if there is no room. A charge keeps the account that it gets first.
    #[inline]
    pub fn set(&mut self, budget: &Arc<Budget>, account: impl FnOnce() -> Account, amount: usize) {
        if self.0.is_some() || budget.counts(amount) {
            let new =
                || Box::new(Charged { budget: Arc::clone(budget), account: account(), amount: 0 });
            self.0.get_or_insert_with(new).set(amount);
        }
    }
}

impl Charged {
    fn set(&mut self, amount: usize) {
        // The counters wrap, too, so this also subtracts.
        let more = amount.wrapping_sub(std::mem::replace(&mut self.amount, amount));
        self.budget.taken.fetch_add(more, Relaxed);
        self.budget.functions[self.account.function].fetch_add(more, Relaxed);
        self.budget.namespaces[self.account.namespace].fetch_add(more, Relaxed);
    }
}

impl Drop for Charged {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl AsRef<[u8]> for CountedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.taken(), self.max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn a_greedy_function_leaves_room_and_an_overdraft_keeps_only_large_amounts_out() {
        let budget = Budget::new(96 * MIB);
        let [greedy, modest] =
            ["a.f", "b.f"].map(|name| Account::of(&FunctionName::recorded(name)));
        let take = || budget.has_room(greedy, 0, MIB).then(|| budget.charge(greedy, MIB));
        let charges: Vec<_> = std::iter::from_fn(take).collect();
        assert_eq!(charges.len(), 64);
        assert!(!budget.has_room(greedy, 0, 0) && budget.has_room(modest, 0, 8 * MIB));

        let overdraft = budget.charge(greedy, 96 * MIB);
        assert!(!budget.has_room(modest, 0, MIB) && budget.has_room(modest, 0, 10_000));
        assert!(budget.has_room(Account::OPERATOR, 0, 256 * MIB));

        let piece = budget.count(modest, vec![0; MIB].into()).slice(..1);
        drop((charges, overdraft));
        assert_eq!(budget.taken(), MIB);
        drop(piece);
        assert_eq!((budget.taken(), budget.of(modest)), (0, 0));
    }
}
