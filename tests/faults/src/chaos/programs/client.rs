//! A client that runs one program after the other, and checks each answer. It never gives up on an answer.

use std::fs::File;
use std::io::Write as _;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use halfmoon_cluster::http::Reply;
use halfmoon_programs::{Action, End, Op, Program, Report};
use serde_json::Value;

use super::draw::{self, Dice};
use super::{Account, KEEP_RESULTS, Programs};
use crate::chaos::plan::Random;
use crate::chaos::stage::{Stage, lock};
use crate::gateways::{ANSWER_WITHIN, text};

/// Pause between two programs.
const PAUSE: Duration = Duration::from_millis(60);
/// Pause between two requests that have to get the same answer.
const ASK_AGAIN_PAUSE: Duration = Duration::from_millis(300);
/// How long a client waits for a call without a key, which it cannot ask for again.
pub(super) const KEYLESS_WITHIN: Duration = Duration::from_secs(30);
/// How far the time of a call may be behind the clock. It is a second, and as much again for a busy machine.
const BEHIND_MAX: Duration = Duration::from_secs(2);
/// For this long after the start of its call, a key is sure to be valid.
const KEY_LASTS: Duration = KEEP_RESULTS.saturating_sub(BEHIND_MAX);
/// The key that some clients use again and again.
const REUSED_KEY: &str = "nightly";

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
    /// The cursor of the last answer, if it had one.
    cursor: Option<String>,
}

impl<'a> Client<'a> {
    pub(super) fn new(
        programs: &'a Programs,
        stage: &'a Stage,
        account: &'a Account,
        seed: u64,
    ) -> Self {
        Self { programs, stage, account, dice: Dice(Random(seed)), cursor: None }
    }

    /// Runs programs until the faults are over.
    pub(super) fn run(&mut self) -> anyhow::Result<()> {
        while !self.stage.is_over() {
            if self.account.client == 0 && self.programs.reuses_keys {
                self.reuse_key()?;
            } else if self.dice.one_in(5) {
                let ops = self.dice.reads();
                self.carry_out(ops, End::Look)?;
            } else {
                let end = if self.dice.one_in(10) { End::Fail } else { End::Succeed };
                let ops = self.dice.ops();
                self.carry_out(ops, end)?;
            }
            std::thread::sleep(PAUSE);
        }
        Ok(())
    }

    /// Does this client's share of all kinds of operations.
    pub(super) fn do_everything(&mut self) -> anyhow::Result<()> {
        let (share, shares) = (self.account.client as usize, super::CLIENTS as usize);
        let mut lists = self.dice.everything().into_iter().skip(share).step_by(shares);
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
        let id = reply.header("halfmoon-instance").context("an answer has no id")?;
        self.programs.count("uses of one key");

        let (mut answered, mut shown) = (Ok(()), Ok(()));
        while not_before.elapsed() < KEY_LASTS - ASK_AGAIN_PAUSE {
            let again = self.send("invoke", &program, Some(REUSED_KEY)).filter(is_final);
            let documents = self.stage.gateways.each(&format!("/v1/invocations/{id}"));
            if not_before.elapsed() < KEY_LASTS {
                answered = answered.and(again.map_or(Ok(()), |again| check_same(&reply, &again)));
                shown = shown.and(check_shown(&reply, &documents));
            }
            std::thread::sleep(ASK_AGAIN_PAUSE);
        }
        self.stage.note(answered);
        self.stage.note(shown);

        let retry = format!("/v1/invocations/{id}/retry");
        let reply = self.stage.gateways.post(&retry, &[], b"", ANSWER_WITHIN);
        if reply.is_some_and(|reply| reply.status == 202) {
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
        self.record(&format!("{number} ends: {} {}", answer.reply.status, text(&answer.reply)))?;
        let report = self.check(program, &answer).with_context(|| format!("program {number}"))?;
        anyhow::ensure!(
            report.values == expected,
            "program {number} has read {:?}, and not {expected:?}: {ops:?}",
            report.values
        );

        if *end != End::Look {
            lock(&self.account.ledger).answered = *number;
        }
        self.cursor = answer.reply.header("halfmoon-cursor").map(str::to_owned);
        self.stage.note_answer();
        self.programs.count("answered");
        Ok(answer)
    }

    /// Sends a program until it has a final answer. Some programs are first started without waiting.
    fn ask(&mut self, program: &Program, key: Option<&str>) -> anyhow::Result<Answer> {
        let mut not_before = Instant::now();
        if key.is_some() && self.dice.one_in(8) {
            self.send("start", program, key);
        }

        // Only a request without an answer can have begun the call unnoticed.
        let (stage, mut may_have_begun) = (self.stage, key != Some(REUSED_KEY));
        stage.insist(|| {
            if !may_have_begun && not_before.elapsed() > ANSWER_WITHIN {
                not_before = Instant::now() - ANSWER_WITHIN;
            }
            let reply = self.send("invoke", program, key);
            if key == Some(REUSED_KEY) && reply.as_ref().is_some_and(is_key_in_use) {
                anyhow::bail!("the key does not expire");
            }

            may_have_begun = true;
            let reply = reply.context("no answer")?;
            anyhow::ensure!(is_final(&reply), "no end: {} {}", reply.status, text(&reply));
            Ok(Answer { not_before, reply })
        })
    }

    /// Sends a program to one gateway, once. The call has to see what the programs before it have written.
    fn send(&mut self, verb: &str, program: &Program, key: Option<&str>) -> Option<Reply> {
        let order = match &self.cursor {
            Some(cursor) if !self.dice.one_in(4) => ("halfmoon-cursor", cursor.as_str()),
            Some(_) | None => ("halfmoon-consistency", "linearizable"),
        };
        let headers: Vec<_> = key.map(|key| ("idempotency-key", key)).into_iter().collect();
        let timeout = if key.is_some() { ANSWER_WITHIN } else { KEYLESS_WITHIN };

        let path = format!("/v1/functions/{}.run/{verb}", self.account.namespace);
        let body = serde_json::to_vec(program).ok()?;
        self.stage.gateways.post(&path, &[&headers[..], &[order]].concat(), &body, timeout)
    }

    /// Checks everything in an answer but the values that were read. Returns the report.
    fn check(&self, program: &Program, answer: &Answer) -> anyhow::Result<Report> {
        let Answer { not_before, reply } = answer;
        let unexpected = || format!("the answer is {} {}", reply.status, text(reply));
        let report = report(reply).with_context(unexpected)?;
        anyhow::ensure!(report.number == program.number, "it has another's answer: {report:?}");

        if report.is_repeat {
            anyhow::ensure!(not_before.elapsed() > KEY_LASTS, "it ran again under a valid key");
            self.programs.count("sent again after the key had expired");
        } else {
            anyhow::ensure!((reply.status == 422) == (program.end == End::Fail), unexpected());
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

/// Whether a request need not be sent again.
fn is_final(reply: &Reply) -> bool {
    !matches!(reply.status.as_u16(), 202 | 408 | 429 | 503)
}

fn is_key_in_use(reply: &Reply) -> bool {
    error(reply)["code"] == "key_reused"
}

/// The error in an answer. It is null if there is none.
fn error(reply: &Reply) -> Value {
    let mut body: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
    body.get_mut("error").map(Value::take).unwrap_or_default()
}

/// The report in the result or in the error of a program.
fn report(reply: &Reply) -> Option<Report> {
    match reply.status.as_u16() {
        200 => serde_json::from_slice(&reply.body).ok(),
        422 => serde_json::from_str(error(reply)["message"].as_str()?).ok(),
        _ => None,
    }
}

/// Checks that a request that was sent again has got the first answer.
fn check_same(first: &Reply, again: &Reply) -> anyhow::Result<()> {
    let is_same = again.status == first.status && report(again) == report(first);
    anyhow::ensure!(is_same, "an answer was {}, and is now {}", text(first), text(again));
    Ok(())
}

/// Checks that each engine that shows a call as finished shows the error that was its answer.
fn check_shown(answer: &Reply, documents: &[Option<Value>]) -> anyhow::Result<()> {
    for shown in documents.iter().flatten().filter(|shown| shown["state"] == "finished") {
        let is_same = shown["error"]["message"] == error(answer)["message"];
        anyhow::ensure!(is_same, "an answer was {}, but an engine shows {shown}", text(answer));
    }
    Ok(())
}
