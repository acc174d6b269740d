//! Roots that are suspended, with long journals or between two rounds. A program is not replayed here. It
//! goes on with another function, and carries what it has observed in its journals, or in its input.

use halfmoon_wire::wait::{Failures, Rest};
use halfmoon_wire::{NodeId, SeqNum};

use super::{Mock, RootSession, Session, Stopped, TestValue, decode, encode};
use crate::suspend::{self, Reason, Suspension};
use crate::{Attempt, Ops as _, Stop};

/// The bytes of journals that tell nothing of the program. They reach into the first piece. Rivals have
/// different ones, as they may have read different values of a secret.
const PADDING_BYTES: usize = 80;

fn suspension(journals: Vec<u8>) -> Suspension {
    Suspension {
        engine: NodeId(1),
        needs: Vec::new(),
        journals: Some(journals),
        piece_bytes: PADDING_BYTES,
        trail: Vec::new(),
        failures: Failures::default(),
    }
}

impl RootSession<'_> {
    /// Wakes the root, unless another engine is faster. Returns the cursor for the next attempt.
    pub(super) async fn wake(&self) -> SeqNum {
        let woken = async {
            match suspend::find(self.mock, self.root, self.mock.catch_up().await).await? {
                Some(asleep) => suspend::wake(self.mock, asleep, Reason::Due).await.map(drop),
                None => Ok(()),
            }
        };
        match woken.await {
            Ok(()) => {}
            Err(Stop::RootGone | Stop::SnapshotTooOld) if self.scenario.collects => {}
            Err(stop) => self.mock.violated(format!("root {}: Wake: {stop}", self.index)),
        }
        self.mock.applied()
    }
}

impl Session<'_> {
    /// The function with which the program goes on, and what it has observed.
    fn carried(&self, function: u8) -> Vec<u8> {
        [&[function][..], &encode(self.seen, &self.observed).bytes].concat()
    }

    pub(super) async fn suspend(
        &self,
        attempt: &mut Attempt<Mock>,
        function: u8,
    ) -> Result<(), Stopped> {
        let mut journals: Vec<u8> =
            self.mock.nonce().to_le_bytes().into_iter().cycle().take(PADDING_BYTES).collect();
        journals.extend(self.carried(function));

        // The place is that of the next step, as at the end of a round.
        loop {
            attempt.reach_end_of_round().await?;
            let (rest, at) = (Rest::Queued { since_ns: 0 }, self.mock.applied());
            attempt.suspend(rest, suspension(journals.clone()), at, Vec::new()).await?;
        }
    }

    pub(super) async fn next_round(
        &self,
        attempt: &mut Attempt<Mock>,
        function: u8,
    ) -> Result<(), Stopped> {
        attempt.reach_end_of_round().await?;
        let input = TestValue::small(&self.carried(function));
        let Err(stop) = attempt.next_round(input, u64::MAX, suspension(Vec::new())).await;
        Err(stop)
    }

    /// Takes over what a woken root has carried.
    pub(super) async fn go_on_after_wake(
        &mut self,
        attempt: &Attempt<Mock>,
    ) -> Result<(), Stopped> {
        let carried = match attempt.woken_journals().await?.get(PADDING_BYTES..) {
            Some(of_journals) => of_journals.to_vec(),
            None if attempt.identity().lineage.round > 0 => attempt.input().bytes.to_vec(),
            None => return Ok(()),
        };
        self.function = carried[0];
        (self.seen, self.observed) = decode(&TestValue::small(&carried[1..]));
        Ok(())
    }
}
