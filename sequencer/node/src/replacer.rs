//! Puts a spare in the place of a storage node that has been gone for a long time.
//!
//! The replacer has a thread of its own, because it waits for answers from nodes. Only the active sequencer
//! replaces nodes. Two sequencers may both believe that they are active. That does no harm, because
//! [`cluster::replace_member`] enforces the rules for every caller.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use halfmoon_meta::{ClusterError, ClusterInfo, MetaStore, NodeEntry, cluster, disks, nodes};
use halfmoon_reactor::ReactorError;
use halfmoon_tcp::greet::{Greeter, Next, Reply};
use halfmoon_wire::{Hello, Incarnation, Message, NodeId, Role};

use crate::Config;

/// How many times the nodes are checked within [`Config::replace_after`].
const CHECKS: u32 = 20;

/// The shortest time between two checks.
const CHECK_EVERY_MIN: Duration = Duration::from_millis(50);

/// The longest time between two checks.
const CHECK_EVERY_MAX: Duration = Duration::from_secs(10);

/// How long a node may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The handle of the thread. Dropping it ends the thread.
pub(crate) struct Replacer {
    stop: Option<Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

/// The state of the thread.
struct Checker {
    meta: Arc<dyn MetaStore>,
    /// The number of this sequencer.
    node: NodeId,
    cluster: u128,
    /// How long a storage node may be gone.
    replace_after: Duration,
    absences: Absences,
}

/// The members that do not answer, and since when.
#[derive(Debug, Default)]
struct Absences {
    since: BTreeMap<NodeId, Instant>,
}

/// A member that does not answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Absence {
    node: NodeId,
    lasting: Duration,
}

#[derive(Debug, thiserror::Error)]
enum CheckError {
    #[error(transparent)]
    Meta(#[from] ClusterError),
    #[error(transparent)]
    Reactor(#[from] ReactorError),
}

impl Replacer {
    pub(crate) fn start(config: &Config, cluster: u128) -> std::io::Result<Self> {
        let replace_after = config.replace_after;
        if replace_after.is_zero() {
            return Ok(Self { stop: None, thread: None });
        }

        let (stop, stopped) = channel::<()>();
        let check_every = (replace_after / CHECKS).clamp(CHECK_EVERY_MIN, CHECK_EVERY_MAX);
        let mut checker = Checker {
            meta: config.meta.clone(),
            node: config.node,
            cluster,
            replace_after,
            absences: Absences::default(),
        };
        let run = move || {
            // The greeter dials the storage nodes, and keeps its lanes between checks. It has to be created
            // on the thread that uses it.
            let mut greeter = None;
            while stopped.recv_timeout(check_every) == Err(RecvTimeoutError::Timeout) {
                let consequence = "it is not known which storage nodes are gone";
                match checker.check(&mut greeter) {
                    Ok(()) => {}
                    Err(CheckError::Meta(error)) => error.log(consequence),
                    Err(CheckError::Reactor(error)) => tracing::warn!(%error, "{consequence}"),
                }
            }
        };

        let thread = std::thread::Builder::new().name("replacer".into()).spawn(run)?;
        Ok(Self { stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for Replacer {
    fn drop(&mut self) {
        self.stop = None;
        if let Some(thread) = self.thread.take() {
            thread.join().ok();
        }
    }
}

impl Checker {
    /// Checks which members answer, and replaces one that has been gone for too long.
    fn check(&mut self, greeter: &mut Option<Greeter>) -> Result<(), CheckError> {
        let info = cluster::read(&*self.meta)?;
        let is_active = info.holder.as_ref().is_some_and(|holder| holder.node() == self.node);
        // Only the active sequencer replaces a member, and only after the last change of members is
        // committed.
        if !is_active || info.members.committed_in().is_none() {
            self.absences.since.clear();
            *greeter = None;
            return Ok(());
        }

        let mut storage = nodes::list(&*self.meta)?;
        storage.retain(|entry| entry.role() == Role::Storage);

        let greeter = match greeter {
            Some(greeter) => greeter,
            None => greeter.insert(Greeter::new(&self.hello().to_bytes())?),
        };
        let mut answering = self.find_answering(greeter, &storage)?;

        // The nodes that have ever served from a data directory.
        let ever_served = disks::list(&*self.meta)?;
        let mut members = info.members.nodes();
        // A member that has never served does not count as gone: it may still be creating its files, and
        // listens only after that.
        members.retain(|node| ever_served.contains(node));

        let longest = self.absences.note(Instant::now(), &members, &answering);
        let Some(Absence { node: old, .. }) =
            longest.filter(|absence| absence.lasting >= self.replace_after)
        else {
            return Ok(());
        };

        answering.retain(|node| is_reachable_for_members(*node, &info, &storage));
        let Some(new) = choose_spare(&info, &answering, &ever_served) else { return Ok(()) };

        let after_s = self.replace_after.as_secs();
        tracing::warn!(%old, %new, after_s, "a storage node is gone: a spare takes its place");
        cluster::replace_member(&*self.meta, old, new)?;
        self.absences.since.clear();
        Ok(())
    }

    fn hello(&self) -> Hello {
        let (cluster, node, role) = (self.cluster, self.node, Role::Observer);
        Hello { cluster, role, node, incarnation: Incarnation(0) }
    }

    /// Asks all storage nodes for their status, and lists those that answer. A connection alone proves
    /// nothing, because the kernel accepts connections for a process that hangs.
    fn find_answering(
        &self,
        greeter: &mut Greeter,
        entries: &[NodeEntry],
    ) -> Result<Vec<NodeId>, ReactorError> {
        let addresses: Vec<String> =
            entries.iter().map(|entry| entry.address.to_string()).collect();
        let mut answering = Vec::new();
        greeter.greet(&addresses, ANSWER_WITHIN, |index, heard| {
            let node = entries[index].node();
            match heard {
                Reply::Hello(bytes) => {
                    // By now, another node may listen on this address.
                    let expected = (self.cluster, Role::Storage, node);
                    let is_same_node = Hello::parse(bytes)
                        .is_ok_and(|hello| (hello.cluster, hello.role, hello.node) == expected);
                    if is_same_node { Next::Ask(Message::AskStatus.to_bytes()) } else { Next::Done }
                }
                Reply::Message(bytes)
                    if matches!(Message::parse(bytes), Ok(Message::Status(_))) =>
                {
                    answering.push(node);
                    Next::Done
                }
                Reply::Message(_) => Next::Wait,
            }
        })?;
        Ok(answering)
    }
}

impl Absences {
    /// Notes which nodes answer now. Returns the longest absence of a member.
    fn note(&mut self, now: Instant, members: &[NodeId], answering: &[NodeId]) -> Option<Absence> {
        self.since.retain(|node, _| members.contains(node) && !answering.contains(node));
        for node in members.iter().filter(|node| !answering.contains(node)) {
            self.since.entry(*node).or_insert(now);
        }
        let absences =
            self.since.iter().map(|(node, since)| Absence { node: *node, lasting: now - *since });
        absences.max_by_key(|absence| (absence.lasting, absence.node))
    }
}

/// Whether the members can reach a node. If it has published the loopback address, only nodes on the same
/// machine can.
fn is_reachable_for_members(node: NodeId, info: &ClusterInfo, storage: &[NodeEntry]) -> bool {
    let is_local = |entry: &NodeEntry| entry.address.ip().is_loopback();
    let is_node_local = storage.iter().any(|entry| entry.node() == node && is_local(entry));
    let are_members_local =
        storage.iter().filter(|entry| info.is_needed(entry.node())).all(is_local);
    !is_node_local || are_members_local
}

/// Chooses the spare that replaces a member that is gone. The spare must answer, and must never have stored
/// anything. `None` if there is no such spare. Also `None` if no quorum of members answers, because the spare
/// could not become a member then.
fn choose_spare(
    info: &ClusterInfo,
    answering: &[NodeId],
    ever_served: &[NodeId],
) -> Option<NodeId> {
    if !info.may_recover_from(answering) {
        return None;
    }
    let is_spare = |node: &&NodeId| !info.is_needed(**node) && !ever_served.contains(node);
    answering.iter().filter(is_spare).min().copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use halfmoon_meta::{Durability, FileStore};

    const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

    #[test]
    fn an_absence_begins_again_when_the_member_has_answered_in_between() {
        let (mut absences, begin) = (Absences::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        let absence = |node, seconds| Some(Absence { node, lasting: Duration::from_secs(seconds) });
        let [one, two, three] = MEMBERS;
        assert_eq!(absences.note(at(0), &MEMBERS, &MEMBERS), None);
        assert_eq!(absences.note(at(1), &MEMBERS, &[one, three]), absence(two, 0));
        assert_eq!(absences.note(at(5), &MEMBERS, &[three]), absence(two, 4));

        // The second member answers once. So the first one has been gone for longer.
        assert_eq!(absences.note(at(6), &MEMBERS, &[two, three]), absence(one, 1));
        assert_eq!(absences.note(at(8), &MEMBERS, &[three]), absence(one, 3));

        // The absence of a node that is no longer a member does not count.
        let new = NodeId(4);
        assert_eq!(absences.note(at(9), &[two, three, new], &[three, new]), absence(two, 1));
    }

    /// A new cluster, and the directory of its metadata store.
    fn create_cluster() -> (tempfile::TempDir, ClusterInfo) {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        let info = cluster::create(&store, 7, Durability::Flush, &MEMBERS).unwrap();
        (directory, info)
    }

    #[test]
    fn a_spare_with_a_loopback_address_is_only_of_use_if_all_members_have_one() {
        let (_directory, info) = create_cluster();
        let entry = |node, ip: [u8; 4]| {
            NodeEntry::new(Role::Storage, NodeId(node), Incarnation(1), (ip, 7101).into())
        };
        let (loopback, other) = ([127, 0, 0, 1], [10, 0, 0, 2]);

        let spread = [entry(1, loopback), entry(2, other), entry(4, loopback), entry(5, other)];
        assert!(!is_reachable_for_members(NodeId(4), &info, &spread));
        assert!(is_reachable_for_members(NodeId(5), &info, &spread));

        let on_one_machine = [entry(1, loopback), entry(2, loopback), entry(4, loopback)];
        assert!(is_reachable_for_members(NodeId(4), &info, &on_one_machine));
    }

    #[test]
    fn a_spare_is_chosen_only_if_it_is_unused_and_both_it_and_a_quorum_answer() {
        let (_directory, info) = create_cluster();
        let [one, two, _] = MEMBERS;
        let [four, five] = [4, 5].map(NodeId);
        let choose = |answering: &[NodeId], ever_served: &[NodeId]| {
            choose_spare(&info, answering, ever_served)
        };
        assert_eq!(choose(&[one, two], &MEMBERS), None, "no spare answers");
        assert_eq!(choose(&[one, two, five, four], &MEMBERS), Some(four));
        assert_eq!(choose(&[one, two, four, five], &[one, four]), Some(five), "4 was used before");
        assert_eq!(choose(&[one, four, five], &MEMBERS), None, "only one member answers");
    }
}
