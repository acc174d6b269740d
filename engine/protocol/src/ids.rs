//! Ids that are hashes, so that every attempt computes the same ones: 128 bits of BLAKE3.
//!
//! The run is part of the ids of callees and of stored values. So a run that has lost shares none of them
//! with the winner.

use std::sync::LazyLock;

use blake3::hazmat::{ContextKey, HasherExt as _, hash_derive_key_context};
use halfmoon_wire::wait::line::Ticket;
use halfmoon_wire::{InstanceId, RunId, SeqNum, ValueId, WriteRank};

use crate::Object;
use crate::payload::{Body, Entry, Init, Seed};

/// The purpose of the id of a run.
const RUN: &str = "halfmoon run";
/// The purpose of the id of a root with a key.
const ROOT: &str = "halfmoon root";

/// The last 32 bits of a [`patchable`] id.
const PATCHABLE: u32 = 0x7061_7463;

/// Hashes the parts of an id. Ids for different purposes differ, even if they have the same parts.
struct Hasher {
    purpose: &'static str,
    /// The parts so far. It is faster to hash them all at once.
    parts: Vec<u8>,
}

impl Hasher {
    fn new(purpose: &'static str) -> Self {
        Self { purpose, parts: Vec::with_capacity(192) }
    }

    fn u64(&mut self, part: u64) -> &mut Self {
        self.parts.extend_from_slice(&part.to_le_bytes());
        self
    }

    fn u128(&mut self, part: u128) -> &mut Self {
        self.parts.extend_from_slice(&part.to_le_bytes());
        self
    }

    /// The hash of a step of an instance, to which further parts can be added.
    fn step(&mut self, run: RunId, instance: InstanceId, step: u64) -> &mut Self {
        let run = if broken!(ValueIdWithoutRun) { RunId(0) } else { run };
        self.u128(run.0).u128(instance.0).u64(step)
    }

    fn bytes(&mut self, part: &[u8]) -> &mut Self {
        self.u64(part.len() as u64).parts.extend_from_slice(part);
        self
    }

    fn hash(&self) -> [u8; 32] {
        // Most calls need these two ids, so their purposes are hashed only once.
        static OF_RUN: LazyLock<ContextKey> = LazyLock::new(|| hash_derive_key_context(RUN));
        static OF_ROOT: LazyLock<ContextKey> = LazyLock::new(|| hash_derive_key_context(ROOT));
        let context = match self.purpose {
            RUN => *OF_RUN,
            ROOT => *OF_ROOT,
            other => hash_derive_key_context(other),
        };
        blake3::Hasher::new_from_context_key(&context).update(&self.parts).finalize().into()
    }

    fn id(&self) -> u128 {
        u128::from_le_bytes(*self.hash().first_chunk().expect("32 bytes have 16"))
    }
}

/// The id of a root with a client's idempotency key.
#[must_use]
pub fn root(function: &str, key: &[u8]) -> InstanceId {
    InstanceId(Hasher::new(ROOT).bytes(function.as_bytes()).bytes(key).id())
}

/// The run of a root that starts at `cursor`. `fingerprint` is the input's fingerprint.
///
/// Two attempts may begin at one cursor with different functions, versions or inputs: if a key is used twice,
/// or if a function is deployed in between. Such attempts belong to different runs. Otherwise, they would
/// share callees and stored values. The same holds for attempts with different seeds, because these get other
/// times and random numbers.
#[must_use]
pub fn run(
    root: InstanceId,
    cursor: SeqNum,
    function: &str,
    version: &[u8; 32],
    fingerprint: u128,
    seed: Option<Seed>,
) -> RunId {
    let mut hasher = Hasher::new(RUN);
    hasher.u128(root.0).u64(cursor.0);
    if broken!(RunWithoutInput) {
        return RunId(hasher.id());
    }

    hasher.bytes(function.as_bytes()).bytes(version).u128(fingerprint);
    match seed.filter(|_| !broken!(RunWithoutSeed)) {
        Some(Seed { secret, began_ns, .. }) => RunId(hasher.u128(secret).u64(began_ns).id()),
        None => RunId(hasher.id()),
    }
}

/// The run of a root that would have the run `run` without a ticket. An attempt that enters its line as a
/// holder belongs to another run than one that enters as a waiter.
pub(crate) fn run_in_line(run: RunId, ticket: Option<Ticket>) -> RunId {
    let is_holder =
        ticket.is_some_and(|ticket| ticket.is_admitted) && !broken!(RunWithoutAdmission);
    RunId(if is_holder { !run.0 } else { run.0 })
}

/// The run that an Init begins.
#[must_use]
pub fn run_of(init: &Init) -> RunId {
    let Init { root, function, version, fingerprint, seed, .. } = init;
    init.cursor.map_or_else(
        || detached_run(*root),
        |at| run_in_line(run(*root, at, function, version, *fingerprint, *seed), init.ticket()),
    )
}

/// The run that `init` belongs to. `entry` is the record with this Init. In a checkpoint or a Finish, the
/// Init is a repetition, and the record itself names the run.
#[must_use]
pub fn run_of_record(entry: &Entry, init: &Init) -> RunId {
    let is_repetition = matches!(entry.body, Body::Checkpoint { .. } | Body::Finish { .. });
    if is_repetition { entry.run } else { run_of(init) }
}

/// The run that begins at a checkpoint, and follows the run `before`. `horizon` is the root's initial cursor
/// from there on. An attempt that begins at `horizon` without the checkpoint belongs to another run.
#[must_use]
pub fn run_after(before: RunId, horizon: SeqNum) -> RunId {
    RunId(Hasher::new("halfmoon checkpoint").u128(before.0).u64(horizon.0).id())
}

/// The name from which the random numbers of an instance follow in this round.
#[must_use]
pub const fn in_round(known_as: InstanceId, round: u64) -> InstanceId {
    InstanceId(known_as.0.wrapping_add(round as u128))
}

/// The run from which the names in the next round follow, if those of this round follow from `before`.
pub(crate) fn next_round(before: RunId) -> RunId {
    RunId(Hasher::new("halfmoon round").u128(before.0).id())
}

/// The id under which a failed undo call is listed. `next_call` is the name of its caller's next call.
pub(crate) fn not_undone(next_call: InstanceId, function: &str, fingerprint: u128) -> InstanceId {
    let mut hasher = Hasher::new("halfmoon not undone");
    InstanceId(hasher.u128(next_call.0).bytes(function.as_bytes()).u128(fingerprint).id())
}

/// The run of a detached root. There is only one, because the root starts at the record with its Init.
#[must_use]
pub fn detached_run(root: InstanceId) -> RunId {
    RunId(Hasher::new("halfmoon detached run").u128(root.0).id())
}

/// The seed of the detached root `root`, which a function of a tree with the seed `above` starts.
pub(crate) fn detached_seed(above: Seed, root: InstanceId) -> Seed {
    let secret = Hasher::new("halfmoon detached seed").u128(above.secret).u128(root.0).id();
    Seed { secret, began_ns: 0, has_key: false, ..above }
}

/// The id and the seed of the run that a schedule with this secret has at the time `at_ns`.
#[must_use]
pub fn scheduled(secret: u128, at_ns: u64) -> (InstanceId, Seed) {
    let root = InstanceId(Hasher::new("halfmoon schedule").u128(secret).u64(at_ns).id());
    (root, detached_seed(Seed { secret, is_compared: true, ..Seed::default() }, root))
}

/// The id of the root that is started when the root `failed`, which has this seed, is started again.
///
/// A later call may have the same key as `failed`, and so the same id. The seed tells the two apart. Without
/// a key, the id is enough, and still leads to the new root when nothing is kept of `failed`.
#[must_use]
pub fn restart(failed: InstanceId, seed: Option<Seed>) -> InstanceId {
    match seed.filter(|seed| seed.has_key) {
        Some(seed) => {
            InstanceId(Hasher::new("halfmoon restart").u128(failed.0).u128(seed.secret).id())
        }
        // No function can be called "again: ", so no other root gets this id.
        None => root("again: ", &failed.0.to_le_bytes()),
    }
}

/// The id of a callee. `call` is the number of the call among those that `caller` has begun.
#[must_use]
pub fn callee(run: RunId, caller: InstanceId, call: u32) -> InstanceId {
    let mut hasher = Hasher::new("halfmoon callee");
    hasher.u128(run.0).u128(caller.0);
    InstanceId(hasher.u64(u64::from(call)).id())
}

/// The id of the value that a step writes.
#[must_use]
pub fn value_id(run: RunId, instance: InstanceId, step: u64) -> ValueId {
    ValueId(Hasher::new("halfmoon version").step(run, instance, step).id())
}

/// The id of the value that a transaction writes to `object`, if its body ran at `cursor`.
#[must_use]
pub fn transaction_value_id(
    run: RunId,
    instance: InstanceId,
    step: u64,
    object: &Object,
    cursor: SeqNum,
) -> ValueId {
    let cursor = if broken!(TransactionValueIdWithoutCursor) { SeqNum::ZERO } else { cursor };
    let mut hasher = Hasher::new("halfmoon transaction");
    hasher.step(run, instance, step);
    hasher.bytes(object.table.as_bytes()).bytes(&object.key);
    ValueId(hasher.u64(cursor.0).id())
}

/// The id of a large value that was read from a cell. All reads of an unchanged cell have the same id, so the
/// state store keeps the value once. The fingerprint of the value is part of the id, because a function may
/// write something else when it is attempted again. Then two values have the same rank.
#[must_use]
pub fn cell_value_id(rank: WriteRank, fingerprint: u128) -> ValueId {
    let mut hasher = Hasher::new("halfmoon cell");
    if broken!(CellValueIdWithoutCell) {
        return ValueId(hasher.id());
    }
    hasher.u64(rank.cursor.0).u64(u64::from(rank.counter)).u128(rank.instance.0);
    ValueId(hasher.u128(fingerprint).id())
}

/// The id of a large result that may differ between attempts, such as that of a side effect. `nonce` is a
/// number that no other attempt has.
#[must_use]
pub fn unique_value_id(run: RunId, instance: InstanceId, step: u64, nonce: u128) -> ValueId {
    let nonce = if broken!(SideEffectValueIdWithoutNonce) { 0 } else { nonce };
    ValueId(Hasher::new("halfmoon nonce").step(run, instance, step).u128(nonce).id())
}

/// The id of a written value that patches may name. `nonce` is a number that no other attempt has, so all
/// copies with this id have the same bytes.
pub(crate) fn patchable(of_step: ValueId, nonce: u128) -> ValueId {
    let nonce = if broken!(PatchableIdWithoutNonce) { 0 } else { nonce };
    let hash = Hasher::new("halfmoon patchable").u128(of_step.0).u128(nonce).id();
    ValueId(hash << u32::BITS | u128::from(PATCHABLE))
}

/// Whether an id is one of [`patchable`]. One other id in four billion looks like one.
pub(crate) fn is_patchable(id: ValueId) -> bool {
    id.0 & u128::from(u32::MAX) == u128::from(PATCHABLE)
}

/// The id of a large input. It needs no other parts, because the run depends on the input's fingerprint.
#[must_use]
pub fn input_value_id(run: RunId) -> ValueId {
    ValueId(Hasher::new("halfmoon input").u128(run.0).id())
}

/// The random bytes of draw number `index` of an instance. `seed` is that of its root.
#[must_use]
pub fn draw(seed: Option<Seed>, instance: InstanceId, index: u64) -> [u8; 32] {
    let mut hasher = Hasher::new("halfmoon draw");
    hasher.u128(instance.0).u64(index);
    if let Some(seed) = seed {
        hasher.u128(seed.secret);
    }
    hasher.hash()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_run_is_derived_like_all_others() {
        let hasher = Hasher { purpose: RUN, parts: vec![7; 100] };
        assert_eq!(hasher.hash(), blake3::derive_key("halfmoon run", &[7; 100]));
    }
}
