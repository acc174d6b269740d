//! The text of a file to import: converted to UTF-8, with the numbers of its lines.

use std::io::{BufRead as _, BufReader, Cursor, Read};

use anyhow::{Context as _, anyhow, ensure};
use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;
use halfmoon_api::objects::BATCH_MAX_BYTES;
use halfmoon_cluster::output::with_causes;

use crate::commands::table::objects::one_line;

/// The most bytes of a line or a row. Every line of an export fits.
pub(super) const ROW_MAX_BYTES: usize = BATCH_MAX_BYTES;
/// The bytes that are read at once.
const BUFFER_BYTES: usize = 64 * 1024;

/// A text whose lines end with LF, CRLF or CR.
pub(super) struct Text<'a> {
    reader: BufReader<Box<dyn Read + 'a>>,
    /// The number of the line that has the next byte.
    line: u64,
    /// The number of the line on which the present row has begun.
    row_line: u64,
    follows_cr: bool,
}

impl<'a> Text<'a> {
    /// `label` names the encoding. A byte order mark goes before it.
    pub(super) fn open(input: impl Read + 'a, label: Option<&str>) -> anyhow::Result<Self> {
        let named = label.map(|label| {
            Encoding::for_label_no_replacement(label.as_bytes())
                .with_context(|| format!("there is no encoding {label}"))
        });

        // UTF-8 is passed on as it is, so that wrong bytes are found, and not replaced.
        let mut decoded = DecodeReaderBytesBuilder::new()
            .encoding(named.transpose()?.filter(|it| *it != encoding_rs::UTF_8))
            .bom_override(true)
            .utf8_passthru(true)
            .strip_bom(true)
            .build(input);

        // The format and the delimiter are found in the first bytes. So these have to come in one piece.
        let mut first = Vec::new();
        decoded.by_ref().take(BUFFER_BYTES as u64).read_to_end(&mut first)?;
        let decoded = Cursor::new(first).chain(decoded);
        let reader = BufReader::with_capacity(BUFFER_BYTES, Box::new(decoded) as Box<dyn Read>);
        Ok(Self { reader, line: 1, row_line: 1, follows_cr: false })
    }

    /// The next bytes. They are empty at the end.
    pub(super) fn peek(&mut self) -> anyhow::Result<&[u8]> {
        Ok(self.reader.fill_buf()?)
    }

    /// Goes on after this many of the bytes that [`Self::peek`] has returned.
    pub(super) fn consume(&mut self, len: usize) {
        for byte in &self.reader.buffer()[..len] {
            self.line += u64::from(*byte == b'\r' || *byte == b'\n' && !self.follows_cr);
            self.follows_cr = *byte == b'\r';
        }
        self.reader.consume(len);
    }

    /// Goes to the beginning of the next row. Returns its first byte that is no space, or `None` at the end.
    pub(super) fn skip_blank_lines(&mut self) -> anyhow::Result<Option<u8>> {
        while matches!(self.peek()?, [b'\r' | b'\n', ..]) {
            self.consume(1);
        }
        self.row_line = self.line;
        let next = self.peek()?;
        Ok(next.trim_ascii_start().first().or(next.first()).copied())
    }

    /// The next line that is not blank, without its end.
    pub(super) fn next_line(&mut self) -> anyhow::Result<Option<Vec<u8>>> {
        let mut line = Vec::new();
        while line.trim_ascii().is_empty() {
            if self.skip_blank_lines()?.is_none() {
                return Ok(None);
            }
            line.clear();
            while !matches!(self.peek()?, [] | [b'\r' | b'\n', ..]) {
                let next = self.peek()?;
                let len = next.iter().position(|byte| matches!(byte, b'\r' | b'\n'));
                let len = len.unwrap_or(next.len());
                line.extend_from_slice(&next[..len]);
                self.consume(len);
                ensure!(line.len() <= ROW_MAX_BYTES, "it has more than {ROW_MAX_BYTES} bytes");
            }
        }
        Ok(Some(line))
    }

    /// The number of the line on which the present row has begun.
    pub(super) const fn row_line(&self) -> u64 {
        self.row_line
    }

    /// An error of the present row, with the number of its line. It may quote the file, so it is escaped.
    pub(super) fn locate(&self, error: &anyhow::Error) -> anyhow::Error {
        anyhow!("line {}: {}", self.row_line, one_line(with_causes(error).as_bytes()))
    }
}

/// Refuses what no text has. UTF-16 without a byte order mark would pass for UTF-8, but for its zeros.
pub(super) fn utf8(bytes: &[u8]) -> anyhow::Result<&str> {
    let text = str::from_utf8(bytes).ok().filter(|text| !text.contains('\0')).context(
        "the text is not UTF-8; name its encoding, such as with --encoding windows-1252 or utf-16le. Save a \
         workbook as CSV, and unpack a compressed file",
    )?;
    ensure!(
        !text.contains('\x1a'),
        "it has a Ctrl-Z, with which old programs end a file; remove that"
    );
    Ok(text)
}

/// Says what is wrong with one line of JSON. The parser would call it line 1.
pub(super) fn json_error(error: &serde_json::Error) -> String {
    error.to_string().replace(" at line 1 column ", " at column ")
}
