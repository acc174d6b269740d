//! Masks the secrets that this engine has handed out, in the errors and lines of functions. That happens
//! where a text leaves its worker, so no log, trace, record or answer can have them.
//!
//! Libraries escape what they quote. So a text is searched as it is, and again with its [escapes] undone. A
//! *pattern* is something to search for: a secret, one of its parts, or one of its encodings.
//!
//! Each namespace has its own masks. Otherwise, a function could test guesses of others' secrets.

mod escapes;

use std::collections::BTreeSet;
use std::ops::Bound::{Included, Unbounded};
use std::ops::Range;
use std::sync::Mutex;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use halfmoon_channel::ErrorKind;
use halfmoon_channel::tries::BEFORE_LAST_ERROR;
use halfmoon_host::ids::fingerprint;
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::sync::give_way;

use crate::lines::lock;
use escapes::View;

/// What stands in the place of a secret. A shorter one gets asterisks, so no text grows beyond its limit.
const MASK: &[u8] = b"[secret]";
/// A longer pattern is searched for in pieces. So it is also found in a text that has been cut.
const PIECE_BYTES: usize = 64;
/// A shorter pattern is masked only as a word of its own. No shorter beginning of one is masked.
const DISTINCT_BYTES: usize = 6;
/// A line or a word of a secret is a pattern if it has this many bytes.
const PART_MIN_BYTES: usize = 16;
/// Longer secrets are files, which no library quotes in another encoding.
const ENCODED_MAX_BYTES: usize = 4096;
/// The patterns of one generation. They are enough for the 256 secrets of a namespace, with 4 KiB each.
const PATTERNS_MAX: usize = 256 * 1024;
/// How often escapes are undone, as for an address in JSON.
const LAYERS_MAX: usize = 2;
/// So many bytes of an error are searched at a time. That takes about a millisecond.
const SECTION_BYTES: usize = 16 * 1024;
/// The search of a section goes on for so many bytes. A piece fits into them, with all of its escapes.
const OVERLAP_BYTES: usize = 4 * 1024;

/// The masks of one namespace, for as long as it has a worker on this engine.
#[derive(Default)]
pub(crate) struct Masks(Mutex<Vec<Generation>>);

/// Some secrets. If the newer of two generations is full, the older one is forgotten.
struct Generation {
    fingerprints: BTreeSet<u128>,
    /// Their patterns, [folded](fold).
    patterns: BTreeSet<Vec<u8>>,
    /// A bit for each two bytes with which a pattern may begin. It spares most searches.
    beginnings: Vec<u64>,
}

/// What may have become of a text on its way.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Text {
    /// It is whole, and goes to callers. If the beginning of a secret were masked, a caller could guess that
    /// secret letter by letter.
    Whole,
    /// Each of its lines may have been cut within a secret.
    Cut,
}

impl Masks {
    /// Masks this value from now on.
    pub(crate) fn add(&self, secret: &[u8]) {
        let (mut generations, id) = (lock(&self.0), fingerprint(secret));
        if generations.first().is_some_and(|newer| newer.fingerprints.contains(&id)) {
            return;
        }
        let is_full = |it: &Generation| it.patterns.len() + it.fingerprints.len() >= PATTERNS_MAX;
        if generations.first().is_none_or(is_full) {
            generations.truncate(1);
            generations.insert(0, Generation::new());
        }
        generations[0].fingerprints.insert(id);
        patterns_of(secret).iter().for_each(|pattern| generations[0].add(pattern));
    }

    /// Masks the error in a message, if it has one.
    pub(crate) async fn hide_in(&self, message: &mut Message) {
        match message {
            Message::Finish(Finished::Failed(error)) => {
                if let Some(masked) = self.masked_error(&error.bytes(), Text::Whole).await {
                    *error = masked.into();
                }
            }
            Message::Finish(Finished::Crashed(text) | Finished::Retry { why: text, .. }) => {
                self.hide(text);
            }
            Message::Ask(
                _,
                Operation::FailNextWait { why: error } | Operation::NotUndone { error, .. },
            ) => {
                if let Some(masked) = self.masked_error(error, Text::Cut).await {
                    *error = masked;
                }
            }
            Message::Finish(Finished::Returned(_) | Finished::Unwound) | Message::Ask(..) => {}
        }
    }

    /// Masks a line, or the text of a failed attempt.
    pub(crate) fn hide(&self, text: &mut String) {
        if let Some(masked) = self.masked(text.as_bytes(), Text::Cut) {
            *text = String::from_utf8_lossy(&masked).into_owned();
        }
    }

    /// [`Self::masked`] for an error, which keeps its kind. It may have megabytes, so other tasks run between
    /// its sections. Otherwise, the engine could lose its lease.
    async fn masked_error(&self, marked: &[u8], kind_of_text: Text) -> Option<Vec<u8>> {
        if lock(&self.0).is_empty() {
            return None;
        }
        let (error, kind) = ErrorKind::split(marked);
        let mut is_secret = vec![false; error.len()];
        for start in (0..error.len()).step_by(SECTION_BYTES) {
            let section = start..error.len().min(start + SECTION_BYTES + OVERLAP_BYTES);
            let view = View::of(&error[section.clone()]);
            search(
                &lock(&self.0),
                &view,
                kind_of_text,
                LAYERS_MAX,
                &mut is_secret[section.clone()],
            );
            if section.end == error.len() {
                break;
            }
            give_way().await;
        }
        // By these words, a gateway knows to withhold the error. So they stay, even if one is also a secret.
        if kind.is_in_doubt() {
            let words = BEFORE_LAST_ERROR.as_bytes();
            for (at, _) in error.windows(words.len()).enumerate().filter(|(_, it)| *it == words) {
                is_secret[at..at + words.len()].fill(false);
            }
        }
        replace(error, is_secret).map(|error| kind.mark(error))
    }

    /// A short text with masks in the places of secrets. `None` if it has none.
    pub(crate) fn masked(&self, text: &[u8], kind: Text) -> Option<Vec<u8>> {
        let generations = lock(&self.0);
        if generations.is_empty() {
            return None;
        }
        let mut is_secret = vec![false; text.len()];
        search(&generations, &View::of(text), kind, LAYERS_MAX, &mut is_secret);
        replace(text, is_secret)
    }
}

/// Whether [`Masks::hide_in`] has anything to look at in a message.
pub(crate) const fn has_error(message: &Message) -> bool {
    matches!(
        message,
        Message::Finish(Finished::Failed(_) | Finished::Crashed(_) | Finished::Retry { .. })
            | Message::Ask(_, Operation::FailNextWait { .. } | Operation::NotUndone { .. })
    )
}

/// Marks the bytes of a text in which this view of it has a secret, or a view with fewer escapes.
fn search(all: &[Generation], view: &View<'_>, kind: Text, layers: usize, is_secret: &mut [bool]) {
    let folded = Vec::from_iter(view.bytes().iter().copied().map(fold));
    for generation in all {
        for found in generation.find(&folded, kind) {
            is_secret[view.in_original(found)].fill(true);
        }
    }
    if let Some(layers) = layers.checked_sub(1) {
        view.unescaped().for_each(|view| search(all, &view, kind, layers, is_secret));
    }
}

/// Puts a mask in the place of each run of secret bytes. It takes whole characters. `None`: there is no
/// such byte.
fn replace(text: &[u8], mut is_secret: Vec<bool>) -> Option<Vec<u8>> {
    if !is_secret.contains(&true) {
        return None;
    }
    let continues_character = |at: &usize| text[*at] & 0xc0 == 0x80;
    for at in (1..text.len()).rev().filter(continues_character) {
        is_secret[at - 1] |= is_secret[at];
    }
    for at in (1..text.len()).filter(continues_character) {
        is_secret[at] |= is_secret[at - 1];
    }

    let (mut masked, mut at) = (Vec::with_capacity(text.len()), 0);
    for run in is_secret.chunk_by(|a, b| a == b) {
        match run[0] {
            false => masked.extend_from_slice(&text[at..at + run.len()]),
            true if run.len() >= MASK.len() => masked.extend_from_slice(MASK),
            true => masked.resize(masked.len() + run.len(), b'*'),
        }
        at += run.len();
    }
    Some(masked)
}

/// Makes bytes equal that encodings exchange: capitals, a plus for a space, and the two alphabets of base64.
const fn fold(byte: u8) -> u8 {
    match byte {
        b' ' | b'-' => b'+',
        b'_' => b'/',
        _ => byte.to_ascii_lowercase(),
    }
}

fn patterns_of(secret: &[u8]) -> Vec<Vec<u8>> {
    let lines = secret.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let words = secret.split(|byte| !byte.is_ascii_alphanumeric() && !b"-_+".contains(byte));
    let tokens = words.filter(|word| word.iter().any(u8::is_ascii_digit));
    let parts = lines.chain(tokens).filter(|part| part.len() >= PART_MIN_BYTES);
    let plain = parts.chain([secret.trim_ascii()]).chain(password_in(secret));
    let mut patterns = Vec::from_iter(plain.map(<[u8]>::to_vec));

    if (DISTINCT_BYTES..=ENCODED_MAX_BYTES).contains(&secret.len()) {
        let in_hex = hex::encode(secret);
        let as_list = format!("{secret:?}");
        patterns.extend([in_hex.into(), as_list.trim_matches(['[', ']']).into()]);
        // Other bytes may come first, as in `user:password`. They decide where the groups of three begin.
        for skipped in 0..3 {
            let digits = BASE64_STANDARD_NO_PAD.encode(&secret[skipped..]);
            patterns.push(digits[..(secret.len() - skipped) * 4 / 3].into());
        }
    }
    patterns
}

/// The password in an address such as `postgres://user:password@host`.
fn password_in(secret: &[u8]) -> Option<&[u8]> {
    let (_, rest) = str::from_utf8(secret).ok()?.split_once("://")?;
    let (user, _) = rest.split(['/', '?']).next()?.rsplit_once('@')?;
    Some(user.split_once(':')?.1.as_bytes()).filter(|password| password.len() >= DISTINCT_BYTES)
}

impl Generation {
    fn new() -> Self {
        let beginnings = vec![0; (1 << 16) / 64];
        Self { fingerprints: BTreeSet::new(), patterns: BTreeSet::new(), beginnings }
    }

    fn add(&mut self, pattern: &[u8]) {
        for start in (0..pattern.len()).step_by(PIECE_BYTES) {
            // The last piece overlaps the one before, so that it is as long.
            let end = pattern.len().min(start + PIECE_BYTES);
            let piece = pattern[end.saturating_sub(PIECE_BYTES)..end].iter().copied().map(fold);
            let piece = Vec::from_iter(piece);
            for second in piece.get(1).map_or(0..=u8::MAX, |second| *second..=*second) {
                let (word, bit) = place_of(&[piece[0], second]);
                self.beginnings[word] |= bit;
            }
            self.patterns.insert(piece);
        }
    }

    /// The places of patterns in a folded text.
    fn find(&self, text: &[u8], kind: Text) -> impl Iterator<Item = Range<usize>> {
        let is_in_word = |at: usize| text.get(at).is_some_and(u8::is_ascii_alphanumeric);
        (0..text.len()).filter_map(move |at| {
            let (word, bit) = place_of(&text[at..]);
            if self.beginnings[word] & bit == 0 {
                return None;
            }
            let window = &text[at..text.len().min(at + PIECE_BYTES)];
            let cut = (kind == Text::Cut).then(|| self.cut_pattern(window)).flatten();
            let len = cut.max(self.longest_pattern(window))?;
            let is_word = !is_in_word(at.wrapping_sub(1)) && !is_in_word(at + len);
            (len >= DISTINCT_BYTES || is_word).then_some(at..at + len)
        })
    }

    /// The length of the longest pattern with which a text begins.
    fn longest_pattern(&self, mut text: &[u8]) -> Option<usize> {
        loop {
            let before = self.patterns.range::<[u8], _>((Unbounded, Included(text))).next_back()?;
            let common = before.iter().zip(text).take_while(|(a, b)| a == b).count();
            if common == before.len() {
                return Some(common);
            }
            text = &text[..common];
        }
    }

    /// The length of the first line of a text, if a pattern begins with that line.
    fn cut_pattern(&self, text: &[u8]) -> Option<usize> {
        let line = text.split(|byte| *byte == b'\n').next()?;
        let after = self.patterns.range::<[u8], _>((Included(line), Unbounded)).next()?;
        (line.len() >= DISTINCT_BYTES && after.starts_with(line)).then_some(line.len())
    }
}

/// Where [`Generation::beginnings`] has the first two bytes of a text.
fn place_of(text: &[u8]) -> (usize, u64) {
    let pair = usize::from(text[0]) << 8 | usize::from(text.get(1).copied().unwrap_or(0));
    (pair / 64, 1 << (pair % 64))
}

#[cfg(test)]
mod tests;
