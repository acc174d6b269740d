//! The client of the [second store](crate::work::second_store). `engine/roots/src/base/stores.rs` has the
//! rules.

use std::rc::Rc;

use halfmoon_api::objects::Object;
use halfmoon_roots::command::{Command, RootStatus};
use halfmoon_wire::{InstanceId, NodeId};

use super::Client;
use crate::time::MILLI;
use crate::work::programs::Program;
use crate::work::second_store::{self, ADOPTED, CELLS, EXPORTED, Put, Trouble};

/// How long the client gives a call to do what it must not do, in ns.
const WATCH_NS: u64 = 30 * MILLI;

const GONE_BACK: &str = "a store that has gone back, or lacks rows, is not read (E12, E14)";
const UNSENT: &str = "a put that was never sent does not keep its call (E13)";
const GUARDED: &str = "nothing that a call from before an adoption starts uses the table (E11)";

impl Client {
    pub(super) async fn trouble_second_store(&mut self, engine: NodeId) -> Option<()> {
        let (database, id) = (Rc::clone(&self.work.database), self.draw_id());
        let _round = database.second.begin_round();
        match self.random.below(5) {
            0 => self.fail_over(EXPORTED, id).await,
            1 => self.fail_over(CELLS, id).await,
            2 => self.adopt_under_sleeper(id).await,
            kind => self.cancel_in_outage(Put { root: id, engine, is_sent: kind == 3 }).await,
        }
    }

    /// Writes an object, and reads it while a standby answers that lacks it, or while the rows are restored.
    async fn fail_over(&mut self, table: u8, key: InstanceId) -> Option<()> {
        let (table, standby) = (second_store::table(table), self.work.database.second.copy());
        let object = Object { key: key.0.to_le_bytes().to_vec(), value: Some(Vec::new()) };
        self.write(table.clone(), vec![object]).await?;

        // The loss of the latest writes cannot be noticed. If this one is never noted, the read shows it.
        self.wait_until(|work| work.database.second.is_ahead_of(&standby, &table)).await;
        self.engine.log().catch_up().await.ok()?;
        let is_restored = self.random.chance(500_000);
        let second = &self.work.database.second;
        second.set(Trouble::Standby(if is_restored {
            second.copy().without_rows()
        } else {
            standby
        }));
        if self.get(table.clone(), key).await?.is_none() {
            self.work.report(GONE_BACK, format!("{table} has lost {key}"));
        }
        Some(())
    }

    /// Cancels a call whose put has failed. It has to end while the store is away, unless the put was sent.
    async fn cancel_in_outage(&mut self, put @ Put { root, is_sent, .. }: Put) -> Option<()> {
        self.work.database.second.set(Trouble::AwayAt(put));
        self.start(root, Program::Put { table: CELLS, key: root }).await?;
        let has_ended = |work: &super::FunctionWork| work.ledger.borrow().has_ended(root);
        self.wait_until(|work| work.database.second.is_away() || has_ended(work)).await?;

        // The put has failed once a further attempt has begun.
        let first = self.attempts_of(root).await?;
        while self.attempts_of(root).await? == first {
            self.engine.executor().sleep(5 * MILLI).await;
        }
        self.cancel(root).await.then_some(())?;

        if is_sent {
            self.engine.executor().sleep(WATCH_NS).await;
        } else if self.wait_until(has_ended).await.is_none() {
            self.work.report(UNSENT, format!("{root} is cancelled, and waits for the store"));
        }
        Some(())
    }

    /// The number of attempts of a root that is on this engine.
    async fn attempts_of(&mut self, root: InstanceId) -> Option<u32> {
        #[expect(clippy::wildcard_enum_match_arm, reason = "in any other state, it is not")]
        match self.ask(|reply| Command::Status(root, reply)).await? {
            RootStatus::Running { attempts, here: true, .. } => Some(attempts),
            RootStatus::Retrying(retry) => Some(retry.attempts),
            _ => None,
        }
    }

    /// Adopts a table while a root sleeps, and then lets that root spawn a writer. The writer is parked.
    async fn adopt_under_sleeper(&mut self, relay: InstanceId) -> Option<()> {
        let table = second_store::table(ADOPTED);
        self.start(relay, Program::Relay).await?;
        self.work.database.second.give_away(&table);
        self.ask(|reply| Command::Adopt(table.clone(), Default::default(), reply)).await?.ok()?;

        self.resolve(relay).await.then_some(())?;
        self.engine.executor().sleep(WATCH_NS).await;
        if self.get(table, relay).await?.is_some() {
            self.work.report(GUARDED, format!("the root that {relay} has spawned has written"));
        }
        Some(())
    }
}
