//! The work on [external tables](crate::stores) that belongs to no call: exports, prunes and adoptions.

mod export;
mod ownership;
mod tend;

pub(crate) use ownership::{adopt, claim_tables};
pub(crate) use tend::run;
