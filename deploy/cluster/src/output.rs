//! Prints what a command tells its user.

use std::io::Write as _;

use tracing::Level;

use crate::telemetry::logging;

/// Prints a line on standard output. If the reader is gone, the command goes on.
pub fn print(line: &str) {
    writeln!(std::io::stdout(), "{line}").ok();
}

/// Prints the error that ends a command.
pub fn complain(error: &anyhow::Error) {
    let priority = if logging::is_journal() { logging::priority(Level::ERROR) } else { "" };
    logging::write(format!("{priority}halfmoon: {}\n", with_causes(error)).into_bytes());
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
    fn each_cause_is_named_once() {
        let error =
            anyhow::anyhow!("it is gone").context("cannot read a: it is gone").context("no tokens");
        assert_eq!(with_causes(&error), "no tokens: cannot read a: it is gone");
    }
}
