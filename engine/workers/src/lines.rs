//! The latest lines that functions have logged or printed on this engine, for `halfmoon logs`.
//!
//! Each attempt of a function writes its lines again. So a line has a *mark* that is the same in all
//! attempts, on all engines: a hash of the instance, the text, and how often the attempt has written that
//! text before. An engine keeps one line of each mark, and the engine that gathers lines shows one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use halfmoon_api::logs::{Line, LineLevel};
use halfmoon_host::Invocation;
use halfmoon_host::ids::fingerprint;
use halfmoon_host::recent::Recent;
use halfmoon_wire::{FunctionName, InstanceId};
use serde::{Deserialize, Serialize};

/// The most bytes of the lines of one function. They are enough for some thousand lines.
const FUNCTION_MAX_BYTES: usize = 1024 * 1024;
/// The most bytes of all lines of an engine.
const LINES_MAX_BYTES: usize = 16 * 1024 * 1024;
/// What the mark of a line takes in the set of all marks, in bytes.
const MARK_BYTES: usize = 16;
/// The most lines that an engine adds to one answer.
const PAGE_LINES_MAX: usize = 1000;
/// The most bytes of their texts. Even as JSON, they fit into an answer to another engine.
const PAGE_MAX_BYTES: usize = 512 * 1024;
/// The most different texts that are counted in one attempt. Further lines are told apart by their numbers.
const TEXTS_MAX: usize = 1024;

/// The latest lines of each function.
#[derive(Debug)]
pub struct Lines(Mutex<Store>);

#[derive(Debug)]
struct Store {
    lines: Recent<StoredLine>,
    marks: BTreeSet<u64>,
    last_us: u64,
}

#[derive(Debug)]
struct StoredLine {
    /// When the line came, in µs since 1970. Each line has a later time than the one before, so this is a
    /// cursor that also works after a restart.
    at_us: u64,
    /// The root of the line's instance, and the line's mark, if the instance is known.
    author: Option<(InstanceId, u64)>,
    level: LineLevel,
    text: Box<str>,
}

/// One attempt of an instance, as the author of lines.
#[derive(Debug)]
pub struct Author {
    /// The function that runs.
    pub function: FunctionName,
    /// The instance that is attempted.
    pub id: InstanceId,
    root: InstanceId,
    /// See [`Invocation::voice`].
    voice: u128,
    /// Whether the function repeats what it did before its root was suspended. That may be so long ago that
    /// no engine has its lines any more.
    is_replaying: AtomicBool,
    counts: Mutex<Counts>,
}

/// How many lines an attempt has written: in all, and by the hash of their text.
#[derive(Default, Debug)]
struct Counts {
    all: u64,
    by_text: BTreeMap<u128, u64>,
}

/// The lines that one engine has for a request.
#[derive(Default, Serialize, Deserialize)]
pub struct Page {
    /// The lines after the cursor, the oldest first, each with its mark.
    pub lines: Vec<(Line, Option<u64>)>,
    /// The marks of the lines up to the cursor. The client has seen those lines.
    pub seen: Vec<u64>,
    /// The time from which the next page is asked for, in µs.
    pub next_us: u64,
    /// Whether there are more lines than the page has.
    pub more: bool,
}

impl Author {
    pub(crate) fn of(invocation: &Invocation<'_>) -> Self {
        Self {
            function: invocation.function.clone(),
            id: invocation.instance,
            root: invocation.root,
            voice: invocation.voice,
            is_replaying: AtomicBool::new(invocation.is_replaying),
            counts: Mutex::default(),
        }
    }

    pub(crate) fn is_replaying(&self) -> bool {
        self.is_replaying.load(Ordering::Relaxed)
    }

    pub(crate) fn end_replay(&self) {
        self.is_replaying.store(false, Ordering::Relaxed);
    }

    /// Counts a line, and returns its mark.
    fn mark(&self, level: &LineLevel, text: &str) -> u64 {
        let said = fingerprint(&[level.as_str().as_bytes(), text.as_bytes()].concat());
        let Counts { all, by_text } = &mut *lock(&self.counts);
        *all += 1;
        let number = if by_text.len() < TEXTS_MAX || by_text.contains_key(&said) {
            *by_text.entry(said).and_modify(|count| *count += 1).or_insert(1)
        } else {
            *all
        };

        let parts = [self.voice, said, number.into()].map(u128::to_le_bytes);
        fingerprint(parts.as_flattened()) as u64
    }
}

impl Default for Lines {
    fn default() -> Self {
        let lines = Recent::new(FUNCTION_MAX_BYTES, LINES_MAX_BYTES);
        Self(Mutex::new(Store { lines, marks: BTreeSet::new(), last_us: 0 }))
    }
}

impl Lines {
    /// Keeps a line of an attempt, unless it is replayed or an earlier attempt has written it.
    pub(crate) fn add(&self, author: &Author, is_replayed: bool, level: LineLevel, text: &str) {
        let mark = author.mark(&level, text);
        if !is_replayed {
            self.keep(&author.function, Some((author.root, mark)), level, text);
        }
    }

    /// Keeps a line that one of several invocations of a function has printed.
    pub(crate) fn add_of_function(&self, function: &FunctionName, level: LineLevel, text: &str) {
        self.keep(function, None, level, text);
    }

    fn keep(
        &self,
        function: &FunctionName,
        author: Option<(InstanceId, u64)>,
        level: LineLevel,
        text: &str,
    ) {
        let Store { lines, marks, last_us } = &mut *lock(&self.0);
        if author.is_some_and(|(_, mark)| !marks.insert(mark)) {
            return;
        }

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        *last_us = (*last_us + 1).max(now.as_micros() as u64);
        let line = StoredLine { at_us: *last_us, author, level, text: text.into() };
        lines.push(function, line, text.len() + MARK_BYTES, |old| {
            if let Some((_, mark)) = old.author {
                marks.remove(&mark);
            }
        });
    }

    /// The first lines after a cursor: those of the functions that are wanted, and of `root` if there is one.
    pub fn page(
        &self,
        is_wanted: impl Fn(&str) -> bool,
        root: Option<InstanceId>,
        after_us: u64,
    ) -> Page {
        let store = lock(&self.0);
        let (mut page, mut later) = (Page { next_us: after_us, ..Page::default() }, Vec::new());
        for (function, lines) in store.lines.iter().filter(|(function, _)| is_wanted(function)) {
            for line in lines.filter(|line| root.is_none() || line.author.map(|(id, _)| id) == root)
            {
                if line.at_us > after_us {
                    later.push((function, line));
                } else {
                    page.seen.extend(line.author.map(|(_, mark)| mark));
                }
            }
        }
        later.sort_by_key(|(_, line)| line.at_us);

        let mut bytes = 0;
        for (function, StoredLine { at_us, author, level, text }) in later {
            page.more = page.lines.len() >= PAGE_LINES_MAX || bytes >= PAGE_MAX_BYTES;
            if page.more {
                break;
            }
            let line = Line {
                at_ms: at_us / 1000,
                invocation: author.map(|(root, _)| root.to_string()),
                function: function.to_string(),
                level: level.clone(),
                text: text.to_string(),
            };
            page.lines.push((line, author.map(|(_, mark)| mark)));
            (page.next_us, bytes) = (*at_us, bytes + text.len());
        }
        page
    }
}

pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// An attempt of the root with this id.
    pub(crate) fn attempt(function: &str, id: u128) -> Author {
        Author {
            function: FunctionName::new("default", function).unwrap(),
            id: InstanceId(id),
            root: InstanceId(id),
            voice: id,
            is_replaying: AtomicBool::new(false),
            counts: Mutex::default(),
        }
    }

    #[test]
    fn a_line_is_kept_as_often_as_one_attempt_writes_it() {
        let lines = Lines::default();
        for (id, texts) in [(1, "a b a"), (1, "a c b a a"), (2, "a")] {
            let author = attempt("f", id);
            texts.split(' ').for_each(|text| lines.add(&author, false, LineLevel::Info, text));
        }

        let texts = |root| -> String {
            let page = lines.page(|_| true, root, 0);
            page.lines.into_iter().map(|(line, _)| line.text).collect()
        };
        assert_eq!(texts(Some(InstanceId(1))), "abaca");
        assert_eq!(texts(None), "abacaa");
    }

    #[test]
    fn pages_have_each_line_once_and_a_flood_leaves_the_lines_of_other_functions() {
        let (lines, flood) = (Lines::default(), attempt("flood", 1));
        lines.add(&attempt("quiet", 2), false, LineLevel::Info, "first");
        (0..20_000).for_each(|n| lines.add(&flood, false, LineLevel::Info, &format!("{n:0100}")));

        let (mut texts, mut page) = (Vec::new(), Page { more: true, ..Page::default() });
        while page.more {
            page = lines.page(|_| true, None, page.next_us);
            assert_eq!(page.seen.len(), texts.len());
            assert!(page.lines.len() <= PAGE_LINES_MAX);
            texts.extend(page.lines.drain(..).map(|(line, _)| line.text));
        }

        assert_eq!(texts.remove(0), "first");
        assert!((4000..10_000).contains(&texts.len()), "{}", texts.len());
        assert!(
            texts
                .iter()
                .map(|text| text.parse::<usize>().unwrap())
                .eq(20_000 - texts.len()..20_000)
        );
        assert_eq!(lock(&lines.0).marks.len(), texts.len() + 1);
    }
}
