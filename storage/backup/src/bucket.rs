//! The client of a bucket in Amazon S3 or a compatible store.
//!
//! `object_store` speaks the protocol. The time limits and the retries are ours, because those of the library
//! suit neither a slow line nor a store that restarts.

mod failure;
mod http;
mod settings;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _, PutPayload};
use tokio::runtime::Runtime;

use crate::limits::{
    FIRST_RETRY_MAX, ROLE_RETRY_MAX, STORE_PAUSE_MAX, STORE_PAUSE_MIN, STORE_RETRY_MAX,
};
pub(crate) use failure::{Failure, FailureKind};
use http::{Connector, Line};
pub(crate) use settings::Variables;
use settings::{KEYS_HINT, Settings};

/// The client of one bucket. Several threads may use it at once.
pub(crate) struct Bucket {
    store: AmazonS3,
    /// The same store, for writes with a checksum. A bucket with Object Lock takes no others.
    store_with_checksum: AmazonS3,
    /// Whether the store has refused a write with a checksum, and taken it without. Some older ones do.
    refuses_checksum: AtomicBool,
    /// Whether the keys come from the role of this machine.
    uses_machine_role: bool,
    line: Arc<Line>,
    runtime: Runtime,
}

/// Is told of the first failure of a request that is sent again, and for how long it will be.
pub(crate) type OnRetry<'a> = &'a dyn Fn(&Failure, Duration);

impl Bucket {
    /// Creates the client, and sends no request yet. An error says what is wrong with the settings.
    pub(crate) fn open(name: &str, variables: &Variables) -> Result<Self, String> {
        let Settings { builder, authorities, uses_machine_role } = Settings::new(name, variables)?;
        let line = Arc::new(Line::default());
        let builder =
            builder.with_http_connector(Connector { authorities, line: Arc::clone(&line) });
        let build = |builder: AmazonS3Builder| {
            builder.build().map_err(|error| variables.explain(&failure::with_causes(&error)))
        };

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(Self {
            store: build(builder.clone())?,
            store_with_checksum: build(builder.with_checksum_algorithm(Checksum::SHA256))?,
            refuses_checksum: AtomicBool::new(false),
            uses_machine_role,
            line,
            runtime: runtime.map_err(|error| error.to_string())?,
        })
    }

    /// Writes an object.
    pub(crate) fn put(
        &self,
        at: &Path,
        bytes: Vec<u8>,
        on_retry: OnRetry<'_>,
    ) -> Result<(), Failure> {
        let payload = PutPayload::from(bytes);
        let put = |store: &AmazonS3| {
            self.ask(on_retry, async || store.put(at, payload.clone()).await.map(drop))
        };
        if self.refuses_checksum.load(Ordering::Relaxed) {
            return put(&self.store);
        }

        match put(&self.store_with_checksum) {
            Err(refusal) if refusal.kind == FailureKind::NotUnderstood => {
                // If the checksum is not the cause, the first refusal tells more than the second one.
                put(&self.store).map_err(|failure| match failure.kind {
                    FailureKind::NotUnderstood => refusal,
                    FailureKind::Temporary | FailureKind::Forbidden | FailureKind::Lasting => {
                        failure
                    }
                })?;
                self.refuses_checksum.store(true, Ordering::Relaxed);
                Ok(())
            }
            result => result,
        }
    }

    /// Reads an object; `None` if there is none.
    pub(crate) fn get(&self, at: &Path, on_retry: OnRetry<'_>) -> Result<Option<Vec<u8>>, Failure> {
        self.ask(on_retry, async || match self.store.get(at).await {
            Ok(object) => Ok(Some(object.bytes().await?.into())),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(error),
        })
    }

    /// Returns the length of an object.
    pub(crate) fn len(&self, at: &Path, on_retry: OnRetry<'_>) -> Result<u64, Failure> {
        self.ask(on_retry, async || Ok(self.store.head(at).await?.size))
    }

    /// Lists the directories directly below a prefix.
    pub(crate) fn directories(
        &self,
        at: &Path,
        on_retry: OnRetry<'_>,
    ) -> Result<Vec<Path>, Failure> {
        self.ask(on_retry, async || {
            Ok(self.store.list_with_delimiter(Some(at)).await?.common_prefixes)
        })
    }

    /// Lists the objects directly below a prefix.
    pub(crate) fn objects(&self, at: &Path, on_retry: OnRetry<'_>) -> Result<Vec<Path>, Failure> {
        self.ask(on_retry, async || {
            let objects = self.store.list_with_delimiter(Some(at)).await?.objects;
            Ok(objects.into_iter().map(|object| object.location).collect())
        })
    }

    /// Deletes an object, if it is there.
    pub(crate) fn delete(&self, at: &Path, on_retry: OnRetry<'_>) -> Result<(), Failure> {
        self.ask(on_retry, async || self.store.delete(at).await)
    }

    /// Sends a request until it succeeds, its failure is not a temporary one, or it has failed for too long.
    /// That time counts from the first failure, because a slow line may have taken long before it.
    fn ask<T>(
        &self,
        on_retry: OnRetry<'_>,
        request: impl AsyncFn() -> object_store::Result<T>,
    ) -> Result<T, Failure> {
        let mut failing_since = None;
        let mut pause = STORE_PAUSE_MIN;
        loop {
            let mut failure = match self.runtime.block_on(request()) {
                Ok(answer) => return Ok(answer),
                Err(error) => Failure::of(&error),
            };
            let may_lack_keys = failure.kind == FailureKind::Lasting || !self.line.has_answered();
            if self.uses_machine_role && may_lack_keys {
                failure.why += &format!("; the keys are those of this machine's role. {KEYS_HINT}");
            }
            if failure.kind != FailureKind::Temporary {
                return Err(failure);
            }

            let since = *failing_since.get_or_insert_with(|| {
                on_retry(&failure, self.retry_max());
                Instant::now()
            });
            if since.elapsed() >= self.retry_max() {
                return Err(failure);
            }
            std::thread::sleep(pause);
            pause = STORE_PAUSE_MAX.min(2 * pause);
        }
    }

    /// How long a request may fail.
    fn retry_max(&self) -> Duration {
        match (self.line.has_answered(), self.uses_machine_role) {
            (true, _) => STORE_RETRY_MAX,
            (false, false) => FIRST_RETRY_MAX,
            (false, true) => ROLE_RETRY_MAX,
        }
    }
}
