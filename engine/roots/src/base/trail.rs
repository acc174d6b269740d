//! The *trail* of a root: what its functions have done on this engine, and when. It is only for people. The
//! log cannot tell them: it lacks the log-free operations, and is trimmed within seconds.
//!
//! Each instance numbers its steps in the same way in every attempt, on every engine. So the trails of
//! several engines can be merged, and a step that was replayed is shown once.
//!
//! The trail of a root that waits or fails outlasts its engine: it goes into records that are appended anyway
//! (module `kept`).

mod kept;

use std::cell::OnceCell;

use halfmoon_api::history::StepKind;
use halfmoon_channel::ErrorKind;
use halfmoon_host::value::Value;
use halfmoon_protocol::Attempt;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::payload::{Provenance, Seed};
use halfmoon_registry::Function;
use halfmoon_registry::manifest::Version;
use smallvec::SmallVec;

use crate::base::ops::EngineOps;
use crate::base::{Base, Ended, sources};

/// The most steps in a trail. A longer one has the first half of them, and the latest.
pub(crate) const STEPS_MAX: usize = 256;
/// The most bytes that a step says of its subject.
const DETAIL_MAX_BYTES: usize = 160;
/// The most bytes that it keeps of its result or its error.
const OUTCOME_MAX_BYTES: usize = 256;
/// The most bytes of an input that are shown.
pub(crate) const INPUT_SHOWN_MAX_BYTES: usize = 16 * 1024;

/// The place of the root among the instances of its tree.
pub(crate) const ROOT: u64 = 0;

/// What one engine has seen of a root, until the root has left it.
#[derive(Default)]
pub(crate) struct Trail {
    /// `None` before the first attempt.
    pub(crate) request: Option<Requested>,
    steps: Vec<Step>,
    /// The number of all steps, with those that were cut out.
    count: usize,
    /// The number of the first step of the root's own function that was not noted yet.
    pub(crate) next_of_root: u32,
    /// How often the root's function had begun anew. A trail has only one round.
    pub(crate) round: u64,
    /// The version that the root has run last.
    pub(crate) version: Option<Version>,
    /// Whether the function has asked to have its trail kept.
    is_asked_for: bool,
    /// Whether the root has been suspended, or an attempt has failed.
    is_eventful: bool,
    /// Whether the results of reads are noted, too.
    pub(crate) has_reads: bool,
    /// When the executor's clock was at 0, in ns since 1970. It is fixed once it is needed.
    zero_ns: OnceCell<u64>,
}

/// What a root was asked, and by whom.
#[derive(Clone)]
pub(crate) struct Requested {
    pub(crate) seed: Option<Seed>,
    pub(crate) provenance: Provenance,
    /// The beginning of the input.
    pub(crate) input: Vec<u8>,
    pub(crate) input_len: usize,
}

/// Something that a function has done.
pub(crate) struct Step {
    pub(crate) kind: StepKind,
    pub(crate) detail: Detail,
    /// The time of the executor's clock, in ns. It wraps around for a step from before that clock began.
    pub(crate) at_ns: u64,
    pub(crate) depth: u32,
    /// The place of the step's instance in its tree.
    pub(crate) instance: u64,
    /// The number of the step in its instance. A failure has that of its attempt, and an end has 0.
    pub(crate) number: u32,
    /// The time until the step had its answer, in ns.
    pub(crate) took_ns: Option<u64>,
    pub(crate) outcome: Option<Box<Outcome>>,
}

/// What has come of a step.
pub(crate) struct Outcome {
    /// The result, or the error.
    pub(crate) text: Detail,
    pub(crate) is_error: bool,
}

/// The beginning of a text, which need not be UTF-8.
#[derive(Default)]
pub(crate) struct Detail {
    /// Most are a table and a short key.
    bytes: SmallVec<u8, 32>,
    is_cut: bool,
}

impl Trail {
    /// Notes that an attempt of the root begins.
    pub(crate) fn begin_attempt(&mut self, base: &Base, attempt: &Attempt<EngineOps>) {
        let identity = attempt.identity();
        if let Some(request) = &mut self.request {
            request.seed = identity.seed;
            return;
        }

        if !attempt.carried().trail.is_empty() {
            *self = Self::from_kept(base, &attempt.carried().trail);
        }
        self.round = identity.lineage.round;
        self.request =
            Some(Requested::new(identity.seed, identity.provenance.clone(), attempt.input()));
    }

    /// Notes which function the attempt with this number runs. Few calls fail, so the first attempt of a
    /// short one copies nothing that it reads.
    pub(crate) fn note_function(&mut self, function: &Function, attempt: u32) {
        (self.version, self.is_asked_for) = (Some(function.version), function.spec.history);
        self.has_reads = self.is_asked_for || function.spec.waits || attempt > 1;
    }

    /// Whether the function has asked to have its trail kept.
    pub(crate) const fn is_asked_for(&self) -> bool {
        self.is_asked_for
    }

    /// Whether the root has been suspended, or an attempt has failed.
    pub(crate) const fn is_eventful(&self) -> bool {
        self.is_eventful
    }

    /// The time of a step, in ns since 1970.
    pub(crate) fn unix_ns(&self, base: &Base, at_ns: u64) -> u64 {
        self.zero_ns
            .get_or_init(|| (base.clock_ns)().saturating_sub(base.now_ns()))
            .wrapping_add(at_ns)
    }

    /// The latest step with this number in an instance, unless it was cut out.
    pub(crate) fn find(&mut self, instance: u64, number: u32) -> Option<&mut Step> {
        let is_it = |step: &&mut Step| {
            (step.instance, step.number) == (instance, number)
                && !matches!(step.kind, StepKind::Failure | StepKind::End)
        };
        self.steps.iter_mut().rev().find(is_it)
    }

    pub(crate) fn push(&mut self, step: Step) {
        match self.count.checked_sub(STEPS_MAX) {
            None => self.steps.push(step),
            Some(beyond) => self.steps[STEPS_MAX / 2 + beyond % (STEPS_MAX / 2)] = step,
        }
        self.count += 1;
    }

    /// Notes that an attempt of the root has failed.
    pub(crate) fn note_failure(&mut self, attempt: u32, why: &str, at_ns: u64) {
        let (namespaces, why) = sources::split(why);
        let detail = namespaces.into_iter().fold(Detail::of_failure(why), Detail::with_source);
        let kind = StepKind::Failure;
        self.push(Step { number: attempt, ..Step::of_root(kind, detail, at_ns) });
        self.is_eventful = true;
    }

    /// Notes how the root has ended.
    pub(crate) fn note_end(&mut self, ended: &Ended, at_ns: u64) {
        let detail = match ended {
            Ended::Returned(_) => Detail::default(),
            Ended::Failed(error) => Detail::of(&[b"failed: ", error.as_bytes()]),
            Ended::InDoubt(error) => Detail::of(&[b"in doubt: ", error.as_bytes()]),
            Ended::Cancelled | Ended::CancelledWith(_) => Detail::of(&[b"cancelled"]),
        };
        let outcome = match ended {
            Ended::Returned(result) if self.has_reads => Outcome::result(result),
            Ended::Failed(error) | Ended::InDoubt(error) | Ended::CancelledWith(error) => {
                Outcome::error(error.as_bytes())
            }
            Ended::Returned(_) | Ended::Cancelled => None,
        };
        self.push(Step { outcome, ..Step::of_root(StepKind::End, detail, at_ns) });
    }

    /// The steps, the oldest first.
    pub(crate) fn steps(&self) -> impl DoubleEndedIterator<Item = &Step> {
        let (first, latest) = self.steps.split_at(self.steps.len().min(STEPS_MAX / 2));
        let (newer, older) =
            latest.split_at(self.count.saturating_sub(STEPS_MAX) % (STEPS_MAX / 2));
        first.iter().chain(older).chain(newer)
    }

    /// Whether steps were cut out.
    pub(crate) const fn is_cut(&self) -> bool {
        self.count > STEPS_MAX
    }

    /// Whether the root's function has returned a result.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.steps().next_back().is_some_and(|last| {
            (&last.kind, last.depth) == (&StepKind::End, 0) && last.detail.is_empty()
        })
    }

    /// The bytes that the trail has outside of itself.
    pub(crate) fn heap_bytes(&self) -> usize {
        let of_request =
            self.request.as_ref().map_or(0, |Requested { provenance, input, .. }| {
                provenance.key.len() + provenance.caller.len() + input.len()
            });
        let of_outcome = |outcome: &Outcome| size_of::<Outcome>() + outcome.text.bytes.capacity();
        let of_step = |step: &Step| {
            step.detail.bytes.capacity() + step.outcome.as_deref().map_or(0, of_outcome)
        };
        let of_details: usize = self.steps.iter().map(of_step).sum();
        of_request + of_details + self.steps.capacity() * size_of::<Step>()
    }
}

impl Step {
    /// A step of the root's own function, with the number 0 and without an answer.
    pub(crate) const fn of_root(kind: StepKind, detail: Detail, at_ns: u64) -> Self {
        Self {
            kind,
            detail,
            at_ns,
            depth: 0,
            instance: ROOT,
            number: 0,
            took_ns: None,
            outcome: None,
        }
    }
}

impl Outcome {
    /// The beginning of a result, unless it is empty.
    pub(crate) fn result(bytes: &[u8]) -> Option<Box<Self>> {
        let text = Detail::cut(bytes, OUTCOME_MAX_BYTES);
        (!bytes.is_empty()).then(|| Box::new(Self { text, is_error: false }))
    }

    /// The beginning of an error, without the mark of its kind.
    pub(crate) fn error(marked: &[u8]) -> Option<Box<Self>> {
        let text = Detail::cut(ErrorKind::split(marked).0, OUTCOME_MAX_BYTES);
        Some(Box::new(Self { text, is_error: true }))
    }
}

impl Requested {
    pub(crate) fn new(seed: Option<Seed>, provenance: Provenance, input: &Value) -> Self {
        let (input_len, whole) = (input.len_bytes(), input.bytes());
        let input = whole[..input_len.min(INPUT_SHOWN_MAX_BYTES)].to_vec();
        Self { seed, provenance, input, input_len }
    }

    /// When the root was requested, in ns since 1970, where known.
    pub(crate) fn started_ns(&self) -> Option<u64> {
        self.seed.map(|seed| seed.began_ns.max(self.provenance.at_ns)).filter(|ns| *ns > 0)
    }

    /// The same in ms.
    pub(crate) fn started_ms(&self) -> Option<u64> {
        self.started_ns().map(|ns| ns / 1_000_000)
    }

    /// The root's idempotency key, if it has one.
    pub(crate) fn key(&self) -> Option<String> {
        key_text(&self.provenance)
    }
}

/// An idempotency key for people, if there is one.
pub(crate) fn key_text(Provenance { key, .. }: &Provenance) -> Option<String> {
    (!key.is_empty()).then(|| String::from_utf8_lossy(key).into_owned())
}

impl Detail {
    /// These parts, one after the other.
    pub(crate) fn of(parts: &[&[u8]]) -> Self {
        let mut detail = Self::default();
        detail.add(parts);
        detail
    }

    /// Why an attempt has failed. A traceback of Python ends with what matters, so this has its exception
    /// and then its last frame.
    fn of_failure(why: &str) -> Self {
        const FRAME: &str = "  File \"";
        let last_frame = why.rsplit_once(FRAME).filter(|(before, _)| before.ends_with('\n'));
        let gist = last_frame.and_then(|(_, rest)| {
            let mut lines = rest.lines();
            let (place, exception) = (lines.next()?, lines.find(|line| !line.starts_with(' '))?);
            Some(Self::of(&[exception, "\n", FRAME, place].map(str::as_bytes)))
        });
        gist.unwrap_or_else(|| Self::of(&[why.as_bytes()]))
    }

    /// Adds one of the step's [`sources`].
    pub(crate) fn with_source(self, namespace: &str) -> Self {
        let detail = Self::of(&[sources::add(namespace, "").as_bytes(), &self.bytes]);
        Self { is_cut: detail.is_cut || self.is_cut, ..detail }
    }

    /// The first `max_bytes` of a text.
    fn cut(text: &[u8], max_bytes: usize) -> Self {
        Self { bytes: text[..text.len().min(max_bytes)].into(), is_cut: text.len() > max_bytes }
    }

    pub(crate) fn add(&mut self, parts: &[&[u8]]) {
        let (wanted, room) =
            (parts.iter().map(|part| part.len()).sum(), DETAIL_MAX_BYTES - self.bytes.len());
        self.is_cut |= wanted > room;
        self.bytes.reserve(room.min(wanted));
        for part in parts {
            let room = DETAIL_MAX_BYTES - self.bytes.len();
            self.bytes.extend(&part[..part.len().min(room)]);
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// Bytes that are not text are written in hex, as in `\x00`.
    pub(crate) fn to_text(&self) -> String {
        let in_hex = |byte: u8| format!("\\x{byte:02x}");
        let (mut text, mut chunks) = (String::new(), self.bytes.utf8_chunks().peekable());
        while let Some(chunk) = chunks.next() {
            for letter in chunk.valid().chars() {
                if letter.is_ascii_control() && !letter.is_ascii_whitespace() {
                    text += &in_hex(letter as u8);
                } else {
                    text.push(letter);
                }
            }
            // The cut may be within a character.
            if !self.is_cut || chunks.peek().is_some() {
                text.extend(chunk.invalid().iter().copied().map(in_hex));
            }
        }
        text + if self.is_cut { "…" } else { "" }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_has_the_exception_of_a_traceback_and_the_beginning_of_any_other_error() {
        let frame = "  File \"shop.py\", line 7, in buy\n    price = prices[seat]\n";
        let traceback = format!("Traceback:\n{}KeyError: '12A'\na note", frame.repeat(9));
        let gist = "KeyError: '12A'\n  File \"shop.py\", line 7, in buy";
        assert_eq!(Detail::of_failure(&traceback).to_text(), gist);
        for other in ["away\n  caused by 503", "no  File \"a\"\nhere", "cut\n  File \"a\""] {
            assert_eq!(Detail::of_failure(other).to_text(), other);
        }
    }

    #[test]
    fn bytes_that_are_not_text_are_in_hex() {
        assert_eq!(Detail::of(&[b"books/\x07\0\xff\n"]).to_text(), "books/\\x07\\x00\\xff\n");
        assert_eq!(Detail::cut("aüü".as_bytes(), 4).to_text(), "aü…");
    }

    #[test]
    fn a_long_trail_has_its_first_steps_and_its_latest_in_order() {
        let mut trail = Trail::default();
        for count in 1..=1000 {
            trail.note_failure(count, &"x".repeat(count as usize), 0);
            let wanted = (1..=count).filter(|number| *number <= 128 || number + 128 > count);
            assert!(trail.steps().map(|step| step.number).eq(wanted), "{count}");
            assert_eq!(trail.is_cut(), count > 256);
        }
        assert_eq!(trail.steps().last().unwrap().detail.to_text(), "x".repeat(160) + "…");
    }
}
