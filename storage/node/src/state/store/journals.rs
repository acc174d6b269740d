//! Repairs the *journals* of the embedded database, its own write-ahead files, before the database is opened.
//! Each journal is cut after its last *sound* batch: one that is complete, and matches its checksum.
//!
//! The database writes its journals through the page cache, and seldom flushes them, because the state log
//! has what they may lack. So after a loss of power, any of their pages may be missing. The database accepts
//! a journal that ends early, but refuses one in which a batch has a wrong checksum.
//!
//! ```text
//! N.jnl:  batch | batch | … | zeros
//! batch:  1 | items u32 | seqno u64 | items | 3 | XXH3 of the items u64 | "FJL" 3
//! item:   2 | type u8 | compression u8 | keyspace u64 | key_len u16 | len u32 | stored_len u32 | key | value
//!         4 | keyspace u64                                                   a keyspace was emptied
//! ```
//!
//! This is the format of fjall 3, the embedded database. All integers are little-endian.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use super::embedded::{SYNCED_KEY, is_unreadable};
use crate::data_dir::sync_dir;
use crate::state::key_value::Synced;

/// What the sound part of a store's journals says.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) struct Journals {
    /// The number of the oldest journal.
    pub(super) first: Option<u64>,
    /// The highest positions in the sync notes ([`SYNCED_KEY`]) before the first damage.
    pub(super) synced: Synced,
    /// How many bytes were cut off, without trailing zeros.
    pub(super) cut_bytes: u64,
}

/// The sound part of one journal, or one sound batch.
#[derive(Default)]
struct SoundPart {
    len: u64,
    /// The highest positions in the sync notes of this part.
    synced: Synced,
}

// The first byte of each part of a journal.
const BATCH_BEGIN: u8 = 1;
const ITEM: u8 = 2;
const BATCH_END: u8 = 3;
const KEYSPACE_EMPTIED: u8 = 4;

/// The last bytes of each batch.
const TRAILER: [u8; 4] = *b"FJL\x03";

/// The length of a batch before its items.
const HEAD_BYTES: usize = 1 + 4 + 8;
/// The length of a batch after its items.
const TAIL_BYTES: usize = 1 + 8 + TRAILER.len();

/// How many bytes are read at a time.
const PIECE_BYTES: usize = 64 << 10;

/// Cuts each journal in a store's directory after its last sound batch.
pub(super) fn repair(store: &Path) -> io::Result<Journals> {
    let mut journals = Journals::default();
    for (number, path) in list(store)? {
        journals.first.get_or_insert(number);
        let sound = read_sound_part(File::open(&path)?)?;
        let has_no_damage_before = journals.cut_bytes == 0;
        if has_no_damage_before {
            journals.synced = journals.synced.max(sound.synced);
        }

        let damaged_bytes = data_after(File::open(&path)?, sound.len)?;
        if damaged_bytes > 0 {
            journals.cut_bytes += damaged_bytes;
            let file = File::options().write(true).open(&path)?;
            file.set_len(sound.len)?;
            file.sync_all()?;
        }
    }

    Ok(journals)
}

/// Returns the number of the journal that the database writes to.
pub(super) fn newest(store: &Path) -> io::Result<u64> {
    Ok(list(store)?.last().map_or(0, |(number, _)| *number))
}

/// The bytes that the journals take. Their lengths say more, because they end with holes.
pub(super) fn bytes_on_disk(store: &Path) -> u64 {
    let files =
        list(store).unwrap_or_default().into_iter().flat_map(|(_, path)| fs::metadata(path));
    files.map(|file| file.blocks() * 512).sum()
}

/// Begins a new journal, and deletes all others. The database must be closed, and its table files must have
/// all its writes.
pub(super) fn replace_with_empty(store: &Path) -> io::Result<()> {
    let old = list(store)?;
    File::create_new(store.join(format!("{}.jnl", newest(store)? + 1)))?.sync_all()?;
    sync_dir(store)?;

    // A sync note counts in full only if no journal up to its own is left. So they go in order, durably.
    for (_, path) in old {
        fs::remove_file(path)?;
        sync_dir(store)?;
    }
    Ok(())
}

/// Lists the journals with their numbers, the oldest first.
fn list(store: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut journals = Vec::new();
    if !store.exists() {
        return Ok(journals);
    }

    for entry in fs::read_dir(store)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".jnl"));
        if let Some(number) = name.and_then(|name| name.parse().ok()) {
            journals.push((number, path));
        }
    }

    journals.sort_unstable();
    Ok(journals)
}

/// The length of the data in a file after `start`, without trailing zeros.
fn data_after(mut file: File, start: u64) -> io::Result<u64> {
    let (mut offset, mut data_end) = (start, start);
    loop {
        // Most of a journal is a hole, which is skipped.
        offset = match rustix::fs::seek(&file, rustix::fs::SeekFrom::Data(offset)) {
            Ok(next_data) => next_data.max(offset),
            Err(rustix::io::Errno::NXIO) => return Ok(data_end - start),
            // The file system does not know where the holes are.
            Err(_) => offset,
        };
        file.seek(SeekFrom::Start(offset))?;

        let mut piece = Vec::with_capacity(PIECE_BYTES);
        (&mut file).take(PIECE_BYTES as u64).read_to_end(&mut piece)?;
        if piece.is_empty() {
            return Ok(data_end - start);
        }
        if let Some(index) = piece.iter().rposition(|byte| *byte != 0) {
            data_end = offset + index as u64 + 1;
        }
        offset += piece.len() as u64;
    }
}

/// Reads a journal up to its last sound batch.
fn read_sound_part(file: File) -> io::Result<SoundPart> {
    let mut reader = BufReader::with_capacity(PIECE_BYTES, file);
    let mut sound = SoundPart::default();
    loop {
        match read_batch(&mut reader) {
            Ok(Some(batch)) => {
                sound.len += batch.len;
                sound.synced = sound.synced.max(batch.synced);
            }
            Ok(None) => return Ok(sound),
            // The end of the file shows up as such an error, too. A sector that cannot be read is treated
            // like a missing one.
            Err(error) if is_unreadable(&error) => return Ok(sound),
            Err(error) => return Err(error),
        }
    }
}

/// Reads a batch. `None` if there is no sound one.
fn read_batch(reader: &mut impl BufRead) -> io::Result<Option<SoundPart>> {
    let mut head = [0; HEAD_BYTES];
    reader.read_exact(&mut head)?;
    let [BATCH_BEGIN, c0, c1, c2, c3, ..] = head else { return Ok(None) };
    let count = u32::from_le_bytes([c0, c1, c2, c3]);

    let mut items = Items { reader, hasher: Xxh3::new(), len: 0, synced: Synced::default() };
    for _ in 0..count {
        if !items.read_item()? {
            return Ok(None);
        }
    }

    let Items { reader, hasher, len, synced } = items;
    let mut tail = [0; TAIL_BYTES];
    reader.read_exact(&mut tail)?;
    let is_sound =
        tail[0] == BATCH_END && tail[1..9] == hasher.digest().to_le_bytes() && tail[9..] == TRAILER;
    let len = (HEAD_BYTES + TAIL_BYTES) as u64 + len;
    Ok(is_sound.then_some(SoundPart { len, synced }))
}

/// Reads the items of a batch.
struct Items<'a, R> {
    reader: &'a mut R,
    /// Computes the checksum of the items so far.
    hasher: Xxh3,
    len: u64,
    /// The positions in the last sync note among the items, if there is one.
    synced: Synced,
}

impl<R: BufRead> Items<'_, R> {
    /// Reads the next item. Returns `false` if the next byte does not begin an item.
    fn read_item(&mut self) -> io::Result<bool> {
        match self.read_array::<1>()? {
            [ITEM] => self.read_pair().map(|()| true),
            [KEYSPACE_EMPTIED] => self.read_array::<8>().map(|_| true),
            _ => Ok(false),
        }
    }

    /// Reads a key with its value. Only a sync note is parsed.
    fn read_pair(&mut self) -> io::Result<()> {
        // These are the 20 bytes from `type` to `stored_len`. Only `key_len` and `stored_len` are needed.
        let [.., k0, k1, _, _, _, _, v0, v1, v2, v3] = self.read_array::<20>()?;
        let key_len = usize::from(u16::from_le_bytes([k0, k1]));
        let value_len = u64::from(u32::from_le_bytes([v0, v1, v2, v3]));
        if key_len != SYNCED_KEY.len() {
            return self.skip(key_len as u64 + value_len);
        }

        let key = self.read_array::<{ SYNCED_KEY.len() }>()?;
        let note_len = usize::try_from(value_len).unwrap_or(usize::MAX);
        if key != *SYNCED_KEY || note_len > Synced::NOTE_BYTES {
            return self.skip(value_len);
        }

        let mut note = [0; Synced::NOTE_BYTES];
        self.read(&mut note[..note_len])?;
        self.synced = Synced::parse(&note[..note_len]);
        Ok(())
    }

    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.read(&mut bytes)?;
        Ok(bytes)
    }

    fn read(&mut self, bytes: &mut [u8]) -> io::Result<()> {
        self.reader.read_exact(bytes)?;
        self.hasher.update(bytes);
        self.len += bytes.len() as u64;
        Ok(())
    }

    /// Reads bytes that are not needed, apart from their checksum.
    fn skip(&mut self, mut len: u64) -> io::Result<()> {
        self.len += len;
        while len > 0 {
            let piece = self.reader.fill_buf()?;
            if piece.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            let skipped = piece.len().min(usize::try_from(len).unwrap_or(usize::MAX));
            self.hasher.update(&piece[..skipped]);
            self.reader.consume(skipped);
            len -= skipped as u64;
        }

        Ok(())
    }
}
