//! Prints what a command tells its user.

use std::io::{self, ErrorKind, Write as _};
use std::sync::OnceLock;

use tracing::Level;

use crate::telemetry::logging;

/// Why standard output takes no more. Nothing is written after that, so the output has no gaps.
static FAILURE: OnceLock<io::Error> = OnceLock::new();

/// Writes bytes to standard output. The command goes on if that fails, because its work may be half done.
/// [`check_written`] tells of the failure at its end.
pub fn write(bytes: &[u8]) {
    let mut out = io::stdout().lock();
    if is_open()
        && let Err(error) = out.write_all(bytes).and_then(|()| out.flush())
    {
        FAILURE.set(error).ok();
    }
}

/// Writes a line as it is: JSON, or a text of this program.
pub fn print(line: &str) {
    write(format!("{line}\n").as_bytes());
}

/// Writes lines for a person, which may quote the text of a user.
pub fn show(lines: &str) {
    print(&printable_lines(lines));
}

/// Writes such lines to standard error.
pub fn note(lines: &str) {
    writeln!(io::stderr(), "{}", printable_lines(lines)).ok();
}

/// Whether standard output has taken everything so far.
#[must_use]
pub fn is_open() -> bool {
    FAILURE.get().is_none()
}

/// Fails if some output is lost. A reader that has closed its pipe, as `head` does, has all that it wants.
pub fn check_written() -> anyhow::Result<()> {
    match FAILURE.get().filter(|error| error.kind() != ErrorKind::BrokenPipe) {
        Some(error) => Err(anyhow::anyhow!("cannot write to standard output: {error}")),
        None => Ok(()),
    }
}

/// Prints the error that ends a command.
pub fn complain(error: &anyhow::Error) {
    let priority = if logging::is_journal() { logging::priority(Level::ERROR) } else { "" };
    let text = printable_lines(&with_causes(error));
    logging::write(format!("{priority}halfmoon: {text}\n").into_bytes());
}

/// A text in which control characters are written as escapes. So it stays on its line, and gives the terminal
/// no orders.
#[must_use]
pub fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        let turns_direction = matches!(letter, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        if (letter.is_control() && letter != '\t') || turns_direction {
            shown.extend(letter.escape_default());
        } else {
            shown.push(letter);
        }
    }
    shown
}

/// Like [`printable`], but the text keeps its lines.
fn printable_lines(text: &str) -> String {
    Vec::from_iter(text.replace("\r\n", "\n").split('\n').map(printable)).join("\n")
}

/// An error, followed by its causes. Some errors name their cause themselves, and it is not repeated then.
pub fn with_causes(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&format!(": {cause}")) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Says how many of the members are a quorum, such as "two of three".
pub fn quorum_text(members: usize) -> String {
    const WORDS: [&str; 8] = ["none", "one", "two", "three", "four", "five", "six", "seven"];
    let word =
        |count: usize| WORDS.get(count).map_or_else(|| count.to_string(), |&word| word.to_owned());
    format!("{} of {}", word(members / 2 + 1), word(members))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_keep_their_ends_and_give_no_orders() {
        let shown = printable_lines("a\tb\r\n\x1b[2K\r\u{9b}\u{202e}\n");
        assert_eq!(shown, "a\tb\n\\u{1b}[2K\\r\\u{9b}\\u{202e}\n");
    }

    #[test]
    fn each_cause_is_named_once() {
        let error =
            anyhow::anyhow!("it is gone").context("cannot read a: it is gone").context("no tokens");
        assert_eq!(with_causes(&error), "no tokens: cannot read a: it is gone");
    }
}
