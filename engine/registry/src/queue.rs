//! The declaration of a queue, and the queue that several declarations make together.

use std::collections::BTreeSet;

use halfmoon_channel::queues;
use halfmoon_protocol::queue::Limits;
use halfmoon_wire::FunctionName;
use halfmoon_wire::wait::line::{Line, Queuing, Ticket};
use serde::{Deserialize, Serialize};

use crate::manifest::FunctionSpec;
use crate::names;

/// The queue of a function, as its binary declares it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QueueSpec {
    /// The queue's name within the namespace.
    pub name: String,
    /// The JSON pointer to the key in the function's input. Without one, all calls have the same key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<String>,
    /// The most calls of one key that have begun and not ended.
    #[serde(default = "one")]
    pub at_once: u32,
    /// The most attempts of one key in a period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rate: Option<Rate>,
}

/// A number of attempts in a period.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Rate {
    /// The number.
    pub calls: u32,
    /// The period, in ms.
    pub period_ms: u64,
}

/// A queue that a function has named at some time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Queue {
    /// The queue's full name. It is written like that of a function.
    pub name: FunctionName,
    /// The functions that name it, or have named it.
    pub functions: BTreeSet<FunctionName>,
    /// Whether a function that is deployed names it. Otherwise, it has the limits that it had last.
    pub is_deployed: bool,
    /// The least `at_once` of those functions.
    pub at_once: u32,
    /// The slowest of their rates.
    pub rate: Option<Rate>,
}

impl QueueSpec {
    /// The place in this queue for a call of `function`, or why the input has no key.
    pub fn queuing(&self, function: &FunctionName, input: &[u8]) -> Result<Queuing, String> {
        match queues::key_of(self.by.as_deref(), input) {
            Ok(key) => Ok(self.queuing_with(function, key)),
            Err(why) => Err(queues::without_key(function, &self.name, &why)),
        }
    }

    /// The place in this queue for a call of `function` that has this key.
    #[must_use]
    pub fn queuing_with(&self, function: &FunctionName, key: Vec<u8>) -> Queuing {
        let line = Line::new(Line::hash_of_queue(function.namespace(), &self.name), &key);
        Queuing { ticket: Some(Ticket::new(line)), key, above: Vec::new() }
    }

    /// Says what is wrong with this declaration of `function`, if anything is. `all` are the functions of its
    /// binary.
    pub(crate) fn check(
        &self,
        function: &FunctionSpec,
        all: &[FunctionSpec],
    ) -> Result<(), String> {
        names::check(&self.name).map_err(|error| error.to_string())?;
        let rate = self.rate.map(|Rate { calls, period_ms }| (calls, period_ms));
        queues::check(self.at_once, rate, self.by.as_deref())?;

        let terms = |queue: &Self| (queue.at_once, queue.rate, queue.by.is_some());
        let differs = |other: &&FunctionSpec| {
            other.queue.as_ref().is_some_and(|it| it.name == self.name && terms(it) != terms(self))
        };
        if function.webhook.is_some() {
            Err("a webhook cannot be in a queue; let it spawn a function that is".to_owned())
        } else if function.read_only {
            Err("a read_only function cannot be in a queue".to_owned())
        } else if function.schedule.is_some() && self.by.is_some() {
            Err("the input of a scheduled run has no key".to_owned())
        } else if let Some(other) = all.iter().find(differs) {
            Err(format!("{:?} declares {:?} in another way", other.name, self.name))
        } else {
            Ok(())
        }
    }
}

impl Rate {
    fn interval_ns(self) -> u64 {
        queues::interval_ns(self.calls, self.period_ms)
    }
}

impl Queue {
    /// The limits of each key.
    #[must_use]
    pub fn limits(&self) -> Limits {
        Limits { at_once: self.at_once as usize, interval_ns: self.rate.map(Rate::interval_ns) }
    }

    /// Takes the strictest limits of the functions that name the queue now, if there are any.
    pub(crate) fn take_limits(&mut self, declared: &[&QueueSpec]) {
        self.is_deployed = !declared.is_empty();
        if let Some(at_once) = declared.iter().map(|spec| spec.at_once).min() {
            let rates = declared.iter().filter_map(|spec| spec.rate);
            (self.at_once, self.rate) = (at_once, rates.max_by_key(|rate| rate.interval_ns()));
        }
    }
}

const fn one() -> u32 {
    1
}
