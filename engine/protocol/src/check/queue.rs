//! The exhaustive tests of [queues](crate::queue). A few calls meet in one line, while engines admit waiters,
//! and a person cancels a call or releases other limits. Each call adds one to a counter, without a
//! transaction. The log is judged at the end of each path.

mod judge;

use std::rc::Rc;

use halfmoon_wire::wait::line::{Line, LineMarker, Queuing, Ticket};
use halfmoon_wire::wait::{Failures, Rest};
use halfmoon_wire::{FunctionName, InstanceId, NodeId, RunId, SeqNum, Tag, tag};

use super::explore::{Report, search};
use super::mock::Mock;
use super::program::root_id;
use super::session::number;
use super::stage::{Never, Stage, When};
use super::world::{CLOCK, TICK_NS, TestValue, World};
use crate::call::Input;
use crate::finish::Ending;
use crate::ops::Append;
use crate::payload::{Body, Entry, Seed};
use crate::queue::{self, Limits, Sight};
use crate::root::{self, Cancel, Request, Start, Started};
use crate::suspend::{self, Reason, Suspension, Woke};
use crate::{Attempt, Mode, Ops as _, Protocol, Stop, TableSpec};
use Client::{Heir, Holder, Reader, Retrier, Sleeper, Waiter};
use judge::View;

const LINE: Line = Line { queue: 1, key: 2 };

/// A strand that begins anew this often never ends.
const ROUNDS_MAX: usize = 24;

type Done<T> = Result<T, Stop<TestValue, Never>>;

/// One attempt of a call, and how it behaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Client {
    /// It enters as a holder if the line has room.
    Holder,
    /// The same, but it only reads.
    Reader,
    /// The same, but it is suspended once before it reads.
    Sleeper,
    /// It enters as a waiter.
    Waiter,
    /// The same, but it takes the time for another attempt once it is admitted.
    Retrier,
    /// It takes the call over, at any time after its Init.
    Heir,
}

/// A line, and all that happens there.
#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    /// The attempts of each call.
    calls: &'static [&'static [Client]],
    at_once: usize,
    /// Whether a call may start only once in each tick of the clock.
    has_rate: bool,
    /// The number of engines that admit waiters.
    engines: usize,
    /// Whether the clock of an engine is ahead once.
    has_fast_clock: bool,
    /// Whether the first call is cancelled, at any time after its Init.
    is_cancelled: bool,
    /// Whether a release lowers `at_once` to 1, at any time.
    has_release: bool,
    interruptions_max: u8,
}

/// All cases.
pub(crate) fn cases() -> Vec<Case> {
    let case = |name, interruptions_max, calls| Case {
        name,
        calls,
        at_once: 1,
        has_rate: false,
        engines: 1,
        has_fast_clock: false,
        is_cancelled: false,
        has_release: false,
        interruptions_max,
    };
    let paced = |name, calls| Case { has_rate: true, at_once: 2, ..case(name, 1, calls) };
    vec![
        case("two find the line free", 3, &[&[Holder], &[Holder]]),
        case("a waiter, and one that only reads", 3, &[&[Waiter], &[Reader]]),
        case("a holder sleeps", 2, &[&[Sleeper], &[Holder]]),
        case("three calls", 1, &[&[Holder], &[Holder], &[Holder]]),
        case("rivals", 3, &[&[Holder, Waiter]]),
        case("rivals and another call", 1, &[&[Holder, Waiter], &[Holder]]),
        case("a takeover", 1, &[&[Holder, Heir], &[Holder]]),
        Case { engines: 2, ..case("two engines", 1, &[&[Holder], &[Waiter]]) },
        Case { is_cancelled: true, ..case("a waiter is cancelled", 1, &[&[Waiter], &[Waiter]]) },
        Case { is_cancelled: true, ..case("a holder is cancelled", 1, &[&[Sleeper], &[Holder]]) },
        Case { at_once: 2, ..case("two at once", 1, &[&[Holder], &[Holder], &[Holder]]) },
        Case { at_once: 2, has_release: true, ..case("a release", 2, &[&[Holder], &[Waiter]]) },
        paced("a rate, and a retry", &[&[Retrier], &[Waiter]]),
        Case { has_fast_clock: true, ..paced("a rate, and a fast clock", &[&[Waiter], &[Waiter]]) },
    ]
}

/// Explores a case until all its states are judged, or `limit` of them.
pub(crate) fn explore(case: &Case, limit: usize) -> Report {
    let case = Rc::new(case.clone());
    let judge = |stage: &Stage, is_final: bool| {
        let state = stage.0.borrow();
        state.violation.clone().map_or(Ok(()), Err)?;
        if is_final { judge::check(&case, &state.world) } else { Ok(()) }
    };
    search(|| make_stage(&case), judge, Some(case.interruptions_max), limit)
}

fn make_stage(case: &Rc<Case>) -> Stage {
    let stage = Stage::default();
    stage.0.borrow_mut().world.has_clock = true;
    let spawn = |work: Work| {
        let case = Rc::clone(case);
        stage.spawn(async move |mock| {
            let engine = Engine { case: &case, mock: &mock };
            let done = match work {
                Work::Attempt(call, client) => engine.attempt(call, client).await,
                Work::Admit => engine.admit_all().await,
                Work::Cancel => engine.cancel(root_id(0)).await,
                Work::Release => engine.append(tag::registry()).await,
            };
            if let Err(stop) = done {
                mock.violated(format!("{work:?}: {stop}"));
            }
        });
    };

    for (call, clients) in case.calls.iter().enumerate() {
        clients.iter().for_each(|client| spawn(Work::Attempt(call, *client)));
    }
    (0..case.engines).for_each(|_| spawn(Work::Admit));
    case.is_cancelled.then(|| spawn(Work::Cancel));
    case.has_release.then(|| spawn(Work::Release));
    stage
}

/// What a strand does.
#[derive(Clone, Copy, Debug)]
enum Work {
    Attempt(usize, Client),
    Admit,
    Cancel,
    Release,
}

/// The engine of one strand.
struct Engine<'a> {
    case: &'a Case,
    mock: &'a Mock,
}

impl Case {
    fn limits(&self, view: &View) -> Limits {
        let at_once = if view.is_released { 1 } else { self.at_once };
        Limits { at_once, interval_ns: self.has_rate.then_some(TICK_NS) }
    }
}

impl Engine<'_> {
    fn view(&self, at: SeqNum) -> View {
        View::of(&self.mock.stage.0.borrow().world, at)
    }

    /// Appends a record that only has a tag.
    async fn append(&self, tag: Tag) -> Done<()> {
        let body = Body::Change { writes: Vec::new() };
        let entry =
            Entry { instance: InstanceId(0), run: RunId(0), init: None, argument_hash: None, body };
        let append = Append::of(&entry, vec![tag], Vec::new(), SeqNum::MAX);
        self.mock.append(append).await.map(drop).map_err(Stop::Ops)
    }

    /// Attempts a call until it has ended.
    async fn attempt(&self, call: usize, client: Client) -> Done<()> {
        let (mock, root) = (self.mock, root_id(call));
        let cursor = match client {
            Heir => mock.until(World::has_entered, root).await,
            Holder | Reader | Sleeper | Waiter | Retrier => mock.start(When::AtTail).await.0,
        };
        let view = self.view(cursor);
        let mut is_admitted = matches!(client, Holder | Reader | Sleeper)
            && view.lines.has_room(LINE, self.case.limits(&view).at_once)
            && !queue::may_have_sleepers(mock, LINE, cursor).await?;

        let (mut is_cancelled, seed) = (false, Some(Seed::default()));
        for _ in 0..ROUNDS_MAX {
            let request = (client != Heir).then(|| request(std::mem::take(&mut is_admitted)));
            let attempted = async {
                let ending =
                    match root::start(mock.clone(), Start { root, cursor, seed, request }).await? {
                        Started::Run(attempt) if is_cancelled => {
                            attempt.cancel_without_running().await?
                        }
                        Started::Run(attempt) => self.run(attempt, client).await?,
                        Started::Ended(_) | Started::Nothing => return Ok(()),
                    };
                mock.must_have_init(root);
                match ending.finish {
                    Some(mut finish) => finish.append().await,
                    None => Ok(()),
                }
            };
            match attempted.await {
                Ok(()) | Err(Stop::Ended(_)) => return Ok(()),
                Err(Stop::RunLost) => {}
                Err(Stop::Cancelled) => is_cancelled = true,
                Err(Stop::Asleep) => self.sleep(root).await?,
                Err(stop) => return Err(stop),
            }
        }
        mock.violated(format!("the call {call} never ends"));
        Ok(())
    }

    async fn run(&self, mut attempt: Box<Attempt<Mock>>, client: Client) -> Done<Ending<Mock>> {
        if attempt.is_waiter() {
            attempt.wait_in_line(suspension(Vec::new())).await?;
            return Err(Stop::RunLost);
        }
        if client == Sleeper && attempt.carried().journals.is_empty() {
            attempt.reach_end_of_round().await?;
            let (rest, at) = (Rest::Queued { since_ns: 0 }, self.mock.applied());
            attempt.suspend(rest, suspension(vec![1]), at, Vec::new()).await?;
            return Err(Stop::RunLost);
        }
        if client == Retrier {
            let reserve =
                async |at| queue::reserve(self.mock, LINE, TICK_NS, at, self.view(at).now_ns).await;
            while reserve(self.mock.applied()).await?.is_none() {}
        }

        let table = TableSpec::new(judge::COUNTER, Protocol::HalfmoonRead);
        let count = number(attempt.read(&table, b"k").await?.as_ref());
        if client != Reader {
            attempt.write(&table, b"k", Some(TestValue::small(&(count + 1).to_le_bytes()))).await?;
        }
        attempt.finish(Ok(TestValue::small(&[]))).await
    }

    /// Returns once a root that is suspended is awake again. A holder is woken by its own engine.
    async fn sleep(&self, root: InstanceId) -> Done<()> {
        let asleep = suspend::find(self.mock, root, self.mock.applied()).await?;
        if let Some(asleep) = asleep.filter(|it| matches!(it.image.rest, Rest::Queued { .. })) {
            return suspend::wake(self.mock, asleep, Reason::Changed).await.map(drop);
        }
        self.mock.until(World::is_awake, root).await;
        Ok(())
    }

    /// Clears the markers of the line, and lets time pass if none is due.
    async fn admit_all(&self) -> Done<()> {
        let mut is_ahead = self.case.has_fast_clock;
        for _ in 0..ROUNDS_MAX {
            let at = self.mock.until(World::has_line_marker, InstanceId(0)).await;
            let mut view = self.view(at);
            let markers: Vec<_> =
                view.table.iter().filter_map(|key| LineMarker::parse(key)).collect();
            let is_fast = markers[0].at_ns > view.now_ns && std::mem::take(&mut is_ahead);
            let now_ns = view.now_ns + if is_fast { TICK_NS } else { 0 };
            if markers[0].at_ns > now_ns {
                self.append(CLOCK).await?;
                continue;
            }

            let limits = self.case.limits(&view);
            let sight = Sight { at, now_ns, limits, head: &view.head(limits.at_once) };
            Box::pin(queue::clear_marker(self.mock, markers[0], &sight, |_| {})).await?;
        }
        self.mock.violated("the line keeps its markers".to_owned());
        Ok(())
    }

    async fn cancel(&self, root: InstanceId) -> Done<()> {
        let mut at = self.mock.until(World::has_entered, root).await;
        loop {
            let is_cancelled = match suspend::find(self.mock, root, at).await? {
                Some(asleep) => {
                    suspend::wake(self.mock, asleep, Reason::Cancelled).await? == Woke::Yes
                }
                None => root::cancel(self.mock, root, Cancel::AtOnce, at).await?,
            };
            if is_cancelled {
                return Ok(());
            }
            at = self.mock.applied();
        }
    }
}

pub(super) fn request(is_admitted: bool) -> Request<TestValue> {
    let ticket = Some(Ticket { is_admitted, ..Ticket::new(LINE) });
    Request {
        function: FunctionName::recorded("f"),
        version: [0; 32],
        input: Input { value: TestValue::small(&[]), fingerprint: 0 },
        mode: Mode::Halfmoon,
        keyed: false,
        read_only: false,
        trace: None,
        launch: Default::default(),
        provenance: Default::default(),
        lineage: Default::default(),
        queuing: Some(Box::new(Queuing { ticket, ..Queuing::default() })),
    }
}

pub(super) fn suspension(journals: Vec<u8>) -> Suspension {
    Suspension {
        engine: NodeId(1),
        needs: Vec::new(),
        journals: Some(journals),
        piece_bytes: 1024,
        trail: Vec::new(),
        failures: Failures::default(),
    }
}
