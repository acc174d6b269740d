//! The calls that a function has begun and not joined. It ends only after them.
//!
//! Their results and errors are dropped, with two exceptions. The function is told if one is cancelled.
//! And doubt is never lost: it goes upwards with the function's error, or the call is listed as failed.

use halfmoon_channel::wait::child;
use halfmoon_channel::{Answer, ErrorKind, Operation, broken};

use super::Ops;
use super::children::Child;
use super::errors::Call;
use crate::{Error, Result};

/// The most bytes of inputs that are kept for the list. If a further call ends in doubt, its caller
/// does, too.
const INPUTS_MAX_BYTES: usize = 4 * 1024 * 1024;

/// How a call is joined.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Handle {
    /// By the id of the request that has begun it.
    Callee(u64),
    Child(Child),
}

/// What becomes of a call's doubt, unless it goes upwards with an error.
enum Doubt {
    /// The call is listed.
    Listed(Call),
    /// Its input was not kept, so the function fails.
    Fails,
    /// The function has got `Cancelled` from this call, and has decided itself.
    Known,
}

/// The calls of one attempt that are not joined.
pub(super) struct Unjoined {
    /// The oldest is first.
    running: Vec<(Handle, Doubt)>,
    /// Those that have ended in doubt after the function, each with its error.
    in_doubt: Vec<(Doubt, Vec<u8>)>,
    /// Whether a callee has ended as cancelled after the function.
    is_cancelled: bool,
    /// Whether the function has got its cancel only among the results of several calls.
    pub(super) must_repeat_cancel: bool,
    input_bytes: usize,
}

impl Unjoined {
    pub(super) const NONE: Self = Self {
        running: Vec::new(),
        in_doubt: Vec::new(),
        is_cancelled: false,
        must_repeat_cancel: false,
        input_bytes: 0,
    };

    /// Tells the function of such a cancel once more.
    pub(super) fn repeat_cancel(&mut self) -> Result<()> {
        if std::mem::take(&mut self.must_repeat_cancel) { Err(Error::Cancelled) } else { Ok(()) }
    }

    /// Notes a call that is joined later, if at all.
    pub(super) fn begin(&mut self, handle: Handle, function: &str, input: &[u8]) {
        let mut doubt = Doubt::Fails;
        if self.input_bytes + input.len() <= INPUTS_MAX_BYTES {
            self.input_bytes += input.len();
            doubt = Doubt::Listed(Call { function: function.to_owned(), input: input.to_vec() });
        }
        self.running.push((handle, doubt));
    }

    /// Notes that the function waits for a child. That stays here if the wait ends with an error.
    pub(super) fn await_child(&mut self, child: Child) {
        match self.running.iter_mut().find(|(handle, _)| *handle == Handle::Child(child)) {
            Some((_, doubt)) => self.input_bytes -= std::mem::replace(doubt, Doubt::Known).bytes(),
            None => self.running.push((Handle::Child(child), Doubt::Known)),
        }
    }

    /// Notes that the function joins a call itself.
    pub(super) fn join(&mut self, handle: Handle) {
        self.take(handle);
    }

    fn take(&mut self, handle: Handle) -> Option<Doubt> {
        let index = self.running.iter().position(|(other, _)| *other == handle)?;
        let (_, doubt) = self.running.remove(index);
        self.input_bytes -= doubt.bytes();
        Some(doubt)
    }

    /// Notes the end of a call that the function has not joined, with its error if it has one.
    fn end(&mut self, handle: Handle, error: Option<&[u8]>) {
        if let Some((doubt, error)) = self.take(handle).zip(error) {
            let (error, kind) = ErrorKind::split(error);
            self.is_cancelled |= kind.is_cancelled() && matches!(handle, Handle::Callee(_));
            let is_in_doubt = kind.is_in_doubt() && !broken!(UnjoinedDoubtDropped);
            self.in_doubt.extend(is_in_doubt.then(|| (doubt, error.to_vec())));
        }
    }

    fn children(&self) -> impl DoubleEndedIterator<Item = Child> {
        self.running.iter().filter_map(|(handle, _)| match handle {
            Handle::Child(child) => Some(*child),
            Handle::Callee(_) => None,
        })
    }
}

impl Doubt {
    const fn bytes(&self) -> usize {
        if let Self::Listed(call) = self { call.input.len() } else { 0 }
    }
}

impl Ops {
    /// Joins the callees that the function has not joined, and waits for all answers.
    pub(crate) async fn join_callees(&mut self) -> Result<()> {
        let handles: Vec<_> = self.unjoined.running.iter().map(|(handle, _)| *handle).collect();
        for handle in handles {
            let Handle::Callee(call) = handle else { continue };
            match self.link.request(&Operation::Join { call }).await {
                Ok(Answer::CalleeFailed(error)) => {
                    self.note_refusal_in_callee("a callee that is not joined", &error);
                    self.unjoined.end(handle, Some(&error));
                }
                Ok(_) | Err(Error::Refused { .. }) => self.unjoined.end(handle, None),
                Err(error) => return Err(error),
            }
        }
        self.link.settle().await
    }

    /// Whether [`Self::join_rest`] has anything to do.
    pub(crate) const fn has_unjoined(&self) -> bool {
        let Unjoined { running, in_doubt, is_cancelled, must_repeat_cancel, .. } = &self.unjoined;
        !running.is_empty() || !in_doubt.is_empty() || *is_cancelled || *must_repeat_cancel
    }

    /// Waits for the children that the function has not joined, now that it has `returned` and its callees
    /// are joined. If it has failed, or is cancelled meanwhile, they are cancelled first. Returns its end.
    pub(crate) async fn join_rest(&mut self, mut returned: Result<Vec<u8>>) -> Result<Vec<u8>> {
        if std::mem::take(&mut self.unjoined.is_cancelled) && !self.met.is_told() {
            returned = returned.and(Err(self.met.tell()));
        }
        if let Err(cancelled) = self.unjoined.repeat_cancel() {
            returned = returned.and(Err(cancelled));
        }
        match &returned {
            Err(error) if error.is_of_attempt() => return returned,
            Err(_) => self.cancel_children().await?,
            Ok(_) => {}
        }

        loop {
            let Some(child) = self.unjoined.children().next_back() else { break };
            match self.wait_for_child(child).await {
                Ok(end) => {
                    let error = end.as_deref().and_then(|end| child::parse_end(end)?.err());
                    self.unjoined.end(Handle::Child(child), error);
                }
                Err(Error::Cancelled) => {
                    self.cancel_children().await?;
                    returned = returned.and(Err(Error::Cancelled));
                }
                Err(error) if error.is_of_attempt() => return Err(error),
                // The function cannot wait any more, so its children run on.
                Err(error) => return self.pass_doubt_on(returned.and(Err(error))).await,
            }
        }
        self.pass_doubt_on(returned).await
    }

    async fn cancel_children(&mut self) -> Result<()> {
        let all = self.unjoined.children().collect();
        self.cancel_each(all).await
    }

    /// The newest goes first, so that none gets the place in a queue which another one frees.
    pub(super) async fn cancel_each(&mut self, children: Vec<Child>) -> Result<()> {
        for child in children.into_iter().rev().map(u128::from_be_bytes) {
            let id = self.link.send(&Operation::CancelChild { child }).await?;
            self.wait_until_done(id).await?;
        }
        Ok(())
    }

    async fn pass_doubt_on(&mut self, mut returned: Result<Vec<u8>>) -> Result<Vec<u8>> {
        for (doubt, error) in std::mem::take(&mut self.unjoined.in_doubt) {
            self.met.note_doubt();
            let error = String::from_utf8_lossy(&error);
            match doubt {
                _ if !matches!(returned, Ok(_) | Err(Error::Expected(_))) => {}
                Doubt::Listed(call) => {
                    self.list_as_failed(&call, &error, ErrorKind::InDoubt).await?
                }
                Doubt::Fails => returned = Err(Error::InDoubt(error.into_owned())),
                Doubt::Known => {}
            }
        }
        returned
    }
}
