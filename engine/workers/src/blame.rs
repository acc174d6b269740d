//! Finds out whose fault it is if a program does not start: its own, or this engine's.
//!
//! No list of errors can tell. So the engine *asks* the others to start the program. If one of them can, the
//! trouble is this engine's. Until they have answered, a failure counts against nobody.

use std::collections::BTreeMap;
use std::time::Duration;

use halfmoon_registry::manifest::Version;
use halfmoon_wire::broken;
use serde::{Deserialize, Serialize};

/// How long the others may take to answer. After that, the program is blamed.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// How long a question stands. A later failure asks again, and the old verdict holds meanwhile.
const ASKED_FOR: Duration = Duration::from_secs(60);
/// The most programs that are asked about at once. Further ones are blamed themselves.
const QUESTIONS_MAX: usize = 16;
/// The most questions of others that are answered at once.
const ANSWERS_MAX: usize = 64;

/// What one engine asks and answers.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Starts {
    questions: Vec<Question>,
    /// For the id of each question of others, whether its program has started.
    answers: Vec<(u64, bool)>,
}

/// The question whether a program starts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Question {
    id: u64,
    pub(crate) version: Version,
    pub(crate) namespace: String,
}

/// Whose fault a failed start is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Open,
    Program,
    Engine,
}

struct Asked {
    question: Question,
    since: Duration,
    verdict: Verdict,
}

/// The questions of this engine, and its answers.
#[derive(Default)]
pub(crate) struct Blame {
    asked: BTreeMap<Version, Asked>,
    /// The questions of others by their ids, each with its program and its answer.
    tried: BTreeMap<u64, (Version, Option<bool>)>,
    has_others: bool,
}

impl Blame {
    /// Judges the failed start of a program that a call needs. `id` is random.
    pub(crate) fn judge(
        &mut self,
        version: Version,
        namespace: &str,
        id: u64,
        now: Duration,
    ) -> Verdict {
        self.asked.retain(|_, asked| now < asked.since + 2 * ASKED_FOR);
        let is_full = self.asked.len() >= QUESTIONS_MAX && !self.asked.contains_key(&version);
        if !self.has_others || is_full || broken!(ProgramAlwaysBlamed) {
            return Verdict::Program;
        }

        let question = Question { id, version, namespace: namespace.to_owned() };
        let new = Asked { question: question.clone(), since: now, verdict: Verdict::Open };
        let asked = self.asked.entry(version).or_insert(new);
        if asked.verdict == Verdict::Open && now >= asked.since + ANSWER_WITHIN {
            asked.verdict = Verdict::Program;
        }
        if now >= asked.since + ASKED_FOR {
            (asked.question, asked.since) = (question, now);
        }
        asked.verdict
    }

    /// Notes whether a worker of a program has started.
    pub(crate) fn note_start(&mut self, version: Version, has_started: bool) {
        if has_started {
            self.asked.remove(&version);
        }
        for (_, answer) in self.tried.values_mut().filter(|(tried, _)| *tried == version) {
            answer.get_or_insert(has_started);
        }
    }

    /// Takes what all other engines say. Returns the programs that this one has to try now.
    pub(crate) fn hear(&mut self, others: &[Starts]) -> Vec<Question> {
        self.has_others = !others.is_empty();
        for Asked { question, verdict, .. } in self.asked.values_mut() {
            let says = |other: &Starts, answer| other.answers.contains(&(question.id, answer));
            if others.iter().any(|other| says(other, true)) {
                *verdict = Verdict::Engine;
            } else if others.iter().all(|other| says(other, false)) {
                *verdict = Verdict::Program;
            }
        }

        let questions = || others.iter().flat_map(|other| &other.questions).take(ANSWERS_MAX);
        self.tried.retain(|id, _| questions().any(|question| question.id == *id));
        let mut new = Vec::new();
        for question in questions() {
            self.tried.entry(question.id).or_insert_with(|| {
                new.push(question.clone());
                (question.version, None)
            });
        }
        new
    }

    /// What this engine says.
    pub(crate) fn say(&self, now: Duration) -> Starts {
        let standing = self.asked.values().filter(|asked| now < asked.since + ASKED_FOR);
        let answers = self.tried.iter().filter_map(|(id, (_, answer))| Some((*id, (*answer)?)));
        Starts {
            questions: standing.map(|it| it.question.clone()).collect(),
            answers: answers.collect(),
        }
    }
}

impl Starts {
    /// Whether the engine asks something.
    #[must_use]
    pub fn has_questions(&self) -> bool {
        !self.questions.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::broken::assert_found;

    use super::*;

    const PROGRAM: Version = Version([1; 32]);

    /// The verdicts of an engine at these seconds. After each, two others hear it, and answer if they do.
    fn verdicts(answers: [Option<bool>; 2], seconds: &[u64]) -> Vec<Verdict> {
        let (mut own, mut others) = (Blame::default(), [Blame::default(), Blame::default()]);
        own.hear(&[Starts::default(), Starts::default()]);
        let judge = |second: &u64| {
            let now = Duration::from_secs(*second);
            let verdict = own.judge(PROGRAM, "shop", *second, now);
            for (other, answer) in others.iter_mut().zip(answers) {
                if let ([question], Some(answer)) = (&other.hear(&[own.say(now)])[..], answer) {
                    other.note_start(question.version, answer);
                }
                assert!(!other.say(now).has_questions(), "a try asks nobody");
            }
            own.hear(&others.each_ref().map(|other| other.say(now)));
            verdict
        };
        seconds.iter().map(judge).collect()
    }

    #[test]
    fn the_engine_is_blamed_if_any_other_starts_the_program() {
        use Verdict::{Engine, Open, Program};
        assert_eq!(verdicts([None, Some(true)], &[0, 1, 61, 125]), [Open, Engine, Engine, Engine]);
        assert_eq!(verdicts([Some(false); 2], &[0, 1, 61, 500]), [Open, Program, Program, Open]);
        assert_eq!(verdicts([Some(false), None], &[0, 19, 20]), [Open, Open, Program]);
        assert_eq!(Blame::default().judge(PROGRAM, "shop", 1, Duration::ZERO), Program);
    }

    #[test]
    fn each_planted_bug_is_found() {
        assert_found(&[(
            "ProgramAlwaysBlamed",
            the_engine_is_blamed_if_any_other_starts_the_program,
        )]);
    }
}
