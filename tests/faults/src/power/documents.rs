//! A client overwrites large values, so that storage nodes keep segments for them, and free these again.
//! After a crash, each value has to read back.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Instant;

use halfmoon_api::Request;
use halfmoon_api::objects::{Batch, Object};
use halfmoon_api::tables::{Protocol, SetTableQuery};
use halfmoon_wire::NodeId;

use crate::cluster::Cluster;
use crate::gateways::{END_WITHIN, Gateways};

/// A table of the travel application that these reservations do not use.
const TABLE: &str = "travel.plain_reservations";
/// The documents fill about two segments. So a segment still has some when the state log drops it.
const DOCUMENTS: usize = 16;
const DOCUMENT_BYTES: usize = 512 << 10;

/// The writes so far. They are numbered, and go to one document after the other.
#[derive(Default)]
pub(super) struct Documents {
    next: usize,
    /// The last acknowledged write of each document.
    acknowledged: BTreeMap<usize, usize>,
    /// The writes that have got no answer. Each may take effect.
    unanswered: Vec<usize>,
}

fn key(write: usize) -> Vec<u8> {
    format!("document-{}", write % DOCUMENTS).into_bytes()
}

fn value(write: usize) -> Vec<u8> {
    format!("<{write:06}>").repeat(DOCUMENT_BYTES / 8).into_bytes()
}

impl Documents {
    /// Overwrites documents until a storage node has kept a segment with some of them, and has freed it.
    pub(super) fn until_segment_is_freed(
        cluster: &Cluster,
        gateways: &Gateways,
    ) -> anyhow::Result<Self> {
        // Under this protocol, a write frees the old value at once.
        let query = SetTableQuery { protocol: Protocol::HalfmoonWrite, prefer: None };
        gateways.ask(&Request::set_table(TABLE, &query))?;

        let state = cluster.layout.node("storage", NodeId(1)).join("state");
        let (mut documents, mut kept, began) =
            (Self::default(), BTreeSet::<PathBuf>::new(), Instant::now());
        // The last two segments are the one in use and the one that is prepared.
        let earlier = files(&state, "seg")?.into_iter().nth_back(1).unwrap_or_default();
        while kept.iter().all(|segment| segment.exists()) {
            anyhow::ensure!(
                began.elapsed() < END_WITHIN,
                "no kept segment was freed, of {}",
                kept.len()
            );
            documents.write(gateways)?;
            kept.append(&mut files(&state, "kept")?.split_off(&earlier));
        }
        Ok(documents)
    }

    /// Overwrites documents until the cluster is gone, or each was written once more.
    pub(super) fn write_until_crash(&mut self, gateways: &Gateways) {
        (0..DOCUMENTS).try_for_each(|_| self.write(gateways)).ok();
    }

    fn write(&mut self, gateways: &Gateways) -> anyhow::Result<()> {
        let write = self.next;
        self.next += 1;
        let objects = vec![Object { key: key(write), value: Some(value(write)) }];
        let answer = gateways.ask(&Request::write(TABLE, &Batch { objects }));
        answer.inspect_err(|_| self.unanswered.push(write))?;
        self.acknowledged.insert(write % DOCUMENTS, write);
        Ok(())
    }

    /// Checks that no document has lost an acknowledged write.
    pub(super) fn check(&self, gateways: &Gateways) -> anyhow::Result<()> {
        for (document, write) in &self.acknowledged {
            let found = gateways.ask(&Request::get(TABLE, &key(*write)))?;
            let unanswered = self.unanswered.iter().filter(|it| *it % DOCUMENTS == *document);
            let is_right = unanswered.chain([write]).any(|write| found == value(*write));
            anyhow::ensure!(is_right, "document {document} has lost write {write}");
        }
        Ok(())
    }
}

fn files(dir: &Path, extension: &str) -> anyhow::Result<BTreeSet<PathBuf>> {
    let paths = std::fs::read_dir(dir)?.flatten().map(|entry| entry.path());
    Ok(paths.filter(|path| path.extension().is_some_and(|found| found == extension)).collect())
}
