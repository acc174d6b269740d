//! Tests of the typed values in the metadata store: the cluster and its members, nodes, disks and versions.

use std::assert_matches;
use std::net::SocketAddr;

use halfmoon_meta::cluster::{self, PENDING_SETS_MAX};
use halfmoon_meta::{
    Authentication, ClusterError, Durability, Expected, FileStore, MetaStore, NodeEntry, disks,
    nodes, versions,
};
use halfmoon_wire::{Epoch, Incarnation, NodeId, Role, Versions};

const NODE_11: NodeId = NodeId(11);
const NODE_12: NodeId = NodeId(12);
const NODE_13: NodeId = NodeId(13);
const NODE_14: NodeId = NodeId(14);
const NODE_15: NodeId = NodeId(15);
const NODE_16: NodeId = NodeId(16);
const NODE_17: NodeId = NodeId(17);
const CLUSTER: u128 = 0xfeed << 100;

fn new_store() -> (tempfile::TempDir, FileStore) {
    let directory = tempfile::tempdir().unwrap();
    let store = FileStore::open(directory.path()).unwrap();
    (directory, store)
}

/// A store with a cluster whose members are the nodes 11, 12 and 13.
fn store_with_cluster() -> (tempfile::TempDir, FileStore) {
    let (directory, store) = new_store();
    cluster::create(&store, CLUSTER, Durability::Flush, &[NODE_13, NODE_11, NODE_12]).unwrap();
    (directory, store)
}

#[test]
fn a_cluster_is_founded_once() {
    let (_directory, store) = new_store();
    assert_matches!(cluster::read(&store), Err(ClusterError::NoCluster));
    assert_matches!(cluster::next_epoch(&store, NODE_11), Err(ClusterError::NoCluster));

    let info =
        cluster::create(&store, CLUSTER, Durability::default(), &[NODE_13, NODE_11, NODE_12])
            .unwrap();
    assert_eq!((info.id(), info.durability, info.epoch()), (CLUSTER, Durability::Flush, Epoch(0)));
    assert_eq!(info.members.nodes(), [NODE_11, NODE_12, NODE_13]);
    assert_eq!(cluster::read(&store).unwrap(), info);

    // Once the cluster exists, other settings and members are ignored, and another id is an error.
    assert_eq!(
        cluster::create(&store, CLUSTER, Durability::MemoryQuorum, &[NODE_14]).unwrap(),
        info
    );
    let other = cluster::create(&store, CLUSTER + 1, Durability::Flush, &[NODE_11]);
    assert_matches!(other, Err(ClusterError::Exists { found: CLUSTER }));
}

#[test]
fn the_record_has_the_field_authentication_only_if_it_is_required() {
    let record = |authentication| {
        let (_directory, store) = new_store();
        let members = [NODE_11, NODE_12, NODE_13];
        let info =
            cluster::create_with(&store, CLUSTER, Durability::Flush, authentication, &members)
                .unwrap();
        assert_eq!(cluster::read(&store).unwrap().authentication, info.authentication);
        String::from_utf8(store.get("cluster").unwrap().unwrap().value).unwrap()
    };
    // Earlier releases refuse a record with a field that they do not know.
    assert!(!record(Authentication::NotRequired).contains("authentication"));
    assert!(record(Authentication::Required).contains(r#""authentication":"required""#));
}

#[test]
fn an_existing_cluster_can_be_made_to_require_authentication() {
    let (_directory, store) = store_with_cluster();
    cluster::next_epoch(&store, NODE_14).unwrap();
    let before = cluster::read(&store).unwrap();
    let after = cluster::require_authentication(&store).unwrap();
    assert_eq!(after, cluster::read(&store).unwrap());
    assert_eq!(after.authentication, Authentication::Required);
    assert_eq!(cluster::require_authentication(&store).unwrap(), after);

    let mut otherwise_unchanged = after;
    otherwise_unchanged.authentication = Authentication::NotRequired;
    assert_eq!(otherwise_unchanged, before);
}

#[test]
fn a_cluster_needs_one_to_seven_different_members() {
    let (_directory, store) = new_store();
    let many: Vec<NodeId> = (0..8).map(NodeId).collect();
    for members in [&[][..], &[NODE_11, NODE_11, NODE_12], &many] {
        let result = cluster::create(&store, CLUSTER, Durability::Flush, members);
        assert_matches!(result, Err(ClusterError::BadMembers { .. }), "{members:?}");
    }
}

#[test]
fn epochs_grow_and_name_their_sequencer() {
    let (_directory, store) = store_with_cluster();
    assert_eq!(cluster::next_epoch(&store, NODE_14).unwrap().epoch(), Epoch(1));
    let info = cluster::next_epoch(&store, NODE_11).unwrap();
    assert_eq!(info.epoch(), Epoch(2));
    let holder = cluster::read(&store).unwrap().holder.unwrap();
    assert_eq!((holder.epoch(), holder.node()), (Epoch(2), NODE_11));
    assert_eq!(holder.pid, std::process::id());
}

#[test]
fn only_one_of_several_standbys_takes_the_next_epoch() {
    let (_directory, store) = store_with_cluster();
    assert_eq!(cluster::take_epoch(&store, NODE_11, Epoch(0)).unwrap().epoch(), Epoch(1));
    assert_eq!(cluster::take_epoch(&store, NODE_12, Epoch(1)).unwrap().epoch(), Epoch(2));
    let late = cluster::take_epoch(&store, NODE_13, Epoch(1));
    assert_matches!(late, Err(ClusterError::EpochTaken { epoch: 2, by: 12 }));
    assert_eq!(cluster::read(&store).unwrap().holder.unwrap().node(), NODE_12);

    // Eight nodes try at the same time.
    let winners = std::thread::scope(|scope| {
        let take = |node| cluster::take_epoch(&store, NodeId(node), Epoch(2)).is_ok();
        let threads: Vec<_> = (20..28).map(|node| scope.spawn(move || take(node))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).filter(|won| *won).count()
    });
    assert_eq!((winners, cluster::read(&store).unwrap().epoch()), (1, Epoch(3)));
}

#[test]
fn an_entry_is_withdrawn_only_by_the_process_that_published_it() {
    let (_directory, store) = new_store();
    let (first, second) = (engine(NODE_11, 1, 1000), engine(NODE_11, 1, 2000));
    nodes::publish(&store, &first).unwrap();
    nodes::publish(&store, &second).unwrap();
    nodes::withdraw(&store, &first).unwrap();
    assert_eq!(nodes::find(&store, Role::Engine, NODE_11).unwrap(), Some(second));
}

#[test]
fn a_recovery_needs_a_quorum_of_every_set_since_the_last_committed_one() {
    let (_directory, store) = store_with_cluster();
    let second = cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_14]).unwrap();
    assert_eq!((second.version, second.committed_in()), (2, None));
    let info = cluster::next_epoch(&store, NODE_14).unwrap();
    assert_eq!(info.members, second);
    assert_eq!(info.recovery_sets().map(|set| set.version).collect::<Vec<_>>(), [1, 2]);
    // Nodes 11 and 14 are a quorum of the new set only. Nodes 12 and 13 may have a record that these lack.
    assert!(!info.may_recover_from(&[NODE_11, NODE_14]));
    assert!(info.may_recover_from(&[NODE_11, NODE_12]));
    assert!(info.may_recover_from(&[NODE_11, NODE_13, NODE_14]));

    let marked = cluster::mark_committed(&store, 2, info.epoch()).unwrap();
    assert_eq!(marked.recovery_sets().map(|set| set.version).collect::<Vec<_>>(), [2]);
    assert_eq!(marked.members.committed_in(), Some(Epoch(1)));
    assert!(marked.may_recover_from(&[NODE_11, NODE_14]));
    assert_eq!(cluster::mark_committed(&store, 2, Epoch(1)).unwrap(), marked);
}

#[test]
fn a_set_before_the_committed_one_cannot_be_marked_as_committed() {
    let (_directory, store) = store_with_cluster();
    cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_14]).unwrap();
    cluster::mark_committed(&store, 2, Epoch(1)).unwrap();
    let late = cluster::mark_committed(&store, 1, Epoch(1));
    assert_matches!(late, Err(ClusterError::MembersSuperseded { version: 1, current: 2 }));
    assert!(cluster::mark_committed(&store, 3, Epoch(1)).is_err());
}

#[test]
fn sets_that_were_proposed_after_the_committed_one_stay() {
    let (_directory, store) = store_with_cluster();
    cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_14]).unwrap();
    cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_15]).unwrap();
    let info = cluster::mark_committed(&store, 2, Epoch(5)).unwrap();
    assert_eq!(info.recovery_sets().map(|set| set.version).collect::<Vec<_>>(), [2, 3]);
    assert_eq!(info.members.nodes(), [NODE_11, NODE_12, NODE_15]);
}

#[test]
fn proposing_a_set_again_changes_nothing_and_the_number_of_pending_sets_is_limited() {
    let (_directory, store) = store_with_cluster();
    let sets = [
        [NODE_11, NODE_12, NODE_14],
        [NODE_11, NODE_12, NODE_15],
        [NODE_11, NODE_12, NODE_16],
        [NODE_11, NODE_12, NODE_17],
    ];
    assert_eq!(sets.len(), PENDING_SETS_MAX);
    for set in sets {
        let proposed = cluster::propose_members(&store, &set).unwrap();
        assert_eq!(cluster::propose_members(&store, &set).unwrap(), proposed);
    }
    let more = cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_14]);
    assert_matches!(more, Err(ClusterError::TooManyPending { .. }));
}

#[test]
fn two_members_with_the_state_must_stay() {
    let (_directory, store) = store_with_cluster();
    let would_lose_state = |members: &[NodeId]| {
        let proposed = cluster::propose_members(&store, members);
        matches!(proposed, Err(ClusterError::WouldLoseState { needed: 2, .. }))
    };
    assert!(would_lose_state(&[NODE_11, NODE_14, NODE_15]));
    cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_14]).unwrap();

    // While node 14 copies the state, no other node reads from it. So a write that nodes 14 and 11 have
    // acknowledged can be read only from node 11, which therefore must stay. The same holds for node 12.
    assert!(
        would_lose_state(&[NODE_11, NODE_14, NODE_15])
            && would_lose_state(&[NODE_12, NODE_14, NODE_15])
    );
    assert!(!cluster::read(&store).unwrap().has_state(NODE_14));

    // Node 14 may be replaced while it copies the state. It does not count as a node with the state.
    cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_15]).unwrap();
    let info = cluster::read(&store).unwrap();
    assert!(info.is_needed(NODE_14) && !info.has_state(NODE_14));
    assert!(would_lose_state(&[NODE_11, NODE_15, NODE_16]));
    cluster::mark_copied(&store, NODE_14).unwrap();
    assert!(would_lose_state(&[NODE_11, NODE_15, NODE_16]), "node 14 is no member any more");

    cluster::mark_copied(&store, NODE_15).unwrap();
    cluster::mark_committed(&store, 3, Epoch(1)).unwrap();
    cluster::propose_members(&store, &[NODE_11, NODE_15, NODE_16]).unwrap();
    let info = cluster::read(&store).unwrap();
    assert!(info.has_state(NODE_15) && !info.has_state(NODE_16));
    assert!(info.is_needed(NODE_12) && !info.is_needed(NODE_13));
}

#[test]
fn a_replaced_node_is_needed_until_all_members_have_the_state() {
    let (_directory, store) = store_with_cluster();
    cluster::replace_member(&store, NODE_12, NODE_14).unwrap();
    cluster::mark_committed(&store, 2, Epoch(1)).unwrap();
    let info = cluster::read(&store).unwrap();
    assert_eq!(info.replaced(), [NODE_12]);
    assert!(info.is_needed(NODE_12) && info.has_state(NODE_12) && !info.has_state(NODE_14));

    // Node 12 may not give up its state, because node 14 may still have to copy it.
    let refused = cluster::mark_lost(&store, NODE_12);
    assert_matches!(refused, Err(ClusterError::NotMember { .. }));

    // The disk of node 13 is lost. Node 13 can be replaced only after node 14 has copied the state from nodes
    // 11 and 12.
    let refused = cluster::replace_member(&store, NODE_13, NODE_15).unwrap_err();
    assert_matches!(refused, ClusterError::WouldLoseState { kept: 1, needed: 2 });
    cluster::mark_copied(&store, NODE_14).unwrap();
    let info = cluster::read(&store).unwrap();
    assert!(info.replaced().is_empty() && !info.is_needed(NODE_12) && !info.has_state(NODE_12));
    cluster::replace_member(&store, NODE_13, NODE_15).unwrap();
    assert_eq!(cluster::read(&store).unwrap().replaced(), [NODE_13]);
}

#[test]
fn the_state_is_only_copied_from_nodes_that_the_last_change_replaced() {
    let (_directory, store) = store_with_cluster();
    cluster::replace_member(&store, NODE_12, NODE_14).unwrap();
    cluster::mark_committed(&store, 2, Epoch(1)).unwrap();
    cluster::replace_member(&store, NODE_14, NODE_15).unwrap();

    // Node 12 lacks what nodes 13 and 14 have acknowledged after it left. Node 14 has not copied the older
    // state. So the state is copied neither from node 12 nor from node 14. But a recovery still asks node 14
    // for the log.
    let info = cluster::read(&store).unwrap();
    assert!(info.replaced().is_empty() && !info.is_needed(NODE_12) && info.is_needed(NODE_14));
}

#[test]
fn the_record_has_the_field_replaced_only_while_a_member_copies_the_state() {
    // Earlier releases refuse a record with this field.
    let (_directory, store) = store_with_cluster();
    let has_field = || {
        let stored = store.get("cluster").unwrap().unwrap();
        String::from_utf8(stored.value).unwrap().contains("replaced")
    };
    assert!(!has_field());
    assert_eq!(
        cluster::replace_member(&store, NODE_12, NODE_14).unwrap().nodes(),
        [NODE_11, NODE_13, NODE_14]
    );
    assert!(has_field());
    cluster::mark_copied(&store, NODE_14).unwrap();
    assert!(!has_field());
}

#[test]
fn a_quorum_of_the_members_that_a_recovery_still_asks_must_stay() {
    let (_directory, store) = store_with_cluster();
    cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_14]).unwrap();
    cluster::mark_copied(&store, NODE_14).unwrap();
    // Node 13 has left, and may be lost with its disk. If node 12 left too, only node 11 would have the log.
    let refused = cluster::propose_members(&store, &[NODE_11, NODE_14, NODE_15]);
    let expected = matches!(refused, Err(ClusterError::WouldLoseLog { kept: 1, needed: 2 }));
    assert!(expected, "{refused:?}");

    cluster::mark_committed(&store, 2, Epoch(1)).unwrap();
    cluster::propose_members(&store, &[NODE_11, NODE_14, NODE_15]).unwrap();
}

#[test]
fn members_are_added_one_at_a_time() {
    let (_directory, store) = store_with_cluster();
    for members in [&[NODE_11, NODE_14][..], &[NODE_11, NODE_12, NODE_13, NODE_14, NODE_15]] {
        let refused = cluster::propose_members(&store, members);
        assert_matches!(refused, Err(ClusterError::SizeChanged { from: 3, .. }));
    }

    let four = cluster::add_member(&store, NODE_14).unwrap();
    assert_eq!(cluster::add_member(&store, NODE_14).unwrap(), four);
    let refused = cluster::add_member(&store, NODE_15);
    assert_matches!(refused, Err(ClusterError::Unsettled));
    cluster::mark_copied(&store, NODE_14).unwrap();
    assert_eq!(cluster::add_member(&store, NODE_15).unwrap().quorum(), 3);
}

#[test]
fn the_next_member_is_removed_once_a_quorum_has_refilled() {
    let (_directory, store) = new_store();
    let five = [NODE_11, NODE_12, NODE_13, NODE_14, NODE_15];
    cluster::create(&store, CLUSTER, Durability::Flush, &five).unwrap();
    cluster::raise_version(&store, Epoch(0), Versions::OURS.newest()).unwrap();
    let refused = cluster::remove_member(&store, NODE_16);
    assert_matches!(refused, Err(ClusterError::NotMember { node: 16, .. }));

    let four = cluster::remove_member(&store, NODE_15).unwrap();
    assert_eq!(cluster::remove_member(&store, NODE_15).unwrap(), four);
    let info = cluster::mark_committed(&store, four.version, Epoch(1)).unwrap();
    assert_eq!((info.refilling(), info.sources_needed()), (four.nodes(), 3));
    assert!(!info.is_needed(NODE_15) && !info.is_settled());

    for node in [NODE_11, NODE_12, NODE_13] {
        let refused = cluster::remove_member(&store, NODE_14);
        assert_matches!(refused, Err(ClusterError::Unsettled));
        cluster::mark_refilled(&store, node, Epoch(1)).unwrap();
    }
    assert_eq!(cluster::remove_member(&store, NODE_14).unwrap().nodes(), five[..3]);
    assert_eq!(cluster::read(&store).unwrap().refilling(), []);
}

#[test]
fn a_storage_node_can_serve_from_one_directory_only_and_cannot_be_added_again() {
    let (_directory, store) = store_with_cluster();
    assert_eq!(disks::find(&store, NODE_14).unwrap(), None);
    disks::claim(&store, NODE_14, 0xd15c).unwrap();
    disks::claim(&store, NODE_14, 0xd15c).unwrap();
    let other = disks::claim(&store, NODE_14, 0xd15d);
    assert_matches!(other, Err(ClusterError::DiskReplaced { node: 14 }));
    assert_eq!(disks::find(&store, NODE_14).unwrap(), Some(0xd15c));

    let known = cluster::propose_members(&store, &[NODE_11, NODE_12, NODE_14]);
    assert_matches!(known, Err(ClusterError::WasMember { node: 14 }));
}

#[test]
fn the_error_for_a_damaged_record_names_its_key() {
    let (_directory, store) = new_store();
    let record = |members: &str, older: &str| {
        format!(
            r#"{{"cluster":"01","durability":"flush","holder":null,
               "members":{members},"older":[{older}]}}"#
        )
    };
    let sound_set = r#"{"version":1,"nodes":[1],"committed_in":null}"#;
    let empty_set = r#"{"version":1,"nodes":[],"committed_in":null}"#;
    let set_with_repetition = r#"{"version":1,"nodes":[2,2],"committed_in":null}"#;
    let damaged_records = [
        "{}".to_owned(),
        record(empty_set, ""),
        record(set_with_repetition, ""),
        record(sound_set, sound_set),
        record(sound_set, "").replace("flush", "hope"),
    ];

    for value in damaged_records {
        let current = store.get("cluster").unwrap();
        let expected = Expected::of(current.as_ref());
        store.compare_and_set("cluster", expected, value.as_bytes()).unwrap();
        let error = cluster::next_epoch(&store, NODE_11).unwrap_err().to_string();
        assert!(error.contains("key cluster"), "{value}: {error}");
    }
}

#[test]
fn each_node_has_its_own_incarnations() {
    let (_directory, store) = new_store();
    assert_eq!(nodes::next_incarnation(&store, NODE_11).unwrap(), Incarnation(1));
    assert_eq!(nodes::next_incarnation(&store, NODE_11).unwrap(), Incarnation(2));
    assert_eq!(nodes::next_incarnation(&store, NODE_12).unwrap(), Incarnation(1));
}

fn engine(node: NodeId, incarnation: u64, port: u16) -> NodeEntry {
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    NodeEntry::new(Role::Engine, node, Incarnation(incarnation), address)
}

#[test]
fn an_earlier_incarnation_cannot_replace_or_withdraw_the_entry_of_a_later_one() {
    let (_directory, store) = new_store();
    assert_eq!(nodes::find(&store, Role::Engine, NODE_11).unwrap(), None);
    let (first, second) = (engine(NODE_11, 1, 1000), engine(NODE_11, 2, 2000));
    nodes::publish(&store, &first).unwrap();
    nodes::publish(&store, &second).unwrap();
    let late = nodes::publish(&store, &first);
    assert_matches!(late, Err(ClusterError::NodeSuperseded { current: 2, own: 1, .. }));

    nodes::withdraw(&store, &first).unwrap();
    assert_eq!(nodes::find(&store, Role::Engine, NODE_11).unwrap(), Some(second.clone()));
    nodes::withdraw(&store, &second).unwrap();
    nodes::withdraw(&store, &second).unwrap();
    assert_eq!(nodes::find(&store, Role::Engine, NODE_11).unwrap(), None);
}

#[test]
fn all_nodes_are_listed_by_role_and_id() {
    let (_directory, store) = store_with_cluster();
    let address = SocketAddr::from(([127, 0, 0, 1], 5));
    let mut with_gateway = engine(NODE_11, 1, 1000);
    with_gateway.gateway = Some(address);
    // As text, "engine-101" comes before "engine-11".
    let entries = [
        NodeEntry::new(Role::Sequencer, NODE_14, Incarnation(1), address),
        NodeEntry::new(Role::Storage, NODE_13, Incarnation(1), address),
        with_gateway,
        engine(NodeId(101), 1, 1001),
    ];
    for entry in entries.iter().rev() {
        nodes::publish(&store, entry).unwrap();
    }
    assert_eq!(nodes::list(&store).unwrap(), entries);
}

#[test]
fn a_member_is_replaced_by_a_new_node_and_repeating_this_changes_nothing() {
    let (_directory, store) = store_with_cluster();
    let error = cluster::replace_member(&store, NODE_14, NODE_15).unwrap_err();
    assert!(
        error.to_string().contains("14 is not a member: the members are 11, 12, 13"),
        "{error}"
    );
    let error = cluster::replace_member(&store, NODE_11, NODE_12).unwrap_err();
    assert_matches!(error, ClusterError::IsMember { node: 12 }, "{error}");

    disks::claim(&store, NODE_11, 7).unwrap();
    let set = cluster::replace_member(&store, NODE_11, NODE_14).unwrap();
    assert_eq!(set.nodes(), [NODE_12, NODE_13, NODE_14]);
    assert_eq!(
        cluster::replace_member(&store, NODE_11, NODE_14).unwrap(),
        set,
        "the change is pending"
    );
    cluster::mark_committed(&store, 2, Epoch(1)).unwrap();
    let marked = cluster::replace_member(&store, NODE_11, NODE_14).unwrap();
    assert_eq!((marked.nodes(), marked.version), (set.nodes(), 2), "the change is in effect");

    // The next replacement starts from the latest members, so it does not bring node 11 back.
    let error = cluster::replace_member(&store, NODE_12, NODE_15).unwrap_err();
    assert_matches!(error, ClusterError::WouldLoseState { .. }, "{error}");
    cluster::mark_copied(&store, NODE_14).unwrap();
    assert_eq!(
        cluster::replace_member(&store, NODE_12, NODE_15).unwrap().nodes(),
        [NODE_13, NODE_14, NODE_15]
    );

    // While node 15 copies the state, no other member can be replaced. After that, node 11 is still refused,
    // because it was a member before.
    let error = cluster::replace_member(&store, NODE_13, NODE_11).unwrap_err();
    assert_matches!(error, ClusterError::WouldLoseState { .. }, "{error}");
    cluster::mark_copied(&store, NODE_15).unwrap();
    cluster::mark_committed(&store, 3, Epoch(2)).unwrap();
    let error = cluster::replace_member(&store, NODE_13, NODE_11).unwrap_err();
    assert_matches!(error, ClusterError::WasMember { node: 11 }, "{error}");

    // Node 77 was never a member, so node 13 cannot have replaced it.
    let error = cluster::replace_member(&store, NodeId(77), NODE_13).unwrap_err();
    assert_matches!(error, ClusterError::NotMember { node: 77, .. }, "{error}");
}

#[test]
fn the_nodes_that_have_served_are_listed_in_ascending_order() {
    let (_directory, store) = store_with_cluster();
    assert_eq!(disks::list(&store).unwrap(), []);
    for node in [NODE_12, NodeId(2), NODE_11] {
        disks::claim(&store, node, 1).unwrap();
    }
    assert_eq!(disks::list(&store).unwrap(), [NodeId(2), NODE_11, NODE_12]);
}

#[test]
fn only_the_last_sequencer_can_raise_the_active_version_which_never_falls() {
    let (_directory, store) = store_with_cluster();
    let (oldest, newest) = (Versions::OURS.oldest(), Versions::OURS.newest());
    assert!(cluster::read(&store).unwrap().awaits_first_version());

    cluster::next_epoch(&store, NODE_14).unwrap();
    let last = cluster::next_epoch(&store, NODE_14).unwrap().epoch();
    let late = cluster::raise_version(&store, Epoch(last.0 - 1), newest);
    assert_matches!(late, Err(ClusterError::EpochTaken { .. }));

    assert_eq!(cluster::raise_version(&store, last, newest).unwrap(), newest);
    assert_eq!(cluster::raise_version(&store, last, oldest).unwrap(), newest);
    assert_eq!(cluster::next_epoch(&store, NODE_14).unwrap().lane_version, newest);
}

#[test]
fn a_new_cluster_begins_with_the_newest_version_unless_a_node_is_held() {
    let (oldest, newest) = (Versions::OURS.oldest(), Versions::OURS.newest());
    let first_version = |holds: &[u16], has_begun: bool| {
        let (_directory, store) = store_with_cluster();
        for hold in holds {
            versions::hold_new_cluster(&store, *hold).unwrap();
        }
        if has_begun {
            cluster::next_epoch(&store, NODE_14).unwrap();
        }
        versions::choose_first(&store, newest).unwrap();
        cluster::read(&store).unwrap().lane_version
    };

    assert_eq!(first_version(&[], false), newest);
    assert_eq!(first_version(&[oldest, newest], false), oldest);
    assert_eq!(first_version(&[oldest - 1], false), oldest, "an older release has left this hold");
    assert!(first_version(&[], true) < oldest, "this cluster is not new");
}

#[test]
fn the_error_for_the_record_of_a_later_release_says_what_to_install() {
    let (_directory, store) = store_with_cluster();
    let found = store.get("cluster").unwrap().unwrap();
    let mut record: serde_json::Value = serde_json::from_slice(&found.value).unwrap();
    record["lane_version"] = (Versions::OURS.newest() + 1).into();
    record["of_a_later_release"] = true.into();
    let expected = Expected::of(Some(&found));
    store.compare_and_set("cluster", expected, record.to_string().as_bytes()).unwrap();
    let error = cluster::read(&store).unwrap_err().to_string();
    assert!(error.contains("install the release of the cluster's nodes"), "{error}");
}

#[test]
fn a_node_without_a_note_speaks_the_first_version() {
    let (_directory, store) = store_with_cluster();
    let spoken = || {
        let programs = versions::list(&store).unwrap().into_iter();
        programs.map(|(_, program)| program.versions).collect::<Vec<_>>()
    };
    let first_version = Versions::from(3, 0);
    let (first, second) = (engine(NODE_11, 1, 1000), engine(NODE_11, 2, 2000));

    // A node publishes its address, and may write a node info with the versions that it speaks.
    nodes::publish(&store, &first).unwrap();
    assert_eq!(spoken(), [first_version]);
    versions::publish(&store, &first, Versions::OURS).unwrap();
    assert_eq!(spoken(), [Versions::OURS]);

    // An earlier release was installed again, which writes no node info. The old node info does not count any
    // more.
    nodes::publish(&store, &second).unwrap();
    assert_eq!(spoken(), [first_version]);
    versions::publish(&store, &second, Versions::OURS).unwrap();
    nodes::withdraw(&store, &second).unwrap();
    assert_eq!(store.list("versions/").unwrap(), []);
}

#[test]
fn each_planted_bug_is_found() {
    use halfmoon_wire::broken::assert_found;
    let test = only_the_last_sequencer_can_raise_the_active_version_which_never_falls;
    assert_found(&[("VersionFalls", test)]);
}
