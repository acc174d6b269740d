//! Reads a file from the disk, even if the page cache has it.
//!
//! Reads of the state store rely on the page cache. So a check of the disk goes past that cache, and leaves
//! it as it is. Only if the file system refuses that, the file is dropped from the cache.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use halfmoon_reactor::AlignedBuffer;
use rustix::fs::{Advice, OFlags, fadvise, fcntl_setfl};

use crate::limits::SCRUB_PIECE_BYTES;

/// Calls `visit` with each piece of a file. `visit` returns `false` to stop. Returns whether it has not.
pub(crate) fn reread(path: &Path, visit: impl FnMut(&[u8]) -> bool) -> io::Result<bool> {
    let file = File::open(path)?;
    let is_direct = fcntl_setfl(&file, OFlags::DIRECT).is_ok();
    read_pieces(&file, is_direct, visit)
}

fn read_pieces(
    file: &File,
    mut is_direct: bool,
    mut visit: impl FnMut(&[u8]) -> bool,
) -> io::Result<bool> {
    let file_bytes = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
    let mut buffer = AlignedBuffer::zeroed(SCRUB_PIECE_BYTES);

    for start in (0..file_bytes).step_by(SCRUB_PIECE_BYTES) {
        let (offset, len) = (start as u64, SCRUB_PIECE_BYTES.min(file_bytes - start));
        // A direct read asks for whole blocks. If it fails, that need not mean that the file is damaged.
        is_direct =
            is_direct && file.read_at(buffer.bytes_mut(), offset).is_ok_and(|read| read >= len);

        let piece = &mut buffer.bytes_mut()[..len];
        if !is_direct {
            fcntl_setfl(file, OFlags::empty())?;
            fadvise(file, 0, None, Advice::DontNeed)?;
            file.read_exact_at(piece, offset)?;
        }
        if !visit(piece) {
            return Ok(false);
        }
    }
    Ok(true)
}

#[cfg(test)]
mod tests {
    use std::io::{IoSliceMut, Write as _};

    use rustix::io::{Errno, ReadWriteFlags, preadv2};
    use tempfile::NamedTempFile;

    use super::*;

    /// A file that is on the disk and in the page cache, and its bytes.
    fn written(len: usize) -> (NamedTempFile, Vec<u8>) {
        let bytes: Vec<u8> = (0..251).cycle().take(len).collect();
        let mut file = NamedTempFile::new().unwrap();
        file.write_all(&bytes).unwrap();
        file.as_file().sync_all().unwrap();
        (file, bytes)
    }

    #[test]
    fn files_of_any_length_are_read_whole_with_and_without_direct_reads() {
        for len in [0, 1, 4096, SCRUB_PIECE_BYTES, 2 * SCRUB_PIECE_BYTES + 4097] {
            let (file, bytes) = written(len);
            let mut found = Vec::new();
            let mut collect = |piece: &[u8]| found.write_all(piece).is_ok();
            assert!(reread(file.path(), &mut collect).unwrap());
            assert!(read_pieces(file.as_file(), false, &mut collect).unwrap());
            assert!(found == bytes.repeat(2), "{len} bytes");
        }
    }

    #[test]
    fn a_file_that_loses_its_end_meanwhile_is_an_error() {
        let (file, _) = written(2 * SCRUB_PIECE_BYTES);
        let shorten = |_: &[u8]| file.as_file().set_len(SCRUB_PIECE_BYTES as u64 + 100).is_ok();
        assert_eq!(reread(file.path(), shorten).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn the_page_cache_keeps_the_file_if_direct_reads_are_possible() {
        let is_kept = |(file, _): (NamedTempFile, _)| {
            let (_, is_direct) = halfmoon_reactor::open_direct(file.path(), false).unwrap();
            assert!(reread(file.path(), |_| true).unwrap());
            let read = preadv2(&file, &mut [IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
            read != Err(Errno::AGAIN) || !is_direct
        };
        // The kernel may drop a page at any time, so one miss proves nothing.
        assert!([2 * SCRUB_PIECE_BYTES; 3].into_iter().map(written).any(is_kept));
    }
}
