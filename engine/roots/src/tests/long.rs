//! Tests of invocations that last so long that the log has to be trimmed meanwhile. They run all that time,
//! or are parked, or wait for their next attempt. Each function is a list of [`Line`]s. Some lines wait at a
//! *gate* until the test opens it.

use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};

use halfmoon_channel::Outcome;
use halfmoon_client::Limits;
use halfmoon_client::testing::{SharedLog, World};
use halfmoon_host::operation::{Finished, Message, Operation};
use halfmoon_host::sync::Notify;
use halfmoon_host::value::Value;
use halfmoon_host::{
    Acquiring, Arena, Host, Invocation, ValueAnswer, Worker, WorkerLost, WorkerRequest,
};
use halfmoon_registry::manifest::Version;
use halfmoon_registry::names::{self, DEFAULT_NAMESPACE};
use halfmoon_wire::payload::{Body, Entry, Object, Point, Status, Stored};
use halfmoon_wire::{InstanceId, Origin, RecordKind, RunId, SeqNum, tag};
use tokio::sync::oneshot;

use super::has_returned;
use crate::carry_out;
use crate::command::{Command, Invoke, Invoked, Resumed, RootStatus};
use crate::testing::{ROUNDS_MAX, TestEngine};

const MANIFEST: &[u8] = br#"{"functions":[{"name":"set"},{"name":"long","timeout_ms":600000},
    {"name":"effects","timeout_ms":600000},{"name":"stuck","max_attempts":2},
    {"name":"later","max_attempts":9},{"name":"late"}],
    "tables":[{"name":"t"}]}"#;
/// How far virtual time moves in one round of [`TestEngine::pass`], in ns.
const JUMP_NS: u64 = 500_000_000;

/// A line of a function.
#[derive(Clone)]
enum Line {
    /// The function asks its engine for an operation.
    Ask(Operation),
    /// The function waits until the test has opened this many gates.
    Wait(usize),
    /// The worker dies if no gate is open.
    Die,
    /// The worker dies in the first attempt.
    DieOnce,
    /// The function wants to be attempted again in an hour.
    RetryLater,
}

/// Runs functions line by line, and notes their answers.
#[derive(Default)]
struct LineHost {
    /// The number of open gates.
    open_gates: Cell<usize>,
    /// Notified when a gate is opened.
    opened: Notify,
    /// The gate at which a function waits, or has waited last.
    waits_at: Cell<usize>,
    /// The answers that each attempt got. `set` is left out.
    answers: RefCell<Vec<Vec<String>>>,
    /// Whether `stuck` dies before it asks for anything.
    dies_at_once: Cell<bool>,
    /// The version that ran last.
    version: Cell<Option<Version>>,
}

/// Runs the lines of one function.
struct LineWorker {
    host: Rc<LineHost>,
    function: String,
    attempt: Cell<u32>,
    /// The index of the next line.
    next: Cell<usize>,
    input: RefCell<Value>,
}

fn write(key: &str, value: Value) -> Line {
    let (table, key) = ("t".to_owned(), key.as_bytes().to_vec());
    Line::Ask(Operation::Write { table, key, value: Some(value) })
}

fn read(key: &str) -> Line {
    Line::Ask(Operation::Read { table: "t".to_owned(), key: key.as_bytes().to_vec() })
}

impl LineWorker {
    /// What the function does. In the end, it returns its input.
    fn lines(&self) -> Vec<Line> {
        let value = |byte: u8| Value::from(vec![byte]);
        match self.function.as_str() {
            "set" => vec![write("b", self.input.borrow().clone())],
            "long" => vec![
                write("a", value(b'1')),
                read("b"),
                Line::Wait(1),
                write("a", value(b'2')),
                Line::Wait(2),
                Line::DieOnce,
                write("a", value(b'3')),
                read("b"),
            ],
            "effects" => {
                let ask = Line::Ask(Operation::SideEffectBegin);
                let tell = |byte| Line::Ask(Operation::SideEffectDone { result: value(byte) });
                let effects = match self.attempt.get() {
                    1 => vec![ask.clone(), tell(b'x'), ask, tell(b'y'), tell(b'z')],
                    _ => vec![ask.clone(), ask],
                };
                let rest = [read("b"), Line::Wait(1), write("a", value(b'1')), Line::Wait(2)];
                effects.into_iter().chain(rest).chain([Line::DieOnce]).collect()
            }
            "later" => vec![read("b"), Line::RetryLater],
            "late" => vec![Line::Wait(1), read("b")],
            // The last two arms are for the function `stuck`.
            _ if self.host.dies_at_once.get() => vec![Line::Die],
            _ => vec![write("a", value(b'1')), Line::Ask(Operation::SideEffectBegin), Line::Die],
        }
    }

    fn note(&self, answer: String) {
        if self.function != "set"
            && let Some(answers) = self.host.answers.borrow_mut().last_mut()
        {
            answers.push(answer);
        }
    }
}

impl LineHost {
    /// Opens the next gate.
    fn open(&self) {
        self.open_gates.set(self.open_gates.get() + 1);
        self.opened.notify();
    }
}

impl Host for LineHost {
    fn acquire(self: Rc<Self>, request: WorkerRequest) -> Acquiring {
        self.version.set(Some(request.version));
        let worker = LineWorker {
            host: self,
            function: request.function.name().to_owned(),
            attempt: Cell::new(0),
            next: Cell::new(0),
            input: RefCell::default(),
        };
        Box::pin(async { Ok(Rc::new(worker) as Rc<dyn Worker>) })
    }
}

impl Worker for LineWorker {
    fn invoke(&self, invocation: &Invocation<'_>) -> Result<(), WorkerLost> {
        self.attempt.set(invocation.attempt);
        self.input.replace(invocation.input.clone());
        if self.function != "set" {
            self.host.answers.borrow_mut().push(Vec::new());
        }
        Ok(())
    }

    fn poll_next(&self, context: &mut Context<'_>) -> Poll<Result<Message, WorkerLost>> {
        let died = || Poll::Ready(Err(WorkerLost::Died("by order of the test".to_owned())));
        loop {
            let at = self.next.get();
            let Some(line) = self.lines().get(at).cloned() else {
                let input = self.input.borrow().clone();
                return Poll::Ready(Ok(Message::Finish(Finished::Returned(input))));
            };

            match line {
                Line::Wait(gate) if self.host.open_gates.get() < gate => {
                    self.host.waits_at.set(gate);
                    if self.host.opened.poll(context).is_pending() {
                        return Poll::Pending;
                    }
                }
                Line::Die if self.host.open_gates.get() == 0 => return died(),
                Line::DieOnce if self.attempt.get() == 1 => return died(),
                Line::RetryLater => {
                    let later = Finished::Retry { why: "not yet".to_owned(), after_ms: 3_600_000 };
                    return Poll::Ready(Ok(Message::Finish(later)));
                }
                Line::Wait(_) | Line::Die | Line::DieOnce => self.next.set(at + 1),
                Line::Ask(operation) => {
                    self.next.set(at + 1);
                    return Poll::Ready(Ok(Message::Ask(at as u64, operation)));
                }
            }
        }
    }

    fn reply(&self, _id: u64, answer: &Outcome<'_>) -> Result<(), WorkerLost> {
        self.note(format!("{answer:?}"));
        Ok(())
    }

    fn reply_value(&self, _id: u64, value: &Value, _kind: ValueAnswer) -> Result<bool, WorkerLost> {
        self.note(String::from_utf8_lossy(&value.bytes()).into_owned());
        Ok(true)
    }

    fn mark_panicked(&self) {}

    fn arena(&self) -> Option<Rc<dyn Arena>> {
        None
    }
}

impl TestEngine {
    /// Runs rounds until `done` returns true. `what` says what the test waits for.
    pub(super) fn until(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..ROUNDS_MAX {
            if done(self) {
                return;
            }
            self.round();
        }
        panic!("the test waited in vain for {what}");
    }

    /// The problems of the status, but for those with the mocks of other nodes, which never say how far they
    /// are.
    pub(super) fn own_problems(&mut self) -> Vec<String> {
        let mut problems = self.ask(Command::Describe).problems;
        problems.retain(|problem| !problem.contains("storage node"));
        problems
    }

    /// Lets time pass.
    pub(super) fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds * 1_000_000_000 / JUMP_NS {
            self.world.now_ns += JUMP_NS;
            self.round();
        }
    }

    /// Begins a function, and does not wait for it.
    fn begin(&mut self, function: &str) -> oneshot::Receiver<Invoked> {
        // With an idempotency key, an invocation goes on even if its caller stops waiting.
        let invoke = Invoke { keyed: true, ..self.request(function, b"in") };
        let (reply, answer) = oneshot::channel();
        carry_out(&self.inner, Command::Invoke(Box::new(invoke), reply), &mut |_| {});
        answer
    }

    /// Begins a function and waits until it is parked.
    fn park(&mut self, function: &str) -> InstanceId {
        let mut answer = self.begin(function);
        self.until("the end of its attempts", |_| {
            answer.try_recv().is_ok_and(|answer| matches!(answer, Invoked::Parked { .. }))
        });
        *self.inner.calls.roots.borrow().keys().next().unwrap()
    }

    pub(super) fn resume(&mut self, id: InstanceId) {
        assert_eq!(self.ask(|reply| Command::Resume(id, None, reply)), Resumed::Yes);
    }

    /// Writes to the object `b`, and lets time pass until the log can be trimmed up to there. Then trims it.
    fn pass_and_trim(&mut self) {
        self.set(b"1");
        let tail = self.tail();
        self.pass(700);
        self.until("a later safe point", |engine| engine.reported_safe_point() >= tail);
        self.trim();
    }

    /// Writes this value to the object `b`, by the function `set`.
    fn set(&mut self, value: &[u8]) {
        let invoke = self.request("set", value);
        let set = self.ask(|reply| Command::Invoke(Box::new(invoke), reply));
        assert_matches!(set, Invoked::Ended { .. });
    }

    /// The safe point that the engine has reported last.
    fn reported_safe_point(&mut self) -> u64 {
        self.world.sequencer().reports.last().map_or(0, |report| report.least_horizon)
    }

    /// The last position in the log.
    fn tail(&self) -> u64 {
        self.world.log.borrow().records.len() as u64
    }

    /// Trims the log as far as the engine allows.
    fn trim(&mut self) {
        let safe_point = self.reported_safe_point();
        self.world.log.borrow_mut().trim(safe_point);
    }

    /// The number of writes to the object `a` that the log has.
    fn writes_of_a(&self) -> usize {
        let written = tag::object(&names::table(DEFAULT_NAMESPACE, "t"), b"a");
        self.world.log.borrow().records.iter().filter(|rec| rec.tags.contains(&written)).count()
    }
}

#[test]
fn an_invocation_outlasts_the_records_of_its_first_steps() {
    let host = Rc::new(LineHost::default());
    let mut engine = TestEngine::new(World::new(), Rc::clone(&host) as Rc<dyn Host>, MANIFEST);
    engine.set(b"1");
    let mut answer = engine.begin("long");
    engine.until("the first gate", |_| host.waits_at.get() == 1);
    let begun = engine.tail();
    engine.set(b"2");
    engine.pass(70);
    assert!(engine.reported_safe_point() <= begun, "the root needs the log from where it began");

    host.open();
    engine.until("the second gate", |_| host.waits_at.get() == 2);
    engine.until("a report", |engine| engine.reported_safe_point() > begun);
    engine.trim();
    engine.set(b"3");
    host.open();
    engine.until("the end", |_| answer.try_recv().is_ok_and(|answer| has_returned(&answer)));

    let answers = host.answers.borrow();
    assert_eq!(answers[0][..3], ["Done", "1", "Done"]);
    let second = ["Done", "1", "Done", "Done", "3"];
    assert_eq!(answers[1], second, "the second attempt first gets the same answers again");
    assert_eq!(engine.writes_of_a(), 3, "nothing was written again");
}

#[test]
fn side_effects_are_replayed_and_none_is_recorded_without_asking() {
    let host = Rc::new(LineHost::default());
    let mut engine = TestEngine::new(World::new(), Rc::clone(&host) as Rc<dyn Host>, MANIFEST);
    engine.set(b"1");
    let mut answer = engine.begin("effects");
    engine.until("the first gate", |_| host.waits_at.get() == 1);
    let begun = engine.tail();
    engine.set(b"2");
    engine.pass(70);

    host.open();
    engine.until("the second gate", |_| host.waits_at.get() == 2);
    engine.until("a report", |engine| engine.reported_safe_point() > begun);
    engine.trim();
    host.open();
    engine.until("the end", |_| answer.try_recv().is_ok_and(|answer| has_returned(&answer)));

    let answers = host.answers.borrow();
    let refused = r#"Refused { code: NotAllowed, text: "no side effect is under way" }"#;
    assert_eq!(answers[0], ["Go", "Done", "Go", "Done", refused, "1", "Done"]);
    assert_eq!(answers[1], ["x", "y", "1", "Done"], "the second attempt gets the recorded results");
}

#[test]
fn a_parked_invocation_does_not_hold_the_log_back() {
    let host = Rc::new(LineHost::default());
    let mut engine = TestEngine::new(World::new(), Rc::clone(&host) as Rc<dyn Host>, MANIFEST);
    let id = engine.park("stuck");
    engine.pass_and_trim();

    host.open();
    engine.resume(id);
    engine.until("the end", |engine| engine.inner.calls.roots.borrow().is_empty());
    let status = engine.ask(|reply| Command::Status(id, reply));
    let RootStatus::Ended { ended, .. } = status else { panic!("{status:?}") };
    assert_eq!(ended, crate::command::Ended::Returned(b"in".to_vec().into()));
    assert_eq!(engine.writes_of_a(), 1, "nothing was written again");
}

#[test]
fn the_version_chosen_by_a_resume_stays_after_its_record_is_trimmed() {
    let host = Rc::new(LineHost::default());
    let mut engine = TestEngine::new(World::new(), Rc::clone(&host) as Rc<dyn Host>, MANIFEST);
    let id = engine.park("stuck");
    engine.deploy(MANIFEST, b"mended");
    host.dies_at_once.set(true);
    engine.resume(id);
    engine.until("the end of its attempts", |engine| {
        engine.inner.calls.roots.borrow()[&id].parked().is_some()
    });
    engine.pass_and_trim();

    host.dies_at_once.set(false);
    host.open();
    engine.resume(id);
    engine.until("the end", |engine| engine.inner.calls.roots.borrow().is_empty());
    assert_eq!(host.version.get(), Some(Version::of(b"mended")));
}

#[test]
pub(super) fn an_invocation_without_effects_does_not_hold_the_log_back_while_it_rests() {
    let host = Rc::new(LineHost::default());
    let mut engine = TestEngine::new(World::new(), Rc::clone(&host) as Rc<dyn Host>, MANIFEST);
    let _answer = engine.begin("later");
    engine.until("its rest", |engine| engine.inner.resting() == 1);
    engine.deploy(MANIFEST, b"next");
    engine.pass_and_trim();
    engine.until("its second attempt", |engine| {
        engine.pass(10);
        host.answers.borrow().len() == 2
    });
    let answers = [["Absent"], ["1"]];
    assert_eq!(*host.answers.borrow(), answers, "the second attempt reads at the end of the log");
    assert_eq!(host.version.get(), Some(Version::of(b"next")), "the old binary may be gone");
}

#[test]
fn the_end_of_a_call_whose_key_has_expired_answers_no_later_call() {
    // Of the earlier call, only the Finish is left. Its Init is trimmed, and its kept result is deleted.
    let id = InstanceId(u128::MAX);
    let (status, point) = (Status::Returned, Point { cursor: SeqNum(1), counter: 0 });
    let body = Body::Finish {
        trail: None,
        status,
        result: Stored::Inline(b"earlier".to_vec()),
        point,
        writes: Vec::new(),
    };
    let finish =
        Entry { instance: id, run: RunId(1), init: None, argument_hash: None, body }.encode();
    let prepare = |log: &mut SharedLog| {
        log.open();
        for payload in [&[][..], &finish] {
            log.put(RecordKind::Data, Origin::default(), &[tag::step(id)], payload);
        }
        log.trim(3);
    };
    let world = World::with(prepare, Limits::default());
    let mut engine = TestEngine::new(world, Rc::new(LineHost::default()), MANIFEST);

    let invoke = Invoke { id, keyed: true, ..engine.request("set", b"in") };
    let (reply, mut answer) = oneshot::channel();
    crate::calls::roots::invoke(&engine.inner.calls, invoke, reply);
    engine.until("a second attempt", |engine| {
        assert_eq!(answer.try_recv().ok(), None);
        engine.inner.base.metrics.attempts_total.load(Ordering::Relaxed) > 1
    });

    engine.world.log.borrow_mut().trim(4);
    engine.until("the end", |_| answer.try_recv().is_ok_and(|answer| has_returned(&answer)));
}

#[test]
pub(super) fn an_invocation_whose_snapshot_is_trimmed_starts_over() {
    let host = Rc::new(LineHost::default());

    // An earlier invocation has written the object that the function will read.
    let object = Object { table: names::table(DEFAULT_NAMESPACE, "t").into(), key: (*b"b").into() };
    let tag = object.tag();
    let write = Entry {
        instance: InstanceId(u128::MAX),
        run: RunId(1),
        init: None,
        argument_hash: None,
        body: Body::Write { object, value: Some(Stored::Inline(b"1".to_vec())) },
    };
    let shared_host = Rc::clone(&host) as Rc<dyn Host>;
    let mut engine = TestEngine::after_trimmed(tag, &write.encode(), shared_host, MANIFEST);

    let invoke = engine.request("late", b"in");
    let (reply, mut answer) = oneshot::channel();
    carry_out(&engine.inner, Command::Invoke(Box::new(invoke), reply), &mut |_| {});
    engine.until("the gate", |_| host.waits_at.get() == 1);

    engine.set(b"2");
    engine.until("the end of the others", |engine| engine.inner.unfinished_of_cluster() == 0);
    // The log is trimmed although this root still needs it, as if the engine had been silent for long.
    let end = engine.tail();
    engine.world.log.borrow_mut().trim(end + 1);
    host.open();
    engine.until("the end", |_| answer.try_recv().is_ok_and(|answer| has_returned(&answer)));
    assert_eq!(host.answers.borrow().last().unwrap(), &["2"], "the old value is gone");
}
