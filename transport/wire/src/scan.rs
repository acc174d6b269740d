//! Scans: the keys of a table that begin with a prefix, in order, one page at a time.

use std::ops::Range;

use crate::limits::KEY_MAX_BYTES;
use crate::{DecodeError, Reader, Writer};

/// The most keys of a page.
pub const PAGE_KEYS_MAX: usize = 1000;
/// The most bytes of all keys of a page.
pub const PAGE_MAX_BYTES: usize = 64 * 1024;
/// The longest end of a range of keys. It is longer than a key, so that a range can include the last key.
pub const END_MAX_BYTES: usize = KEY_MAX_BYTES + 1;

/// A part of the keys that a scan finds.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Page {
    /// The keys, in the order of their bytes. There may be few or none, although the scan goes on.
    pub keys: Vec<Vec<u8>>,
    /// The key after which the next page begins. `None`: this page is the last one.
    pub next: Option<Vec<u8>>,
}

impl Page {
    /// The page with as many of these keys as fit. `next` is the key after which the scan goes on if all do.
    pub fn of(keys: impl IntoIterator<Item = Vec<u8>>, next: Option<Vec<u8>>) -> Self {
        let (mut page, mut bytes) = (Self { keys: Vec::new(), next }, 0);
        for key in keys {
            bytes += key.len();
            if page.keys.len() == PAGE_KEYS_MAX || bytes > PAGE_MAX_BYTES {
                page.next = page.keys.last().cloned();
                break;
            }
            page.keys.push(key);
        }
        page
    }

    /// The encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);

        out.u32(u32::try_from(self.keys.len()).unwrap_or(u32::MAX));
        for key in &self.keys {
            out.bytes(key);
        }
        out.option(self.next.as_ref(), |out, next| {
            out.bytes(next);
        });
        bytes
    }

    /// Parses an encoding.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes, "page of a scan");
        let key = |reader: &mut Reader<'_>| Ok(reader.bytes(KEY_MAX_BYTES)?.to_vec());

        let keys = (0..reader.count(PAGE_KEYS_MAX)?).map(|_| key(&mut reader));
        let page = Self { keys: keys.collect::<Result<_, _>>()?, next: reader.option(key)? };
        reader.finish()?;
        Ok(page)
    }
}

/// The keys that begin with `prefix`, and come after the key `after`. Unless the range is empty, its start is
/// no longer than a key.
#[must_use]
pub fn range(prefix: &[u8], after: Option<&[u8]>) -> Range<Vec<u8>> {
    let first = after.map_or_else(Vec::new, |after| match after.len() {
        ..KEY_MAX_BYTES => [after, &[0]].concat(),
        _ => end_of(&after[..KEY_MAX_BYTES]),
    });
    first.max(prefix.to_vec())..end_of(prefix)
}

/// The end of the range of all keys that begin with `prefix`.
#[must_use]
pub fn end_of(prefix: &[u8]) -> Vec<u8> {
    let Some(last) = prefix.iter().rposition(|byte| *byte < u8::MAX) else {
        return vec![u8::MAX; END_MAX_BYTES];
    };
    [&prefix[..last], &[prefix[last] + 1]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_has_exactly_the_keys_with_the_prefix_after_the_given_one() {
        let longest = |last: u8| [&[0xff; KEY_MAX_BYTES - 1][..], &[last]].concat();
        let mut keys = [&b""[..], b"\0", b"a", b"a\0", b"a\xff", b"a\xff\xff", b"b", b"\xff"]
            .map(<[u8]>::to_vec)
            .to_vec();
        keys.extend([longest(0), longest(1), longest(0xff)]);

        for prefix in &keys {
            for after in keys.iter().map(|key| Some(&key[..])).chain([None]) {
                let range = range(prefix, after);
                assert!(range.is_empty() || range.start.len() <= KEY_MAX_BYTES);
                for key in &keys {
                    let is_wanted = key.starts_with(prefix) && Some(&key[..]) > after;
                    assert_eq!(range.contains(key), is_wanted, "{key:?} {prefix:?} {after:?}");
                }
            }
        }
    }

    #[test]
    fn a_full_page_goes_on_after_its_last_key() {
        for (len, fitting) in [(2, PAGE_KEYS_MAX), (KEY_MAX_BYTES, PAGE_MAX_BYTES / KEY_MAX_BYTES)]
        {
            let key = |number: u16| [&number.to_be_bytes()[..], &vec![0; len - 2]].concat();
            let page = Page::of((0..2000).map(key), None);
            assert_eq!((page.keys.len(), page.next.as_ref()), (fitting, page.keys.last()));
            assert_eq!(Page::decode(&page.encode()), Ok(page));
        }
    }
}
