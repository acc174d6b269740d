//! Orders: programs whose effects are outside the cluster, at a provider of payments and in PostgreSQL.
//! `examples/orders.rs` carries them out, and so does `ffi/python/tests/apps/random_orders.py`.
//!
//! Each release counts money in a unit of its own. So a call that mixes two releases charges a wrong price.

use serde::{Deserialize, Serialize};

/// The price of everything, in cents. Release `n` passes it to callees and children as `n` times this.
pub const CENTS: u64 = 1_000_000;
/// The number of promises for which a [`Straggler`] waits. No wait can have more.
pub const PROMISES_OF_STRAGGLER: u32 = 16;

/// One step of an order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Step {
    /// Sends the price to the provider, with a UUID as the idempotency key.
    Charge,
    /// Inserts a row with the price, in a SQL step.
    Book,
    /// Sleeps for this many ms. A callee cannot.
    Sleep(u16),
    /// Waits until a webhook says that the order is paid. A callee cannot.
    Payment,
    /// Has a callee make these steps.
    Call(Vec<Self>),
    /// Has a child make these steps. A callee cannot.
    Child(Vec<Self>),
    /// Spawns a call that makes these steps.
    Spawn(Vec<Self>),
    /// Is like [`Step::Spawn`], with a start after this many ms.
    SpawnAt(u16, Vec<Self>),
}

/// An order, or the part of it that one function carries out.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Part {
    /// The name of the order.
    pub order: String,
    /// The name of the part. That of a step has a dot and the step's index after it.
    pub name: String,
    /// The steps.
    pub steps: Vec<Step>,
    /// The price, in the unit of the caller's release. `None`: there is no caller that waits.
    pub price: Option<u64>,
}

/// A request to the provider. It is a line of JSON, and its answer is an empty line.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Ask {
    /// Takes money.
    Charge(Charge),
    /// Does nothing, and takes long while the provider is slow.
    Linger,
    /// Notes something in the books of the [`Saga`] with this name.
    Enter(String, Entry),
}

/// How often a payment of a [`Saga`] may be sent.
pub const TRIES: u32 = 2;

/// A call that pays in each of its rounds. It refunds the last payment if it is cancelled, or gives that up.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Saga {
    /// The name, which is also the key of the call that each round spawns.
    pub name: String,
    /// The number of this round.
    pub round: u8,
    /// The number of rounds.
    pub rounds: u8,
    /// Whether each round waits with journals that need pieces.
    pub is_long: bool,
    /// Whether each round fails several times outside of a side effect.
    pub is_fragile: bool,
}

/// What the provider notes of a [`Saga`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum Entry {
    /// The call that the saga has spawned with a key has drawn this UUID.
    Greeting(String),
    /// The payment of a round. The provider may refuse it, or hang.
    Payment(u8),
    /// The refund of a round.
    Refund(u8),
    /// The saga has done all of its rounds.
    Done,
}

/// An entry for an account. Its function adds it to a list without a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Posting {
    /// The account, which is the key in the function's queue.
    pub account: u32,
    /// What is added to the list.
    pub number: u32,
    /// Whether the call is suspended between its read and its write.
    pub sleeps: bool,
    /// Whether it waits for a child in a queue with a rate there.
    pub notifies: bool,
}

/// What a [`Step::Charge`] sends.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Charge {
    /// The name of the step.
    pub name: String,
    /// The idempotency key.
    pub key: String,
    /// The price.
    pub cents: u64,
    /// The release of the function that has sent this.
    pub release: u64,
}

/// The input of a call that lingers at the provider. With a number, it first waits for one of its promises.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Straggler(pub Option<u32>);

impl Straggler {
    /// The keys of the call's promises, in the table `promises`.
    #[must_use]
    pub fn promises(self) -> Vec<String> {
        let keys = |number| (0..PROMISES_OF_STRAGGLER).map(move |key| format!("{number}/{key}"));
        self.0.into_iter().flat_map(keys).collect()
    }
}
