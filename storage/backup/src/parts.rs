//! The *parts* of a backup: the files with its records, and those with the entries of its state store. Each
//! part has about 32 MiB, except for the last one of each kind.
//!
//! A thread of its own writes the parts, so the backup can go on reading from the storage nodes.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::mpsc::{SyncSender, TrySendError, sync_channel};
use std::thread::JoinHandle;

use halfmoon_files::{Files, Reader, Span};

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

/// Reads parts, and compares their lengths and checksums with those in the manifest. `visit` is called with
/// each part and its content, in order.
pub(crate) fn read_each(
    target: &Target,
    parts: &[Part],
    mut visit: impl FnMut(&Part, &[u8]) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let damaged =
        |part: &Part, why| BackupError::Damaged { place: target.described(&part.name), why };
    let missing = |part| damaged(part, "it is missing".to_owned());
    let mut check_and_visit = |part, content: &[u8]| {
        check_len(part, content.len()).map_err(|why| damaged(part, why))?;
        if blake3::hash(content).to_hex().as_str() != part.blake3 {
            return Err(damaged(part, "its checksum does not match".to_owned()));
        }
        visit(part, content)
    };

    let Some(directory) = target.path() else {
        return parts.iter().try_for_each(|part| {
            check_and_visit(part, &target.read(&part.name)?.ok_or_else(|| missing(part))?)
        });
    };

    let mut reader = Reader::new(Files::best(), parts.iter().map(|part| open(directory, part)));
    for part in parts {
        match reader.read_next() {
            Ok(content) => check_and_visit(part, content)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(missing(part)),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                return Err(damaged(part, error.to_string()));
            }
            Err(error) => return Err(target.io_error("read", &part.name, &error)),
        }
    }
    Ok(())
}

/// Opens the file of a part. A file of another length is invalid data, so it is not read into memory.
fn open(directory: &Path, part: &Part) -> io::Result<Span> {
    let span = Span::whole(File::open(directory.join(&part.name))?)?;
    check_len(part, span.len).map_err(|why| io::Error::new(io::ErrorKind::InvalidData, why))?;
    Ok(span)
}

fn check_len(part: &Part, len: usize) -> Result<(), String> {
    if len as u64 == part.bytes {
        return Ok(());
    }
    Err(format!("it has {len} bytes instead of {}", part.bytes))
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
