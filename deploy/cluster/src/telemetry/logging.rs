//! Log lines on standard error.

mod database;
mod queue;

use std::io::{self, IsTerminal as _, Write};
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing::{Level, Metadata};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};

use self::queue::Queue;
use crate::output::printable;

/// How long a process that ends waits for the reader of its last lines.
const FLUSH_WITHIN: Duration = Duration::from_secs(2);
/// A reader counts as stalled once it has held up the same lines for this long.
const STALLED_AFTER: Duration = Duration::from_secs(5);

/// Set if a thread of its own writes the lines.
static QUEUE: OnceLock<Arc<Queue>> = OnceLock::new();

/// The environment variable in which systemd names the stream that goes to its journal.
const JOURNAL: &str = "JOURNAL_STREAM";

/// Starts logging. `verbose` is the number of flags `--verbose`. Without this flag, the log has errors only,
/// or also warnings and information if `info` is true. A `filter` overrides both `verbose` and `info`. The
/// filter has the form that `tracing` reads.
///
/// If `node` names a node, each line begins with this name, because all nodes of a machine may write to one
/// place. Lines for systemd's journal begin with their priority. They have no time, because the journal notes
/// that itself.
pub fn start(verbose: u8, info: bool, filter: Option<&str>, node: Option<String>) {
    let level = match (verbose, info) {
        (0, true) => "info",
        (0, false) => "error",
        (1, _) => "info",
        (2, _) => "debug",
        _ => "trace",
    };

    // Colours are for terminals only.
    let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    let node = node.map_or_else(String::new, |node| format!("{node} "));
    let is_journal = is_journal();
    let lines = tracing_subscriber::fmt()
        .fmt_fields(OnOneLine)
        .with_ansi(io::stderr().is_terminal() && !no_color)
        .with_env_filter(EnvFilter::new(filter.unwrap_or(level)))
        .with_writer(Lines { node, is_journal })
        .with_target(false);
    // With some features, `init` would pass on all that any dependency tells the crate `log`.
    let lines = if is_journal { lines.without_time().into() } else { lines.into() };
    tracing::dispatcher::set_global_default(lines).expect("logging starts only once");
    database::pass_on();
}

/// From now on, nothing waits for the reader of standard error. Lines that it does not take are dropped. Call
/// [`flush`] before the process ends.
pub fn detach(node: Option<String>) -> io::Result<()> {
    let priority = if is_journal() { priority(Level::WARN) } else { "" };
    let node = node.map_or_else(String::new, |node| format!("{node} "));
    let about =
        move |count| format!("{priority}{node}{count} log lines were dropped\n").into_bytes();
    // The handle of `io::stderr` has a lock, for which other threads would wait.
    let output = std::fs::File::from(io::stderr().as_fd().try_clone_to_owned()?);
    QUEUE.set(Queue::start(output, about)?).ok();
    std::panic::set_hook(Box::new(|panic| {
        let thread = std::thread::current();
        let (name, backtrace) =
            (thread.name().unwrap_or("?"), std::backtrace::Backtrace::capture());
        let has_frames = backtrace.status() == std::backtrace::BacktraceStatus::Captured;
        let frames = if has_frames { backtrace.to_string() } else { String::new() };
        write(format!("thread '{name}' {panic}\n{frames}").into_bytes());
        flush();
    }));
    Ok(())
}

/// Writes lines in one piece. If the reader is gone, or its disk is full, they are lost.
pub(crate) fn write(lines: Vec<u8>) {
    match QUEUE.get() {
        Some(queue) => queue.push(lines),
        None => drop(io::stderr().lock().write_all(&lines)),
    }
}

/// Waits a little for the lines that are not written yet.
pub fn flush() {
    QUEUE.get().inspect(|queue| queue.flush(FLUSH_WITHIN));
}

/// How many lines were dropped.
pub(crate) fn dropped_lines() -> u64 {
    QUEUE.get().map_or(0, |queue| queue.dropped())
}

/// Whether the reader takes no lines.
pub(crate) fn is_stalled() -> bool {
    QUEUE.get().is_some_and(|queue| queue.writes_for() >= STALLED_AFTER)
}

/// Whether standard error goes to systemd's journal.
pub(crate) fn is_journal() -> bool {
    std::env::var(JOURNAL).is_ok_and(|stream| is_stream(&stream, io::stderr()))
}

/// Whether a file is the one that systemd names, as `DEVICE:INODE`. Checking that the variable is set is not
/// enough, because a process whose output was redirected inherits the variable, too.
fn is_stream(name: &str, file: impl AsFd) -> bool {
    let Ok(found) = rustix::fs::fstat(file) else { return false };
    name == format!("{}:{}", found.st_dev, found.st_ino)
}

/// The prefix of a line for the journal: the syslog priority of the level.
pub(crate) fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "<3>",
        Level::WARN => "<4>",
        Level::INFO => "<6>",
        Level::DEBUG | Level::TRACE => "<7>",
    }
}

/// Whether log lines are dropped.
static IS_QUIET: AtomicBool = AtomicBool::new(false);

/// Sets whether log lines are dropped.
pub fn be_quiet(is_quiet: bool) {
    IS_QUIET.store(is_quiet, Ordering::Relaxed);
}

/// Checks a log filter, and returns it in the form that `tracing` reads.
///
/// `tracing` takes a word that is not a level for the name of a module, and then shows only the lines of that
/// module. A user who writes `loud` does not mean that. So only names of the project's own modules may stand
/// alone.
pub fn parse_filter(filter: &str) -> Result<String, String> {
    let wrong = |why: &dyn std::fmt::Display| {
        format!(
            "{filter:?} is not a valid log filter ({why}); use error, warn, info, debug or trace, \
             or a level for each module as in warn,halfmoon_storage=debug"
        )
    };

    let parts: Vec<&str> =
        filter.split(',').map(str::trim).filter(|part| !part.is_empty()).collect();
    let is_word = |part: &str| part.chars().all(|c| c.is_alphanumeric() || c == '_' || c == '-');
    for part in &parts {
        let may_stand_alone = part.starts_with("halfmoon") || part.parse::<LevelFilter>().is_ok();
        if is_word(part) && !may_stand_alone {
            return Err(wrong(&format_args!("{part:?} is not a level")));
        }
    }

    let filter = parts.join(",");
    match EnvFilter::builder().parse(&filter) {
        Ok(_) => Ok(filter),
        Err(error) => Err(wrong(&error)),
    }
}

/// Escapes the control characters in the message and the fields of an event. They may quote a user, whose
/// text would otherwise pass for further lines of the node.
struct OnOneLine;

impl<'a> FormatFields<'a> for OnOneLine {
    fn format_fields<R: RecordFields>(&self, mut to: Writer<'a>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        to.write_str(&printable(&text))
    }
}

/// Makes a writer to standard error for each event.
struct Lines {
    /// The name of the node and a space, or nothing.
    node: String,
    is_journal: bool,
}

/// Writes one event, which may have several lines.
struct EventWriter<'a> {
    priority: &'static str,
    node: &'a str,
}

impl<'a> MakeWriter<'a> for Lines {
    type Writer = EventWriter<'a>;

    fn make_writer(&'a self) -> EventWriter<'a> {
        EventWriter { priority: "", node: &self.node }
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> EventWriter<'a> {
        let priority = if self.is_journal { priority(*event.level()) } else { "" };
        EventWriter { priority, node: &self.node }
    }
}

impl EventWriter<'_> {
    /// Puts the priority and the node's name before each line of an event.
    fn with_prefix(&self, event: &[u8]) -> Vec<u8> {
        let mut text = Vec::new();
        for line in event.split_inclusive(|byte| *byte == b'\n') {
            text.extend_from_slice(self.priority.as_bytes());
            text.extend_from_slice(self.node.as_bytes());
            text.extend_from_slice(line);
        }
        text
    }
}

impl Write for EventWriter<'_> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        if !IS_QUIET.load(Ordering::Relaxed) {
            write(self.with_prefix(event));
        }
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;

    /// Keeps what is written to it. Clones are handles to the same text.
    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().map_err(|_| io::ErrorKind::Other)?.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn a_word_that_is_no_level_is_refused_and_not_taken_for_a_module() {
        for (given, accepted) in [
            ("warn", "warn"),
            ("WARN", "WARN"),
            ("off", "off"),
            (" warn, halfmoon_storage=debug ", "warn,halfmoon_storage=debug"),
            ("halfmoon_storage", "halfmoon_storage"),
            ("hyper=debug", "hyper=debug"),
        ] {
            assert_eq!(parse_filter(given).unwrap(), accepted);
        }
        for wrong in ["loud", "warn,loud", "halfmoon=loud", "a=b=c"] {
            let error = parse_filter(wrong).unwrap_err();
            assert!(error.contains(wrong) && error.contains("error, warn, info"), "{error}");
        }
    }

    /// Writes the same lines as [`Lines`], but to a buffer.
    struct BufferedLines {
        lines: Lines,
        buffer: Buffer,
    }

    struct BufferedEvent<'a> {
        event: EventWriter<'a>,
        buffer: Buffer,
    }

    impl<'a> MakeWriter<'a> for BufferedLines {
        type Writer = BufferedEvent<'a>;

        fn make_writer(&'a self) -> BufferedEvent<'a> {
            BufferedEvent { event: self.lines.make_writer(), buffer: self.buffer.clone() }
        }

        fn make_writer_for(&'a self, event: &Metadata<'_>) -> BufferedEvent<'a> {
            BufferedEvent { event: self.lines.make_writer_for(event), buffer: self.buffer.clone() }
        }
    }

    impl Write for BufferedEvent<'_> {
        fn write(&mut self, event: &[u8]) -> io::Result<usize> {
            self.buffer.write_all(&self.event.with_prefix(event)).map(|()| event.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn each_line_for_the_journal_begins_with_its_priority() {
        let buffer = Buffer::default();
        let lines = Lines { node: "storage-2 ".to_owned(), is_journal: true };
        let subscriber = tracing_subscriber::fmt()
            .with_max_level(Level::DEBUG)
            .with_target(false)
            .with_ansi(false)
            .without_time()
            .with_writer(BufferedLines { lines, buffer: buffer.clone() })
            .finish();
        tracing::subscriber::with_default(subscriber, || {
            tracing::error!("a\nb");
            tracing::warn!("c");
            tracing::info!("d");
            tracing::debug!("e");
        });

        let written = String::from_utf8(buffer.0.lock().unwrap().clone()).unwrap();
        let expected = "<3>storage-2 ERROR a\n<3>storage-2 b\n<4>storage-2  WARN c\n\
                        <6>storage-2  INFO d\n<7>storage-2 DEBUG e\n";
        assert_eq!(written, expected);
    }

    #[test]
    fn the_errors_of_the_embedded_database_reach_the_log() {
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let lines = tracing_subscriber::fmt().with_target(false).with_ansi(false).without_time();
        database::pass_on();
        tracing::subscriber::with_default(
            lines.with_writer(move || writer.clone()).finish(),
            || {
                log::error!(target: "fjall::worker_pool", "a");
                log::warn!(target: "lsm_tree", "b");
                log::info!(target: "fjall", "c");
                log::error!(target: "rustls::conn", "d");
            },
        );

        let written = String::from_utf8(buffer.0.lock().unwrap().clone()).unwrap();
        assert_eq!(written, "ERROR the embedded database: a\n WARN the embedded database: b\n");
    }

    #[test]
    fn only_the_stream_that_systemd_names_is_its_journal() {
        use std::os::unix::fs::MetadataExt as _;
        let (named, other) = (tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap());
        let found = named.metadata().unwrap();
        let name = format!("{}:{}", found.dev(), found.ino());
        assert!(is_stream(&name, &named) && !is_stream(&name, &other));
        assert!(!is_stream("", &named) && !is_stream("8", &named));
    }

    #[test]
    fn a_terminal_gets_lines_with_colours() {
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let subscriber =
            tracing_subscriber::fmt().with_ansi(true).with_writer(move || writer.clone()).finish();
        tracing::subscriber::with_default(subscriber, || tracing::warn!("here"));
        let escape = 0x1b;
        assert!(buffer.0.lock().unwrap().contains(&escape), "no colour is set");
    }
}
