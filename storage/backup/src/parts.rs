//! The *parts* of a backup: the files with its records, and those with the entries of its state store. Each
//! part has about 32 MiB, except for the last one of each kind.
//!
//! A thread of its own writes the parts, so the backup can go on reading from the storage nodes.

use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;

use crate::limits::{LOG_RETRY, PART_BYTES};
use crate::manifest::Part;
use crate::{BackupError, Target};

/// Writes parts of one kind.
pub(crate) struct PartWriter {
    /// The first word of the parts' names: `log` or `state`.
    kind: &'static str,
    /// The number of parts before the current one.
    count: usize,
    /// The current part.
    buffer: Vec<u8>,
    to_thread: SyncSender<FullPart>,
    thread: JoinHandle<Result<Vec<Part>, BackupError>>,
}

/// A part that is ready to be written.
struct FullPart {
    name: String,
    content: Vec<u8>,
}

impl PartWriter {
    pub(crate) fn new(kind: &'static str, target: Target) -> Self {
        let (to_thread, full_parts) = sync_channel::<FullPart>(1);
        let thread = std::thread::spawn(move || {
            let mut written = Vec::new();
            for FullPart { name, content } in full_parts {
                let blake3 = blake3::hash(&content).to_hex().to_string();
                written.push(Part { name: name.clone(), bytes: content.len() as u64, blake3 });
                target.write(&name, content)?;
            }
            Ok(written)
        });
        Self { kind, count: 0, buffer: Vec::new(), to_thread, thread }
    }

    /// Adds bytes to the current part. They must be whole records or entries, because the part may end after
    /// them. Returns the writer for further use, unless writing has failed.
    pub(crate) fn write(self, pieces: &[&[u8]]) -> Result<Self, BackupError> {
        self.write_or_wait(pieces, pause)
    }

    /// Like [`Self::write`]. As long as the thread is behind, this calls `wait` again and again.
    pub(crate) fn write_or_wait(
        mut self,
        pieces: &[&[u8]],
        wait: impl FnMut() -> Result<(), BackupError>,
    ) -> Result<Self, BackupError> {
        for piece in pieces {
            self.buffer.extend_from_slice(piece);
        }
        if self.buffer.len() >= PART_BYTES { self.end_part(wait) } else { Ok(self) }
    }

    /// Writes the last part. Returns all parts.
    pub(crate) fn finish(mut self) -> Result<Vec<Part>, BackupError> {
        if !self.buffer.is_empty() {
            self = self.end_part(pause)?;
        }
        drop(self.to_thread);
        self.thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Gives the current part to the thread, and begins the next one.
    fn end_part(
        mut self,
        mut wait: impl FnMut() -> Result<(), BackupError>,
    ) -> Result<Self, BackupError> {
        self.count += 1;
        let name = format!("{}-{:06}", self.kind, self.count);
        let mut part = FullPart { name, content: std::mem::take(&mut self.buffer) };
        loop {
            match self.to_thread.try_send(part) {
                Ok(()) => return Ok(self),
                Err(TrySendError::Full(refused)) => part = refused,
                Err(TrySendError::Disconnected(_)) => break,
            }
            wait()?;
        }

        // The thread has ended with an error.
        match self.thread.join() {
            Ok(Err(error)) => Err(error),
            Ok(Ok(_)) => unreachable!("the thread ends without an error only after the last part"),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

/// Waits for the thread a little, for a caller that has nothing else to do.
fn pause() -> Result<(), BackupError> {
    std::thread::sleep(LOG_RETRY);
    Ok(())
}

/// Reads a part, and compares its length and checksum with those in the manifest.
pub(crate) fn read(target: &Target, part: &Part) -> Result<Vec<u8>, BackupError> {
    let damaged = |why: String| BackupError::Damaged { place: target.described(&part.name), why };
    let content = target.read(&part.name)?.ok_or_else(|| damaged("it is missing".to_owned()))?;
    if content.len() as u64 != part.bytes {
        return Err(damaged(format!("it has {} bytes instead of {}", content.len(), part.bytes)));
    }
    if blake3::hash(&content).to_hex().as_str() != part.blake3 {
        return Err(damaged("its checksum does not match".to_owned()));
    }

    Ok(content)
}

/// Returns the error for a part whose checksum is right, but whose content does not parse.
pub(crate) fn not_parsed(target: &Target, part: &Part) -> BackupError {
    let why = "its content does not parse".to_owned();
    BackupError::Damaged { place: target.described(&part.name), why }
}

/// Returns the header of an entry of the state store: the lengths of its key and of its value. In a part, the
/// key and the value follow the header.
pub(crate) fn entry_head(key: &[u8], value: &[u8]) -> [u8; 8] {
    let len = |bytes: &[u8]| {
        u32::try_from(bytes.len()).expect("a storage node sends less than 4 GiB").to_le_bytes()
    };
    let mut head = [0; 8];
    head[..4].copy_from_slice(&len(key));
    head[4..].copy_from_slice(&len(value));
    head
}

/// An entry of the state store.
pub(crate) struct Entry<'a> {
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
}

/// Takes the first entry from the content of a part. `None` if it does not parse.
pub(crate) fn take_entry<'a>(content: &mut &'a [u8]) -> Option<Entry<'a>> {
    let key_len = take_len(content)?;
    let value_len = take_len(content)?;
    let key = content.split_off(..key_len)?;
    let value = content.split_off(..value_len)?;
    Some(Entry { key, value })
}

fn take_len(content: &mut &[u8]) -> Option<usize> {
    let (len, rest) = content.split_first_chunk()?;
    *content = rest;
    usize::try_from(u32::from_le_bytes(*len)).ok()
}
