//! Values with several patches. What is done with them costs their patches, and not their length.

use super::{Builder, Patch, Range, WORD_BYTES, part};
use crate::broken;

/// Offsets in a value. In a list, spans are in order, and do not overlap.
type Span = std::ops::Range<usize>;

/// A stored value with patches, the oldest first. Each [fits](Patch::fits) what is below it.
#[derive(Clone, Copy)]
pub struct Layers<'a> {
    /// The stored value.
    pub stored: &'a [u8],
    /// The patches.
    pub patches: &'a [Patch],
}

/// Patches that follow each other. Each has less than half the bytes of the one before, so there are few,
/// and a byte is copied only a few times, however many patches are added.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Changes(Vec<Patch>);

impl Changes {
    /// Adds the next patch.
    pub fn push(&mut self, mut patch: Patch) {
        let is_near = |last: &Patch, patch: &Patch| {
            last.bytes.len() <= 2 * patch.bytes.len() || broken!(EachRangeCopiesPatch)
        };
        while let Some(last) = self.0.pop_if(|last| is_near(last, &patch)) {
            patch = last.then(&patch);
        }
        self.0.push(patch);
    }

    /// The patches, the oldest first.
    #[must_use]
    pub fn patches(&self) -> &[Patch] {
        &self.0
    }

    /// The bytes of all patches.
    #[must_use]
    pub fn len_bytes(&self) -> usize {
        self.0.iter().map(|patch| patch.bytes.len()).sum()
    }

    /// One patch for all of them, if there are any.
    #[must_use]
    pub fn merged(&self) -> Option<Patch> {
        self.0.iter().rev().cloned().reduce(|later, earlier| earlier.then(&later))
    }
}

impl<'a> Layers<'a> {
    /// The length of the value.
    #[must_use]
    pub fn value_len(self) -> usize {
        self.patches.last().map_or(self.stored.len(), Patch::value_len)
    }

    /// The whole value.
    #[must_use]
    pub fn to_vec(self) -> Vec<u8> {
        let mut value = Vec::with_capacity(self.value_len().max(self.stored.len()));
        value.extend_from_slice(self.stored);
        self.patches.iter().for_each(|patch| patch.apply(&mut value));
        value
    }

    /// Whether this is the stored value with the patches `other`.
    #[must_use]
    pub fn has_patches(self, other: &[Patch]) -> bool {
        self.patches.len() == other.len() && self.common(other) == other.len()
    }

    /// Calls `write` with what memory needs to get this value, if it has the stored value with the patches
    /// `earlier`.
    pub fn write_over(self, earlier: &[Patch], mut write: impl FnMut(Range<'a>)) {
        self.read(self.spans_since(earlier, 1), &mut write);
    }

    /// The same as [`Patch::between`] the stored value with the patches `earlier`, and this value.
    #[must_use]
    pub fn patch_from(self, earlier: &[Patch], max_bytes: usize) -> Option<Patch> {
        let (spans, earlier) =
            (self.spans_since(earlier, WORD_BYTES), Layers { patches: earlier, ..self });
        let (old, new) = (earlier.gather(&spans), self.gather(&spans));

        let (mut patch, mut start) = (Builder::new(self.value_len()), 0);
        for span in spans {
            let (old, new) = (old.get(start..).unwrap_or_default(), &new[start..][..span.len()]);
            patch.push_differences(span.start, old, new, max_bytes)?;
            start += span.len();
        }
        Some(patch.bytes.into())
    }

    /// The number of patches with which both lists begin.
    fn common(self, other: &[Patch]) -> usize {
        self.patches.iter().zip(other).take_while(|(own, other)| own.is_same(other)).count()
    }

    /// Where this value may differ from that with the patches `earlier`, in units of so many bytes.
    fn spans_since(self, earlier: &[Patch], unit: usize) -> Vec<Span> {
        let (common, len) = (self.common(earlier), self.value_len());
        let undone = if broken!(OldRangeStays) { &[] } else { &earlier[common..] };
        let ranges = undone.iter().chain(&self.patches[common..]).flat_map(Patch::ranges);
        let grown = Layers { patches: earlier, ..self }.value_len()..len;

        let spans = ranges.map(|(at, bytes)| at..len.min(at + bytes.len())).chain([grown]);
        let in_units = |it: Span| it.start / unit * unit..len.min(it.end.next_multiple_of(unit));
        let mut spans: Vec<_> = spans.filter(|span| !span.is_empty()).map(in_units).collect();
        spans.sort_by_key(|span| span.start);
        spans.dedup_by(|next, last| {
            let joins = next.start <= last.end;
            if joins {
                last.end = last.end.max(next.end);
            }
            joins
        });
        spans
    }

    /// The bytes in some spans, back to back, as far as the value has them.
    fn gather(self, spans: &[Span]) -> Vec<u8> {
        let len = self.value_len();
        let spans = spans.iter().map(|it| it.start..it.end.min(len)).filter(|it| !it.is_empty());
        let mut parts = Vec::new();
        self.read(spans.collect(), &mut |range| parts.push(range));
        parts.sort_by_key(|(at, _)| *at);
        parts.into_iter().map(|(_, bytes)| bytes).collect::<Vec<_>>().concat()
    }

    /// Calls `take` with the bytes in some spans, in any order. It looks no deeper than it has to.
    fn read(self, mut missing: Vec<Span>, take: &mut impl FnMut(Range<'a>)) {
        for patch in self.patches.iter().rev() {
            let mut ranges = patch.ranges().peekable();
            for Span { mut start, end } in std::mem::take(&mut missing) {
                while let Some(&range) = ranges.peek().filter(|(at, _)| *at < end) {
                    if let found @ (at, bytes @ [_, ..]) = part(range, start..end) {
                        missing.extend((start < at).then_some(start..at));
                        take(found);
                        start = at + bytes.len();
                    }
                    if ranges.next_if(|(at, bytes)| at + bytes.len() <= end).is_none() {
                        break;
                    }
                }
                missing.extend((start < end).then_some(start..end));
            }
        }
        missing.into_iter().for_each(|span| take((span.start, &self.stored[span])));
    }
}
