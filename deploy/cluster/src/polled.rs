//! A value from the metadata store, for readers that must not wait for the store.

use std::io;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// A value that a thread reads again and again. The thread ends soon after this is dropped.
pub struct Polled<T>(Arc<Mutex<T>>);

impl<T: Clone + Send + 'static> Polled<T> {
    /// Begins with the value `first`. The value stays as it is while `read` fails.
    pub fn start<E>(
        first: T,
        pause: Duration,
        read: impl Fn() -> Result<T, E> + Send + 'static,
    ) -> io::Result<Self> {
        let value = Arc::new(Mutex::new(first));
        let shared = Arc::downgrade(&value);
        std::thread::Builder::new().name("poll".into()).spawn(move || {
            while shared.strong_count() > 0 {
                if let (Ok(new), Some(value)) = (read(), shared.upgrade()) {
                    *value.lock().unwrap_or_else(PoisonError::into_inner) = new;
                }
                std::thread::sleep(pause);
            }
        })?;
        Ok(Self(value))
    }

    /// The value that was read last.
    #[must_use]
    pub fn get(&self) -> T {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use super::*;

    #[test]
    fn a_read_that_waits_or_fails_leaves_the_last_value() {
        let (answer, answers) = sync_channel(0);
        let polled = Polled::start(1, Duration::ZERO, move || answers.recv().unwrap_or(Err(())));
        let polled = polled.unwrap();
        assert_eq!(polled.get(), 1);

        for result in [Ok(2), Err(()), Err(())] {
            answer.send(result).unwrap();
        }
        assert_eq!(polled.get(), 2);

        // The thread ends, and drops its receiver.
        drop(polled);
        while answer.send(Ok(3)).is_ok() {}
    }
}
