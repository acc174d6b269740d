//! Carries the fields that a type does not know from a stored value into the one that replaces it, or finds
//! that their place is not certain.
//!
//! If a part has an [origin](Origins), that says which one it is. Otherwise, only the two values tell:
//!
//! - F1. An object under a name or a key keeps its place, unless it now resembles another stored one more.
//! - F2. An element of a list is the stored one with the same content. If the list has only grown at its end,
//!   that is certain. Otherwise, no element that may have turned into it has a value in common with it.
//! - F3. An object with an unknown field must not be gone while one like it is new, in any value that the
//!   attempt writes. It may be the same one, changed or moved. Nor may it be copied.
//!
//! No rule can tell an element from an equal one that has taken its place.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use halfmoon_channel::broken;

use super::parts::{Origins, Part, Place, Reads, Unknown};
use super::shapes::has_all_shapes;

/// The most pairs of objects that are compared for one write. They take about a second.
const COMPARISONS_MAX: usize = 8 << 20;
/// The value that elements have in common if any may have turned into another: they have fewer than two
/// values, or the function has made the new ones itself.
const ANY_VALUE: u64 = 0;

/// What an attempt has done to a stored value.
#[derive(Clone, Copy)]
pub(super) enum Written<'a> {
    Nothing,
    /// It has replaced the value by this JSON.
    Value(&'a [u8]),
    /// It has deleted the value, and then written this JSON, unless that is empty.
    AfterDeletion(&'a [u8]),
}

/// The objects in a stored value, and what an attempt has done to them.
#[derive(Default)]
pub(super) struct Survey {
    stored: BTreeMap<Place, Object>,
    /// The stored objects that have each value.
    by_value: BTreeMap<u64, Vec<Place>>,
    /// The stored objects that have unknown fields, and are gone. One stands for all with its names.
    removed: Vec<Place>,
    added: Vec<Object>,
    /// The different sets of names among those.
    added_names: BTreeSet<BTreeSet<String>>,
    /// The objects that have changed in their place, and have no origin.
    changed: Vec<(Place, Object)>,
    /// An unknown field whose element is not certain (F2).
    uncertain: Option<String>,
}

/// What is compared of an object in JSON.
struct Object {
    origin: Option<Place>,
    /// The names of its known fields, but for those that are `null`.
    names: BTreeSet<String>,
    unknown_names: Vec<String>,
    values: BTreeSet<u64>,
    unknown: Option<Unknown>,
}

impl Object {
    /// The objects within these parts.
    fn all_in(parts: Vec<&Part<'_>>, origins: &Origins) -> Vec<(Place, Self)> {
        let objects = Part::all_in(parts).filter(|part| !part.fields.is_empty());
        objects.map(|part| (part.place, Self::of(part, origins))).collect()
    }

    fn of(part: &Part<'_>, origins: &Origins) -> Self {
        let known = part.known_fields().filter(|(_, field)| field.text != "null");
        let unknown = part.fields.iter().filter(|(_, field)| field.is_unknown);
        Self {
            origin: origins.of_part(part),
            names: known.map(|(name, _)| name.clone()).collect(),
            unknown_names: unknown.map(|(name, _)| name.clone()).collect(),
            values: part.values(),
            unknown: part.unknown(),
        }
    }

    /// An unknown field that is not among these names. A type may write fields that it does not read.
    fn lost_in(&self, names: &BTreeSet<String>) -> Option<&String> {
        self.unknown_names.iter().find(|name| !names.contains(*name))
    }

    fn in_common(&self, other: &Self) -> usize {
        self.values.intersection(&other.values).count()
    }
}

impl Survey {
    /// Compares a stored value with what is written. Returns that, too, with the unknown fields.
    pub(super) fn new(
        (stored, place): (&[u8], Place),
        reads: &Reads,
        written: Written<'_>,
        origins: &Origins,
    ) -> Result<(Self, Vec<u8>), String> {
        let json = match written {
            Written::Nothing => &[],
            Written::Value(json) | Written::AfterDeletion(json) => json,
        };
        let (mut old, new) = (Part::whole(stored, place), Part::whole(json, Place::NEW));
        if !has_all_shapes(stored, json) {
            old.probe(stored, reads)?;
        }

        let mut changes = Changes::new(origins);
        match written {
            Written::Nothing => {}
            Written::Value(_) => changes.compare(&old, &new),
            Written::AfterDeletion(_) => changes.replace(&old, &new),
        }
        let merged = changes.merge_into(json);
        Ok((Self::of(&old, changes), merged))
    }

    fn of(old: &Part<'_>, changes: Changes<'_>) -> Self {
        let Changes { origins, removed, added, changed, uncertain, .. } = changes;
        let stored = BTreeMap::from_iter(Object::all_in(vec![old], origins));
        let mut by_value = BTreeMap::<_, Vec<_>>::new();
        for (place, object) in &stored {
            object.values.iter().for_each(|value| by_value.entry(*value).or_default().push(*place));
        }

        let mut seen = BTreeSet::new();
        let removed = Part::all_in(removed).map(|part| part.place).filter(|place| {
            let object = stored.get(place).filter(|it| !it.unknown_names.is_empty());
            object.is_some_and(|it| seen.insert((&it.names, &it.unknown_names)))
        });
        let removed = removed.collect();
        let added = Vec::from_iter(Object::all_in(added, origins).into_iter().map(|(_, it)| it));
        let changed = changed.into_iter().map(|(old, new)| (old.place, Object::of(new, origins)));
        let changed = changed.filter(|(place, new)| {
            stored.get(place).is_some_and(|old| !old.values.is_subset(&new.values))
        });
        let changed = changed.collect();
        let added_names = added.iter().map(|it| it.names.clone()).collect();
        Self { stored, by_value, removed, added, added_names, changed, uncertain }
    }

    /// Fails unless each unknown field has a certain place after this write. `others` are the other values
    /// that the attempt has read or written.
    pub(super) fn check(&self, others: &[&Self]) -> Result<(), String> {
        let has_unknown = |it: &&Self| it.stored.values().any(|object| object.unknown.is_some());
        let (is_at_risk, mut comparisons) = (has_unknown(&self), 0);
        let mut lost = self.uncertain.as_ref().or_else(|| self.homeless_in(self, true));
        let others = others.iter().filter(|_| !broken!(OtherKeysIgnored));
        for other in others.clone() {
            lost =
                lost.or_else(|| self.homeless_in(other, false).or(other.homeless_in(self, false)));
        }
        for source in others.chain([&self]).filter(|it| is_at_risk || has_unknown(it)) {
            lost = lost.or_else(|| self.taken_from(source, &mut comparisons));
        }

        match lost {
            Some(name) => Err(format!(
                "it has changed or moved an element, and the unknown field {name:?} has no certain place"
            )),
            None if comparisons > COMPARISONS_MAX => {
                Err("it has changed too many similar elements to tell them apart".to_owned())
            }
            None => Ok(()),
        }
    }

    /// An unknown field of a removed object, if an object that `target` adds may be that one (F3). In another
    /// value, that takes all of its names, because values of different types often share one.
    fn homeless_in(&self, target: &Self, is_same_value: bool) -> Option<&String> {
        self.removed.iter().map(|place| &self.stored[place]).find_map(|gone| {
            let is_like = |names: &&BTreeSet<String>| match is_same_value {
                true => !gone.names.is_disjoint(names),
                false => !gone.names.is_empty() && gone.names.is_subset(names),
            };
            target.added_names.iter().filter(is_like).find_map(|names| gone.lost_in(names))
        })
    }

    /// An unknown field that is lost or misplaced, if this write has taken an object from `source` (F1, F3).
    fn taken_from<'a>(&'a self, source: &'a Self, comparisons: &mut usize) -> Option<&'a String> {
        let copied = self.added.iter().find_map(|new| match new.origin {
            Some(origin) => source.stored.get(&origin)?.lost_in(&new.names),
            None => (source.with_any_of(&new.values, comparisons))
                .filter(|stored| stored.values.is_subset(&new.values))
                .find_map(|stored| stored.lost_in(&new.names)),
        });

        let mut changed = self.changed.iter().filter(|_| !broken!(PlaceAlwaysCounts));
        copied.or_else(|| {
            changed.find_map(|(place, new)| {
                let old = &self.stored[place];
                let (gained, kept) = (&new.values - &old.values, new.in_common(old));
                let other = (source.with_any_of(&gained, comparisons))
                    .find(|other| other.unknown != old.unknown && new.in_common(other) > kept)?;
                old.unknown.as_ref().or(other.unknown.as_ref()).map(|unknown| &unknown.name)
            })
        })
    }

    /// The stored objects that have one of these values. There are none once the comparisons are used up.
    fn with_any_of<'a>(
        &'a self,
        values: &BTreeSet<u64>,
        comparisons: &mut usize,
    ) -> impl Iterator<Item = &'a Object> + use<'a> {
        let mut lists = Vec::from_iter(values.iter().filter_map(|value| self.by_value.get(value)));
        *comparisons += lists.iter().map(|places| places.len()).sum::<usize>();
        if *comparisons > COMPARISONS_MAX {
            lists.clear();
        }
        lists.into_iter().flatten().map(|place| &self.stored[place])
    }
}

/// How a new value differs from the stored one.
struct Changes<'a> {
    origins: &'a Origins,
    /// Objects of the new value, each with the unknown fields that it gets, as JSON.
    kept: Vec<(&'a Part<'a>, Vec<String>)>,
    /// The parts that only the stored value has, and those that only the new one has.
    removed: Vec<&'a Part<'a>>,
    added: Vec<&'a Part<'a>>,
    /// The objects that may have changed in their place, and what they are now.
    changed: Vec<(&'a Part<'a>, &'a Part<'a>)>,
    uncertain: Option<String>,
}

impl<'a> Changes<'a> {
    fn new(origins: &'a Origins) -> Self {
        let (kept, changed) = (Vec::new(), Vec::new());
        Self { origins, kept, removed: Vec::new(), added: Vec::new(), changed, uncertain: None }
    }

    fn compare(&mut self, old: &'a Part<'a>, new: &'a Part<'a>) {
        let are_both = |bracket| old.text.starts_with(bracket) && new.text.starts_with(bracket);
        if self.origins.of_part(new).is_some_and(|origin| origin != old.place) {
            self.replace(old, new);
        } else if are_both('{') {
            self.compare_objects(old, new);
        } else if are_both('[') {
            self.compare_arrays(old, new);
        } else {
            self.replace(old, new);
        }
    }

    fn replace(&mut self, old: &'a Part<'a>, new: &'a Part<'a>) {
        self.removed.push(old);
        self.added.push(new);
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
        self.changed.extend(self.origins.of_part(new).is_none().then_some((old, new)));
        let added = new.fields.iter().filter(|(name, _)| !old.fields.contains_key(*name));
        self.added.extend(added.map(|(_, field)| field));
    }

    /// An element that has changed counts as removed and added, because its index says nothing.
    fn compare_arrays(&mut self, old: &'a Part<'a>, new: &'a Part<'a>) {
        let names =
            Part::all_in(vec![old]).flat_map(Part::known_fields).map(|(name, _)| name).collect();
        let pairs = self.pair_by_origin(old, new, &names).unwrap_or_else(|| {
            let pairs = pair_by_content(old, new, &names);
            self.uncertain =
                self.uncertain.take().or_else(|| uncertain_field(old, new, &pairs, self.origins));
            pairs
        });

        let mut is_left = vec![true; old.elements.len()];
        for (now, index) in new.elements.iter().zip(pairs) {
            match index {
                Some(index) => {
                    is_left[index] = false;
                    self.compare(&old.elements[index], now);
                }
                None => self.added.push(now),
            }
        }
        let left = old.elements.iter().zip(is_left).filter(|(_, is_left)| *is_left);
        self.removed.extend(left.map(|(element, _)| element));
    }

    /// The index of the stored element for each new one. `None`: no element has its origin in this list.
    fn pair_by_origin(
        &self,
        old: &Part<'_>,
        new: &Part<'_>,
        names: &BTreeSet<&String>,
    ) -> Option<Vec<Option<usize>>> {
        let indexes = BTreeMap::from_iter(old.elements.iter().map(|it| it.place).zip(0..));
        let origin = |now: &Part<'_>| indexes.get(&self.origins.of_part(now)?).copied();
        let unchanged = |now: &Part<'_>| {
            origin(now)
                .filter(|index: &usize| old.elements[*index].content(names) == now.content(names))
        };
        let has_origin = new.elements.iter().any(|now| origin(now).is_some());
        has_origin.then(|| new.elements.iter().map(unchanged).collect())
    }

    /// The new value, with the fields that are kept.
    fn merge_into(&mut self, new: &[u8]) -> Vec<u8> {
        let (mut merged, mut copied) = (Vec::new(), 0);
        self.kept.sort_by_key(|(object, _)| object.range_in(new).end);
        for (object, fields) in &self.kept {
            let brace = object.range_in(new).end - 1;
            merged.extend(&new[std::mem::replace(&mut copied, brace)..brace]);
            merged.extend((!object.fields.is_empty()).then_some(b','));
            merged.extend(fields.join(",").bytes());
        }
        merged.extend(&new[copied..]);
        merged
    }
}

/// The index of the stored element for each new one, if one has its content.
fn pair_by_content(
    old: &Part<'_>,
    new: &Part<'_>,
    names: &BTreeSet<&String>,
) -> Vec<Option<usize>> {
    let mut left = BTreeMap::<_, VecDeque<_>>::new();
    for (index, element) in old.elements.iter().enumerate() {
        left.entry(element.content(names)).or_default().push_back(index);
    }
    new.elements.iter().map(|now| left.get_mut(&now.content(names))?.pop_front()).collect()
}

/// An unknown field, if another element may have turned into one that is paired by its content (F2).
fn uncertain_field(
    old: &Part<'_>,
    new: &Part<'_>,
    pairs: &[Option<usize>],
    origins: &Origins,
) -> Option<String> {
    let (len, paired) = (old.elements.len(), BTreeSet::from_iter(pairs.iter().flatten().copied()));
    let has_only_grown = pairs.iter().copied().take(len).eq((0..len).map(Some));
    if has_only_grown || broken!(PairedByContent) {
        return None;
    }

    // A list that has only lost its first elements counts as certain, even if they have a single value.
    let is_rest = pairs.iter().copied().eq((len.saturating_sub(pairs.len())..len).map(Some));
    let values = |element: &Part<'_>| {
        let mut values = element.values();
        values.extend((values.len() < 2 && !is_rest || origins.are_known()).then_some(ANY_VALUE));
        values
    };

    // Elements that keep their order have not turned into each other.
    let is_in_order = pairs.iter().flatten().is_sorted();
    let stored = old.elements.iter().enumerate();
    let stored =
        stored.filter(|(index, _)| !is_in_order || !paired.contains(index)).map(|(_, it)| it);
    let added =
        new.elements.iter().zip(pairs).filter(|(_, index)| index.is_none()).map(|(it, _)| it);
    // For each value, two of the different unknown fields that come with it are enough: one differs from any.
    let mut rivals = BTreeMap::<u64, Vec<Option<Unknown>>>::new();
    for rival in stored.chain(added) {
        let unknown = rival.unknown();
        for value in values(rival) {
            let known = rivals.entry(value).or_default();
            known.extend((known.len() < 2 && !known.contains(&unknown)).then(|| unknown.clone()));
        }
    }

    paired.into_iter().map(|index| &old.elements[index]).find_map(|element| {
        let (own, values) = (element.unknown(), values(element));
        let other =
            values.iter().filter_map(|it| rivals.get(it)).flatten().find(|it| **it != own)?;
        own.or_else(|| other.clone()).map(|unknown| unknown.name)
    })
}
