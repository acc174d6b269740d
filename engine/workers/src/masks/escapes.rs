//! Undoes the escapes of addresses, string literals and HTML, and remembers where each byte has come from.

use std::borrow::Cow;
use std::ops::Range;

/// A text in which some escapes may be undone.
pub(super) struct View<'a> {
    bytes: Cow<'a, [u8]>,
    /// Where each byte begins in the original text, and where that ends. `None`: this is the original.
    origins: Option<Vec<u32>>,
}

/// What an escape stands for.
enum Unescaped {
    Byte(u8),
    Character(char),
}

/// Reads an escape after its first byte. Returns what it stands for, and the number of bytes that are read.
type Parser = fn(&[u8]) -> Option<(Unescaped, usize)>;

/// Each kind of escapes, by its first byte.
const KINDS: [(u8, Parser); 3] =
    [(b'%', after_percent), (b'\\', after_backslash), (b'&', after_ampersand)];

impl<'a> View<'a> {
    pub(super) const fn of(text: &'a [u8]) -> Self {
        Self { bytes: Cow::Borrowed(text), origins: None }
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// The bytes of the original text that these have come from.
    pub(super) fn in_original(&self, range: Range<usize>) -> Range<usize> {
        self.origin(range.start)..self.origin(range.end)
    }

    fn origin(&self, at: usize) -> usize {
        self.origins.as_ref().map_or(at, |origins| origins[at] as usize)
    }

    /// For each kind of escapes in this view, one without them.
    pub(super) fn unescaped(&self) -> impl Iterator<Item = View<'static>> {
        let present = KINDS.into_iter().filter(|(first, _)| self.bytes.contains(first));
        present.map(|kind| self.without(kind)).filter(|view| view.bytes.len() < self.bytes.len())
    }

    fn without(&self, (first, parse): (u8, Parser)) -> View<'static> {
        let (mut bytes, mut origins, mut at) = (Vec::new(), Vec::new(), 0);
        while let Some(&byte) = self.bytes.get(at) {
            let escape = (byte == first).then(|| parse(&self.bytes[at + 1..])).flatten();
            let (unescaped, len) = escape.unwrap_or((Unescaped::Byte(byte), 0));
            match unescaped {
                Unescaped::Byte(byte) => bytes.push(byte),
                Unescaped::Character(it) => bytes.extend(it.encode_utf8(&mut [0; 4]).bytes()),
            }
            origins.resize(bytes.len(), self.origin(at) as u32);
            at += 1 + len;
        }
        origins.push(self.origin(at) as u32);
        View { bytes: bytes.into(), origins: Some(origins) }
    }
}

fn number(digits: &[u8], radix: u32) -> Option<u32> {
    u32::from_str_radix(str::from_utf8(digits).ok()?, radix).ok()
}

/// The bytes before `end`, if that comes within the length of any escape.
fn until(text: &[u8], end: u8) -> Option<&[u8]> {
    text.get(..text.iter().take(10).position(|byte| *byte == end)?)
}

fn after_percent(rest: &[u8]) -> Option<(Unescaped, usize)> {
    Some((Unescaped::Byte(number(rest.get(..2)?, 16)? as u8), 2))
}

fn after_backslash(rest: &[u8]) -> Option<(Unescaped, usize)> {
    let hex = |at: usize, len: usize| number(rest.get(at..at + len)?, 16);
    let (code, len) = match rest {
        [b'x', ..] => return Some((Unescaped::Byte(hex(1, 2)? as u8), 3)),
        [b'u', b'{', rest @ ..] => {
            let digits = until(rest, b'}')?;
            (number(digits, 16)?, digits.len() + 3)
        }
        // JSON writes a character beyond 16 bits as two surrogates.
        [b'u', ..] => match (hex(1, 4)?, hex(7, 4)) {
            (high @ 0xd800..0xdc00, Some(low @ 0xdc00..0xe000)) => {
                (0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00), 11)
            }
            (code, _) => (code, 5),
        },
        [b'U', ..] => (hex(1, 8)?, 9),
        [b'n', ..] => (0x0a, 1),
        [b'r', ..] => (0x0d, 1),
        [b't', ..] => (0x09, 1),
        [b'b', ..] => (0x08, 1),
        [b'f', ..] => (0x0c, 1),
        [b'0', ..] => (0, 1),
        [other, ..] if !other.is_ascii_alphanumeric() => return Some((Unescaped::Byte(*other), 1)),
        _ => return None,
    };
    Some((Unescaped::Character(char::from_u32(code)?), len))
}

fn after_ampersand(rest: &[u8]) -> Option<(Unescaped, usize)> {
    let name = until(rest, b';')?;
    let character = match name {
        b"amp" => '&',
        b"lt" => '<',
        b"gt" => '>',
        b"quot" => '"',
        b"apos" => '\'',
        [b'#', b'x' | b'X', digits @ ..] => char::from_u32(number(digits, 16)?)?,
        [b'#', digits @ ..] => char::from_u32(number(digits, 10)?)?,
        _ => return None,
    };
    Some((Unescaped::Character(character), name.len() + 1))
}
