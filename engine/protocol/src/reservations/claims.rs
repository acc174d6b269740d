//! The claims of all engines, and who has the grant (Q4 to Q6).
//!
//! ```text
//! claim:  tag that ends it u64 | duration in ns u64 | objects | objects that are only read
//! objects:  count u32 | their tags
//! ```
//!
//! The second list is left out if it is empty. The record that ends a grant is a
//! claim without objects, and has the grant's tag, too.

use std::collections::{BTreeMap, BTreeSet};

use halfmoon_wire::{DecodeError, Evict, Incarnation, NodeId, Reader, Tag, Writer, tag};

use super::{Access, Objects, RESERVATION_MIN_NS, RESERVATION_OBJECTS_MAX, Request};

/// The most claims that an engine knows of. Beyond that, transactions go on without grants.
pub const CLAIMS_MAX: usize = 1024;
/// The longest time for which an engine waits for one grant of another, in ns.
pub const CLAIM_MAX_NS: u64 = 60_000_000_000;
/// An engine claims again if it has not found its claim in the log after this time, in ns.
const SENT_FOR_NS: u64 = 8 * RESERVATION_MIN_NS;

pub(super) type Engine = (NodeId, Incarnation);

/// A record that an engine has to append. Nobody waits for its answer.
#[derive(Clone, Debug)]
pub struct ClaimRecord {
    /// The tags.
    pub tags: Vec<Tag>,
    /// The payload.
    pub payload: Vec<u8>,
}

/// A request for a grant.
#[derive(Clone, Debug)]
pub(super) struct Claim {
    /// The tag of the record that ends the grant. It is also the name of the claim.
    pub(super) grant: Tag,
    /// For how long the others wait for the next commit of the grant.
    pub(super) duration_ns: u64,
    pub(super) objects: Objects,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The claim is this engine's, and is not in the log yet.
    Sent { until_ns: u64 },
    /// Earlier claims have some of the objects.
    Waiting(Engine),
    /// Another engine has the grant.
    Foreign { engine: Engine, since_ns: u64, until_ns: u64 },
    /// This engine has the grant.
    Own { participants: usize },
}

/// The claims that have not ended, as one engine knows them.
#[derive(Clone, Debug)]
pub(super) struct Claims {
    me: Engine,
    all: BTreeMap<Tag, (Claim, Stage)>,
    /// The claims of each object. Those in the log are in its order.
    of_objects: BTreeMap<Tag, Vec<Tag>>,
    /// The claims that end by themselves, by that time.
    ends: BTreeSet<(u64, Tag)>,
    /// The objects whose claims have changed.
    changed: BTreeSet<Tag>,
    records: Vec<ClaimRecord>,
    /// The number of claims that this engine has made.
    made: u64,
}

impl Claim {
    fn clashes_with(&self, object: Tag, access: Access) -> bool {
        self.objects.get(object).is_some_and(|claimed| claimed.clashes_with(access))
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        let mut out = Writer(&mut bytes);
        out.tag(self.grant).u64(self.duration_ns);
        for is_read in [false, true] {
            let some = self.objects.iter().filter(|(_, it)| (*it == Access::Read) == is_read);
            let count = u32::try_from(some.clone().count()).unwrap_or(u32::MAX);
            if !is_read || count > 0 {
                out.u32(count);
                some.for_each(|(object, _)| _ = out.tag(object));
            }
        }
        bytes
    }

    pub(super) fn decode(claim: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(claim, "claim");
        let (grant, duration_ns) = (reader.tag()?, reader.u64()?.min(CLAIM_MAX_NS));
        let mut objects = Objects::default();
        for access in [Access::Change, Access::Read] {
            if access == Access::Change || !reader.rest().is_empty() {
                for _ in 0..reader.count(RESERVATION_OBJECTS_MAX)? {
                    objects.add_within(RESERVATION_OBJECTS_MAX, [(reader.tag()?, access)]);
                }
            }
        }
        reader.finish()?;
        Ok(Self { grant, duration_ns, objects })
    }
}

/// Checks that a claim parses.
pub(crate) fn check_claim(claim: &[u8]) -> Result<(), DecodeError> {
    Claim::decode(claim).map(drop)
}

impl Stage {
    const fn until_ns(self) -> Option<u64> {
        match self {
            Self::Sent { until_ns } | Self::Foreign { until_ns, .. } => Some(until_ns),
            Self::Waiting(_) | Self::Own { .. } => None,
        }
    }
}

impl Claims {
    pub(super) fn new(engine: NodeId, incarnation: Incarnation) -> Self {
        let (all, of_objects, ends, changed, records) = Default::default();
        let me = (engine, incarnation);
        Self { me, all, of_objects, ends, changed, records, made: 0 }
    }

    pub(super) fn is_own(&self, engine: Engine) -> bool {
        engine == self.me
    }

    /// Whether any claim is in the way of an access.
    pub(super) fn clash_with(&self, object: Tag, access: Access) -> bool {
        self.against(object, access).next().is_some()
    }

    pub(super) fn take_records(&mut self) -> Vec<ClaimRecord> {
        std::mem::take(&mut self.records)
    }

    /// Takes the objects whose claims have changed, if there are any.
    pub(super) fn take_changed(&mut self) -> Option<BTreeSet<Tag>> {
        (!self.changed.is_empty()).then(|| std::mem::take(&mut self.changed))
    }

    pub(super) fn next_end_ns(&self) -> Option<u64> {
        self.ends.first().map(|(until_ns, _)| *until_ns)
    }

    fn of(&self, object: Tag) -> impl Iterator<Item = &(Claim, Stage)> {
        self.of_objects.get(&object).into_iter().flatten().filter_map(|grant| self.all.get(grant))
    }

    /// The claims of any of these objects, each once.
    fn of_any(&self, objects: impl Iterator<Item = Tag>) -> impl Iterator<Item = &(Claim, Stage)> {
        let mut grants = BTreeSet::<Tag>::new();
        grants.extend(objects.filter_map(|object| self.of_objects.get(&object)).flatten());
        grants.into_iter().filter_map(|grant| self.all.get(&grant))
    }

    /// The claims of an object that clash with an access.
    fn against(&self, object: Tag, access: Access) -> impl Iterator<Item = &(Claim, Stage)> {
        self.of(object).filter(move |(claim, _)| claim.clashes_with(object, access))
    }

    /// Whether a claim is in the way of an access, apart from a grant of this engine that has begun.
    fn is_claimed(&self, (object, access): (Tag, Access)) -> bool {
        self.against(object, access).any(|(_, stage)| !matches!(stage, Stage::Own { .. }))
    }

    /// Whether a transaction that is no participant of a grant has to wait for one.
    pub(super) fn hold_up(&self, request: &Request) -> bool {
        request.objects.iter().any(|it| self.is_claimed(it))
    }

    /// Whether a transaction can be a participant of this grant (Q5).
    pub(super) fn serves(&self, grant: Tag, request: &Request) -> bool {
        let Some((claim, _)) = self.all.get(&grant) else { return false };
        let is_free =
            |object| !request.needs_grant && !self.is_claimed(object) || broken!(AnyGrantServes);
        let lasts =
            request.duration_ns.min(CLAIM_MAX_NS) <= claim.duration_ns + RESERVATION_MIN_NS / 2;
        lasts && request.objects.beyond(&claim.objects).all(is_free)
    }

    /// Claims a grant for a transaction, unless one is to come. Returns false if there are too many claims.
    pub(super) fn claim_for(&mut self, request: &Request, now_ns: u64) -> bool {
        let mut known = self.of_any(request.objects.tags());
        let is_to_come = known.any(|(claim, stage)| {
            (matches!(stage, Stage::Sent { .. }) || *stage == Stage::Waiting(self.me))
                && self.serves(claim.grant, request)
        });
        drop(known);
        if is_to_come || self.all.len() >= CLAIMS_MAX || broken!(WaiterNeverClaims) {
            return is_to_come;
        }

        self.made += 1;
        let objects =
            request.objects.iter().filter(|it| request.needs_grant || self.is_claimed(*it));
        let as_claimed = |(object, access)| match access {
            Access::Read => (object, Access::Read),
            Access::Write | Access::Change => (object, Access::Change),
        };
        let claim = Claim {
            grant: tag::grant(self.me.0, self.me.1, self.made),
            duration_ns: request.duration_ns.min(CLAIM_MAX_NS),
            objects: objects.map(as_claimed).collect(),
        };
        let is_made = !claim.objects.is_empty();
        if is_made {
            self.records.push(ClaimRecord { tags: vec![tag::claims()], payload: claim.encode() });
            self.insert(claim, Stage::Sent { until_ns: now_ns.saturating_add(SENT_FOR_NS) });
        }
        is_made
    }

    /// Handles a claim in the log.
    pub(super) fn add(&mut self, engine: Engine, claim: Claim) {
        // Only this engine ends its own grants, so that each participant finds its grant.
        if matches!(self.all.get(&claim.grant), Some((_, Stage::Own { .. }))) {
            return;
        }
        self.remove(claim.grant);
        let is_ignored =
            !self.is_own(engine) && (self.all.len() >= CLAIMS_MAX || broken!(ClaimIgnored));
        if !claim.objects.is_empty() && !is_ignored {
            self.insert(claim, Stage::Waiting(engine));
        }
    }

    /// Handles a tag of another engine's record. It may show that a grant gets on (Q6).
    pub(super) fn note_record(&mut self, from: Engine, tag: Tag, now_ns: u64) {
        let is_its_grant =
            |it: &&(Claim, Stage)| matches!(it.1, Stage::Foreign { engine, .. } if engine == from);
        let grant = self.of(tag).find(is_its_grant);
        if let Some((claim, Stage::Foreign { since_ns, .. })) = grant {
            let until_ns = (now_ns + claim.duration_ns).min(since_ns + CLAIM_MAX_NS);
            self.set_stage(
                claim.grant,
                Stage::Foreign { engine: from, since_ns: *since_ns, until_ns },
            );
        }
    }

    /// Ends the claims of an engine that is evicted.
    pub(super) fn evict(&mut self, evict: &Evict) {
        let is_evicted = |stage: &Stage| match *stage {
            Stage::Waiting(engine) | Stage::Foreign { engine, .. } => {
                engine == (evict.engine, evict.incarnation)
            }
            Stage::Sent { .. } | Stage::Own { .. } => false,
        };
        let ended: Vec<_> =
            self.all.values().filter(|it| is_evicted(&it.1)).map(|it| it.0.grant).collect();
        ended.into_iter().for_each(|grant| self.remove(grant));
    }

    pub(super) fn expire(&mut self, now_ns: u64) {
        while let Some((until_ns, grant)) = self.ends.first().copied()
            && until_ns <= now_ns
            && !broken!(GrantWithoutEnd)
        {
            self.remove(grant);
        }
    }

    /// Whether no earlier claim in the log is in the way of this one.
    fn is_next(&self, claim: &Claim) -> bool {
        claim.objects.iter().all(|(object, access)| {
            let mut earlier = self.of(object).take_while(|(other, _)| other.grant != claim.grant);
            !earlier.any(|(other, stage)| {
                !matches!(stage, Stage::Sent { .. }) && other.clashes_with(object, access)
            })
        })
    }

    /// Begins the grants on these objects that are next on all of their own. Returns those of this engine,
    /// with their objects.
    pub(super) fn begin_next(
        &mut self,
        objects: &BTreeSet<Tag>,
        now_ns: u64,
    ) -> Vec<(Tag, Objects)> {
        let next =
            Vec::from_iter(self.of_any(objects.iter().copied()).filter_map(|(claim, stage)| {
                match stage {
                    Stage::Waiting(engine) if self.is_next(claim) || broken!(GrantsOverlap) => {
                        Some((claim.clone(), *engine))
                    }
                    Stage::Waiting(_)
                    | Stage::Sent { .. }
                    | Stage::Foreign { .. }
                    | Stage::Own { .. } => None,
                }
            }));

        let mut own = Vec::new();
        for (Claim { grant, duration_ns, objects }, engine) in next {
            if self.is_own(engine) {
                self.set_stage(grant, Stage::Own { participants: 0 });
                self.changed.extend(objects.tags());
                own.push((grant, objects));
            } else {
                let until_ns = now_ns + duration_ns;
                self.set_stage(grant, Stage::Foreign { engine, since_ns: now_ns, until_ns });
            }
        }
        own
    }

    /// Sets the number of participants of this engine's grant. Without any, the grant ends.
    pub(super) fn set_participants(&mut self, grant: Tag, participants: usize) {
        if participants > 0 {
            return self.set_stage(grant, Stage::Own { participants });
        }
        self.remove(grant);
        let end = Claim { grant, duration_ns: 0, objects: Objects::default() };
        if !broken!(GrantEndsUnannounced) {
            self.records
                .push(ClaimRecord { tags: vec![tag::claims(), grant], payload: end.encode() });
        }
    }

    /// Notes that a participant is done.
    pub(super) fn leave(&mut self, grant: Tag) {
        if let Some(&(_, Stage::Own { participants })) = self.all.get(&grant) {
            self.set_participants(grant, participants - 1);
        }
    }

    fn insert(&mut self, claim: Claim, stage: Stage) {
        claim
            .objects
            .tags()
            .for_each(|it| self.of_objects.entry(it).or_default().push(claim.grant));
        self.changed.extend(claim.objects.tags());
        self.ends.extend(stage.until_ns().map(|until_ns| (until_ns, claim.grant)));
        self.all.insert(claim.grant, (claim, stage));
    }

    fn set_stage(&mut self, grant: Tag, new: Stage) {
        let Some((_, stage)) = self.all.get_mut(&grant) else { return };
        if let Some(until_ns) = std::mem::replace(stage, new).until_ns() {
            self.ends.remove(&(until_ns, grant));
        }
        self.ends.extend(new.until_ns().map(|until_ns| (until_ns, grant)));
    }

    fn remove(&mut self, grant: Tag) {
        let Some((claim, stage)) = self.all.remove(&grant) else { return };
        if let Some(until_ns) = stage.until_ns() {
            self.ends.remove(&(until_ns, grant));
        }
        for object in claim.objects.tags() {
            let mut grants = self.of_objects.remove(&object).unwrap_or_default();
            grants.retain(|other| *other != grant);
            self.of_objects.extend((!grants.is_empty()).then_some((object, grants)));
            self.changed.insert(object);
        }
    }
}
