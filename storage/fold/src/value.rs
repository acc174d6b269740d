//! The values that a fold writes to the state store.
//!
//! ```text
//! base:    seq u64 | 0                          the object was deleted
//!          seq u64 | 1 | value                  the object has this value
//!          seq u64 | 2 | id u128                the object has the stored value with this id
//!          seq u64 | 3 | id u128 | patch        the same, with a patch
//!          seq u64 | 4 | id u128 | basis | patch    the same, with what the patch was made for
//! result:  the bytes of a `KeptRoot`
//! reminder: nothing, or for a result: stamp u64 | length of the result u32
//! ```
//!
//! All integers are little-endian.

use halfmoon_wire::patch::Basis;
use halfmoon_wire::payload::{KeptRoot, Stored};
use halfmoon_wire::{DecodeError, Reader, SeqNum, ValueId, Writer, broken};

use crate::key::Kind;
use crate::packed;

/// A short result has fewer bytes. So a store keeps it beside its key, and each merge sees it.
pub const SHORT_BELOW_BYTES: usize = 1 << 10;

/// Whether `a` is at least as new as `b`. Both are values of `key`, which is the key of a base or of a
/// result.
#[must_use]
pub fn is_at_least_as_new(key: &[u8], a: &[u8], b: &[u8]) -> bool {
    if Kind::Result.matches(key) {
        // Once a result has expired, a later root may use the same idempotency key. So the root that began
        // later is newer. For the same root, the value with its end is newer.
        let progress = |stored| {
            KeptRoot::decode(stored).ok().map(|root| (root.init.cursor, root.end.is_some()))
        };
        return progress(a) >= progress(b);
    }
    let seq = |stored| Base::parse(stored).ok().map(|base| base.seq);
    seq(a) >= seq(b)
}

/// The time at which a stored result expires, in ns since 1970. `None` if its root has not ended.
#[must_use]
pub fn expiry_ns(result: &[u8]) -> Option<u64> {
    Some(KeptRoot::decode(result).ok()?.end?.kept_until_ns)
}

/// The time at which an entry expires, if it is a short result (F8 in `lib.rs`). It may be packed.
#[must_use]
pub fn lapses_at(key: &[u8], stored: &[u8]) -> Option<u64> {
    if !Kind::Result.matches(key) {
        return None;
    }
    match packed::expiry_ns(stored) {
        None if stored.len() < SHORT_BELOW_BYTES => {
            short_until(&KeptRoot::decode(stored).ok()?, stored.len())
        }
        packed => packed,
    }
}

/// The same for a result that has `len` bytes. A result is short only if it names no stored value.
pub(crate) fn short_until(kept: &KeptRoot, len: usize) -> Option<u64> {
    let mut is_short = len < SHORT_BELOW_BYTES;
    kept.stored_values(|_| is_short &= broken!(NamingResultLapses));
    kept.end.as_ref().filter(|_| is_short).map(|end| end.kept_until_ns)
}

/// The value of a reminder whose result may be deleted without being read (F5 in `lib.rs`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StampedReminder {
    pub(crate) stamp: u64,
    pub(crate) result_bytes: u32,
}

impl StampedReminder {
    pub(crate) fn encode(self) -> Vec<u8> {
        [&self.stamp.to_le_bytes()[..], &self.result_bytes.to_le_bytes()].concat()
    }

    /// `None` if the reminder has no stamp.
    pub(crate) fn parse(stored: &[u8]) -> Option<Self> {
        let (stamp, len) = stored.split_first_chunk()?;
        let result_bytes = u32::from_le_bytes(len.try_into().ok()?);
        Some(Self { stamp: u64::from_le_bytes(*stamp), result_bytes })
    }
}

/// The value of an object where the log begins, as it is stored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Base<'a> {
    /// The position of the last folded record that writes the object.
    pub seq: SeqNum,
    /// What that record says.
    pub value: BaseValue<'a>,
}

/// The value of a base.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BaseValue<'a> {
    /// The object was deleted.
    Deleted,
    /// The value itself.
    Inline(&'a [u8]),
    /// A large value, which is stored under this id.
    Large(ValueId),
    /// Such a value, with an encoded [patch](halfmoon_wire::patch).
    Patched(ValueId, Option<Basis>, &'a [u8]),
}

impl BaseValue<'_> {
    /// The stored value and the stored patch that the base names.
    pub fn ids(&self) -> impl Iterator<Item = ValueId> + use<> {
        let (value, basis) = match *self {
            Self::Deleted | Self::Inline(_) => (None, None),
            Self::Patched(..) if broken!(ValueDeletedUnderPatch) => (None, None),
            Self::Patched(id, ..) if broken!(StoredPatchDeletedEarly) => (Some(id), None),
            Self::Large(id) => (Some(id), None),
            Self::Patched(id, basis, _) => (Some(id), basis),
        };
        value.into_iter().chain(basis.and_then(|basis| basis.stored_patch))
    }
}

impl<'a> Base<'a> {
    /// The length of a stored base's header, which the value follows.
    pub const HEAD_BYTES: usize = 8 + 1;

    /// The base for a record at `seq` that writes this value. `None` deletes the object.
    #[must_use]
    pub fn of(seq: SeqNum, written: Option<&'a Stored>) -> Self {
        let value = match written {
            None => BaseValue::Deleted,
            Some(Stored::Inline(bytes)) => BaseValue::Inline(bytes),
            Some(Stored::Large(id)) => BaseValue::Large(*id),
            Some(Stored::Patched(it)) => BaseValue::Patched(it.id, it.basis, it.patch.as_bytes()),
        };
        Self { seq, value }
    }

    /// Encodes the base.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let len = if let BaseValue::Inline(value) = self.value {
            value.len()
        } else {
            size_of::<ValueId>()
        };
        let mut bytes = Vec::with_capacity(Self::HEAD_BYTES + len);
        self.encode_into(&mut bytes);
        bytes
    }

    pub(crate) fn encode_into(&self, bytes: &mut Vec<u8>) {
        let mut out = Writer(bytes);
        out.seq(self.seq);
        match self.value {
            BaseValue::Deleted => out.u8(0),
            BaseValue::Inline(value) => out.u8(1).raw(value),
            BaseValue::Large(id) => out.u8(2).u128(id.0),
            BaseValue::Patched(id, None, patch) => out.u8(3).u128(id.0).raw(patch),
            BaseValue::Patched(id, Some(basis), patch) => {
                basis.encode(out.u8(4).u128(id.0));
                out.raw(patch)
            }
        };
    }

    /// Whether a stored base is that of an object which is not deleted.
    #[must_use]
    pub fn has_value(stored: &'a [u8]) -> bool {
        Self::parse(stored).is_ok_and(|base| base.value != BaseValue::Deleted)
    }

    /// Parses a stored base.
    pub fn parse(stored: &'a [u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(stored, "base");
        let seq = reader.seq()?;
        let value = match reader.u8()? {
            0 => BaseValue::Deleted,
            1 => BaseValue::Inline(reader.take_rest()),
            2 => BaseValue::Large(reader.value_id()?),
            3 => BaseValue::Patched(reader.value_id()?, None, reader.take_rest()),
            4 => {
                let (id, basis) = (reader.value_id()?, Basis::decode(&mut reader)?);
                BaseValue::Patched(id, Some(basis), reader.take_rest())
            }
            other => return Err(DecodeError::Value { what: "base", value: u64::from(other) }),
        };
        reader.finish()?;
        Ok(Self { seq, value })
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::InstanceId;
    use halfmoon_wire::payload::{End, Init, Mode, Point, Status};

    use super::*;

    const ROOT: InstanceId = InstanceId(1);

    /// What is stored of a root that began at this cursor.
    fn kept_root(cursor: u64, has_ended: bool) -> Vec<u8> {
        let init = Init {
            root: ROOT,
            cursor: Some(SeqNum(cursor)),
            function: halfmoon_wire::FunctionName::recorded("f"),
            version: [0; 32],
            input: Stored::Inline(Vec::new()),
            fingerprint: 0,
            mode: Mode::Halfmoon,
            read_only: false,
            keeps_result: true,
            trace: None,
            seed: None,
            launch: Default::default(),
            provenance: Default::default(),
            lineage: Default::default(),
            queuing: None,
        };
        let result = Stored::Inline(Vec::new());
        let end = End {
            status: Status::Returned,
            result,
            point: Point::default(),
            kept_until_ns: 0,
            trail: None,
        };
        KeptRoot { init, end: has_ended.then_some(end) }.encode()
    }

    #[test]
    fn a_later_root_with_the_same_key_is_newer_than_the_result_of_an_earlier_one() {
        let key = crate::key::result(ROOT);
        let oldest_first =
            [kept_root(5, false), kept_root(5, true), kept_root(9, false), kept_root(9, true)];
        for pair in oldest_first.windows(2) {
            assert!(is_at_least_as_new(&key, &pair[1], &pair[0]));
            assert!(!is_at_least_as_new(&key, &pair[0], &pair[1]));
        }
    }

    #[test]
    fn an_encoded_base_is_parsed_unchanged_and_an_incomplete_one_is_refused() {
        let basis = Basis { digest: 7, stored_patch: Some(ValueId(8)) };
        let [old, new] = [None, Some(basis)].map(|it| BaseValue::Patched(ValueId(9), it, &[3]));
        let large = BaseValue::Large(ValueId(9));
        for value in [BaseValue::Deleted, BaseValue::Inline(&[1, 2]), large, old, new] {
            let base = Base { seq: SeqNum(5), value };
            let bytes = base.encode();
            assert_eq!(Base::parse(&bytes), Ok(base));
            assert!((0..Base::HEAD_BYTES).all(|len| Base::parse(&bytes[..len]).is_err()));
        }
    }
}
