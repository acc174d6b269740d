//! Random sagas, and random acts of people who repair them. Each saga runs once for each [`Kind`] of the
//! functions that it calls, and releases change that kind. An audit of the provider's books demands the same
//! of all: the saga is done, wholly undone, or listed as in doubt, and nothing has happened twice.
//!
//! Other releases add, rename or remove a field in values, inputs or results. No call may end because of
//! that, and no replaced version may erase a field.
//!
//! `HALFMOON_SAGAS` sets the number of sagas, and `HALFMOON_FIRST_SAGA` the first one's seed.

mod types;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use halfmoon::{App, Ctx, Error, JsonFunction, Limits, Result, Uuid};
use halfmoon_roots::command::{Choice, Command, Ended, Retry, RootStatus, State};
use halfmoon_wire::InstanceId;
use halfmoon_wire::broken::assert_found;
use halfmoon_wire::wait::digest;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::kinds::{Kind, LONG};
use super::{BINARY, Gate, TestEngine, keyed, returned};
use types::{ACCOUNTS, Added, First, Form, Mended, ROUNDS, Removed, Renamed};

const SAGAS_DEFAULT: u64 = 24;
/// The virtual time after which a saga counts as stuck, in ns. Most need less than a second.
const END_WITHIN_NS: u64 = 20_000_000_000;
const UNFINISHED: [State; 4] = [State::Running, State::Waiting, State::Retrying, State::Parked];
/// The pause that the provider asks for. It is so short that a call stays on its engine.
const PAUSE: Duration = Duration::from_millis(200);

type Program = fn(&Arc<Provider>, Option<Kind>) -> App;
const FIRST: Program = Provider::app::<First, First, First>;
const MENDED: Program = Provider::app::<Mended, Mended, Mended>;
const RETYPED: [Program; 9] = [
    Provider::app::<Added, First, First>,
    Provider::app::<Renamed, First, First>,
    Provider::app::<Removed, First, First>,
    Provider::app::<First, Added, First>,
    Provider::app::<First, Renamed, First>,
    Provider::app::<First, Removed, First>,
    Provider::app::<First, First, Added>,
    Provider::app::<First, First, Renamed>,
    Provider::app::<First, First, Removed>,
];

/// A function that makes payments, one after another.
#[derive(Clone, Copy, Debug)]
struct Saga {
    payments: u8,
    /// What it calls for each: `pay`, or `relay`, which waits and calls `pay`.
    callee: &'static str,
    /// Whether it notes each refund before its payment, or after it.
    notes_first: bool,
    /// Whether it gives limits to its calls. A payment that fails is then retried, and otherwise parked.
    has_limits: bool,
    /// Whether it leaves its last payment unjoined.
    leaves_last: bool,
    /// The payment that has the trouble.
    troubled: u8,
    trouble: Trouble,
}

/// What the provider does until all acts are over.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Trouble {
    /// It takes its time for the charge.
    Slow,
    /// It makes the charge, and its answers are lost.
    Silent,
    /// It declines the charge, and is away for refunds.
    NoRefunds,
}

/// What a person, or bad luck, does meanwhile.
#[derive(Clone, Copy, Debug)]
enum Act {
    Cancel,
    CancelAll,
    ResumeAll(Choice),
    /// Deploys the called functions with this kind, and resumes all calls.
    Release(Kind),
    /// Deploys the program with this index in [`RETYPED`].
    Retype(usize),
    /// Lets the loops go on.
    Remind,
    Rollback,
    /// Removes the function that pays.
    Prune,
    Trim,
    Kill,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Request {
    Reserve,
    Charge,
    Refund,
}

/// What the provider has noted of one request for one payment.
#[derive(Clone, Default, Debug)]
struct Booking {
    keys: BTreeSet<Uuid>,
    answers: u32,
    is_made: bool,
}

struct Provider {
    saga: Saga,
    books: Mutex<BTreeMap<(u8, Request), Booking>>,
    has_had_trouble: AtomicBool,
    is_mended: AtomicBool,
    slowness: Gate,
}

impl Provider {
    fn send(&self, ctx: &mut Ctx, payment: u8, request: Request) -> Result<()> {
        let key = ctx.uuid()?;
        ctx.about_next_effect([payment, request as u8]);
        match &*ctx.try_side_effect(|| self.answer(payment, request, key))? {
            b"declined" => Err(Error::expected("declined")),
            _ => Ok(()),
        }
    }

    fn answer(&self, payment: u8, request: Request, key: Uuid) -> Result<Vec<u8>> {
        let is_troubled = (payment, request) == (self.saga.troubled, Request::Charge);
        let is_mended = self.is_mended.load(Ordering::SeqCst);
        let (is_made, is_answered) = match self.saga.trouble {
            Trouble::Silent if is_troubled => (true, is_mended),
            Trouble::NoRefunds if is_troubled => (false, true),
            Trouble::NoRefunds if request == Request::Refund => (is_mended, is_mended),
            Trouble::Slow | Trouble::Silent | Trouble::NoRefunds => (true, true),
        };

        let mut books = self.books.lock().map_err(Error::retry)?;
        let booking = books.entry((payment, request)).or_default();
        booking.keys.insert(key);
        booking.is_made |= is_made;
        booking.answers += u32::from(is_answered);
        drop(books);

        let is_slow = is_troubled && self.saga.trouble == Trouble::Slow;
        self.has_had_trouble.fetch_or(is_slow || !is_answered, Ordering::SeqCst);
        if is_slow {
            self.slowness.pass();
        }
        match is_answered {
            true => Ok(if is_made { "made" } else { "declined" }.into()),
            false => Err(Error::retry_after(PAUSE, "no answer")),
        }
    }

    /// The program whose called functions have this kind. `None`: it lacks the one that pays.
    fn app<Account: Form, In: Form, Out: Form>(self: &Arc<Self>, kind: Option<Kind>) -> App {
        let (saga, paying, refunding) = (self.saga, Arc::clone(self), Arc::clone(self));
        let handle = JsonFunction::<In, Out>::new;
        let pay = handle("pay").declare(move |ctx, mut payment| {
            paying.send(ctx, *payment.number(), Request::Reserve)?;
            paying.send(ctx, *payment.number(), Request::Charge).map(|()| Out::default())
        });
        let refund = handle("refund").declare(move |ctx, mut payment| {
            refunding.send(ctx, *payment.number(), Request::Refund).map(|()| Out::default())
        });
        let relay = handle("relay").declare(move |ctx, payment| handle("pay").call(ctx, payment));
        let buy =
            JsonFunction::new("f").declare(move |ctx, _: In| saga.run::<Account, In, Out>(ctx));
        let app = types::beside_saga::<Account, In>()
            .function_with(Kind::Waits.of(relay))
            .function_with(Kind::Waits.of(buy))
            .function_with(kind.unwrap_or(Kind::Plain).of(refund));
        kind.map(|kind| kind.of(pay.max_attempts(1))).into_iter().fold(app, App::function_with)
    }

    /// What is wrong with the books of a saga that has ended like this.
    fn flaw(&self, end: &Ended, listed: usize, kills: u32) -> Option<&'static str> {
        let books = self.books.lock().unwrap();
        let is_made =
            |payment, request| books.get(&(payment, request)).is_some_and(|it| it.is_made);
        let is_kept =
            |payment| is_made(payment, Request::Charge) && !is_made(payment, Request::Refund);
        let kept = (0..self.saga.payments).filter(|payment| is_kept(*payment)).count();
        let (is_done, is_in_doubt) =
            (matches!(end, Ended::Returned(_)), matches!(end, Ended::InDoubt(_)));
        // A saga that does not join a payment does not learn if only that one is cancelled.
        let wanted = usize::from(self.saga.payments - u8::from(self.saga.leaves_last));

        if books.values().any(|it| it.keys.len() > 1 || it.answers > 1 + kills) {
            Some("something has happened twice")
        } else if books.iter().any(|((_, request), it)| *request == Request::Refund && !it.is_made)
        {
            Some("a refund was given up")
        } else if listed == 0 && (is_in_doubt || books.values().any(|it| it.answers == 0)) {
            Some("a doubt is not listed")
        } else if is_done && kept < wanted {
            Some("it is not wholly done")
        } else if !is_done && kept > usize::from(is_in_doubt && !self.saga.notes_first) {
            Some("it is not wholly undone")
        } else {
            None
        }
    }
}

impl Saga {
    fn run<Account: Form, In: Form, Out: Form>(self, ctx: &mut Ctx) -> Result<()> {
        let [callee, refund] = [self.callee, "refund"].map(JsonFunction::<In, Out>::new);
        for payment in 0..self.payments {
            if self.notes_first {
                refund.undo(ctx, In::of(payment))?;
            }
            if self.has_limits {
                ctx.limit_next(Limits::new().retry_for(100 * LONG));
            }
            match self.leaves_last && payment + 1 == self.payments {
                true => drop(callee.begin(ctx, In::of(payment))?),
                false => drop(callee.call(ctx, In::of(payment))?),
            }
            if !self.notes_first {
                refund.undo(ctx, In::of(payment))?;
            }
            types::make_entry::<Account>(ctx, ACCOUNTS[0])?;
        }
        Ok(())
    }
}

fn draw(seed: u64) -> (Saga, Vec<Act>) {
    let mut draws =
        (0_u64..).map(|index| digest(Some(&[seed, index].map(u64::to_le_bytes).concat())));
    let mut below = |end: u8| u8::try_from((draws.next().unwrap() >> 1) % u128::from(end)).unwrap();

    let trouble = [Trouble::Slow, Trouble::Silent, Trouble::NoRefunds][usize::from(below(3))];
    // A refund needs a payment before the one that is declined.
    let troubled = below(2) + u8::from(trouble == Trouble::NoRefunds);
    let saga = Saga {
        payments: troubled + 1 + below(2),
        callee: if seed % 4 == 3 { "relay" } else { "pay" },
        notes_first: below(2) == 0,
        has_limits: below(2) == 0,
        leaves_last: trouble != Trouble::NoRefunds && below(4) == 0,
        troubled,
        trouble,
    };
    let acts = (0..=below(4)).map(|_| match below(12) {
        0 | 1 => Act::Cancel,
        2 => Act::CancelAll,
        3 => Act::ResumeAll(Choice::Current),
        4 => Act::ResumeAll(Choice::Recorded),
        5 => Act::Rollback,
        6 => Act::Prune,
        7 => Act::Trim,
        8 => Act::Kill,
        other => Act::Release(Kind::ALL[usize::from(other - 9)]),
    });
    let mut acts = Vec::from_iter(acts);
    for _ in 0..below(4) {
        let after =
            [Act::ResumeAll(Choice::Current), Act::Remind, Act::Trim][usize::from(below(3))];
        let place = usize::from(below(u8::MAX)) % (acts.len() + 1);
        acts.splice(place..place, [Act::Retype(below(9).into()), after]);
    }
    (saga, acts)
}

impl TestEngine {
    /// Sends a request, and drops its answer: its call may have ended, or may run.
    fn request<T>(&mut self, command: impl FnOnce(oneshot::Sender<T>) -> Command) {
        let (reply, answer) = oneshot::channel();
        self.carry_out(command(reply));
        self.answer(answer);
    }

    /// Whether no root holds the log. A record that is not applied yet may be a Wake.
    fn may_trim(&mut self) -> bool {
        self.until("all records", |engine| engine.inner.log().applied().0 == engine.end_of_log());
        self.inner.unfinished() == 0 && self.inner.unfinished_of_cluster() == 0
    }

    fn cancel_all(&mut self, ids: Vec<InstanceId>) {
        ids.into_iter().for_each(|id| self.request(|reply| Command::Cancel(id, reply)));
    }

    /// Gives each account a field that only the mended release knows. Returns them as they were.
    fn block_accounts(&mut self, key: &str) -> [Value; 2] {
        ACCOUNTS.map(|name| {
            let before = self.call(keyed(
                "block",
                &format!("{key} {name}"),
                json!(name).to_string().as_bytes(),
            ));
            serde_json::from_slice(returned(&before).unwrap()).unwrap()
        })
    }

    /// Resumes the calls that fail, with this choice and their own versions in turn, until all have ended.
    fn repair_all(&mut self, id: InstanceId, choice: Choice) {
        let mut resumes = BTreeMap::<_, usize>::new();
        self.until("the end of all calls", |engine| {
            engine.rounds(10);
            let left: Vec<_> =
                engine.ids_in(&UNFINISHED).into_iter().map(|id| (id, engine.status(id))).collect();
            assert!(engine.world.now_ns < END_WITHIN_NS, "calls do not end: {left:#?}");
            for (id, status) in &left {
                let is_flaw =
                    |it: &Retry| it.next_in_ms.is_some() && !it.error.contains("no answer");
                let has_flaw = matches!(status, RootStatus::Retrying(it) if is_flaw(it));
                if has_flaw || matches!(status, RootStatus::Parked { .. }) {
                    let count = *resumes.entry(*id).and_modify(|count| *count += 1).or_default();
                    assert!(count < 20, "a call stays parked: {left:#?}");
                    engine.request(|reply| {
                        Command::Resume(*id, Some([choice, Choice::Recorded][count % 2]), reply)
                    });
                }
            }
            matches!(engine.status(id), RootStatus::Ended { .. }) && left.is_empty()
        });
    }

    fn resume_all(&mut self, states: &[State], choice: Choice) {
        for id in self.ids_in(states) {
            self.request(|reply| Command::Resume(id, Some(choice), reply));
        }
    }
}

fn run_and_audit(saga: Saga, acts: &[Act], kind: Kind) {
    let (books, has_had_trouble, is_mended, slowness) = Default::default();
    let provider = Arc::new(Provider { saga, books, has_had_trouble, is_mended, slowness });
    let mut engine = TestEngine::new(FIRST(&provider, Some(kind)));
    let calls = [("remind", "a"), ("remind", "b"), ("f", "key")];
    let [loops @ .., id] =
        calls.map(|(function, key)| engine.start_json(function, key, &json!(First::of(1))));
    let mut kills = 0;
    engine.until("the trouble", |_| provider.has_had_trouble.load(Ordering::SeqCst));
    if saga.trouble == Trouble::Silent && !saga.has_limits {
        engine.until("the parking", |engine| engine.inner.unfinished() == 0);
    }

    for (number, act) in (0..).zip(acts) {
        match *act {
            Act::Cancel => engine.cancel_all(vec![id]),
            Act::CancelAll => {
                let all = engine.ids_in(&UNFINISHED);
                engine.cancel_all(all);
            }
            Act::ResumeAll(choice) => engine.resume_all(&UNFINISHED, choice),
            Act::Release(kind) => {
                engine.release(FIRST(&provider, Some(kind)), &[number]);
                engine.resume_all(&UNFINISHED, Choice::Current);
            }
            Act::Rollback => engine.deploy(&engine.app.manifest(), None, BINARY),
            Act::Prune => engine.release(FIRST(&provider, None), &[number]),
            Act::Retype(index) => engine.release(RETYPED[index](&provider, Some(kind)), &[number]),
            Act::Remind => drop(engine.resolve("promises", b"")),
            Act::Trim if engine.may_trim() => engine.trim_once_suspended(),
            Act::Kill if kills == 0 => (engine, kills) = (engine.killed(), 1),
            Act::Trim | Act::Kill => {}
        }
        engine.go_on_for(PAUSE / 4);
    }

    let is_retyped = acts.iter().any(|act| matches!(act, Act::Retype(_)));
    if is_retyped {
        engine.release(MENDED(&provider, Some(kind)), b"mended");
        engine.block_accounts("first");
    }
    provider.is_mended.store(true, Ordering::SeqCst);
    provider.slowness.open();
    engine.resolve("promises", b"");
    engine
        .repair_all(id, if is_retyped { Choice::CurrentWithOtherInputs } else { Choice::Current });

    let of_accounts = [(&[id][..], saga.payments), (&loops, 2 * ROUNDS)];
    for (account, (calls, entries)) in engine.block_accounts("last").iter().zip(of_accounts) {
        let ends: Vec<_> = calls.iter().map(|id| engine.end_of(*id)).collect();
        assert!(!format!("{ends:?}").contains("not a valid"), "a type has ended a call: {ends:?}");
        assert!(!is_retyped || account["blocked"] == true, "a field is erased: {account}");
        let are_done = ends.iter().all(|end| matches!(end, Ended::Returned(_)));
        assert!(!are_done || account["number"] == entries, "not {entries} entries: {account}");
    }

    let (end, listed) = (engine.end_of(id), engine.count_listed());
    if let Some(flaw) = provider.flaw(&end, listed, kills) {
        panic!("{flaw}: {end:?}, {listed} listed, {:#?}", provider.books);
    }
}

#[test]
fn each_kind_of_call_leaves_right_books_under_cancels_resumes_and_releases() {
    let setting = |name| std::env::var(name).ok().map(|number| number.parse().unwrap());
    let first = setting("HALFMOON_FIRST_SAGA").unwrap_or(0);
    for seed in first..first + setting("HALFMOON_SAGAS").unwrap_or(SAGAS_DEFAULT) {
        let (saga, acts) = draw(seed);
        // A run waits for most of its time.
        let runs = Kind::ALL.map(|kind| {
            let acts = acts.clone();
            (kind, std::thread::spawn(move || run_and_audit(saga, &acts, kind)))
        });
        for (kind, run) in runs {
            assert!(run.join().is_ok(), "saga {seed}, {kind:?}: {saga:?}, {acts:?}");
        }
    }
}

#[test]
fn a_cancel_leaves_a_saga_in_doubt_that_cannot_read_the_result_of_its_payment() {
    let saga = Saga {
        payments: 2,
        callee: "relay",
        notes_first: false,
        has_limits: true,
        leaves_last: true,
        troubled: 0,
        trouble: Trouble::Slow,
    };
    run_and_audit(
        saga,
        &[Act::Cancel, Act::Retype(6), Act::ResumeAll(Choice::Current)],
        Kind::Plain,
    );
}

#[test]
fn an_heir_goes_on_with_a_callee_that_has_sent_a_side_effect_and_has_no_step() {
    let saga = Saga {
        payments: 2,
        callee: "pay",
        notes_first: true,
        has_limits: false,
        leaves_last: false,
        troubled: 1,
        trouble: Trouble::NoRefunds,
    };
    run_and_audit(saga, &[Act::Trim, Act::Release(Kind::Queued), Act::Kill], Kind::Plain);
}

#[test]
fn each_planted_bug_is_found() {
    const fn with(trouble: Trouble) -> Saga {
        Saga {
            payments: 2,
            callee: "pay",
            notes_first: false,
            has_limits: false,
            leaves_last: false,
            troubled: 1,
            trouble,
        }
    }
    let bugs: [(&str, fn()); 5] = [
        ("UnknownFieldErased", || {
            run_and_audit(with(Trouble::Slow), &[Act::Retype(0)], Kind::Plain)
        }),
        ("UnfitInputEnds", || {
            run_and_audit(
                with(Trouble::Slow),
                &[Act::Retype(4), Act::Remind, Act::Trim],
                Kind::Plain,
            );
        }),
        ("DeclarationDecides", || {
            run_and_audit(
                with(Trouble::Silent),
                &[Act::Trim, Act::Release(Kind::Queued)],
                Kind::Plain,
            );
        }),
        ("ParentToldFirst", || run_and_audit(with(Trouble::Slow), &[Act::Cancel], Kind::Queued)),
        ("UndoChildNotShielded", || {
            run_and_audit(with(Trouble::NoRefunds), &[Act::CancelAll], Kind::Queued);
        }),
    ];
    bugs.iter().for_each(|(_, without_bug)| without_bug());
    assert_found(&bugs);
}
