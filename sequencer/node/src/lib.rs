//! The sequencer role: runs the ordering core on a transport.
//!
//! - [`Role`] has no thread, no clock and no metadata store. Its host calls [`Role::turn`] with the time, and
//!   carries out its [`Request`]s.
//! - [`run`] is the host on a real machine: a thread with a reactor, and TCP or RDMA.
//!
//! A sequencer begins as a standby: it watches the active sequencer, and learns the log. When the active
//! sequencer is gone, the standby takes over with a new epoch. An active sequencer becomes a standby again
//! when another one takes over.
//!
//! A turn handles all messages that have arrived, and orders the appends. Then it sends the new records to
//! storage nodes and engines, in as few messages as possible. No timer delays an append: a batch is what has
//! arrived since the last turn.

#![forbid(unsafe_code)]

mod epoch;
mod host;
mod members;
mod meta_thread;
mod metrics;
mod peers;
mod replacer;
mod role;
mod run;
mod stalls;
mod standby;
mod storage_lanes;

pub use halfmoon_order::leases::SAFE_POINT_PERIOD_NS;
pub use halfmoon_order::{EngineStatus, FAN_OUT, PLACE_BYTES, PLACES_MAX_DEFAULT, ReadProgress};
pub use host::{
    ActiveSequencer, ClusterView, NewEpoch, Now, Options, Request, RoleError, StandbyStatus,
    Status, StorageStatus, Turn,
};
pub use members::{Member, MembersGauge};
pub use metrics::{Metrics, Snapshot};
pub use role::Role;
pub use run::{
    Config, LEASE_MS_DEFAULT, REPLACE_AFTER_S_DEFAULT, RunError, SUSPECT_MS_DEFAULT, run,
};
