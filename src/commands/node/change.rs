//! `halfmoon node add`, `remove` and `replace`: proposes a change of the members, and waits until it is
//! complete.

use std::fmt;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_api::Credentials;
use halfmoon_backup::Forecast;
use halfmoon_cluster::cluster_nodes::{self, ClusterNodes, Lanes, State};
use halfmoon_cluster::{Joining, stop};
use halfmoon_meta::{ClusterInfo, MetaStore, cluster, nodes};
use halfmoon_wire::{NodeId, Role};
use serde_json::json;

use super::{bytes, join_numbers, open_metadata};
use crate::cli::MemberChange;
use crate::commands::print;

/// How often the stage of the change is checked.
const STAGE_EVERY: Duration = Duration::from_millis(200);
/// How often the new member is asked how much it has copied.
const COPIED_EVERY: Duration = Duration::from_secs(1);
/// If no epoch has begun with the new members after this time, the command prints a possible reason.
const SLOW_AFTER: Duration = Duration::from_secs(15);
/// The exit code if the command was interrupted, and the change goes on.
const INTERRUPTED: u8 = 75;

/// A change of the members.
#[derive(Clone, Copy)]
pub(super) enum Change {
    Add { new: NodeId },
    Remove { old: NodeId },
    Replace { old: NodeId, new: NodeId },
}

impl Change {
    const fn old(self) -> Option<NodeId> {
        match self {
            Self::Remove { old } | Self::Replace { old, .. } => Some(old),
            Self::Add { .. } => None,
        }
    }

    const fn new_member(self) -> Option<NodeId> {
        match self {
            Self::Add { new } | Self::Replace { new, .. } => Some(new),
            Self::Remove { .. } => None,
        }
    }

    /// How far the change is. After a removal, the members that stay are those that copy.
    fn stage(self, info: &ClusterInfo) -> Joining {
        match self.new_member() {
            Some(new) => Joining::of(info, new),
            None if info.members.committed_in().is_none() => Joining::Proposed,
            None if info.is_settled() => Joining::Whole,
            None => Joining::Copying,
        }
    }
}

/// The words of the command that makes the change.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Add { new } => write!(f, "add {new}"),
            Self::Remove { old } => write!(f, "remove {old}"),
            Self::Replace { old, new } => write!(f, "replace {old} {new}"),
        }
    }
}

pub(super) fn run(change: Change, options: &MemberChange) -> anyhow::Result<ExitCode> {
    let meta = open_metadata(&options.cluster)?;
    propose(&meta, change)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (credentials, json) = (options.trust.credentials()?, options.json);
    let watch = Watch { meta, change, credentials, json, began: Instant::now() };
    if options.no_wait {
        let info = cluster::read(&*watch.meta)?;
        watch.say(&watch.describe(&info));
        return watch.conclude(End::NotAwaited);
    }

    let end = runtime.block_on(async {
        tokio::select! {
            stage = watch.follow() => stage.map(End::Reached),
            () = stop::wait_for_sigterm_sigint_or_sighup() => Ok(End::Interrupted),
        }
    })?;
    watch.conclude(end)
}

/// Proposes the change. This only checks whether the nodes run. The metadata store refuses all other
/// mistakes.
fn propose(meta: &Arc<dyn MetaStore>, change: Change) -> anyhow::Result<()> {
    let members = cluster::read(&**meta)?.members.nodes();
    let is_to_be_made = change.old().is_none_or(|old| members.contains(&old))
        && change.new_member().is_none_or(|new| !members.contains(&new));

    if is_to_be_made && let Some(new) = change.new_member() {
        let has_used_disk = halfmoon_meta::disks::find(&**meta, new)?.is_some();
        anyhow::ensure!(
            has_used_disk || cluster_nodes::storage_status(&**meta, new)?.is_some(),
            "storage node {new} does not run or is too slow to answer, and nothing was changed: if it is \
             not started, start it with an empty data directory (`halfmoon run --role storage --node {new} \
             --data-dir DIR --meta META`, or `halfmoon dev --spares 1`); `halfmoon node list` shows the nodes"
        );
    }
    if is_to_be_made && !matches!(change, Change::Replace { .. }) {
        check_quorum_stays(&cluster_nodes::list(meta)?, change.old())?;
    }

    match change {
        Change::Add { new } => cluster::add_member(&**meta, new)?,
        Change::Remove { old } => cluster::remove_member(&**meta, old)?,
        Change::Replace { old, new } => cluster::replace_member(&**meta, old, new)?,
    };
    Ok(())
}

/// Refuses to add a member, or to remove `old`, if too few of those that stay are up for the new quorum.
/// Calls would stand still then.
fn check_quorum_stays(cluster: &ClusterNodes, old: Option<NodeId>) -> anyhow::Result<()> {
    let mut staying = cluster.info.members.nodes();
    staying.retain(|node| Some(*node) != old);
    let size = staying.len() + usize::from(old.is_none());
    let needed = staying.len().min(size / 2 + 1);

    let down = cluster
        .nodes
        .iter()
        .filter(|known| known.role == Role::Storage && known.state == State::Down);
    let down: Vec<NodeId> =
        down.map(|known| known.node).filter(|node| staying.contains(node)).collect();
    anyhow::ensure!(
        staying.len() - down.len() >= needed,
        "{size} members need {needed} of the present ones, and these are down: {}. Nothing was changed: \
         start or replace them first",
        join_numbers(&down)
    );
    Ok(())
}

/// Why the command ends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    /// The change has come to this stage, which is its last one.
    Reached(Joining),
    /// The user only wanted to propose the change.
    NotAwaited,
    /// The user has interrupted the command.
    Interrupted,
}

/// Numbers the stages in the order in which they happen, so that each is printed only once.
const fn stage_order(stage: Joining) -> u8 {
    match stage {
        Joining::Proposed => 0,
        Joining::Copying => 1,
        Joining::Whole => 2,
        Joining::No => 3,
    }
}

/// Follows a change, and prints its stages.
struct Watch {
    meta: Arc<dyn MetaStore>,
    change: Change,
    credentials: Credentials,
    json: bool,
    began: Instant,
}

/// Whether the other nodes can connect to the new member.
#[derive(Default)]
struct Reachability {
    /// The nodes that cannot connect to the new member.
    unreachable_from: Vec<String>,
    /// A message about the first engine that refuses to say whether it can connect.
    unknown: Option<String>,
}

impl Watch {
    fn say(&self, line: &str) {
        if !self.json {
            print(line);
        }
    }

    /// Describes the stage of the change.
    fn describe(&self, info: &ClusterInfo) -> String {
        let members = join_numbers(&info.members.nodes());
        let epoch = info.members.committed_in().unwrap_or_default();
        match (self.change.stage(info), self.change) {
            (Joining::Proposed, _) => {
                format!(
                    "proposed: members {members}; the active sequencer opens an epoch with them"
                )
            }
            (Joining::Copying, Change::Add { new }) => {
                format!("epoch {epoch} is open and committed with {new}; {new} copies the state")
            }
            (Joining::Copying, Change::Remove { old }) => format!(
                "epoch {epoch} is open and committed without {old}; the members compare their states"
            ),
            (Joining::Copying, Change::Replace { old, new }) => format!(
                "epoch {epoch} is open and committed with {new} in the place of {old}; {new} copies \
                 the state"
            ),
            (Joining::Whole, Change::Add { new }) => {
                format!("{new} is whole; the members are {members}")
            }
            (Joining::Whole, Change::Remove { old }) => {
                format!("{old} is not needed any more; the members are {members}")
            }
            (Joining::Whole, Change::Replace { old, new }) => {
                format!("{new} is whole, in the place of {old}")
            }
            (Joining::No, _) => {
                format!("another change came in between: the members are {members}")
            }
        }
    }

    /// Waits until the change is complete and all nodes reach the new member, or until that is no longer a
    /// member. Prints each stage, and how much is copied.
    async fn follow(&self) -> anyhow::Result<Joining> {
        let mut printed_order = None;
        let (mut copied_bytes, mut forecast) = (0, Forecast::default());
        let mut copied_asked_at = Instant::now();
        let mut has_explained_slowness = false;
        let mut has_named_unreachable = false;
        loop {
            tokio::time::sleep(STAGE_EVERY).await;
            let info = match cluster::read(&*self.meta) {
                Ok(info) => info,
                Err(error) => {
                    self.say(&format!("{error}; the change goes on, and this command tries again"));
                    tokio::time::sleep(COPIED_EVERY).await;
                    continue;
                }
            };

            let (stage, new) = (self.change.stage(&info), self.change.new_member());
            if let (Joining::Whole, Some(new)) = (stage, new) {
                let Reachability { unreachable_from, unknown } =
                    self.reachability(new, &info).await?;
                if !unreachable_from.is_empty() {
                    if !has_named_unreachable {
                        has_named_unreachable = true;
                        self.say(&describe_unreachable(new, &unreachable_from));
                    }
                    continue;
                }
                if let Some(unknown) = unknown {
                    self.say(&unknown);
                }
            }

            // A later change of members goes through the same stages, which are not printed again.
            if printed_order.is_none_or(|printed| stage_order(stage) > printed) {
                self.say(&self.describe(&info));
                printed_order = Some(stage_order(stage));
            }

            match stage {
                Joining::Whole | Joining::No => return Ok(stage),
                Joining::Proposed
                    if !has_explained_slowness && self.began.elapsed() > SLOW_AFTER =>
                {
                    has_explained_slowness = true;
                    self.say(
                        "no epoch has begun with the new members yet: `halfmoon node list` shows whether \
                         a sequencer is active, and whether a quorum of the old members and of \
                         the new ones is up",
                    );
                }
                Joining::Copying if copied_asked_at.elapsed() > COPIED_EVERY => {
                    if let Some(new) = new {
                        copied_bytes = self.say_copied(new, copied_bytes, &mut forecast)?;
                    }
                    copied_asked_at = Instant::now();
                }
                Joining::Proposed | Joining::Copying => {}
            }
        }
    }

    /// Checks whether the other nodes can connect to the new member. The new member copies the state over
    /// lanes that it dials itself, so it may have everything although no other node can connect to it.
    async fn reachability(&self, new: NodeId, info: &ClusterInfo) -> anyhow::Result<Reachability> {
        let mut found = Reachability::default();
        // A sequencer that reaches the new member has made it promise the epoch.
        let status = cluster_nodes::storage_status(&*self.meta, new)?;
        if let Some(holder) = &info.holder
            && status.is_none_or(|status| status.promised < holder.epoch())
        {
            found.unreachable_from.push(format!("sequencer {}", holder.node()));
        }

        for entry in nodes::list(&*self.meta)? {
            let engine = entry.node();
            match cluster_nodes::storage_lanes(&entry, &self.credentials).await {
                Lanes::To(storage) if !storage.contains(&new) => {
                    found.unreachable_from.push(format!("engine {engine}"));
                }
                Lanes::Refused(why) => {
                    let unknown =
                        format!("engine {engine} does not say whether it reaches {new}: {why}");
                    found.unknown.get_or_insert(unknown);
                }
                Lanes::To(_) | Lanes::Unknown => {}
            }
        }

        Ok(found)
    }

    /// Prints how much the new member has copied, if the number of bytes differs from `before`. Returns the
    /// new number.
    fn say_copied(&self, new: NodeId, before: u64, forecast: &mut Forecast) -> anyhow::Result<u64> {
        let status = cluster_nodes::storage_status(&*self.meta, new)?;
        let Some(now) = status.map(|status| status.copied_bytes) else {
            self.say(&format!("{new} does not answer"));
            return Ok(before);
        };
        if now != before {
            let rest = status.map_or(0, |status| status.store.bytes_to_copy);
            let left = forecast.describe(now, now.saturating_add(rest), Instant::now());
            self.say(&format!("{new} has copied {}{left}", bytes(now)));
        }

        Ok(now)
    }

    /// Prints the last line, and returns the exit code.
    fn conclude(&self, end: End) -> anyhow::Result<ExitCode> {
        let info = cluster::read(&*self.meta)?;
        let stage = match end {
            End::Reached(stage) => stage,
            End::NotAwaited | End::Interrupted => self.change.stage(&info),
        };
        if end == End::Interrupted {
            self.say(&format!(
                "interrupted: the change goes on. `halfmoon node {}` again waits for its end, \
                 `halfmoon node list` shows how far it is",
                self.change
            ));
        }

        if self.json {
            let name = match stage {
                Joining::Proposed => "proposed",
                Joining::Copying => "copying",
                Joining::Whole => "whole",
                Joining::No => "overtaken",
            };
            print(&self.as_json(&info, name, end).to_string());
        }

        Ok(match end {
            _ if stage == Joining::No => ExitCode::FAILURE,
            End::Reached(_) | End::NotAwaited => ExitCode::SUCCESS,
            End::Interrupted => INTERRUPTED.into(),
        })
    }

    fn as_json(&self, info: &ClusterInfo, stage: &str, end: End) -> serde_json::Value {
        let new = self.change.new_member();
        let status = new.and_then(|new| cluster_nodes::storage_status(&*self.meta, new).ok()?);
        let members: Vec<u32> = info.members.nodes().iter().map(|node| node.0).collect();
        json!({
            "old": self.change.old().map(|old| old.0),
            "new": new.map(|new| new.0),
            "stage": stage,
            "interrupted": end == End::Interrupted,
            "members": members,
            "members_version": info.members.version,
            "committed_in_epoch": info.members.committed_in().map(|epoch| epoch.0),
            "copied_bytes": status.map(|status| status.copied_bytes),
            "seconds": self.began.elapsed().as_secs_f64(),
        })
    }
}

fn describe_unreachable(new: NodeId, from: &[String]) -> String {
    format!(
        "{new} has copied everything, but is not in use yet: {} cannot reach it. If that lasts, start it \
         with a `--listen` or `--advertise` that all nodes reach; `halfmoon node list` shows its address",
        from.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use halfmoon_meta::{Durability, FileStore};
    use halfmoon_wire::Epoch;

    #[test]
    fn a_replacement_goes_through_its_stages_and_a_later_one_may_overtake_it() {
        let directory = tempfile::tempdir().unwrap();
        let store = FileStore::open(directory.path()).unwrap();
        cluster::create(&store, 7, Durability::Flush, &[1, 2, 3].map(NodeId)).unwrap();
        let stage_of_4 = || Joining::of(&cluster::read(&store).unwrap(), NodeId(4));
        assert_eq!(stage_of_4(), Joining::No, "it was never a member");

        cluster::replace_member(&store, NodeId(2), NodeId(4)).unwrap();
        assert_eq!(stage_of_4(), Joining::Proposed);

        cluster::mark_committed(&store, 2, Epoch(3)).unwrap();
        assert_eq!(stage_of_4(), Joining::Copying);

        cluster::mark_copied(&store, NodeId(4)).unwrap();
        assert_eq!(stage_of_4(), Joining::Whole);

        cluster::replace_member(&store, NodeId(4), NodeId(5)).unwrap();
        assert_eq!(stage_of_4(), Joining::No);
    }
}
