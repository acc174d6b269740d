//! The handles that functions get from the SDK. Their operations are in the module `ops`.

use std::time::Duration;

use halfmoon_channel::Level;

use crate::Result;
use crate::ops::Ops;

/// The handle for everything that a function can do.
///
/// Every operation may return [`Error::Ended`](crate::Error::Ended). Then the attempt is over, so pass the
/// error on with `?`.
pub struct Ctx {
    pub(crate) ops: Ops,
}

/// The handle for everything that an async function can do. The operations are those of [`Ctx`](crate::Ctx),
/// which describes them.
///
/// ```no_run
/// use halfmoon::{App, AsyncCtx, Error, Result};
///
/// async fn charge(ctx: &mut AsyncCtx, order: &[u8]) -> Result<Vec<u8>> {
///     // Any client of `tokio` works here, such as one for HTTP.
///     let receipt = ctx
///         .try_side_effect(async {
///             let provider = tokio::net::TcpStream::connect("payments:443").await;
///             let provider = provider.map_err(Error::retry)?;
///             // …
///             # drop(provider);
///             Ok(b"receipt".to_vec())
///         })
///         .await?;
///     ctx.write("orders", order, &receipt).await?;
///     Ok(receipt.to_vec())
/// }
///
/// halfmoon::serve(App::new().table("orders").async_function("charge", charge))
/// ```
///
/// Each attempt must do the same operations. So await each operation to its end, and do not put a timeout
/// around it. A side effect may have a time limit of its own.
#[cfg(feature = "async")]
pub struct AsyncCtx {
    pub(crate) ops: Ops,
}

/// The current execution of the function.
impl Ctx {
    /// The id of this execution of the function. It is the same in every attempt.
    ///
    /// The id repeats: it comes from the call's idempotency key, if there is one, and a later call may have
    /// the same key. For an id that does not repeat, use [`Ctx::uuid`].
    #[must_use]
    pub const fn instance(&self) -> u128 {
        self.ops.instance
    }

    /// The number of this attempt, from 1. It differs between attempts, so use it only for logging.
    #[must_use]
    pub const fn attempt(&self) -> u32 {
        self.ops.attempt
    }

    /// The time that the function may take, anew after each side effect, wait or call; `None` if it has no
    /// limit. If its caller has set a timeout for its side effects, this is that timeout.
    #[must_use]
    pub const fn time_limit(&self) -> Option<Duration> {
        self.ops.time_limit
    }

    /// Writes a line to the engine's log. The line is not recorded, so every attempt writes its own.
    /// `halfmoon logs` shows it once.
    pub fn log(&mut self, level: Level, text: &str) -> Result<()> {
        self.ops.link.log(level, text)
    }
}

/// The current execution of the function.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// The id of this execution of the function. It is the same in every attempt, and for later calls with
    /// the same idempotency key.
    #[must_use]
    pub const fn instance(&self) -> u128 {
        self.ops.instance
    }

    /// The number of this attempt, from 1. It differs between attempts, so use it only for logging.
    #[must_use]
    pub const fn attempt(&self) -> u32 {
        self.ops.attempt
    }

    /// The time that the function may take, anew after each side effect, wait or call; `None` if it has no
    /// limit.
    #[must_use]
    pub const fn time_limit(&self) -> Option<Duration> {
        self.ops.time_limit
    }

    /// Writes a line to the engine's log. The line is not recorded, so every attempt writes its own.
    /// `halfmoon logs` shows it once.
    pub fn log(&mut self, level: Level, text: &str) -> Result<()> {
        self.ops.link.log(level, text)
    }
}
