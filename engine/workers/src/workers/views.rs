//! *Views*: large values that functions read in place, in memory that only the engine can write to.
//!
//! - V1. Each namespace has memory of its own, and only its workers map that.
//! - V2. A view does not change while any worker holds it. A worker holds it until it has released it, or its
//!   process is gone.
//! - V3. To show another version of a stored value, the engine patches a place that has this value, and that
//!   no worker holds. Only if there is none does it copy the value.
//! - V4. The memory is bounded for each namespace, and for all together. No call waits for it: without room,
//!   its value is copied into the arena of its worker.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use halfmoon_channel::limits::{ARENA_BYTES_DEFAULT, BUFFER_ALIGN_BYTES, VIEW_MEMORY_BYTES_MAX};
use halfmoon_channel::{View, ViewMemory};
use halfmoon_host::metrics::Metrics;
use halfmoon_host::value::StoredValue;
use halfmoon_wire::broken;
use halfmoon_wire::limits::INLINE_MAX_BYTES;
use halfmoon_wire::patch::Patch;

use super::Workers;

/// All namespaces together may use as much memory as this many may by themselves (V4).
const NAMESPACES_IN_FULL: usize = 2;
/// The most places of one namespace. Each read searches them.
const PLACES_MAX: usize = 1024;
/// The room that a place has for a value to grow. The patch in a record adds no more.
const GROWTH_BYTES: usize = INLINE_MAX_BYTES;

/// The views of all namespaces that have a worker.
pub(super) struct AllViews {
    of_namespaces: BTreeMap<String, Weak<RefCell<Views>>>,
    /// The size of a namespace's memory, in bytes.
    capacity: usize,
    metrics: Arc<Metrics>,
}

/// The views of one namespace.
pub(super) struct Views {
    memory: ViewMemory,
    capacity: usize,
    /// The end of what was ever used. Up to there, the memory counts in the metric `view_bytes`.
    used_bytes: usize,
    /// Sorted by their offsets.
    places: Vec<Place>,
    /// The number of reads so far.
    reads: u64,
    metrics: Arc<Metrics>,
}

/// A range of the memory, with one version of a stored value.
struct Place {
    offset: usize,
    capacity: usize,
    /// If this is gone, no further reader will come.
    stored: Weak<StoredValue>,
    patch: Option<Rc<Patch>>,
    /// Each view of this place has a clone.
    hold: Arc<()>,
    /// The number of the last read.
    last_read: u64,
}

impl Workers {
    /// Sets how much memory the views of a namespace may take, in bytes. They get at least as much as one
    /// arena has. Call this before the first worker starts.
    pub fn limit_views(&self, bytes: usize) {
        self.views.borrow_mut().capacity = bytes.clamp(ARENA_BYTES_DEFAULT, VIEW_MEMORY_BYTES_MAX);
    }
}

impl AllViews {
    pub(super) const fn new(metrics: Arc<Metrics>) -> Self {
        Self { of_namespaces: BTreeMap::new(), capacity: ARENA_BYTES_DEFAULT, metrics }
    }

    /// The views of a namespace. `None`: the system refuses their memory.
    pub(super) fn of(&mut self, namespace: &str) -> Option<Rc<RefCell<Views>>> {
        let namespace = if broken!(NamespacesShareViews) { "" } else { namespace }; // V1
        self.of_namespaces.retain(|_, views| views.strong_count() > 0);
        if let Some(views) = self.of_namespaces.get(namespace) {
            return views.upgrade();
        }

        let memory = ViewMemory::create(self.capacity)
            .inspect_err(|error| tracing::warn!(%error, "a worker gets copies instead of views"))
            .ok()?;
        let views = Rc::new(RefCell::new(Views {
            memory,
            capacity: self.capacity,
            used_bytes: 0,
            places: Vec::new(),
            reads: 0,
            metrics: Arc::clone(&self.metrics),
        }));
        self.of_namespaces.insert(namespace.to_owned(), Rc::downgrade(&views));
        Some(views)
    }
}

impl Place {
    fn is_held(&self) -> bool {
        Arc::strong_count(&self.hold) > 1
    }

    const fn end(&self) -> usize {
        self.offset + self.capacity
    }
}

impl Views {
    pub(super) const fn memory(&self) -> &ViewMemory {
        &self.memory
    }

    /// A view of a stored value with a patch. `None`: there is no room.
    pub(super) fn view_of(
        &mut self,
        stored: &Rc<StoredValue>,
        patch: Option<&Rc<Patch>>,
    ) -> Option<View> {
        let len = patch.map_or(stored.bytes.len(), |patch| patch.value_len());
        let has_value = |it: &Place| it.stored.as_ptr() == Rc::as_ptr(stored) && len <= it.capacity;
        let is_free = |it: &Place| !it.is_held() || broken!(ViewChangesUnderReader); // V2

        let same = self.places.iter().position(|it| has_value(it) && it.patch.as_ref() == patch);
        let index = match same {
            Some(index) => index,
            None => {
                let free = self.places.iter().position(|it| has_value(it) && is_free(it));
                let index = free.or_else(|| self.add_place(stored, len))?; // V3
                self.apply(index, &stored.bytes, patch);
                index
            }
        };

        self.reads += 1;
        let place = &mut self.places[index];
        place.last_read = self.reads;
        Some(View { offset: place.offset, len, hold: Arc::clone(&place.hold) })
    }

    /// Replaces the patch of a place.
    fn apply(&mut self, index: usize, stored: &[u8], patch: Option<&Rc<Patch>>) {
        let (place, none) = (&mut self.places[index], Patch::empty(stored.len()));
        let [old, new] = [place.patch.as_ref(), patch].map(|it| it.map_or(&none, Rc::as_ref));
        for (offset, bytes) in new.writes_after(old, stored) {
            self.memory.write(place.offset + offset, bytes);
        }
        place.patch = patch.cloned();
    }

    /// Copies a stored value to a new place, which has room for `len` bytes, too. Returns its index.
    fn add_place(&mut self, stored: &Rc<StoredValue>, len: usize) -> Option<usize> {
        let capacity =
            len.max(stored.bytes.len() + GROWTH_BYTES).next_multiple_of(BUFFER_ALIGN_BYTES);
        self.places.retain(|place| place.is_held() || place.stored.strong_count() > 0);
        let (index, offset) = loop {
            if let Some(gap) = self.gap(capacity).filter(|_| self.places.len() < PLACES_MAX) {
                break gap;
            }
            let free = self.places.iter().enumerate().filter(|(_, place)| !place.is_held());
            let (oldest, _) = free.min_by_key(|(_, place)| place.last_read)?;
            self.places.remove(oldest);
        };

        let added = (offset + capacity).saturating_sub(self.used_bytes);
        self.used_bytes += added;
        self.metrics.view_bytes.fetch_add(added as u64, Ordering::Relaxed);
        self.memory.write(offset, &stored.bytes);
        self.metrics
            .value_bytes_copied_total
            .fetch_add(stored.bytes.len() as u64, Ordering::Relaxed);

        let (stored, hold) = (Rc::downgrade(stored), Arc::default());
        self.places
            .insert(index, Place { offset, capacity, stored, patch: None, hold, last_read: 0 });
        Some(index)
    }

    /// The first gap of this size that the namespace may use (V4): the index for a place there, and its
    /// offset.
    fn gap(&self, capacity: usize) -> Option<(usize, usize)> {
        let of_all = usize::try_from(self.metrics.view_bytes.load(Ordering::Relaxed)).ok()?;
        let left = (NAMESPACES_IN_FULL * self.capacity).saturating_sub(of_all);
        let starts = [0].into_iter().chain(self.places.iter().map(Place::end));
        let ends = self.places.iter().map(|place| place.offset);
        let ends = ends.chain([self.capacity.min(self.used_bytes + left)]);

        let mut gaps = starts.zip(ends).enumerate();
        gaps.find(|(_, (start, end))| start + capacity <= *end).map(|(index, gap)| (index, gap.0))
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        self.metrics.view_bytes.fetch_sub(self.used_bytes as u64, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests;
