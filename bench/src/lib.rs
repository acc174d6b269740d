//! The demo, the benchmarks, and the functions that both call.
//!
//! - The demo and each benchmark have a module with the name of their command: `halfmoon bench log` is in
//!   `log`. `command` lists the benchmarks, and `calls` runs those that call functions.
//! - `apps` has the applications, and the audit of their effects.
//! - `cluster` starts a cluster, or finds one that runs. `faults` kills parts of it.
//! - Loads: `load` makes calls, and `log_client` makes appends. `rounds` repeats loads, `floors` measures the
//!   least latency that the machine allows, and `takeover` measures how soon other engines finish the work of
//!   a dead one. `steal` notices a busy host, and `ratio` tells a change from noise.
//! - `benchmark` has what the results of all benchmarks have in common. `report` prints and draws them,
//!   also after an `early_end`.

#![forbid(unsafe_code)]

pub mod all;
pub mod apps;
pub mod benchmark;
pub mod call;
pub mod calls;
mod cluster;
mod command;
pub mod compare;
pub mod contention;
pub mod demo;
mod early_end;
pub mod endless;
pub mod failover;
pub mod faults;
pub mod feeds;
pub mod fill;
pub mod floors;
pub mod functions;
pub mod load;
pub mod log;
pub mod log_client;
pub mod ops;
pub mod overhead;
pub mod peers;
pub mod random;
mod ratio;
pub mod recovery;
pub mod report;
pub mod rounds;
pub mod scale;
pub mod steal;
pub mod stores;
pub mod switching;
pub mod takeover;
pub mod transport;
pub mod travel;

pub use calls::CLUSTER_OPTION;
pub use command::Bench;

/// The functions that are built into the `halfmoon` command: those of the demo and of the benchmarks.
#[must_use]
pub fn app() -> halfmoon::App {
    if std::env::var_os(feeds::VARIABLE).is_some() {
        return feeds::app();
    }
    let mut app = apps::travel::app();
    app = apps::movie::add_to(app);
    app = apps::retwis::add_to(app);
    app = apps::bank::add_to(app);
    app = contention::add_to(app);
    app = endless::add_to(app);
    peers::batches::add_to(apps::work::add_to(app))
}
