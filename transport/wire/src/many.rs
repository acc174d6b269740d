//! Reads of many objects at once: their keys, and the values that were found.

use crate::limits::KEY_MAX_BYTES;
use crate::{DecodeError, Reader, Writer};

/// The most keys of one read. Each may take a request to a storage node.
pub const KEYS_MAX: usize = 256;
/// The most bytes of all values of one read. They are copied, and may have to be logged as one value.
pub const VALUES_MAX_BYTES: usize = 8 << 20;
/// What a function is told if the values are longer than that.
pub const TOO_LONG: &str = "the values have more than 8 MiB together; read fewer at once";

/// Encodes at most [`KEYS_MAX`] keys.
#[must_use]
pub fn encode_keys(keys: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = Writer(&mut bytes);

    out.u32(u32::try_from(keys.len()).unwrap_or(u32::MAX));
    for key in keys {
        out.bytes(key);
    }
    bytes
}

/// Parses what [`encode_keys`] has written.
pub fn decode_keys(bytes: &[u8]) -> Result<Vec<&[u8]>, DecodeError> {
    decode(Reader::new(bytes, "keys of a read"), |reader| reader.bytes(KEY_MAX_BYTES))
}

/// Encodes the value of each key. `None` stands for an object that does not exist.
#[must_use]
pub fn encode_values<V: AsRef<[u8]>>(values: impl ExactSizeIterator<Item = Option<V>>) -> Vec<u8> {
    let mut bytes = Vec::new();
    let mut out = Writer(&mut bytes);

    out.u32(u32::try_from(values.len()).unwrap_or(u32::MAX));
    for value in values {
        out.option(value, |out, value| {
            out.bytes(value.as_ref());
        });
    }
    bytes
}

/// Parses what [`encode_values`] has written.
pub fn decode_values(bytes: &[u8]) -> Result<Vec<Option<&[u8]>>, DecodeError> {
    decode(Reader::new(bytes, "values of a read"), |reader| {
        reader.option(|reader| reader.bytes(VALUES_MAX_BYTES))
    })
}

fn decode<'a, T>(
    mut reader: Reader<'a>,
    item: impl Fn(&mut Reader<'a>) -> Result<T, DecodeError>,
) -> Result<Vec<T>, DecodeError> {
    let items = (0..reader.count(KEYS_MAX)?).map(|_| item(&mut reader));
    let items = items.collect::<Result<_, _>>()?;
    reader.finish()?;
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_empty_value_is_not_an_absent_one() {
        let values = [Some(&b""[..]), None, Some(b"v")];
        assert_eq!(decode_values(&encode_values(values.into_iter())).unwrap(), values);
    }

    #[test]
    fn keys_beyond_a_limit_do_not_parse() {
        let longest = &[7; KEY_MAX_BYTES][..];
        assert_eq!(decode_keys(&encode_keys(&[longest; KEYS_MAX])).unwrap(), [longest; KEYS_MAX]);
        assert!(decode_keys(&encode_keys(&[longest; KEYS_MAX + 1])).is_err());
        assert!(decode_keys(&encode_keys(&[&[7; KEY_MAX_BYTES + 1]])).is_err());
    }
}
