//! The lines that a worker prints. The engine logs them, and keeps them for `halfmoon logs`.
//!
//! A pipe does not say when something was written to it. So before the main thread notes that a worker runs
//! something else, it takes what is in the worker's pipes. The spawner thread makes lines of that.

use std::collections::VecDeque;
use std::io::Read as _;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, io, mem};

use halfmoon_api::logs::LineLevel;

use crate::lines::{Author, Lines, lock};

/// The most bytes of one line. Longer ones are cut.
const LINE_MAX_BYTES: usize = 2048;
/// Bytes read from a pipe at a time.
const READ_BYTES: usize = 16 * 1024;
/// The most bytes of one worker that wait for the spawner thread. Both of its pipes hold less.
const UNREAD_MAX_BYTES: usize = 256 * 1024;
/// Bytes that a worker may print to each pipe for one invocation. The rest is dropped. Invocations that run
/// at once have their bytes in common, because a pipe does not say which one has written.
const PRINTED_MAX_BYTES: usize = 64 * 1024;
/// The main thread reads the pipes of a worker that has never printed at most this often. So a busy engine
/// makes hardly any system calls for functions that print nothing.
const READ_SILENT_EVERY: Duration = Duration::from_millis(10);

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
}

#[derive(Default)]
struct Printed {
    /// Standard output and standard error, from the start of the process until it closes them.
    pipes: [Option<Arc<fs::File>>; 2],
    source: Source,
    /// Whether the pipes may have bytes from before `source` was set.
    may_be_older: bool,
    has_printed: bool,
    /// For each pipe, what the invocations add to its limit that have begun since its last chunk.
    grants: [Grant; 2],
    /// When the main thread has last read the pipes.
    read_at: Option<Duration>,
    unread: VecDeque<Chunk>,
    unread_bytes: usize,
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

    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Unknown, Self::Unknown) => true,
            (Self::Function(a), Self::Function(b)) | (Self::Invocation(a), Self::Invocation(b)) => {
                Arc::ptr_eq(a, b)
            }
            _ => false,
        }
    }
}

impl Label {
    pub(crate) fn new(lines: Arc<Lines>) -> Self {
        Self { shared: Arc::default(), lines }
    }

    /// The store that gets the worker's lines.
    pub(crate) fn lines(&self) -> &Lines {
        &self.lines
    }

    /// Notes that the worker runs only this invocation from now on.
    pub(crate) fn set_alone(&self, author: &Arc<Author>, now: Duration) {
        lock(&self.shared).change_to(Source::Invocation(Arc::clone(author)), now);
    }

    /// Notes that this invocation is about to begin, while the worker runs so many others.
    pub(crate) fn begin(&self, author: &Arc<Author>, others: usize, now: Duration) {
        let mut printed = lock(&self.shared);
        let source = match others {
            0 => Source::Invocation(Arc::clone(author)),
            _ => printed.source.with(author),
        };
        printed.change_to(source, now);
        for Grant { begun, at_once } in &mut printed.grants {
            (*begun, *at_once) = (begun.saturating_add(1), (*at_once).max(others + 1));
        }
    }

    /// Takes what the worker has printed so far.
    pub(crate) fn read(&self) {
        lock(&self.shared).read();
    }
}

impl Printed {
    fn change_to(&mut self, source: Source, now: Duration) {
        if self.source.is(&source) {
            return;
        }

        let is_due =
            self.has_printed || self.read_at.is_none_or(|at| now >= at + READ_SILENT_EVERY);
        if is_due {
            self.read_at = Some(now);
        }
        self.may_be_older = !(is_due && self.read());
        self.source = source;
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
        self.has_printed = true;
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
        printed.read();
        printed.unread_bytes = 0;
        let chunks = mem::take(&mut printed.unread);
        drop(printed);

        for chunk in chunks {
            self.outputs[chunk.pipe].take(chunk, &self.label.lines);
        }
    }
}

impl Output {
    fn take(&mut self, Chunk { grant, source, is_replayed, bytes, .. }: Chunk, lines: &Lines) {
        // The beginning of a line must not go to the next invocation, which may be of another caller.
        let is_other = !self.source.is(&source);
        if bytes.is_empty() || (is_other && matches!(source, Source::Invocation(_))) {
            self.log_line(lines);
        }
        (self.source, self.is_replayed) = (source, is_replayed);
        if grant.begun > 0 {
            let added =
                self.left_bytes.saturating_add(grant.begun.saturating_mul(PRINTED_MAX_BYTES));
            self.left_bytes = added.min(grant.at_once * PRINTED_MAX_BYTES);
        }

        for byte in bytes {
            if byte == b'\n' {
                self.log_line(lines);
            } else if self.line.len() < LINE_MAX_BYTES {
                self.line.push(byte);
            }
        }
    }

    /// Logs the line, unless the function has printed too much.
    fn log_line(&mut self, lines: &Lines) {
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
    fn a_line_that_is_read_late_goes_to_the_invocation_that_has_printed_it_or_to_none() {
        let ((out, mut worker), (error, _open)) = (io::pipe().unwrap(), io::pipe().unwrap());
        let label = Label::default();
        let mut outputs = Outputs::new(label.clone(), [out.into(), error.into()]).unwrap();
        let [a, b, c, d] = [1, 2, 3, 4].map(|id| Arc::new(attempt("f", id)));
        let now = Duration::ZERO;

        // The worker has never printed, and the pipes were read a moment ago.
        label.set_alone(&a, now);
        writeln!(worker, "unsure").unwrap();
        label.set_alone(&b, now);
        outputs.read();

        write!(worker, "of b\nrest of b").unwrap();
        label.set_alone(&c, now);
        writeln!(worker, "of c").unwrap();
        label.begin(&d, 1, now);
        writeln!(worker, "of c or d").unwrap();
        label.begin(&Arc::new(attempt("g", 5)), 2, now);
        writeln!(worker, "of f or g").unwrap();
        label.set_alone(&d, now);
        writeln!(worker, "of d").unwrap();
        outputs.read();

        let lines = label.lines().page(|_| true, None, 0).lines;
        let id = |id: &Option<String>| id.as_ref().map(|id| id.parse::<u8>().unwrap());
        let lines: Vec<_> =
            lines.iter().map(|(line, _)| (&*line.text, id(&line.invocation))).collect();
        let expected = [
            ("of b", Some(2)),
            ("rest of b", Some(2)),
            ("of c", Some(3)),
            ("of c or d", None),
            ("of d", Some(4)),
        ];
        assert_eq!(lines, expected);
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
            label.begin(&Arc::new(attempt(function, id)), others, READ_SILENT_EVERY * id as u32);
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
