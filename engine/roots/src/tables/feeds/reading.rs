//! Reads the earlier commits of a feed, from the state store or from the log, and the pages of its snapshots.
//! Nothing holds the log between two reads.

use std::rc::Rc;

use halfmoon_client::{LogError, PiecePage};
use halfmoon_host::sync::give_way;
use halfmoon_wire::feed::{self, Change, Commit, NewValue, Piece};
use halfmoon_wire::limits::SCAN_ITEMS_MAX;
use halfmoon_wire::payload::Entry;
use halfmoon_wire::{RecordRef, SeqNum, broken, tag};

use super::{Commits, Keys, Page, Wanted, check_declared, open};
use crate::base::{Base, NotDone};
use crate::tables::data::{self, Moment, Scan, Snapshot};
use crate::tables::scans::Scans;
use crate::tables::table_keys::LIST_WITHIN_NS;

/// A piece counts as at least so many bytes.
const PIECE_MIN_BYTES: usize = 256;

/// Reads the first commits after `after`, and up to `upto`, which is later.
pub(super) async fn commits(
    base: &Rc<Base>,
    table: &str,
    wanted: &Wanted,
    (after, upto): (SeqNum, SeqNum),
) -> Result<Commits, NotDone> {
    if !base.is_caught_up() || base.log.applied() < upto {
        return Err(NotDone::unavailable("the engine has not seen the end of the log yet"));
    }
    // A reader with a long way to go leaves turns to calls.
    give_way().await;
    match from_log(base, table, wanted, (after, upto)).await {
        Ok(read) if broken!(FeedSpansBreak) => return Ok(read),
        Ok(read) => return check_declared(base, table, after).map(|()| read),
        Err(LogError::Trimmed) => {}
        Err(error) => return Err(NotDone::unavailable(error)),
    }

    let read = from_store(base, table, wanted, (after, upto)).await;
    if !broken!(ExpiryUnchecked) {
        open(base, table, Some(after)).await?; // C2
    }
    read
}

async fn from_log(
    base: &Base,
    table: &str,
    &Wanted { ref keys, max_bytes }: &Wanted,
    (after, upto): (SeqNum, SeqNum),
) -> Result<Commits, LogError> {
    if after < base.log.start().max(base.log.index_start()) {
        return Err(LogError::Trimmed);
    }
    let (mut read, deadline_ns) = (Commits::default(), base.now_ns() + LIST_WITHIN_NS);
    let mut add = |record: RecordRef<'_>| {
        if let Ok(entry) = Entry::decode(record.payload()) {
            let own = feed::commits(&record, &entry, |written| written == table).pop();
            read.commits.extend(own.and_then(|(_, it)| it.only(|key| keys.contains(key))));
        }
    };

    let Keys::One(key) = keys else {
        let upto = base.log.visit(after.next()..=upto, max_bytes, deadline_ns, add).await?;
        return Ok(Commits { upto, ..read });
    };
    // The index knows the records of one key. So a thousand readers who come back do not each read the log.
    let (mut bytes, writes) = (0, base.log.tag_positions(tag::object(table, key)));
    for seq in writes.into_iter().filter(|seq| (after.next()..=upto).contains(seq)) {
        if bytes >= max_bytes {
            return Ok(Commits { upto: seq.prev(), ..read });
        }
        let record = base.log.record(seq, deadline_ns).await?;
        bytes += record.view().bytes().len();
        add(record.view());
    }
    Ok(Commits { upto, ..read })
}

/// Reads one page of pieces, or as many as the first commit has.
async fn from_store(
    base: &Base,
    table: &str,
    &Wanted { ref keys, max_bytes }: &Wanted,
    (after, upto): (SeqNum, SeqNum),
) -> Result<Commits, NotDone> {
    let torn = || NotDone::unavailable("a storage node has only a part of a commit");
    let count = (max_bytes / PIECE_MIN_BYTES).clamp(1, SCAN_ITEMS_MAX) as u32;
    let mut read = Commits { commits: Vec::new(), upto: after };
    // The commit whose last piece is still to come, and the number of its next one.
    let mut begun: Option<(Commit, u8)> = None;
    while read.upto == after {
        let from = begun.as_ref().map_or((after.next(), 0), |(it, number)| (it.seq, *number));
        let page = pieces(base, table, from, count).await?;
        let sure_upto = if broken!(FeedPageTrusted) { upto } else { upto.min(page.folded) }; // C3
        let is_all = page.is_last || page.pieces.last().is_none_or(|it| it.part.seq > sure_upto);

        for Piece { number, is_last, part } in page.pieces {
            let commit = match begun.take_if(|_| part.seq <= sure_upto) {
                None if part.seq > sure_upto => break,
                None if number == 0 && part.seq > read.upto => part,
                Some((mut commit, next)) if (commit.seq, next) == (part.seq, number) => {
                    commit.extend(&part);
                    commit
                }
                None | Some(_) => return Err(torn()),
            };
            if is_last {
                read.upto = commit.seq;
                read.commits.extend(commit.only(|key| keys.contains(key)));
            } else {
                begun = Some((commit, number.checked_add(1).ok_or_else(torn)?));
            }
        }
        if is_all {
            return if begun.is_none() {
                Ok(Commits { upto: sure_upto, ..read })
            } else {
                Err(torn())
            };
        }
    }
    Ok(read)
}

/// Reads pieces from a storage node that has folded the first one.
pub(super) async fn pieces(
    base: &Base,
    table: &str,
    from: (SeqNum, u8),
    count: u32,
) -> Result<PiecePage, NotDone> {
    let (min_folded, deadline_ns) = (base.log.start().max(from.0), base.now_ns() + LIST_WITHIN_NS);
    let page = base.state.pieces(table, from, count, min_folded, deadline_ns).await;
    page.map_err(NotDone::unavailable)
}

/// Reads the first objects after a key, at the end of the applied log.
pub(super) async fn page(
    base: &Rc<Base>,
    scans: &Scans,
    table: &str,
    &Wanted { ref keys, max_bytes }: &Wanted,
    after: Option<Vec<u8>>,
) -> Result<Page, NotDone> {
    let held = base.hold(base.log.applied());
    let at = held.get();
    let (objects, next) = match keys {
        Keys::One(key) if after.as_ref() >= Some(key) => (Vec::new(), None),
        Keys::One(key) => {
            let value = data::get_at(base, table, key, at).await?;
            (Vec::from_iter(value.map(|value| (key.clone(), value))), None)
        }
        Keys::Prefix(prefix) => {
            let scan =
                Scan { prefix: prefix.clone(), after, limit: usize::MAX, moment: Moment::Now };
            let page = data::page_at(base, scans, table, (&scan, max_bytes), at).await?;
            (
                page.objects.into_iter().filter_map(|it| Some((it.key, it.value?))).collect(),
                page.next,
            )
        }
    };
    Snapshot { at, id: 0 }.check(base).await.map_err(NotDone::unavailable)?;
    check_declared(base, table, at)?;

    let mut page = Page { objects: Commit::new(at, 0), next };
    for (key, value) in &objects {
        page.objects.push(Change { key, value: NewValue::of(value) });
    }
    Ok(page)
}
