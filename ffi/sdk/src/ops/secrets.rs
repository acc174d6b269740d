//! Secrets: values that an operator has set for the namespace. They are not recorded.

use std::fmt;

use halfmoon_channel::{Answer, Operation, names};

use super::{Ops, unexpected};
#[cfg(feature = "async")]
use crate::AsyncCtx;
use crate::link::ready;
use crate::{Ctx, Error, Result, Value};

/// The value of a secret. `Debug` does not show it.
pub struct Secret(Value);

impl Secret {
    /// The value.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The value as text.
    ///
    /// # Errors
    /// [`Error::Retry`] if the value is not UTF-8, so that the call waits for another value.
    pub fn text(&self) -> Result<&str> {
        str::from_utf8(&self.0).map_err(|_| Error::retry("the value of a secret is not UTF-8"))
    }
}

impl From<Secret> for Value {
    fn from(secret: Secret) -> Self {
        secret.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

impl Ops {
    async fn secret(&mut self, name: &str) -> Result<Secret> {
        let request = self.ask_for_secret(name).await?;
        self.take_secret(request).await
    }

    /// Returns the id of the request.
    pub(super) async fn ask_for_secret(&mut self, name: &str) -> Result<u64> {
        // Every attempt gets this error, so it may be the function's result.
        names::check(name).map_err(|error| Error::app(format!("a secret: {error}")))?;

        self.link.send(&Operation::Secret { name }).await
    }

    pub(super) async fn take_secret(&mut self, request: u64) -> Result<Secret> {
        let error = match self.link.answer(request).await {
            Ok(Answer::Value(value)) => return Ok(Secret(Value::new(value))),
            Ok(other) => unexpected("a secret", &other),
            Err(error) => error,
        };
        Err(self.end_if_refused(error))
    }

    /// A later attempt may get the value. So this one must not go on without it.
    fn end_if_refused(&mut self, error: Error) -> Error {
        if matches!(error, Error::Refused { .. }) { self.link.end_with(error) } else { error }
    }
}

/// Secrets.
impl Ctx {
    /// The value that `halfmoon secret set` has given to a secret of this function's namespace.
    ///
    /// The value is not recorded, so a later attempt may get another one. Use it in a side effect, and do not
    /// let it decide which operations follow. Whatever the function writes, returns or logs is not encrypted.
    ///
    /// If the secret is not set, this attempt ends as after [`Error::retry`], and the call waits for it.
    pub fn secret(&mut self, name: &str) -> Result<Secret> {
        ready(self.ops.secret(name))
    }
}

/// Secrets.
#[cfg(feature = "async")]
impl AsyncCtx {
    /// The value of a secret of this function's namespace, like [`Ctx::secret`].
    pub async fn secret(&mut self, name: &str) -> Result<Secret> {
        self.ops.secret(name).await
    }
}
