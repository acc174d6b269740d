//! Queues: how many calls of a key run at once, and how often they begin.

use std::time::Duration;

use halfmoon_channel::queues;

use crate::app::check_name;
use crate::{AppError, Function};

/// Limits on calls that hold for the whole cluster. [`Function::queue`] puts a function into a queue.
///
/// The functions of a namespace that name the same queue share it. They declare the same limits, and either
/// all of them have a key, or none.
///
/// ```
/// use std::time::Duration;
///
/// use halfmoon::{Function, Queue};
///
/// const ACCOUNTS: Queue = Queue::new("accounts");
/// const PROVIDER: Queue = Queue::new("provider").at_once(10).rate(100, Duration::from_mins(1));
///
/// # let (deposit, charge) = (Function::new("a", |_, _| Ok(vec![])), Function::new("b", |_, _| Ok(vec![])));
/// let deposit = deposit.queue(ACCOUNTS.by("/account"));
/// let charge = charge.queue(PROVIDER);
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub struct Queue {
    name: &'static str,
    by: Option<&'static str>,
    at_once: u32,
    rate: Option<(u32, Duration)>,
}

impl Queue {
    /// A queue that runs one call at a time, in the order in which the calls were started.
    pub const fn new(name: &'static str) -> Self {
        Self { name, by: None, at_once: 1, rate: None }
    }

    /// Sets how many calls of one key may have begun and not ended, from 1 to 1,024. A call keeps its place
    /// while it waits, is retried or is parked.
    pub const fn at_once(self, calls: u32) -> Self {
        Self { at_once: calls, ..self }
    }

    /// Lets at most this many attempts of one key begin in a period, evenly spread. First attempts and
    /// retries count. The period is rounded up to whole milliseconds, and may be up to 31 days.
    pub const fn rate(self, calls: u32, period: Duration) -> Self {
        Self { rate: Some((calls, period)), ..self }
    }

    /// Takes the key of a call from its input, by a JSON pointer such as `/account`. The key is a text or an
    /// integer, and an input without it is refused. With `""`, the whole input is the key. Without a pointer,
    /// all calls have the same key.
    pub const fn by(self, pointer: &'static str) -> Self {
        Self { by: Some(pointer), ..self }
    }
}

/// The queue of a function, as its manifest has it.
#[derive(Clone)]
pub(crate) struct Declared {
    pub(crate) name: String,
    pub(crate) by: Option<String>,
    pub(crate) at_once: u32,
    /// A number of calls, and a period in ms.
    pub(crate) rate: Option<(u32, u64)>,
}

impl Function {
    /// Puts the calls of the function into a queue. Any function can spawn it. Only those that
    /// [wait](Function::waits) can call it, because it becomes their child. A webhook or a read-only function
    /// cannot be in a queue, and a function with a schedule cannot have a key.
    #[must_use]
    pub fn queue(self, queue: Queue) -> Self {
        self.queue_from_parts(queue.name, queue.by, queue.at_once, queue.rate)
    }

    /// Like [`Function::queue`], for an SDK on top of this one. Its texts are not static.
    #[doc(hidden)]
    #[must_use]
    pub fn queue_from_parts(
        self,
        name: &str,
        by: Option<&str>,
        at_once: u32,
        rate: Option<(u32, Duration)>,
    ) -> Self {
        let ms = |period: Duration| period.as_nanos().div_ceil(1_000_000);
        let rate = rate.map(|(calls, period)| (calls, ms(period).try_into().unwrap_or(u64::MAX)));
        let queue = Declared { name: name.to_owned(), by: by.map(str::to_owned), at_once, rate };
        Self { queue: Some(queue), ..self }
    }
}

/// Checks the queues of a program's functions.
pub(crate) fn check(functions: &[Function]) -> Result<(), AppError> {
    let queued = || functions.iter().filter_map(|it| Some((it, it.queue.as_ref()?)));
    for (function, queue) in queued() {
        check_name(&queue.name)?;
        let mut same_name = queued().filter(|(_, other)| other.name == queue.name);
        let (first, of_first) = same_name.next().unwrap_or((function, queue));
        queue.check(function).and_then(|()| queue.check_same(&first.name, of_first)).map_err(
            |why| AppError::Queue {
                function: function.name.clone(),
                queue: queue.name.clone(),
                why,
            },
        )?;
    }
    Ok(())
}

impl Declared {
    /// Says why `function` cannot be in this queue, if it cannot.
    fn check(&self, function: &Function) -> Result<(), String> {
        queues::check(self.at_once, self.rate, self.by.as_deref())?;
        let why = if function.webhook.is_some() {
            "it is a webhook; let it spawn a function that is in the queue"
        } else if function.read_only {
            "it is read_only, and a place in a queue has to be written"
        } else if function.schedule.is_some() && self.by.is_some() {
            "it has a schedule, and a scheduled run has no key; leave out `by`"
        } else {
            return Ok(());
        };
        Err(why.to_owned())
    }

    /// Says how this differs from the same queue as `function` declares it, if it does.
    fn check_same(&self, function: &str, other: &Self) -> Result<(), String> {
        let difference = match (&self.by, &other.by) {
            _ if self.at_once != other.at_once => "with another at_once",
            _ if self.rate != other.rate => "with another rate",
            (Some(_), None) => "without a key; give `by` to both, or to neither",
            (None, Some(_)) => "with a key; give `by` to both, or to neither",
            (Some(_), Some(_)) | (None, None) => return Ok(()),
        };
        Err(format!("function {function:?} declares that queue {difference}"))
    }
}
