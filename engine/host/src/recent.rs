//! The latest items of each function, in a limited amount of memory. A function that makes many items pushes
//! out only its own, and those of functions that have more.

use std::collections::{BTreeMap, VecDeque};

use halfmoon_wire::FunctionName;

/// If all functions together have too much, the largest one loses this part of its items at once. So the
/// search for it is rare.
const DROPPED_ONE_IN: usize = 8;

/// The latest items of each function.
#[derive(Debug)]
pub struct Recent<T> {
    by_function: BTreeMap<FunctionName, Queue<T>>,
    bytes: usize,
    function_max_bytes: usize,
    max_bytes: usize,
}

/// The items of one function, the oldest first, each with its bytes.
#[derive(Debug)]
struct Queue<T> {
    items: VecDeque<(T, usize)>,
    bytes: usize,
}

impl<T> Recent<T> {
    /// Makes an empty store with these limits for one function, and for all.
    #[must_use]
    pub const fn new(function_max_bytes: usize, max_bytes: usize) -> Self {
        Self { by_function: BTreeMap::new(), bytes: 0, function_max_bytes, max_bytes }
    }

    /// Adds an item that has `heap_bytes` outside of itself. `forget` gets the items that make room for it.
    pub fn push(
        &mut self,
        function: &FunctionName,
        item: T,
        heap_bytes: usize,
        mut forget: impl FnMut(T),
    ) {
        let empty = || Queue { items: VecDeque::new(), bytes: 0 };
        let queue = self.by_function.entry(function.clone()).or_insert_with(empty);

        let bytes = size_of::<(T, usize)>() + heap_bytes;
        self.bytes -= queue.cut_to(self.function_max_bytes.saturating_sub(bytes), &mut forget);
        queue.items.push_back((item, bytes));
        queue.bytes += bytes;
        self.bytes += bytes;

        while self.bytes > self.max_bytes
            && let Some(largest) = self.by_function.values_mut().max_by_key(|queue| queue.bytes)
        {
            let left = largest.bytes - largest.bytes.div_ceil(DROPPED_ONE_IN);
            self.bytes -= largest.cut_to(left, &mut forget);
            largest.items.shrink_to(2 * largest.items.len());
            self.by_function.retain(|_, queue| queue.bytes > 0);
        }
    }

    /// Each function with its items, the oldest first.
    pub fn iter(
        &self,
    ) -> impl Iterator<Item = (&FunctionName, impl DoubleEndedIterator<Item = &T>)> {
        let all = self.by_function.iter();
        all.map(|(function, queue)| (function, queue.items.iter().map(|(item, _)| item)))
    }
}

impl<T> Queue<T> {
    /// Removes the oldest items until at most `max_bytes` are left. Returns the bytes that are free now.
    fn cut_to(&mut self, max_bytes: usize, forget: &mut impl FnMut(T)) -> usize {
        let before = self.bytes;
        while self.bytes > max_bytes
            && let Some((item, bytes)) = self.items.pop_front()
        {
            self.bytes -= bytes;
            forget(item);
        }
        before - self.bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_functions_keep_their_latest_items_and_do_not_push_out_a_quiet_one() {
        let (mut recent, mut forgotten) = (Recent::new(10_000, 25_000), 0);
        recent.push(&FunctionName::recorded("quiet"), 0_u64, 84, |_| forgotten += 1);
        for number in 1..=1000 {
            for function in ["a", "b", "c", "d"].into_iter().take(1 + number as usize / 250) {
                recent.push(&FunctionName::recorded(function), number, 84, |_| forgotten += 1);
            }

            let counts: Vec<usize> = recent.iter().map(|(_, items)| items.count()).collect();
            assert!(counts.iter().all(|count| *count <= 100), "{counts:?}");
            assert!(counts.iter().sum::<usize>() <= 250, "{counts:?}");
        }

        let latest: Vec<_> =
            recent.iter().map(|(name, items)| (name.name(), items.last())).collect();
        let busy = ["a", "b", "c", "d"].map(|name| (name, Some(&1000)));
        assert_eq!(latest, [&busy[..], &[("quiet", Some(&0))]].concat());
        let kept: usize = recent.iter().map(|(_, items)| items.count()).sum();
        assert_eq!(kept + forgotten, 1 + 1000 + 751 + 501 + 251);
    }
}
