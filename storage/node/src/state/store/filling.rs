//! Fills the store of a stopped node with made-up results, so that a benchmark can begin on its second day.

use std::ops::Range;
use std::path::Path;

use halfmoon_fold::key::{self, Kind};
use halfmoon_fold::{StoreContents as _, lapses_at};
use halfmoon_wire::InstanceId;
use halfmoon_wire::payload::KeptRoot;
use xxhash_rust::xxh3::xxh3_128;

use super::embedded::Caches;
use super::parts::Parts;
use crate::NodeError;
use crate::data_dir::Identity;

/// See [`crate::fill_with_results`].
pub(crate) fn fill(
    path: &Path,
    identity: &Identity,
    count: u64,
    expiries_ns: &Range<u64>,
) -> Result<Option<u64>, NodeError> {
    let parts = Parts::open(path, identity.parts, Caches::SMALL)?;
    if identity.packs_results() {
        parts.all.iter().for_each(|part| part.results.allow_packing());
    }
    let Some(pattern) = first_result(&parts).map_err(NodeError::store(path))? else {
        return Ok(None);
    };
    let before = parts.files().bytes();
    write_copies(&parts, pattern, count, expiries_ns).map_err(NodeError::store(path))?;
    Ok(Some(parts.files().bytes().saturating_sub(before)))
}

/// The result with the lowest id, if that is short.
fn first_result(parts: &Parts) -> fjall::Result<Option<KeptRoot>> {
    let kind = Kind::Result as u8;
    let Some(key) = parts.keys(&[kind], &[kind + 1], 1)?.pop() else { return Ok(None) };
    let short = parts.get(&key)?.filter(|stored| lapses_at(&key, stored).is_some());
    Ok(short.and_then(|stored| KeptRoot::decode(&stored).ok()))
}

/// Writes table files directly. Their keys have to come in order.
fn write_copies(
    parts: &Parts,
    mut kept: KeptRoot,
    count: u64,
    expiries_ns: &Range<u64>,
) -> fjall::Result<()> {
    let files = parts.all.iter().map(|part| part.values.start_ingestion());
    let mut files = files.collect::<fjall::Result<Vec<_>>>()?;
    let stride = u128::MAX / u128::from(count.max(1));
    let span_ns = expiries_ns.end.saturating_sub(expiries_ns.start).max(1);

    for number in 0..u128::from(count) {
        let random = xxh3_128(&number.to_le_bytes());
        kept.init.root = InstanceId(number * stride + random % stride);
        if let Some((seed, end)) = kept.init.seed.as_mut().zip(kept.end.as_mut()) {
            let age_ns = end.kept_until_ns.saturating_sub(seed.began_ns);
            end.kept_until_ns = expiries_ns.start + (random >> 64) as u64 % span_ns;
            seed.began_ns = end.kept_until_ns.saturating_sub(age_ns);
        }

        let (key, mut names) = (key::result(kept.init.root), Vec::new());
        let index = parts.partition.part_of(&key);
        let add_name = |key, name: &[u8]| names.push((key, name.to_vec()));
        let stored = parts.all[index].results.pack(&key, &kept.encode(), add_name);
        // Only the first copy in a part can need names.
        names.into_iter().try_for_each(|(key, name)| files[index].write(key, name))?;
        files[index].write(&*key, stored)?;
    }
    files.into_iter().try_for_each(|files| files.finish())
}
