//! The *read set* of an instance: the objects that it has read, and up to where it knows each one. A
//! [checked write](crate::checked) is compared with that.
//!
//! ```text
//! encoding:  floor? u64 | count u32 | (tag u64, position u64, exists u8) …
//! ```

use std::rc::Rc;

use halfmoon_wire::{DecodeError, Reader, SeqNum, Tag, Writer};
use rustc_hash::FxHashMap;

/// The most objects in a read set. Its encoding then has about half a MiB.
const OBJECTS_MAX: usize = 32 * 1024;
/// The bytes of one object in the encoding.
const OBJECT_BYTES: usize = 17;

/// What an instance knows of an object: from its last read, or from a write of its own since.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct LastRead {
    /// The instance has seen all writes of the object up to this position.
    pub(crate) at: SeqNum,
    /// Whether the object existed there. The log forgets a deletion after some time.
    pub(crate) exists: bool,
    /// The number of the [stretch](crate::reread) in which this attempt has made the read. 0: there is none.
    pub(crate) stretch: u32,
}

/// The objects that an instance has read. A copy is cheap until one of the two changes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReadSet {
    objects: Option<Rc<FxHashMap<Tag, LastRead>>>,
    /// Set once the set was full. Every other object then counts as read at this position. So a write may be
    /// refused in vain, but no update is lost.
    floor: Option<SeqNum>,
}

impl ReadSet {
    /// Whether nothing was read.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.objects.is_none() && self.floor.is_none()
    }

    pub(crate) fn find(&self, object: Tag) -> Option<LastRead> {
        let known = self.objects.as_ref().and_then(|all| all.get(&object));
        known.copied().or(self.floor.map(|at| LastRead { at, exists: false, stretch: 0 }))
    }

    /// Notes a read, unless the set knows more of the object.
    pub(crate) fn note(&mut self, object: Tag, read: LastRead) {
        let all = Rc::make_mut(self.objects.get_or_insert_default());
        if all.len() >= OBJECTS_MAX && !all.contains_key(&object) {
            self.floor = all.values().map(|it| it.at).chain(self.floor).min();
            all.clear();
        }
        let known = all.entry(object).or_insert(read);
        if known.at <= read.at {
            *known = read;
        }
    }

    /// Adds what another set knows.
    pub fn extend(&mut self, other: &Self) {
        self.merge(other, |_| 0);
    }

    /// The same. `stretch_of` says in which stretch of this attempt each read counts.
    pub(crate) fn merge(&mut self, other: &Self, stretch_of: impl Fn(LastRead) -> u32) {
        for (object, read) in other.iter() {
            self.note(object, LastRead { stretch: stretch_of(read), ..read });
        }
        self.floor = self.floor.into_iter().chain(other.floor).min();
    }

    fn iter(&self) -> impl Iterator<Item = (Tag, LastRead)> {
        self.objects.iter().flat_map(|all| all.iter()).map(|(object, read)| (*object, *read))
    }

    fn len(&self) -> usize {
        self.objects.as_ref().map_or(0, |all| all.len())
    }

    /// About the length of the encoding.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.len() * OBJECT_BYTES
    }

    /// Appends the encoding.
    pub fn encode(&self, out: &mut Writer<'_>) {
        out.option(self.floor, |out, floor| _ = out.seq(floor));
        out.u32(u32::try_from(self.len()).unwrap_or(u32::MAX));
        let mut all = Vec::from_iter(self.iter());
        all.sort_unstable_by_key(|(object, _)| *object);
        for (object, read) in all {
            out.u64(object.0).seq(read.at).u8(read.exists.into());
        }
    }

    /// Parses an encoding. An empty set has none.
    pub fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (floor, mut all) = (reader.option(Reader::seq)?, FxHashMap::default());
        let mut last = None;
        for _ in 0..reader.count(OBJECTS_MAX)? {
            let object = Tag(reader.u64()?);
            if last.replace(object) >= Some(object) {
                return Err(reader.invalid_value(object.0));
            }
            all.insert(object, LastRead { at: reader.seq()?, exists: reader.flag()?, stretch: 0 });
        }
        let set = Self { objects: (!all.is_empty()).then(|| Rc::new(all)), floor };
        if set.is_empty() { Err(reader.invalid_value(0)) } else { Ok(set) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn read_at(at: u64) -> LastRead {
        LastRead { at: SeqNum(at), exists: true, stretch: 0 }
    }

    #[test]
    fn the_later_read_counts_and_a_copy_does_not_see_it() {
        let mut set = ReadSet::default();
        set.note(Tag(1), read_at(5));
        let copy = set.clone();
        set.note(Tag(1), read_at(9));
        set.extend(&copy);
        assert_eq!((set.find(Tag(1)), copy.find(Tag(1))), (Some(read_at(9)), Some(read_at(5))));
        assert_eq!(set.find(Tag(2)), None);
    }

    #[test]
    fn a_full_set_counts_every_object_as_read_at_its_first_position() {
        let mut set = ReadSet::default();
        (0..=OBJECTS_MAX as u64).for_each(|number| set.note(Tag(number), read_at(7 + number)));
        assert_eq!(set.len(), 1);
        assert_eq!(set.find(Tag(3)).map(|read| read.at), Some(SeqNum(7)));

        let mut bytes = Vec::new();
        set.encode(&mut Writer(&mut bytes));
        let decode = |bytes| ReadSet::decode(&mut Reader::new(bytes, "read set"));
        assert_eq!(decode(&bytes), Ok(set));
        assert!((0..bytes.len()).all(|len| decode(&bytes[..len]).is_err()));
    }
}
