//! Each test runs with plain system calls, and with io_uring if the machine allows it.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, Write as _};

use bytes::Bytes;
use halfmoon_reactor::{AlignedBuffer, BLOCK_BYTES, Backend, Options, Reactor};

use super::reader::{AHEAD_MAX, AHEAD_MAX_BYTES};
use super::ring::PIECE_BYTES;
use super::writer::BEHIND_MAX;
use super::{Files, Reader, Span, Writer};

fn both_ways() -> [Files; 2] {
    [Files::PLAIN, Files::best()]
}

/// Bytes that differ from piece to piece.
fn content(len: usize) -> Vec<u8> {
    let round: Vec<u8> = (0..251).collect();
    let mut bytes = round.repeat(len.div_ceil(round.len()));
    bytes.truncate(len);
    bytes
}

fn span(file: &File, offset: usize, len: usize) -> io::Result<Span> {
    Ok(Span { file: file.try_clone()?, offset: offset as u64, len })
}

#[test]
fn io_uring_is_used_wherever_a_node_would_use_it() {
    let backend = Reactor::new(Options::default()).unwrap().backend();
    assert_eq!(Files::best().0.is_some(), backend == Backend::Uring);
}

#[test]
fn spans_of_any_length_are_read_in_order_and_errors_keep_their_places() {
    let (mut file, content) = (tempfile::tempfile().unwrap(), content(9 * PIECE_BYTES + 7));
    file.write_all(&content).unwrap();
    let mut wanted = vec![(0, content.len()), (5, 0), (3, PIECE_BYTES), (1, PIECE_BYTES + 1)];
    wanted.extend((0..2 * AHEAD_MAX).map(|offset| (offset, 10)));

    for files in both_ways() {
        let bad = [Err(io::ErrorKind::NotFound.into()), span(&file, 1, content.len())];
        let good = wanted.iter().map(|(offset, len)| span(&file, *offset, *len));
        let mut reader = Reader::new(files, bad.into_iter().chain(good));

        assert_eq!(reader.read_next().unwrap_err().kind(), io::ErrorKind::NotFound);
        assert_eq!(reader.read_next().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        for (offset, len) in &wanted {
            assert!(reader.read_next().unwrap() == &content[*offset..][..*len], "{offset} {len}");
        }
        assert!(reader.read_next().is_err());
    }
}

#[test]
fn a_reader_is_only_so_far_ahead() {
    let file = tempfile::tempfile().unwrap();
    file.set_len(AHEAD_MAX_BYTES as u64).unwrap();
    // The reader looks at a span that is too long for it, but does not read it.
    for (len, ahead) in [(1, AHEAD_MAX), (AHEAD_MAX_BYTES / 2 + 1, 2)] {
        for files in both_ways() {
            let taken = Cell::new(0);
            let spans = std::iter::repeat_with(|| span(&file, 0, len));
            let spans = spans.inspect(|_| taken.update(|taken| taken + 1));
            Reader::new(files, spans).read_next().unwrap();
            assert_eq!(taken.get(), 1 + files.0.map_or(0, |_| ahead));
        }
    }
}

#[test]
fn all_writes_are_in_the_file_once_the_writer_has_waited_or_is_dropped() {
    let content = Bytes::from(content(9 * PIECE_BYTES + 7));
    for (files, waits) in both_ways().into_iter().flat_map(|way| [(way, true), (way, false)]) {
        let (file, mut writer) = (tempfile::NamedTempFile::new().unwrap(), Writer::new(files));
        let short = 2 * BEHIND_MAX;
        for at in 0..short {
            writer.write(file.as_file(), at as u64, content.slice(at..=at)).unwrap();
        }
        writer.write(file.as_file(), 0, Bytes::new()).unwrap();
        writer.write(file.as_file(), short as u64, content.slice(short..)).unwrap();

        if waits {
            writer.wait().unwrap()
        } else {
            drop(writer)
        }
        assert!(std::fs::read(file.path()).unwrap() == content);
    }
}

#[test]
fn a_write_may_bypass_the_page_cache() {
    let directory = tempfile::tempdir().unwrap();
    for (index, files) in both_ways().into_iter().enumerate() {
        let path = directory.path().join(index.to_string());
        let (file, _) = halfmoon_reactor::open_direct(&path, true).unwrap();
        let content = content(PIECE_BYTES + BLOCK_BYTES);
        let mut buffer = AlignedBuffer::zeroed(content.len());
        buffer.bytes_mut().copy_from_slice(&content);

        let mut writer = Writer::new(files);
        writer.write(&file, 0, crate::share(buffer)).unwrap();
        writer.wait().unwrap();
        assert!(std::fs::read(path).unwrap() == content);
    }
}

#[test]
fn a_write_that_fails_is_reported_with_its_offset() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let read_only = File::open(file.path()).unwrap();
    for files in both_ways() {
        let mut writer = Writer::new(files);
        let written = writer.write(&read_only, 7, Bytes::from_static(b"x"));
        assert_eq!(written.and_then(|()| writer.wait()).unwrap_err().offset, 7);
    }
}

#[tokio::test]
async fn a_caller_may_be_inside_a_runtime() {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(b"abc").unwrap();
    let mut reader = Reader::new(Files::best(), std::iter::once(Span::whole(file)));
    assert_eq!(reader.read_next().unwrap(), b"abc");
}
