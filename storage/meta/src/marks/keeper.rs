//! Keeps the mark of a process that serves (D1), and notices when the process has to end (D4).

use halfmoon_wire::broken;

use super::{Admission, History, Mark, Process, Progress, Standing, replace};
use crate::typed::{self, Change};
use crate::{ClusterError, MetaStore};

/// The process that has the mark of its node.
#[derive(Clone, Debug)]
pub struct Keeper {
    process: Process,
    generation: u64,
    /// How far the directory had got when the process was admitted.
    began: Progress,
}

/// What a look at the mark has shown.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// The process goes on.
    Serve,
    /// It ends, because a twin at this address has the mark.
    LeaveToTwin(String),
    /// It begins anew, because a peer has found its directory old, or remembers a mark that it may lack.
    Old,
}

impl Keeper {
    /// Writes the first mark of a process. That has to be done before it answers any other node. `history`
    /// has [noted](History::note) the admission.
    ///
    /// # Errors
    /// Errors of the store. [`ClusterError::MarkChanged`] if the process has to begin anew.
    pub fn begin(
        store: &dyn MetaStore,
        admission: &Admission,
        history: &History,
        progress: Progress,
    ) -> Result<Self, ClusterError> {
        let Admission { process, mark: before, progress: began } = admission;
        let keeper =
            Self { process: process.clone(), generation: history.generation, began: *began };
        let first = keeper.mark_after(before.as_ref(), Standing::Serving, progress);
        replace(store, process, before.as_ref(), &first)?;
        Ok(keeper)
    }

    /// Notes the address that the process has published.
    pub fn set_address(&mut self, address: String) {
        self.process.address = address;
    }

    /// Reads the mark, and writes it if it is out of date or has a question. `standing` is
    /// [`Standing::Serving`], except for the last look of a process.
    ///
    /// # Errors
    /// Errors of the store. The process goes on.
    pub fn look(
        &self,
        store: &dyn MetaStore,
        standing: Standing,
        progress: Progress,
    ) -> Result<Verdict, ClusterError> {
        typed::change(store, &self.process.key(), |found: Option<Mark>| {
            let next = self.mark_after(found.as_ref(), standing, progress);
            Ok(match found {
                Some(found)
                    if found.is_restored
                        && !next.descends_from(&found)
                        && !broken!(RestoredMarkIgnored) =>
                {
                    Change::Keep(Verdict::Old)
                }
                Some(found) if self.is_of_twin(&found, &progress) => {
                    Change::Keep(Verdict::LeaveToTwin(found.address))
                }
                Some(found) if found.generation > self.generation => Change::Keep(Verdict::Old),
                Some(found) if next == (Mark { serial: next.serial, ..found.clone() }) => {
                    Change::Keep(Verdict::Serve)
                }
                Some(_) | None => Change::Write(next, Verdict::Serve),
            })
        })
    }

    /// Whether another process has written this mark since this one began. A machine that is cloned with its
    /// memory has the same incarnation and place. Of such twins, the one that falls behind ends.
    fn is_of_twin(&self, mark: &Mark, progress: &Progress) -> bool {
        let own = self.process.incarnation.0;
        let differs = mark.place != self.process.place || !progress.covers(&mark.progress);
        (mark.incarnation > own || mark.incarnation == own && differs) && !broken!(EarlierTwinStays)
    }

    fn mark_after(&self, before: Option<&Mark>, standing: Standing, progress: Progress) -> Mark {
        let Process { incarnation, ref address, flushes, place, .. } = self.process;
        Mark {
            incarnation: incarnation.0,
            address: address.clone(),
            flushes,
            standing,
            progress,
            place,
            generation: self.generation,
            serial: before.map_or(0, |mark| mark.serial) + 1,
            began: Some(self.began),
            is_restored: false,
        }
    }
}
