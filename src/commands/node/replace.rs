//! `halfmoon node replace`: replaces a member by another storage node, and waits until the new member has all
//! of the state.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant};

use halfmoon_api::Credentials;
use halfmoon_cluster::cluster_nodes::{self, Lanes};
use halfmoon_cluster::{Joining, stop};
use halfmoon_meta::{ClusterInfo, MetaStore, cluster, nodes};
use halfmoon_wire::NodeId;
use serde_json::json;

use super::{bytes, join_numbers, numbers, open_metadata};
use crate::cli::NodeReplace;
use crate::commands::print;

/// How often the stage of the change is checked.
const STAGE_EVERY: Duration = Duration::from_millis(200);
/// How often the new member is asked how much it has copied.
const COPIED_EVERY: Duration = Duration::from_secs(1);
/// If no epoch has begun with the new members after this time, the command prints a possible reason.
const SLOW_AFTER: Duration = Duration::from_secs(15);
/// The exit code if the command was interrupted, and the change goes on.
const INTERRUPTED: u8 = 75;

pub(super) fn run(options: &NodeReplace) -> anyhow::Result<ExitCode> {
    let meta = open_metadata(&options.cluster)?;
    let (old, new) = (NodeId(options.old), NodeId(options.new));
    propose(&meta, old, new)?;

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (credentials, json) = (options.trust.credentials()?, options.json);
    let watch = Watch { meta, old, new, credentials, json, began: Instant::now() };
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

/// Proposes that `new` replaces `old`. Fails if `new` is not running.
fn propose(meta: &Arc<dyn MetaStore>, old: NodeId, new: NodeId) -> anyhow::Result<()> {
    let members = cluster::read(&**meta)?.members.nodes();
    // Only whether `new` runs is checked here. `replace_member` refuses all other mistakes.
    if members.contains(&old) && !members.contains(&new) {
        let has_used_disk = halfmoon_meta::disks::find(&**meta, new)?.is_some();
        anyhow::ensure!(
            has_used_disk || cluster_nodes::storage_status(&**meta, new)?.is_some(),
            "storage node {new} does not run, and nothing was changed: start it first, with an empty \
             data directory (`halfmoon run --role storage --node {new} --data-dir DIR --meta META`, \
             or `halfmoon dev --spares 1`); `halfmoon node list` shows the nodes"
        );
    }

    cluster::replace_member(&**meta, old, new)?;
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

/// Follows the replacement of a member, and prints its stages.
struct Watch {
    meta: Arc<dyn MetaStore>,
    old: NodeId,
    new: NodeId,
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
        let (old, new) = (self.old, self.new);
        match (Joining::of(info, new), info.members.committed_in()) {
            (Joining::Proposed, _) | (Joining::Copying, None) => format!(
                "proposed: members {}; the active sequencer opens an epoch with them",
                join_numbers(&info.members.nodes())
            ),
            (Joining::Copying, Some(epoch)) => format!(
                "epoch {epoch} is open and committed with {new} in the place of {old}; {new} copies \
                 the state"
            ),
            (Joining::Whole, _) => format!("{new} is whole, in the place of {old}"),
            (Joining::No, _) => {
                format!(
                    "{new} is not a member: the members are {}",
                    join_numbers(&info.members.nodes())
                )
            }
        }
    }

    /// Waits until the new member has all of the state and is reached by all nodes, or is no longer a member.
    /// Prints each stage, and how much is copied.
    async fn follow(&self) -> anyhow::Result<Joining> {
        let mut printed_order = None;
        let mut copied_bytes = 0;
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

            let stage = Joining::of(&info, self.new);
            if stage == Joining::Whole {
                let Reachability { unreachable_from, unknown } = self.reachability(&info).await?;
                if !unreachable_from.is_empty() {
                    if !has_named_unreachable {
                        has_named_unreachable = true;
                        self.say(&self.describe_unreachable(&unreachable_from));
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
                    copied_bytes = self.say_copied(copied_bytes)?;
                    copied_asked_at = Instant::now();
                }
                Joining::Proposed | Joining::Copying => {}
            }
        }
    }

    /// Checks whether the other nodes can connect to the new member. The new member copies the state over
    /// lanes that it dials itself, so it may have everything although no other node can connect to it.
    async fn reachability(&self, info: &ClusterInfo) -> anyhow::Result<Reachability> {
        let mut found = Reachability::default();
        // A sequencer that reaches the new member has made it promise the epoch.
        let status = cluster_nodes::storage_status(&*self.meta, self.new)?;
        if let Some(holder) = &info.holder
            && status.is_none_or(|status| status.promised < holder.epoch())
        {
            found.unreachable_from.push(format!("sequencer {}", holder.node()));
        }

        for entry in nodes::list(&*self.meta)? {
            let engine = entry.node();
            match cluster_nodes::storage_lanes(&entry, &self.credentials).await {
                Lanes::To(storage) if !storage.contains(&self.new) => {
                    found.unreachable_from.push(format!("engine {engine}"));
                }
                Lanes::Refused(why) => {
                    let new = self.new;
                    let unknown =
                        format!("engine {engine} does not say whether it reaches {new}: {why}");
                    found.unknown.get_or_insert(unknown);
                }
                Lanes::To(_) | Lanes::Unknown => {}
            }
        }

        Ok(found)
    }

    fn describe_unreachable(&self, from: &[String]) -> String {
        format!(
            "{} has copied everything, but is not in use yet: {} cannot reach it. If that lasts, start it \
             with a `--listen` or `--advertise` that all nodes reach; `halfmoon node list` shows its address",
            self.new,
            from.join(", ")
        )
    }

    /// Prints how much the new member has copied, if the number of bytes differs from `before`. Returns the
    /// new number.
    fn say_copied(&self, before: u64) -> anyhow::Result<u64> {
        let status = cluster_nodes::storage_status(&*self.meta, self.new)?;
        let Some(now) = status.map(|status| status.copied_bytes) else {
            self.say(&format!("{} does not answer", self.new));
            return Ok(before);
        };
        if now != before {
            self.say(&format!("{} has copied {}", self.new, bytes(now)));
        }

        Ok(now)
    }

    /// Prints the last line, and returns the exit code.
    fn conclude(&self, end: End) -> anyhow::Result<ExitCode> {
        let info = cluster::read(&*self.meta)?;
        let stage = match end {
            End::Reached(stage) => stage,
            End::NotAwaited | End::Interrupted => Joining::of(&info, self.new),
        };
        if end == End::Interrupted {
            self.say(&format!(
                "interrupted: the change goes on. `halfmoon node replace {} {}` again waits for its \
                 end, `halfmoon node list` shows how far it is",
                self.old, self.new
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
        let status = cluster_nodes::storage_status(&*self.meta, self.new).ok().flatten();
        json!({
            "old": self.old.0,
            "new": self.new.0,
            "stage": stage,
            "interrupted": end == End::Interrupted,
            "members": numbers(&info.members.nodes()),
            "members_version": info.members.version,
            "committed_in_epoch": info.members.committed_in().map(|epoch| epoch.0),
            "copied_bytes": status.map(|status| status.copied_bytes),
            "seconds": self.began.elapsed().as_secs_f64(),
        })
    }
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
