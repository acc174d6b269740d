//! A whole cluster on this machine, as child processes or as threads.

pub(crate) mod in_process;
pub mod layout;
pub mod partition;
pub mod supervisor;
