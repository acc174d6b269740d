//! The inputs of the calls: patterns, which are taken in turn.

use std::io::{Read as _, Write as _};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};

use crate::random::random_from;

/// The most bytes of the files with inputs. All of them are kept in memory.
const FILE_MAX_BYTES: u64 = 64 << 20;
/// The most inputs in it.
const LINES_MAX: usize = 1_000_000;

#[derive(Debug)]
pub(super) struct Inputs(Vec<Vec<Piece>>);

#[derive(Debug)]
enum Piece {
    Bytes(Vec<u8>),
    Number,
    RandomBelow(NonZeroU64),
}

impl Inputs {
    pub(super) fn of_pattern(pattern: &str) -> anyhow::Result<Self> {
        Ok(Self(vec![parse(pattern)?]))
    }

    pub(super) fn read(file: &Path) -> anyhow::Result<Self> {
        let read = || {
            let text = String::from_utf8(read_within(file, FILE_MAX_BYTES)?).ok();
            Self::of_lines(
                &text.context("it is not UTF-8; save it as UTF-8, or name it with --binary")?,
            )
        };
        read().with_context(|| format!("cannot take inputs from {}", file.display()))
    }

    /// Each file is one input, as it is.
    pub(super) fn read_binary(files: &[PathBuf]) -> anyhow::Result<Self> {
        let (mut all, mut left_bytes) = (Vec::new(), FILE_MAX_BYTES);
        for file in files {
            let bytes = read_within(file, left_bytes);
            let bytes =
                bytes.with_context(|| format!("cannot take an input from {}", file.display()))?;
            left_bytes -= bytes.len() as u64;
            all.push(vec![Piece::Bytes(bytes)]);
        }
        Ok(Self(all))
    }

    /// A blank line is no input.
    fn of_lines(text: &str) -> anyhow::Result<Self> {
        let text = text.trim_start_matches('\u{feff}').replace("\r\n", "\n");
        let mut all = Vec::new();
        for (number, line) in
            (1..).zip(text.split(['\n', '\r'])).filter(|it| !it.1.trim().is_empty())
        {
            ensure!(all.len() < LINES_MAX, "it has more than {LINES_MAX} lines");
            all.push(parse(line).with_context(|| format!("line {number}"))?);
        }

        ensure!(!all.is_empty(), "it is empty");
        ensure!(
            all.len() == 1 || serde_json::from_str::<serde::de::IgnoredAny>(&text).is_err(),
            "it is one JSON value on several lines; put each input on one line, as `jq -c` does"
        );
        Ok(Self(all))
    }

    /// The input of the call with this number. It is the same in each run.
    pub(super) fn of_call(&self, number: u64) -> Vec<u8> {
        let (mut input, mut random) = (Vec::new(), number);
        for piece in &self.0[(number % self.0.len() as u64) as usize] {
            random = random_from(random);
            let _ok = match piece {
                Piece::Bytes(bytes) => input.write_all(bytes),
                Piece::Number => write!(input, "{number}"),
                Piece::RandomBelow(limit) => write!(input, "{}", random % *limit),
            };
        }
        input
    }
}

fn read_within(file: &Path, max_bytes: u64) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    std::fs::File::open(file)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
    ensure!(
        bytes.len() as u64 <= max_bytes,
        "the inputs have more than {} MiB",
        FILE_MAX_BYTES >> 20
    );
    Ok(bytes)
}

/// All other braces are text, because most inputs are JSON.
fn parse(mut pattern: &str) -> anyhow::Result<Vec<Piece>> {
    let is_mark =
        |rest: &str| ["{call}", "{random:", "{random}"].iter().any(|it| rest.starts_with(it));
    let mut pieces = Vec::new();
    while let Some((at, _)) = pattern.match_indices('{').find(|(at, _)| is_mark(&pattern[*at..])) {
        pieces.push(Piece::Bytes(pattern[..at].into()));
        let (mark, rest) = pattern[at + 1..].split_once('}').unwrap_or_default();
        let limit = mark.strip_prefix("random:").and_then(|limit| limit.trim().parse().ok());
        pieces.push(match mark {
            "call" => Piece::Number,
            _ => Piece::RandomBelow(
                limit.context("`random` needs a limit above 0, as in {random:1000}")?,
            ),
        });
        pattern = rest;
    }
    pieces.push(Piece::Bytes(pattern.into()));
    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_pattern_changes_only_its_marks() {
        let inputs = Inputs::of_pattern(r#"{"ü":{call},"n":{"x":"{name}"}}"#).unwrap();
        assert_eq!(inputs.of_call(7), r#"{"ü":7,"n":{"x":"{name}"}}"#.as_bytes());

        let inputs = Inputs::of_pattern("{random:2}{random: 2}").unwrap();
        let all = BTreeSet::from_iter((0..99).map(|number| inputs.of_call(number)));
        assert_eq!(Vec::from_iter(all), [b"00", b"01", b"10", b"11"]);
    }

    #[test]
    fn a_binary_file_is_one_input_as_it_is() {
        let folder = tempfile::tempdir().unwrap();
        let contents: [&[u8]; 2] = [b"\xef\xbb\xbf\xff\0{call}\r\n\n", b""];
        let files = ["a", "b"].map(|name| folder.path().join(name));
        files.iter().zip(contents).for_each(|(file, bytes)| std::fs::write(file, bytes).unwrap());

        let inputs = Inputs::read_binary(&files).unwrap();
        assert_eq!(
            [0, 1, 2].map(|number| inputs.of_call(number)),
            [0, 1, 0].map(|at| contents[at])
        );
        assert!(format!("{:#}", Inputs::read(&files[0]).unwrap_err()).contains("--binary"));
    }

    #[test]
    fn a_file_is_read_as_editors_write_it_or_refused_with_the_cause() {
        let inputs = Inputs::of_lines("\u{feff}a \r\n\r\nb{call}\r\n").unwrap();
        assert_eq!([0, 1, 2].map(|number| inputs.of_call(number)), [b"a ", b"b1", b"a "]);

        for (text, why) in [
            (" \n", "empty"),
            ("a\n{random:0}", "line 2: `random` needs a limit"),
            ("{random:5", "needs a limit"),
            ("{\n  \"a\": 1\n}\n", "one line"),
        ] {
            let error = format!("{:#}", Inputs::of_lines(text).unwrap_err());
            assert!(error.contains(why), "{error}");
        }
    }
}
