//! The *manifest*: the file that describes a backup and lists its other files. The manifest is written last,
//! so a backup without one is incomplete.

use std::collections::BTreeMap;

use halfmoon_meta::cluster::MEMBERS_MAX;
use halfmoon_meta::{Authentication, Durability};
use halfmoon_wire::SeqNum;
use serde::{Deserialize, Serialize};

use crate::BackupError;
use crate::limits::PART_MAX_BYTES;

/// The file name of the manifest.
pub(crate) const NAME: &str = "backup.json";

/// The description of a backup, with the list of its files.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The format of all files of the backup.
    pub(crate) format: u32,
    /// The id of the cluster, as 32 hexadecimal digits.
    pub cluster: String,
    /// The number of storage nodes that held the log of that cluster.
    pub members: usize,
    pub(crate) durability: Durability,
    pub(crate) authentication: Authentication,
    /// The lane version that is active in the cluster.
    pub(crate) lane_version: u16,
    /// The time of the record at the cut, in ns since 1970.
    pub cut_ns: u64,
    /// The cut: the last position of the log that the backup has.
    pub cut: u64,
    /// The log begins after this position.
    pub(crate) start: u64,
    /// The epoch of the record at `start`, and the first position of that epoch.
    pub(crate) start_epoch: [u64; 2],
    /// The log is folded into the state up to here.
    pub(crate) folded: u64,
    /// The cluster's latest epoch when the backup ended.
    pub(crate) epoch: u64,
    /// The sequencer that held this epoch; 0 if there was none.
    pub(crate) sequencer: u32,
    /// The last incarnation of each node when the backup ended.
    pub(crate) incarnations: BTreeMap<u32, u64>,
    /// The files with the records of the log.
    pub(crate) log: Vec<Part>,
    /// The files with the entries of the state store.
    pub(crate) state: Vec<Part>,
}

/// A file of a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Part {
    pub(crate) name: String,
    pub(crate) bytes: u64,
    /// The BLAKE3 hash of the file's content, as hexadecimal digits.
    pub(crate) blake3: String,
}

/// The content of `backup.json`: a manifest `T` with its checksum.
#[derive(Serialize, Deserialize)]
struct WithChecksum<T> {
    blake3: String,
    backup: T,
}

impl Manifest {
    /// The format of backups that this release writes.
    pub(crate) const FORMAT: u32 = 1;

    /// The size of all files in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.log.iter().chain(&self.state).map(|part| part.bytes).sum()
    }

    /// The identity of the backup. No other backup has the same one.
    pub(crate) fn id(&self) -> String {
        format!("{}/{}/{}", self.cluster, self.cut, self.cut_ns)
    }

    pub(crate) fn cut(&self) -> SeqNum {
        SeqNum(self.cut)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let content = WithChecksum { blake3: checksum(self), backup: self };
        serde_json::to_vec_pretty(&content).expect("a manifest has only strings and numbers")
    }

    /// Parses a manifest. Errors name the `place` from which it was read.
    pub(crate) fn parse(bytes: &[u8], place: &str) -> Result<Self, BackupError> {
        let damaged = |why: String| BackupError::Damaged { place: place.to_owned(), why };
        let content: WithChecksum<serde_json::Value> =
            serde_json::from_slice(bytes).map_err(|error| damaged(error.to_string()))?;

        // A later format may have other fields, so the format is read first.
        let format = content.backup["format"].as_u64();
        if let Some(format) = format.and_then(|format| u32::try_from(format).ok())
            && format > Self::FORMAT
        {
            return Err(BackupError::LaterFormat { place: place.to_owned(), format });
        }

        let manifest: Self =
            serde_json::from_value(content.backup).map_err(|error| damaged(error.to_string()))?;
        if checksum(&manifest) != content.blake3 {
            return Err(damaged("its checksum does not match".to_owned()));
        }

        match manifest.impossible_field() {
            Some(field) => Err(damaged(format!("its field `{field}` has an impossible value"))),
            None => Ok(manifest),
        }
    }

    /// The name of a field that no backup can have like this. A checksum does not rule that out, because
    /// other programs may write manifests, too.
    fn impossible_field(&self) -> Option<&'static str> {
        let is_possible = |part: &Part| part.bytes <= PART_MAX_BYTES && !part.name.contains('/');
        let fields = [
            ("members", self.members <= MEMBERS_MAX),
            ("cut", self.start <= self.cut && self.cut <= u64::MAX / 2),
            ("start_epoch", self.start == 0 || self.start_epoch[1] <= self.start),
            ("log", self.log.iter().all(is_possible)),
            ("state", self.state.iter().all(is_possible)),
        ];
        fields.into_iter().find(|(_, is_possible)| !is_possible).map(|(field, _)| field)
    }
}

fn checksum(manifest: &Manifest) -> String {
    let text = serde_json::to_vec(manifest).expect("a manifest has only strings and numbers");
    blake3::hash(&text).to_hex().to_string()
}

#[cfg(test)]
impl Manifest {
    /// The manifest of a backup without files.
    pub(crate) fn without_files() -> Self {
        Self {
            format: Self::FORMAT,
            cluster: "0".repeat(32),
            members: 3,
            durability: Durability::Flush,
            authentication: Authentication::NotRequired,
            lane_version: halfmoon_wire::Versions::OURS.newest(),
            cut_ns: 1,
            cut: 1,
            start: 0,
            start_epoch: [1, 1],
            folded: 0,
            epoch: 1,
            sequencer: 10,
            incarnations: BTreeMap::new(),
            log: Vec::new(),
            state: Vec::new(),
        }
    }
}
