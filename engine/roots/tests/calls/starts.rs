//! Releases whose workers start before they are deployed.

use std::time::Duration;

use halfmoon::{App, Function};
use halfmoon_host::{NextVersion, Readiness};
use halfmoon_registry::manifest::{Manifest, Version};
use halfmoon_registry::{Consent, LeftBehind};
use halfmoon_roots::command::{self, Command, DeployBinary, Deployed, NotDone, Release};
use halfmoon_wire::broken::assert_found;
use tokio::sync::oneshot;

use super::{BINARY, Gate, TestEngine, keyed};

/// A release that waits at its gate.
struct Starting {
    next: NextVersion,
    open: oneshot::Sender<()>,
    deployed: oneshot::Receiver<Deployed>,
}

impl Starting {
    fn new(engine: &mut TestEngine) -> Self {
        let binary = DeployBinary {
            namespace: "default".to_owned(),
            protocol: None,
            reach: None,
            manifest: Manifest::parse(engine.app.manifest().as_bytes()).unwrap(),
            version: Version::of(b"next"),
            binary: b"next"[..].into(),
            consent: Consent::to_all(LeftBehind::Removed),
        };
        let ((stored, next), (open, opened)) = (oneshot::channel(), oneshot::channel());
        let ((reply, deployed), gate) = (oneshot::channel(), command::Gate { stored, opened });
        engine.carry_out(Command::Release(Box::new(Release::Deploy(binary)), gate, reply));
        Self { next: engine.answer(next), open, deployed }
    }

    /// Asks for its workers until their start has ended.
    fn readiness(&self, engine: &mut TestEngine) -> Readiness {
        loop {
            let (reply, answer) = oneshot::channel();
            engine.carry_out(Command::StartAhead(Box::new(self.next.clone()), reply));
            match engine.answer(answer) {
                Readiness::Starting { .. } => engine.round(),
                ended @ (Readiness::Ready { .. } | Readiness::Failed(_)) => return ended,
            }
        }
    }
}

fn app() -> App {
    App::new().function("f", |_, _| Ok(vec![]))
}

#[test]
fn a_release_of_which_only_one_worker_lives_is_refused() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let waits = Function::new("f", move |_, _| {
        at_gate.pass();
        Ok(vec![])
    });
    let waits = waits.isolated().timeout(Duration::from_mins(10));
    let mut engine = TestEngine::new(App::new().function_with(waits));
    let _calls = ["a", "b"].map(|key| engine.invoke(keyed("f", key, b"")));
    engine.until_at_gate(&gate, 2);

    engine.control.living_max.set(Some(3));
    let readiness = Starting::new(&mut engine).readiness(&mut engine);
    let is_refused =
        matches!(&readiness, Readiness::Failed(why) if why.to_string().contains("127"));
    assert!(is_refused, "{readiness:?}");
    gate.open();
}

#[test]
fn a_slow_start_gets_twice_the_time_and_more_when_it_is_repeated() {
    for (start_s, refusals) in [(12, 0), (70, 1)] {
        let mut engine = TestEngine::new(app());
        engine.control.start_takes.set(Duration::from_secs(start_s));
        for refusals_left in (0..=refusals).rev() {
            let starting = Starting::new(&mut engine);
            let is_ready = matches!(starting.readiness(&mut engine), Readiness::Ready { .. });
            assert_eq!(is_ready, refusals_left == 0, "{start_s} s");
            drop(starting.open);
            assert!(engine.answer(starting.deployed).is_err());
        }
    }
}

#[test]
fn a_binary_is_stored_again_only_after_a_start_that_outlasts_the_storing_by_far() {
    for (storing_s, start_s, is_stored_again) in
        [(0, 5, false), (0, 20, true), (20, 20, false), (20, 40, true)]
    {
        let mut engine = TestEngine::new(app());
        let rounds_per_s = 10;
        engine.world.round_ns = 100_000_000;
        (0..3).for_each(|node| engine.world.node(node).slow = storing_s * rounds_per_s);
        let Starting { open, deployed, next } = Starting::new(&mut engine);
        for node in 0..3 {
            engine.world.node(node).slow = 0;
            engine.world.node(node).store.binaries.remove(&next.version.0).unwrap();
        }

        engine.rounds(start_s * rounds_per_s);
        open.send(()).unwrap();
        engine.answer(deployed).unwrap();
        let has_it = engine.world.node(0).store.binaries.contains_key(&next.version.0);
        assert_eq!(has_it, is_stored_again, "{storing_s} s, then {start_s} s");
    }
}

#[test]
fn a_release_does_not_undo_a_rollback_that_has_come_during_its_start() {
    for (meanwhile, is_refused) in [(BINARY, true), (b"a new version", false)] {
        let mut engine = TestEngine::new(super::Setup { versions_kept: 1, ..app().into() });
        let manifest = app().manifest();
        engine.deploy(&manifest, None, b"doubtful");
        let Starting { open, deployed, .. } = Starting::new(&mut engine);
        engine.deploy(&manifest, None, meanwhile);

        open.send(()).unwrap();
        let deployed = engine.answer(deployed);
        assert_eq!(matches!(deployed, Err(NotDone::Refused(_))), is_refused, "{deployed:?}");
    }
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("DyingReleaseGoesLive", a_release_of_which_only_one_worker_lives_is_refused),
        ("SlowStartRefused", a_slow_start_gets_twice_the_time_and_more_when_it_is_repeated),
        (
            "ReleaseUndoesRollback",
            a_release_does_not_undo_a_rollback_that_has_come_during_its_start,
        ),
    ]);
}
