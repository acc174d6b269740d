//! Side effects: actions outside the tables, whose results are recorded. A side effect is sent until it has a
//! result, or is given up.
//!
//! - A1. A side effect whose tries are limited is sent only by an attempt that has just appended a *Try*
//!   itself. So the log has counted each sending, whichever engine dies. The driver carries the count over a
//!   Suspend.
//! - A2. Giving up is a step, at the place of the result. If each attempt decided by itself, one could refund
//!   while another one ships.
//! - A3. Only the engine that has a root sends its side effects. So a tree in which each function stands at a
//!   side effect without a result, or waits for such a callee, is *pinned*: no attempt has gone further (Y2).
//! - A4. While a side effect of the root runs, every attempt has to make a step next. So a checkpoint can be
//!   made there, and be renewed (C1, C5).

use crate::payload::{Body, GivenUp};
use crate::step_log::Step;
use crate::{Attempt, Fault, Mode, Object, Ops, ProtocolResult};

/// What the log has at the place of a side effect.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SideEffect<V> {
    /// This result is recorded: do not run the closure.
    Recorded(V),
    /// The side effect is given up: do not run the closure.
    GivenUp(GivenUp),
    /// A Try. Count it, and call [`Attempt::begin_side_effect`] again.
    Tried {
        /// The time of the try, in ns since 1970.
        at_ns: u64,
        /// Whether this attempt has appended it.
        is_own: bool,
    },
    /// Nothing. Run the closure, and then [`Attempt::record_side_effect`]. Or count a try first, or give up.
    Run,
}

impl<O: Ops> Attempt<O> {
    /// Begins a side effect. If it has to run, the Init is durable when this returns. `name` is the name that
    /// the function gives to the effect.
    pub async fn begin_side_effect(
        &mut self,
        name: Option<&[u8]>,
    ) -> ProtocolResult<SideEffect<O::Value>, O> {
        self.check_may_log()?;
        self.check_may_have_effects()?;
        if self.identity.mode == Mode::Unlogged {
            return Ok(SideEffect::Run);
        }

        self.end_batch().await?;
        self.before_step().await?;
        if self.peek().await?.is_none() && !broken!(SideEffectBeforeInit) {
            self.ensure_init().await?;
        }

        let Some(step) = self.replay().await? else {
            assert_rule!(self.known_init().is_some(), "I2: a side effect follows the Init");
            return Ok(SideEffect::Run);
        };
        self.side_effect_in(step, name).await
    }

    /// Appends a Try (A1), unless another attempt has taken the place.
    pub async fn try_side_effect(
        &mut self,
        name: Option<&[u8]>,
        at_ns: u64,
    ) -> ProtocolResult<SideEffect<O::Value>, O> {
        let step = self.step(async |_, _| Ok(Body::Try { at_ns })).await?;
        self.side_effect_in(step, name).await
    }

    /// Gives a side effect up (A2), unless another attempt has taken the place.
    pub async fn give_up_side_effect(
        &mut self,
        name: Option<&[u8]>,
        why: GivenUp,
    ) -> ProtocolResult<SideEffect<O::Value>, O> {
        if broken!(GivenUpUnlogged) {
            return Ok(SideEffect::GivenUp(why));
        }
        let step = self.step(async |_, _| Ok(Body::GivenUp(why.clone()))).await?;
        self.side_effect_in(step, name).await
    }

    /// Records the result of a side effect. Returns what counts: another attempt may have recorded a result
    /// first, or have given up.
    pub async fn record_side_effect(
        &mut self,
        name: Option<&[u8]>,
        result: O::Value,
    ) -> ProtocolResult<Result<O::Value, GivenUp>, O> {
        self.check_may_log()?;
        if self.identity.mode == Mode::Unlogged {
            return Ok(Ok(result));
        }

        // The records of a root without a seed have no names.
        let logged_name = name.filter(|_| self.identity.seed.is_some());
        loop {
            let own = &result;
            let step = self.step(async |attempt, _| {
                let result = attempt.store_result(own).await?;
                Ok(Body::SideEffect { name: logged_name.map(<[u8]>::to_vec), result })
            });
            let step = step.await?;
            if !step.by_other_attempt || broken!(SideEffectNotAdopted) {
                return Ok(Ok(result));
            }

            match self.side_effect_in(step, name).await? {
                SideEffect::Recorded(value) => return Ok(Ok(value)),
                SideEffect::GivenUp(why) => return Ok(Err(why)),
                SideEffect::Tried { .. } | SideEffect::Run => self.before_step().await?,
            }
        }
    }

    /// What a step says, which has to be one of the side effect with this name. A step without a name fits
    /// any side effect: an earlier release, or an earlier version of the function, may have made it.
    async fn side_effect_in(
        &self,
        step: Step,
        name: Option<&[u8]>,
    ) -> ProtocolResult<SideEffect<O::Value>, O> {
        if let Body::Try { at_ns } = step.body {
            return Ok(SideEffect::Tried { at_ns, is_own: !step.by_other_attempt });
        }
        if let Body::GivenUp(why) = step.body {
            return Ok(SideEffect::GivenUp(why));
        }
        let Body::SideEffect { name: recorded, result } = &step.body else {
            return self.nondeterministic(&step.body, "a side effect");
        };
        if recorded.is_none() || recorded.as_deref() == name {
            let object = Object::of_instance(self.identity.instance);
            return self.load(&object, result).await.map(SideEffect::Recorded);
        }

        let describe = |name: Option<&[u8]>| match name.map(String::from_utf8_lossy) {
            Some(name) => format!("the side effect {name:?}").into(),
            None => "a side effect without a name".into(),
        };
        let (recorded, now) = (describe(recorded.as_deref()), describe(name));
        Err(Fault::OtherSideEffect { place: self.log.next.saturating_sub(1), recorded, now }.into())
    }
}
