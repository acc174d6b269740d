//! The parts of a JSON text, and which of its fields a type does not know.
//!
//! A field that a new value lacks may have been removed on purpose, such as an entry of a map. It may have
//! another name now, too. Only the type can tell. So the type is *probed*: it reads the stored value with
//! nonsense in that field. If it does not mind, it does not know the field. Such a field is
//! kept, unless the program has declared it as removed.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Range;

use halfmoon_channel::broken;
use serde_json::value::RawValue;

use super::exact::DEPTH_MAX;
use super::shapes::has_all_shapes;

/// No type takes this for a value. With this name in it, not even `serde_json::Value` does.
const NONSENSE: &str = r#"[[[[[[{"$serde_json::private::RawValue":0}]]]]]]"#;
/// The most bytes that a type reads in the probes of one value. The longest value may then have 128 fields.
const PROBED_MAX_BYTES: usize = 2 << 30;
/// If a map has more entries than this, they count as values of one type.
const ENTRIES_APART_MAX: usize = 16;
/// A float keeps this many digits of any number.
const FLOAT_DIGITS: usize = 15;

/// The type that has read a value, and the paths of the fields that are declared as removed from it.
pub(crate) enum Reads {
    /// The function says whether the type reads a text.
    Rust(fn(&[u8]) -> bool, &'static [&'static str]),
    #[cfg(feature = "async")]
    Foreign(Box<Rewrite>, Vec<String>),
}

/// Reads a text by a type, and writes it again. `None`: one of the two fails.
#[cfg(feature = "async")]
type Rewrite = dyn Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync;

impl Reads {
    /// For an object whose value was not read.
    pub(super) const NOTHING: Self = Self::Rust(|_| false, &[]);

    /// Whether a value has a field to keep. That also holds if the probes cannot tell.
    pub(super) fn skips_field_of(&self, stored: &[u8]) -> bool {
        if self.rewrite(stored).is_some_and(|again| has_all_shapes(stored, &again)) {
            return false;
        }
        let mut whole = Part::whole(stored, Place::NEW);
        whole.probe(stored, self).is_err() || whole.unknown().is_some()
    }

    #[cfg_attr(not(feature = "async"), expect(unused_variables, reason = "only `Foreign` writes"))]
    fn rewrite(&self, json: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Rust(..) => None,
            #[cfg(feature = "async")]
            Self::Foreign(rewrite, _) => rewrite(json),
        }
    }

    /// Whether the type reads a text, and keeps none of the [`NONSENSE`] in it.
    fn ignores(&self, probe: &[u8]) -> bool {
        match self {
            Self::Rust(reads, _) => reads(probe),
            #[cfg(feature = "async")]
            Self::Foreign(rewrite, _) => rewrite(probe).is_some_and(|again| {
                !String::from_utf8_lossy(&again).contains(NONSENSE.trim_matches(['[', ']']))
            }),
        }
    }

    fn removed(&self) -> Vec<&str> {
        match self {
            Self::Rust(_, removed) => removed.to_vec(),
            #[cfg(feature = "async")]
            Self::Foreign(_, removed) => removed.iter().map(String::as_str).collect(),
        }
    }
}

/// What is left of these paths within a field. An empty one names the field itself.
fn paths_within<'a>(paths: &[&'a str], name: &str) -> Vec<&'a str> {
    let step = |path: &'a str| {
        let rest = path.strip_prefix(name)?;
        if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
    };
    let left = |path: &&'a str| match path.strip_prefix("*.") {
        Some(rest) => [Some(*path), step(rest)],
        None => [None, step(path)],
    };
    paths.iter().flat_map(left).flatten().collect()
}

/// Says that a part of a new value is one that the function has read. A language knows that if its values
/// have an identity. A path has the names of fields, and the indexes of elements.
#[cfg(feature = "async")]
pub struct Origin {
    /// The path of the part in the new value.
    pub path: Vec<String>,
    /// The table from which it was read.
    pub table: String,
    /// The key there.
    pub key: Vec<u8>,
    /// Its path in that value.
    pub stored_path: Vec<String>,
}

/// The place of a stored part for the place of a new one, as far as that is known. `None`: the language
/// cannot know that.
#[derive(Clone, Default)]
pub(crate) struct Origins(Option<BTreeMap<Place, Place>>);

/// A hash of a path. For a stored part, it has the table and the key, too.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(crate) struct Place(u64);

impl Place {
    /// The place of a new value.
    pub(super) const NEW: Self = Self(0);

    pub(super) fn of_object(table: &str, key: &[u8]) -> Self {
        Self(hash((table, key)))
    }

    fn below(self, step: &str) -> Self {
        Self(hash((self.0, step)))
    }
}

impl Origins {
    #[cfg(feature = "async")]
    pub(crate) fn of(origins: &[Origin]) -> Self {
        let place = |top: Place, path: &[String]| path.iter().fold(top, |at, step| at.below(step));
        let pair = |it: &Origin| {
            let object = Place::of_object(&it.table, &it.key);
            (place(Place::NEW, &it.path), place(object, &it.stored_path))
        };
        Self(Some(origins.iter().map(pair).collect()))
    }

    pub(super) fn of_part(&self, new: &Part<'_>) -> Option<Place> {
        self.0.as_ref()?.get(&new.place).copied()
    }

    /// Whether a part without an origin is one that the function has made.
    pub(super) const fn are_known(&self) -> bool {
        self.0.is_some()
    }
}

/// A part of a JSON text. An object has fields, and an array has elements.
#[derive(Default)]
pub(super) struct Part<'a> {
    pub(super) text: &'a str,
    pub(super) place: Place,
    pub(super) fields: BTreeMap<String, Self>,
    pub(super) elements: Vec<Self>,
    /// Whether the part is in a field that the type does not know.
    pub(super) is_unknown: bool,
}

impl<'a> Part<'a> {
    /// A text that is no JSON has no parts.
    pub(super) fn whole(json: &'a [u8], place: Place) -> Self {
        serde_json::from_slice(json).map(|raw| Self::parse(raw, place, 0)).unwrap_or_default()
    }

    fn parse(raw: &'a RawValue, place: Place, depth: u8) -> Self {
        let mut part = Self { text: raw.get(), place, ..Self::default() };
        let below = |step: &str, raw| Self::parse(raw, place.below(step), depth + 1);
        if depth < DEPTH_MAX && part.text.starts_with('{') {
            let fields: BTreeMap<String, _> = serde_json::from_str(part.text).unwrap_or_default();
            part.fields =
                fields.into_iter().map(|(name, raw)| (name.clone(), below(&name, raw))).collect();
        } else if depth < DEPTH_MAX && part.text.starts_with('[') {
            let elements: Vec<_> = serde_json::from_str(part.text).unwrap_or_default();
            let elements = elements.into_iter().enumerate();
            part.elements = elements.map(|(index, raw)| below(&index.to_string(), raw)).collect();
        }
        part
    }

    /// Marks the unknown fields of this part, which is the whole of `stored`. Leaves out the removed ones.
    pub(super) fn probe(&mut self, stored: &[u8], reads: &Reads) -> Result<(), String> {
        Probes { stored, reads, answers: BTreeMap::new() }.mark(self, 0, &reads.removed())
    }

    pub(super) fn range_in(&self, whole: &[u8]) -> Range<usize> {
        let start = self.text.as_ptr().addr() - whole.as_ptr().addr();
        start..start + self.text.len()
    }

    pub(super) fn known_fields(&self) -> impl Iterator<Item = (&String, &Self)> {
        self.fields.iter().filter(|(_, field)| !field.is_unknown)
    }

    /// These parts, and all known ones within them.
    pub(super) fn all_in(mut parts: Vec<&Self>) -> impl Iterator<Item = &Self> {
        std::iter::from_fn(move || {
            let part = parts.pop()?;
            parts.extend(part.known_fields().map(|(_, field)| field).chain(&part.elements));
            Some(part)
        })
    }

    /// A hash of the known fields that have one of these names.
    pub(super) fn content(&self, names: &BTreeSet<&String>) -> u64 {
        let fields = self.known_fields().filter(|(name, _)| names.contains(name));
        let fields = Vec::from_iter(fields.map(|(name, field)| (name, field.content(names))));
        let elements = Vec::from_iter(self.elements.iter().map(|element| element.content(names)));
        hash((fields, elements, self.scalar()))
    }

    /// A hash for each known number, text and truth value within the part, with the names that lead to it.
    pub(super) fn values(&self) -> BTreeSet<u64> {
        let (mut values, mut parts) = (BTreeSet::new(), vec![(0, self)]);
        while let Some((names, part)) = parts.pop() {
            values
                .extend(part.scalar().filter(|_| part.text != "null").map(|it| hash((names, it))));
            parts.extend(part.known_fields().map(|(name, field)| (hash((names, name)), field)));
            parts.extend(part.elements.iter().map(|element| (names, element)));
        }
        values
    }

    /// A hash of a part without parts. It does not depend on how a text or a number is spelled.
    fn scalar(&self) -> Option<u64> {
        let Self { text, .. } = *self;
        if text.starts_with('"') {
            return Some(hash(serde_json::from_str::<String>(text).map_err(|_| text)));
        }
        let is_exact = text.len() <= FLOAT_DIGITS || text.contains(['.', 'e', 'E']);
        let number = text.parse().ok().filter(|_| is_exact).map(f64::to_bits);
        (!text.starts_with(['{', '['])).then(|| hash(number.ok_or(text)))
    }

    /// The unknown fields within the part, if it has any.
    pub(super) fn unknown(&self) -> Option<Unknown> {
        let (mut first, mut all) = (None, Vec::new());
        for (number, part) in Self::all_in(vec![self]).enumerate() {
            for (name, field) in part.fields.iter().filter(|(_, field)| field.is_unknown) {
                first.get_or_insert(name);
                all.push((number, name, field.text));
            }
        }
        first.map(|name| Unknown { name: name.clone(), hash: hash(all) })
    }
}

/// The unknown fields within a part. If two parts have equal ones, it does not matter which is which.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Unknown {
    /// The name of one of them.
    pub(super) name: String,
    hash: u64,
}

pub(super) fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Asks a type about the fields of a stored value.
struct Probes<'a> {
    stored: &'a [u8],
    reads: &'a Reads,
    /// The answers so far, by a hash of the place in the type. All elements of an array share them.
    answers: BTreeMap<u64, bool>,
}

impl Probes<'_> {
    /// Marks the unknown fields within a part. The paths of the removed ones begin there.
    fn mark(&mut self, part: &mut Part<'_>, place: u64, removed: &[&str]) -> Result<(), String> {
        part.elements.iter_mut().try_for_each(|it| self.mark(it, hash(place), removed))?;
        if part.fields.is_empty() {
            return Ok(());
        }

        // A map knows every name.
        let start = part.range_in(self.stored).start + 1;
        let is_map = !self.ignores(place, start..start, &format!(r#""\u0000":{NONSENSE},"#))?;
        let shape = hash(Vec::from_iter(part.fields.keys()));
        let are_alike = is_map && part.fields.len() > ENTRIES_APART_MAX;
        for (name, field) in &mut part.fields {
            let range = field.range_in(self.stored);
            field.is_unknown =
                !is_map && self.ignores(hash((place, shape, name)), range, NONSENSE)?;
            if !field.is_unknown {
                let place = hash((place, (!are_alike).then_some(name)));
                self.mark(field, place, &paths_within(removed, name))?;
            }
        }
        let is_removed =
            |name: &str| paths_within(removed, name).contains(&"") && !broken!(RemovedFieldKept);
        part.fields.retain(|name, field| !(field.is_unknown && is_removed(name)));
        Ok(())
    }

    /// Whether the type ignores this text in place of a range.
    fn ignores(&mut self, place: u64, range: Range<usize>, text: &str) -> Result<bool, String> {
        let Self { stored, reads, answers } = self;
        if answers.len() * stored.len() > PROBED_MAX_BYTES {
            return Err("the value has too many fields to find the unknown ones".to_owned());
        }
        let probe = || {
            reads.ignores(&[&stored[..range.start], text.as_bytes(), &stored[range.end..]].concat())
        };
        Ok(*answers.entry(place).or_insert_with(probe))
    }
}
