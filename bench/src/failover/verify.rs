//! Reads the whole log, and compares it with the appends that clients made.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use halfmoon_meta::MetaStore;
use halfmoon_rdma::Choice;
use halfmoon_reactor::Polling;
use halfmoon_wire::{NodeId, RecordKind, RecordRef, Role, SeqNum};
use serde::Serialize;

use super::{Append, FILLER};
use crate::log_client::{LogClient, TAG};

/// The id of the client that reads the log.
const READER_NODE: NodeId = NodeId(98);
/// How long reading the log may take.
const READ_WITHIN: Duration = Duration::from_mins(5);

/// The findings in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize)]
pub(super) struct Findings {
    /// The number of appends that were acknowledged.
    pub(super) acknowledged: u64,
    /// The number of acknowledged appends that are not in the log at the position that their answer named.
    pub(super) lost: u64,
    /// The number of appends that are in the log more than once, whether acknowledged or not.
    pub(super) doubled: u64,
    /// The number of appends without an answer.
    pub(super) unknown: u64,
    /// The number of appends without an answer that are in the log.
    pub(super) unknown_present: u64,
    /// The number of records of all kinds in the log.
    pub(super) records: u64,
}

/// The records that the log has of one append. There should be at most one.
#[derive(Clone, Copy)]
struct InLog {
    /// The number of records.
    count: u64,
    /// The position of the first one.
    first: SeqNum,
}

/// The records of all appends, by the number of the append.
type AllInLog = BTreeMap<u64, InLog>;

/// Reads the log and compares it with the appends.
pub(super) fn verify(meta: Arc<dyn MetaStore>, appends: &[Append]) -> anyhow::Result<Findings> {
    let mut reader =
        LogClient::dial(meta, READER_NODE, Role::Observer, Polling::Sleeping, Choice::Auto)?;
    let in_log: Rc<RefCell<AllInLog>> = Rc::default();
    let records = Rc::new(Cell::new(0));
    let (in_log_so_far, records_so_far) = (Rc::clone(&in_log), Rc::clone(&records));
    reader.driver.log().on_apply(move |record| {
        records_so_far.set(records_so_far.get() + 1);
        note(&mut in_log_so_far.borrow_mut(), &record);
    });

    let log = reader.driver.log();
    reader.run(READ_WITHIN, async move {
        let tail = log.tail().await?;
        log.wait_applied(tail).await
    })??;

    let findings = compare(appends, &in_log.borrow());
    Ok(Findings { records: records.get(), ..findings })
}

/// Counts a record in `in_log`, if it comes from one of the benchmark's appends.
fn note(in_log: &mut AllInLog, record: &RecordRef<'_>) {
    let is_of_benchmark =
        record.kind() == RecordKind::Data && record.tags().any(|at| at.tag() == TAG);
    // Each client first tests the log with an append that has no number. That append lacks the filler.
    if !is_of_benchmark || record.payload().get(8) != Some(&FILLER) {
        return;
    }
    let Some(number) = record.payload().first_chunk() else { return };
    let no_records = InLog { count: 0, first: record.seq() };
    in_log.entry(u64::from_le_bytes(*number)).or_insert(no_records).count += 1;
}

fn compare(appends: &[Append], in_log: &AllInLog) -> Findings {
    let absent = InLog { count: 0, first: SeqNum::ZERO };
    let mut findings = Findings::default();
    for append in appends {
        let InLog { count, first } = in_log.get(&append.number).copied().unwrap_or(absent);
        findings.doubled += u64::from(count > 1);
        match append.position() {
            Some(position) => {
                findings.acknowledged += 1;
                findings.lost += u64::from(count == 0 || first != position);
            }
            None => {
                findings.unknown += 1;
                findings.unknown_present += u64::from(count > 0);
            }
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::Answer;
    use super::*;

    fn append(number: u64, position: Option<u64>) -> Append {
        let answer = position.map(|position| Answer { at_ns: 0, position: SeqNum(position) });
        Append { number, due_ns: 0, answer }
    }

    fn in_log(count: u64, first: u64) -> InLog {
        InLog { count, first: SeqNum(first) }
    }

    #[test]
    fn appends_that_are_missing_misplaced_or_doubled_are_found() {
        let appends = [
            append(0, Some(5)),
            append(1, Some(6)),
            append(2, Some(7)),
            append(3, Some(8)),
            append(4, None),
            append(5, None),
            append(6, None),
        ];
        let log = [
            (0, in_log(1, 5)),
            (1, in_log(1, 9)),
            // Append 2 is missing.
            (3, in_log(2, 8)),
            (5, in_log(1, 10)),
            (6, in_log(2, 11)),
        ];
        let expected = Findings {
            acknowledged: 4,
            lost: 2,
            doubled: 2,
            unknown: 3,
            unknown_present: 2,
            records: 0,
        };
        assert_eq!(compare(&appends, &log.into()), expected);
    }
}
