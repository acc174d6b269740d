//! A model of how engines take over the roots of others. It has one root, and three engines: the one that
//! starts the root, its heir, and the heir's heir.
//!
//! Engines report their unfinished roots to the sequencer, so that the log which these roots need is not
//! trimmed. The model checks two things for a root with an Init and no Finish: some engine will end the root,
//! and the log that the root reads from is still there. Both must hold no matter which engines stop for ever.

use std::collections::BTreeSet;

/// A mistake in a takeover, which the model has to notice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Mistake {
    /// The log is trimmed as soon as the root has replied, before its Finish is committed.
    ReleasedAtReply,
    /// The sequencer forgets the report of an engine as soon as it evicts the engine.
    ReportDroppedAtEvict,
    /// The sequencer forgets the report of an evicted engine before the heir's report has the same roots.
    ReportDroppedBeforeHeirReports,
    /// The heir looks for the roots that it inherits before the Evict record is in the log.
    ScannedBeforeEvict,
    /// The sequencer goes on ordering appends of the evicted incarnation.
    IncarnationNotRefused,
    /// An heir looks only for roots whose Init is from the evicted engine, and not for those that this engine
    /// has inherited.
    HeirsNotFollowed,
}

impl Mistake {
    pub(crate) const ALL: &'static [Self] = &[
        Self::ReleasedAtReply,
        Self::ReportDroppedAtEvict,
        Self::ReportDroppedBeforeHeirReports,
        Self::ScannedBeforeEvict,
        Self::IncarnationNotRefused,
        Self::HeirsNotFollowed,
    ];
}

/// The result of exploring the model.
#[cfg_attr(not(test), expect(dead_code, reason = "only the tests look at all of it"))]
pub(crate) struct Exploration {
    pub(crate) states: usize,
    pub(crate) violation: Option<String>,
}

/// The state of one engine. Engine 0 starts the root. Engines 0 and 1 may be evicted. The model's functions
/// take an engine's number as `at`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct Engine {
    /// Whether the engine has stopped for ever. The others cannot tell.
    stopped: bool,
    /// The heir that the engine's Evict record names, if that record is in the log.
    heir: Option<usize>,
    /// For each engine that may be evicted: whether this engine, as its heir, has looked for its roots.
    scanned: [bool; 2],
    /// For each engine that may be evicted: whether its roots are in this one's report.
    reported: [bool; 2],
    /// Whether the engine has the root.
    has_root: bool,
    /// Whether the engine's report includes the root.
    reports_root: bool,
    /// Whether the sequencer has dropped the engine's report.
    report_dropped: bool,
    /// Whether the engine has answered the root's client.
    replied: bool,
}

/// The state of the log and of all engines.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
struct State {
    /// Whether the log has the root's Init.
    init: bool,
    /// Whether the log has the root's Finish.
    finish: bool,
    /// Whether the safe point is past the root's initial cursor, and the log before it trimmed.
    trimmed: bool,
    engines: [Engine; 3],
}

/// Adds a possible move. The closure makes the move in a copy of the present state.
type Add<'a> = dyn FnMut(&dyn Fn(&mut State)) + 'a;

/// The rules of a takeover, perhaps with a mistake.
struct Model {
    mistake: Option<Mistake>,
}

/// Visits every state that the model can reach, and stops at the first violation.
pub(crate) fn explore(mistake: Option<Mistake>) -> Exploration {
    let model = Model { mistake };
    let mut start = State::default();
    start.engines[0] = Engine { has_root: true, reports_root: true, ..Engine::default() };
    let (mut seen, mut left) = (BTreeSet::from([start]), vec![start]);
    while let Some(state) = left.pop() {
        let next = model.next(&state);
        if let Some(violation) = Model::judge(&state, next.is_empty()) {
            return Exploration { states: seen.len(), violation: Some(violation) };
        }
        left.extend(next.into_iter().filter(|state| seen.insert(*state)));
    }

    Exploration { states: seen.len(), violation: None }
}

impl State {
    /// The engine that now owns the roots which `engine` has started. The Evict records lead there, from heir
    /// to heir.
    fn owner(&self, mut engine: usize) -> usize {
        while let Some(heir) = self.engines[engine].heir {
            engine = heir;
        }
        engine
    }
}

impl Model {
    /// Whether the model makes this mistake.
    fn makes(&self, mistake: Mistake) -> bool {
        self.mistake == Some(mistake)
    }

    /// The states after each move that is possible now.
    fn next(&self, state: &State) -> Vec<State> {
        let mut next = Vec::new();
        let mut add = |change: &dyn Fn(&mut State)| {
            let mut changed = *state;
            change(&mut changed);
            if changed != *state {
                next.push(changed);
            }
        };

        for at in 0..3 {
            self.run_or_stop(state, at, &mut add);
            self.inherit(state, at, &mut add);
        }

        for at in 0..2 {
            self.evict(state, at, &mut add);
        }

        if !state.engines.iter().any(|engine| self.holds_safe_point(state, engine)) {
            add(&|state| state.trimmed = true);
        }

        next
    }

    /// Whether an engine's report keeps the log from being trimmed after the root's initial cursor.
    fn holds_safe_point(&self, state: &State, engine: &Engine) -> bool {
        let has_ended = state.finish || self.makes(Mistake::ReleasedAtReply) && engine.replied;
        engine.reports_root && !engine.report_dropped && !has_ended
    }

    /// The moves of an engine that runs the root, or stops for ever.
    fn run_or_stop(&self, state: &State, at: usize, add: &mut Add<'_>) {
        let engine = state.engines[at];
        if engine.stopped {
            return;
        }

        // The last engine does not stop. Otherwise, no root could end.
        if at < 2 {
            add(&|state| state.engines[at].stopped = true);
        }

        let takes_appends = engine.heir.is_none() || self.makes(Mistake::IncarnationNotRefused);
        if engine.has_root && takes_appends {
            add(&|state| state.init = true);
            if engine.replied {
                add(&|state| state.finish = true);
            }
            if state.init {
                add(&|state| state.engines[at].replied = true);
            }
        }
    }

    /// The moves of the sequencer: it evicts an engine, and drops its report.
    fn evict(&self, state: &State, at: usize, add: &mut Add<'_>) {
        let engine = state.engines[at];
        let evicted = engine.heir.is_some();
        // The sequencer names an heir that is not evicted itself.
        let heirs = at + 1..3;
        for heir in heirs.filter(|heir| !evicted && state.engines[*heir].heir.is_none()) {
            add(&|state| state.engines[at].heir = Some(heir));
        }

        let heir = state.engines[state.owner(at)];
        let may_drop = match self.mistake {
            Some(Mistake::ReportDroppedAtEvict) => evicted,
            Some(Mistake::ReportDroppedBeforeHeirReports) => evicted && heir.scanned[at],
            Some(_) | None => evicted && heir.reported[at],
        };

        if may_drop {
            add(&|state| state.engines[at].report_dropped = true);
        }
    }

    /// The moves of an heir: it looks for the roots that it inherits, and reports them.
    fn inherit(&self, state: &State, at: usize, add: &mut Add<'_>) {
        let engine = state.engines[at];
        if engine.stopped || engine.heir.is_some() {
            return;
        }

        let unfinished = state.init && !state.finish;
        for other in 0..2.min(at) {
            // With this mistake, an engine looks for roots before it is the heir.
            let early = self.makes(Mistake::ScannedBeforeEvict) && other + 1 == at;
            let inherited = state.engines[other].heir.is_some() && state.owner(other) == at;
            if (inherited || early) && !engine.scanned[other] {
                let owned = match self.mistake {
                    Some(Mistake::HeirsNotFollowed) => state.engines[0].heir == Some(at),
                    Some(_) | None => state.owner(0) == at || early,
                };
                add(&|state| {
                    state.engines[at].scanned[other] = true;
                    state.engines[at].has_root |= unfinished && owned;
                });
            }
        }

        add(&|state| {
            let engine = &mut state.engines[at];
            engine.reported = engine.scanned;
            engine.reports_root = engine.has_root;
        });
    }

    /// Returns how a state breaks the promise, if it does. A state is final if no move is possible any more.
    fn judge(state: &State, is_final: bool) -> Option<String> {
        let unfinished = state.init && !state.finish;
        if unfinished && state.trimmed {
            return Some("an unfinished root's snapshot is gone".to_owned());
        }
        (unfinished && is_final).then(|| "an effect that no engine will ever finish".to_owned())
    }
}
