//! A call means the same, whether its function is plain, waits, or is in a queue.

use std::assert_matches;
use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function, Limits, Queue, Result};
use halfmoon_roots::command::{Choice, Command, Ended, Filter, RootStatus, State};
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Body, Entry};
use halfmoon_wire::{RunId, tag};
use tokio::sync::oneshot;

use super::TestEngine;
use super::providers::{Provider, calling_pay, tries};
use super::suspended::app_with;

/// The timeout of functions. Virtual time passes while they compute.
pub(super) const LONG: Duration = Duration::from_mins(10);

/// How a function that is called is declared.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Plain,
    Waits,
    Queued,
}

impl Kind {
    pub(super) const ALL: [Self; 3] = [Self::Plain, Self::Waits, Self::Queued];

    pub(super) fn of(self, function: Function) -> Function {
        let function = function.timeout(LONG);
        match self {
            Self::Plain => function,
            Self::Waits => function.waits(),
            Self::Queued => function.queue(Queue::new("provider")),
        }
    }

    /// An app whose function `f` waits, and whose callee is of this kind.
    fn app(self, caller: fn(&mut Ctx) -> Result<()>, callee: Function) -> App {
        let caller = Function::new("f", move |ctx, _| caller(ctx).map(|()| Vec::new()));
        app_with(Self::Waits.of(caller)).function_with(self.of(callee))
    }
}

pub(super) fn cancelled() -> Ended {
    Ended::CancelledWith("the call was cancelled".to_owned())
}

pub(super) fn done() -> Ended {
    Ended::Returned("".into())
}

impl TestEngine {
    /// The calls that are in one of these states.
    pub(super) fn ids_in(&mut self, states: &[State]) -> Vec<InstanceId> {
        let (states, with_suspended) = (states.to_vec(), true);
        let filter = Filter {
            states,
            function: None,
            namespaces: None,
            limit: 99,
            ids: None,
            with_suspended,
        };
        self.list(filter).listed.iter().map(|listed| listed.id.parse().unwrap()).collect()
    }

    /// How many calls the log has listed as failed, once no root runs.
    pub(super) fn count_listed(&mut self) -> usize {
        self.until("the last Finish", |engine| engine.inner.unfinished() == 0);
        let prefix = halfmoon_wire::wait::failure(InstanceId(0));
        let entries = self.entries();
        let writes = entries.iter().flat_map(Entry::writes);
        writes
            .filter(|(object, _)| object.table == prefix.table && object.key[0] == prefix.key[0])
            .fold(0, |count, (_, value)| if value.is_some() { count + 1 } else { count - 1 })
    }

    /// Waits until a call has ended, or is parked. The error says why it is parked.
    pub(super) fn end_or_parking(&mut self, id: InstanceId) -> Result<Ended, String> {
        let mut found = None;
        self.until("its end, or its parking", |engine| {
            let status = engine.status(id);
            if let RootStatus::Ended { ended, .. } = status {
                found = Some(Ok(ended));
            } else if let RootStatus::Parked { error, .. } = status {
                found = Some(Err(error));
            }
            found.is_some()
        });
        found.unwrap()
    }
}

#[test]
fn a_success_during_a_cancel_counts_and_the_next_payment_is_not_begun() {
    let caller = |ctx: &mut Ctx| {
        ctx.call("pay", "")?;
        ctx.undo("mark", "refunded");
        let second = ctx.begin_call("pay", "")?;
        // A child would have time to pay before the join passes the cancel on.
        (0..50).try_for_each(|_| ctx.fence())?;
        ctx.join(second).map(drop)
    };
    for kind in Kind::ALL {
        let pay = Provider::slow();
        let mut engine = TestEngine::new(kind.app(caller, pay.function_with("pay", tries(1))));
        let id = engine.start();
        engine.until_at_gate(&pay.gate, 1);

        engine.cancel(id);
        pay.gate.open();
        assert_eq!(engine.end_of(id), cancelled(), "{kind:?}");
        assert_eq!(
            (pay.requests(), engine.count_writes(), engine.count_listed()),
            (1, 1, 0),
            "{kind:?}"
        );
    }
}

#[test]
fn the_successes_among_several_calls_count_and_the_cancel_is_not_lost() {
    // This caller overlooks all errors.
    let caller = |ctx: &mut Ctx| {
        let calls = [
            ctx.begin_call("pay", "1")?,
            ctx.begin_call("pay", "away")?,
            ctx.begin_call("pay", "3")?,
        ];
        for _ in ctx.join_all(calls)?.into_iter().flatten() {
            ctx.undo("mark", "refunded");
        }
        Ok(())
    };
    for kind in Kind::ALL {
        let (bank, away) = (Provider::refusing(0), Provider::away_for(LONG));
        let providers = [bank.clone(), away.clone()];
        let pay = Function::new("pay", move |ctx, input| {
            providers[usize::from(input == b"away")].charge(ctx)
        });
        let mut engine = TestEngine::new(kind.app(caller, pay));
        let id = engine.start();
        // In a queue, the third payment waits behind the second.
        let paid: u8 = if kind == Kind::Queued { 1 } else { 2 };
        engine.until("a rest", |engine| {
            (bank.requests(), away.requests(), engine.inner.unfinished()) == (paid.into(), 1, 0)
        });

        engine.cancel(id);
        assert_matches!(engine.end_of(id), Ended::InDoubt(_), "{kind:?}");
        assert_eq!(
            (bank.requests(), engine.count_writes()),
            (paid.into(), paid.into()),
            "{kind:?}"
        );
    }
}

#[test]
fn a_result_that_cannot_be_decoded_undoes_nothing() {
    for kind in Kind::ALL {
        let caller = Function::new("f", |ctx, _| {
            ctx.undo("mark", "refunded");
            ctx.call("pay", "")?.view::<u32>().map(|_| Vec::new())
        });
        let pay = kind.of(Provider::refusing(0).function("pay"));
        let mut engine =
            TestEngine::new(app_with(Kind::Waits.of(caller.max_attempts(1))).function_with(pay));
        let id = engine.start();
        let why = engine.end_or_parking(id).unwrap_err();
        assert!(
            why.contains("a call has succeeded") && engine.count_writes() == 0,
            "{kind:?}: {why}"
        );
    }
}

#[test]
fn the_doubt_of_a_call_that_is_not_joined_is_listed() {
    for kind in Kind::ALL {
        let pay = Provider::away().function_with("pay", tries(1));
        let mut engine = TestEngine::new(kind.app(|ctx| ctx.begin_call("pay", "").map(drop), pay));
        let id = engine.start();
        assert_eq!((engine.end_of(id), engine.count_listed()), (done(), 1), "{kind:?}");
    }
}

#[test]
fn a_caller_that_settles_a_doubt_raises_no_alarm() {
    let caller = |ctx: &mut Ctx| match ctx.limit_next(tries(2)).call("pay", "") {
        Err(Error::InDoubt(_)) => Ok(()),
        other => Err(Error::app(format!("{other:?}"))),
    };
    for kind in Kind::ALL {
        let pay = Provider::away();
        let mut engine = TestEngine::new(kind.app(caller, pay.function("pay")));
        let id = engine.start();
        assert_eq!(
            (engine.end_of(id), pay.requests(), engine.count_listed()),
            (done(), 2, 0),
            "{kind:?}"
        );
    }
}

#[test]
fn the_doubt_of_a_child_whose_parent_is_gone_is_listed() {
    let pay = Provider::away_for(LONG);
    let app = Kind::Queued.app(|ctx| ctx.call("pay", "").map(drop), pay.function("pay"));
    let mut engine = TestEngine::new(app);
    let id = engine.start();
    engine.until("two sleepers", |engine| pay.requests() == 1 && engine.inner.unfinished() == 0);

    let (reply, forced) = oneshot::channel();
    engine.carry_out(Command::ForceCancel(id, reply));
    engine.answer(forced);
    assert_eq!((engine.end_of(id), engine.count_listed()), (Ended::Cancelled, 0));

    let [child] = engine.ids_in(&[State::Retrying])[..] else { panic!("the child is left") };
    engine.cancel(child);
    engine.end_of(child);
    assert_eq!(engine.count_listed(), 1);
}

#[test]
fn the_limits_of_a_call_are_for_its_side_effects_and_not_for_its_undo_calls() {
    for kind in Kind::ALL {
        let (provider, refund) = (Provider::away(), Provider::refusing(2));
        let sending = provider.clone();
        let pay = Function::new("pay", move |ctx, _| {
            ctx.undo("refund", "");
            // An SQL step gives this time to its database.
            if ctx.time_limit() == Some(2 * LONG) { sending.charge(ctx) } else { Ok(Vec::new()) }
        });
        let app = app_with(calling_pay(tries(1).timeout(2 * LONG)).waits());
        let mut engine = TestEngine::new(
            app.function_with(kind.of(pay)).function_with(refund.function("refund")),
        );
        let id = engine.start();
        assert_matches!(engine.end_of(id), Ended::InDoubt(_), "{kind:?}");
        assert_eq!((provider.requests(), refund.requests()), (1, 3), "{kind:?}");
    }
}

#[test]
fn an_heir_learns_from_the_log_how_a_call_was_begun() {
    for (before, after) in [(Kind::Queued, Kind::Plain), (Kind::Plain, Kind::Queued)] {
        let (pay, mail) = (Provider::refusing(0), Provider::slow());
        let app = |kind: Kind| {
            let mail = mail.clone();
            let caller = Function::new("f", move |ctx, _| {
                let payment = ctx.begin_call("pay", "")?;
                mail.charge(ctx)?;
                ctx.join(payment).map(|_| Vec::new())
            });
            app_with(Kind::Waits.of(caller)).function_with(kind.of(pay.function("pay")))
        };
        let mut engine = TestEngine::new(app(before));
        let id = engine.start();
        engine.until("the payment", |engine| {
            engine.entries().iter().any(|entry| matches!(entry.body, Body::Finish { .. }))
        });

        engine.deploy(&app(after).manifest(), None, b"second");
        let body = Body::Resume { current: true, starts: None };
        engine.append_at(
            tag::resume(id),
            0,
            &Entry { instance: id, run: RunId(0), init: None, argument_hash: None, body },
        );
        let mut engine = engine.killed();
        mail.gate.open();
        assert_eq!((engine.end_or_parking(id), pay.requests()), (Ok(done()), 1), "{before:?}");
    }
}

#[test]
fn a_callee_that_would_wait_now_parks_its_call() {
    let provider = Provider::refusing(1);
    let app = |kind: Kind| {
        let provider = provider.clone();
        let pay = Function::new("pay", move |ctx, _| {
            let receipt = provider.charge(ctx)?;
            match ctx.sleep(Duration::ZERO) {
                Ok(()) | Err(Error::Refused { .. }) => Ok(receipt),
                Err(error) => Err(error),
            }
        });
        app_with(calling_pay(Limits::new()).waits()).function_with(kind.of(pay.max_attempts(1)))
    };
    let mut engine = TestEngine::new(app(Kind::Plain));
    let id = engine.start();
    engine.trim_once_suspended();

    engine.deploy(&app(Kind::Waits).manifest(), None, b"second");
    engine.resume(id);
    assert!(engine.end_or_parking(id).unwrap_err().contains("cannot wait now"));
    engine.resume_with(id, Some(Choice::Recorded));
    assert_eq!((engine.end_of(id), provider.requests()), (Ended::Returned("receipt".into()), 2));
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("CancelStartsChild", a_success_during_a_cancel_counts_and_the_next_payment_is_not_begun),
        ("OrphanUnlisted", the_doubt_of_a_child_whose_parent_is_gone_is_listed),
        (
            "UndoInheritsLimits",
            the_limits_of_a_call_are_for_its_side_effects_and_not_for_its_undo_calls,
        ),
        ("LogForgetsKind", an_heir_learns_from_the_log_how_a_call_was_begun),
        (
            "TimeoutNotPassedOn",
            the_limits_of_a_call_are_for_its_side_effects_and_not_for_its_undo_calls,
        ),
        ("CancelDropsSiblings", the_successes_among_several_calls_count_and_the_cancel_is_not_lost),
        (
            "CancelAmongResultsLost",
            the_successes_among_several_calls_count_and_the_cancel_is_not_lost,
        ),
        ("UnreadableResultUndoes", a_result_that_cannot_be_decoded_undoes_nothing),
        ("UnjoinedDoubtDropped", the_doubt_of_a_call_that_is_not_joined_is_listed),
    ]);
}
