//! Checks functions. Every reply, and what is stored at the end, must be as if each root had run once, alone,
//! at its position in the log.
//!
//! The functions transfer money between accounts, add up all accounts (an *audit*), and increment counters. A
//! *workflow* increments two counters, and writes an object of its own twice.
//!
//! - A root has one reply, however often it is attempted and asked for.
//! - While the result of a root is kept, its idempotency key starts no other run. After that, the key may be
//!   used again. Then nothing of the old run answers for the new one: not its result, its callees, its side
//!   effect, or the root that it has started.
//! - Transfers are ordered by the records that have committed them. In this order, each transfer finds
//!   exactly the balances that the one before it has left.
//! - Every audit finds as much money as there was at first.
//! - Each increment of a counter returns a different number, and together they return 1, 2, 3 … without a
//!   gap.
//! - A call sees each increment that a client had been told of before the call was sent.
//! - A workflow and its callees read its object as the workflow has last written it. So does a *sleeper*,
//!   which is suspended in between. [`super::waits`] has the rules for the waits themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use halfmoon_wire::payload::{self, Body, Stored};
use halfmoon_wire::{InstanceId, RecordKind, RecordRef, SafePoint, SeqNum, tag};

use super::Judge;
use super::lineage::LineageLedger;
use super::queues::QueueLedger;
use super::schedule::{SCHEDULED, ScheduleLedger};
use super::waits::{Finding, WaitLedger};
use crate::shared::Shared;

// The rules, in the words in which a violation is reported.
const ONE_REPLY: &str = "a root has one reply";
const ONE_RUN: &str = "a root runs once for as long as its result is kept";
const NEW_RUN: &str = "nothing of a run answers for a later one with the same key";
const SERIAL: &str = "transactions are as if one after the other, in the order of the log";
const MONEY: &str = "money is neither made nor lost";
const COUNT: &str = "every increment counts once";
const FRESH: &str = "a call sees all that was acknowledged before it began";
const READS_OWN_WRITE: &str = "an object reads as it was written last";
const FINAL_STATE: &str = "what is left is what all roots together have done";

/// The result of a webhook that has changed nothing, and asks for another delivery. No other frees its key.
pub(crate) const PUT_OFF: &[u8] = b"503 text/plain\nnothing is done";

/// What a root is asked to do. The task decides how the root's reply is judged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Task {
    Transfer {
        from: u8,
        to: u8,
        amount: i64,
    },
    Audit,
    Increment {
        counter: u8,
    },
    /// Reads a counter. Before the root was sent, a client was told that the counter is `at_least` this.
    Peek {
        at_least: i64,
    },
    Workflow {
        first: u8,
        second: u8,
    },
    /// Starts a root that increments the counter. The reply is the id of that root.
    Delegate {
        counter: u8,
    },
    Sleeper {
        counter: u8,
    },
    Order,
    /// The program fails if it finds anything wrong.
    ChecksItself,
    /// Likewise, and it may be cancelled at any moment.
    Saga,
}

/// All requests to functions, and the replies.
pub(crate) struct Ledger {
    shared: Rc<Shared>,
    judge: Judge,
    bank: Bank,
    /// The roots that clients have asked for, or that other roots have started.
    roots: BTreeMap<InstanceId, Root>,
    /// The runs of each root that the log has, in order, and how they have ended. `None`: the run has not
    /// ended.
    runs: BTreeMap<InstanceId, Vec<Option<End>>>,
    /// The roots that have no reply yet, and are not forgotten.
    waiting: BTreeSet<InstanceId>,
    /// The function of each run that has not ended.
    unfinished: BTreeMap<InstanceId, String>,
    /// Those of them that were under way when an engine was evicted.
    past_eviction: BTreeSet<InstanceId>,
    /// The position of the last commit of each such run.
    commits: BTreeMap<InstanceId, SeqNum>,
    /// The highest number that a client was told of each counter, and the cursor of that reply.
    acknowledged: BTreeMap<u8, (i64, SeqNum)>,
    /// The highest time in the log, in ns since 1970.
    time_ns: u64,
    /// How long most members are set to keep results at least, in ns.
    keep_results_ns: u64,
    /// How much longer the last safe point promises to keep them, in ns.
    raised_by_ns: u64,
    /// The time of the log at that safe point.
    safe_point_ns: u64,
    waits: WaitLedger,
    schedules: [ScheduleLedger; SCHEDULED.len()],
    lineages: LineageLedger,
    queues: QueueLedger,
}

/// The objects that all roots share.
#[derive(Clone, Copy)]
pub(crate) struct Bank {
    /// The number of accounts.
    pub(crate) accounts: u8,
    /// The money that each account has at first.
    pub(crate) balance: i64,
    /// The number of counters. They begin at 0.
    pub(crate) counters: u8,
}

/// A root, and what clients were told of it.
struct Root {
    task: Task,
    /// The replies to clients, by the cursor that came with each. Different runs have different cursors.
    replies: BTreeMap<SeqNum, Vec<i64>>,
}

/// The end of a run, as its Finish record tells it.
struct End {
    cursor: SeqNum,
    /// The position of its last commit. The cursor is later if the root was suspended since.
    committed_at: Option<SeqNum>,
    reply: Vec<i64>,
    kept_until_ns: u64,
    /// The position at which the next run with the same key has begun.
    next_run_at: Option<SeqNum>,
}

/// A run that has ended, and whose task is known.
struct EndedRun<'a> {
    /// The record of the run's last commit, or else its cursor at its end.
    at: SeqNum,
    root: InstanceId,
    task: Task,
    reply: &'a [i64],
}

/// Decodes a reply, which is a list of numbers.
pub(crate) fn decode(bytes: &[u8]) -> Vec<i64> {
    let (words, _) = bytes.as_chunks::<8>();
    words.iter().map(|word| i64::from_le_bytes(*word)).collect()
}

impl Task {
    /// Whether the root is likely to be suspended.
    pub(crate) const fn is_patient(self) -> bool {
        matches!(self, Self::Sleeper { .. } | Self::Order | Self::ChecksItself | Self::Saga)
    }

    /// The counters that a root with this reply has incremented, each with its new number.
    fn increments(self, reply: &[i64]) -> Vec<(u8, i64)> {
        match (self, reply) {
            (Self::Increment { counter } | Self::Sleeper { counter }, [number, ..]) => {
                vec![(counter, *number)]
            }
            // The other numbers are the reads of the workflow's object, and the result of its side effect.
            (Self::Workflow { first, second }, [of_first, _, _, of_second, ..]) => {
                vec![(first, *of_first), (second, *of_second)]
            }
            _ => Vec::new(),
        }
    }

    /// For a `Delegate`, returns the root that it has started, and the task of that root. `reply` is the
    /// reply of the `Delegate`. `None` for all other tasks.
    fn started_root(self, reply: &[i64]) -> Option<(InstanceId, Self)> {
        let (Self::Delegate { counter }, [high, low]) = (self, reply) else { return None };
        let id = u128::from(high.cast_unsigned()) << 64 | u128::from(low.cast_unsigned());
        Some((InstanceId(id), Self::Increment { counter }))
    }
}

impl Ledger {
    pub(crate) fn new(shared: Rc<Shared>, judge: Judge, keep_results_ns: u64, bank: Bank) -> Self {
        Self {
            shared,
            judge,
            bank,
            roots: BTreeMap::new(),
            runs: BTreeMap::new(),
            waiting: BTreeSet::new(),
            unfinished: BTreeMap::new(),
            past_eviction: BTreeSet::new(),
            commits: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            time_ns: 0,
            keep_results_ns,
            raised_by_ns: 0,
            safe_point_ns: 0,
            waits: WaitLedger::default(),
            schedules: SCHEDULED.map(ScheduleLedger::of),
            lineages: LineageLedger::default(),
            queues: QueueLedger::default(),
        }
    }

    /// The ids of the roots that have a reply.
    pub(crate) fn ended(&self) -> impl Iterator<Item = InstanceId> + '_ {
        self.roots.iter().filter(|(_, root)| !root.replies.is_empty()).map(|(id, _)| *id)
    }

    /// The ids of the roots that have no reply yet.
    pub(crate) fn waiting(&self) -> impl ExactSizeIterator<Item = InstanceId> + '_ {
        self.waiting.iter().copied()
    }

    /// The roots with this task that have a run in the log which has not ended, each with the number of that
    /// run.
    pub(crate) fn running(&self, task: Task) -> impl Iterator<Item = (InstanceId, usize)> + '_ {
        let has_task = move |id: &&_| self.roots.get(id).is_some_and(|root| root.task == task);
        self.unfinished.keys().filter(has_task).map(|id| (*id, self.runs[id].len()))
    }

    /// The roots of this function that have a run in the log which has not ended.
    pub(crate) fn running_of(&self, function: &str) -> impl Iterator<Item = InstanceId> {
        self.unfinished.iter().filter(move |(_, name)| *name == function).map(|(id, _)| *id)
    }

    /// Whether an engine has died while this unfinished root was under way.
    pub(crate) fn is_past_eviction(&self, id: InstanceId) -> bool {
        self.past_eviction.contains(&id)
    }

    /// Whether the log has the end of the last run with this id.
    pub(crate) fn has_ended(&self, id: InstanceId) -> bool {
        self.has_run(id) && !self.unfinished.contains_key(&id)
    }

    /// Whether the log has had an Init with this id.
    pub(crate) fn has_run(&self, id: InstanceId) -> bool {
        self.runs.contains_key(&id)
    }

    /// Whether a root is likely to be suspended.
    pub(crate) fn is_patient(&self, id: InstanceId) -> bool {
        self.roots.get(&id).is_some_and(|root| root.task.is_patient())
    }

    /// The number of runs in the log that have not ended, of keys in the wait table, and of schedules.
    pub(crate) fn unfinished(&self) -> usize {
        self.unfinished.len() + self.waits.keys() + self.scheduled().count()
    }

    pub(crate) const fn time_ns(&self) -> u64 {
        self.time_ns
    }

    pub(crate) const fn waits(&self) -> &WaitLedger {
        &self.waits
    }

    /// The functions that have a schedule now.
    pub(crate) fn scheduled(&self) -> impl Iterator<Item = &'static str> {
        self.schedules.iter().filter_map(ScheduleLedger::deployed)
    }

    /// How many times an idempotency key was used again after its result was no longer kept.
    pub(crate) fn reused_keys(&self) -> u64 {
        self.runs.values().map(|runs| runs.len() as u64 - 1).sum()
    }

    /// The task of a root that is sent from now on, and reads this counter.
    pub(crate) fn peek(&self, counter: u8) -> Task {
        Task::Peek { at_least: self.acknowledged.get(&counter).map_or(0, |(number, _)| *number) }
    }

    /// A counter with an acknowledged increment whose reply is from after this position.
    pub(crate) fn incremented_after(&self, position: SeqNum) -> Option<u8> {
        self.acknowledged.iter().find(|(_, (_, at))| *at > position).map(|(counter, _)| *counter)
    }

    /// Notes that a client asks for a root, or that another root has started it.
    pub(crate) fn add_root(&mut self, id: InstanceId, task: Task) {
        self.roots.entry(id).or_insert_with(|| {
            self.waiting.insert(id);
            Root { task, replies: BTreeMap::new() }
        });
    }

    /// Judges the next record of the log.
    pub(crate) fn judge_record(&mut self, record: &RecordRef<'_>) {
        let before_ns = self.time_ns;
        self.time_ns = before_ns.max(record.time_ns());
        if record.kind() == RecordKind::SafePoint {
            self.note_safe_point(record);
        } else if record.kind() == RecordKind::Evict {
            self.past_eviction = self.unfinished.keys().copied().collect();
        }
        self.schedules.iter_mut().for_each(|schedule| schedule.note_deployment(record));
        let Ok(entry) = payload::Entry::decode(record.payload()) else { return };
        if record.kind() != RecordKind::Data {
            return;
        }

        let is_intent = record.tags().any(|place| place.tag() == tag::intent());
        // A checkpoint repeats the Init of a root that goes on.
        if is_intent && !matches!(entry.body, Body::Checkpoint { .. } | Body::Finish { .. }) {
            for init in entry.inits() {
                self.begin_run(init.root, record.seq(), before_ns);
                self.unfinished.insert(init.root, init.function.to_string());
            }
        }

        let found = self.schedules.iter_mut().try_for_each(|it| it.judge(record, &entry));
        let true_ns = self.shared.ordered_at(record.epoch(), record.seq()).unwrap_or(0);
        let found =
            self.waits.judge(record, &entry, true_ns).and(found).and(self.lineages.judge(&entry));
        let found = self.queues.judge(record, &entry).and(found);
        self.report_finding(found);
        if matches!(entry.body, Body::Commit { .. })
            && self.unfinished.contains_key(&entry.instance)
        {
            self.commits.insert(entry.instance, record.seq());
        }
        if is_intent && let Body::Finish { result, point, .. } = &entry.body {
            let reply = if let Stored::Inline(bytes) = result { decode(bytes) } else { vec![] };
            let kept_until_ns = match result {
                Stored::Inline(bytes) if bytes == PUT_OFF => 0,
                Stored::Inline(_) | Stored::Large(_) | Stored::Patched(_) => {
                    record.time_ns().saturating_add(self.keep_results_ns + self.raised_by_ns)
                }
            };
            let found = self.waits.end_run(entry.instance, &reply);
            self.report_finding(found);
            self.past_eviction.remove(&entry.instance);
            let committed_at = self.commits.remove(&entry.instance);
            self.end_run(
                entry.instance,
                End { cursor: point.cursor, committed_at, reply, kept_until_ns, next_run_at: None },
            );
        }
    }

    /// Notes how long a safe point promises to keep results. That holds for all that have not expired.
    fn note_safe_point(&mut self, record: &RecordRef<'_>) {
        let retention = SafePoint::parse(record.payload()).ok().and_then(|it| it.retention);
        let by_ns = retention.map_or(0, |it| it.keep_ns.saturating_sub(self.keep_results_ns));
        let before_ns = std::mem::replace(&mut self.raised_by_ns, by_ns);
        let expired_ns = std::mem::replace(&mut self.safe_point_ns, self.time_ns);
        if by_ns != before_ns {
            let ends = self.runs.values_mut().flatten().flatten();
            for end in ends.filter(|end| end.kept_until_ns > expired_ns) {
                end.kept_until_ns = end.kept_until_ns - before_ns + by_ns;
            }
        }
    }

    /// Notes that a root begins to run at a position, and judges whether it may. `now_ns` is the time of the
    /// log.
    fn begin_run(&mut self, root: InstanceId, at: SeqNum, now_ns: u64) {
        let runs = self.runs.entry(root).or_default();
        let may_begin = match runs.last_mut() {
            None => true,
            Some(None) => false,
            Some(Some(end)) => {
                end.next_run_at = Some(at);
                end.kept_until_ns <= now_ns
            }
        };
        runs.push(None);
        self.waits.begin_run(root);
        if !may_begin {
            self.report(ONE_RUN, format!("{root} begins a second run too early"));
        }
    }

    /// Notes that the last run of a root has ended.
    fn end_run(&mut self, root: InstanceId, end: End) {
        match self.runs.get_mut(&root).and_then(|runs| runs.last_mut()) {
            Some(run) if run.is_none() => {
                *run = Some(end);
                self.unfinished.remove(&root);
            }
            Some(_) | None => self.report(ONE_RUN, format!("{root} ends, but is not running")),
        }
    }

    /// Judges the answer "unknown" to a client that has asked about an accepted root. This is right only if
    /// the root has ended and its result is no longer kept. Then the root is marked as forgotten. Returns
    /// whether the answer is right.
    pub(crate) fn forget(&mut self, root: InstanceId) -> bool {
        let last = self.runs.get(&root).and_then(|runs| runs.last());
        let is_over = |end: &End| end.kept_until_ns <= self.time_ns;
        let is_forgotten = last.and_then(Option::as_ref).is_some_and(is_over);
        if is_forgotten {
            self.waiting.remove(&root);
        }
        is_forgotten
    }

    /// Judges the reply of a root to a client. Returns the id of the root that this one has started, if that
    /// was not known before.
    pub(crate) fn judge_reply(
        &mut self,
        id: InstanceId,
        reply: &[i64],
        cursor: SeqNum,
    ) -> Option<InstanceId> {
        let runs = self.runs.get(&id).map_or(1, Vec::len);
        let root = self.roots.get_mut(&id)?;
        if let Some(first) = root.replies.get(&cursor) {
            if first != reply {
                let what = format!("{id} is told {reply:?} at {cursor}, after {first:?}");
                self.report(ONE_REPLY, what);
            }
            return None;
        }

        root.replies.insert(cursor, reply.to_vec());
        self.waiting.remove(&id);
        let task = root.task;
        if root.replies.len() > runs {
            let what = format!("{id} has run {runs} times, and is told {:?}", root.replies);
            self.report(ONE_REPLY, what);
        }

        self.judge_content(id, task, reply);
        for (counter, number) in task.increments(reply) {
            let highest = self.acknowledged.entry(counter).or_insert((number, cursor));
            *highest = (number, cursor).max(*highest);
        }
        let (started, task) = task.started_root(reply)?;
        self.add_root(started, task);
        Some(started)
    }

    /// Judges which run the reply with this cursor is of. The engine had applied the log up to `applied` when
    /// the client asked.
    pub(crate) fn judge_age(&self, id: InstanceId, cursor: SeqNum, applied: SeqNum) {
        let mut ends = self.runs.get(&id).into_iter().flatten().flatten();
        let next_run_at = ends.rfind(|end| end.cursor == cursor).and_then(|end| end.next_run_at);
        if let Some(at) = next_run_at.filter(|at| *at <= applied) {
            self.report(
                NEW_RUN,
                format!("{id} has begun anew at {at}, and is told the reply at {cursor}"),
            );
        }
    }

    /// Checks that each run has a side effect of its own, and starts a root of its own. The increments of its
    /// callees are counted with all others.
    fn judge_own_effects(&self, runs: &[EndedRun<'_>]) {
        let mut effects = BTreeSet::new();
        let mut starts: BTreeMap<InstanceId, usize> = BTreeMap::new();
        for run in runs {
            if let (Task::Workflow { .. }, [.., effect]) = (run.task, run.reply)
                && !effects.insert((run.root, effect))
            {
                self.report(
                    NEW_RUN,
                    format!("two runs of {} have the side effect {effect}", run.root),
                );
            }
            if let Some((started, _)) = run.task.started_root(run.reply) {
                *starts.entry(started).or_default() += 1;
            }
        }

        for (started, count) in starts {
            let has_run = self.runs.get(&started).map_or(0, Vec::len);
            if has_run != count {
                self.report(
                    NEW_RUN,
                    format!("{started} was started {count} times, and has run {has_run} times"),
                );
            }
        }
    }

    /// Judges one reply by itself, without comparing it with others.
    fn judge_content(&self, root: InstanceId, task: Task, reply: &[i64]) {
        match (task, reply) {
            (Task::Audit, balances) => {
                let total: i64 = balances.iter().sum();
                let expected = i64::from(self.bank.accounts) * self.bank.balance;
                if total != expected {
                    self.report(MONEY, format!("{root} adds up {balances:?} to {total}"));
                }
            }
            // The pattern picks the three reads of the workflow's object from the reply: one after each
            // write, and one at the end.
            (Task::Workflow { .. }, [_, first, second, _, last, _]) => {
                if (*first, *second, *last) != (1, 2, 2) {
                    self.report(
                        READS_OWN_WRITE,
                        format!("{root} wrote 1, then 2, and is told {reply:?}"),
                    );
                }
            }
            (Task::Sleeper { .. }, [_, first, second, third, ..]) => {
                if (*first, *second, *third) != (1, 2, 3) {
                    self.report(
                        READS_OWN_WRITE,
                        format!("{root} counts to 3, and is told {reply:?}"),
                    );
                }
            }
            (Task::Peek { at_least }, [found]) => {
                if *found < at_least {
                    self.report(FRESH, format!("{root} finds {found}, and not {at_least}"));
                }
            }
            (Task::Order, [value, ..]) => {
                if *value != 0 && self.waits.promise(root) != Some(*value) {
                    self.report(READS_OWN_WRITE, format!("{root} finds {value} in its promise"));
                }
            }
            (Task::ChecksItself | Task::Saga, [_, ..])
            | (Task::Transfer { .. } | Task::Delegate { .. }, [_, _])
            | (Task::Increment { .. }, [_, ..]) => {}
            _ => self.report(ONE_REPLY, format!("{root} is told {reply:?}, which makes no sense")),
        }
    }

    /// Judges what is stored when everything has ended. `stored` has the counters, and then the accounts.
    pub(crate) fn judge_end(&self, stored: &[i64]) {
        self.judge_replies();
        let runs = self.ended_runs();
        self.judge_own_effects(&runs);
        let increments = Vec::from_iter(runs.iter().flat_map(|run| run.task.increments(run.reply)));
        let mut expected = Vec::new();
        for counter in 0..self.bank.counters {
            let mut found =
                Vec::from_iter(increments.iter().filter(|it| it.0 == counter).map(|it| it.1));
            found.sort_unstable();
            if !found.iter().copied().eq(1..=found.len() as i64) {
                self.report(COUNT, format!("increments of counter {counter} found {found:?}"));
            }
            expected.push(found.len() as i64);
        }

        expected.extend(self.replay_transfers(&runs));
        if stored != expected {
            self.report(FINAL_STATE, format!("{stored:?} is left, and not {expected:?}"));
        }
    }

    /// Judges the last value of the object that one workflow wrote.
    pub(crate) fn judge_object(&self, root: InstanceId, found: i64, expected: i64) {
        if found != expected {
            self.report(FINAL_STATE, format!("{root} has left {found}, and not {expected}"));
        }
    }

    /// Checks that the replies to clients are in the log. Only a root without a key may be missing there.
    fn judge_replies(&self) {
        for (id, root) in &self.roots {
            for (cursor, reply) in &root.replies {
                let is_right = match self.runs.get(id) {
                    Some(runs) => {
                        let mut ends = runs.iter().flatten();
                        ends.any(|end| end.cursor == *cursor && end.reply == *reply)
                    }
                    None => matches!(root.task, Task::Audit | Task::Peek { .. }),
                };
                if !is_right {
                    let what =
                        format!("{id} is told {reply:?} at {cursor}, but the log has no such end");
                    self.report(ONE_REPLY, what);
                }
            }
        }
    }

    /// All runs in the log that have ended, and whose tasks are known.
    fn ended_runs(&self) -> Vec<EndedRun<'_>> {
        let ends = |id| self.runs.get(&id).into_iter().flatten().flatten();
        let mut tasks: BTreeMap<_, _> = BTreeMap::new();
        for (id, root) in &self.roots {
            tasks.insert(*id, root.task);
        }
        // Roots that other roots have started are added, too, because perhaps no client has heard of them.
        for (id, root) in &self.roots {
            tasks.extend(ends(*id).filter_map(|end| root.task.started_root(&end.reply)));
        }

        let mut runs = Vec::new();
        for (root, task) in tasks {
            for end in ends(root) {
                let at = end.committed_at.unwrap_or(end.cursor);
                runs.push(EndedRun { at, root, task, reply: &end.reply });
            }
        }
        runs
    }

    /// Replays all transfers in the order of their records, and checks their replies. Returns the final
    /// balances.
    fn replay_transfers(&self, runs: &[EndedRun<'_>]) -> Vec<i64> {
        let mut runs: Vec<&EndedRun<'_>> = runs.iter().collect();
        runs.sort_by_key(|run| (run.at, run.root));

        let mut accounts = vec![self.bank.balance; usize::from(self.bank.accounts)];
        for EndedRun { at, root, task, reply } in runs {
            let Task::Transfer { from, to, amount } = *task else { continue };
            let [source, target] = **reply else { continue };
            accounts[usize::from(from)] -= amount;
            accounts[usize::from(to)] += amount;

            let told = (source, target);
            let found = (accounts[usize::from(from)], accounts[usize::from(to)]);
            if found != told {
                let what = format!("{root} moved {amount} at {at}: told {told:?}, not {found:?}");
                self.report(SERIAL, what);
            }
        }

        accounts
    }

    fn report_finding(&self, found: Result<(), Finding>) {
        if let Err((rule, what)) = found {
            self.report(rule, what);
        }
    }

    fn report(&self, rule: &'static str, what: String) {
        self.judge.report(self.shared.now(), rule, what);
    }
}
