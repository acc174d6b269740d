//! Reads parts of files in a given order, ahead of their use.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::iter::Peekable;
use std::os::unix::fs::FileExt as _;

use bytes::BytesMut;

use crate::Files;
use crate::ring::{Pending, Ring};

/// The most bytes that are read before they are asked for. This is a segment of the usual size.
pub(crate) const AHEAD_MAX_BYTES: usize = 64 << 20;

/// The most spans that are read before they are asked for. Each keeps a file open.
pub(crate) const AHEAD_MAX: usize = 32;

/// A part of a file.
#[derive(Debug)]
pub struct Span {
    /// The file.
    pub file: File,
    /// Where the part begins.
    pub offset: u64,
    /// Its length in bytes.
    pub len: usize,
}

impl Span {
    /// All that a file has now.
    ///
    /// # Errors
    /// The length of the file cannot be found out.
    pub fn whole(file: File) -> io::Result<Self> {
        let len = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        Ok(Self { file, offset: 0, len })
    }
}

/// Reads spans. An error among them is handed on when its turn has come.
pub struct Reader<I: Iterator> {
    files: Files,
    spans: Peekable<I>,
    /// The reads that are under way, each with its length.
    ahead: VecDeque<(usize, io::Result<Pending<BytesMut>>)>,
    /// The bytes of the last span.
    bytes: BytesMut,
}

impl<I: Iterator<Item = io::Result<Span>>> Reader<I> {
    /// Prepares to read these spans.
    pub fn new(files: Files, spans: I) -> Self {
        Self { files, spans: spans.peekable(), ahead: VecDeque::new(), bytes: BytesMut::new() }
    }

    /// Returns the bytes of the next span.
    ///
    /// # Errors
    /// The span's own error, or that of its read. It is an error if the file ends before the span does, or if
    /// no span is left.
    pub fn read_next(&mut self) -> io::Result<&[u8]> {
        let result = match self.files.0 {
            Some(ring) => self.read_through(ring),
            None => self.read_plainly(),
        };
        result.unwrap_or_else(|| Err(io::Error::other("all spans were read")))?;
        Ok(&self.bytes)
    }

    fn read_plainly(&mut self) -> Option<io::Result<()>> {
        Some(self.spans.next()?.and_then(|Span { file, offset, len }| {
            if self.bytes.len() != len {
                // A new buffer gets zeroed pages from the system. Resizing the old one would fill it with
                // zeros here, which takes longer than the read.
                self.bytes = BytesMut::zeroed(len);
            }
            file.read_exact_at(&mut self.bytes, offset)
        }))
    }

    fn read_through(&mut self, ring: &Ring) -> Option<io::Result<()>> {
        // The last span's memory is free for the next ones.
        self.bytes = BytesMut::new();
        let (_, wanted) =
            self.ahead.pop_front().or_else(|| Some(begin(ring, self.spans.next()?)))?;

        let mut room = AHEAD_MAX_BYTES - self.ahead.iter().map(|(len, _)| len).sum::<usize>();
        while self.ahead.len() < AHEAD_MAX
            && let Some(span) = self.spans.next_if(|span| len_of(span) <= room)
        {
            room -= len_of(&span);
            self.ahead.push_back(begin(ring, span));
        }

        Some(wanted.and_then(Pending::wait).map(|bytes| self.bytes = bytes))
    }
}

fn len_of(span: &io::Result<Span>) -> usize {
    span.as_ref().map_or(0, |span| span.len)
}

fn begin(ring: &Ring, span: io::Result<Span>) -> (usize, io::Result<Pending<BytesMut>>) {
    (len_of(&span), span.map(|Span { file, offset, len }| ring.read(file, offset, len)))
}
