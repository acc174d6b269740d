//! The stage of the exhaustive tests: the world, and the strands that run in it.
//!
//! The *world* is a log and a state store in memory. A *strand* is an attempt of a root or of a callee, or an
//! engine that changes a table. Each strand waits for one operation. The *explorer* (`explore.rs`) picks the
//! strand that goes on, and each such pick is a *move*.
//!
//! - An operation takes effect and is answered in one move. A strand that is slow after its answer behaves
//!   like one that is slow before its next operation, so this leaves out no interleaving.
//! - Some operations have an answer that no other strand can change, such as a read of the log up to a
//!   position. They are answered at once, and are no moves.
//! - When an attempt starts, the explorer chooses how much of the log the engine's index shows. After that,
//!   the index shows more only if it must (O2 and O3 in `ops.rs`).
//! - A strand does the same whenever it gets the same answers. So a hash of these answers, its *history*,
//!   stands for the state of the strand when states are compared.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};

use halfmoon_wire::{InstanceId, LocalId, SeqNum, Tag, ValueId, WriteRank};

use super::mock::Mock;
use super::world::{TestValue, World, hash_of};
use crate::following::{PendingCommits, Predecessors};
use crate::ops::{Append, AppendOutcome, Base, Cell, StreamRecord};
use crate::{Object, switching};

/// The error of an operation. There is none, because no operation fails here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Never {}

/// What a strand has asked for. The strand waits until the request is answered.
#[derive(Clone, Debug)]
pub(crate) enum Request {
    /// The start of an attempt, once [`When`] allows it. The answer is an initial cursor.
    Start(When),
    Append(Append),
    First(Tag),
    GetCell(Object),
    /// The write of a cell. The pair has the write's rank, and the position up to which the writer has
    /// applied the log.
    PutCell(Object, (WriteRank, SeqNum), Option<TestValue>),
    GetValue(Object, ValueId),
    PutValue(Object, ValueId, TestValue),
    Base(Object, SeqNum),
    /// A pause, in which other strands can go on.
    Pause,
    /// A wait until none of these commits is pending.
    Settled(Predecessors),
    /// A wait until all roots that began before this position have ended.
    Drained(SeqNum),
    /// A wait until no root uses the place that a table has left at this position.
    MayEmpty(SeqNum),
    /// A pause, after which the engine's index shows the log to its end.
    CatchUp,
    /// A wait until something holds for a root. After it, the engine's index shows the log to its end.
    Until(fn(&World, InstanceId) -> bool, InstanceId),
}

/// When an attempt of a root may start, and at which cursors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum When {
    /// At any time, on an engine whose index may lag behind the log by any number of records.
    Lagging,
    /// At any time, with the safe point as the cursor. This is for attempts that begin with a step, because
    /// their cursor makes no difference.
    AtOnce,
    /// Like `Lagging`, but not before the previous strand. The two attempts are alike, so the other order
    /// would show nothing new.
    Rival,
    /// At any time, on an engine whose index shows the log to its end.
    AtTail,
    /// When the Init of this root is in the log. The attempt takes the root over.
    Init(InstanceId),
    /// Like `Lagging`, once this root has replied.
    After(usize),
    /// Like `AtTail`, once this root has replied.
    AtTailAfter(usize),
    /// When the log has a detached root that no engine has taken up.
    Detached,
}

/// The answer to a [`Request`].
#[derive(Clone, Hash, Debug)]
pub(super) enum Answer {
    Cursor(SeqNum),
    Root(InstanceId),
    Outcome(AppendOutcome),
    First(StreamRecord),
    Cell(Option<Cell<TestValue>>),
    Value(Option<TestValue>),
    Base(Base<TestValue>),
    Done,
}

/// A strand of the stage.
pub(super) struct Strand {
    /// The name of the strand in hashes. A strand has the same name, whichever moves have led to it.
    pub(super) name: u64,
    /// The strand of the caller.
    pub(super) parent: Option<usize>,
    /// How many callees the strand has started.
    pub(super) children: u64,
    /// The code of the strand. `None`: the strand has ended, or runs at this moment.
    pub(super) task: Option<Task>,
    /// What the strand waits for.
    pub(super) request: Option<Request>,
    /// The answer that the strand has not taken yet.
    pub(super) answer: Option<Answer>,
    /// A hash of all answers so far.
    pub(super) history: u64,
    /// The index of the strand's engine shows the log at least up to here.
    pub(super) applied: SeqNum,
    /// The appends that the strand has sent in the background.
    pub(super) posts: Vec<Post>,
    /// Whether a callee has asked this root for its Init.
    pub(super) wants_init: bool,
    /// How many nonces the strand has got.
    pub(super) nonces: u64,
    /// Whether a test has crashed the strand.
    pub(super) crashed: bool,
}

/// The code of a strand.
pub(super) type Task = Pin<Box<dyn Future<Output = ()>>>;

/// A *post* is an append that a strand has sent in the background.
pub(super) struct Post {
    pub(super) append: Append,
    /// Set for a commit that others may follow.
    pub(super) local: Option<LocalId>,
    /// `None`: the append was not delivered yet.
    pub(super) outcome: Option<AppendOutcome>,
}

/// One thing that can happen next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Move {
    /// The request of a strand is answered. If several answers are possible, such as several initial cursors,
    /// `way` is the index of the chosen one.
    Answer { strand: usize, way: usize },
    /// An append that a strand has sent in the background is delivered.
    Post { strand: usize, post: usize },
    /// Garbage is collected.
    Collect,
}

impl Move {
    /// The strand that goes on by this move. `None`: garbage is collected.
    pub(crate) const fn strand(self) -> Option<usize> {
        match self {
            Self::Answer { strand, .. } | Self::Post { strand, .. } => Some(strand),
            Self::Collect => None,
        }
    }
}

/// The reply that an attempt of a root has given.
#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub(crate) struct Reply {
    pub(crate) root: usize,
    pub(crate) status: u8,
    /// What the root has observed. `None`: the root was cancelled, and the reply is taken from its Finish,
    /// which has no observations.
    pub(crate) observed: Option<Vec<super::program::Observed>>,
}

/// The state of a stage.
#[derive(Default)]
pub(crate) struct StageState {
    pub(crate) world: World,
    pub(super) strands: Vec<Strand>,
    /// The strands that can go on without a move.
    pub(super) runnable: Vec<usize>,
    pub(crate) replies: Vec<Reply>,
    /// What is wrong, if a strand has noticed something.
    pub(crate) violation: Option<String>,
    /// The detached roots that an engine has taken up.
    pub(crate) detached: BTreeSet<InstanceId>,
    /// The clock that all strands share. Each reading advances it by one.
    pub(super) clock: u64,
    /// Whether transactions wait for their reservation before they commit.
    pub(crate) has_reservations: bool,
    /// The object that nobody seems to have reserved all the same.
    pub(crate) uncontended: Option<Tag>,
    /// Whether each run that reads is wide.
    pub(crate) is_wide: bool,
    /// The attempts of roots that run on [the engine](super::following), and the pending commits of that.
    pub(super) on_engine: &'static [usize],
    pub(super) pending: Rc<RefCell<PendingCommits>>,
    /// Whether much time passes from one record to the next.
    pub(crate) is_slow: bool,
    /// Whether other strands may go on before each step that an attempt reads. Its index then catches up.
    pub(crate) has_slow_replays: bool,
    /// The strands that change tables.
    pub(crate) switchers: BTreeSet<usize>,
    /// The object whose unused place was emptied, and the beginning of the phase in which that was done.
    pub(crate) emptied: Option<(Object, SeqNum)>,
}

/// A stage. All of its strands share it.
#[derive(Clone, Default)]
pub(crate) struct Stage(pub(crate) Rc<RefCell<StageState>>);

impl Stage {
    /// Adds a strand without a task. Returns its index.
    pub(super) fn add(&self, name: u64, parent: Option<usize>, applied: SeqNum) -> usize {
        let mut state = self.0.borrow_mut();
        state.strands.push(Strand {
            name,
            parent,
            children: 0,
            task: None,
            request: None,
            answer: None,
            history: name,
            applied,
            posts: Vec::new(),
            wants_init: false,
            nonces: 0,
            crashed: false,
        });

        state.strands.len() - 1
    }

    /// Adds a strand with its task, and lets it go on until it waits.
    pub(crate) fn spawn<F>(&self, make: impl FnOnce(Mock) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        let count = self.0.borrow().strands.len() as u64;
        let strand = self.add(hash_of(&count), None, SeqNum::ZERO);
        let task = Box::pin(make(Mock::new(self.clone(), strand)));

        let mut state = self.0.borrow_mut();
        state.strands[strand].task = Some(task);
        state.runnable.push(strand);
        drop(state);
        self.run();
    }

    /// How many strands there are.
    pub(crate) fn strands(&self) -> usize {
        self.0.borrow().strands.len()
    }

    /// Crashes a strand. If `delivered`, the appends that it sent in the background reach the log. Otherwise,
    /// they are lost.
    #[cfg(test)]
    pub(crate) fn crash(&self, strand: usize, delivered: bool) {
        let mut state = self.0.borrow_mut();
        let posts = std::mem::take(&mut state.strands[strand].posts);
        for post in posts.iter().filter(|post| delivered && post.outcome.is_none()) {
            state.world.append(&post.append);
        }

        let strand = &mut state.strands[strand];
        strand.request = None;
        strand.crashed = true;
        let task = strand.task.take();
        drop(state);
        drop(task);
    }

    /// Frees the stage. Its tasks refer to it, so it would otherwise stay in memory.
    pub(crate) fn free(self) {
        let strands = std::mem::take(&mut self.0.borrow_mut().strands);
        drop(strands);
    }

    /// Polls strands until all of them wait.
    fn run(&self) {
        loop {
            let Some((strand, task)) = self.next_runnable() else { return };
            let Some(mut task) = task else { continue };
            let mut context = Context::from_waker(Waker::noop());
            let done = task.as_mut().poll(&mut context).is_ready();
            let mut state = self.0.borrow_mut();
            if done {
                state.wake_parent(strand);
            } else {
                state.strands[strand].task = Some(task);
            }
        }
    }

    /// The next strand that can go on, with its task. A strand that has ended has none.
    fn next_runnable(&self) -> Option<(usize, Option<Task>)> {
        let mut state = self.0.borrow_mut();
        let strand = state.runnable.pop()?;
        let task = state.strands[strand].task.take();
        Some((strand, task))
    }

    /// All moves that are possible now.
    pub(crate) fn moves(&self) -> Vec<Move> {
        let state = self.0.borrow();
        let mut moves = Vec::new();
        for (index, strand) in state.strands.iter().enumerate() {
            for (number, post) in strand.posts.iter().enumerate() {
                if post.outcome.is_none() {
                    moves.push(Move::Post { strand: index, post: number });
                }
            }
            if let Some(request) = &strand.request {
                let ways = state.ways(index, request);
                moves.extend((0..ways).map(|way| Move::Answer { strand: index, way }));
            }
        }

        if state.world.can_collect() {
            moves.push(Move::Collect);
        }

        moves
    }

    /// Makes a move, and lets the strand go on until it waits again.
    pub(crate) fn make_move(&self, chosen: Move) {
        let mut state = self.0.borrow_mut();
        match chosen {
            Move::Post { strand, post } => {
                let Post { append, local, .. } = &state.strands[strand].posts[post];
                let (append, local) = (append.clone(), *local);
                let outcome = state.append(strand, &append, local);
                let waiting = &mut state.strands[strand];
                waiting.applied = waiting.applied.max(newest_position_in(&outcome));
                waiting.history = hash_of(&(waiting.history, "post", &outcome));
                waiting.posts[post].outcome = Some(outcome);
                state.runnable.push(strand);
            }
            Move::Answer { strand, way } => {
                let request =
                    state.strands[strand].request.take().expect("the strand waits for an answer");
                let answer = state.answer(strand, &request, way);
                state.strands[strand].answer = Some(answer);
                state.runnable.push(strand);
            }
            Move::Collect => state.world.collect(),
        }

        drop(state);
        self.run();
    }

    /// Describes a move in words.
    pub(crate) fn describe(&self, chosen: Move) -> String {
        let state = self.0.borrow();
        match chosen {
            Move::Post { strand, post } => {
                format!(
                    "strand {strand}: posted {}",
                    describe_append(&state.strands[strand].posts[post].append)
                )
            }
            Move::Answer { strand, way } => match &state.strands[strand].request {
                Some(Request::Append(append)) => {
                    format!("strand {strand}: {}", describe_append(append))
                }
                Some(request) => format!("strand {strand}: {request:?} way {way}"),
                None => format!("strand {strand}: ?"),
            },
            Move::Collect => "garbage is collected".to_owned(),
        }
    }

    /// A hash of the state. States with the same hash have the same possible futures.
    pub(crate) fn fingerprint(&self) -> u64 {
        let state = self.0.borrow();
        hash_of(&(state.world.fingerprint(), state.hash_of_strands(), state.pending.borrow().ids()))
    }

    /// A hash of the state after a move. The hash is computed without making the move: what a strand does
    /// until it waits again depends only on its history and on the answer. The result can be compared with
    /// other results of this method, but not with those of [`Stage::fingerprint`].
    pub(crate) fn fingerprint_after(&self, chosen: Move) -> u64 {
        let state = self.0.borrow();
        let (strand, world, history, delivered) = match chosen {
            Move::Post { strand, post } => {
                let append = &state.strands[strand].posts[post].append;
                let outcome = state.world.judge(append);
                let world = state.world.fingerprint_after(&Request::Append(append.clone()));
                let history = hash_of(&(state.strands[strand].history, "post", &outcome));
                (strand, world, history, Some(post))
            }
            Move::Answer { strand, way } => {
                let request =
                    state.strands[strand].request.as_ref().expect("the strand waits for an answer");
                let world = state.world.fingerprint_after(request);
                let answer = state.predict(request, way);
                (strand, world, hash_of(&(state.strands[strand].history, &answer)), None)
            }
            Move::Collect => {
                return hash_of(&("collected", state.world.fingerprint(), state.hash_of_strands()));
            }
        };

        let waiting = &state.strands[strand];
        let strands = state
            .hash_of_strands()
            .wrapping_sub(waiting.hash(waiting.history, None))
            .wrapping_add(waiting.hash(history, delivered));
        hash_of(&("after", world, strands, state.pending.borrow().ids()))
    }
}

/// Describes an append in words.
fn describe_append(append: &Append) -> String {
    match crate::payload::Entry::decode(&append.payload) {
        Ok(entry) => format!(
            "append {:.4}… {}{:?} if {:?}",
            entry.instance.to_string(),
            if entry.init.is_some() { "Init + " } else { "" },
            entry.body,
            append.conditions.len(),
        ),
        Err(error) => error.to_string(),
    }
}

impl StageState {
    /// Whether a strand runs on the engine. A callee runs where its caller does.
    pub(super) fn is_on_engine(&self, strand: usize) -> bool {
        let parent = self.strands[strand].parent;
        parent.map_or(self.on_engine.contains(&strand), |parent| self.is_on_engine(parent))
    }

    /// Orders an append of a strand. The engine applies its record at once.
    fn append(&mut self, strand: usize, append: &Append, local: Option<LocalId>) -> AppendOutcome {
        let outcome = self.world.append(append);
        if let AppendOutcome::Appended(seq) = outcome {
            if self.is_on_engine(strand) {
                self.world.sent_by_engine.insert(seq, local);
            }
            self.pending.borrow_mut().apply(seq, local, append.tags.iter().copied());
        }
        outcome
    }

    /// Wakes the caller of a strand. Both are on one engine, so the caller's index shows what the callee's
    /// has shown.
    pub(super) fn wake_parent(&mut self, strand: usize) {
        let applied = self.strands[strand].applied;
        if let Some(parent) = self.strands[strand].parent {
            let caller = &mut self.strands[parent];
            caller.applied = caller.applied.max(applied);
            self.runnable.push(parent);
        }
    }

    /// A hash of the states of all strands: the sum of their hashes.
    fn hash_of_strands(&self) -> u64 {
        let hashes = self.strands.iter().map(|strand| strand.hash(strand.history, None));
        hashes.fold(0, u64::wrapping_add)
    }

    /// The number of ways in which a request can be answered now.
    fn ways(&self, strand: usize, request: &Request) -> usize {
        // A root can start at each position from the safe point to the end of the log. An engine whose index
        // ends before the safe point starts no roots, because it can never catch up.
        let starts = self.world.log.len() + 1 - record_count(self.world.safe());
        let replied = |root: usize| self.replies.iter().any(|reply| reply.root == root);
        match request {
            Request::Start(When::Lagging) => starts,
            Request::Start(When::Rival) => match &self.strands[strand - 1].request {
                Some(Request::Start(_)) => 0,
                Some(_) | None => starts,
            },
            Request::Start(When::AtTail | When::AtOnce) => 1,
            Request::Start(When::After(root)) => {
                if replied(*root) {
                    starts
                } else {
                    0
                }
            }
            Request::Start(When::AtTailAfter(root)) => usize::from(replied(*root)),
            Request::Start(When::Init(root)) => match self.world.init_of(*root) {
                Some(init) => self.world.log.len() + 1 - record_count(init),
                None => 0,
            },
            Request::Start(When::Detached) => usize::from(self.waiting_detached_root().is_some()),
            Request::First(tag) => usize::from(!self.world.stream(*tag).is_empty()),
            Request::Settled(commits) => usize::from(commits.are_settled()),
            Request::Until(holds, root) => usize::from(holds(&self.world, *root)),
            Request::Drained(since) => {
                let first = self.world.garbage.first_begun();
                usize::from(switching::is_drained(*since, self.world.safe(), first))
            }
            Request::MayEmpty(since) => {
                let first = self.world.garbage.first_begun();
                usize::from(switching::may_empty(*since, self.world.safe(), first))
            }
            // An engine that switches a table may write a cell after the safe point has passed `at`. In a
            // real cluster, such a write fails. On the stage no operation fails, so the write is never
            // answered.
            Request::PutCell(_, (_, at), _) if self.switchers.contains(&strand) => {
                usize::from(!self.world.is_late(*at))
            }
            Request::Append(_)
            | Request::GetCell(_)
            | Request::PutCell(..)
            | Request::GetValue(..)
            | Request::PutValue(..)
            | Request::Base(..)
            | Request::Pause
            | Request::CatchUp => 1,
        }
    }

    /// The answer that a request would get if it was answered now.
    fn predict(&self, request: &Request, way: usize) -> Answer {
        match request {
            Request::Start(When::Detached) => {
                Answer::Root(self.waiting_detached_root().expect("the move is possible"))
            }
            Request::Start(when) => Answer::Cursor(match when {
                When::Lagging | When::Rival | When::After(_) => {
                    SeqNum(self.world.safe().0 + way as u64)
                }
                When::Init(root) => {
                    SeqNum(self.world.init_of(*root).expect("the move is possible").0 + way as u64)
                }
                When::AtOnce => self.world.safe(),
                When::AtTail | When::AtTailAfter(_) | When::Detached => self.world.tail(),
            }),
            Request::Append(append) => Answer::Outcome(self.world.judge(append)),
            Request::CatchUp | Request::Drained(_) | Request::MayEmpty(_) | Request::Until(..) => {
                Answer::Cursor(self.world.tail())
            }
            Request::First(tag) => Answer::First(
                self.world.stream(*tag).into_iter().next().expect("the move is possible"),
            ),
            Request::GetCell(object) => Answer::Cell(self.world.cells.get(object).cloned()),
            Request::GetValue(object, id) => {
                Answer::Value(self.world.values.get(&(object.clone(), *id)).cloned())
            }
            Request::Base(object, cursor) => match self.world.base(object, *cursor) {
                Ok(base) => Answer::Base(base),
                Err(_) => Answer::Base(Base::TooOld),
            },
            Request::PutCell(..) | Request::PutValue(..) | Request::Pause | Request::Settled(_) => {
                Answer::Done
            }
        }
    }

    /// Answers a request of a strand, and carries out its effect.
    fn answer(&mut self, strand: usize, request: &Request, way: usize) -> Answer {
        let answer = self.predict(request, way);
        let applied = match &answer {
            Answer::Cursor(cursor) => *cursor,
            Answer::Root(root) => {
                self.detached.insert(*root);
                self.world.tail()
            }
            Answer::Outcome(outcome) => newest_position_in(outcome),
            Answer::First(found) => found.seq,
            Answer::Cell(_) | Answer::Value(_) | Answer::Base(_) | Answer::Done => SeqNum::ZERO,
        };

        match request {
            Request::Append(append) => drop(self.append(strand, append, None)),
            Request::PutCell(object, (rank, at), value) => {
                self.world.put_cell(object, *rank, *at, value.clone());
            }
            Request::PutValue(object, id, value) => {
                let applied = self.strands[strand].applied;
                self.world.put_value(object, *id, applied, value.clone());
            }
            Request::Start(_)
            | Request::First(_)
            | Request::GetCell(_)
            | Request::GetValue(..)
            | Request::Base(..)
            | Request::Pause
            | Request::Settled(_)
            | Request::Drained(_)
            | Request::MayEmpty(_)
            | Request::Until(..)
            | Request::CatchUp => {}
        }

        let strand = &mut self.strands[strand];
        strand.applied = strand.applied.max(applied);
        strand.history = hash_of(&(strand.history, &answer));
        answer
    }

    /// A detached root that is in the log, and that no engine has taken up.
    fn waiting_detached_root(&self) -> Option<InstanceId> {
        use crate::payload::{Body, Entry};
        self.world.log.iter().find_map(|record| {
            let entry = Entry::decode(&record.payload).ok()?;
            let Body::Detached(init) = entry.body else { return None };
            (!self.detached.contains(&init.root)).then_some(init.root)
        })
    }
}

/// A position in the log as a number of records.
fn record_count(seq: SeqNum) -> usize {
    usize::try_from(seq.0).expect("logs are short")
}

/// The newest record that an outcome shows.
fn newest_position_in(outcome: &AppendOutcome) -> SeqNum {
    match outcome {
        AppendOutcome::Appended(seq) => *seq,
        AppendOutcome::Conflict { winner: Some(winner), .. } => winner.seq,
        AppendOutcome::Conflict { .. } | AppendOutcome::Gap { .. } | AppendOutcome::RootGone => {
            SeqNum::ZERO
        }
    }
}

impl Strand {
    /// A hash of the strand's state, with `history` in place of its own. `delivered` is the index of one more
    /// post that counts as delivered.
    fn hash(&self, history: u64, delivered: Option<usize>) -> u64 {
        let posts = self.posts.iter().enumerate();
        let posts: Vec<bool> =
            posts.map(|(index, post)| post.outcome.is_some() || delivered == Some(index)).collect();
        hash_of(&(self.name, history, posts, self.crashed))
    }
}
