//! The demo, the benchmarks, and the functions that both call.
//!
//! - The demo: `demo`, with its applications in `apps` and `travel`. `chaos` kills parts of the cluster
//!   meanwhile, `audit` checks the effects, and `report` prints the results.
//! - The benchmarks have a module each, with the name of the command: `halfmoon bench log` is in `log`. But
//!   `halfmoon bench ops` is in `operations`, and `halfmoon bench travel` is in `sweep`.
//! - Loads: `load` makes calls, `log_client` makes appends, and `work` has the functions that are called.
//!   `rounds` repeats loads, `floors` measures the least latency that the machine allows, and `takeover`
//!   measures how soon other engines finish the work of a dead one. `steal` notices a busy host.
//! - Reports of benchmarks: `benchmark` has what all of them need, `page` and `plot` draw their figures, and
//!   `compare` compares two reports.

#![forbid(unsafe_code)]

pub mod apps;
pub mod audit;
pub mod benchmark;
pub mod chaos;
pub mod compare;
pub mod contention;
pub mod demo;
pub mod endless;
pub mod failover;
pub mod floors;
pub mod functions;
pub mod load;
pub mod log;
pub mod log_client;
pub mod operations;
pub mod overhead;
pub mod page;
pub mod peers;
mod plot;
mod random;
pub mod recovery;
pub mod report;
pub mod rounds;
pub mod scale;
pub mod steal;
pub mod sweep;
pub mod switching;
pub mod takeover;
pub mod transport;
pub mod travel;
mod work;

/// The functions that are built into the `halfmoon` command: those of the demo and of the benchmarks.
#[must_use]
pub fn app() -> halfmoon::App {
    let mut app = travel::app();
    app = apps::movie::add_to(app);
    app = apps::retwis::add_to(app);
    app = apps::bank::add_to(app);
    app = contention::add_to(app);
    app = endless::add_to(app);
    work::add_to(app)
}
