//! The cause of a failure decides what becomes of its call, and its words do not.

use std::assert_matches;
use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function, Result};
use halfmoon_roots::command::{Ended, Invoked, RootStatus};
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::assert_found;

use super::kinds::{Kind, cancelled};
use super::suspended::app_with;
use super::{TestEngine, keyed, returned};

/// What engines and SDKs say of flaws.
const WORDS: [&str; 5] = [
    "table \"unknown\" was not declared when this call began",
    "the value is not a valid JSON value that can be read back: NaN",
    "a call has succeeded, but the value is not a valid result for its caller: no",
    "the side effect has happened, and is not made again",
    "the provider is away",
];

#[test]
fn a_retry_is_attempted_again_whatever_it_says() {
    let function = Function::new("f", |ctx, why| {
        ctx.read("unknown", "k").unwrap_err();
        if ctx.attempt() == 1 {
            Err(Error::retry(str::from_utf8(why).unwrap()))
        } else {
            Ok(Vec::new())
        }
    });
    let mut engine = TestEngine::new(app_with(function));
    for why in WORDS {
        let answer = engine.call(keyed("f", why, why.as_bytes()));
        assert_eq!(returned(&answer), Some(&[][..]), "{answer:?}");
    }
}

#[test]
fn a_retry_is_not_in_doubt_after_a_cancel_whatever_it_says() {
    let function = Function::new("f", |ctx, why| {
        ctx.call("mark", "")?;
        Err(Error::retry(str::from_utf8(why).unwrap()))
    });
    let mut engine = TestEngine::new(app_with(Kind::Waits.of(function).max_attempts(1)));
    for why in WORDS {
        let id = engine.start_with("f", why);
        engine.until_parked(id);
        engine.cancel(id);
        assert_eq!(engine.end_of(id), cancelled(), "{why}");
    }
}

#[test]
fn a_refused_name_is_the_result_of_a_call_that_has_left_no_trace() {
    let function = Function::new("f", |ctx, _| {
        halfmoon::JsonTable::<u8>::new("unknown").get(ctx, "k").map_err(|_| "no table")?;
        Ok(Vec::new())
    });
    let answer = TestEngine::new(app_with(function)).call(keyed("f", "key", b""));
    let Invoked::Ended { ended: Ended::Failed(error), .. } = answer else { panic!("{answer:?}") };
    assert!(error.contains("was not declared"), "{error}");
}

/// A payment, whose receipt only a mended version reads.
type Pay = fn(&mut Ctx, bool) -> Result<()>;

const PAYMENTS: [Pay; 5] = [
    |ctx, is_mended| match is_mended {
        true => ctx.side_effect(|| b"receipt".to_vec()).map(drop),
        false => ctx.side_effect_json(|| Some(f64::NAN)).map(drop),
    },
    |ctx, is_mended| {
        ctx.call("mark", "")?.view::<u8>().map(drop).or_else(|it| unless(is_mended, it))
    },
    |ctx, is_mended| {
        ctx.call("mark", "")?
            .view::<u8>()
            .map(drop)
            .or_else(|it| unless(is_mended, Error::retry(it)))
    },
    |ctx, is_mended| ctx.call_json("mark", &0).or_else(|_| unless(is_mended, "no receipt".into())),
    |ctx, is_mended| {
        assert!(ctx.call_json::<u8>("mark", &0).is_ok() || is_mended, "no receipt");
        Ok(())
    },
];

fn unless(is_mended: bool, error: Error) -> Result<()> {
    if is_mended { Ok(()) } else { Err(error) }
}

/// An order of this release. The payment is mended from the second one on, and the undo call in the third.
fn shop(pay: Pay, kind: Kind, release: u8) -> App {
    let order = move |ctx: &mut Ctx, _: &[u8]| {
        ctx.undo("give_back", "");
        pay(ctx, release > 1)?;
        ctx.undo("mark", "refunded");
        ctx.sleep(Duration::from_hours(1)).map(|()| Vec::new())
    };
    let give_back = move |_: &mut Ctx, _: &[u8]| {
        if release > 2 { Ok(Vec::new()) } else { Err(Error::retry(format!("bug {release}"))) }
    };
    let caller = Function::new("f", |ctx, _| Ok(ctx.call("order", "")?.to_vec()));
    app_with(Kind::Waits.of(caller).max_attempts(1))
        .function_with(kind.of(Function::new("order", order)).max_attempts(1))
        .function_with(Function::new("give_back", give_back).max_attempts(1))
}

impl TestEngine {
    /// Waits until a call is parked with an error that has this text, and has left its engine.
    fn until_parked_for(&mut self, id: InstanceId, text: &str) {
        self.until(text, |engine| {
            matches!(engine.status(id), RootStatus::Parked { error, .. } if error.contains(text))
                && engine.inner.unfinished() == 0
        });
    }
}

/// Cancels a call that cannot read its receipt. Then two releases mend it.
fn end_after_repairs(pay: Pay, function: &str, kind: Kind) -> Ended {
    let mut engine = TestEngine::new(shop(pay, kind, 1));
    let id = engine.start_with(function, "");
    engine.until_parked_for(id, "");
    engine.cancel(id);
    for release in [2, 3] {
        engine.until_parked_for(id, &format!("bug {}", release - 1));
        engine.release(shop(pay, kind, release), &[release]);
        engine.resume(id);
    }
    engine.end_of(id)
}

#[test]
fn a_doubt_stays_although_a_release_reads_the_result() {
    for (number, pay) in PAYMENTS.into_iter().enumerate() {
        for (function, kind) in [("order", Kind::Waits), ("f", Kind::Plain)] {
            let ended = end_after_repairs(pay, function, kind);
            assert_matches!(ended, Ended::InDoubt(_), "{number} in {function}: {ended:?}");
        }
    }
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("DoubtNotRecorded", a_doubt_stays_although_a_release_reads_the_result),
        ("DoubtNotCarried", a_doubt_stays_although_a_release_reads_the_result),
        ("WrappedResultForgotten", a_doubt_stays_although_a_release_reads_the_result),
    ]);
}
