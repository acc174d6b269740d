//! What engines tell each other about roots that need a program which their own engine cannot start. Such a
//! root is usually suspended, and another engine wakes it. If that is not possible, it is *offered*.

use halfmoon_registry::manifest::Version;
use halfmoon_wire::InstanceId;

/// The most roots that an engine offers at once. Further ones wait until these have gone.
pub const OFFERED_MAX: usize = 256;

/// What an engine tells the others.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Offers {
    /// The roots that another engine should attempt, each with the program that does not start here.
    pub offered: Vec<(InstanceId, Version)>,
    /// The roots that were offered to this engine, and with which only their owner can go on.
    pub returned: Vec<InstanceId>,
    /// Whether this engine takes no offers.
    pub is_away: bool,
}

/// What the others tell an engine.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Heard {
    /// The roots that they offer to this engine.
    pub offered: Vec<InstanceId>,
    /// The roots that they return.
    pub returned: Vec<InstanceId>,
}
