//! Finds out where a program starts, if it does not start here.
//!
//! No list of errors can tell whose fault that is. So the engine *asks* the others to start the program.
//!
//! - B1. Until they have answered, a failure counts against nobody.
//! - B2. If one of them can, this engine *declines* the program. That says nothing about other programs.
//! - B3. An engine that has started the program counts until it denies that, or has been silent for long. So
//!   its restart fails no call.
//! - B4. The engine tries a declined program again now and then, so that it notices a repair.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use halfmoon_registry::manifest::Version;
use halfmoon_wire::{FunctionName, NodeId, broken};
use serde::{Deserialize, Serialize};

/// How long the others may take to answer. After that, the program is blamed.
const ANSWER_WITHIN: Duration = Duration::from_secs(20);
/// How long a probe stands. Then it is asked anew, and the old verdict holds meanwhile.
const ASKED_FOR: Duration = Duration::from_mins(1);
/// How long an engine that has started a program may be silent (B3). A host reboots in this time.
const TRUSTED_FOR: Duration = Duration::from_mins(10);
/// How long a failed start is remembered after the last call that has needed the program.
const KEPT_FOR: Duration = Duration::from_mins(2);
/// The same if the program is deployed, and the fault is this host's.
const DECLINED_KEPT_FOR: Duration = Duration::from_hours(1);
/// The first pause between two tries (B4). It doubles up to [`ASKED_FOR`].
const TRY_AFTER: Duration = Duration::from_secs(4);
/// The most programs that are asked about at once. A host may lack the runtime of all bundles. Further
/// programs are blamed themselves.
const PROBES_MAX: usize = 256;

/// What one engine tells the others about its workers.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default)]
pub struct Starts {
    #[serde(rename = "questions")]
    probes: Vec<StartProbe>,
    /// For the id of each probe of others, whether its program has started.
    answers: Vec<(u64, bool)>,
    /// The roots that it [offers](halfmoon_host::offers), each with the engine that should attempt it.
    pub(crate) offered: Vec<(u128, u32)>,
    pub(crate) returned: Vec<u128>,
    /// Whether it takes no offers.
    pub(crate) is_away: bool,
    /// The memory of its host or container.
    pub(crate) memory_mib: u32,
}

/// Asks whether a program starts.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct StartProbe {
    id: u64,
    pub(crate) version: Version,
    pub(crate) namespace: String,
}

/// Where a program starts that does not start here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Open,
    Nowhere,
    Elsewhere,
}

/// A start that has failed, and that a call has needed.
#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) function: FunctionName,
    pub(crate) why: String,
    /// Whether the error itself shows that the host lacks something.
    pub(crate) is_of_host: bool,
}

struct Asked {
    probe: StartProbe,
    since: Duration,
    failure: Failure,
    verdict: Verdict,
    /// The engines that have started the program, and when one of them has last said so.
    starters: (Vec<NodeId>, Duration),
    /// When a call has last needed the program.
    needed_at: Duration,
    /// When the program was last tried here, and the pause until the next try.
    tried: (Duration, Duration),
}

/// The probes of this engine, and its answers.
#[derive(Default)]
pub(crate) struct StartProbes {
    asked: BTreeMap<Version, Asked>,
    /// The probes of others by their ids, each with its answer.
    tried: BTreeMap<u64, (StartProbe, Option<bool>)>,
    deployed: BTreeSet<Version>,
    has_others: bool,
}

impl StartProbes {
    /// Judges the failed start of a program that a call needs. `id` is random.
    pub(crate) fn judge(
        &mut self,
        version: Version,
        failure: Failure,
        id: u64,
        now: Duration,
    ) -> Verdict {
        self.forget_unneeded(now);
        let is_full = self.asked.len() >= PROBES_MAX && !self.asked.contains_key(&version);
        if is_full || broken!(ProgramAlwaysBlamed) {
            return Verdict::Nowhere;
        }

        let asked = self.asked.entry(version).or_insert_with(|| Asked {
            probe: StartProbe { id, version, namespace: failure.function.namespace().to_owned() },
            since: now,
            failure: failure.clone(),
            verdict: if self.has_others { Verdict::Open } else { Verdict::Nowhere },
            starters: (Vec::new(), now),
            needed_at: now,
            tried: (now, TRY_AFTER),
        });
        (asked.failure, asked.needed_at) = (failure, now);
        asked.age(now);
        asked.verdict
    }

    /// Says why a program is declined, if it is. A call needs it now.
    pub(crate) fn decline(&mut self, version: Version, now: Duration) -> Option<String> {
        let asked = self.asked.get_mut(&version).filter(|it| it.verdict == Verdict::Elsewhere)?;
        asked.needed_at = now;
        Some(asked.describe())
    }

    /// The engines that start a declined program.
    pub(crate) fn starters(&self, version: Version) -> &[NodeId] {
        self.asked.get(&version).map_or(&[], |asked| &asked.starters.0)
    }

    /// Notes whether a worker of a program has started.
    pub(crate) fn note_start(&mut self, version: Version, has_started: bool) {
        if has_started {
            self.asked.remove(&version);
        }
        self.answer(version, has_started);
    }

    /// Answers the others' probes about a program.
    pub(crate) fn answer(&mut self, version: Version, starts: bool) {
        for (_, answer) in self.tried.values_mut().filter(|(it, _)| it.version == version) {
            answer.get_or_insert(starts);
        }
    }

    /// Notes which programs are deployed now, and forgets those that were replaced.
    pub(crate) fn note_deployed(&mut self, deployed: &BTreeSet<Version>) {
        self.asked.retain(|it, _| deployed.contains(it) || !self.deployed.contains(it));
        self.deployed.clone_from(deployed);
    }

    /// Takes what all other engines say. Returns their probes that have no answer yet.
    pub(crate) fn hear(&mut self, others: &[(NodeId, Starts)], now: Duration) -> Vec<StartProbe> {
        self.has_others = !others.is_empty();
        self.forget_unneeded(now);
        for asked in self.asked.values_mut() {
            asked.hear(others, now);
            asked.age(now);
        }

        let probes = others.iter().flat_map(|(_, it)| it.probes.iter().take(PROBES_MAX));
        let before = std::mem::take(&mut self.tried);
        let with_answer = |it: &StartProbe| (it.clone(), before.get(&it.id).and_then(|it| it.1));
        self.tried = probes.map(|probe| (probe.id, with_answer(probe))).collect();
        let open = self.tried.values().filter(|(_, answer)| answer.is_none());
        open.map(|(probe, _)| probe.clone()).collect()
    }

    /// The programs that have to be tried here again now (B4).
    pub(crate) fn take_due(&mut self, now: Duration) -> Vec<StartProbe> {
        let is_due = |it: &&mut Asked| it.is_of_host() && now >= it.tried.0 + it.tried.1;
        let due = self.asked.values_mut().filter(is_due).filter(|_| !broken!(DeclinedForEver));
        let take = |asked: &mut Asked| {
            asked.tried = (now, ASKED_FOR.min(2 * asked.tried.1));
            asked.probe.clone()
        };
        due.map(take).collect()
    }

    /// What this engine asks and answers.
    pub(crate) fn say(&self) -> Starts {
        let answers = self.tried.iter().filter_map(|(id, (_, answer))| Some((*id, (*answer)?)));
        Starts {
            probes: self.asked.values().map(|it| it.probe.clone()).collect(),
            answers: answers.collect(),
            ..Starts::default()
        }
    }

    /// A text for each program that this host is to blame for. It follows the engine's name in a sentence.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let of_host = self.asked.values().filter(|asked| asked.is_of_host());
        of_host.map(|asked| format!("cannot start {}", asked.describe()))
    }

    fn forget_unneeded(&mut self, now: Duration) {
        self.asked.retain(|version, asked| {
            let stays = asked.is_of_host() && self.deployed.contains(version);
            now < asked.needed_at + if stays { DECLINED_KEPT_FOR } else { KEPT_FOR }
        });
    }
}

impl Asked {
    fn hear(&mut self, others: &[(NodeId, Starts)], now: Duration) {
        let saying = |answer| {
            let says = |(_, it): &&(NodeId, Starts)| it.answers.contains(&(self.probe.id, answer));
            Vec::from_iter(others.iter().filter(says).map(|(node, _)| *node))
        };
        let (able, unable) = (saying(true), saying(false));
        if !able.is_empty() {
            (self.starters, self.verdict) = ((able, now), Verdict::Elsewhere);
            return;
        }

        let is_trusted = now < self.starters.1 + TRUSTED_FOR && !broken!(StarterForgotten);
        self.starters.0.retain(|starter| is_trusted && !unable.contains(starter));
        let is_open = self.verdict == Verdict::Open && unable.len() < others.len();
        if self.starters.0.is_empty() && !is_open {
            self.verdict = Verdict::Nowhere;
        }
    }

    fn age(&mut self, now: Duration) {
        if self.verdict == Verdict::Open && now >= self.since + ANSWER_WITHIN {
            self.verdict = Verdict::Nowhere;
        }
        if now >= self.since + ASKED_FOR {
            (self.probe.id, self.since) = (self.probe.id.wrapping_add(1), now);
        }
    }

    fn is_of_host(&self) -> bool {
        self.verdict == Verdict::Elsewhere || self.failure.is_of_host
    }

    fn describe(&self) -> String {
        let (Failure { function, why, .. }, version) = (&self.failure, self.probe.version);
        let starters = Vec::from_iter(self.starters.0.iter().map(|it| format!("engine {it}")));
        let place = match starters.is_empty() {
            true => String::new(),
            false => format!(", which starts on {}", starters.join(" and ")),
        };
        format!("the program of {function} (version {:.12}){place}: {why}", version.to_string())
    }
}

impl Starts {
    /// Whether the engine asks something.
    #[must_use]
    pub fn has_probes(&self) -> bool {
        !self.probes.is_empty()
    }
}

#[cfg(test)]
mod tests;
