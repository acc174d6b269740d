//! The limits of a backup.
//!
//! A *snapshot* is the state store of one storage node, as it was at one moment. `cut.rs` says which
//! snapshots fit together.

use std::time::Duration;

/// A backup begins its next file once the current one has reached this size. Up to three such files are in
/// memory at a time.
pub const PART_BYTES: usize = 32 << 20;
/// The longest file that a manifest may name. It is read into memory. A file ends with the first record or
/// entry beyond [`PART_BYTES`], so real ones are much shorter.
pub const PART_MAX_BYTES: u64 = 256 << 20;
/// How long it may take to connect to a storage node.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a storage node may take to answer.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a storage node may take for a snapshot without which there is no backup. Its embedded database
/// may have to write 64 MiB first.
pub const NEEDED_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(200);
/// A backup fails if no storage node answers for this long while the state is read.
pub const SILENCE_MAX: Duration = Duration::from_mins(1);
/// How many times storage nodes are asked for snapshots that fit together.
pub const SNAPSHOTS_ATTEMPTS_MAX: u32 = 20;
/// The pause before storage nodes are asked again, after too few of them had a snapshot.
pub const SNAPSHOTS_RETRY: Duration = Duration::from_millis(200);
/// The number of records by which the second request for snapshots is ahead of the end of the log.
///
/// The first snapshots are taken at once. If they do not fit together, the backup names a later position, and
/// each node takes its next snapshot when its log gets there. Each further request goes four times as far
/// ahead.
pub const AHEAD_MIN: u64 = 16;
/// The most records by which a request for snapshots is ahead of the end of the log.
pub const AHEAD_MAX: u64 = 1 << 16;
/// How many requests for records may fail in a row. A request fails if the node lacks the next record, or
/// sends a damaged copy.
pub const LOG_ATTEMPTS_MAX: usize = 100;
/// The pause before storage nodes are asked again for something that they did not have.
pub const LOG_RETRY: Duration = Duration::from_millis(50);
/// How many times a backup is tried. An attempt fails if the log is trimmed faster than it is read, or if
/// the members change at its beginning.
pub const ATTEMPTS_MAX: u32 = 5;
/// How many manifests are read at once. A bucket may have thousands of backups, and be far away.
pub const MANIFESTS_AT_ONCE: usize = 16;
/// The most directories that are named as passed over. More would hide the result of the command.
pub const PASSED_OVER_MAX: usize = 10;
/// The most bytes of the name of a bucket with its prefix. S3 has no longer keys.
pub const BUCKET_ADDRESS_MAX_BYTES: usize = 1024;
/// How long it may take to connect to the store of a bucket, with TLS.
pub const STORE_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// A request to a bucket fails if no bytes move for this long.
pub const STALL_MAX: Duration = Duration::from_mins(1);
/// How often [`STALL_MAX`] doubles after requests have stalled.
pub const STALL_DOUBLINGS_MAX: u32 = 2;
/// How long a request to a bucket is sent again. A store restarts within this time, and storage nodes keep
/// their snapshots for longer.
pub const STORE_RETRY_MAX: Duration = Duration::from_mins(5);
/// The same, before the store has ever answered. Its address may be wrong, so the user is told sooner.
pub const FIRST_RETRY_MAX: Duration = Duration::from_mins(1);
/// The same, before the service with the keys of the machine's role has ever answered. Only machines in a
/// cloud have that service, and there it answers at once.
pub const ROLE_RETRY_MAX: Duration = Duration::from_secs(3);
/// The first pause before a request to a bucket is sent again. The pause doubles each time.
pub const STORE_PAUSE_MIN: Duration = Duration::from_millis(100);
/// The longest such pause.
pub const STORE_PAUSE_MAX: Duration = Duration::from_secs(5);
/// When old backups are deleted, an interrupted one stays until it is this much older than the newest one.
pub const INTERRUPTED_KEPT: Duration = Duration::from_secs(7 * 86_400);
