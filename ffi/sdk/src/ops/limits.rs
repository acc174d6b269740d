//! The limits of one side effect.

use std::time::Duration;

use halfmoon_channel::limits::STEP_TIMEOUT_MAX_MS;
use halfmoon_channel::tries::StepLimits;
use halfmoon_channel::{Operation, Refusal};

use super::Ops;
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::{Ctx, Error, Result};

/// The limits of one side effect, for [`Ctx::limit_next`].
///
/// With `max_attempts` or `retry_for`, failed tries count against these limits only. When one of them is
/// reached, the function gets [`Error::InDoubt`]. With `timeout` alone, the limits of the function apply.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[must_use]
pub struct Limits(StepLimits);

impl Limits {
    /// No limits.
    pub const fn new() -> Self {
        Self(StepLimits::NONE)
    }

    /// The side effect is sent at most this often, whatever crashes. 0 is any number. Each try costs one
    /// record of the log, and a crash directly after that record uses the try up.
    pub const fn max_attempts(self, count: u32) -> Self {
        Self(StepLimits { max_attempts: count, ..self.0 })
    }

    /// No try begins later than this after the first one.
    pub const fn retry_for(self, time: Duration) -> Self {
        Self(StepLimits { retry_for_ms: to_ms(time), ..self.0 })
    }

    /// One try may take this long, in place of the function's timeout. It may be up to 24 hours.
    pub const fn timeout(self, time: Duration) -> Self {
        Self(StepLimits { timeout_ms: to_ms(time), ..self.0 })
    }
}

/// Any time is a limit, so it is at least 1 ms.
const fn to_ms(time: Duration) -> u64 {
    let ms = time.as_secs().saturating_mul(1000).saturating_add(time.subsec_millis() as u64);
    if ms == 0 { 1 } else { ms }
}

impl Ops {
    /// The time that the next side effect may take, as far as this function has set it.
    #[cfg(feature = "async")]
    pub(crate) fn time_limit_of_next(&self) -> Option<Duration> {
        match self.next_limits.0.timeout_ms {
            0 => self.time_limit,
            ms => Some(Duration::from_millis(ms)),
        }
    }

    /// Sends the limits for the operation that follows, if the function has set some.
    pub(super) async fn send_limits(&mut self) -> Result<()> {
        let Limits(limits) = std::mem::take(&mut self.next_limits);
        if limits == StepLimits::NONE {
            return Ok(());
        }
        if limits.timeout_ms > STEP_TIMEOUT_MAX_MS {
            let text = "the timeout of a side effect is 24 hours at most".to_owned();
            return Err(self.link.refusals.note(Error::Refused { code: Refusal::TooLong, text }));
        }

        let id = self.link.send(&Operation::LimitNext(limits)).await?;
        self.link.forget(id);
        Ok(())
    }
}

/// Limits.
impl Ctx {
    /// Sets the limits of the next side effect or SQL step. If a call comes first, they are for each side
    /// effect below it that has none. They are not for undo calls.
    ///
    /// ```no_run
    /// # use halfmoon::{Ctx, Limits, Result};
    /// # fn charge(_: &[u8]) -> Result<Vec<u8>> { Ok(Vec::new()) }
    /// # fn buy(ctx: &mut Ctx, seat: &[u8]) -> Result<Vec<u8>> {
    /// ctx.undo("give_back", seat);
    /// let receipt = ctx.limit_next(Limits::new().max_attempts(3)).try_side_effect(|| charge(seat))?;
    /// # Ok(receipt.to_vec())
    /// # }
    /// ```
    pub const fn limit_next(&mut self, limits: Limits) -> &mut Self {
        self.ops.next_limits = limits;
        self
    }
}

/// Limits.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// Sets the limits of the next side effect, SQL step or call, like [`Ctx::limit_next`].
    pub const fn limit_next(&mut self, limits: Limits) -> &mut Self {
        self.ops.next_limits = limits;
        self
    }
}
