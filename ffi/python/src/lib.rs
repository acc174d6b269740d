//! The native module of the Python SDK, `halfmoon._native`. It binds the Rust SDK, and decides nothing.
//!
//! Python owns the threads and the event loop, and calls this module. `python/halfmoon/_native.pyi` has the
//! types of all that is here.

mod app;
mod attempt;
mod buffers;
mod errors;
mod operations;
mod step;
mod testing;
mod worker;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// The SDK, as manifests name it.
const SDK: &str = concat!("python ", env!("CARGO_PKG_VERSION"));

/// Takes a lock. Poisoning is ignored, because a panic ends the attempt whose state the lock guards.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[pyo3::pymodule]
mod _native {
    #[pymodule_export]
    use crate::app::{App, encode_request, encode_response, parse_request, parse_response};
    #[pymodule_export]
    use crate::attempt::Attempt;
    #[pymodule_export]
    use crate::buffers::{Draft, View};
    #[pymodule_export]
    use crate::operations::{Operations, Pending};
    #[pymodule_export]
    use crate::step::Step;
    #[pymodule_export]
    use crate::testing::Engine;
    #[pymodule_export]
    use crate::worker::{Tasks, Thread, connect};

    #[pymodule_export]
    const ROOM_PAUSE_S: f64 = halfmoon::embed::ROOM_PAUSE.as_secs_f64();
    #[pymodule_export]
    const TEXT_MAX_BYTES: usize = halfmoon::limits::TEXT_MAX_BYTES;
    #[pymodule_export]
    const TIMEOUT_MAX_MS: u64 = halfmoon::limits::TIMEOUT_MAX_MS;
    #[pymodule_export]
    const VALUE_MAX_BYTES: usize = halfmoon::limits::VALUE_MAX_BYTES;
    #[pymodule_export]
    const SQL_SCHEMA: &str = include_str!("../../postgres/schema.sql");
    #[pymodule_export]
    const SQL_BEFORE_END: &str = include_str!("../../postgres/before_end.sql");
    #[pymodule_export]
    const SQL_AFTER_END: &str = include_str!("../../postgres/after_end.sql");
    #[pymodule_export]
    const SQL_GONE_BACK: &str = include_str!("../../postgres/gone_back.sql");
    #[pymodule_export]
    const SQL_RIVALS: &str = include_str!("../../postgres/rivals.sql");
}
