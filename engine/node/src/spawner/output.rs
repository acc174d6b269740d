//! The lines that a worker prints. The engine logs them.

use std::io::Read as _;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::{fs, io};

use super::Label;

/// The most bytes of one line. Longer ones are cut.
const LINE_MAX_BYTES: usize = 2048;
/// Bytes read from one worker's pipe at a time.
const READ_BYTES: usize = 16 * 1024;
/// Bytes that one worker may print while it runs one invocation. The rest is dropped.
const PRINTED_MAX_BYTES: usize = 64 * 1024;

/// One of the two outputs of a worker.
pub(super) struct Output {
    kind: OutputKind,
    /// The end from which the output is read, until the worker closes its end.
    pipe: Option<fs::File>,
    /// The beginning of a line that is not complete.
    line: Vec<u8>,
    /// The bytes that the worker has printed since its label became `last_label`.
    printed_bytes: usize,
    last_label: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputKind {
    Standard,
    Error,
}

impl Output {
    pub(super) fn new(kind: OutputKind, pipe: OwnedFd) -> io::Result<Self> {
        set_nonblocking(pipe.as_fd())?;
        let pipe = Some(fs::File::from(pipe));
        Ok(Self { kind, pipe, line: Vec::new(), printed_bytes: 0, last_label: String::new() })
    }

    /// The pipe, unless the worker has closed it.
    pub(super) const fn pipe(&self) -> Option<&fs::File> {
        self.pipe.as_ref()
    }

    /// Reads what the worker has printed, and logs each complete line.
    pub(super) fn read(&mut self, label: &Label) {
        let Some(pipe) = &mut self.pipe else { return };
        let mut bytes = [0; READ_BYTES];
        match pipe.read(&mut bytes) {
            Ok(0) => {
                self.pipe = None;
                self.log_line(label);
            }
            Ok(len) => {
                for byte in bytes.iter().take(len) {
                    if *byte == b'\n' {
                        self.log_line(label);
                    } else if self.line.len() < LINE_MAX_BYTES {
                        self.line.push(*byte);
                    }
                }
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => self.pipe = None,
        }
    }

    /// Logs the line, unless the function has printed too much.
    fn log_line(&mut self, label: &Label) {
        if self.line.is_empty() {
            return;
        }

        let label = super::read_label(label);
        if label != self.last_label {
            self.printed_bytes = 0;
            self.last_label = label;
        }

        if self.printed_bytes < PRINTED_MAX_BYTES {
            let (text, running) = (String::from_utf8_lossy(&self.line), self.last_label.as_str());
            match self.kind {
                OutputKind::Error => tracing::warn!(target: "worker", running, "{text}"),
                OutputKind::Standard => tracing::info!(target: "worker", running, "{text}"),
            }

            self.printed_bytes += self.line.len();
            if self.printed_bytes >= PRINTED_MAX_BYTES {
                tracing::warn!(target: "worker", running, "too much output; the rest is dropped");
            }
        }
        self.line.clear();
    }
}

fn set_nonblocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    let flags = rustix::fs::fcntl_getfl(fd)?;
    Ok(rustix::fs::fcntl_setfl(fd, flags | rustix::fs::OFlags::NONBLOCK)?)
}
