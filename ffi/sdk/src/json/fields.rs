//! Carries the fields that a type does not know from a stored value into the one that replaces it.
//!
//! A field that the new value lacks may have been removed on purpose, such as an entry of a map. It may have
//! another name now, too. Only the type can tell. So the type is *probed*: it reads the stored value with
//! nonsense in that field. If it does not mind, it does not know the field.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::ops::Range;

use serde_json::value::RawValue;

use super::exact::DEPTH_MAX;

/// No type takes this for a value. With this name in it, not even `serde_json::Value` does.
pub const NONSENSE: &str = r#"[[[[[[{"$serde_json::private::RawValue":0}]]]]]]"#;
/// The most bytes that a type reads in the probes of one value.
const PROBED_MAX_BYTES: usize = 256 << 20;
/// If a map has more entries than this, they count as values of one type.
const ENTRIES_APART_MAX: usize = 16;

/// The JSON `new`, with the fields of `stored` that its type does not know. `ignores` says whether the type
/// reads a text, and keeps none of the [`NONSENSE`] in it. The error says why a field cannot be kept.
pub fn keep_fields(
    stored: &[u8],
    new: &[u8],
    ignores: &dyn Fn(&[u8]) -> bool,
) -> Result<Vec<u8>, String> {
    let (Some(mut old), Some(fresh)) = (Part::whole(stored), Part::whole(new)) else {
        return Ok(new.to_vec());
    };
    Probes { stored, ignores, answers: BTreeMap::new() }.mark(&mut old, 0)?;

    let mut changes = Changes::default();
    changes.compare(&old, &fresh);
    if let Some(name) = changes.homeless() {
        return Err(format!(
            "it has changed or moved an element that has the unknown field {name:?}"
        ));
    }

    let (mut merged, mut copied) = (Vec::new(), 0);
    changes.kept.sort_by_key(|(object, _)| object.range_in(new).end);
    for (object, fields) in changes.kept {
        let brace = object.range_in(new).end - 1;
        merged.extend(&new[std::mem::replace(&mut copied, brace)..brace]);
        merged.extend((!object.fields.is_empty()).then_some(b','));
        merged.extend(fields.join(",").bytes());
    }
    merged.extend(&new[copied..]);
    Ok(merged)
}

/// Whether each object of `stored` has its like in `new`: at the same path, and with the same names. Then no
/// field is lost. This is the usual case, so it is found without parsing.
pub(super) fn has_all_shapes(stored: &[u8], new: &[u8]) -> bool {
    let shapes = shapes_of(new);
    shapes_of(stored).iter().all(|shape| shapes.contains(shape))
}

/// A hash for each object, of its names and of those that come before it in the objects around it.
fn shapes_of(json: &[u8]) -> Vec<u64> {
    let mix = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let (mut shapes, mut around, mut shape, mut text, mut at) =
        (Vec::new(), Vec::new(), 0, 0..0, 0);
    while let Some(byte) = json.get(at) {
        at += 1;
        match byte {
            b'"' => {
                text.start = at;
                while let Some(letter) = json.get(at).filter(|letter| **letter != b'"') {
                    at += 1 + usize::from(*letter == b'\\');
                }
                at += 1;
                text.end = at;
            }
            b':' => shape = json[text.clone()].iter().fold(shape, mix),
            b'{' => {
                around.push(shape);
                shape = mix(shape, byte);
            }
            b'}' => shapes.push(std::mem::replace(&mut shape, around.pop().unwrap_or(0))),
            _ => {}
        }
    }
    shapes.dedup();
    shapes
}

/// A part of a JSON text. An object has fields, and an array has elements.
#[derive(Default)]
struct Part<'a> {
    text: &'a str,
    fields: BTreeMap<String, Self>,
    elements: Vec<Self>,
    /// Whether the part is in a field that the type does not know.
    is_unknown: bool,
}

impl<'a> Part<'a> {
    fn whole(json: &'a [u8]) -> Option<Self> {
        serde_json::from_slice(json).ok().map(|raw| Self::parse(raw, 0))
    }

    fn parse(raw: &'a RawValue, depth: u8) -> Self {
        let mut part = Self { text: raw.get(), ..Self::default() };
        let below = |raw| Self::parse(raw, depth + 1);
        if depth < DEPTH_MAX && part.text.starts_with('{') {
            let fields: BTreeMap<_, _> = serde_json::from_str(part.text).unwrap_or_default();
            part.fields = fields.into_iter().map(|(name, raw)| (name, below(raw))).collect();
        } else if depth < DEPTH_MAX && part.text.starts_with('[') {
            let elements: Vec<_> = serde_json::from_str(part.text).unwrap_or_default();
            part.elements = elements.into_iter().map(below).collect();
        }
        part
    }

    fn range_in(&self, whole: &[u8]) -> Range<usize> {
        let start = self.text.as_ptr().addr() - whole.as_ptr().addr();
        start..start + self.text.len()
    }

    fn known_fields(&self) -> impl Iterator<Item = (&String, &Self)> {
        self.fields.iter().filter(|(_, field)| !field.is_unknown)
    }

    fn shape(&self) -> u64 {
        hash(Vec::from_iter(self.fields.keys()))
    }

    /// These parts, and all known ones within them.
    fn all_in(mut parts: Vec<&Self>) -> impl Iterator<Item = &Self> {
        std::iter::from_fn(move || {
            let part = parts.pop()?;
            parts.extend(part.known_fields().map(|(_, field)| field).chain(&part.elements));
            Some(part)
        })
    }

    /// A hash of the known fields that have one of these names.
    fn content(&self, names: &BTreeSet<&String>) -> u64 {
        let fields = self.known_fields().filter(|(name, _)| names.contains(name));
        let fields = Vec::from_iter(fields.map(|(name, field)| (name, field.content(names))));
        let elements = Vec::from_iter(self.elements.iter().map(|element| element.content(names)));
        hash((fields, elements, (!self.text.starts_with(['{', '['])).then_some(self.text)))
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Asks a type about the fields of a stored value.
struct Probes<'a> {
    stored: &'a [u8],
    ignores: &'a dyn Fn(&[u8]) -> bool,
    /// The answers so far, by a hash of the place in the type. All elements of an array share them.
    answers: BTreeMap<u64, bool>,
}

impl Probes<'_> {
    /// Marks the unknown fields within a part.
    fn mark(&mut self, part: &mut Part<'_>, place: u64) -> Result<(), String> {
        part.elements.iter_mut().try_for_each(|element| self.mark(element, hash(place)))?;
        if part.fields.is_empty() {
            return Ok(());
        }

        // A map knows every name.
        let start = part.range_in(self.stored).start + 1;
        let is_map = !self.ignores(place, start..start, &format!(r#""\u0000":{NONSENSE},"#))?;
        let (shape, are_alike) = (part.shape(), is_map && part.fields.len() > ENTRIES_APART_MAX);
        for (name, field) in &mut part.fields {
            let range = field.range_in(self.stored);
            field.is_unknown =
                !is_map && self.ignores(hash((place, shape, name)), range, NONSENSE)?;
            if !field.is_unknown {
                self.mark(field, hash((place, (!are_alike).then_some(name))))?;
            }
        }
        Ok(())
    }

    /// Whether the type ignores this text in place of a range.
    fn ignores(&mut self, place: u64, range: Range<usize>, text: &str) -> Result<bool, String> {
        let Self { stored, ignores, answers } = self;
        if answers.len() * stored.len() > PROBED_MAX_BYTES {
            return Err("the value has too many fields to find the unknown ones".to_owned());
        }
        let probe =
            || ignores(&[&stored[..range.start], text.as_bytes(), &stored[range.end..]].concat());
        Ok(*answers.entry(place).or_insert_with(probe))
    }
}

/// How a new value differs from the stored one.
#[derive(Default)]
struct Changes<'a> {
    /// Objects of the new value, each with the unknown fields that it gets, as JSON.
    kept: Vec<(&'a Part<'a>, Vec<String>)>,
    /// The parts that only the stored value has, and those that only the new one has.
    removed: Vec<&'a Part<'a>>,
    added: Vec<&'a Part<'a>>,
}

impl<'a> Changes<'a> {
    fn compare(&mut self, old: &'a Part<'a>, new: &'a Part<'a>) {
        let are_both = |bracket| old.text.starts_with(bracket) && new.text.starts_with(bracket);
        if are_both('{') {
            self.compare_objects(old, new);
        } else if are_both('[') {
            self.compare_arrays(old, new);
        } else {
            self.removed.push(old);
            self.added.push(new);
        }
    }

    fn compare_objects(&mut self, old: &'a Part<'a>, new: &'a Part<'a>) {
        let mut kept = Vec::new();
        for (name, field) in &old.fields {
            match new.fields.get(name) {
                Some(now) => self.compare(field, now),
                None if field.is_unknown => {
                    kept.push(format!("{}:{}", serde_json::json!(name), field.text))
                }
                None => self.removed.push(field),
            }
        }
        self.kept.extend((!kept.is_empty()).then_some((new, kept)));
        let added = new.fields.iter().filter(|(name, _)| !old.fields.contains_key(*name));
        self.added.extend(added.map(|(_, field)| field));
    }

    /// An element is known by its content, because its index may have changed.
    fn compare_arrays(&mut self, old: &'a Part<'a>, new: &'a Part<'a>) {
        let names =
            Part::all_in(vec![old]).flat_map(Part::known_fields).map(|(name, _)| name).collect();
        let mut left = BTreeMap::<_, VecDeque<_>>::new();
        for element in &old.elements {
            left.entry(element.content(&names)).or_default().push_back(element);
        }
        for now in &new.elements {
            match left.get_mut(&now.content(&names)).and_then(VecDeque::pop_front) {
                Some(element) => self.compare(element, now),
                None => self.added.push(now),
            }
        }
        self.removed.extend(left.into_values().flatten());
    }

    /// An unknown field of a removed object, if an added one may be that object in another form or place.
    fn homeless(&self) -> Option<&'a String> {
        let added = || Part::all_in(self.added.clone());
        let names: BTreeSet<_> = added().flat_map(|part| part.fields.keys()).collect();
        // A type may write fields that it does not read.
        let shapes: BTreeSet<_> = added().map(Part::shape).collect();
        Part::all_in(self.removed.clone())
            .filter(|part| part.fields.keys().any(|name| names.contains(name)))
            .filter(|part| !shapes.contains(&part.shape()))
            .find_map(|part| Some(part.fields.iter().find(|(_, field)| field.is_unknown)?.0))
    }
}
