//! Ends a root that is cancelled at once, whatever its records say. An unfinished root holds the log of the
//! whole cluster, so a person needs a way out that relies on as little as possible.
//!
//! Nothing is replayed. The log takes no step after the request to cancel, so the Finish goes behind the last
//! record in the root's stream, whoever has written that. Only the root's last Init has to be readable.
//!
//! A suspended root whose image cannot be read is woken with a *stand-in* for that image.

use halfmoon_wire::limits::PIECES_MAX;
use halfmoon_wire::wait::line::{Queuing, Standing, Ticket};
use halfmoon_wire::wait::{self, Carried, Due, Failures, Image, Rest};
use halfmoon_wire::{FunctionName, InstanceId, NodeId, RunId, SeqNum, tag};

use crate::call::{Input, Point};
use crate::finish::Ending;
use crate::init::InitState;
use crate::ops::{StreamRecord, Value as _};
use crate::payload::{Body, Entry, Init, Launch, Lineage, Provenance, Stored};
use crate::root::{self, Identity};
use crate::step_log::{StepLog, find_last, last_step};
use crate::suspend::{Asleep, Reason, Woke, wake_deleting};
use crate::{Attempt, Mode, Ops, ProtocolResult, Stop, ids};

/// The first bytes of the keys that a Wake deletes in the wait table, besides the image.
pub const KEYS_OF_SLEEPER: [u8; 4] = [wait::DUE, wait::NEED, wait::STANDING, wait::WATCH];

impl<O: Ops> Attempt<O> {
    /// Ends a cancelled root without running its function. Call this on a new attempt, once this engine has
    /// applied the log up to the request to cancel.
    pub async fn cancel_without_running(mut self: Box<Self>) -> ProtocolResult<Ending<O>, O> {
        self.go_on_after_checkpoint();
        if halfmoon_wire::broken!(ForceReplays) {
            while self.replay().await?.is_some() {}
        } else {
            self.skip_steps().await?;
        }
        self.finish_cancelled().await
    }

    /// Moves this attempt of a root to the record that has ended its run, or else behind all records.
    async fn skip_steps(&mut self) -> ProtocolResult<(), O> {
        let Identity { root, run, .. } = self.identity;
        // A checkpoint that comes between these two reads is noticed as another run.
        let last = last_step(&self.ops, root).await.map_err(Stop::Ops)?;
        let (Some(last), Some((seq, entry, init))) = (last, last_init(&self.ops, root).await?)
        else {
            return Ok(());
        };
        if ids::run_of_record(&entry, &init) != run {
            return Err(Stop::RunLost);
        }
        self.init = InitState::Known(seq);

        let is_end = Entry::decode(&last.payload).is_ok_and(|entry| {
            entry.instance == root
                && matches!(entry.body, Body::Finish { .. } | Body::Suspend { .. })
        });
        self.log = StepLog::at(last.place + u64::from(!is_end));
        self.point = Point { cursor: last.seq, counter: 0 };
        self.log.learn(last);
        Ok(())
    }
}

/// An attempt that is good only for [`Attempt::cancel_without_running`], of a root with which
/// [`start`](crate::root::start) fails. It has no input, and nothing that a checkpoint has carried over.
pub async fn salvage<O: Ops>(ops: O, root: InstanceId) -> ProtocolResult<Box<Attempt<O>>, O> {
    let (seq, entry, init) = last_init(&ops, root).await?.ok_or(Stop::RootGone)?;
    let (run, cursor) = (ids::run_of_record(&entry, &init), init.cursor.unwrap_or(seq));
    let input = Input { value: ops.inline(&[]), fingerprint: init.fingerprint };

    let identity = Identity::of_root(init, run, cursor);
    let mut attempt = Attempt::new(ops, identity, input, Point { cursor, counter: 0 });
    // Otherwise, the Finish might repeat the Init, with the wrong input.
    attempt.keeps_result = true;
    Ok(Box::new(attempt))
}

/// The last record that begins a run of this root, and can be read.
async fn last_init<O: Ops>(
    ops: &O,
    root: InstanceId,
) -> ProtocolResult<Option<(SeqNum, Entry, Init)>, O> {
    let with_init = |record: &StreamRecord| {
        let entry = Entry::decode(&record.payload).ok()?;
        let init = entry.init_of(root)?.clone();
        Some((record.seq, entry, init))
    };
    find_last(ops, tag::step(root), SeqNum::ZERO, |record| Ok(with_init(record))).await
}

/// Whether one of the [`KEYS_OF_SLEEPER`] belongs to this root.
#[must_use]
pub fn is_key_of(root: InstanceId, key: &[u8]) -> bool {
    Due::parse(key).map_or(key.ends_with(&root.0.to_be_bytes()), |due| due.root == root)
}

/// The stand-in for an image that cannot be read at the position `at`. It is set aside with this error, and
/// has the root's Init if the log or the state store still has that.
pub async fn stand_in<O: Ops>(
    ops: &O,
    root: InstanceId,
    at: SeqNum,
    error: String,
) -> ProtocolResult<Image, O> {
    let init = match known_init(ops, root).await {
        Ok(Some(init)) => init,
        Err(outage @ Stop::Ops(_)) => return Err(outage),
        Ok(None) | Err(_) => Init {
            root,
            cursor: None,
            function: FunctionName::unknown(),
            version: [0; 32],
            input: Stored::Inline(Vec::new()),
            fingerprint: 0,
            mode: Mode::Halfmoon,
            read_only: false,
            keeps_result: true,
            trace: None,
            seed: None,
            launch: Launch::Plain,
            provenance: Provenance::default(),
            lineage: Lineage::default(),
            queuing: None,
        },
    };

    // The Finish deletes as many pieces of journals as there may be.
    let pieces = vec![0; PIECES_MAX];
    let failures = Failures { error, ..Failures::default() };
    Ok(Image {
        init,
        run: RunId(root.0),
        engine: NodeId(0),
        declared_at: at,
        chosen_version: None,
        needs: Vec::new(),
        now_ns: 0,
        rest: Rest::SetAside,
        carried: Carried { pieces, failures, ..Carried::default() },
    })
}

/// An Init of a root, with its whole input.
async fn known_init<O: Ops>(ops: &O, root: InstanceId) -> ProtocolResult<Option<Init>, O> {
    let Some(beginning) = root::beginning(ops, root).await? else { return Ok(None) };
    let input = Stored::Inline(root::input(ops, &beginning.init).await?.to_vec());
    Ok(Some(Init { input, ..beginning.init }))
}

/// Wakes and cancels a root with the stand-in from the position `at`. `keys` are all of its keys.
pub async fn cancel_unreadable<O: Ops>(
    ops: &O,
    mut image: Image,
    keys: Vec<Vec<u8>>,
    at: SeqNum,
) -> ProtocolResult<Woke, O> {
    // The root has to leave its line like any entrant, so that the next one is admitted.
    image.init.queuing =
        keys.iter().find_map(|key| Standing::parse(key)).map(|Standing { line, entrant }| {
            let ticket =
                Ticket { line, number: Some(entrant.number), is_admitted: !entrant.is_waiter };
            Box::new(Queuing { ticket: Some(ticket), ..Queuing::default() })
        });
    let others = keys.into_iter().map(wait::object).collect();
    wake_deleting(ops, Asleep { image, since: at, seen_at: at }, others, Reason::Cancelled).await
}
