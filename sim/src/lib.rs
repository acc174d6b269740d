//! The simulated world: a whole cluster from one seed, on simulated network, disks and clocks.
//!
//! The roles of the nodes are the real ones. They get a transport, a disk and the time, and cannot tell that
//! these are simulated. Nothing here uses a thread or a real clock. So a run depends on its seed alone, and
//! the seed of a failed run repeats the failure.
//!
//! - [`net`]: one-sided writes that tear, come late, stop half way, or never arrive.
//! - [`disk`]: what survives a crash, block by block.
//! - [`meta`]: a metadata store that fails, sometimes without saying whether a write has taken effect.
//! - [`check`]: the rules that are checked at every step.
//! - [`plan`]: how many machines a run has, and what fails in it.

mod allocator;
pub mod check;
pub mod disk;
mod host;
pub mod meta;
pub mod net;
pub mod plan;
pub mod random;
mod report;
mod run;
pub mod shared;
pub mod time;
mod work;
mod world;

pub use report::Report;
pub use run::{run, run_plan, run_scenario};
pub use shared::now_ns;
pub use world::{Counts, Outcome};
