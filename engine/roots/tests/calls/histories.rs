//! Histories that outlast their engines, and the log.

use halfmoon::{Error, Function};
use halfmoon_api::history::History;
use halfmoon_registry::manifest::Version;
use halfmoon_roots::command::Command;
use halfmoon_wire::payload::{Body, Stored};
use halfmoon_wire::{InstanceId, wait};
use tokio::sync::oneshot;

use super::providers::{Provider, tries};
use super::suspended::{HEIR, app_with};
use super::{BINARY, TestEngine};

impl TestEngine {
    /// Waits until no root runs, trims the log, and replaces this engine.
    fn forgetting(mut self) -> Self {
        self.trim_once_suspended();
        self.replaced_by(HEIR)
    }

    fn history(&mut self, id: InstanceId) -> History {
        let (reply, known) = oneshot::channel();
        self.carry_out(Command::History(id, reply));
        self.answer(known).unwrap().into_history().unwrap()
    }

    /// Each step as its kind, and its result or its error.
    fn steps(&mut self, id: InstanceId) -> Vec<String> {
        let steps = self.history(id).steps.into_iter();
        let text = steps.map(|step| {
            let outcome = step.error.map(|error| format!("error {error}")).or(step.result);
            format!("{}: {}", step.kind.as_str(), outcome.unwrap_or_default())
        });
        text.collect()
    }
}

#[test]
fn a_call_that_waits_has_its_steps_on_any_engine_and_after_its_end() {
    let provider = Provider::refusing(1);
    let function = Function::new("f", move |ctx, _| {
        provider.charge(ctx)?;
        ctx.promise("promises", "p", None)?;
        Ok(ctx.call("mark", "done")?.to_vec())
    });
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();

    let mut engine = engine.forgetting();
    let before = engine.steps(id);
    assert_eq!(before[..2], ["side_effect: receipt", "failure: "]);
    let History { version, steps, .. } = engine.history(id);
    assert_eq!(version, Some(Version::of(BINARY).to_string()));
    assert!(steps[0].took_ms.is_some() && steps[1].detail.contains("503"), "{steps:?}");

    engine.resolve("promises", b"paid");
    engine.end_of(id);
    let after = engine.forgetting().steps(id);
    assert_eq!(after[..2], before[..2]);
    assert_eq!(after.iter().filter(|step| step.starts_with("side_effect")).count(), 1);
    assert_eq!(after[after.len() - 3..], ["write: ", "end: ", "end: "], "{after:?}");
}

#[test]
fn a_call_that_was_woken_has_its_steps_before_an_engine_attempts_it() {
    let (first, second) = (Provider::refusing(0), Provider::slow());
    let gate = second.gate.clone();
    let function = Function::new("f", move |ctx, _| {
        first.charge(ctx)?;
        ctx.promise("promises", "p", None)?;
        second.charge(ctx)
    });
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.trim_once_suspended();
    engine.resolve("promises", b"paid");
    engine.until_at_gate(&gate, 1);

    assert_eq!(engine.replaced_by(HEIR).steps(id)[0], "side_effect: receipt");
    gate.open();
}

#[test]
fn a_call_that_has_failed_has_the_error_of_its_step() {
    let function = Provider::away().function_with("f", tries(1));
    let mut engine = TestEngine::new(app_with(function));
    let id = engine.start();

    let steps = engine.forgetting().steps(id);
    assert!(steps[0].starts_with("side_effect: error charge is given up"), "{steps:?}");
}

#[test]
fn the_list_of_failed_calls_has_no_value_that_they_have_read() {
    let function = Function::new("f", |ctx, _| {
        ctx.write("t", "k", "private")?;
        ctx.read("t", "k")?;
        Err("a bug".into())
    });
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();

    let mut engine = engine.forgetting();
    assert_eq!(engine.steps(id), ["write: ", "read: private", "end: error a bug"]);
    let listed =
        engine.entries().iter().find_map(|entry| entry.written_value(&wait::failure(id))?.cloned());
    let Some(Stored::Inline(image)) = listed else { panic!("the call is listed") };
    let has = |text: &str| image.windows(text.len()).any(|part| part == text.as_bytes());
    assert!(has("t/k") && !has("private"));
}

#[test]
fn a_short_call_writes_its_history_only_if_its_function_asks_for_that() {
    for (is_asked_for, is_expected_error) in [(false, false), (false, true), (true, false)] {
        let function = Function::new("f", move |ctx, input| {
            ctx.write("t", "k", input)?;
            let read = ctx.read("t", "k")?.ok_or("it is written")?.to_vec();
            if is_expected_error { Err(Error::expected("sold out")) } else { Ok(read) }
        });
        let mut engine =
            TestEngine::new(app_with(if is_asked_for { function.history() } else { function }));
        let id = engine.start();

        let mut engine = engine.forgetting();
        let has_trail = |body: &Body| matches!(body, Body::Finish { trail: Some(_), .. });
        assert_eq!(engine.entries().iter().any(|entry| has_trail(&entry.body)), is_asked_for);
        let expected: &[&str] =
            if is_asked_for { &["write: ", "read: in", "end: in"] } else { &[] };
        assert_eq!(engine.steps(id), expected);
    }
}
