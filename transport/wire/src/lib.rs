//! Types that all nodes share, with their encodings: ids, tags, log records, payloads, messages and limits.
//!
//! The package is pure. A decoder checks bytes from a peer or a disk. If they are wrong, it returns a
//! [`DecodeError`], and never panics.

#![forbid(unsafe_code)]

mod append;
pub mod broken;
mod checksum;
mod codec;
pub mod feed;
pub mod health;
mod hello;
mod ids;
pub mod limits;
pub mod loads;
pub mod many;
mod message;
pub mod names;
pub mod patch;
pub mod payload;
mod record;
pub mod refused;
pub mod registry;
mod retention;
pub mod scan;
mod state;
pub mod tag;
pub mod tally;
pub mod transition;
pub mod version;
pub mod wait;

pub use append::{Append, AppendParts, AppendView, Condition, Refusal};
pub use checksum::{Crc32c, crc32c};
pub use codec::{DecodeError, Reader, Writer};
pub use hello::{HELLO_VERSION, Hello, Role};
pub use ids::{
    Epoch, Incarnation, InstanceId, LocalId, NodeId, Origin, RunId, SeqNum, Tag, ValueId, WriteRank,
};
pub use message::{
    APPEND_EPOCH_AT, AppendViews, EpochStart, Message, NodeStatus, Shortage, StoreStatus,
    StoreTroubles, agreement, append_views, encode_append,
};
pub use names::FunctionName;
pub use record::{
    Evict, NewRecord, Open, RECORD_HEADER_BYTES, RecordKind, RecordRef, Records, SafePoint,
    TagPlace, encoded_len,
};
pub use refused::Refused;
pub use retention::Retention;
pub use state::{
    BackupSnapshot, Clue, Landing, ObjectKey, Outline, ShortBase, StateReply, StateRequest,
    StoredCell, StoredItem, ValueSource,
};
pub use version::Versions;
