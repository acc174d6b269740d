//! A mended function gives other inputs to the calls and spawns that it replays.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use halfmoon::{App, Error, Function};
use halfmoon_roots::command::{Choice, Ended};
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::{Incarnation, InstanceId, NodeId};

use super::kinds::{Kind, done};
use super::suspended::{HEIR, app_with};
use super::{Gate, TestEngine};

/// Whom the function pays. It fails at an empty name, and its callee at `?`.
type Employees = Arc<Mutex<&'static [&'static str]>>;
/// Who was paid.
type Books = Arc<Mutex<Vec<String>>>;

/// Where a payroll is parked.
#[derive(Clone, Copy, Debug)]
enum Rests {
    OnDisk,
    /// An heir cannot suspend a call that has come no further.
    InMemory,
}

/// A parked call that has paid its employees, and has then failed.
struct Payroll {
    engine: TestEngine,
    id: InstanceId,
    employees: Employees,
    paid: Books,
}

/// Without a kind, the payments are spawned.
fn app(kind: Option<Kind>, list: Employees, books: Books, at_gate: Gate) -> App {
    let payroll = Function::new("f", move |ctx, _| {
        let list = *list.lock().unwrap();
        for employee in list {
            match kind {
                _ if employee.is_empty() => {
                    at_gate.pass();
                    return Err(Error::retry("a bug"));
                }
                Some(_) => drop(ctx.call("pay", employee)?),
                None => drop(ctx.spawn("pay", employee)?),
            }
        }
        Ok(Vec::new())
    });
    let pay = Function::new("pay", move |ctx, employee| {
        ctx.read("t", "rates")?;
        if employee == b"?" {
            return Err(Error::retry("no such employee"));
        }
        let book = || books.lock().unwrap().push(String::from_utf8_lossy(employee).into_owned());
        ctx.side_effect(|| {
            book();
            Vec::new()
        })
        .map(|_| Vec::new())
    });

    let app = app_with(Kind::Waits.of(payroll.max_attempts(1)));
    app.function_with(kind.unwrap_or(Kind::Plain).of(pay))
}

impl Payroll {
    fn parked(kind: Option<Kind>, rests: Rests, first: &'static [&'static str]) -> Self {
        let (employees, paid, gate) =
            (Arc::new(Mutex::new(first)), Books::default(), Gate::default());
        let app = app(kind, Arc::clone(&employees), Arc::clone(&paid), gate.clone());
        let mut engine = TestEngine::new(app);
        let id = engine.start();
        if let Rests::InMemory = rests {
            engine.until("the bug", |engine| gate.arrived() > 0 && engine.inner.unfinished() == 1);
            engine = engine.killed();
        }
        gate.open();
        engine.until_parked(id);
        match rests {
            Rests::OnDisk => engine.trim_once_suspended(),
            Rests::InMemory => {
                engine.go_on_for(Duration::from_millis(100));
                assert_eq!(engine.inner.unfinished(), 1);
            }
        }
        Self { engine, id, employees, paid }
    }

    fn release(&mut self) {
        self.engine.deploy(&self.engine.app.manifest(), None, b"mended");
    }

    /// Lets a third engine take the call over from the heir.
    fn inherited(self) -> Self {
        let third = (NodeId(11), Incarnation(1));
        let engine = self.engine.replaced_by(third);
        engine.world.log.borrow_mut().evict(HEIR, third);
        Self { engine, ..self }
    }

    fn resume(
        &mut self,
        choice: Choice,
        employees: &'static [&'static str],
    ) -> Result<Ended, String> {
        *self.employees.lock().map_err(|error| error.to_string())? = employees;
        self.engine.resume_with(self.id, Some(choice));
        self.engine.end_or_parking(self.id)
    }

    fn paid(&mut self) -> Vec<String> {
        self.engine.until("the last payment", |engine| engine.inner.unfinished() == 0);
        self.paid.lock().unwrap().clone()
    }
}

#[test]
fn another_input_parks_the_call_until_a_person_accepts_it() {
    for kind in Kind::ALL.map(Some).into_iter().chain([None]) {
        for rests in [Rests::OnDisk, Rests::InMemory] {
            let mut payroll = Payroll::parked(kind, rests, &["e2", ""]);
            payroll.release();
            let why = payroll.resume(Choice::Current, &["e1", "e2"]).unwrap_err();
            let verb = if kind.is_some() { "calls" } else { "spawns" };
            assert!(why.contains(&format!("number 1, f {verb} pay with `e1`")), "{why}");
            assert!(why.contains("has given another input"), "{why}");
            payroll.resume(Choice::Current, &[]).unwrap_err();

            let end = payroll.resume(Choice::CurrentWithOtherInputs, &["E2", "e1"]);
            assert_eq!(end, Ok(done()), "{kind:?} {rests:?}");
            assert_eq!(payroll.paid(), ["e2", "e1"], "{kind:?} {rests:?}");
        }
    }
}

#[test]
fn an_heir_compares_the_inputs_from_before_a_resume() {
    for kind in [Some(Kind::Plain), None] {
        let mut payroll = Payroll::parked(kind, Rests::InMemory, &["e2", ""]);
        payroll.release();
        let why = payroll.resume(Choice::Current, &["e1", "e2"]).unwrap_err();

        let mut payroll = payroll.inherited();
        assert_eq!(payroll.engine.end_or_parking(payroll.id), Err(why), "{kind:?}");
        assert_eq!(payroll.resume(Choice::Current, &["e2", "e1"]), Ok(done()));
        assert_eq!(payroll.paid(), ["e2", "e1"], "{kind:?}");
    }
}

#[test]
fn an_heir_knows_that_other_inputs_are_accepted() {
    let mut payroll = Payroll::parked(Some(Kind::Plain), Rests::InMemory, &["e2", ""]);
    payroll.release();
    payroll.resume(Choice::CurrentWithOtherInputs, &["E2", ""]).unwrap_err();

    *payroll.employees.lock().unwrap() = &["E2", "e1"];
    let mut payroll = payroll.inherited();
    assert_eq!(payroll.engine.end_or_parking(payroll.id), Ok(done()));
    assert_eq!(payroll.paid(), ["e2", "e1"]);
}

#[test]
fn an_attempt_makes_no_further_call_once_another_version_is_chosen() {
    let gate = Gate::default();
    let at_gate = gate.clone();
    let function = Function::new("f", move |ctx, _| {
        if ctx.attempt() == 1 {
            return Err(Error::retry("away"));
        }
        at_gate.pass();
        ctx.call("mark", "").map(|_| ctx.attempt().to_string().into())
    });
    let mut engine = TestEngine::new(app_with(Kind::Plain.of(function)));
    let id = engine.start();
    engine.until_at_gate(&gate, 1);

    engine.deploy(&engine.app.manifest(), None, b"mended");
    engine.resume(id);
    gate.open();
    assert_eq!((engine.end_of(id), engine.count_writes()), (Ended::Returned("3".into()), 1));
}

#[test]
fn the_same_version_is_compared_too() {
    let mut payroll = Payroll::parked(Some(Kind::Plain), Rests::OnDisk, &["at noon", ""]);
    let why = payroll.resume(Choice::Current, &["at night"]).unwrap_err();
    assert!(why.contains("`at night`") && why.contains("not deterministic"), "{why}");
    assert_eq!(payroll.resume(Choice::CurrentWithOtherInputs, &["at night"]), Ok(done()));
    assert_eq!(payroll.paid(), ["at noon"]);
}

#[test]
fn the_input_of_a_callee_that_has_had_no_effect_may_be_mended() {
    let mut payroll = Payroll::parked(Some(Kind::Plain), Rests::OnDisk, &["e1", "?"]);
    payroll.release();
    assert_eq!(payroll.resume(Choice::Current, &["e1", "e2"]), Ok(done()));
    assert_eq!(payroll.paid(), ["e1", "e2"]);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("InputsNotCompared", another_input_parks_the_call_until_a_person_accepts_it),
        ("InputsNotCarried", another_input_parks_the_call_until_a_person_accepts_it),
        ("ChoiceWithoutStarts", an_heir_compares_the_inputs_from_before_a_resume),
        ("OutdatedAttemptGoesOn", an_attempt_makes_no_further_call_once_another_version_is_chosen),
    ]);
}
