//! The operations of a function. Each topic has a module below this one.
//!
//! There are two handles for functions, with the same operations. [`Ctx`] blocks its thread until an
//! operation is done, and [`AsyncCtx`] lets other functions use the thread meanwhile.
//!
//! [`Ops`] has the code of each operation. Both handles declare the operation once more, because a blocking
//! method and an `async` one cannot share a declaration, and a macro would hide the signatures from readers.
//!
//! [`Ctx`]: crate::Ctx
//! [`AsyncCtx`]: crate::AsyncCtx
#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "all answers that are not named are unexpected"
)]

pub(crate) mod calls;
mod children;
#[cfg(feature = "async")]
pub(crate) mod databases;
mod errors;
pub(crate) mod limits;
mod objects;
pub(crate) mod outside;
mod scans;
pub(crate) mod secrets;
pub(crate) mod transactions;
mod unjoined;
pub(crate) mod waits;

#[cfg(feature = "async")]
use std::collections::BTreeMap;
use std::time::Duration;

use halfmoon_channel::{Answer, Refusal};

#[cfg(feature = "json")]
use crate::json::stored::Remembered;
use crate::link::Link;
use crate::refusals::Refusals;
use crate::repair::Flaws;
use crate::{Error, Function, Limits, Result};

/// One attempt of an invocation.
pub(crate) struct Ops {
    pub(crate) link: Link,
    pub(crate) instance: u128,
    pub(crate) attempt: u32,
    /// The time that this attempt may take.
    pub(crate) time_limit: Option<Duration>,
    unjoined: unjoined::Unjoined,
    /// Whether the function is declared to wait, so that a callee may become a child.
    waits: bool,
    pub(crate) is_scheduled: bool,
    stand_in: Option<outside::StandIn>,
    /// If the function is batched: the tables that have taken a write of this attempt. They are few, because
    /// the program declares each.
    pub(crate) written_tables: Option<Vec<String>>,
    /// The name that the function has given to its next side effect.
    effect_name: Option<Vec<u8>>,
    /// A hash of what that side effect is about.
    effect_digest: Option<u64>,
    /// Whether this attempt has begun a side effect.
    has_begun_effect: bool,
    /// Whether the function has asked for a side effect that has no outcome yet.
    is_in_effect: bool,
    /// The idempotency key that the function has given to its next spawn.
    spawn_key: Option<Vec<u8>>,
    /// The calls to make if the function fails, in the order in which they were noted.
    undos: Vec<errors::Call>,
    /// The limits that the function has set for its next side effect or call.
    next_limits: Limits,
    /// The last deadline that the function has made from a length of time.
    last_after: Option<waits::After>,
    /// What decides the kind of the function's error.
    met: errors::Met,
    /// The last SQL step in each database, by the name of its secret. A namespace has few secrets.
    #[cfg(feature = "async")]
    sql_steps: BTreeMap<String, databases::SqlStep>,
    #[cfg(feature = "json")]
    pub(crate) remembered: Remembered,
}

impl Ops {
    pub(crate) const fn new(link: Link) -> Self {
        Self {
            link,
            instance: 0,
            attempt: 0,
            time_limit: None,
            unjoined: unjoined::Unjoined::NONE,
            waits: false,
            is_scheduled: false,
            stand_in: None,
            written_tables: None,
            effect_name: None,
            effect_digest: None,
            has_begun_effect: false,
            is_in_effect: false,
            spawn_key: None,
            undos: Vec::new(),
            next_limits: Limits::new(),
            last_after: None,
            met: errors::Met::NOTHING,
            #[cfg(feature = "async")]
            sql_steps: BTreeMap::new(),
            #[cfg(feature = "json")]
            remembered: Remembered::NOTHING,
        }
    }

    /// Prepares for the next invocation.
    pub(crate) fn begin(&mut self, instance: u128, attempt: u32, time_limit_ms: u64) {
        self.instance = instance;
        self.attempt = attempt;
        self.time_limit = (time_limit_ms != 0).then(|| Duration::from_millis(time_limit_ms));
        self.unjoined = unjoined::Unjoined::NONE;
        (self.effect_name, self.effect_digest) = (None, None);
        self.has_begun_effect = false;
        self.is_in_effect = false;
        (self.spawn_key, self.last_after) = (None, None);
        self.undos.clear();
        self.next_limits = Limits::new();
        self.met = errors::Met::NOTHING;
        #[cfg(feature = "async")]
        self.sql_steps.clear();
        (self.link.flaws, self.link.refusals) = (Flaws::NONE, Refusals::NONE);
    }

    /// Takes over the settings of the function that is about to run.
    pub(crate) fn declare(&mut self, function: &Function) {
        self.waits = function.waits;
        self.is_scheduled = function.schedule.is_some();
        self.stand_in.clone_from(&function.stand_in);
        self.written_tables = function.is_batched.then(Vec::new);
    }

    /// Waits for the answer to an operation without a result.
    async fn wait_until_done(&mut self, id: u64) -> Result<()> {
        match self.link.answer(id).await? {
            Answer::Done => Ok(()),
            other => Err(unexpected("an operation", &other)),
        }
    }
}

/// The error for an answer that does not fit the request. This happens only if the engine and this SDK are
/// incompatible.
fn unexpected(request: &'static str, answer: &Answer) -> Error {
    let text = format!("the engine answered {request} with {answer:?}");
    Error::Refused { code: Refusal::NotAllowed, text }
}
