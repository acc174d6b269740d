//! *Views*: large values that functions read in place, in memory that only the engine can write to.
//!
//! - V1. Each namespace has memory of its own, and only its workers map that.
//! - V2. A view does not change while any worker holds it. A worker holds it until it has released it, or its
//!   process is gone.
//! - V3. To show another version of a stored value, the engine patches a place that has this value, and that
//!   no worker holds. Only if there is none does it copy the value.
//! - V4. The memory is bounded for each namespace, and for all together. No call waits for it: without room,
//!   its value is copied into the arena of its worker.
//! - V5. The system takes memory back only as a whole, with the last worker that has it. So a namespace gives
//!   its memory back by *retiring* it: its workers are replaced, and the new ones get new memory. That
//!   happens if another namespace lacks room, and this one is idle. It also happens if a call of another
//!   namespace has no room anywhere else. Once in a while, it happens for a namespace that keeps copying
//!   values although it has less than its even share.
//! - V6. Retired memory goes on serving the calls that run. It has a bound of its own, so nobody waits for
//!   it.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use halfmoon_channel::limits::{ARENA_BYTES_DEFAULT, BUFFER_ALIGN_BYTES, VIEW_MEMORY_BYTES_MAX};
use halfmoon_channel::{View, ViewMemory};
use halfmoon_host::metrics::Metrics;
use halfmoon_host::value::StoredValue;
use halfmoon_wire::broken;
use halfmoon_wire::limits::INLINE_MAX_BYTES;
use halfmoon_wire::patch::{Layers, Patch};

use super::Workers;

/// All namespaces together may use as much memory as this many may by themselves (V4).
const NAMESPACES_IN_FULL: usize = 2;
/// With retired memory, it is as much as this many may (V6).
const NAMESPACES_WITH_RETIRED: usize = NAMESPACES_IN_FULL + 1;
/// A namespace is idle if it has not read a view for this long (V5). New workers cost far more than a copy,
/// so namespaces that take turns must not replace each other's all the time.
const IDLE_AFTER: Duration = Duration::from_secs(30);
/// A namespace with less than its even share gets room after so many copies (V5).
const COPIES_MAX: u32 = 4;
/// How often the pool is asked to replace the workers that still have retired memory.
const REPLACE_EVERY: Duration = Duration::from_millis(100);
/// The most places of one namespace. Each read searches them.
const PLACES_MAX: usize = 1024;
/// The room that a place has for a value to grow: this many bytes, or one part in so many of the value.
const GROWTH_BYTES: usize = INLINE_MAX_BYTES;
const GROWTH_PART: usize = 32;

/// The views of all namespaces that have a worker.
pub(super) struct AllViews {
    /// The memory that is not retired, with its namespace.
    of_namespaces: RefCell<Vec<(String, Weak<RefCell<Views>>)>>,
    /// The size of a namespace's memory, in bytes.
    capacity: Cell<usize>,
    /// The sum of [`Views::used_bytes`].
    used_bytes: Cell<usize>,
    /// The part of that sum which is retired.
    retired_bytes: Cell<usize>,
    now: Cell<Duration>,
    /// When the workers with retired memory are replaced next.
    replace_at: Cell<Duration>,
    /// Before this time, no further namespace gets its even share (V5).
    evened_until: Cell<Duration>,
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
    /// When the last one was.
    read_at: Duration,
    /// How many values in a row have found no room because of the other namespaces.
    copies: u32,
    is_retired: bool,
    all: Rc<AllViews>,
}

/// A range of the memory, with one version of a stored value.
struct Place {
    offset: usize,
    capacity: usize,
    /// If this is gone, no further reader will come.
    stored: Weak<StoredValue>,
    patches: Vec<Patch>,
    /// Each view of this place has a clone.
    hold: Arc<()>,
    /// The number of the last read.
    last_read: u64,
}

impl Workers {
    /// Sets how much memory the views of a namespace may take, in bytes. They get at least as much as one
    /// arena has. Call this before the first worker starts.
    pub fn limit_views(&self, bytes: usize) {
        self.views.capacity.set(bytes.clamp(ARENA_BYTES_DEFAULT, VIEW_MEMORY_BYTES_MAX));
    }

    /// Notes the time, and replaces the workers that have retired memory (V5).
    #[inline]
    pub(super) fn tend_views(&self, now: Duration) {
        self.views.now.set(now);
        if self.views.retired_bytes.get() == 0 || now < self.views.replace_at.get() {
            return;
        }
        self.views.replace_at.set(now + REPLACE_EVERY);
        for (id, process) in self.processes.borrow().iter() {
            if process.views.as_ref().is_some_and(|views| views.borrow().is_retired) {
                self.pool.borrow_mut().retire(*id);
            }
        }
    }
}

impl AllViews {
    pub(super) fn new(metrics: Arc<Metrics>) -> Rc<Self> {
        Rc::new(Self {
            of_namespaces: RefCell::default(),
            capacity: Cell::new(ARENA_BYTES_DEFAULT),
            used_bytes: Cell::new(0),
            retired_bytes: Cell::new(0),
            now: Cell::default(),
            replace_at: Cell::default(),
            evened_until: Cell::default(),
            metrics,
        })
    }

    /// The views for a new worker of a namespace. `None`: the system refuses their memory.
    pub(super) fn of(self: &Rc<Self>, namespace: &str) -> Option<Rc<RefCell<Views>>> {
        let namespace = if broken!(NamespacesShareViews) { "" } else { namespace }; // V1
        let mut of_namespaces = self.of_namespaces.borrow_mut();
        of_namespaces.retain(|(_, views)| views.strong_count() > 0);
        if let Some((_, views)) = of_namespaces.iter().find(|(name, _)| name == namespace) {
            return views.upgrade();
        }

        let memory = ViewMemory::create(self.capacity.get())
            .inspect_err(|error| tracing::warn!(%error, "a worker gets copies instead of views"))
            .ok()?;
        let views = Rc::new(RefCell::new(Views {
            memory,
            capacity: self.capacity.get(),
            used_bytes: 0,
            places: Vec::new(),
            reads: 0,
            read_at: self.now.get(),
            copies: 0,
            is_retired: false,
            all: Rc::clone(self),
        }));
        of_namespaces.push((namespace.to_owned(), Rc::downgrade(&views)));
        Some(views)
    }

    /// Changes the counts to which some memory belongs.
    fn recount(&self, is_retired: bool, change: impl Fn(usize) -> usize) {
        self.used_bytes.set(change(self.used_bytes.get()));
        if is_retired {
            self.retired_bytes.set(change(self.retired_bytes.get()));
        }
        self.metrics.view_bytes.store(self.used_bytes.get() as u64, Ordering::Relaxed);
    }

    /// By how much all memory together may grow (V6).
    fn left_with_retired(&self) -> usize {
        (NAMESPACES_WITH_RETIRED * self.capacity.get()).saturating_sub(self.used_bytes.get())
    }

    /// Retires the memory with the most bytes that no call holds (V5). It must have `least_bytes` of them,
    /// and no read for `idle_for`. Returns whether there is such memory.
    fn retire(&self, idle_for: Duration, least_bytes: usize) -> bool {
        let idle_for = if broken!(BusyNamespaceLosesViews) { Duration::ZERO } else { idle_for };
        let mut of_namespaces = self.of_namespaces.borrow_mut();
        let candidates = of_namespaces.iter().enumerate().filter_map(|(index, (_, weak))| {
            let shared = weak.upgrade()?;
            // The namespace that asks has borrowed its own views.
            let views = shared.try_borrow().ok()?;
            let is_idle = self.now.get().saturating_sub(views.read_at) >= idle_for;
            is_idle.then(|| (views.unheld_bytes(), index, Rc::clone(&shared)))
        });
        let best = candidates.max_by_key(|(bytes, ..)| *bytes);
        let best = best.filter(|(bytes, ..)| *bytes >= least_bytes && !broken!(ViewsNeverGoBack));
        let Some((_, index, views)) = best else { return false };

        let ((namespace, _), mut views) = (of_namespaces.swap_remove(index), views.borrow_mut());
        tracing::info!(
            namespace,
            bytes = views.used_bytes,
            "another namespace needs the memory for views: the workers of this one are replaced"
        );
        views.is_retired = true;
        self.retired_bytes.set(self.retired_bytes.get() + views.used_bytes);
        self.replace_at.set(Duration::ZERO);
        true
    }
}

impl Place {
    /// The size of a place for a stored value, and for a version of it with `len` bytes.
    fn capacity_for(stored: &StoredValue, len: usize) -> usize {
        let len = len.max(stored.bytes.len());
        (len + GROWTH_BYTES.max(len / GROWTH_PART)).next_multiple_of(BUFFER_ALIGN_BYTES)
    }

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

    /// A view of a stored value with patches. `None`: there is no room.
    pub(super) fn view_of(&mut self, stored: &Rc<StoredValue>, patches: &[Patch]) -> Option<View> {
        let value = stored.with(patches);
        let len = value.value_len();
        let has_value = |it: &Place| it.stored.as_ptr() == Rc::as_ptr(stored) && len <= it.capacity;
        let is_free = |it: &Place| !it.is_held() || broken!(ViewChangesUnderReader); // V2

        let same =
            self.places.iter().position(|it| has_value(it) && value.has_patches(&it.patches));
        let index = match same {
            Some(index) => index,
            None => {
                let free = self.places.iter().position(|it| has_value(it) && is_free(it));
                let index = free.or_else(|| self.add_place(stored, len))?; // V3
                self.apply(index, value);
                index
            }
        };

        (self.reads, self.read_at) = (self.reads + 1, self.all.now.get());
        let place = &mut self.places[index];
        place.last_read = self.reads;
        Some(View { offset: place.offset, len, hold: Arc::clone(&place.hold) })
    }

    /// A view for a call that has no room anywhere else. Other namespaces need not be idle for that (V5).
    pub(super) fn needed_view_of(&mut self, stored: &Rc<StoredValue>) -> Option<View> {
        let capacity = Place::capacity_for(stored, 0);
        loop {
            let view = self.view_of(stored, &[]);
            if view.is_some() || !self.lacks_share(capacity) || !self.all.retire(Duration::ZERO, 1)
            {
                return view;
            }
        }
    }

    /// Replaces the patches of a place.
    fn apply(&mut self, index: usize, value: Layers<'_>) {
        let place = &mut self.places[index];
        value.write_over(&place.patches, |(offset, bytes)| {
            self.memory.write(place.offset + offset, bytes)
        });
        place.patches = value.patches.to_vec();
    }

    /// Copies a stored value to a new place, which has room for `len` bytes, too. Returns its index.
    fn add_place(&mut self, stored: &Rc<StoredValue>, len: usize) -> Option<usize> {
        let capacity = Place::capacity_for(stored, len);
        self.places.retain(|place| place.is_held() || place.stored.strong_count() > 0);
        let (index, offset) = loop {
            if let Some(gap) = self.gap(capacity, self.share().min(self.all.left_with_retired())) {
                break gap;
            }
            if self.lacks_share(capacity) && self.all.retire(IDLE_AFTER, capacity) {
                continue;
            }
            let free = self.places.iter().enumerate().filter(|(_, place)| !place.is_held());
            match free.min_by_key(|(_, place)| place.last_read).map(|(index, _)| index) {
                Some(oldest) => drop(self.places.remove(oldest)),
                None if self.take_even_share(capacity) => {}
                None => return None,
            }
        };
        self.copies = 0;

        let added = (offset + capacity).saturating_sub(self.used_bytes);
        self.used_bytes += added;
        self.all.recount(self.is_retired, |bytes| bytes + added);
        self.memory.write(offset, &stored.bytes);
        self.all
            .metrics
            .value_bytes_copied_total
            .fetch_add(stored.bytes.len() as u64, Ordering::Relaxed);

        let (stored, hold) = (Rc::downgrade(stored), Arc::default());
        self.places.insert(
            index,
            Place { offset, capacity, stored, patches: Vec::new(), hold, last_read: 0 },
        );
        Some(index)
    }

    /// Notes that a place of this size has no room. Returns whether another namespace has to give some (V5).
    fn take_even_share(&mut self, capacity: usize) -> bool {
        let (all, now) = (&self.all, self.all.now.get());
        let even = NAMESPACES_IN_FULL * self.capacity / all.of_namespaces.borrow().len().max(1);
        let is_short = self.lacks_share(capacity) && self.used_bytes < even;
        self.copies = if is_short { self.copies.saturating_add(1) } else { 0 };
        let is_due = self.copies > COPIES_MAX
            && now >= all.evened_until.get()
            && !broken!(EvenShareWithheld);
        let is_taken = is_due && all.retire(Duration::ZERO, capacity.min(even));
        if is_taken {
            all.evened_until.set(now + IDLE_AFTER);
        }
        is_taken
    }

    fn unheld_bytes(&self) -> usize {
        let held = self.places.iter().filter(|place| place.is_held());
        self.used_bytes - held.map(|place| place.capacity).sum::<usize>()
    }

    /// By how much this memory may grow beside that of the other namespaces (V4).
    fn share(&self) -> usize {
        let current = self.all.used_bytes.get() - self.all.retired_bytes.get();
        let left = (NAMESPACES_IN_FULL * self.capacity).saturating_sub(current);
        if self.is_retired { self.capacity } else { left }
    }

    /// Whether only the other namespaces leave no room for a place of this size.
    fn lacks_share(&self, capacity: usize) -> bool {
        self.gap(capacity, self.share()).is_none() && self.gap(capacity, self.capacity).is_some()
    }

    /// The first gap of this size, if the memory may grow by `growth`: the index for a place there, and its
    /// offset.
    fn gap(&self, capacity: usize, growth: usize) -> Option<(usize, usize)> {
        if self.places.len() >= PLACES_MAX {
            return None;
        }
        let starts = [0].into_iter().chain(self.places.iter().map(Place::end));
        let ends = self.places.iter().map(|place| place.offset);
        let ends = ends.chain([self.capacity.min(self.used_bytes + growth)]);

        let mut gaps = starts.zip(ends).enumerate();
        gaps.find(|(_, (start, end))| start + capacity <= *end).map(|(index, gap)| (index, gap.0))
    }
}

impl Drop for Views {
    fn drop(&mut self) {
        self.all.recount(self.is_retired, |bytes| bytes - self.used_bytes);
    }
}

#[cfg(test)]
mod tests;
