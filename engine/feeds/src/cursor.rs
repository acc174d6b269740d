//! Cursors: where a reader goes on. Readers store them, so their text is a format.
//!
//! ```text
//! FEED.POSITION        FEED is a hash of the cluster's id and the table's name, in 16 hexadecimal digits
//! FEED.POSITION.KEY    a snapshot goes on after this key, which is in base64 for URLs
//! ```

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use halfmoon_wire::SeqNum;
use halfmoon_wire::limits::KEY_MAX_BYTES;

/// The place of a reader in a feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Cursor {
    pub(crate) feed: u64,
    /// The reader has all commits up to here.
    pub position: SeqNum,
    /// Set during a snapshot: the reader has only the keys up to this one.
    pub last_key: Option<Vec<u8>>,
}

/// A text is no cursor.
#[derive(Debug, thiserror::Error)]
#[error("this is not the cursor of an event")]
pub struct NoCursor;

/// Names the feed of a table in one cluster. A restored cluster has another id.
pub(crate) fn feed_id(cluster: u128, table: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&[&cluster.to_le_bytes(), table.as_bytes()].concat())
}

impl fmt::Display for Cursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.{}", self.feed, self.position.0)?;
        self.last_key
            .iter()
            .try_for_each(|key| write!(f, ".{}", BASE64_URL_SAFE_NO_PAD.encode(key)))
    }
}

impl FromStr for Cursor {
    type Err = NoCursor;

    fn from_str(text: &str) -> Result<Self, NoCursor> {
        let parse = || {
            let mut parts = text.splitn(3, '.');
            let feed = u64::from_str_radix(parts.next().filter(|it| it.len() == 16)?, 16).ok()?;
            let position = SeqNum(parts.next()?.parse().ok()?);
            let last_key =
                parts.next().map(|key| BASE64_URL_SAFE_NO_PAD.decode(key)).transpose().ok()?;
            let is_key = last_key.as_ref().is_none_or(|key| key.len() <= KEY_MAX_BYTES);
            is_key.then_some(Self { feed, position, last_key })
        };
        parse().ok_or(NoCursor)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_of_a_cursor_stays_as_readers_have_stored_it() {
        let feed = feed_id(7, "default/t");
        assert_ne!(feed, feed_id(8, "default/t"));
        for (last_key, end) in [(None, ""), (Some(vec![]), "."), (Some(vec![0xff, b'.']), "._y4")] {
            let (cursor, text) = (
                Cursor { feed, position: SeqNum(12), last_key },
                format!("8aee2417298bd98f.12{end}"),
            );
            assert_eq!((cursor.to_string(), text.parse().ok()), (text, Some(cursor)));
        }
        for wrong in
            ["", "12", "1.12", "0000000000000001.", "0000000000000001.-1", "0000000000000001.1.?"]
        {
            assert!(wrong.parse::<Cursor>().is_err(), "{wrong}");
        }
    }
}
