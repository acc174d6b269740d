//! A metadata store that does not delay the end of a process.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use crate::{CasError, Entry, Expected, MetaError, MetaStore, Revision, helpers};

/// How long a process that is asked to end may still wait for the store, all calls together. A healthy store
/// answers in milliseconds. All that is left to record is that the node has gone, and other nodes find that
/// out by themselves too.
const LAST_CALLS_MAX: Duration = Duration::from_secs(1);

/// How often a waiting call checks whether the process was asked to end.
const CHECK_EVERY: Duration = Duration::from_millis(10);

/// Passes calls on to a store, and abandons them soon after the process was asked to end. Otherwise a store
/// that does not answer would delay the end by seconds per call.
///
/// Each call runs on another thread, which is left behind if the call is abandoned. If the host refuses that
/// thread, the caller makes the call itself.
pub struct UntilStopped {
    store: Arc<dyn MetaStore>,
    stop: Arc<AtomicBool>,
    /// The number of waits that have timed out since the process was asked to end. Each one took
    /// [`CHECK_EVERY`]. The time between calls does not count, because the process may have other work to do.
    timed_out_waits: AtomicU32,
}

impl UntilStopped {
    /// Wraps `store`. Calls are abandoned some time after `stop` is set.
    #[must_use]
    pub fn new(store: Arc<dyn MetaStore>, stop: Arc<AtomicBool>) -> Self {
        Self { store, stop, timed_out_waits: AtomicU32::new(0) }
    }

    /// Whether the process was asked to end, and has waited for long enough.
    fn is_over(&self) -> bool {
        self.stop.load(Ordering::Acquire)
            && CHECK_EVERY * self.timed_out_waits.load(Ordering::Relaxed) >= LAST_CALLS_MAX
    }

    /// Makes a call to the store. `None` if the call was abandoned, or its thread ended without an answer.
    fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(&dyn MetaStore) -> T + Send + 'static,
    ) -> Option<T> {
        if self.is_over() {
            return None;
        }

        let (sender, receiver) = mpsc::sync_channel(1);
        let store = Arc::clone(&self.store);
        // The receiver is gone if the call was abandoned.
        let job = Box::new(move || drop(sender.send(call(&*store))));
        helpers::begin(job).unwrap_or_else(|job| job());

        loop {
            match receiver.recv_timeout(CHECK_EVERY) {
                Ok(result) => return Some(result),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) if self.is_over() => return None,
                Err(RecvTimeoutError::Timeout) => {
                    if self.stop.load(Ordering::Acquire) {
                        self.timed_out_waits.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        }
    }
}

impl MetaStore for UntilStopped {
    fn members_down(&self, within: Duration) -> Vec<String> {
        self.call(move |store| store.members_down(within)).unwrap_or_default()
    }

    fn get(&self, key: &str) -> Result<Option<Entry>, MetaError> {
        let key = key.to_owned();
        self.call(move |store| store.get(&key)).unwrap_or(Err(MetaError::ShuttingDown))
    }

    fn list(&self, prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
        let prefix = prefix.to_owned();
        self.call(move |store| store.list(&prefix)).unwrap_or(Err(MetaError::ShuttingDown))
    }

    fn compare_and_set(
        &self,
        key: &str,
        expected: Expected,
        value: &[u8],
    ) -> Result<Revision, CasError> {
        let (key, value) = (key.to_owned(), value.to_vec());
        let changed = self.call(move |store| store.compare_and_set(&key, expected, &value));
        changed.unwrap_or(Err(CasError::Unknown { source: MetaError::ShuttingDown }))
    }

    fn delete(&self, key: &str, expected: Revision) -> Result<(), CasError> {
        let key = key.to_owned();
        let deleted = self.call(move |store| store.delete(&key, expected));
        deleted.unwrap_or(Err(CasError::Unknown { source: MetaError::ShuttingDown }))
    }
}

impl fmt::Debug for UntilStopped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UntilStopped").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::sync::mpsc::Receiver;
    use std::sync::{Mutex, PoisonError};

    use super::*;

    /// A store that answers only when the test tells it to.
    struct HangingStore(Mutex<Receiver<()>>);

    impl MetaStore for HangingStore {
        fn get(&self, _key: &str) -> Result<Option<Entry>, MetaError> {
            self.0.lock().unwrap_or_else(PoisonError::into_inner).recv().ok();
            Ok(None)
        }

        fn list(&self, _prefix: &str) -> Result<Vec<(String, Entry)>, MetaError> {
            Ok(Vec::new())
        }

        fn compare_and_set(
            &self,
            key: &str,
            _expected: Expected,
            _value: &[u8],
        ) -> Result<Revision, CasError> {
            self.get(key)?;
            Ok(Revision(1))
        }

        fn delete(&self, _key: &str, _expected: Revision) -> Result<(), CasError> {
            Ok(())
        }
    }

    #[test]
    fn a_process_that_is_asked_to_end_does_not_wait_for_a_store_that_hangs() {
        let (answer, answers) = mpsc::channel();
        let stop = Arc::new(AtomicBool::new(false));
        let store =
            UntilStopped::new(Arc::new(HangingStore(Mutex::new(answers))), Arc::clone(&stop));
        answer.send(()).unwrap();
        assert_eq!(store.get("a").unwrap(), None);

        stop.store(true, Ordering::Release);
        assert_eq!(store.list("").unwrap(), [], "this call is answered at once");
        assert_matches!(store.get("a"), Err(MetaError::ShuttingDown));
        // The change may have been made.
        let error = store.compare_and_set("a", Expected::Absent, b"").unwrap_err();
        assert_matches!(error, CasError::Unknown { .. }, "{error}");
    }
}
