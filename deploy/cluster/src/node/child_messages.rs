//! Messages from a node to its supervisor, as lines on standard output. They say what the node waits for
//! while it runs, and why it ends.

use std::io::Read as _;
use std::process::{Child, ChildStdout};

use halfmoon_storage::NodeError;

/// The prefix of a line that says what the node waits for. If nothing follows, the node serves.
const WAITS: &str = "waits:";
/// The prefix of a line that says why the node ends.
const ENDS: &str = "ends:";
/// How many bytes are read at once, and the most that are kept of an unfinished line. An error message has a
/// few hundred bytes.
const READ_BYTES: usize = 4096;

/// The message that says what a node waits for. If `why` is `None`, the message says that the node serves.
pub(crate) fn waiting_message(why: Option<&NodeError>) -> String {
    message(WAITS, &why.map(ToString::to_string).unwrap_or_default())
}

/// The last message of a node that fails.
pub(crate) fn end_message(error: &anyhow::Error) -> String {
    message(ENDS, &format!("{error:#}"))
}

fn message(prefix: &str, text: &str) -> String {
    format!("{prefix} {}", text.replace('\n', " "))
}

/// The messages of a child.
#[derive(Default)]
pub(crate) struct ChildMessages {
    output: Option<ChildStdout>,
    /// What has arrived of an unfinished line.
    unfinished_line: Vec<u8>,
    waits_for: Option<String>,
    end_reason: Option<String>,
}

impl ChildMessages {
    /// Listens to a child. If its output goes elsewhere, there are no messages.
    pub(crate) fn of(child: &mut Child) -> Self {
        let output = child.stdout.take();
        // Reads must not block, even if another process still holds the other end of the pipe.
        let output = output.filter(|output| rustix::io::ioctl_fionbio(output, true).is_ok());
        Self { output, ..Self::default() }
    }

    /// Reads the messages that have arrived since the last call.
    pub(crate) fn read(&mut self) {
        let mut bytes = [0; READ_BYTES];
        while let Some(output) = &mut self.output
            && let Ok(len @ 1..) = output.read(&mut bytes)
        {
            self.take(&bytes[..len]);
        }
    }

    fn take(&mut self, bytes: &[u8]) {
        for byte in bytes {
            if *byte != b'\n' {
                if self.unfinished_line.len() < READ_BYTES {
                    self.unfinished_line.push(*byte);
                }
                continue;
            }

            let line = String::from_utf8_lossy(&self.unfinished_line).into_owned();
            self.unfinished_line.clear();
            if let Some(why) = line.strip_prefix(WAITS) {
                let why = why.trim();
                self.waits_for = (!why.is_empty()).then(|| why.to_owned());
            } else if let Some(why) = line.strip_prefix(ENDS) {
                self.end_reason = Some(why.trim().to_owned());
            }
        }
    }

    /// The reason why the child waits, if it does.
    pub(crate) fn waits_for(&self) -> Option<&str> {
        self.waits_for.as_deref()
    }

    /// Takes the reason why the child has ended, if it has sent one.
    pub(crate) fn take_end_reason(&mut self) -> Option<String> {
        self.read();
        self.waits_for = None;
        self.end_reason.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_supervisor_learns_what_a_node_waits_for_and_why_it_ends() {
        let mut messages = ChildMessages::default();
        let full = NodeError::Full { path: "/disk".into() };
        let end = end_message(&anyhow::anyhow!("it\nbroke"));
        let lines = format!("{}\n{end}\n", waiting_message(Some(&full)));

        // The first line arrives in two parts.
        let (first, rest) = lines.as_bytes().split_at(20);
        messages.take(first);
        assert_eq!(messages.waits_for(), None);
        messages.take(rest);
        assert_eq!(messages.waits_for(), Some(full.to_string().as_str()));

        messages.take(format!("{}\n", waiting_message(None)).as_bytes());
        assert_eq!(messages.waits_for(), None);
        assert_eq!(messages.take_end_reason().as_deref(), Some("it broke"));
    }
}
