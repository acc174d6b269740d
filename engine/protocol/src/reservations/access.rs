//! What a transaction does with each of its objects (Q8).

use halfmoon_wire::Tag;
use rustc_hash::FxHashMap;

use super::RESERVATION_OBJECTS_MAX;

/// What the holder of a reservation does with an object.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Access {
    /// It only reads the object. Readers share it.
    Read,
    /// It writes the object outside of a transaction, whatever that has. Such writers share it.
    Write,
    /// It writes the object in a transaction, and shares it with nobody.
    Change,
}

impl Access {
    pub(super) const ALL: [Self; 3] = [Self::Read, Self::Write, Self::Change];

    pub(super) fn clashes_with(self, other: Self) -> bool {
        self != other
            || self == Self::Change
            || self == Self::Read && halfmoon_wire::broken!(ReadersClash)
    }

    pub(super) fn clashing(self) -> impl Iterator<Item = Self> {
        Self::ALL.into_iter().filter(move |other| self.clashes_with(*other))
    }

    /// The access that allows both.
    pub(super) fn with(self, other: Self) -> Self {
        if self == other { self } else { Self::Change }
    }

    pub(crate) fn covers(self, other: Self) -> bool {
        self.with(other) == self
    }
}

/// The objects of a reservation or a claim. There are never more than a claim can name.
#[derive(Clone, Default, Debug)]
pub(super) struct Objects(FxHashMap<Tag, Access>);

impl Objects {
    /// Adds objects, or widens their access. New ones beyond `max` are left out.
    pub(super) fn add_within(
        &mut self,
        max: usize,
        objects: impl IntoIterator<Item = (Tag, Access)>,
    ) {
        let objects = objects.into_iter();
        self.0.reserve(objects.size_hint().0);
        for (object, access) in objects {
            if let Some(known) = self.0.get_mut(&object) {
                *known = known.with(access);
            } else if self.0.len() < max || halfmoon_wire::broken!(ClaimTooLong) {
                self.0.insert(object, access);
            }
        }
    }

    pub(super) fn get(&self, object: Tag) -> Option<Access> {
        self.0.get(&object).copied()
    }

    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Tag, Access)> + Clone {
        self.0.iter().map(|(object, access)| (*object, *access))
    }

    pub(super) fn tags(&self) -> impl Iterator<Item = Tag> {
        self.0.keys().copied()
    }

    /// Those that `other` lacks, or has with too narrow an access.
    pub(super) fn beyond(&self, other: &Self) -> impl Iterator<Item = (Tag, Access)> {
        self.iter().filter(|(object, own)| !other.get(*object).is_some_and(|it| it.covers(*own)))
    }

    pub(super) fn clash_with(&self, other: &Self) -> bool {
        self.iter().any(|(object, own)| other.get(object).is_some_and(|it| it.clashes_with(own)))
    }
}

impl FromIterator<(Tag, Access)> for Objects {
    fn from_iter<I: IntoIterator<Item = (Tag, Access)>>(objects: I) -> Self {
        let mut all = Self::default();
        all.add_within(RESERVATION_OBJECTS_MAX, objects);
        all
    }
}
