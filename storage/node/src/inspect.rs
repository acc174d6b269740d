//! Reads the directory of a storage node from outside the node, for tools that check a cluster's disks.
//!
//! The log can be read while the node runs. The result is then the log as it was at some moment. The state
//! store can be read only while the node is stopped, because only one process can use the embedded database.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;

use halfmoon_files::Files;
use halfmoon_fold::{Base, key};
use halfmoon_log::limits::TAIL_MAX_BYTES;
use halfmoon_log::{Contents, LogConfig, LogId, Recovered, extract};
use halfmoon_wire::payload::KeptRoot;
use halfmoon_wire::{
    Epoch, InstanceId, NodeId, ObjectKey, RecordRef, Records, SeqNum, ValueId, WriteRank,
};

use crate::NodeError;
use crate::data_dir::{DataDir, Identity};
use crate::host::PutReader;
use crate::segment_dir::{EmptyLog, SegmentDir};
use crate::state::{AllPairs, LoggedWrites, StateEntry, damaged_files};

/// How many times the log of a running node is read, at most, if it seems damaged. A batch that was read in
/// the middle of its write is whole the next time.
const TRIES_MAX: u32 = 5;

/// The contents of a node's directory. No node can start with the directory while this value exists.
#[derive(Debug)]
pub struct Inspection {
    root: PathBuf,
    identity: Identity,
    log: Recovered,
    segments: usize,
    /// The lock; `None` while a node holds it.
    directory: Option<DataDir>,
}

/// An item in the state store.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "one item exists at a time")]
pub enum StateItem<'a> {
    /// The current value of an object that is written log-free. `None` if it was deleted.
    Cell {
        /// The object.
        object: ObjectKey<'a>,
        /// The place of the value in the order of writes.
        rank: WriteRank,
        /// The value.
        value: Option<&'a [u8]>,
    },
    /// An immutable value.
    Value {
        /// The object.
        object: ObjectKey<'a>,
        /// The id of the stored value.
        id: ValueId,
        /// The value.
        value: &'a [u8],
    },
    /// The value of an object where the log begins.
    Base {
        /// The object.
        object: ObjectKey<'a>,
        /// The value, and the position that it stands for.
        base: Base<'a>,
    },
    /// The kept result of a root with an idempotency key.
    Result {
        /// The root.
        root: InstanceId,
        /// The Init and the end of the root.
        past: KeptRoot,
    },
    /// The binary of a function.
    Binary {
        /// The BLAKE3 hash that identifies it.
        hash: [u8; 32],
        /// Whether all of its bytes are here, and match the hash. If some are missing, this node has not
        /// acknowledged the binary.
        whole: bool,
        /// Whether all of its bytes are here, and do not match the hash.
        damaged: bool,
    },
    /// A key with a value that no release has written.
    Unknown {
        /// The key.
        key: &'a [u8],
    },
}

impl Inspection {
    /// Reads the log in a node's directory. Changes nothing.
    ///
    /// # Errors
    /// Fails if the directory does not belong to a node, or if its log is damaged.
    pub fn open(root: &Path) -> Result<Self, NodeError> {
        let path = root.join("identity");
        let identity = Identity::read(&path)?.ok_or_else(|| {
            NodeError::directory("read", &path)(std::io::ErrorKind::NotFound.into())
        })?;
        let directory = match DataDir::open(root) {
            Ok(directory) => Some(directory),
            Err(NodeError::Locked { .. }) => None,
            Err(error) => return Err(error),
        };
        let log_dir = SegmentDir::open_read_only(root.join("log"));

        let is_running = directory.is_none();
        if !is_running {
            // The node's last process may have left writes under way.
            let stop = AtomicBool::new(false);
            log_dir.wait_for_writes(&stop)?;
            SegmentDir::open_read_only(root.join("state")).wait_for_writes(&stop)?;
        }

        let config = log_config(identity.log, Contents::Records);
        let mut tries = if is_running { TRIES_MAX } else { 1 };
        let (log, segments) = loop {
            tries -= 1;
            match log_dir.scan(Files::best(), config, EmptyLog::IsDamaged, |_| {}) {
                Ok((log, segments)) => break (log, segments.len()),
                Err(error) if tries == 0 => return Err(error),
                Err(_) => {}
            }
        };
        Ok(Self { root: root.to_owned(), identity, log, segments, directory })
    }

    /// The node that the directory belongs to.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.identity.node
    }

    /// The id of the node's cluster.
    #[must_use]
    pub const fn cluster(&self) -> u128 {
        self.identity.cluster
    }

    /// Whether the node runs.
    #[must_use]
    pub const fn is_running(&self) -> bool {
        self.directory.is_none()
    }

    /// Whether the node has all of the state, from the start or because it has copied it.
    #[must_use]
    pub const fn has_state(&self) -> bool {
        self.identity.has_all_state
    }

    /// The highest epoch that the node has promised.
    #[must_use]
    pub const fn promised(&self) -> Epoch {
        self.log.summary().promised
    }

    /// The epoch of the last record; 0 if the log is empty.
    #[must_use]
    pub fn last_epoch(&self) -> Epoch {
        self.log.summary().last_epoch()
    }

    /// The last position of the log.
    #[must_use]
    pub const fn end(&self) -> SeqNum {
        self.log.summary().end
    }

    /// The last position that the log has trimmed. The node may still have earlier records.
    #[must_use]
    pub const fn trimmed(&self) -> SeqNum {
        self.log.summary().trimmed
    }

    /// The number of files of the log.
    #[must_use]
    pub const fn segments(&self) -> usize {
        self.segments
    }

    /// Calls `visit` with every record of the log, in order. Each checksum is compared.
    ///
    /// # Errors
    /// A file cannot be read, or has changed since the directory was opened.
    pub fn records(&self, mut visit: impl FnMut(RecordRef<'_>)) -> Result<(), NodeError> {
        let log_dir = SegmentDir::open_read_only(self.root.join("log"));
        let mut records = Vec::new();
        log_dir.read_runs(Files::best(), &self.log, |run, bytes| {
            let damaged = || NodeError::Damaged {
                segment: run.segment,
                offset: run.offset,
                what: "it has changed since the directory was opened".to_owned(),
            };

            records.clear();
            let (log, from) = (self.identity.log, run.first);
            let last = extract(log, run, bytes, from, usize::MAX, &mut records);
            if last != Some(run.last) {
                return Err(damaged());
            }
            for record in Records::new(&records) {
                visit(record.map_err(|_| damaged())?);
            }
            Ok(())
        })
    }

    /// Lists the damaged files of the node's state store. Other members have their contents, and the node
    /// copies them once it runs. `progress` gets the bytes that were read, and those of all files.
    ///
    /// # Errors
    /// The same as for [`Self::state`].
    pub fn damaged_files(&self, progress: impl FnMut(u64, u64)) -> Result<Vec<PathBuf>, NodeError> {
        if self.is_running() {
            return Err(NodeError::Locked { path: self.root.clone() });
        }
        damaged_files(&self.root.join("store"), self.identity.parts, progress)
    }

    /// Calls `visit` with every item in the state store. The embedded database is opened as the node does at
    /// its start.
    ///
    /// # Errors
    /// [`NodeError::Locked`] if the node runs; another error if the store is damaged.
    pub fn state(&self, mut visit: impl FnMut(StateItem<'_>)) -> Result<(), NodeError> {
        let mut reader = self.read_state()?;
        while reader.key().is_some() {
            reader.advance(&mut visit)?;
        }
        Ok(())
    }

    /// Opens the state store, to read it key by key.
    ///
    /// # Errors
    /// The same as for [`Self::state`].
    pub fn read_state(&self) -> Result<StateReader, NodeError> {
        if self.is_running() {
            return Err(NodeError::Locked { path: self.root.clone() });
        }

        let state_dir = SegmentDir::open_read_only(self.root.join("state"));
        let config = log_config(self.identity.state, Contents::Opaque);
        let mut puts = PutReader::default();
        let (log, _) =
            state_dir.scan(Files::best(), config, EmptyLog::IsDamaged, |batch| puts.take(batch))?;

        // A node that is copying the state may lack what the copy will still bring.
        let trimmed = if self.identity.has_all_state { log.summary().trimmed.0 } else { 0 };
        let written = LoggedWrites { trimmed, puts: &puts.finish()? };
        let mut pairs = AllPairs::open(&self.root.join("store"), self.identity.parts, written)?;
        Ok(StateReader { next: pairs.take()?, pairs, binary: BinaryCheck::default() })
    }
}

/// Reads a state store in the order of its keys, so that several stores can be compared side by side.
pub struct StateReader {
    pairs: AllPairs,
    next: Option<crate::Pair>,
    binary: BinaryCheck,
}

impl StateReader {
    /// The bytes of the store's files.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.pairs.bytes()
    }

    /// The next key, as it is stored. `None` at the end.
    #[must_use]
    pub fn key(&self) -> Option<&[u8]> {
        self.next.as_ref().map(|(key, _)| &**key)
    }

    /// Moves past the next key, and calls `visit` with its item, if it has one. A binary is visited some time
    /// after its last key. Returns the bytes of the key and its value.
    ///
    /// # Errors
    /// The store is damaged.
    pub fn advance(&mut self, mut visit: impl FnMut(StateItem<'_>)) -> Result<u64, NodeError> {
        let Some((key, stored)) = self.next.take() else { return Ok(0) };
        match StateEntry::parse(&key, &stored) {
            Some(StateEntry::Cell { object, rank, value }) => {
                visit(StateItem::Cell { object, rank, value });
            }
            Some(StateEntry::Value { object, id, value }) => {
                visit(StateItem::Value { object, id, value });
            }
            Some(StateEntry::Base { object, base }) => visit(StateItem::Base { object, base }),
            Some(StateEntry::Result { root, past }) => visit(StateItem::Result { root, past }),
            Some(StateEntry::Piece { hash, offset, total, bytes }) => {
                if let Some(previous) = self.binary.add_piece(hash, offset, total, bytes) {
                    visit(previous);
                }
            }
            Some(StateEntry::Reminder) => {}
            // Such keys are about the embedded database itself, as `!synced` is.
            None if key.first() == Some(&b'!') => {}
            None => visit(StateItem::Unknown { key: &key }),
        }

        self.next = self.pairs.take()?;
        if self.next.is_none()
            && let Some(last) = self.binary.finish()
        {
            visit(last);
        }
        Ok((key.len() + stored.len()) as u64)
    }

    /// Whether the store has this stored value, before or after the next key.
    ///
    /// # Errors
    /// The store is damaged.
    pub fn has_value(&self, object: ObjectKey<'_>, id: ValueId) -> Result<bool, NodeError> {
        self.pairs.contains(&key::value(object, id))
    }
}

/// The settings for reading a log. The size of a segment is only needed for writing.
fn log_config(id: LogId, contents: Contents) -> LogConfig {
    LogConfig { id, segment_bytes: 0, contents, tail_bytes: TAIL_MAX_BYTES }
}

/// Joins the pieces of binaries, and checks each binary. The pieces arrive in the order of their keys.
#[derive(Default)]
struct BinaryCheck {
    /// The hash in the keys of the current binary.
    hash: Option<[u8; 32]>,
    /// Computes the hash of the pieces so far.
    hasher: blake3::Hasher,
    /// Where the next piece has to begin.
    next_offset: u64,
    /// The length of the whole binary.
    total: u64,
    has_gap: bool,
}

impl BinaryCheck {
    /// Adds the next piece. If it belongs to another binary, returns the result for the one before.
    fn add_piece(
        &mut self,
        hash: [u8; 32],
        offset: u64,
        total: u64,
        bytes: &[u8],
    ) -> Option<StateItem<'static>> {
        let mut previous = None;
        if self.hash != Some(hash) {
            previous = self.finish();
            *self = Self { hash: Some(hash), total, ..Self::default() };
        }

        self.has_gap |= offset != self.next_offset || total != self.total;
        self.hasher.update(bytes);
        self.next_offset += bytes.len() as u64;
        previous
    }

    /// Returns the result for the current binary, if there is one.
    fn finish(&mut self) -> Option<StateItem<'static>> {
        let hash = self.hash.take()?;
        let is_complete = !self.has_gap && self.next_offset == self.total;
        let whole = is_complete && self.hasher.finalize().as_bytes() == &hash;
        Some(StateItem::Binary { hash, whole, damaged: is_complete && !whole })
    }
}
