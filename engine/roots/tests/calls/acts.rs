//! What people do to calls: they cancel one or many, dismiss them, and list them.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use halfmoon::{Error, Function, Queue};
use halfmoon_roots::command::{
    Cancelled, Command, Ended, Filter, Invoke, Invoked, RootStatus, State, Wait,
};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::payload::{Body, Entry, Stored};
use halfmoon_wire::{InstanceId, Origin, RecordKind, RunId, tag, wait};
use tokio::sync::oneshot;

use super::kinds::done;
use super::providers::{Provider, tries};
use super::suspended::app_with;
use super::{Gate, TestEngine, keyed};

const HOUR: Duration = Duration::from_hours(1);

fn filter(state: State, function: &str) -> Box<Filter> {
    let (states, function) = (vec![state], Some(keyed(function, "", b"").function));
    Box::new(Filter {
        states,
        function,
        namespaces: None,
        ids: None,
        limit: 99,
        with_suspended: true,
    })
}

impl TestEngine {
    pub(super) fn ask<T>(&mut self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> T {
        let (reply, answer) = oneshot::channel();
        self.carry_out(command(reply));
        self.answer(answer)
    }

    /// Starts a function, with its input as the key.
    pub(super) fn start_with(&mut self, function: &str, input: &str) -> InstanceId {
        let request = Invoke { wait: Wait::Accepted, ..keyed(function, input, input.as_bytes()) };
        let id = request.id;
        assert_eq!(self.call(request), Invoked::Accepted);
        id
    }

    /// Waits until this many roots are suspended at a wait or in a line, and none is awake.
    pub(super) fn until_waiting(&mut self, count: u64) {
        self.until("the sleepers", |engine| {
            engine.inner.unfinished() == 0 && engine.counted(|m| &m.suspended_waiting) == count
        });
    }
}

#[test]
fn force_ends_a_call_whatever_its_stream_has() {
    let step_of = |instance| {
        Entry { instance, run: RunId(7), init: None, argument_hash: None, body: Body::Rival }
            .encode()
    };
    for kind in ["a second Init", "a foreign step", "nonsense"] {
        let provider = Provider::slow();
        let mut engine = TestEngine::new(app_with(provider.function("f").waits()));
        let id = engine.start();
        engine.until_at_gate(&provider.gate, 1);

        let init = engine.entries().into_iter().find(|entry| entry.init.is_some()).unwrap();
        let put = |tags: &[_], payload: &[u8]| {
            engine.world.log.borrow_mut().put(RecordKind::Data, Origin::default(), tags, payload);
        };
        match kind {
            "a second Init" => {
                put(&[tag::step(id)], &step_of(id));
                put(&[tag::step(id), tag::init(init.run)], &init.encode());
            }
            "a foreign step" => put(&[tag::step(id)], &step_of(InstanceId(7))),
            _ => put(&[tag::step(id)], b"nonsense"),
        }

        let mut engine = engine.killed();
        engine.until_parked(id);
        let asked = engine.ask(|reply| Command::ForceCancel(id, reply));
        assert_matches!(asked, Cancelled::Asked(_), "{kind}: {asked:?}");
        engine.go_on_for(Duration::from_millis(200));
        assert_eq!(engine.inner.unfinished_of_cluster(), 0, "{kind}");
        assert_eq!(engine.end_of(id), Ended::Cancelled, "{kind}");
        provider.gate.open();
    }
}

#[test]
fn force_ends_a_sleeper_whose_image_cannot_be_read_and_its_line_and_its_parent_go_on() {
    for is_trimmed in [false, true] {
        let parent = Function::new("f", |ctx, _| Ok(ctx.call("child", "waits")?.to_vec()));
        let child = Function::new("child", |ctx, input| {
            if input == b"waits" {
                ctx.promise("promises", "p", None)?;
            }
            Ok(Vec::new())
        });
        let app = app_with(parent.waits()).function_with(child.waits().queue(Queue::new("q")));
        let mut engine = TestEngine::new(app);
        let parent = engine.start();
        engine.until("the child's wait", |engine| {
            let listed = engine.list(*filter(State::Waiting, "child")).listed;
            listed.iter().filter_map(|it| it.error.as_ref()).any(|what| what.contains("promises"))
        });
        let id = engine.entries().iter().find_map(|it| it.body.detached()).unwrap().root;
        let next = engine.start_with("child", "next");
        engine.until_waiting(3);

        let (image, nonsense) = (wait::image(id), Stored::Inline(b"nonsense".to_vec()));
        let (tags, body) =
            ([image.tag(), tag::waits()], Body::Change { writes: vec![(image, Some(nonsense))] });
        let damage =
            Entry { instance: InstanceId(0), run: RunId(0), init: None, argument_hash: None, body }
                .encode();
        engine.world.log.borrow_mut().put(RecordKind::Data, Origin::default(), &tags, &damage);
        assert!(engine.end_or_parking(id).unwrap_err().contains("cancel --force"));
        if is_trimmed {
            engine.trim_once_suspended();
        }
        assert!(engine.ids_in(&[State::Waiting, State::Parked]).contains(&id));

        let asked = engine.ask(|reply| Command::ForceCancel(id, reply));
        assert_matches!(asked, Cancelled::Asked(_));
        assert_eq!([id, next].map(|it| engine.end_of(it)), [Ended::Cancelled, done()]);
        assert_matches!(engine.end_of(parent), Ended::Failed(_));
        engine.until_listed(1);
        engine.ask(|reply| Command::Dismiss(parent, reply)).unwrap();
        engine.until_nothing_is_left();
    }
}

#[test]
fn a_call_in_doubt_stays_listed_until_it_is_dismissed() {
    let function = Provider::away_for(HOUR).function_with("f", tries(9));
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.trim_once_suspended();
    assert_matches!(engine.ask(|reply| Command::Dismiss(id, reply)), Ok(RootStatus::Retrying(_)));
    engine.cancel(id);
    engine.until_listed(1);

    for cancel in [Command::Cancel, Command::ForceCancel] {
        assert_matches!(engine.ask(|reply| cancel(id, reply)), Cancelled::Ended(_));
        assert_eq!(engine.counted(|m| &m.failed_unnoticed), 1);
    }
    engine.ask(|reply| Command::Dismiss(id, reply)).unwrap();
    assert_eq!(engine.counted(|m| &m.failed_unnoticed), 0);
}

#[test]
fn a_call_that_passes_its_cancel_on_is_listed_as_cancelled() {
    let function = Function::new("f", |ctx, _| ctx.sleep(HOUR).map(|()| Vec::new()));
    let mut engine = TestEngine::new(app_with(function.waits()));
    let id = engine.start();
    engine.cancel(id);
    engine.end_of(id);

    let counts =
        [State::Cancelled, State::Failed].map(|it| engine.list(*filter(it, "f")).listed.len());
    assert_eq!((counts, engine.counted(|m| &m.roots_failed_total)), ([1, 0], 0));
}

#[test]
fn a_cancel_ends_a_child_whose_function_was_removed_between_its_rounds() {
    let parent = Function::new("f", |ctx, _| Ok(ctx.call("child", "")?.to_vec()));
    let child = Function::new("child", |ctx, _| {
        ctx.promise("promises", "p", None)?;
        Err(Error::next_round(""))
    });
    let mut engine = TestEngine::new(app_with(parent.waits()).function_with(child.waits()));
    let id = engine.start();
    engine.until_waiting(2);
    engine.undeploy("child");
    engine.resolve("promises", b"go");
    engine.until("a failure", |engine| {
        !engine.list(*filter(State::Retrying, "child")).listed.is_empty()
    });

    engine.cancel(id);
    engine.until("the request to the child", |engine| {
        engine.entries().iter().any(|it| it.body == Body::Ask && it.instance != id)
    });
    let attempts = engine.counted(|m| &m.attempts_total);
    engine.until("its end", |engine| {
        assert!(engine.counted(|m| &m.attempts_total) <= attempts + 4, "the child keeps failing");
        matches!(engine.status(id), RootStatus::Ended { .. })
    });
}

#[test]
fn a_list_gets_the_calls_that_are_woken_or_suspended_while_it_is_made() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let function = Function::new("f", move |ctx, input| {
        ctx.promise("promises", "p", None)?;
        match input {
            b"runs" => at_gate.pass(),
            b"ends" => {}
            _ => ctx.sleep(HOUR)?,
        }
        Ok(Vec::new())
    });
    let mut engine = TestEngine::new(app_with(function.waits().timeout(HOUR / 6)));
    let [runs, sleeps, ends, listed] =
        ["runs", "sleeps", "ends", "listed"].map(|it| engine.start_with("f", it));
    engine.trim_once_suspended();

    let ((tell, told), (reply, missed)) = (oneshot::channel(), oneshot::channel());
    engine.carry_out(Command::Follow(filter(State::Waiting, "f"), told, reply));
    engine.resolve("promises", b"go");
    engine.end_of(ends);
    engine.until("the others", |engine| gate.arrived() == 1 && engine.inner.unfinished() == 1);

    tell.send([listed].into()).unwrap();
    let missed = engine.answer(missed).unwrap().into_iter().map(|it| it.id.parse().unwrap());
    gate.open();
    assert_eq!(missed.collect::<BTreeSet<InstanceId>>(), [runs, sleeps].into());
}

#[test]
fn a_cancel_of_many_starts_none_of_them_and_none_of_their_children() {
    for (function, sleepers) in [("mail", 5), ("f", 10)] {
        let provider = Provider::refusing(0);
        let sending = provider.clone();
        let mail = Function::new("mail", move |ctx, _| {
            sending.charge(ctx)?;
            ctx.sleep(HOUR).map(|()| Vec::new())
        });
        let parent = Function::new("f", |ctx, _| Ok(ctx.call("mail", "")?.to_vec()));
        let app =
            app_with(parent.waits()).function_with(mail.waits().queue(Queue::new("q").at_once(2)));
        let mut engine = TestEngine::new(app);
        let calls = ["1", "2", "3", "4", "5"].map(|it| engine.start_with(function, it));
        engine.until("the holders", |_| provider.requests() == 2);
        engine.until_waiting(sleepers);

        let choose =
            |reply| Command::ChooseToCancel(filter(State::Waiting, function), false, reply);
        for wave in engine.ask(choose).unwrap().unfinished {
            // Any order within a wave has to do, and this is the worst.
            for id in calls.into_iter().filter(|id| wave.contains(id)) {
                engine.cancel(id);
                engine.end_of(id);
                engine.go_on_for(Duration::from_millis(50));
            }
        }
        engine.until_waiting(0);
        assert_eq!(provider.requests(), 2, "{function}");
    }
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("ForceReplays", force_ends_a_call_whatever_its_stream_has),
        ("ForceNeedsStart", force_ends_a_call_whatever_its_stream_has),
        (
            "ForceNeedsImage",
            force_ends_a_sleeper_whose_image_cannot_be_read_and_its_line_and_its_parent_go_on,
        ),
        ("CancelDismissesDoubt", a_call_in_doubt_stays_listed_until_it_is_dismissed),
        ("CancelledIsFailed", a_call_that_passes_its_cancel_on_is_listed_as_cancelled),
        (
            "CancelNeedsFunction",
            a_cancel_ends_a_child_whose_function_was_removed_between_its_rounds,
        ),
        ("ListMissesWoken", a_list_gets_the_calls_that_are_woken_or_suspended_while_it_is_made),
        ("HoldersCancelledFirst", a_cancel_of_many_starts_none_of_them_and_none_of_their_children),
    ]);
}
