//! A client that runs one program after the other, and checks each answer. It never gives up on an answer.

use std::fs::File;
use std::io::Write as _;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use halfmoon_api::invocations::{Invocation, Progress};
use halfmoon_api::{Error, ErrorCode, ErrorReply, Outcome, Request, Returned, header};
use halfmoon_cluster::returned;
use halfmoon_programs::{Action, End, Op, Program, Report};
use halfmoon_wire::limits::PIECES_MAX;

use super::draw::{self, Dice};
use super::{Account, KEEP_RESULTS, Programs};
use crate::chaos::plan::Random;
use crate::chaos::stage::{Stage, lock};
use crate::gateways::{ANSWER_WITHIN, Spreading};

/// A program that reads more than this for each piece of a journal gets no wait.
const READ_WITH_WAIT_MAX_BYTES: usize = 3 << 20;
/// Pause between two programs.
const PAUSE: Duration = Duration::from_millis(60);
/// Pause between two requests that have to get the same answer.
const ASK_AGAIN_PAUSE: Duration = Duration::from_millis(300);
/// How long a client waits for a call without a key, which it cannot ask for again.
pub(super) const KEYLESS_WITHIN: Duration = Duration::from_secs(30);
/// How far the time of a call may be behind the clock. It is a second, and as much again for a busy machine.
const BEHIND_MAX: Duration = Duration::from_secs(2);
/// For this long after the start of its call, a key is sure to be valid.
pub(super) const KEY_LASTS: Duration = KEEP_RESULTS.saturating_sub(BEHIND_MAX);
/// The key that some clients use again and again.
const REUSED_KEY: &str = "nightly";

/// An answer after which a request need not be sent again.
type Reply = Result<Returned, Box<ErrorReply>>;

/// The answer to a program.
struct Answer {
    /// The time before which the call cannot have begun.
    not_before: Instant,
    reply: Reply,
}

pub(super) struct Client<'a> {
    programs: &'a Programs,
    stage: &'a Stage,
    account: &'a Account,
    dice: Dice,
    route: Route,
}

/// How a client reaches the engines.
enum Route {
    /// It asks them in turn. Some calls are sequential, with the cursor of the last answer, if that had one.
    InTurn { cursor: Option<u64> },
    /// It leaves that to the library.
    Spread(Box<Spreading>),
}

impl<'a> Client<'a> {
    pub(super) fn new(
        programs: &'a Programs,
        stage: &'a Stage,
        account: &'a Account,
        seed: u64,
    ) -> Self {
        let route = match account.client {
            1 => Route::Spread(Box::new(stage.gateways.spreading())),
            _ => Route::InTurn { cursor: None },
        };
        Self { programs, stage, account, dice: Dice(Random(seed)), route }
    }

    /// Runs programs until the faults are over.
    pub(super) fn run(&mut self) -> anyhow::Result<()> {
        while !self.stage.is_over() {
            if self.account.client == 0 {
                self.reuse_key()?;
            } else if self.dice.one_in(5) {
                let ops = self.dice.reads();
                self.carry_out(ops, End::Look)?;
            } else {
                let end = if self.dice.one_in(10) { End::Fail } else { End::Succeed };
                let mut ops = self.dice.ops();
                if self.dice.one_in(3) {
                    self.dice.add_changes(&mut ops);
                }
                let may_wait = Programs::has_waits(self.account.namespace);
                if self.dice.one_in(2) {
                    let fits =
                        lock(&self.account.ledger).bytes_read_by(&ops) <= READ_WITH_WAIT_MAX_BYTES;
                    self.dice.add_tally(&mut ops, may_wait && fits);
                }
                if self.dice.one_in(8) {
                    ops.insert(self.dice.0.index(ops.len() + 1), Op::WideTransaction);
                }
                if may_wait {
                    let mut with_wait = ops.clone();
                    self.dice.add_wait(&mut with_wait);
                    if lock(&self.account.ledger).bytes_read_by(&with_wait)
                        <= PIECES_MAX * READ_WITH_WAIT_MAX_BYTES
                    {
                        ops = with_wait;
                    }
                }
                self.carry_out(ops, end)?;
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Does this client's share of all kinds of operations.
    pub(super) fn do_everything(&mut self) -> anyhow::Result<()> {
        let (share, shares) = (self.account.client as usize, super::CLIENTS as usize);
        let mut lists = self.dice.everything();
        if Programs::has_waits(self.account.namespace) {
            lists.push(vec![Op::Sleep(500), Op::Promise(500)]);
        }
        let mut lists = lists.into_iter().skip(share).step_by(shares);
        lists.try_for_each(|ops| self.carry_out(ops, End::Succeed))
    }

    pub(super) fn delete_everything(&mut self) -> anyhow::Result<()> {
        self.carry_out(draw::with_all_objects(Action::Delete), End::Succeed)
    }

    /// Runs a program under a key of its own. A program that only reads may have no key.
    fn carry_out(&mut self, ops: Vec<Op>, end: End) -> anyhow::Result<()> {
        let program = self.program(ops, end);
        let has_key = end != End::Look || self.dice.one_in(2);
        let key = has_key.then(|| format!("{}-{}", program.client, program.number));
        self.call(&program, key.as_deref()).map(drop)
    }

    /// Runs a program that fails, under the key of the program before. While the key is valid, the answer has
    /// to stay the same. Then the call is retried, so that the result of the retry outlives the key.
    fn reuse_key(&mut self) -> anyhow::Result<()> {
        let ops = [vec![Op::Uuid, Op::Random, Op::Spawn], self.dice.ops()].concat();
        let program = self.program(ops, End::Fail);
        let Answer { not_before, reply } = self.call(&program, Some(REUSED_KEY))?;
        let id =
            reply.as_ref().map_or_else(|error| error.id.as_deref(), |returned| Some(&returned.id));
        let id = id.filter(|id| !id.is_empty()).context("an answer has no id")?;
        self.programs.count("uses of one key");

        let (mut answered, mut shown) = (Ok(()), Ok(()));
        while not_before.elapsed() < KEY_LASTS - ASK_AGAIN_PAUSE {
            let again = self.send(Request::invoke, &program, Some(REUSED_KEY)).ok();
            let documents = self.stage.gateways.each(Request::invocation(id));
            if not_before.elapsed() < KEY_LASTS {
                answered = answered.and(again.map_or(Ok(()), |again| check_same(&reply, &again)));
                shown = shown.and(check_shown(&reply, &documents));
            }
            std::thread::sleep(ASK_AGAIN_PAUSE);
        }
        self.stage.note(answered);
        self.stage.note(shown);

        if let Ok(Outcome::Running(_)) =
            self.stage.gateways.call(Request::retry_with_effects(id), ANSWER_WITHIN)
        {
            self.programs.count("retries");
        }
        Ok(())
    }

    fn program(&mut self, ops: Vec<Op>, end: End) -> Program {
        let number = lock(&self.account.ledger).number + 1;
        Program { client: self.account.client, number, ops, end, padding: self.dice.padding() }
    }

    /// Runs a program, and checks its answer.
    fn call(&mut self, program: &Program, key: Option<&str>) -> anyhow::Result<Answer> {
        let expected = lock(&self.account.ledger).begin(program);
        let Program { number, ops, end, .. } = program;
        self.record(&format!("{number} begins: {ops:?}, {end:?}"))?;

        let answer =
            self.ask(program, key).with_context(|| format!("program {number}, {ops:?}"))?;
        self.record(&format!("{number} ends: {}", text(&answer.reply)))?;
        let report = self.check(program, &answer).with_context(|| format!("program {number}"))?;
        anyhow::ensure!(
            report.values == expected,
            "program {number} has read {:?}, and not {expected:?}: {ops:?}",
            report.values
        );

        if *end != End::Look {
            lock(&self.account.ledger).answered = *number;
        }
        match (&mut self.route, &answer.reply) {
            (Route::InTurn { cursor }, Ok(returned)) => *cursor = Some(returned.cursor),
            (Route::InTurn { cursor }, Err(error)) => *cursor = error.cursor,
            (Route::Spread(_), _) => self.programs.count("answered to a client that spreads"),
        }
        self.stage.note_answer();
        self.programs.count("answered");
        if ops.iter().any(|op| matches!(op, Op::Sleep(_) | Op::Promise(_))) {
            self.programs.count("answered after a wait");
        }
        Ok(answer)
    }

    /// Sends a program until it has a final answer. Some programs are first started without waiting.
    fn ask(&mut self, program: &Program, key: Option<&str>) -> anyhow::Result<Answer> {
        let mut not_before = Instant::now();
        if key.is_some() && self.dice.one_in(8) {
            // Whatever the answer is, the request below gets the result.
            self.send(Request::start, program, key).ok();
        }

        // Only a request without an answer can have begun the call unnoticed.
        let (stage, mut may_have_begun) = (self.stage, key != Some(REUSED_KEY));
        stage.insist(|| {
            if !may_have_begun && not_before.elapsed() > ANSWER_WITHIN {
                not_before = Instant::now() - ANSWER_WITHIN;
            }
            let reply = self.send(Request::invoke, program, key);
            if key == Some(REUSED_KEY) && reply.as_ref().is_ok_and(is_key_in_use) {
                anyhow::bail!("the key does not expire");
            }

            may_have_begun = true;
            Ok(Answer { not_before, reply: reply.context("no end")? })
        })
    }

    /// Sends a program to one gateway, once. The call has to see what the programs before it have written. It
    /// is an error if there is no answer, or none that is final.
    fn send(
        &mut self,
        request: fn(&str, Vec<u8>) -> Request<Outcome>,
        program: &Program,
        key: Option<&str>,
    ) -> anyhow::Result<Reply> {
        let call =
            request(&format!("{}.run", self.account.namespace), serde_json::to_vec(program)?);
        let (call, within) = match key {
            Some(key) => (call.key(key), ANSWER_WITHIN),
            None => (call, KEYLESS_WITHIN),
        };

        let call = match self.route {
            Route::InTurn { cursor: Some(cursor) } if self.dice.one_in(4) => {
                call.header(header::CONSISTENCY, "sequential").cursor(cursor)
            }
            Route::InTurn { .. } | Route::Spread(_) => call,
        };
        let outcome = match &self.route {
            Route::InTurn { .. } => self.stage.gateways.call(call, within),
            Route::Spread(client) => client.call(call, within),
        };
        match outcome {
            Err(Error::Answered(error)) if !matches!(error.status, 408 | 429 | 503) => {
                Ok(Err(error))
            }
            outcome => Ok(Ok(returned(outcome?)?)),
        }
    }

    /// Checks everything in an answer but the values that were read. Returns the report.
    fn check(&self, program: &Program, answer: &Answer) -> anyhow::Result<Report> {
        let Answer { not_before, reply } = answer;
        let unexpected = || format!("the answer is {}", text(reply));
        let report = report(reply).with_context(unexpected)?;
        anyhow::ensure!(report.number == program.number, "it has another's answer: {report:?}");

        if report.is_repeat {
            anyhow::ensure!(not_before.elapsed() > KEY_LASTS, "it ran again under a valid key");
            self.programs.count("sent again after the key had expired");
        } else {
            anyhow::ensure!(reply.is_err() == (program.end == End::Fail), unexpected());
        }

        // The state is as the model has it even so, and the client can go on.
        let mut earlier = lock(&self.programs.drawn);
        if let Some(drawn) = report.drawn.iter().find(|drawn| !earlier.insert((*drawn).clone())) {
            self.stage.note_wrong(format!("two calls have drawn {drawn}"));
        }
        drop(earlier);

        let now = SystemTime::now().duration_since(UNIX_EPOCH)?;
        let earliest = now - not_before.elapsed() - BEHIND_MAX;
        for time in report.times_ns.iter().copied().map(Duration::from_nanos) {
            anyhow::ensure!(time <= now, "its time is {:?} ahead", time - now);
            anyhow::ensure!(time >= earliest, "its time is {:?} too early", earliest - time);
        }
        Ok(report)
    }

    /// Adds a line to the history of this client.
    fn record(&self, line: &str) -> anyhow::Result<()> {
        let name = format!("history-{}-{}", self.account.namespace, self.account.client);
        let path = self.stage.setup.folder.join(name);
        let mut file = File::options().create(true).append(true).open(path)?;
        Ok(writeln!(file, "{:.2} s: {line}", self.stage.now().as_secs_f64())?)
    }
}

fn is_key_in_use(reply: &Reply) -> bool {
    reply.as_ref().is_err_and(|error| error.problem.code == ErrorCode::KeyReused)
}

/// An answer, for messages.
fn text(reply: &Reply) -> String {
    match reply {
        Ok(returned) => format!("200 {}", String::from_utf8_lossy(&returned.result)),
        Err(error) => format!("{} {}: {}", error.status, error.problem.code, error.problem),
    }
}

/// The report in the result or in the error of a program.
fn report(reply: &Reply) -> Option<Report> {
    match reply {
        Ok(returned) => serde_json::from_slice(&returned.result).ok(),
        Err(error) if error.status == 422 => serde_json::from_str(&error.problem.message).ok(),
        Err(_) => None,
    }
}

/// Checks that a request that was sent again has got the first answer.
fn check_same(first: &Reply, again: &Reply) -> anyhow::Result<()> {
    let is_same = again.is_ok() == first.is_ok() && report(again) == report(first);
    anyhow::ensure!(is_same, "an answer was {}, and is now {}", text(first), text(again));
    Ok(())
}

/// Checks that each engine that shows a call as finished shows the error that was its answer.
fn check_shown(answer: &Reply, documents: &[Option<Invocation>]) -> anyhow::Result<()> {
    let answered = answer.as_ref().err().map(|error| &error.problem.message);
    for shown in documents.iter().flatten() {
        if let Progress::Finished { end, .. } = &shown.progress {
            let is_same = end.as_ref().err().map(|problem| &problem.message) == answered;
            anyhow::ensure!(
                is_same,
                "an answer was {}, but an engine shows {shown:?}",
                text(answer)
            );
        }
    }
    Ok(())
}
