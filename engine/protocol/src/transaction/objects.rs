//! The objects that a run of a body has used. Each costs the same, however many there are.
//!
//! A callee shares the objects of its callers, and notes only its own uses. So a call costs nothing for them.

use std::rc::Rc;

use halfmoon_wire::Tag;
use indexmap::IndexMap;
use indexmap::map::raw_entry_v1::{RawEntryApiV1 as _, RawEntryMut};
use rustc_hash::FxBuildHasher;

use super::Buffered;
use crate::Object;

/// How a body has used an object.
#[derive(Clone, Debug)]
pub(super) struct Use<V> {
    pub(super) tag: Tag,
    /// Whether the commit depends on what the log has of the object.
    pub(super) is_read: bool,
    /// The buffered write. `Some(None)`: the object is deleted.
    pub(super) write: Option<Option<Buffered<V>>>,
    /// What its writes count in the [tally](halfmoon_wire::tally). A marker counts with its object.
    pub(super) counted: Option<usize>,
    /// Whether its value stays in the record whenever it can, because a feed shows it.
    pub(super) is_for_feed: bool,
    /// Set if the function has got its value before any write of it: whether it existed.
    pub(super) seen: Option<bool>,
    /// Set if the function has written it: whether it exists since.
    pub(super) written: Option<bool>,
}

impl<V> Use<V> {
    pub(super) fn note_seen(&mut self, exists: bool) {
        self.seen = self.seen.or(self.written.is_none().then_some(exists));
    }
}

/// Objects in the order of their first use. That is often the order of their keys.
type Layer<V> = Rc<IndexMap<Object, Use<V>, FxBuildHasher>>;

#[derive(Clone, Debug)]
pub(super) struct Objects<V> {
    own: Layer<V>,
    /// The direct caller is the last one.
    of_callers: Vec<Layer<V>>,
}

impl<V> Default for Objects<V> {
    fn default() -> Self {
        Self { own: Rc::default(), of_callers: Vec::new() }
    }
}

fn find<'a, V>(layers: &'a [Layer<V>], object: &Object) -> Option<&'a Use<V>> {
    layers.iter().rev().find_map(|layer| layer.get(object))
}

impl<V> Objects<V> {
    pub(super) fn get(&self, object: &Object) -> Option<&Use<V>> {
        self.own.get(object).or_else(|| find(&self.of_callers, object))
    }

    /// The objects of this instance, and of its callees that have ended.
    pub(super) fn own(&self) -> impl ExactSizeIterator<Item = (&Object, &Use<V>)> + Clone {
        self.own.iter()
    }

    /// All objects, with those of the callers.
    pub(super) fn all(&self) -> impl Iterator<Item = (&Object, &Use<V>)> {
        let layers = self.of_callers.iter().chain([&self.own]);
        let all = layers.flat_map(|layer| layer.iter());
        all.filter(|(object, used)| self.get(object).is_some_and(|last| std::ptr::eq(last, *used)))
    }

    pub(super) fn for_callee(&self) -> Self {
        let of_callers = self.of_callers.iter().chain([&self.own]).cloned().collect();
        Self { own: Rc::default(), of_callers }
    }
}

impl<V: Clone> Objects<V> {
    /// Changes the use of an object. `change` also learns whether the object is new.
    pub(super) fn change<T>(
        &mut self,
        object: &Object,
        change: impl FnOnce(&mut Use<V>, bool) -> T,
    ) -> T {
        let vacant = match Rc::make_mut(&mut self.own).raw_entry_mut_v1().from_key(object) {
            RawEntryMut::Occupied(used) => return change(used.into_mut(), false),
            RawEntryMut::Vacant(vacant) => vacant,
        };
        let inherited = find(&self.of_callers, object).cloned();
        let is_new = inherited.is_none();
        let new = || Use {
            tag: object.tag(),
            is_read: false,
            write: None,
            counted: None,
            is_for_feed: false,
            seen: None,
            written: None,
        };
        change(vacant.insert(object.clone(), inherited.unwrap_or_else(new)).1, is_new)
    }

    /// Adds what a callee has done.
    pub(super) fn take_from(&mut self, Self { own, of_callers }: Self) {
        drop(of_callers);
        Rc::make_mut(&mut self.own).extend(Rc::unwrap_or_clone(own));
    }

    pub(super) fn forget_writes(&mut self) {
        for layer in self.of_callers.iter_mut().chain([&mut self.own]) {
            Rc::make_mut(layer).values_mut().for_each(|used| used.write = None);
        }
    }
}
