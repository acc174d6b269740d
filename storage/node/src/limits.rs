//! The limits of a storage node.

use std::time::Duration;

// The log.

/// The default size of a segment, of the log and of the state log.
pub const SEGMENT_DEFAULT_BYTES: u64 = 64 << 20;
/// The most free files that each log keeps for later segments.
pub const POOL_MAX: usize = 2;
/// A new file for a segment is filled with zeros in writes of this size. An append may have to wait for one.
pub const FILL_PIECE_BYTES: usize = 256 << 10;
/// The pause after each such write, while the log does not need the file yet.
pub const FILL_PAUSE: Duration = Duration::from_millis(20);
/// How often such a pause checks whether the log has caught up.
pub const FILL_CHECK_EVERY: Duration = Duration::from_millis(2);
/// The most reads of the log from disk at the same time.
pub const READS_MAX: usize = 8;
/// The most requests that wait until they can read the log from disk. Further ones are told to ask another
/// node.
pub const READS_WAITING_MAX: usize = 1024;
/// The pause before the next peer is asked for records, if one does not have them.
pub const FETCH_RETRY: Duration = Duration::from_millis(50);
/// How long a peer may take at first to answer a request for records. Slow peers get more time.
pub const FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The most time that a slow peer gets for one message with records or state. That is enough for a link of
/// 1 KiB/s.
pub const PEER_TIMEOUT_MAX: Duration = Duration::from_mins(10);
/// The shortest time between two reports to the sequencer of how far the log is durable.
pub const REPORT_EVERY: Duration = Duration::from_millis(2);
/// A log gets a *mark* once nothing was written for this long. A mark is an empty batch, which says on disk
/// that everything before it is durable.
pub const MARK_AFTER: Duration = Duration::from_secs(1);

// Lanes.

/// The most bytes that wait to be sent on one lane. If there are more, the peer does not accept what it has
/// asked for, and the lane is closed.
pub const OUTBOX_MAX_BYTES: usize = 128 << 20;
/// One turn adds at most this much to the silence of the active sequencer. A longer gap means that this node
/// was paused, and unread heartbeats may be waiting.
pub const SILENCE_PER_TURN_MAX: Duration = SLEEP_MAX.saturating_mul(2);
/// While this many bytes wait to be sent on a lane, reads of large values fail as busy. So a slow link does
/// not reach [`OUTBOX_MAX_BYTES`].
pub const OUTBOX_BUSY_BYTES: usize = OUTBOX_MAX_BYTES / 2;
/// The bytes that a message needs besides its records or its value.
pub const MESSAGE_HEAD_BYTES: usize = 256;
/// The default size of a lane's *staging region*: the memory into which an engine writes a large value before
/// it asks the node to store it.
pub const STAGING_DEFAULT_BYTES: usize = 32 << 20;
/// The most lanes with a staging region. Further engines wait for a region, and cannot store large values
/// until they have one.
pub const STAGINGS_MAX: usize = 64;

// The start and the end of a node.

/// How long a starting node waits for the disk writes that its previous process has left under way. A disk
/// that takes longer counts as broken.
pub const LOCK_TIMEOUT: Duration = Duration::from_mins(10);
/// How often a waiting node checks whether old writes have ended.
pub const LOCK_RETRY: Duration = Duration::from_millis(10);
/// How often a waiting node logs that it waits for old writes.
pub const LOCK_LOG_EVERY: Duration = Duration::from_secs(10);
/// How long a node that has started waits to hear from a sequencer whether it has missed records. Until then,
/// it is not ready.
pub const WELCOME_TIMEOUT: Duration = Duration::from_secs(3);
/// The shortest time between two starts that a node makes by itself.
pub const RESTART_LEAST: Duration = Duration::from_secs(1);
/// The longest sleep of the main thread. A request to stop is noticed within this time.
pub const SLEEP_MAX: Duration = Duration::from_millis(50);
/// How long an orderly shutdown may take. After that, the node ends anyway. Nothing acknowledged is lost by
/// this.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(5);

// A full disk.

/// The shortest time before a node that has ended because of a full disk starts again. Each start reads its
/// whole log back.
pub const ROOM_RETRY_MIN: Duration = Duration::from_secs(1);
/// The longest time before such a node starts again, however little room there is.
pub const ROOM_RETRY_MAX: Duration = Duration::from_secs(10);
/// How often a node checks how much room its disk has.
pub const ROOM_CHECK_EVERY: Duration = Duration::from_millis(100);

/// No disk loses more free bytes than these from one such check to the next. One with more is checked less
/// often.
pub const ROOM_PER_CHECK_MAX_BYTES: u64 = 1 << 30;

/// The longest pause of a thread that looks for work on the disk, and has found none.
pub const IDLE_LOOK_EVERY: Duration = Duration::from_secs(1);
/// A node's *margin* (`role/room.rs`) has at least this many bytes, unless its disk is small. That covers
/// journals, and the writes that are under way when engines begin to refuse.
pub const MARGIN_BASE_BYTES: u64 = 512 << 20;
/// The margin grows by the bytes of the store divided by this number. A large drop writes many tombstones.
pub const MARGIN_STORE_SHARE: u64 = 32;
/// The largest margin.
pub const MARGIN_MAX_BYTES: u64 = 16 << 30;
/// The margin is at most the size of the disk divided by this number.
pub const MARGIN_DISK_SHARE: u64 = 8;
/// A shortage is severe once less is left than the margin divided by this number.
pub const MARGIN_SEVERE_SHARE: u64 = 3;
/// The same for a dire shortage.
pub const MARGIN_DIRE_SHARE: u64 = 6;
/// Merges leave the margin divided by this number.
pub const MARGIN_UNMERGED_SHARE: u64 = 8;
/// With less than the margin divided by this number, values wait.
pub const MARGIN_LAST_SHARE: u64 = 16;
/// A shortage ends once this part of the margin is to spare, so that it does not come and go with each write.
pub const MARGIN_SLACK_SHARE: u64 = 64;
/// At most the disk divided by this number is kept from small calls for the sake of a merge.
pub const ROOM_FOR_MERGE_SHARE: u64 = 4;
/// A fold needs this many times the bytes of its records: for the journal, for a table file, and as much for
/// a fold since the last look at the disk.
pub const ROOM_FOR_FOLD_FACTOR: u64 = 4;
/// A full disk is logged again if there was room for this long in between.
pub const ROOM_LOG_AFTER: Duration = Duration::from_mins(1);
/// A node creates its reserve file (`reserve.rs`) only if the free room is at least this many times the size
/// of the file.
pub const ROOM_PLENTY: u64 = 3;
/// After the reserve file is deleted, new segments leave some of its room to the embedded database. That part
/// is the size of the file divided by this number.
pub const ROOM_FOR_DATABASE_SHARE: u64 = 4;
/// If fewer bytes than this are free, a failure of the embedded database counts as a full disk. The threads
/// of the database do not say why they failed. When they merge table files, they write files of this size.
pub const ROOM_LEAST_BYTES: u64 = 64 << 20;

/// A disk with fewer free inodes than this counts as full. A merge makes several files at once.
pub const INODES_LEAST: u64 = 32;

// Checks of the disk.

/// How many bytes are read at once when the disk is checked.
pub const SCRUB_PIECE_BYTES: usize = 1 << 20;
/// How long after its start a node begins to check its state store for damage. This early check finds what
/// the disk has lost while the machine was off, before a reader needs it. It does not begin at once, because
/// the start itself reads much.
pub const SCRUB_STORE_AFTER: Duration = Duration::from_secs(10);
/// A large state store is read fast enough for its check to take about this long. So it is checked daily.
pub const SCRUB_STORE_WITHIN: Duration = Duration::from_hours(12);
/// The most bytes per second that such a check reads. That is enough for 10 TiB.
pub const SCRUB_BYTES_PER_S_MAX: u64 = 256 << 20;

// The state store.

/// The longest entry of the state log. A longer write becomes several entries.
pub const FRAGMENT_MAX_BYTES: usize = 256 << 10;
/// The most bytes of writes that are not in the embedded database yet. Further writes wait.
pub const OVERLAY_MAX_BYTES: usize = 64 << 20;
/// The most bytes of write requests that wait for room, in memory or on the disk. Further ones fail as busy.
pub const DELAYED_WRITES_MAX_BYTES: usize = 16 << 20;
/// The most reads of the state store at the same time. Further ones fail as busy.
pub const STATE_READS_MAX: usize = 4096;
/// The memory of the state store's caches, unless the node is given more. One half has recently read or
/// written values, and the other one has blocks of the embedded database.
pub const CACHES_DEFAULT_BYTES: u64 = 64 << 20;
/// The longest binary of a function.
pub const BINARY_MAX_BYTES: u64 = 1 << 30;
/// The most requests for pages of the state that wait at the same time. Further ones fail as busy.
pub const SCANS_MAX: usize = 8;
/// A backup asks for a snapshot of the state at a position of the log. This is how long the node waits for
/// that position. After this time, the node takes the snapshot even if its log has not got there.
pub const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node keeps a snapshot that is not read. As long as it is kept, replaced values take room on the
/// disk.
pub const SNAPSHOT_IDLE_MAX: Duration = Duration::from_mins(15);

// Large values.

/// A cell or a stored value of this length stays in the segments of the state log.
pub const LARGE_LEAST_BYTES: usize = 32 << 10;
/// A large value that is alone in the state log goes to the disk in about this many steps, each of at least
/// one entry. A flush of the log waits for one step at most.
pub const LARGE_WRITE_STEPS: usize = 4;
/// The most bytes of large values that are in the cache because they were written. The largest one fits.
pub const CACHED_LARGE_WRITES_BYTES: usize = 17 << 20;
/// Kept segments may have as much garbage as values, and as much more as fits into this many segments.
pub const KEPT_GARBAGE_SEGMENTS: u64 = 2;
/// How often a node looks for kept segments that it can free or empty.
pub const KEPT_LOOK_EVERY: Duration = Duration::from_millis(250);
/// The most kept segments that are freed each time. A large deletion empties thousands, and neither flushes
/// nor the end of the node should wait for all of them.
pub const KEPT_FREED_MAX: usize = 8;
/// Values move out of a kept segment in batches of about this size. Other writes wait for at most one.
pub const KEPT_MOVED_BYTES: usize = 1 << 20;

// The embedded database.

/// The most writes that the embedded database gets at once.
pub const APPLY_MAX: usize = 1024;
/// By default, a new store gets one part for this many processors. Each part writes and merges on its own.
pub const STORE_PROCESSORS_PER_PART: usize = 4;
/// The least memory of one of a part's two write buffers, and the only size in a store without parts. Each
/// node writes its buffers to table files a little earlier, at a size of its own.
pub const STORE_BUFFER_BYTES: u64 = 16 << 20;
/// The most memory of such a buffer. A node reads it back from the journal after a crash.
pub const STORE_BUFFER_MAX_BYTES: u64 = 64 << 20;
/// Between these limits, a buffer has the memory of its part's block cache divided by this number.
pub const STORE_BUFFER_SHARE: u64 = 8;
/// The filter of a part's bases takes the memory of its block cache divided by this number.
pub const STORE_FILTER_SHARE: u64 = 4;
/// A buffer is also written after a fold of this many keys.
pub const STORE_RUN_KEYS: usize = 16 * 1024;
/// The most full buffers of a keyspace that wait to be written, as they do during a merge. Then writes wait.
/// At four, the database would stop them itself, and for good if its thread has failed.
pub const STORE_FULL_BUFFERS_MAX: usize = 3;
/// With more written buffers than this that are not merged, writes wait for merges. Each read may have to
/// look into all of them. From 20 on, the database would slow writes down itself.
pub const STORE_UNMERGED_MAX: usize = 16;
/// The state store counts as behind if one write, or one cycle of garbage collection, lasts this long. Both
/// usually take less than a second, but may have to wait for a merge.
pub const STORE_LAG_MAX: Duration = Duration::from_mins(1);
/// How often a node looks whether its state store is behind, and how large that is.
pub const STORE_WATCH_EVERY: Duration = Duration::from_secs(1);
/// The journal of the embedded database is flushed once it has gained this many bytes. A flush of the log may
/// have to wait for that.
pub const STORE_JOURNAL_PIECE_BYTES: u64 = 4 << 20;
/// Bytes of the embedded database's journals on disk. It accepts no smaller limit.
pub const STORE_JOURNAL_BYTES: u64 = 64 << 20;
/// The embedded database keeps values from this length on apart from their keys, in files of their own.
/// Merges then move only their keys, but a read needs one more access.
pub const STORE_APART_BYTES: u32 = 1 << 10;
/// The same for a store without parts. If that is large, it frees the room of such values late.
pub const STORE_APART_UNDIVIDED_BYTES: u32 = 4 << 10;
/// The limit of open files for which a node asks. The unit for systemd has the same.
pub const OPEN_FILES_WANTED: u64 = 1 << 16;
/// The embedded database keeps as many files open as the limit divided by this number. The rest is for
/// merges, segments and lanes.
pub const STORE_OPEN_FILES_SHARE: u64 = 4;
/// The most short reads of the embedded database that wait for the disk at the same time. Each takes a
/// thread. The writing thread may have as many of its own.
pub const STORE_READERS: usize = 16;
/// Values from this length on are read on a thread of their own, so that short reads do not wait for them.
pub const STORE_LONG_READ_BYTES: u32 = 256 << 10;
/// Once deleted values make up this fraction of such a file, the file is rewritten without them.
pub const STORE_STALE_SHARE: f32 = 0.4;
/// One merge (compaction) rewrites at most this fraction of those files, because it delays the database's
/// other work.
pub const STORE_REWRITTEN_SHARE: f32 = 0.5;
/// How many bytes of deleted values the embedded database may keep. If there are more, its table files are
/// merged.
pub const STORE_GARBAGE_BYTES: u64 = 4 << 20;
/// A large store may keep more bytes of deleted values: its size divided by this number.
pub const STORE_GARBAGE_SHARE: u64 = 8;
/// The same where a merge takes long, and for long values that may have replaced others.
pub const STORE_COSTLY_GARBAGE_SHARE: u64 = 3;
/// While a node lacks room, this many bytes of deleted values are worth a merge.
pub const STORE_SHORT_GARBAGE_BYTES: u64 = 256 << 10;
/// A large store then waits for more: the bytes of its table files divided by this number.
pub const STORE_SHORT_GARBAGE_SHARE: u64 = 64;
/// The longest pause after a short merge. With it, a small store that deletes all the time is not merged all
/// the time.
pub const STORE_MERGE_PAUSE: Duration = Duration::from_secs(10);
/// The pause after a long merge is this many times as long as the merge. So merges take little of the time of
/// a busy node.
pub const STORE_MERGE_REST_FACTOR: u32 = 30;
/// The longest pause after a long merge.
pub const STORE_MERGE_REST_MAX: Duration = Duration::from_secs(45);
/// A merge of more bytes than this takes long, and needs much room. A store without parts makes none to
/// remove deleted values. Only table files count, which hold the keys and the short values.
pub const STORE_MERGED_MAX_BYTES: u64 = 256 << 20;

// Copies of the state.

/// A member that copies the state pauses while this many bytes wait for its embedded database. Writes of
/// engines may use all of [`OVERLAY_MAX_BYTES`].
pub const COPY_OVERLAY_MAX_BYTES: usize = 8 << 20;
/// The most bytes of state that are copied in one turn of the main thread.
pub const COPY_TURN_BYTES: usize = 1 << 20;
/// A source of a copy is asked until this many of its bytes wait to be merged. So the first source sends the
/// next pages while the others confirm earlier ones.
pub const COPY_AHEAD_BYTES: usize = 1 << 20;
/// How long a source of a copy may take at first to answer. Its embedded database may have to write much
/// before. Slow sources get more time.
pub const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// The first pause before a source that could not answer is asked again. The pause doubles each time.
pub const COPY_RETRY_MIN: Duration = Duration::from_millis(20);
/// The longest pause before such a source is asked again.
pub const COPY_RETRY_MAX: Duration = Duration::from_secs(2);
/// How often the progress of a copy is logged.
pub const COPY_LOG_EVERY: Duration = Duration::from_secs(1);

// Damage.

/// A copy that has not got on for this long counts as standing still. By then, a silent source was given up.
pub const COPY_STILL_AFTER: Duration = Duration::from_secs(20);
/// A copy leaves out no garbage for this long after its first hole. A value that was stored just before the
/// copy began gets its record in far less time.
pub const GARBAGE_LEFT_OUT_AFTER: Duration = Duration::from_secs(3);
/// How often a node looks for damaged values, and whether its copy gets on and has room.
pub const DAMAGE_WATCH_EVERY: Duration = Duration::from_millis(100);
/// The most damaged values that wait to be mended. That is eight lost segments, and at most 24 MiB of keys.
/// With more, the node copies the whole state.
pub const DAMAGED_VALUES_MAX: usize = 16 << 10;
/// The longest pause before the next member is asked for the values that are still damaged.
pub const MEND_RETRY_MAX: Duration = Duration::from_secs(10);
/// If no other member has a damaged value, it is usually garbage, or outdated. It gets this long to go away.
pub const MEND_GIVEN_UP_AFTER: Duration = Duration::from_secs(30);
/// A store that was set aside is removed if room is still short this long after its segments were freed. By
/// then, the node has looked at its disk again.
pub const OLD_STORE_REMOVED_AFTER: Duration = Duration::from_secs(1);

// Refills of the state.

/// A refill begins this long after its cause, so that the writes that are under way have arrived.
pub const REFILL_AFTER: Duration = Duration::from_secs(1);
/// A node whose main thread has stood still for this long may have missed writes.
pub const REFILL_AFTER_PAUSE: Duration = Duration::from_secs(2);
/// The longest time between two refills. A node that is slower than the others can miss a write without
/// noticing.
pub const REFILL_EVERY: Duration = Duration::from_hours(24);
/// After a refill, the next one waits this many times as long as the peers took to answer. So a lane that
/// keeps failing does not keep the disks busy.
pub const REFILL_REST_FACTOR: u32 = 4;
/// The longest pause after a peer has failed in a refill. The first one is [`COPY_RETRY_MIN`].
pub const REFILL_RETRY_MAX: Duration = Duration::from_secs(30);

// Garbage collection.

/// How often a node folds, by default. An object reaches the state store only once in this period, however
/// often it is written. The log holds the records of the last few periods.
pub const FOLD_EVERY: Duration = Duration::from_secs(1);
/// All members learn of a safe point at the same moment. Each waits for a time of its own before it folds:
/// at most the period divided by this number.
pub const FOLD_DELAY_DIVISOR: u32 = 5;
/// A node folds sooner once it has written this many bytes to the log. Otherwise, the records of a busy log
/// would leave its memory before they are folded, and would have to be read back from disk.
pub const FOLD_AFTER_BYTES: u64 = 24 << 20;
/// How long the result of a root with an idempotency key is kept by default, counted from the end of the
/// root.
pub const KEEP_RESULTS: Duration = Duration::from_hours(24);
/// The most bytes of the trimmed log that are kept by default, for members that lag behind. A member that
/// lags further behind copies the state. A node reads all of them when it starts.
pub const LAG_MAX_BYTES: u64 = 16 << 30;
/// This many of those bytes are kept as long as the disk is not full.
pub const LAG_LEAST_BYTES: u64 = 512 << 20;
/// More are kept up to the free bytes of the disk divided by this number.
pub const LAG_ROOM_SHARE: u64 = 4;
/// The most segments that are kept in this way. Each is an open file.
pub const LAG_SEGMENTS_MAX: u64 = 512;
/// Other tasks of the helper wait for at most this many dropped segments. Hundreds are dropped when a member
/// has caught up, and the log must not wait for its next segment until they are deleted.
pub const RECYCLED_FIRST_MAX: usize = 8;
/// Records are collected in memory until they have this many bytes. Then they are folded together, in one
/// batch of the embedded database.
pub const FOLD_PIECE_BYTES: usize = 8 << 20;
/// After this many such folds, the changes are made durable. So a node that crashes folds no more than this
/// again, and a long log is trimmed in steps of this length.
pub const FOLD_SYNC_PIECES: usize = 4;
/// The most bytes of records that are gathered for folding in one turn of the main thread, so that other work
/// is not delayed.
pub const FOLD_TURN_BYTES: usize = 256 << 10;
/// How many stored values are checked after each fold, to see whether a base or a result still names them. A
/// store with a million of them is checked in about an hour.
pub const SWEEP_VALUES: usize = 256;
/// While unused values wait to be deleted, a node remembers the ids of newly stored values, up to this
/// number. If there are more, the wait begins again. That is rare: the wait lasts a few seconds, and only
/// large values count.
pub const STORED_SINCE_ROUND_MAX: usize = 1 << 18;

/// The time between two looks at the node's disk mark. A snapshot that lacks only later writes is not known
/// to be old by the mark. Each look of a busy node is a write to the metadata store.
pub const DISK_MARK_EVERY: Duration = Duration::from_secs(2);

/// How long a new process waits for a twin to answer. The twin looks at its mark twice in that time.
pub const TWIN_ANSWERS_WITHIN: Duration = Duration::from_secs(5);

/// How often a process that may not serve yet asks the metadata store again.
pub const ADMISSION_STEP_EVERY: Duration = Duration::from_millis(200);
