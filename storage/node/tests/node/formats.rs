//! Tests that a node can use a directory of release 0.1.0, and folds and trims all of its log.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use halfmoon_storage::{Inspection, RoleConfig};
use halfmoon_wire::payload::{Body, Entry, KeptRoot, Object, Stored};
use halfmoon_wire::*;

use crate::support::*;

/// A cluster of release 0.1.0, as a crash has left it.
const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/cluster/formats/1.tar.xz");

/// What the records of a log say.
#[derive(Default)]
struct LogContents {
    /// The position of the last write to each object, and the value.
    writes: BTreeMap<Object, (u64, Option<Stored>)>,
    /// The result of each root. `None` if the root has not ended.
    results: BTreeMap<InstanceId, Option<Stored>>,
    /// All deployments, as the state store keeps them.
    deployments: Vec<u8>,
}

impl LogContents {
    fn add(&mut self, record: &RecordRef<'_>) {
        let seq = record.seq();
        if record.kind() != RecordKind::Data {
            return;
        }

        if record.tags().any(|found| found.tag() == tag::registry()) {
            self.deployments.extend(seq.0.to_le_bytes());
            self.deployments.extend((record.payload().len() as u32).to_le_bytes());
            self.deployments.extend(record.payload());
            return;
        }

        let entry = Entry::decode(record.payload()).unwrap();
        for (object, value) in entry.writes() {
            self.writes.insert(object.clone(), (seq.0, value.cloned()));
        }
        for init in entry.inits() {
            self.results.entry(init.root).or_default();
        }

        if let (Body::Finish { result, .. }, Some(end)) =
            (&entry.body, self.results.get_mut(&entry.instance))
        {
            *end = Some(result.clone());
        }
    }

    /// Compares these contents with the state of a node that has folded the log up to `upto`.
    fn check(&self, node: &mut Node, upto: u64) {
        let mut peer = Peer::dial(WireRole::Engine, 200, node);
        let upto = SeqNum(upto);
        let mut ask = |request: StateRequest<'_>| {
            peer.request(node, request, |reply| match reply {
                StateReply::Value(Some((seq, Some(ValueSource::Inline(bytes))))) => {
                    Some((seq.0, bytes.to_vec()))
                }
                StateReply::Value(None | Some((_, None))) => None,
                StateReply::StoredBase(seq, Stored::Large(id)) => {
                    Some((seq.0, id.0.to_le_bytes().to_vec()))
                }
                other => panic!("{other:?}"),
            })
        };
        let base = |object| StateRequest::GetBase {
            object,
            min_folded: upto,
            cursor: upto,
            landing: None,
        };

        for (object, (seq, value)) in &self.writes {
            let key = ObjectKey { table: &object.table, key: &object.key };
            let expected = match value {
                None => None,
                Some(Stored::Inline(bytes)) => Some(bytes.clone()),
                Some(Stored::Large(id)) => {
                    let id = *id;
                    let large = StateRequest::GetValue { object: key, id, landing: None };
                    ask(large).expect("the value is here");
                    Some(id.0.to_le_bytes().to_vec())
                }
                Some(Stored::Patched(_)) => panic!("that release has no patches"),
            };
            assert_eq!(ask(base(key)), expected.map(|value| (*seq, value)), "{object:?}");
        }
        for (root, end) in &self.results {
            let request = StateRequest::GetResult { root: *root, min_folded: upto, landing: None };
            let kept = ask(request).map(|(_, kept)| KeptRoot::decode(&kept).unwrap());
            assert_eq!(kept.unwrap().end.map(|end| end.result), *end);
        }
        let (_, deployments) = ask(base(registry::Part::new(0).object())).unwrap();
        assert_eq!(deployments, self.deployments);
    }
}

/// Unpacks a node, and the metadata of its cluster. Returns whether that was possible.
fn unpack(dir: &Path) -> bool {
    let mut tar = Command::new("tar");
    tar.args(["-xJf", ARCHIVE, "--strip-components", "1", "-C"]).arg(dir);
    tar.args(["data/meta", "data/storage-1"]).status().is_ok_and(|status| status.success())
}

#[test]
fn the_log_of_the_first_release_is_folded_and_trimmed_whole() {
    let dir = tempfile::tempdir().unwrap();
    if !unpack(dir.path()) {
        return skip(
            "the_log_of_the_first_release_is_folded_and_trimmed_whole",
            "it needs tar and xz",
        );
    }

    let data_dir = dir.path().join("storage-1");
    let mut contents = LogContents::default();
    let found = Inspection::open(&data_dir).unwrap();
    found.records(|record| contents.add(&record)).unwrap();
    let deleted = contents.writes.values().filter(|(_, value)| value.is_none()).count();
    assert!(deleted > 0 && contents.writes.len() > deleted && !contents.deployments.is_empty());
    assert!(contents.results.values().any(Option::is_some));
    let (epoch, cluster) = (found.promised().0 + 1, found.cluster());
    drop(found);

    let segment = 1 << 20;
    let config = RoleConfig {
        data_dir,
        cluster,
        segment_bytes: segment,
        state_segment_bytes: segment,
        ..config(dir.path(), 1)
    };
    let mut node = Node::try_open(config.clone(), dir.path()).unwrap();
    let mut sequencer = Sequencer::open(epoch, &mut node);
    let upto = sequencer.fold_all(&mut node);
    contents.check(&mut node, upto);

    // All of the old log is trimmed, and every member has folded it.
    let upto = sequencer.end;
    sequencer.report_progress(Progress { start: upto, folded_by_all: upto, ..Progress::default() });
    sequencer.wait_until_folded(&mut node, upto);
    let metrics = node.role.metrics();
    run_until(&mut [&mut node], &mut [], |_, _| metrics.snapshot().log_start == upto);
    contents.check(&mut node, upto);

    // The trim is durable once a later record is.
    sequencer.stream(1);
    sequencer.wait_until_durable(&mut node);
    drop((node, sequencer));

    let mut node = Node::try_open(config, dir.path()).unwrap();
    let sequencer = Sequencer::open(epoch + 1, &mut node);
    assert_eq!(node.role.metrics().snapshot().log_start, upto);
    assert!(sequencer.end > upto);
    contents.check(&mut node, upto);
}

#[test]
fn a_directory_of_format_4_gets_the_next_one() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), 1);
    let path = config.data_dir.join("identity");
    let run = |epoch| {
        let mut node = Node::try_open(config.clone(), dir.path()).unwrap();
        let mut sequencer = Sequencer::open(epoch, &mut node);
        sequencer.stream(1);
        sequencer.wait_until_durable(&mut node);
    };
    run(1);
    let identity = std::fs::read_to_string(&path).unwrap();
    assert!(identity.starts_with("halfmoon storage 5\n"), "{identity}");

    std::fs::write(&path, identity.replace("storage 5", "storage 4")).unwrap();
    run(2);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), identity);
}
