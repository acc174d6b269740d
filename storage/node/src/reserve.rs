//! Room that a node reserves on its disk for the time when the disk is full.
//!
//! Garbage collection makes room, but it needs some first. The log has to go on to the next safe point, and
//! the embedded database writes what is folded. So a node has a file that is as large as one segment of each
//! log. When the node lacks room (`role/room.rs`), it deletes this file. New segments may then take a part of
//! the room, and the rest is for the database. Once there is plenty of room, the node makes the file again.

use std::fs::{self, File};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::fs::{FallocateFlags, fallocate};

use crate::RoleConfig;
use crate::error::room;
use crate::limits::{ROOM_FOR_DATABASE_SHARE, ROOM_PLENTY};

/// The file that takes up the reserved room. The file exists only while the room is reserved.
#[derive(Clone, Debug)]
pub(crate) struct Reserve {
    path: PathBuf,
    bytes: u64,
    /// Whether the node needs the room now. Clones share this.
    is_needed: Arc<AtomicBool>,
}

impl Reserve {
    pub(crate) fn of(config: &RoleConfig) -> Self {
        let bytes = config.segment_bytes + config.state_segment_bytes;
        Self { path: config.data_dir.join("reserve"), bytes, is_needed: Arc::default() }
    }

    /// Creates the file, if it is missing and the disk has plenty of room. Some file systems cannot reserve
    /// room. Then new segments still leave some for the database, but other programs may take it.
    pub(crate) fn hold(&self) {
        let Some(parent) = self.path.parent() else { return };
        let has_plenty = room(parent).is_some_and(|room| room >= ROOM_PLENTY * self.bytes);
        if self.is_held() || !has_plenty || self.is_needed.load(Ordering::Relaxed) {
            return;
        }

        let made = File::create(&self.path).and_then(|file| {
            fallocate(&file, FallocateFlags::empty(), 0, self.bytes).map_err(Into::into)
        });
        if let Err(error) = made {
            tracing::debug!(%error, path = %self.path.display(), "no room is reserved");
            self.release();
        }
    }

    /// Deletes the file. Returns whether there was one.
    pub(crate) fn release(&self) -> bool {
        fs::remove_file(&self.path).is_ok()
    }

    /// How many free bytes a new segment has to leave to the database.
    pub(crate) fn room_to_leave(&self) -> u64 {
        if self.is_held() { 0 } else { self.bytes / ROOM_FOR_DATABASE_SHARE }
    }

    /// Says whether the node needs the room now. Then the file is not created.
    pub(crate) fn set_needed(&self, is_needed: bool) {
        self.is_needed.store(is_needed, Ordering::Relaxed);
    }

    pub(crate) fn held_bytes(&self) -> u64 {
        fs::metadata(&self.path).map_or(0, |file| file.len())
    }

    fn is_held(&self) -> bool {
        self.path.exists()
    }
}
