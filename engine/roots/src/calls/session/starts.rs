//! Calls and spawns that an earlier attempt has begun, perhaps with another version of the program.
//!
//! The record decides: a call goes on in the way in which it was begun (H6 in the protocols), and another
//! version has to repeat its input (J8 in the journals). Where that cannot be, the root is parked. An error
//! would let the function undo its work while the call stays half done.

use std::fmt::Display;

use halfmoon_channel::{Refusal, queues};
use halfmoon_host::operation::Operation;
use halfmoon_host::value::Value;
use halfmoon_protocol::payload::Launch;
use halfmoon_protocol::{Fault, Stop};
use halfmoon_registry::Function;
use halfmoon_wire::{broken, tag};

use super::callees::cut_text;
use super::replays::differs_from_itself;
use super::{AttemptLost, Session, Unanswered};
use crate::base::journal::{Difference, Extent, Start, Way};
use crate::base::ops::Halt;

/// The most bytes of an input that an error shows.
const SHOWN_MAX_BYTES: usize = 80;

impl Session {
    /// Stops the attempt if the operation is a call or a spawn, and an earlier attempt has made another one.
    pub(super) fn compare_start(&self, operation: &Operation) -> Result<(), Unanswered> {
        let Some((way, function, input)) = start_in(operation) else { return Ok(()) };
        if self.tree.journals.borrow().extent == Extent::UntilStart
            && !broken!(OutdatedAttemptGoesOn)
        {
            return Err(Unanswered::Attempt(AttemptLost::OtherVersion));
        }

        let (version, compares_own) = (self.plan.function.version, self.compares_own());
        let accepts =
            self.tree.journals.borrow().are_inputs_accepted(self.plan.positions.declared_at);
        let compared = self.worker.journal(|recorder| {
            let start = Start::new(way, function, self.asking.input(), version);
            recorder.begin_start(start, version, accepts, compares_own)
        });
        let counts = |it: &Difference| *it != Difference::Unknown || self.plan.is_version_chosen;
        let Some(difference) = compared.and_then(Result::err).filter(counts) else {
            // The SDK looks for the id of a child in the answer to a `CallBegin` only if its function waits.
            let is_blind =
                matches!(operation, Operation::CallBegin { .. }) && !self.plan.function.spec.waits;
            return match is_blind && self.remembered_way() == Some(Way::Child) {
                true => Err(self
                    .at_start(format!(
                        "has begun {function} as a child, and has to be declared to wait"
                    ))
                    .into()),
                false => Ok(()),
            };
        };

        let what = other_start(way, function, input, difference);
        Err(match difference {
            Difference::Own => Halt::from(differs_from_itself(&self.with_next_start(what))).into(),
            Difference::Way | Difference::Function | Difference::Input | Difference::Unknown => {
                self.at_start(what).into()
            }
        })
    }

    /// Checks that a function which ends has repeated the calls and spawns of other versions.
    pub(super) fn check_starts_repeated(&self) -> Result<(), Halt> {
        match self.worker.journal(|recorder| recorder.leaves_start_out(self.plan.function.version))
        {
            Some(true) => Err(self.at_start("ends, where another version has made one")),
            Some(false) | None => Ok(()),
        }
    }

    /// Finds the function of a call, and whether it runs as a callee or as a child. Returns `None` if the
    /// call is refused; the function is told so.
    pub(super) async fn choose_way(
        &self,
        id: u64,
        function: &str,
        input: &Value,
    ) -> Result<Option<(Function, Way)>, Unanswered> {
        let declared_at = self.plan.positions.declared_at;
        let Some(callee) = self.callee(id, function, declared_at)? else { return Ok(None) };
        let needs_root = callee.spec.waits || callee.spec.queue.is_some();
        let caller_waits = self.plan.function.spec.waits;

        let mut earlier = self.remembered_way();
        if earlier.is_none() && self.may_have_other_version() {
            earlier = Box::pin(self.logged_way()).await?;
            if earlier.is_none() && needs_root && self.may_be_unseen_callee(function) {
                earlier = Some(Way::Callee);
            }
            // A call that is refused takes no number, so the log may show the one after it.
            let launch = Launch::ChildOf(self.attempt.identity().root);
            let is_allowed = || caller_waits && self.queuing_for(&callee, input, launch).is_ok();
            if earlier.is_some() && needs_root && !is_allowed() {
                return Err(self
                    .at_start(format!("may have begun {function}, and cannot call it now"))
                    .into());
            }
        }

        let why = match earlier {
            Some(way @ (Way::Callee | Way::Child)) => return Ok(Some((callee, way))),
            Some(Way::Spawned) => {
                return Err(self.at_start(format!("calls {function} in place of a spawn")).into());
            }
            _ if callee.spec.waits && !caller_waits => format!(
                "{} is declared to wait, so its caller has to be declared so, too; or spawn it",
                callee.name
            ),
            _ if needs_root && !caller_waits => queues::caller_must_wait(&callee.name),
            Some(Way::Refused) if self.may_have_other_version() => {
                format!("the call of {function} was refused in an earlier attempt")
            }
            Some(Way::Refused) | None => {
                return Ok(Some((callee, if needs_root { Way::Child } else { Way::Callee })));
            }
        };
        Ok(self.refuse(id, Refusal::NotAllowed, cut_text(&why)).map(|()| None)?)
    }

    /// Stops the attempt if a spawn would take the place of a callee.
    pub(super) async fn check_spawn(&self, function: &str) -> Result<(), Halt> {
        let mut earlier = self.remembered_way();
        if earlier.is_none() && self.may_have_other_version() {
            earlier = Box::pin(self.logged_way()).await?;
        }
        match earlier {
            Some(Way::Callee | Way::Child) => {
                Err(self.at_start(format!("spawns {function} in place of a call")))
            }
            Some(Way::Spawned | Way::Refused) | None => Ok(()),
        }
    }

    /// Whether an earlier attempt has begun the call or spawn that the function asks for.
    pub(super) fn is_begun(&self) -> bool {
        self.remembered_way().is_some_and(|way| way != Way::Refused)
    }

    /// How the next call or spawn was begun, according to the journals.
    fn remembered_way(&self) -> Option<Way> {
        self.worker
            .journal(|recorder| recorder.earlier_way())?
            .filter(|_| !broken!(DeclarationDecides))
    }

    /// The same according to the log, which is all that an heir has.
    async fn logged_way(&self) -> Result<Option<Way>, Halt> {
        let is_forgotten = broken!(DeclarationDecides) || broken!(LogForgetsKind);
        if self.attempt.has_open_transaction() || is_forgotten {
            return Ok(None);
        }
        Ok(match self.attempt.launch_of_next_call().await? {
            Some(Launch::ChildOf(_)) => Some(Way::Child),
            Some(Launch::Plain | Launch::Delayed(_)) => Some(Way::Spawned),
            None => self.attempt.is_next_call_callee().await?.then_some(Way::Callee),
        })
    }

    /// Whether another engine may have begun the next call as a callee, before the root was resumed with this
    /// version. Such a callee may have sent a side effect, although it has no step. A choice from before lane
    /// version 9 has no starts that would tell.
    fn may_be_unseen_callee(&self, function: &str) -> bool {
        let root = self.attempt.identity().root;
        let is_heir =
            self.calls.base.intents.borrow().find(root).is_some_and(|it| it.has_unseen_attempts);
        if !is_heir || self.plan.watch.has_progressed() {
            return false;
        }

        let (log, began, resume) = (&self.calls.base.log, self.attempt.began(), tag::resume(root));
        let choices = if log.tag_len(resume) == 0 { Vec::new() } else { log.tag_positions(resume) };
        let choices = choices.iter().copied().filter(|at| *at > began);
        let was_plain = |at| {
            self.find_callee(function, at).is_ok_and(|it| !it.spec.waits && it.spec.queue.is_none())
        };
        choices.clone().next().is_some()
            && choices.chain(self.attempt.deployments()).chain([began]).any(was_plain)
    }

    /// Whether an earlier attempt of this run may have seen another deployment.
    pub(super) fn may_have_other_version(&self) -> bool {
        let choices = || self.calls.base.log.tag_len(tag::resume(self.attempt.identity().root));
        self.plan.is_version_chosen || self.plan.is_repeat && choices() > 0
    }

    /// Stops a callee that needs a root of its own, because its version is declared to wait.
    pub(super) fn check_is_root(&self) -> Result<(), Halt> {
        if self.is_root() {
            return Ok(());
        }
        let name = &self.plan.function.name;
        Err(parked(format!(
            "{name} was begun by a version that does not wait, and so cannot wait now"
        )))
    }

    /// Parks the root for what the function does at its next call or spawn.
    pub(super) fn at_start(&self, what: impl Display) -> Halt {
        parked(self.with_next_start(what))
    }

    fn with_next_start(&self, what: impl Display) -> String {
        let number = self.worker.journal(|recorder| recorder.next_start());
        let place = number.map(|number| format!("at its call or spawn number {number}, "));
        format!("{}{} {what}", place.unwrap_or_default(), self.plan.function.name)
    }
}

/// The way, the function and the input of a call or a spawn.
#[expect(clippy::wildcard_enum_match_arm, reason = "no other operation starts a function")]
pub(super) fn start_in(operation: &Operation) -> Option<(Way, &str, &Value)> {
    match operation {
        Operation::Call { function, input } | Operation::CallBegin { function, input } => {
            Some((Way::Callee, function, input))
        }
        Operation::Spawn { function, input } | Operation::SpawnAt { function, input, .. } => {
            Some((Way::Spawned, function, input))
        }
        _ => None,
    }
}

/// Says how a start differs from that of an earlier attempt.
pub(super) fn other_start(
    way: Way,
    function: &str,
    input: &Value,
    difference: Difference,
) -> String {
    let (input, verb) = (input.bytes(), if way == Way::Spawned { "spawns" } else { "calls" });
    let input = String::from_utf8_lossy(&input[..input.len().min(SHOWN_MAX_BYTES)]);
    let earlier = match difference {
        Difference::Own => return format!("{verb} {function} with `{input}`, which is other work"),
        Difference::Way if way == Way::Spawned => "has made a call",
        Difference::Way => "has made a spawn",
        Difference::Function => "has named another function",
        Difference::Input => {
            "has given another input. If both mean the same work, `resume --accept-inputs` lets the \
             earlier one count for it"
        }
        Difference::Unknown => {
            "has given an input that is not known any more. If both mean the same work, `resume \
             --accept-inputs` lets the earlier one count for it"
        }
    };
    format!("{verb} {function} with `{input}`, where another version {earlier}")
}

fn parked(why: String) -> Halt {
    let advice = ". `resume --version recorded` goes on with the version that the call began with";
    Stop::Fault(Fault::OtherCall((why + advice).into()))
}
