//! What a node tells about itself: log lines, metrics and traces.

pub(crate) mod backup;
pub mod lanes;
pub mod logging;
pub(crate) mod monitor;
pub(crate) mod process_metrics;
pub(crate) mod traces;
