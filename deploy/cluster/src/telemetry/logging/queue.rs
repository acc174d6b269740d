//! Lines on their way to a reader that may stall. No thread of a node waits for that reader.

use std::io::{self, Write};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The most bytes that wait. Further lines are dropped.
const WAITING_MAX_BYTES: usize = 1024 * 1024;

/// The queue, with its thread.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    has_changed: Condvar,
    dropped: AtomicU64,
}

#[derive(Default)]
struct State {
    /// Each is written in one piece, because other nodes may write to the same place.
    waiting: Vec<Vec<u8>>,
    waiting_bytes: usize,
    /// Since when the thread writes what it has taken last.
    writing_since: Option<Instant>,
}

impl Queue {
    /// Starts the thread. `about_dropped` makes the line that says how many others are missing.
    pub(super) fn start(
        mut output: impl Write + Send + 'static,
        about_dropped: impl Fn(u64) -> Vec<u8> + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::<Self>::default();
        let (own, mut told) = (Arc::clone(&queue), 0);
        let write = move || loop {
            let (lines, dropped) = own.take();
            let notice = (dropped > told).then(|| about_dropped(dropped - told));
            told = dropped;
            // If the reader is gone, or its disk is full, a line is lost and the node goes on.
            let lost = lines.iter().filter(|line| output.write_all(line).is_err()).count();
            own.dropped.fetch_add(lost as u64, Ordering::Relaxed);
            notice.map(|notice| output.write_all(&notice));
        };
        std::thread::Builder::new().name("log-lines".into()).spawn(write)?;
        Ok(queue)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn push(&self, line: Vec<u8>) {
        let mut state = self.lock();
        let bytes = state.waiting_bytes + size_of::<Vec<u8>>() + line.len();
        if bytes > WAITING_MAX_BYTES {
            self.dropped.fetch_add(1, Ordering::Relaxed);
            return;
        }
        state.waiting_bytes = bytes;
        state.waiting.push(line);
        self.has_changed.notify_all();
    }

    /// Waits for lines. Also returns how many were dropped until now.
    fn take(&self) -> (Vec<Vec<u8>>, u64) {
        let mut state = self.lock();
        state.writing_since = None;
        self.has_changed.notify_all();
        let waited = self.has_changed.wait_while(state, |state| state.waiting.is_empty());
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        (state.waiting_bytes, state.writing_since) = (0, Some(Instant::now()));
        (std::mem::take(&mut state.waiting), self.dropped())
    }

    /// Waits until all lines are written, for at most this long.
    pub(super) fn flush(&self, within: Duration) {
        let is_busy =
            |state: &mut State| !state.waiting.is_empty() || state.writing_since.is_some();
        drop(self.has_changed.wait_timeout_while(self.lock(), within, is_busy));
    }

    pub(super) fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// How long the thread has been writing the same lines.
    pub(super) fn writes_for(&self) -> Duration {
        self.lock().writing_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn each_line_arrives_in_its_order_or_is_counted_while_the_reader_stalls() {
        const COUNT: u64 = 5000;
        let (reader, writer) = io::pipe().unwrap();
        let queue = Queue::start(writer, |count| format!("-{count}\n").into_bytes()).unwrap();
        (1..=COUNT).for_each(|number| queue.push(format!("{number:1000}\n").into_bytes()));
        assert!(queue.dropped() > 0);

        let (mut last, mut seen) = (0, 0);
        for line in BufReader::new(reader).lines() {
            let number: i64 = line.unwrap().trim().parse().unwrap();
            assert!(number < 0 || number > last);
            last = last.max(number);
            seen += if number < 0 { number.unsigned_abs() } else { 1 };
            if seen == COUNT {
                break;
            }
        }
    }
}
