//! `halfmoon recover`: rebuilds the metadata from what the storage nodes have.
//!
//! Each storage node keeps a copy of the cluster's record. If the store has gone back, the node writes its
//! copy there ([`watch`]). If the store lacks the cluster altogether, the node writes a [`Report`], and a
//! person decides. A *roll call* makes the nodes report to a store that has their cluster.

use std::collections::BTreeMap;

use halfmoon_wire::{Epoch, NodeId, broken};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::cluster::{self, hex128};
use crate::marks::{self, Progress};
use crate::{ClusterError, ClusterInfo, MetaStore, disks, nodes, pause, typed};

/// The prefix of the keys of reports. The cluster and the number of the node follow.
const REPORTS: &str = "reports/";

/// This key exists during a roll call.
const ROLL_CALL: &str = "roll-call";

/// The key of the [`Successor`].
const SUCCESSOR: &str = "recovered";

/// What the directory of a storage node has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Holdings {
    /// The name of its log.
    pub log: u64,
    /// Whether it has all of the state.
    pub has_all_state: bool,
    /// Whether it is known to be behind its mark.
    pub is_old: bool,
    /// How far it has got.
    pub progress: Progress,
}

/// What a storage node tells `halfmoon recover`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Report {
    /// The number of the node.
    pub node: u32,
    /// Its copy of the cluster's record.
    pub record: ClusterInfo,
    /// What its directory has.
    pub holdings: Holdings,
}

/// A cluster that goes on from one directory of another cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Successor {
    /// The id of the earlier cluster.
    #[serde(with = "hex128")]
    earlier: u128,
    /// The id of the new one.
    #[serde(with = "hex128")]
    pub cluster: u128,
    /// The name of the log in that directory.
    pub log: u64,
}

/// The id of a cluster that goes on from `earlier`. Its upper half is `random`, and its lower half a hash of
/// both. So the two clusters know each other by their greetings, even if they share no store.
#[must_use]
pub fn successor_id(earlier: u128, random: u64) -> u128 {
    u128::from(random) << 64 | u128::from(xxh3_64_with_seed(&earlier.to_le_bytes(), random))
}

/// Whether `halfmoon recover` has founded the cluster `other` in the place of `own`.
#[must_use]
pub fn is_successor(other: u128, own: u128) -> bool {
    other == successor_id(own, (other >> 64) as u64)
}

/// What the store says of a node's cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Presence {
    /// The store has the cluster.
    Present,
    /// The store is empty, or has another cluster.
    Absent,
    /// The cluster has ended, and this one goes on in its place.
    Ended(Successor),
}

/// Compares a node's copy of the record with the store, and brings the older of the two up to date. Reports
/// the node's holdings if they are wanted. `holdings` must have been taken before this call.
///
/// # Errors
/// Errors of the store.
pub fn watch(
    store: &dyn MetaStore,
    (cluster, node): (u128, NodeId),
    copy: &mut Option<ClusterInfo>,
    holdings: Holdings,
) -> Result<Presence, ClusterError> {
    let presence = compare(store, cluster, copy, Epoch(holdings.progress.promised))?;
    let is_wanted = match presence {
        Presence::Present => store.get(ROLL_CALL)?.is_some(),
        Presence::Absent => true,
        Presence::Ended(_) => false,
    };
    if let Some(record) = copy.clone().filter(|_| is_wanted) {
        let key = format!("{REPORTS}{cluster:032x}/{node}");
        typed::put(store, &key, &Report { node: node.0, record, holdings })?;
    }
    Ok(presence)
}

/// Like [`watch`], without a report. The node has promised the epoch `promised`.
///
/// # Errors
/// Errors of the store.
pub fn compare(
    store: &dyn MetaStore,
    cluster: u128,
    copy: &mut Option<ClusterInfo>,
    promised: Epoch,
) -> Result<Presence, ClusterError> {
    let found = match copy {
        Some(known) => cluster::catch_up(store, known, promised),
        None => cluster::read(store),
    };
    match found {
        Ok(info) if info.id() == cluster => {
            *copy = Some(info);
            Ok(Presence::Present)
        }
        Ok(_) | Err(ClusterError::NoCluster | ClusterError::Exists { .. }) => {
            let successor: Option<Successor> = typed::read(store, SUCCESSOR)?;
            let successor = successor.filter(|successor| successor.earlier == cluster);
            Ok(successor.map_or(Presence::Absent, Presence::Ended))
        }
        Err(error) => Err(error),
    }
}

/// Lists the reports in the store, by cluster and then by node.
///
/// # Errors
/// Errors of the store.
pub fn reports(store: &dyn MetaStore) -> Result<BTreeMap<u128, Vec<Report>>, ClusterError> {
    let mut clusters: BTreeMap<u128, Vec<Report>> = BTreeMap::new();
    for (key, entry) in store.list(REPORTS)? {
        let report: Report = typed::decode(&key, &entry)?;
        clusters.entry(report.record.id()).or_default().push(report);
    }
    clusters.values_mut().for_each(|reports| reports.sort_by_key(|report| report.node));
    Ok(clusters)
}

/// Makes the running storage nodes of this cluster report anew.
///
/// # Errors
/// Errors of the store.
pub fn begin_roll_call(store: &dyn MetaStore, cluster: u128) -> Result<(), ClusterError> {
    typed::delete_all(store, &format!("{REPORTS}{cluster:032x}/"))?;
    typed::put(store, ROLL_CALL, &true)
}

/// Ends a roll call, if there is one.
///
/// # Errors
/// Errors of the store.
pub fn end_roll_call(store: &dyn MetaStore) -> Result<(), ClusterError> {
    typed::delete_all(store, ROLL_CALL)
}

/// The reports of one cluster, and what follows from them.
#[derive(Clone, Debug)]
pub struct Findings {
    /// The newest record that a node knows.
    pub record: ClusterInfo,
    /// The reports, by node.
    pub reports: Vec<Report>,
    /// The nodes whose reports were compared with a mark.
    marked: Vec<u32>,
}

impl Findings {
    /// `None` if there is no report.
    #[must_use]
    pub fn of(reports: Vec<Report>) -> Option<Self> {
        let first = reports.first()?.record.clone();
        let record = reports
            .iter()
            .fold(first, |record, report| record.joined_with(&report.record, Epoch(0)));
        let promised = reports.iter().map(|report| report.holdings.progress.promised).max()?;
        let record = record.clone().joined_with(&record, Epoch(promised));
        Some(Self { record, reports, marked: Vec::new() })
    }

    /// Reads the reports again, and finds the old directories among them. Nodes that have run all the time
    /// write the marks back before they report.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn checked(self, store: &dyn MetaStore) -> Result<Self, ClusterError> {
        // A node reports before it raises its mark, so the marks are read first.
        let marks = marks::list_all(store, self.record.id())?;
        let mut this = reports(store)?.remove(&self.record.id()).and_then(Self::of).unwrap_or(self);
        for Report { node, holdings, .. } in &mut this.reports {
            let Some(mark) = marks.get(&NodeId(*node)) else { continue };
            this.marked.push(*node);
            holdings.is_old |=
                !holdings.progress.covers(&mark.progress) && !broken!(ReportBeatsMark);
        }

        // What one member has folded was committed, so a quorum has had it.
        let folded = this.reports.iter().map(|it| it.holdings.progress.folded).max().unwrap_or(0);
        let lacks = |report: &Report| report.holdings.progress.end < folded;
        let mut may_have = this.record.members.nodes();
        may_have.retain(|node| !this.reports.iter().any(|it| it.node == node.0 && lacks(it)));
        if this.record.is_settled()
            && !this.record.members.has_quorum(&may_have)
            && !broken!(LostQuorumUnnoticed)
        {
            let unmarked = this.reports.iter_mut().filter(|it| !this.marked.contains(&it.node));
            unmarked.for_each(|report| report.holdings.is_old |= lacks(report));
        }
        Ok(this)
    }

    /// Whether the reports are [complete](Self::are_complete) even without those that no mark confirms. Such
    /// a directory may be old, and nothing would show it.
    #[must_use]
    pub fn are_certain(&self) -> bool {
        let mut confirmed = self.clone();
        confirmed
            .reports
            .retain(|it| self.marked.contains(&it.node) || broken!(UnmarkedReportCertain));
        confirmed.are_complete()
    }

    /// The nodes that the cluster needs, and that have not reported.
    #[must_use]
    pub fn missing(&self) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.record.needed().collect();
        nodes.sort_unstable();
        nodes.dedup();
        nodes.retain(|node| self.reports.iter().all(|report| report.node != node.0));
        nodes
    }

    /// Whether the directories that are not old have everything that was acknowledged, and can go on.
    #[must_use]
    pub fn are_complete(&self) -> bool {
        let sound = || self.reports.iter().filter(|report| !report.holdings.is_old);
        let nodes: Vec<NodeId> = sound().map(|report| NodeId(report.node)).collect();
        let has_state = |report: &&Report| {
            report.holdings.has_all_state && self.record.has_state(NodeId(report.node))
        };
        self.record.may_recover_from(&nodes)
            && sound().filter(has_state).count() >= self.record.sources_needed()
    }

    /// The node with the newest log, among those with all of the state.
    #[must_use]
    pub fn survivor(&self) -> Option<&Report> {
        let whole = self.reports.iter().filter(|report| report.holdings.has_all_state);
        whole.max_by_key(|Report { holdings: Holdings { progress, is_old, .. }, .. }| {
            (progress.last_epoch, progress.end, !is_old)
        })
    }

    /// Whether the store has another cluster for which a storage node has served.
    ///
    /// # Errors
    /// Errors of the store.
    pub fn is_store_taken(&self, store: &dyn MetaStore) -> Result<bool, ClusterError> {
        if cluster::find(store)?.is_none_or(|found| found.id() == self.record.id()) {
            return Ok(false);
        }
        for node in disks::list(store)? {
            let log = disks::find(store, node)?;
            if self.reports.iter().all(|report| Some(report.holdings.log) != log) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Writes the cluster into a store that lacks it. The directories of missing nodes count as old.
    /// `now_ms` is the time since 1970, and so higher than any incarnation or generation so far.
    ///
    /// # Errors
    /// Errors of the store. The call can be repeated.
    pub fn rebuild(&self, store: &dyn MetaStore, now_ms: u64) -> Result<(), ClusterError> {
        nodes::raise_all_incarnations(store, now_ms)?;
        for Report { node, holdings, .. } in &self.reports {
            disks::claim(store, NodeId(*node), holdings.log)?;
        }
        for node in self.missing() {
            marks::leave_out(store, self.record.id(), node, now_ms)?;
        }
        cluster::put(store, &self.record)?;
        typed::delete_all(store, REPORTS)
    }

    /// Founds a cluster with a new id, whose only member is `survivor`. So no other node can come back, and
    /// external tables have to be adopted, as after a restore. `now_ms` is as for [`Self::rebuild`].
    ///
    /// # Errors
    /// Errors of the store. The call can be repeated.
    pub fn go_on_from(
        &self,
        store: &dyn MetaStore,
        survivor: &Report,
        is_paused: bool,
        now_ms: u64,
    ) -> Result<ClusterInfo, ClusterError> {
        let (earlier, node, log) = (self.record.id(), NodeId(survivor.node), survivor.holdings.log);
        let begun: Option<Successor> = typed::read(store, SUCCESSOR)?;
        let begun = begun.filter(|begun| (begun.earlier, begun.log) == (earlier, log));
        let drawn = successor_id(earlier, (cluster::random_id()? >> 64) as u64);
        let cluster = begun.map_or(drawn, |begun| begun.cluster);

        nodes::raise_all_incarnations(store, now_ms)?;
        disks::forget_all(store)?;
        disks::claim(store, node, log)?;
        if is_paused {
            pause::begin_anew(store)?;
        }
        for entry in nodes::list(store)? {
            nodes::withdraw(store, &entry)?;
        }

        let record = self.record.successor(cluster, node);
        typed::put(store, SUCCESSOR, &Successor { earlier, cluster, log })?;
        cluster::put(store, &record)?;
        typed::delete_all(store, REPORTS)?;
        Ok(record)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::time::{Duration, Instant};

    use halfmoon_wire::Incarnation;

    use super::*;
    use crate::marks::{Entrant, History, Keeper, Process, Step};
    use crate::{Durability, FileStore};

    const CLUSTER: u128 = 7;

    fn new_store() -> (tempfile::TempDir, FileStore) {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        (directory, store)
    }

    /// A store with a cluster in which so many epochs were taken.
    fn store_after(epochs: u64) -> (tempfile::TempDir, FileStore) {
        let (directory, store) = new_store();
        cluster::create(&store, CLUSTER, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
        (0..epochs).for_each(|_| drop(cluster::next_epoch(&store, NodeId(11)).unwrap()));
        (directory, store)
    }

    /// Lets a node look at the store. Its log ends at `end`.
    fn look(store: &FileStore, record: &ClusterInfo, node: u32, end: u64) -> Presence {
        let progress = Progress { promised: 3, last_epoch: 3, end, ..Progress::default() };
        let holdings = Holdings { log: node.into(), has_all_state: true, is_old: false, progress };
        watch(store, (CLUSTER, NodeId(node)), &mut Some(record.clone()), holdings).unwrap()
    }

    fn findings(store: &FileStore) -> Findings {
        Findings::of(reports(store).unwrap().remove(&CLUSTER).unwrap()).unwrap()
    }

    #[test]
    fn a_node_brings_a_store_that_has_gone_back_up_to_date() {
        let (_a, newer) = store_after(3);
        cluster::replace_member(&newer, NodeId(3), NodeId(4)).unwrap();
        let (record, (_b, older)) = (cluster::read(&newer).unwrap(), store_after(1));
        let outdated = cluster::read(&older).unwrap();

        assert_eq!(look(&older, &record, 1, 9), Presence::Present);
        assert_eq!(cluster::read(&older).unwrap(), record);
        look(&older, &outdated, 2, 9);
        assert_eq!(cluster::read(&older).unwrap(), record, "an older copy changes nothing");

        let (_c, older) = store_after(1);
        look(&older, &outdated, 2, 9);
        assert_eq!(cluster::read(&older).unwrap().epoch(), Epoch(4), "epoch 3 is promised");
    }

    #[test]
    fn two_of_three_reports_rebuild_an_empty_store_and_the_third_directory_is_old() {
        let (record, (_b, empty)) = (cluster::read(&store_after(3).1).unwrap(), new_store());
        assert_eq!(look(&empty, &record, 1, 9), Presence::Absent);
        assert!(!pause::has_ended(&empty).unwrap());
        assert!(!findings(&empty).are_complete());
        look(&empty, &record, 3, 8);
        assert!(findings(&empty).are_complete());

        findings(&empty).rebuild(&empty, 1000).unwrap();
        assert_eq!(cluster::read(&empty).unwrap(), record);
        assert_eq!(nodes::next_incarnation(&empty, NodeId(21)).unwrap().0, 1001);
        let marks = marks::list(&empty, CLUSTER).unwrap();
        let standings: Vec<_> = marks.iter().map(|(node, mark)| (node.0, mark.standing)).collect();
        assert_eq!(standings, [(2, marks::Standing::Old { proposed: None })]);
    }

    #[test]
    fn a_cluster_that_goes_on_from_one_node_ends_the_earlier_one() {
        let (_a, store) = store_after(3);
        let record = cluster::read(&store).unwrap();
        begin_roll_call(&store, CLUSTER).unwrap();
        look(&store, &record, 1, 8);
        look(&store, &record, 2, 9);
        look(&store, &record, 3, 7);

        let findings = findings(&store);
        disks::claim(&store, NodeId(1), 1).unwrap();
        let new = findings.go_on_from(&store, findings.survivor().unwrap(), true, 1000).unwrap();
        assert_eq!((new.members.nodes(), new.epoch()), (vec![NodeId(2)], Epoch(3)));
        assert!(pause::is_paused(&store).unwrap());
        assert_eq!(
            disks::list(&store).unwrap(),
            [NodeId(2)],
            "node 1 may join with an empty directory"
        );
        assert!(is_successor(new.id(), CLUSTER) && !is_successor(new.id(), CLUSTER + 1));
        assert!(!is_successor(CLUSTER, new.id()));
        let successor = Successor { earlier: CLUSTER, cluster: new.id(), log: 2 };
        assert_eq!(look(&store, &record, 1, 8), Presence::Ended(successor));
    }

    /// Whether three members that report to an empty store are complete, and certain. Each has a log of so
    /// many records, of which all but one are folded. Running nodes remember marks for the lengths in
    /// `marked`.
    fn judge(ends: [u64; 3], marked: &[u64]) -> (bool, bool) {
        let (record, (_b, empty)) = (cluster::read(&store_after(3).1).unwrap(), new_store());
        let progress =
            |end| Progress { log_batches: end, folded: end - 1, end, ..Progress::default() };
        for (node, end) in (1..).zip(marked) {
            let (node, incarnation, address) = (NodeId(node), Incarnation(1), String::new());
            let process =
                Process { cluster: CLUSTER, node, incarnation, address, flushes: true, place: 0 };
            let (history, mut entrant) =
                (History::default(), Entrant::new(process, Duration::ZERO));
            let step = entrant.step(&empty, &history, &progress(*end), Instant::now());
            let Ok(Step::Serve(admission)) = step else { panic!("{step:?}") };
            Keeper::begin(&empty, &admission, &history, progress(*end)).unwrap();
        }
        for (node, end) in (1..).zip(ends) {
            let holdings =
                Holdings { log: 1, has_all_state: true, is_old: false, progress: progress(end) };
            watch(&empty, (CLUSTER, NodeId(node)), &mut Some(record.clone()), holdings).unwrap();
        }
        let findings = findings(&empty).checked(&empty).unwrap();
        (findings.are_complete(), findings.are_certain())
    }

    #[test]
    fn only_marks_make_it_certain_that_nothing_is_lost() {
        assert_eq!(judge([4, 139, 139], &[4, 139, 139]), (true, true), "one member lags");
        assert_eq!(judge([4, 139, 139], &[139, 139, 139]), (true, true), "one disk is old");
        assert_eq!(judge([138, 138, 139], &[139, 139, 139]), (false, false), "two disks are old");
        assert_eq!(judge([4, 139, 139], &[]), (true, false), "all may be old");
        assert_eq!(judge([4, 4, 139], &[]), (false, false), "two lack committed records");
    }

    #[test]
    fn no_node_reads_a_cluster_that_has_ended_and_no_other_cluster_ends_with_it() {
        let (_a, store) = store_after(3);
        let record = cluster::read(&store).unwrap();
        cluster::end(&store, CLUSTER + 1).unwrap();
        assert_eq!(look(&store, &record, 1, 9), Presence::Present);

        cluster::end(&store, CLUSTER).unwrap();
        let compared = compare(&store, CLUSTER, &mut Some(record), Epoch(0));
        assert_matches!(compared, Err(ClusterError::Ended));
        assert_matches!(cluster::next_epoch(&store, NodeId(12)), Err(ClusterError::Ended));
        assert!(crate::health::problems(&store, CLUSTER).unwrap()[0].contains("has ended"));
    }

    #[test]
    fn each_planted_bug_is_found() {
        let certain: fn() = only_marks_make_it_certain_that_nothing_is_lost;
        broken::assert_found(&[
            ("ReportBeatsMark", certain),
            ("LostQuorumUnnoticed", certain),
            ("UnmarkedReportCertain", certain),
            (
                "EndedClusterGoesOn",
                no_node_reads_a_cluster_that_has_ended_and_no_other_cluster_ends_with_it,
            ),
        ]);
    }
}
