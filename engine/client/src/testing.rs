//! A cluster for tests of what runs on an engine. The test controls its sequencer and its storage nodes.
//! Their lanes are real, and time is virtual.

mod lane_event;
mod log;
mod sequencer;
mod storage;
mod world;

use halfmoon_wire::{Incarnation, NodeId};

pub use log::{LogHandle, LogRecord, SharedLog};
pub use sequencer::{Report, Sequencer};
pub use storage::{Storage, Store, object};
pub use world::{TestDirectory, World};

pub const CLUSTER: u128 = 77;
/// The engine under test.
pub const ENGINE: NodeId = NodeId(9);
/// The incarnation with which the engine starts.
pub const INCARNATION: Incarnation = Incarnation(1);
/// The sequencer that is active at first.
const FIRST_SEQUENCER: NodeId = NodeId(100);
/// The standby.
pub const SECOND_SEQUENCER: NodeId = NodeId(101);
/// The storage nodes that are members at first, unless a test asks for another number of them.
pub const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// A storage node that replaces one of these.
pub const NEW_MEMBER: NodeId = NodeId(4);
