//! Merges the table files of a part, as `levels.rs` decides. Each merge has a thread, so a long one holds up
//! neither the short ones nor the writing of buffers.
//!
//! On request, the part is also *cleaned*: everything is merged down into the last level, which removes
//! deleted values. Only a merge that has all keys of a file of long values can rewrite that file.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use fjall::Keyspace;
use halfmoon_wire::broken;

use super::embedded::{CHECK_EVERY, Embedded};
use super::hidden::{self, make};
use super::levels::{LAST, Levels, Step};
use super::merge::pause_after;
use super::results::Cutoff;
use super::room::rewritten_bytes;
use super::unfinished::Unfinished;
use super::writeback::Writes;
use crate::error::{is_store_full, room};
use crate::limits::{
    ROOM_LEAST_BYTES, ROOM_LOG_AFTER, ROOM_RETRY_MIN, STORE_MERGE_PAUSE, STORE_MERGED_MAX_BYTES,
    STORE_SHORT_GARBAGE_SHARE, STORE_UNMERGED_MAX,
};
use crate::stagger::Stagger;

/// How often the levels are looked at while nothing is merged. A buffer takes longer to fill.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// How long a cleaning waits until the buffers are written, and a stopping node until its merges have ended.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// With more files than this in level 0, writes wait. At 255, the database would begin a merge of its own.
const UNMERGED_FILES_MAX: usize = 128;

/// The last level is written again only to free at least its bytes divided by this number.
const FREED_SHARE: u64 = 4;

const NO_ROOM: &str = "the disk has no room for a merge";

/// The merges of one keyspace.
struct Merges {
    embedded: Embedded,
    keyspace: Keyspace,
    /// A cleaning of up to this many bytes is tried on any disk, because it may be what makes room.
    small_bytes: u64,
    under_way: Vec<Merge>,
    cleaning: Option<Cleaning>,
    /// The version of the files at the last [`Step::Small`]. If they still have it, no such step is due.
    small_step_at: Option<u64>,
    unfinished: Arc<Unfinished>,
    /// The free bytes with which a cleaning that has lacked room begins again.
    cleans_again_from: Option<u64>,
    /// When a step has failed last.
    failed_at: Option<Instant>,
}

/// On what terms a step begins.
#[derive(Clone, Copy)]
enum Terms {
    /// Its claim fits into the free bytes of the disk. Writes and other programs may still take them.
    Fits { room: u64 },
    /// It is only tried (`room.rs`).
    Tried { room: u64 },
}

/// A step under way.
struct Merge {
    /// A step that is tried runs alone, so it counts as a [`Step::Small`].
    step: Step,
    claimed_bytes: u64,
    /// How far the cleaning is after this step, if the step belongs to it.
    cleaning: Option<Cleaning>,
    thread: JoinHandle<fjall::Result<()>>,
}

/// How far a cleaning is.
#[derive(Clone, Copy)]
enum Cleaning {
    /// Everything from before the cleaning is in this level, or below.
    Reached(u8),
    /// The last level was written again. Before that, the files had this many bytes of deleted long values.
    Rewritten { stale_bytes: u64 },
}

/// Waits until few written buffers are unmerged. Fails if a merge has failed.
pub(super) fn wait_for_merges(embedded: &Embedded) -> fjall::Result<()> {
    let is_behind = |keyspace: &Keyspace| {
        hidden::unmerged_buffers(keyspace) > STORE_UNMERGED_MAX
            || hidden::unmerged_files(keyspace) > UNMERGED_FILES_MAX
    };
    while !embedded.brake.has_ended_merges() {
        if !is_behind(&embedded.cells) && !is_behind(&embedded.values) {
            return Ok(());
        }
        embedded.wait_a_moment()?;
    }
    Err(fjall::Error::Poisoned)
}

/// Merges until the sender of `requests` is dropped, or a merge fails. A request asks for a cleaning.
pub(super) fn run(embedded: &Embedded, requests: &Receiver<()>, stagger: Stagger) {
    let mut both = [&embedded.cells, &embedded.values].map(|it| Merges::new(embedded, it));
    if let Err(error) = serve(&mut both, requests, stagger) {
        tracing::error!(store = %embedded.path.display(), %error,
            "cannot merge the files of the state store");
    }

    let under_way: Vec<_> = both.into_iter().flat_map(|merges| merges.under_way).collect();
    let began = Instant::now();
    while began.elapsed() < WAIT_MAX && under_way.iter().any(|merge| !merge.thread.is_finished()) {
        std::thread::sleep(CHECK_EVERY);
    }
    embedded.brake.end_merges();
    for merge in under_way {
        // The database removes the files of a merge that was ended when it is opened again.
        merge.thread.join().ok();
    }
}

fn serve(both: &mut [Merges; 2], requests: &Receiver<()>, stagger: Stagger) -> fjall::Result<()> {
    let (mut is_requested, mut earliest, mut cleaning_since) = (false, Instant::now(), None);
    let (mut was_short, mut writes) = (false, Writes::default());
    loop {
        let is_idle = both.iter().all(|merges| merges.under_way.is_empty());
        let is_due = is_requested || cleaning_since.is_some();
        let pause = if is_due { LOOK_EVERY } else { writes.pause(&both[0].embedded, LOOK_EVERY) };
        match requests.recv_timeout(if is_idle { pause } else { CHECK_EVERY }) {
            Ok(()) => is_requested = true,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
        }

        // Garbage from before the node's start was not counted, and a cleaning may have been left out.
        let is_short = both[0].embedded.room.is_short();
        if !std::mem::replace(&mut was_short, is_short) && is_short {
            (is_requested, earliest) = (true, Instant::now());
        }
        let room = room(&both[0].embedded.path).unwrap_or(u64::MAX);
        if both.iter_mut().any(|it| it.cleans_again_from.take_if(|bytes| room >= *bytes).is_some())
        {
            (is_requested, earliest) = (true, Instant::now());
        }
        if is_requested && cleaning_since.is_none() && Instant::now() >= earliest {
            (is_requested, cleaning_since) = (false, Some(Instant::now()));
            both.iter_mut().try_for_each(Merges::begin_cleaning)?;
        }
        for merges in &mut *both {
            merges.go_on(room)?;
        }
        let is_clean = both.iter().all(|merges| merges.cleaning.is_none());
        if let Some(since) = cleaning_since.take_if(|_| is_clean) {
            let pause = pause_after(since.elapsed(), stagger);
            earliest = Instant::now()
                + if is_short { pause.min(since.elapsed() + WAIT_MAX) } else { pause };
        }
    }
}

impl Merges {
    fn new(embedded: &Embedded, keyspace: &Keyspace) -> Self {
        Self {
            embedded: embedded.clone(),
            keyspace: keyspace.clone(),
            small_bytes: STORE_MERGED_MAX_BYTES,
            under_way: Vec::new(),
            cleaning: None,
            small_step_at: None,
            unfinished: Unfinished::new(keyspace),
            cleans_again_from: None,
            failed_at: None,
        }
    }

    fn begin_cleaning(&mut self) -> fjall::Result<()> {
        // The last deletions are still in memory.
        let began = Instant::now();
        self.embedded.flush(&self.keyspace, || began.elapsed() < WAIT_MAX)?;
        self.cleaning = Some(Cleaning::Reached(0));
        Ok(())
    }

    /// Notes which steps have ended, and begins those that are due. The disk has `room` free bytes.
    fn go_on(&mut self, room: u64) -> fjall::Result<()> {
        self.end_steps()?;
        if self.unfinished.exist() && self.under_way.is_empty() && !broken!(UnfinishedFilesKept) {
            self.unfinished.delete()?;
        }
        if self.unfinished.exist() || self.has_failed_within(ROOM_RETRY_MIN) {
            return Ok(());
        }
        let (version, levels) = hidden::levels(&self.keyspace);

        let cleaned_level = self.next_to_clean(&levels);
        for from in (0..=LAST).rev() {
            let steps: Vec<_> = self.under_way.iter().map(|merge| merge.step).collect();
            let is_cleaning = cleaned_level == Some(from);
            let step = levels.step_from(from, &steps);
            if let Some(step) = step.filter(|step| is_cleaning || levels.is_due(*step)) {
                self.begin_if_room(step, &levels, room, is_cleaning)?;
            }
        }

        let bytes = levels.bytes_in(0..=LAST);
        let is_cramped = self.may_try() && bytes > self.small_bytes && bytes >= room / 2;
        if is_cramped && self.small_step_at.replace(version) != Some(version) {
            self.begin(Step::Small, 0, Terms::Tried { room }, false)?;
        }
        Ok(())
    }

    /// Begins a step if its claim fits, or tries it if much depends on it (`room.rs`).
    fn begin_if_room(
        &mut self,
        step: Step,
        levels: &Levels,
        room: u64,
        is_cleaning: bool,
    ) -> fjall::Result<()> {
        let Step::Merge { from, .. } = step else {
            return self.begin(step, 0, Terms::Fits { room }, is_cleaning);
        };
        let tables = levels.bytes_in(step.levels());
        let bytes = tables + rewritten_bytes(&self.keyspace, step.levels())?;
        let shared = self.embedded.room.clone();
        let claim_if = |is_allowed: &dyn Fn(u64) -> bool| {
            let claim = |claimed| is_allowed(claimed).then_some(claimed + bytes);
            shared.claimed.try_update(Ordering::Relaxed, Ordering::Relaxed, claim).is_ok()
        };

        // Half of the room is left to the writes that come meanwhile. They need the merges of level 0.
        if bytes < room / 2 {
            if claim_if(&|claimed| from == 0 || bytes + claimed < room / 2) {
                self.begin(step, bytes, Terms::Fits { room }, is_cleaning)?;
            }
        } else if from == 0 || is_cleaning && (tables <= self.small_bytes || shared.is_short()) {
            if self.may_try() && claim_if(&|claimed| claimed == 0) {
                self.begin(step, bytes, Terms::Tried { room }, is_cleaning)?;
            }
        } else if is_cleaning {
            self.end_cleaning(NO_ROOM);
        }
        Ok(())
    }

    fn may_try(&self) -> bool {
        self.under_way.is_empty() && !self.has_failed_within(STORE_MERGE_PAUSE)
    }

    fn has_failed_within(&self, time: Duration) -> bool {
        self.failed_at.is_some_and(|at| at.elapsed() < time)
    }

    /// The level with which the cleaning goes on. Ends the cleaning if there is none.
    fn next_to_clean(&mut self, levels: &Levels) -> Option<u8> {
        if self.under_way.iter().any(|merge| merge.cleaning.is_some()) {
            return None;
        }
        // The merge into the last level only finds out what is deleted in each file of long values. Each
        // further one frees a part of that.
        let (cleaning, stale) = (self.cleaning?, self.keyspace.fragmented_blob_bytes());
        let (upper, gain) = match cleaning {
            Cleaning::Reached(level) => ((level..LAST).find(|it| levels.of(*it) > 0), stale),
            Cleaning::Rewritten { stale_bytes } => {
                (None, stale_bytes.saturating_sub(stale).min(stale))
            }
        };
        let share =
            if self.embedded.room.is_short() { STORE_SHORT_GARBAGE_SHARE } else { FREED_SHARE };
        // The database may have moved a buffer down as it is. Only a merge drops its lapsed results.
        let may_have_lapsed = matches!(cleaning, Cleaning::Reached(0))
            && self.keyspace == self.embedded.values
            && self.embedded.results.cutoff() != Cutoff::default();
        let next = upper.or((may_have_lapsed || gain > levels.of(LAST) / share).then_some(LAST));
        self.cleaning = next.and(self.cleaning);
        next
    }

    fn end_cleaning(&mut self, error: &str) {
        tracing::warn!(store = %self.embedded.path.display(), error,
            "deleted values still take room on the disk");
        self.cleaning = None;
        let room = room(&self.embedded.path).unwrap_or(u64::MAX);
        self.cleans_again_from = room.max(ROOM_LEAST_BYTES).checked_mul(2);
    }

    fn begin(
        &mut self,
        step: Step,
        claimed_bytes: u64,
        terms: Terms,
        is_cleaning: bool,
    ) -> fjall::Result<()> {
        let cleaning = is_cleaning.then(|| match step.levels().into_inner() {
            (LAST, _) => Cleaning::Rewritten { stale_bytes: self.keyspace.fragmented_blob_bytes() },
            (_, into) => Cleaning::Reached(into),
        });
        let (embedded, keyspace) = (self.embedded.clone(), self.keyspace.clone());
        let floor = embedded.room.floor_bytes() + hidden::buffered_bytes(&embedded.database);
        // A disk may have less than that from the start, and only a merge makes room.
        let (counts_as, floor) = match terms {
            Terms::Fits { room } => (step, floor.min(room / 8)),
            Terms::Tried { room } => (Step::Small, floor.min(room / 2)),
        };

        let unfinished = self.unfinished.clone();
        let merge = move || unfinished.watch(floor, || make(step, &embedded, &keyspace));
        let Ok(thread) = std::thread::Builder::new().name("store-merge".to_owned()).spawn(merge)
        else {
            // The host refuses the thread, so the step waits.
            self.embedded.room.claimed.fetch_sub(claimed_bytes, Ordering::Relaxed);
            (self.small_step_at, self.failed_at) = (None, Some(Instant::now()));
            return Ok(());
        };
        self.under_way.push(Merge { step: counts_as, claimed_bytes, cleaning, thread });
        Ok(())
    }

    fn end_steps(&mut self) -> fjall::Result<()> {
        while let Some(index) = self.under_way.iter().position(|it| it.thread.is_finished()) {
            let Merge { claimed_bytes, cleaning, thread, .. } = self.under_way.remove(index);
            self.embedded.room.claimed.fetch_sub(claimed_bytes, Ordering::Relaxed);
            let Err(error) = thread.join().unwrap_or(Err(fjall::Error::Poisoned)) else {
                self.cleaning = cleaning.or(self.cleaning);
                continue;
            };
            match (is_store_full(&error), cleaning) {
                (true, Some(_)) => self.end_cleaning(NO_ROOM),
                (false, Some(_)) => self.end_cleaning(&error.to_string()),
                (true, None) if self.has_failed_within(ROOM_LOG_AFTER) => {}
                (true, None) => tracing::warn!(store = %self.embedded.path.display(), "{NO_ROOM}"),
                (false, None) => return Err(error),
            }
            self.failed_at = Some(Instant::now());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
