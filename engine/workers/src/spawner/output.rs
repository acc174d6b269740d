//! The lines that a worker prints. The engine logs them, and keeps them for `halfmoon logs`.
//!
//! A pipe does not say when something was written to it. So before the main thread notes that a worker runs
//! something else, it takes what is in the worker's pipes. The spawner thread makes lines of that.

use std::collections::VecDeque;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, OnceLock};
use std::{fs, io, mem};

use halfmoon_api::logs::LineLevel;
use halfmoon_crash::SUMMARY;
use rustix::event::{PollFd, PollFlags, Timespec};

use crate::lines::{Author, Lines, lock};
use crate::masks::{Masks, Text};

/// The most bytes of one line. Longer ones are cut.
const LINE_MAX_BYTES: usize = 2048;
/// The most bytes of the summary of a crash that become part of an error.
const SUMMARY_MAX_BYTES: usize = 512;
/// How many of the last lines become part of the error of a failed start.
const LAST_LINES: usize = 4;
/// So many of the first lines do, too, because a backtrace may follow the cause.
const FIRST_LINES: usize = 2;
/// The most characters of each.
const QUOTED_MAX_CHARS: usize = 240;
/// Bytes read from a pipe at a time.
const READ_BYTES: usize = 16 * 1024;
/// The most bytes of one worker that wait for the spawner thread. Both of its pipes hold less.
const UNREAD_MAX_BYTES: usize = 256 * 1024;
/// Bytes that a worker may print to each pipe for one invocation. The rest is dropped. Invocations that run
/// at once have their bytes in common, because a pipe does not say which one has written.
const PRINTED_MAX_BYTES: usize = 64 * 1024;

/// What may have printed something.
#[derive(Clone, Default)]
enum Source {
    /// The worker runs several functions, or none yet.
    #[default]
    Unknown,
    /// The worker runs several invocations of this author's function.
    Function(Arc<Author>),
    /// The worker runs only this invocation, or has run it last.
    Invocation(Arc<Author>),
}

/// What a worker runs now, and what it has printed. The main thread and the spawner thread share this.
#[derive(Clone, Default)]
pub struct Label {
    shared: Arc<Mutex<Printed>>,
    lines: Arc<Lines>,
    /// Those of the worker's namespace, from its first invocation on.
    pub(crate) masks: Arc<OnceLock<Arc<Masks>>>,
}

#[derive(Default)]
struct Printed {
    /// Standard output and standard error, from the start of the process until it closes them.
    pipes: [Option<Arc<fs::File>>; 2],
    source: Source,
    /// Whether the pipes may have bytes from before `source` was set.
    may_be_older: bool,
    /// Whether the worker runs nothing now. What comes late is still of `source`.
    is_idle: bool,
    /// For each pipe, what the invocations add to its limit that have begun since its last chunk.
    grants: [Grant; 2],
    unread: VecDeque<Chunk>,
    unread_bytes: usize,
    /// The first and the last lines that belong to no function. An ellipsis stands for those between them.
    quoted: Vec<String>,
}

/// What new invocations add to the bytes that a pipe may still take.
#[derive(Clone, Copy, Default)]
struct Grant {
    /// How many invocations have begun.
    begun: usize,
    /// The most that have run at once when one of them began. The pipe saves up for no more than these.
    at_once: usize,
}

/// Bytes from a pipe.
struct Chunk {
    pipe: usize,
    grant: Grant,
    source: Source,
    is_replayed: bool,
    /// Nothing means that the pipe is closed.
    bytes: Vec<u8>,
}

/// The two outputs of a worker, as the spawner thread has them.
pub(super) struct Outputs {
    label: Label,
    outputs: [Output; 2],
}

struct Output {
    level: LineLevel,
    /// The beginning of a line that is not complete.
    line: Vec<u8>,
    /// What has printed `line`, and whether it was replaying.
    source: Source,
    is_replayed: bool,
    /// The bytes that may still be printed.
    left_bytes: usize,
    /// The last summary of a crash, and what has printed it.
    summary: Option<(Source, String)>,
}

impl Source {
    /// The source once this invocation has joined those that the worker runs.
    fn with(&self, author: &Arc<Author>) -> Self {
        match self {
            Self::Function(first) | Self::Invocation(first)
                if first.function == author.function =>
            {
                Self::Function(Arc::clone(author))
            }
            Self::Unknown | Self::Function(_) | Self::Invocation(_) => Self::Unknown,
        }
    }

    /// The beginning of a line must not go to the next invocation, which may be of another caller.
    fn ends_line_of(&self, earlier: &Self) -> bool {
        matches!(self, Self::Invocation(_)) && !self.is(earlier)
    }

    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Unknown, Self::Unknown) => true,
            (Self::Function(a), Self::Function(b)) => a.function == b.function,
            (Self::Invocation(a), Self::Invocation(b)) => Arc::ptr_eq(a, b),
            _ => false,
        }
    }
}

impl Label {
    pub(crate) fn new(lines: Arc<Lines>) -> Self {
        Self { shared: Arc::default(), lines, masks: Arc::default() }
    }

    /// The store that gets the worker's lines.
    pub(crate) fn lines(&self) -> &Lines {
        &self.lines
    }

    /// Notes that the worker runs only this invocation from now on.
    pub(crate) fn set_alone(&self, author: &Arc<Author>) {
        lock(&self.shared).change_to(Source::Invocation(Arc::clone(author)));
    }

    /// Notes that the last invocation has left the worker.
    pub(crate) fn set_idle(&self) {
        lock(&self.shared).is_idle = true;
    }

    /// Notes that this invocation is about to begin, while the worker runs so many others.
    pub(crate) fn begin(&self, author: &Arc<Author>, others: usize) {
        let mut printed = lock(&self.shared);
        let source = match others {
            0 => Source::Invocation(Arc::clone(author)),
            _ => printed.source.with(author),
        };
        printed.change_to(source);
        printed.is_idle = false;
        for Grant { begun, at_once } in &mut printed.grants {
            (*begun, *at_once) = (begun.saturating_add(1), (*at_once).max(others + 1));
        }
    }

    /// Adds to the error of a failed start what the worker has printed last.
    pub(crate) fn with_last_lines(&self, error: String) -> String {
        let lines = &lock(&self.shared).quoted;
        if lines.is_empty() { error } else { format!("{error}; it printed: {}", lines.join(" | ")) }
    }

    fn note_last_line(&self, text: &str) {
        let lines = &mut lock(&self.shared).quoted;
        if lines.len() > FIRST_LINES + LAST_LINES {
            lines.splice(FIRST_LINES..FIRST_LINES + 2, ["…".to_owned()]);
        }
        let readable = text.trim().chars().filter(|it| !it.is_control());
        lines.push(readable.take(QUOTED_MAX_CHARS).collect());
    }

    /// Takes what the worker has printed so far.
    pub(crate) fn read(&self) {
        lock(&self.shared).read();
    }
}

impl Printed {
    fn change_to(&mut self, source: Source) {
        if !self.source.is(&source) {
            self.may_be_older = self.has_news() && !self.read();
            self.source = source;
        }
    }

    /// Whether a pipe may have bytes, or is closed. Most workers print nothing, and this is one system call.
    fn has_news(&self) -> bool {
        match &self.pipes {
            [Some(output), Some(errors)] => {
                let mut fds = [output, errors].map(|pipe| PollFd::new(pipe, PollFlags::IN));
                rustix::event::poll(&mut fds, Some(&Timespec::default())) != Ok(0)
            }
            pipes => pipes.iter().any(Option::is_some),
        }
    }

    /// Takes what is in the pipes. Returns whether that was all.
    fn read(&mut self) -> bool {
        let mut bytes = [0; READ_BYTES];
        for pipe in 0..self.pipes.len() {
            while let Some(mut file) = self.pipes[pipe].as_deref() {
                if self.unread_bytes >= UNREAD_MAX_BYTES {
                    return false;
                }
                match file.read(&mut bytes) {
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Ok(0) | Err(_) => {
                        self.pipes[pipe] = None;
                        self.push(pipe, Vec::new());
                    }
                    Ok(len) => self.push(pipe, bytes[..len].to_vec()),
                }
            }
        }
        self.may_be_older = false;
        true
    }

    fn push(&mut self, pipe: usize, bytes: Vec<u8>) {
        let source = if self.may_be_older { Source::Unknown } else { self.source.clone() };
        let is_replayed = matches!(&source, Source::Invocation(author) if author.is_replaying());
        self.unread_bytes += size_of::<Chunk>() + bytes.len();
        let grant = mem::take(&mut self.grants[pipe]);
        self.unread.push_back(Chunk { pipe, grant, source, is_replayed, bytes });
    }
}

impl Outputs {
    /// Takes charge of a worker's standard output and standard error.
    pub(super) fn new(label: Label, pipes: [OwnedFd; 2]) -> io::Result<Self> {
        for pipe in &pipes {
            let flags = rustix::fs::fcntl_getfl(pipe)?;
            rustix::fs::fcntl_setfl(pipe, flags | rustix::fs::OFlags::NONBLOCK)?;
        }
        lock(&label.shared).pipes = pipes.map(|pipe| Some(Arc::new(pipe.into())));

        let outputs = [LineLevel::Stdout, LineLevel::Stderr].map(|level| Output {
            level,
            line: Vec::new(),
            source: Source::Unknown,
            is_replayed: false,
            left_bytes: PRINTED_MAX_BYTES,
            summary: None,
        });
        Ok(Self { label, outputs })
    }

    /// The pipes that the worker has not closed.
    pub(super) fn pipes(&self) -> impl Iterator<Item = Arc<fs::File>> {
        lock(&self.label.shared).pipes.clone().into_iter().flatten()
    }

    /// Reads what the worker has printed, and logs each complete line.
    pub(super) fn read(&mut self) {
        let mut printed = lock(&self.label.shared);
        let is_whole = printed.read();
        let (source, is_idle) = (printed.source.clone(), printed.is_idle);
        printed.unread_bytes = 0;
        let chunks = mem::take(&mut printed.unread);
        drop(printed);

        for chunk in chunks {
            self.outputs[chunk.pipe].take(chunk, &self.label);
        }
        // A line ends with its invocation.
        for output in &mut self.outputs {
            if is_whole && (is_idle || source.ends_line_of(&output.source)) {
                output.log_line(&self.label);
            }
        }
    }

    /// Adds the place of its crash to how the worker has ended. Some sanitizers print a summary and go on, so
    /// one from an earlier invocation does not count.
    pub(super) fn with_summary(&self, how: String) -> String {
        let Some((source, summary)) = &self.outputs[1].summary else { return how };
        match (source, &lock(&self.label.shared).source) {
            (Source::Invocation(a), Source::Invocation(b)) if !Arc::ptr_eq(a, b) => how,
            _ => format!("{how}, {summary}"),
        }
    }
}

impl Output {
    fn take(&mut self, Chunk { grant, source, is_replayed, bytes, .. }: Chunk, label: &Label) {
        if bytes.is_empty() || source.ends_line_of(&self.source) {
            self.log_line(label);
        }
        (self.source, self.is_replayed) = (source, is_replayed);
        if grant.begun > 0 {
            let added =
                self.left_bytes.saturating_add(grant.begun.saturating_mul(PRINTED_MAX_BYTES));
            self.left_bytes = added.min(grant.at_once * PRINTED_MAX_BYTES);
        }

        for byte in bytes {
            if byte == b'\n' {
                self.log_line(label);
            } else if self.line.len() < LINE_MAX_BYTES {
                self.line.push(byte);
            }
        }
    }

    /// Logs the line, unless the function has printed too much.
    fn log_line(&mut self, label: &Label) {
        let (lines, masks) = (label.lines(), label.masks.get().filter(|_| !self.line.is_empty()));
        if let Some(masked) = masks.and_then(|masks| masks.masked(&self.line, Text::Cut)) {
            self.line = masked;
        }
        if matches!(self.source, Source::Unknown) && !self.line.is_empty() {
            label.note_last_line(&String::from_utf8_lossy(&self.line));
        }
        if let Some(summary) = self.line.strip_prefix(SUMMARY.as_bytes()) {
            let summary = String::from_utf8_lossy(&summary[..summary.len().min(SUMMARY_MAX_BYTES)]);
            self.summary = Some((self.source.clone(), summary.trim_end().to_owned()));
        }
        if !self.line.is_empty() && self.left_bytes > 0 {
            self.log(&String::from_utf8_lossy(&self.line), lines);
            self.left_bytes = self.left_bytes.saturating_sub(self.line.len());
            if self.left_bytes == 0 {
                self.log("too much output; the rest is dropped", lines);
            }
        }
        self.line.clear();
    }

    fn log(&self, text: &str, lines: &Lines) {
        let level = self.level.clone();
        let running = match &self.source {
            Source::Unknown => None,
            Source::Function(author) => {
                lines.add_of_function(&author.function, level, text);
                Some(author.function.to_string())
            }
            Source::Invocation(author) => {
                lines.add(author, self.is_replayed, level, text);
                Some(format!("{} {}", author.function, author.id))
            }
        };

        // A filter can tell the lines that are not kept by their lack of the field.
        match (running, self.level == LineLevel::Stderr) {
            (Some(running), true) => tracing::warn!(target: "worker", running, "{text}"),
            (Some(running), false) => tracing::info!(target: "worker", running, "{text}"),
            (None, true) => tracing::warn!(target: "worker", "{text}"),
            (None, false) => tracing::info!(target: "worker", "{text}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;
    use crate::lines::tests::attempt;

    #[test]
    fn a_line_that_is_read_late_goes_to_the_invocation_that_has_printed_it() {
        let ((out, mut worker), (error, _open)) = (io::pipe().unwrap(), io::pipe().unwrap());
        let label = Label::default();
        let mut outputs = Outputs::new(label.clone(), [out.into(), error.into()]).unwrap();
        let [a, b, c, d] = [1, 2, 3, 4].map(|id| Arc::new(attempt("f", id)));

        writeln!(worker, "of main").unwrap();
        label.set_alone(&a);
        writeln!(worker, "of a").unwrap();
        label.set_alone(&b);
        outputs.read();

        write!(worker, "of b\nrest of b").unwrap();
        label.set_alone(&c);
        writeln!(worker, "of c").unwrap();
        label.begin(&d, 1);
        writeln!(worker, "of c or d").unwrap();
        label.begin(&Arc::new(attempt("g", 5)), 2);
        writeln!(worker, "of f or g").unwrap();
        label.set_alone(&d);
        write!(worker, "of d").unwrap();
        label.set_idle();
        outputs.read();

        let lines = label.lines().page(|_| true, None, 0).lines;
        let id = |id: &Option<String>| id.as_ref().map(|id| id.parse::<u8>().unwrap());
        let lines: Vec<_> =
            lines.iter().map(|(line, _)| (&*line.text, id(&line.invocation))).collect();
        let expected = [
            ("of a", Some(1)),
            ("of b", Some(2)),
            ("rest of b", Some(2)),
            ("of c", Some(3)),
            ("of c or d", None),
            ("of d", Some(4)),
        ];
        assert_eq!(lines, expected);
    }

    #[test]
    fn the_end_of_a_worker_has_the_summary_of_its_last_invocation_even_after_a_flood() {
        let ((out, _open), (error, mut worker)) = (io::pipe().unwrap(), io::pipe().unwrap());
        let label = Label::default();
        let mut outputs = Outputs::new(label.clone(), [out.into(), error.into()]).unwrap();

        label.begin(&Arc::new(attempt("f", 1)), 0);
        for line in vec!["x".repeat(1024); 100].into_iter().chain([format!("{SUMMARY}in f")]) {
            writeln!(worker, "{line}").unwrap();
            outputs.read();
        }
        assert_eq!(outputs.with_summary("signal: 6".to_owned()), "signal: 6, in f");

        label.begin(&Arc::new(attempt("f", 2)), 0);
        assert_eq!(outputs.with_summary("signal: 9".to_owned()), "signal: 9");
    }

    #[test]
    fn the_error_of_a_failed_start_quotes_the_first_and_the_last_lines() {
        let ((out, _open), (error, mut worker)) = (io::pipe().unwrap(), io::pipe().unwrap());
        let label = Label::default();
        let mut outputs = Outputs::new(label.clone(), [out.into(), error.into()]).unwrap();
        assert_eq!(label.with_last_lines("gone".to_owned()), "gone");

        (1..=20).for_each(|number| writeln!(worker, " \x07{number}").unwrap());
        outputs.read();
        let quoted = "gone; it printed: 1 | 2 | … | 17 | 18 | 19 | 20";
        assert_eq!(label.with_last_lines("gone".to_owned()), quoted);
    }

    #[test]
    fn each_invocation_may_print_its_share_and_silent_ones_save_nothing_up() {
        let ((out, mut worker), (error, _open)) = (io::pipe().unwrap(), io::pipe().unwrap());
        let label = Label::default();
        let mut outputs = Outputs::new(label.clone(), [out.into(), error.into()]).unwrap();
        let mut print_kib = |kib| {
            for _ in 0..kib {
                writeln!(worker, "{:1024}", "").unwrap();
                outputs.read();
            }
        };
        let begin = |function, id, others| {
            label.begin(&Arc::new(attempt(function, id)), others);
        };
        let count =
            |function| label.lines().page(|name| name.ends_with(function), None, 0).lines.len();

        (0..40).for_each(|id| begin("many", id, id as usize));
        print_kib(40 * 5);
        assert_eq!(count("many"), 40 * 5);

        (40..50).for_each(|id| begin("flood", id, 0));
        print_kib(100);
        assert_eq!(count("flood"), 64 + 1, "the last line says that the rest is dropped");

        begin("next", 50, 0);
        print_kib(5);
        assert_eq!(count("next"), 5);
    }
}
