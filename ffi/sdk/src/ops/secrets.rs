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
        // Every attempt gets this error, so it may be the function's result.
        names::check(name).map_err(|error| Error::app(format!("a secret: {error}")))?;

        match self.ask_for_secret(name).await {
            // A later attempt may get the value. So this one must not go on without it.
            Err(refused @ Error::Refused { .. }) => Err(self.link.end_with(refused)),
            answer => answer,
        }
    }

    async fn ask_for_secret(&mut self, name: &str) -> Result<Secret> {
        self.check_engine_knows("secrets")?;
        match self.link.request(&Operation::Secret { name }).await? {
            Answer::Value(value) => Ok(Secret(Value::new(value))),
            other => Err(unexpected("a secret", &other)),
        }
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
