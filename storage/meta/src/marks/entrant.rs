//! Decides whether a new process of a storage node may serve from its directory (D2 to D4).

use std::time::{Duration, Instant};

use halfmoon_wire::{Incarnation, Role, broken};

use super::{History, Mark, Process, Progress, Standing, replace, restore};
use crate::{ClusterError, MetaStore, cluster, nodes, typed};

/// A process that does not serve yet.
#[derive(Clone, Debug)]
pub struct Entrant {
    process: Process,
    /// How long the last process may take to answer.
    answer_within: Duration,
    question: Option<Question>,
    witnesses: Witnesses,
}

/// The time that witnesses get to bring the store up to date (D6).
#[derive(Clone, Copy, Debug)]
enum Witnesses {
    NotAwaited,
    /// The time of the first step, once there is one.
    AwaitedSince(Option<Instant>),
}

/// The question whether the last process still runs.
#[derive(Clone, Copy, Debug)]
struct Question {
    asked_at: Instant,
    /// The serial of the mark at that time.
    serial: u64,
}

/// What an entrant does next.
#[derive(Debug)]
pub enum Step {
    /// It serves from the directory as it is.
    Serve(Admission),
    /// It empties the directory, and serves as a member that has lost the state.
    Empty(Admission),
    /// It waits for an answer of the last process, or for witnesses, and takes another step later.
    WaitForTwin,
    /// The directory is old. It waits for the other members, and takes another step later.
    WaitForMembers,
    /// It ends, because a twin runs at this address.
    LeaveToTwin(String),
    /// It ends, because the node is no longer a member.
    Leave,
}

/// The right to serve, as long as the mark stays as it is.
#[derive(Clone, Debug)]
pub struct Admission {
    pub(super) process: Process,
    pub(super) mark: Option<Mark>,
    /// How far the directory has got.
    pub(super) progress: Progress,
}

impl Entrant {
    /// `answer_within` has to be longer than the time between two [looks](super::Keeper::look).
    #[must_use]
    pub const fn new(process: Process, answer_within: Duration) -> Self {
        Self { process, answer_within, question: None, witnesses: Witnesses::NotAwaited }
    }

    /// Says whether a process in a new place also waits after an orderly stop. That is of use only if the
    /// cluster has other machines.
    #[must_use]
    pub fn waiting_for_witnesses(self, waits: bool) -> Self {
        let waits = waits && !broken!(WitnessesNotAwaited);
        let witnesses = if waits { Witnesses::AwaitedSince(None) } else { Witnesses::NotAwaited };
        Self { witnesses, ..self }
    }

    /// Whether the directory is going to be emptied. An earlier process may have begun with that, so the logs
    /// must not be read.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn will_empty(
        &self,
        store: &dyn MetaStore,
        history: &History,
    ) -> Result<bool, ClusterError> {
        let mark: Option<Mark> = typed::read(store, &self.process.key())?;
        Ok(mark.is_some_and(|mark| is_given_up(&mark, history)))
    }

    /// Takes the next step. The directory has this history, and has got as far as `progress`.
    ///
    /// # Errors
    /// Errors of the store. [`ClusterError::MarkChanged`] if the process has to begin anew.
    pub fn step(
        &mut self,
        store: &dyn MetaStore,
        history: &History,
        progress: &Progress,
        now: Instant,
    ) -> Result<Step, ClusterError> {
        if let Some(newer) = &history.newer {
            restore(store, self.process.cluster, self.process.node, newer)?;
        }
        let Some(mark) = typed::read::<Mark>(store, &self.process.key())? else {
            return Ok(Step::Serve(self.admission(None, *progress)));
        };
        if let Some(step) = self.look_for_twin(store, &mark, now)? {
            return Ok(step);
        }
        if let Witnesses::AwaitedSince(since) = &mut self.witnesses
            && now.saturating_duration_since(*since.get_or_insert(now)) < self.answer_within
            && mark.standing == Standing::Stopped
            && mark.place != self.process.place
        {
            return Ok(Step::WaitForTwin);
        }

        // The last process knows a later one by its higher incarnation. A store that has gone back may have
        // given its incarnation out again.
        let own = self.process.incarnation.0;
        let is_waiting = matches!(mark.standing, Standing::Old { .. });
        let is_own = is_waiting && mark.incarnation == own && mark.address == self.process.address;
        if mark.incarnation >= own && !is_own {
            nodes::raise_incarnation(store, self.process.node, Incarnation(mark.incarnation))?;
            return Err(ClusterError::MarkChanged { node: self.process.node.0 });
        }

        if is_given_up(&mark, history) {
            Ok(Step::Empty(self.admission(Some(mark), Progress::default())))
        } else if history.reaches(&mark, progress) || broken!(OldDiskTrusted) {
            Ok(Step::Serve(self.admission(Some(mark), *progress)))
        } else {
            self.rejoin(store, &mark)
        }
    }

    /// Returns the next step, unless the last process has ended or has not answered in time (D4).
    fn look_for_twin(
        &mut self,
        store: &dyn MetaStore,
        mark: &Mark,
        now: Instant,
    ) -> Result<Option<Step>, ClusterError> {
        let may_run = matches!(mark.standing, Standing::Serving | Standing::Asked);
        if !may_run || mark.place == self.process.place || broken!(TwinNotAsked) {
            self.question = None;
            return Ok(None);
        }

        match self.question {
            Some(question) if mark.serial > question.serial => {
                Ok(Some(Step::LeaveToTwin(mark.address.clone())))
            }
            Some(question) if mark.standing == Standing::Asked => {
                let waited = now.saturating_duration_since(question.asked_at);
                Ok((waited < self.answer_within).then_some(Step::WaitForTwin))
            }
            Some(_) | None => {
                let asked = Mark { standing: Standing::Asked, ..mark.clone() };
                replace(store, &self.process, Some(mark), &asked)?;
                self.question = Some(Question { asked_at: now, serial: mark.serial });
                Ok(Some(Step::WaitForTwin))
            }
        }
    }

    /// Takes the next step of a node whose directory is old (D3).
    fn rejoin(&self, store: &dyn MetaStore, mark: &Mark) -> Result<Step, ClusterError> {
        let Process { node, incarnation, ref address, place, .. } = self.process;
        let with = |standing| Mark {
            standing,
            incarnation: incarnation.0,
            address: address.clone(),
            began: Some(mark.progress),
            ..mark.clone()
        };
        let info = cluster::read(store)?;
        if !info.is_needed(node) {
            return Ok(Step::Leave);
        }

        let next = match mark.standing {
            Standing::Old { proposed: Some(version) } => {
                let mut sets = info.recovery_sets();
                if !sets.any(|set| set.version >= version && set.committed_in().is_some()) {
                    return Ok(Step::WaitForMembers);
                }
                let (generation, progress) = (mark.generation + 1, Progress::default());
                let emptied = Mark { generation, progress, place, ..with(Standing::Emptied) };
                replace(store, &self.process, Some(mark), &emptied)?;
                return Ok(Step::Empty(self.admission(Some(emptied), progress)));
            }
            // The mark has shut the last process out, so no epoch that begins from now on counts on it.
            Standing::Old { proposed: None } if mark.incarnation == incarnation.0 => {
                if let Some(entry) = nodes::find(store, Role::Storage, node)? {
                    nodes::withdraw(store, &entry)?;
                }
                match cluster::rejoin(store, node) {
                    Ok(version) => with(Standing::Old { proposed: Some(version) }),
                    Err(
                        ClusterError::WouldLoseState { .. }
                        | ClusterError::TooManyPending { .. }
                        | ClusterError::NotMember { .. },
                    ) => return Ok(Step::WaitForMembers),
                    Err(error) => return Err(error),
                }
            }
            Standing::Old { proposed: None }
            | Standing::Serving
            | Standing::Asked
            | Standing::Stopped
            | Standing::Ahead
            | Standing::Emptied => with(Standing::Old { proposed: None }),
        };
        replace(store, &self.process, Some(mark), &next)?;
        Ok(Step::WaitForMembers)
    }

    fn admission(&self, mark: Option<Mark>, progress: Progress) -> Admission {
        Admission { process: self.process.clone(), mark, progress }
    }
}

/// Whether the directory with this history may be emptied. Once it has begun anew, it has the generation of
/// the mark.
fn is_given_up(mark: &Mark, history: &History) -> bool {
    mark.standing == Standing::Emptied && history.generation < mark.generation
}
