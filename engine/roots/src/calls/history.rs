//! The history of a root, for people. The log or the state store has its request. Its steps are in the
//! trails (module `trail`) of the engines that have run it, and in its last Suspend or its Finish.

mod acts;

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_api::history::{History, Step, StepKind};
use halfmoon_api::invocations::Output;
use halfmoon_host::ids::fingerprint;
use halfmoon_host::recent::Recent;
use halfmoon_protocol::Stop;
use halfmoon_protocol::ops::Value as _;
use halfmoon_protocol::payload::Init;
use halfmoon_protocol::root::{self, Beginning, Start, Started};
use halfmoon_registry::manifest::Version;
use halfmoon_wire::InstanceId;
use halfmoon_wire::wait::{Cancellation, Image, Rest};
use serde::{Deserialize, Serialize};

use crate::base::ops::Halt;
use crate::base::trail::{ROOT, Requested, Trail};
use crate::base::{Base, Look, sources};
use crate::calls::listing::{Search, age_ms};
use crate::calls::messages::{Filter, ListedRoot, RootStatus, State};
use crate::calls::roots::{self, Newest, Root};
use crate::calls::{Calls, sleepers};

/// The most bytes of the trails of one function. They are enough for some thousand short calls.
const FUNCTION_MAX_BYTES: usize = 2 * 1024 * 1024;
/// The most bytes of all trails of an engine.
const TRAILS_MAX_BYTES: usize = 16 * 1024 * 1024;
/// The most steps in a history. A longer one has the first half of them, and the latest.
const STEPS_SHOWN_MAX: usize = 1000;

/// The trails of the latest roots that have left this engine.
pub(crate) struct Trails(Recent<LeftRoot>);

struct LeftRoot {
    id: InstanceId,
    trail: Trail,
    began_ns: u64,
    attempts: u32,
}

/// What an engine knows of a root: one part for each time that it had the root.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Known {
    /// The root that stands for the invocation.
    pub id: String,
    /// The request, if the log or the state store has it, and the steps that they have.
    request: Option<Part>,
    parts: Vec<Part>,
    has_ended: bool,
}

/// What the log or the state store has of a root.
struct Durable {
    init: Init,
    /// The encoded trail, which may be empty.
    trail: Vec<u8>,
    /// Why the root is suspended, if it is.
    rest: Option<Rest>,
    /// What a suspended root knows of a request to cancel it.
    cancellation: Cancellation,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Part {
    /// Tells the root from earlier ones with the same idempotency key.
    call: u64,
    /// How often the function had begun anew. Only the latest round is shown.
    #[serde(default)]
    round: u64,
    request: History,
    /// Each step, with the place of its instance and its number.
    steps: Vec<(u64, u32, Step)>,
    is_cut: bool,
}

impl Default for Trails {
    fn default() -> Self {
        Self(Recent::new(FUNCTION_MAX_BYTES, TRAILS_MAX_BYTES))
    }
}

impl Trails {
    /// Keeps the trail of a root that leaves this engine.
    pub(crate) fn keep(&mut self, root: &Root) {
        let trail = root.tree.trail.take();
        if let (Some(function), Some(_)) = (&*root.function.borrow(), &trail.request) {
            let (bytes, attempts) = (trail.heap_bytes(), root.attempts());
            let left = LeftRoot { id: root.id, trail, began_ns: root.began_ns, attempts };
            self.0.push(function, left, bytes, drop);
        }
    }

    /// The latest roots that have returned a result here, and pass a filter and a search.
    pub(crate) fn succeeded(
        &self,
        base: &Base,
        filter: &Filter,
        search: &Search,
    ) -> Vec<ListedRoot> {
        let age_of = |root: &LeftRoot| {
            age_ms(base, root.began_ns, root.trail.request.as_ref().and_then(Requested::started_ns))
        };
        let mut listed = Vec::new();
        for (function, roots) in self.0.iter() {
            if !filter.includes(function) {
                continue;
            }

            let mut seen = BTreeSet::new();
            let roots =
                roots.rev().filter(|root| filter.includes_id(root.id) && seen.insert(root.id));
            let roots =
                roots.filter(|root| root.trail.has_succeeded() && search.includes(age_of(root)));
            listed.extend(roots.take(filter.limit + 1).map(|root| ListedRoot {
                id: root.id.to_string(),
                state: State::Succeeded,
                function: Some(function.to_string()),
                age_ms: age_of(root),
                started_at_ms: root.trail.request.as_ref().and_then(Requested::started_ms),
                attempts: root.attempts,
                engine: base.me.engine.0,
                key: root.trail.request.as_ref().and_then(Requested::key),
                ..ListedRoot::default()
            }));
        }
        listed
    }
}

/// What this engine, the log and the state store know of an invocation. The error says why the engine cannot
/// tell now.
pub(crate) async fn find(calls: &Rc<Calls>, id: InstanceId) -> Result<Known, String> {
    let newest = roots::newest_root(calls, id).await;
    if let RootStatus::Unavailable(why) = newest.status {
        return Err(why);
    }

    let request = match durable_part(&calls.base, &newest).await {
        // The root was trimmed a moment ago.
        Err(Stop::SnapshotTooOld | Stop::RootGone) => None,
        request => request.map_err(|stop| stop.to_string())?,
    };
    let has_ended = matches!(newest.status, RootStatus::Ended { .. });
    Ok(Known { request, has_ended, ..here(calls, newest.id) })
}

/// The trails that this engine has of a root.
pub(crate) fn here(calls: &Calls, id: InstanceId) -> Known {
    let mut parts = Vec::new();
    for (function, roots) in calls.trails.borrow().0.iter() {
        let own = roots.filter(|root| root.id == id);
        parts.extend(
            own.filter_map(|root| part_of(&calls.base, function, &root.trail, root.began_ns)),
        );
    }
    if let Some(root) = calls.roots.borrow().get(&id)
        && let Some(function) = &*root.function.borrow()
        && let Some(mut part) =
            part_of(&calls.base, function, &root.tree.trail.borrow(), root.began_ns)
    {
        part.request.acts = acts::of_root_here(&calls.base, root);
        parts.push(part);
    }

    // A root that wakes often has many parts. They become one for each call, so that the answer is short.
    let mut merged: Vec<Part> = Vec::new();
    for part in parts {
        match merged.last_mut().filter(|last| last.call == part.call) {
            Some(last) => last.absorb(part),
            None => merged.push(part),
        }
    }
    merged.iter_mut().for_each(Part::tidy);
    Known { id: id.to_string(), parts: merged, ..Known::default() }
}

async fn durable_part(base: &Rc<Base>, newest: &Newest) -> Result<Option<Part>, Halt> {
    let (look, id) = (Look::new(base), newest.id);
    let durable = if let Some(asleep) = look.find(id).await? {
        Durable::from(asleep.image)
    } else if let Some(Beginning { init, .. }) = root::beginning(&look.ops, id).await? {
        let trail = trail_of_awake(base, id).await?;
        Durable { init, trail, rest: None, cancellation: Cancellation::None }
    } else if let Some(image) = sleepers::find_failure(base, id).await? {
        Durable::from(image)
    } else {
        return Ok(None);
    };

    let acts = acts::of_durable(base, newest, &durable).await?;
    let Durable { init, trail, rest, .. } = durable;
    let input = root::input(&look.ops, &init).await?;
    let mut part = Part::new(&init.function, &Requested::new(init.seed, init.provenance, &input));
    (part.round, part.request.version) =
        (init.lineage.round, Some(Version(init.version).to_string()));
    (part.request.acts, part.request.waits_for) = (acts, acts::awaited(rest.as_ref()));
    if !trail.is_empty() {
        part.take_steps(base, &Trail::from_kept(base, &trail));
    }
    Ok(Some(part))
}

/// The trail that the log or the state store has of a root that was not suspended a moment ago. The engine
/// that has woken a root knows its earlier steps only once an attempt has begun.
async fn trail_of_awake(base: &Rc<Base>, id: InstanceId) -> Result<Vec<u8>, Halt> {
    let look = Look::new(base);
    if base.intents.borrow().find(id).is_some() {
        let start = Start { root: id, cursor: look.at(), seed: None, request: None };
        // People may look at a root just because it cannot start.
        if let Ok(Started::Run(attempt)) = Box::pin(root::start(base.ops(), start)).await {
            return Ok(attempt.carried().trail.clone());
        }
    }
    if let Some(kept) = root::find_trail(&look.ops, id).await? {
        return Ok(kept.to_vec());
    }
    Ok(Look::new(base).find(id).await?.map(|asleep| asleep.image.carried.trail).unwrap_or_default())
}

impl From<Image> for Durable {
    fn from(Image { init, rest, carried, .. }: Image) -> Self {
        Self { init, trail: carried.trail, rest: Some(rest), cancellation: carried.cancellation }
    }
}

fn part_of(base: &Base, function: &str, trail: &Trail, began_ns: u64) -> Option<Part> {
    let mut part = Part::new(function, trail.request.as_ref()?);
    part.request.started_at_ms.get_or_insert(trail.unix_ns(base, began_ns) / 1_000_000);
    part.take_steps(base, trail);
    Some(part)
}

impl Part {
    fn new(function: &str, requested: &Requested) -> Self {
        let Requested { seed, provenance, input, input_len } = requested;
        // A root that began before the log had provenances has none, whoever has started it.
        let is_of_client = seed.is_some_and(|seed| seed.began_ns > 0);
        let mut request = History {
            function: Some(function.to_owned()),
            key: requested.key(),
            input_len: (input.len() < *input_len).then_some(*input_len as u64),
            started_at_ms: requested.started_ms(),
            caller: match &*provenance.caller {
                "" => is_of_client.then(|| "client".to_owned()),
                caller => Some(caller.to_owned()),
            },
            ..History::default()
        };

        match shown_input(input, request.input_len.is_some()) {
            Output::Json(json) => request.input = Some(json),
            Output::Text(text) => request.input_text = Some(text),
            Output::Bytes(bytes) => request.input_bytes = Some(bytes),
        }
        let call = seed.map_or(0, |seed| fingerprint(&seed.secret.to_le_bytes()) as u64);
        Self { call, round: 0, request, steps: Vec::new(), is_cut: false }
    }

    fn take_steps(&mut self, base: &Base, trail: &Trail) {
        (self.round, self.is_cut) = (trail.round, trail.is_cut());
        self.request.version =
            trail.version.map(|version| version.to_string()).or(self.request.version.take());
        for step in trail.steps() {
            let outcome = step.outcome.as_deref();
            let text_if =
                |is_error| outcome.filter(|it| it.is_error == is_error).map(|it| it.text.to_text());
            let detail = step.detail.to_text();
            let (namespaces, detail) = sources::split(&detail);
            let shown = Step {
                kind: step.kind.clone(),
                detail: detail.to_owned(),
                namespaces: namespaces.into_iter().map(str::to_owned).collect(),
                at_ms: trail.unix_ns(base, step.at_ns) / 1_000_000,
                at_us: Some(trail.unix_ns(base, step.at_ns) / 1000),
                depth: step.depth,
                took_ms: step.took_ns.map(|ns| ns / 1_000_000),
                took_us: step.took_ns.map(|ns| ns / 1000),
                result: text_if(false),
                error: text_if(true),
            };
            self.steps.push((step.instance, step.number, shown));
        }
    }

    /// Adds another part of the same call. The part with the later step knows the version.
    fn absorb(&mut self, other: Self) {
        let latest =
            |part: &Self| (part.round, part.steps.iter().map(|(.., step)| step.at_ms).max());
        if latest(&other) >= latest(self) && other.request.version.is_some() {
            self.request.version = other.request.version;
        }
        self.request.acts.extend(other.request.acts);
        self.request.acts.sort();
        self.request.acts.dedup();

        if other.round > self.round {
            (self.round, self.steps, self.is_cut) = (other.round, Vec::new(), false);
        } else if other.round < self.round {
            return;
        }
        self.steps.extend(other.steps);
        self.is_cut |= other.is_cut;
    }

    /// Sorts the steps by time, keeps the first of each with its answer, and cuts them if they are too many.
    fn tidy(&mut self) {
        self.steps.sort_by_key(|(_, _, step)| step.at_ms);
        let mut places = BTreeMap::new();
        for (instance, number, step) in std::mem::take(&mut self.steps) {
            // Attempts are counted anew after a wait, so only its time tells a failure from others.
            let time = (step.kind == StepKind::Failure).then_some(step.at_ms);
            let place = *places
                .entry((instance, number, step.kind.clone(), time))
                .or_insert(self.steps.len());
            match self.steps.get_mut(place) {
                None => self.steps.push((instance, number, step)),
                Some((.., first)) if first.took_ms.is_none() => {
                    *first = Step { at_ms: first.at_ms, at_us: first.at_us, ..step }
                }
                Some(_) => {}
            }
        }

        if self.steps.len() > STEPS_SHOWN_MAX {
            self.steps.drain(STEPS_SHOWN_MAX / 2..self.steps.len() - STEPS_SHOWN_MAX / 2);
            self.is_cut = true;
        }
    }

    /// Why steps are missing, if some are.
    fn why_steps_miss(&self, has_ended: bool) -> Option<&'static str> {
        let of_root = || self.steps.iter().filter(|(instance, ..)| *instance == ROOT);
        let numbers: BTreeSet<u32> = of_root()
            .filter(|(_, _, step)| !matches!(step.kind, StepKind::Failure | StepKind::End))
            .map(|(_, number, _)| *number)
            .collect();
        let has_gap = numbers.last().is_some_and(|last| *last as usize >= numbers.len());
        let lacks_end = has_ended && of_root().all(|(_, _, step)| step.kind != StepKind::End);

        if self.is_cut {
            Some("the call has many steps, and only the first and the latest are kept")
        } else if self.steps.is_empty() && !has_ended {
            Some("the function has made no step yet, or its steps are no longer kept")
        } else if has_gap || lacks_end {
            Some("some steps are no longer kept: engines have those of recent calls, in memory")
        } else {
            None
        }
    }
}

/// An input in the form that suits it. If it is cut, it is no JSON, and may end within a character.
fn shown_input(input: &[u8], is_cut: bool) -> Output {
    match std::str::from_utf8(input) {
        Ok(text) if is_cut => Output::Text(text.to_owned()),
        Err(error) if is_cut && error.error_len().is_none() => {
            Output::Text(String::from_utf8_lossy(&input[..error.valid_up_to()]).into_owned())
        }
        Ok(_) | Err(_) => Output::with_same_digits(input),
    }
}

impl Known {
    /// Adds what another engine knows of the same root.
    pub fn add(&mut self, other: Self) {
        self.parts.extend(other.parts);
    }

    /// Forgets all that is about functions for which `is_wanted` is false.
    pub fn retain(&mut self, is_wanted: impl Fn(&str) -> bool) {
        let is_wanted = |part: &Part| part.request.function.as_deref().is_some_and(&is_wanted);
        self.request.take_if(|part| !is_wanted(part));
        self.parts.retain(is_wanted);
    }

    /// All steps that are known.
    pub fn steps_mut(&mut self) -> impl Iterator<Item = &mut Step> {
        let parts = self.request.iter_mut().chain(&mut self.parts);
        parts.flat_map(|part| part.steps.iter_mut().map(|(.., step)| step))
    }

    /// The history of the call that has the root's id now. `None`: nothing is known of it.
    #[must_use]
    pub fn into_history(self) -> Option<History> {
        let latest = || self.parts.iter().max_by_key(|part| part.request.started_at_ms).cloned();
        let mut all = self.request.or_else(latest)?;
        let call = all.call;
        self.parts.into_iter().filter(|part| part.call == call).for_each(|part| all.absorb(part));
        all.tidy();

        let steps_missing = all.why_steps_miss(self.has_ended).map(str::to_owned);
        let steps = fold_failures(&all.steps);
        // The start is by another clock than the steps.
        let first_ms = steps.first().map(|step| step.at_ms);
        let started_at_ms = all.request.started_at_ms.into_iter().chain(first_ms).min();
        Some(History { id: self.id, started_at_ms, steps, steps_missing, ..all.request })
    }
}

/// Makes one step of failures that follow each other and have the same error.
fn fold_failures(steps: &[(u64, u32, Step)]) -> Vec<Step> {
    let is_same = |(_, _, a): &(u64, u32, Step), (_, _, b): &(u64, u32, Step)| {
        a.kind == StepKind::Failure && (&a.kind, &a.detail) == (&b.kind, &b.detail)
    };
    let fold = |same: &[(u64, u32, Step)]| {
        let (_, _, step) = &same[0];
        match same.len() {
            1 => step.clone(),
            count => Step { detail: format!("{} ({count} times)", step.detail), ..step.clone() },
        }
    };
    steps.chunk_by(is_same).map(fold).collect()
}
