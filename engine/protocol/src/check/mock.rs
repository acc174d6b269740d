//! The mock of the log and the state store, as one strand uses them. Most operations are requests to the
//! stage. The explorer decides when each one is answered. `check.rs` explains these words.

use std::cell::{Cell as Slot, RefCell};
use std::collections::BTreeSet;
use std::future::Future;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use halfmoon_wire::{InstanceId, LocalId, RunId, SeqNum, Tag, ValueId, WriteRank};

use super::books;
use super::stage::{Answer, Never, Post, Request, Stage, When};
use super::world::{TestValue, World, hash_of};
use crate::following::{PendingCommits, Predecessors};
use crate::ops::{Append, AppendOutcome, Base, Cell, StreamRecord};
use crate::reservations::{Access, Reservation};
use crate::{HOLD_MAX_NS, Object, Ops};

/// The operations of one strand.
#[derive(Clone)]
pub(crate) struct Mock {
    pub(crate) stage: Stage,
    pub(crate) strand: usize,
    pending: Rc<RefCell<PendingCommits>>,
}

/// A request of a strand, as the future of its answer.
struct Question<'a> {
    mock: &'a Mock,
    /// The request, until the strand has made it.
    request: Slot<Option<Request>>,
}

/// A background append of a strand.
pub(crate) struct Posted {
    mock: Mock,
    index: usize,
}

/// A reservation that is always free. The explorer may let other strands go on before it gives out the
/// reservation.
pub(crate) struct MockReservation {
    mock: Mock,
    reserved: BTreeSet<Tag>,
}

impl Reservation for MockReservation {
    type Error = Never;

    fn begin_run(&mut self) {}

    fn is_contended(&self, object: Tag, _: Access) -> bool {
        let stage = self.mock.stage.0.borrow();
        stage.has_reservations
            && stage.uncontended != Some(object)
            && !self.reserved.contains(&object)
    }

    fn is_held(&self) -> bool {
        !self.reserved.is_empty()
    }

    fn is_awaited(&self) -> bool {
        false
    }

    async fn reserve<'a>(
        &mut self,
        objects: impl Iterator<Item = (&'a Object, Access)> + Clone,
    ) -> Result<(), Never> {
        if objects.clone().all(|(_, access)| access == Access::Write) {
            return Ok(());
        }
        let objects = objects.map(|(object, _)| object);
        let is_new = objects.clone().any(|object| self.is_contended(object.tag(), Access::Change));
        if is_new || self.mock.is_on_engine() {
            self.mock.ask(Request::CatchUp).await;
        }
        self.reserved.extend(objects.map(Object::tag));
        Ok(())
    }

    fn note_meeting(&self, _: Tag) {}

    fn has_met(&self, _: Tag) -> bool {
        // An heir knows nothing of what has happened at the engine.
        self.mock.is_on_engine()
    }

    fn hand_on(&mut self) {}

    fn lose(&mut self) -> bool {
        if !self.mock.is_on_engine() {
            self.reserved.clear();
        }
        true
    }

    fn finish(self) {}
}

impl Future for Question<'_> {
    type Output = Answer;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Answer> {
        let mut state = self.mock.stage.0.borrow_mut();
        let strand = &mut state.strands[self.mock.strand];
        if let Some(request) = self.request.take() {
            strand.request = Some(request);
        }
        strand.answer.take().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Future for Posted {
    type Output = Result<AppendOutcome, Never>;

    fn poll(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Self::Output> {
        let mut state = self.mock.stage.0.borrow_mut();
        let strand = &mut state.strands[self.mock.strand];
        let post = &strand.posts[self.index];
        match &post.outcome {
            None => Poll::Pending,
            Some(outcome) => Poll::Ready(Ok(outcome.clone())),
        }
    }
}

impl Mock {
    pub(super) fn new(stage: Stage, strand: usize) -> Self {
        let state = stage.0.borrow();
        let pending =
            if state.is_on_engine(strand) { Rc::clone(&state.pending) } else { Rc::default() };
        drop(state);
        Self { stage, strand, pending }
    }

    fn is_on_engine(&self) -> bool {
        self.stage.0.borrow().is_on_engine(self.strand)
    }

    fn post_as(&self, append: Append, local: Option<LocalId>) -> Posted {
        let mut state = self.stage.0.borrow_mut();
        let posts = &mut state.strands[self.strand].posts;
        posts.push(Post { append, local, outcome: None });
        Posted { mock: self.clone(), index: posts.len() - 1 }
    }

    fn ask(&self, request: Request) -> Question<'_> {
        Question { mock: self, request: Slot::new(Some(request)) }
    }

    /// Returns a value that the strand has looked up without a request. The value is hashed into the strand's
    /// history, so that states with different values count as different.
    pub(crate) fn noted<T: std::hash::Hash>(&self, value: T) -> T {
        let strand = &mut self.stage.0.borrow_mut().strands[self.strand];
        strand.history = hash_of(&(strand.history, &value));
        value
    }

    /// Waits until an attempt of a root may start. Returns its initial cursor, and the root's id if it is
    /// detached.
    pub(crate) async fn start(&self, when: When) -> (SeqNum, Option<InstanceId>) {
        if when == When::AtOnce && !self.collects() {
            return (SeqNum::ZERO, None);
        }
        let answer = self.ask(Request::Start(when)).await;
        if let Answer::Root(root) = answer {
            return (SeqNum::ZERO, Some(root));
        }
        let Answer::Cursor(cursor) = answer else {
            unreachable!("the answer has the kind of the request")
        };
        (cursor, None)
    }

    /// Lets other strands go on.
    pub(crate) async fn pause(&self) {
        self.ask(Request::Pause).await;
    }

    /// Lets garbage be collected before this strand reads the log. Nothing else can change what the read
    /// finds.
    async fn pause_for_collection(&self) {
        if self.collects() {
            self.pause().await;
        }
    }

    /// Waits until all roots that began before `since` have ended, and applies the log to its end.
    pub(crate) async fn drained(&self, since: SeqNum) {
        self.ask(Request::Drained(since)).await;
    }

    /// Waits until no root uses the place that a table has left at `since`, and applies the log to its end.
    pub(crate) async fn may_empty(&self, since: SeqNum) {
        self.ask(Request::MayEmpty(since)).await;
    }

    /// Whether garbage is collected.
    pub(crate) fn collects(&self) -> bool {
        self.stage.0.borrow().world.garbage.collects
    }

    /// Applies the log to its end, and returns that position.
    pub(crate) async fn catch_up(&self) -> SeqNum {
        let Answer::Cursor(tail) = self.ask(Request::CatchUp).await else {
            unreachable!("the answer has the kind of the request")
        };
        tail
    }

    /// Waits until something holds for a root, applies the log to its end, and returns that position.
    pub(crate) async fn until(
        &self,
        holds: fn(&World, InstanceId) -> bool,
        root: InstanceId,
    ) -> SeqNum {
        self.ask(Request::Until(holds, root)).await;
        self.applied_position()
    }

    /// How many checkpoints the log has had.
    pub(crate) fn checkpoints(&self) -> usize {
        let count = self.stage.0.borrow().world.counts.checkpoints;
        self.noted(count)
    }

    /// Whether the log has ever had the end of this root.
    pub(crate) fn has_finished(&self, root: InstanceId) -> bool {
        self.stage.0.borrow().world.has_finished(root)
    }

    /// Whether the log has an Init of this root and no end.
    pub(crate) fn is_unfinished(&self, root: InstanceId) -> bool {
        self.stage.0.borrow().world.is_unfinished(root)
    }

    /// The position up to which the local index shows the log. It is at least the start of the log, because
    /// an engine that lags further behind makes no more attempts.
    pub(crate) fn applied_position(&self) -> SeqNum {
        let state = self.stage.0.borrow();
        if state.is_on_engine(self.strand) {
            return state.world.tail();
        }
        state.strands[self.strand].applied.max(state.world.garbage.start())
    }

    /// Runs a callee as a strand of its own.
    pub(crate) fn spawn<F>(&self, make: impl FnOnce(Self) -> F)
    where
        F: Future<Output = ()> + 'static,
    {
        let (name, applied) = {
            let strand = &mut self.stage.0.borrow_mut().strands[self.strand];
            strand.children += 1;
            (hash_of(&(strand.name, strand.children)), strand.applied)
        };
        let strand = self.stage.add(name, Some(self.strand), applied);
        let task = Box::pin(make(Self::new(self.stage.clone(), strand)));
        let mut state = self.stage.0.borrow_mut();
        state.strands[strand].task = Some(task);
        state.runnable.push(strand);
    }

    /// Wakes the caller of this strand, so that it looks for the outcome.
    pub(crate) fn wake_parent(&self) {
        self.stage.0.borrow_mut().wake_parent(self.strand);
    }

    /// Whether a callee has asked for Init since the last call.
    pub(crate) fn take_wants_init(&self) -> bool {
        std::mem::take(&mut self.stage.0.borrow_mut().strands[self.strand].wants_init)
    }

    /// Checks that Init is durable, because an effect happens now.
    pub(crate) fn must_have_init(&self, root: InstanceId) {
        let mut state = self.stage.0.borrow_mut();
        if state.world.init_of(root).is_none() && !state.world.has_finished(root) {
            state.violation.get_or_insert("an effect before Init".to_owned());
        }
    }

    /// Notes that something is wrong. Only the first report counts.
    pub(crate) fn violated(&self, what: String) {
        self.stage.0.borrow_mut().violation.get_or_insert(what);
    }
}

impl Ops for Mock {
    type Value = TestValue;
    type Error = Never;
    type Posted = Posted;
    type KeptRoot = std::future::Ready<Result<Option<Vec<u8>>, Never>>;
    type Reservation = MockReservation;

    async fn append(&self, append: Append) -> Result<AppendOutcome, Never> {
        let answer = self.ask(Request::Append(append)).await;
        let Answer::Outcome(outcome) = answer else {
            unreachable!("the answer has the kind of the request")
        };
        Ok(outcome)
    }

    fn post(&self, append: Append) -> Posted {
        self.post_as(append, None)
    }

    fn send_commit(
        &self,
        append: Append,
        _: bool,
    ) -> (Option<LocalId>, impl Future<Output = Result<AppendOutcome, Never>>) {
        let local = Some(LocalId(hash_of(&self.nonce())));
        (local, self.post_as(append, local))
    }

    fn pending(&self) -> &RefCell<PendingCommits> {
        if self.is_on_engine() {
            self.noted(self.pending.borrow().ids());
        }
        &self.pending
    }

    async fn until_settled(&self, commits: &Predecessors) {
        if !commits.are_settled() {
            self.ask(Request::Settled(commits.clone())).await;
        }
    }

    fn tag_end(&self, tag: Tag) -> (u64, SeqNum) {
        let last = self.stage.0.borrow().world.last(tag, self.applied_position());
        self.noted(last.map_or((0, SeqNum::ZERO), |last| (last.place + 1, last.seq)))
    }

    async fn latest(&self, tag: Tag, max: SeqNum) -> Result<Option<StreamRecord>, Never> {
        self.pause_for_collection().await;
        let found = self.stage.0.borrow().world.last(tag, max.min(self.applied_position()));
        Ok(self.noted(found))
    }

    async fn at_place(&self, tag: Tag, place: u64) -> Result<Option<StreamRecord>, Never> {
        if self.stage.0.borrow().has_slow_replays {
            self.catch_up().await;
        }
        let found = self.stage.0.borrow().world.record_at(tag, place);
        Ok(self.noted(found.filter(|found| found.seq <= self.applied_position())))
    }

    async fn first(&self, tag: Tag) -> Result<StreamRecord, Never> {
        let Answer::First(found) = self.ask(Request::First(tag)).await else {
            unreachable!("the answer has the kind of the request")
        };
        Ok(found)
    }

    async fn last(&self, tag: Tag, max: SeqNum) -> Result<Option<StreamRecord>, Never> {
        self.pause_for_collection().await;
        let found = self.stage.0.borrow().world.last(tag, max);
        Ok(self.noted(found))
    }

    fn applied(&self) -> SeqNum {
        // The index shows no more of the log than it must. The planted bug `IgnoredCursor` would go unnoticed
        // then, so with that bug, the index shows the whole log.
        match crate::broken::is(crate::broken::Broken::IgnoredCursor) {
            true => self.stage.0.borrow().world.tail(),
            false if self.collects() || self.is_on_engine() => self.noted(self.applied_position()),
            false => self.applied_position(),
        }
    }

    /// Old strands write as releases without patches did. So do worlds without patches, which a nonce would
    /// only make larger.
    fn id_of_write(&self, of_step: ValueId) -> ValueId {
        let state = self.stage.0.borrow();
        let is_patchable = state.world.has_books && self.strand >= state.world.old_strands
            || !state.on_engine.is_empty();
        drop(state);
        if is_patchable { crate::ids::patchable(of_step, self.nonce()) } else { of_step }
    }

    fn inline_max_bytes(&self) -> usize {
        let has_books = self.stage.0.borrow().world.has_books;
        if has_books { books::INLINE_MAX_BYTES } else { crate::INLINE_MAX_BYTES }
    }

    fn narrow_reads_max(&self) -> usize {
        if self.stage.0.borrow().is_wide { 0 } else { crate::narrow::READS_MAX }
    }

    fn safe_point(&self) -> SeqNum {
        let safe = self.stage.0.borrow().world.safe();
        self.noted(safe)
    }

    async fn timestamp(&self, _since: SeqNum, seq: SeqNum) -> Result<u64, Never> {
        let is_slow = self.stage.0.borrow().is_slow;
        Ok(seq.0 * if is_slow { HOLD_MAX_NS } else { 1000 })
    }

    fn need_init(&self, _: InstanceId, _: RunId) {
        let mut state = self.stage.0.borrow_mut();
        let mut strand = self.strand;
        while let Some(parent) = state.strands[strand].parent {
            strand = parent;
        }
        state.strands[strand].wants_init = true;
        state.runnable.push(strand);
    }

    async fn get_cell(&self, object: &Object) -> Result<Option<Cell<TestValue>>, Never> {
        let Answer::Cell(cell) = self.ask(Request::GetCell(object.clone())).await else {
            unreachable!("the answer has the kind of the request")
        };
        Ok(cell)
    }

    async fn put_cell(
        &self,
        object: &Object,
        rank: WriteRank,
        value: Option<&TestValue>,
    ) -> Result<(), Never> {
        let at = if self.collects() {
            self.noted(self.applied_position())
        } else {
            self.applied_position()
        };
        self.ask(Request::PutCell(object.clone(), (rank, at), value.cloned())).await;
        Ok(())
    }

    async fn get_value(&self, object: &Object, id: ValueId) -> Result<Option<TestValue>, Never> {
        let Answer::Value(value) = self.ask(Request::GetValue(object.clone(), id)).await else {
            unreachable!("the answer has the kind of the request")
        };
        Ok(value)
    }

    async fn put_value(
        &self,
        object: &Object,
        id: ValueId,
        value: &TestValue,
    ) -> Result<(), Never> {
        self.ask(Request::PutValue(object.clone(), id, value.clone())).await;
        Ok(())
    }

    async fn base(&self, object: &Object, cursor: SeqNum) -> Result<Base<TestValue>, Never> {
        if !self.collects() {
            return Ok(Base::Value(None));
        }
        let Answer::Base(base) = self.ask(Request::Base(object.clone(), cursor)).await else {
            unreachable!("the answer has the kind of the request")
        };
        Ok(base)
    }

    fn kept_root(&self, root: InstanceId) -> Self::KeptRoot {
        let kept = self.stage.0.borrow().world.kept_root(root);
        std::future::ready(Ok(self.noted(kept)))
    }

    fn reservation(&self, _: Tag) -> MockReservation {
        MockReservation { mock: self.clone(), reserved: BTreeSet::new() }
    }

    fn inline(&self, bytes: &[u8]) -> TestValue {
        TestValue::small(bytes)
    }

    fn pin(&self, value: &TestValue) -> (TestValue, u128) {
        (value.clone(), u128::from(hash_of(value)))
    }

    fn nonce(&self) -> u128 {
        let strand = &mut self.stage.0.borrow_mut().strands[self.strand];
        strand.nonces += 1;
        u128::from(hash_of(&(strand.name, strand.nonces)))
    }

    fn clock_ns(&self) -> u64 {
        let mut state = self.stage.0.borrow_mut();
        state.clock += 1;
        state.clock
    }
}
