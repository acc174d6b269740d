//! A client that reads and writes tables from outside, as `halfmoon table` does. Each of its objects has one
//! writer at a time, which gives the object up if a write has an unknown outcome.

use halfmoon_api::objects::Object;
use halfmoon_roots::carry_out;
use halfmoon_roots::command::{Command, NotDone};
use halfmoon_roots::data::{DataCommand, Moment, Page, Reply, Scan, Snapshot};
use halfmoon_wire::InstanceId;
use tokio::sync::oneshot;

use super::Client;
use crate::plan::Scenario;
use crate::time::MILLI;
use crate::work::programs::{self, BANK, BATCH, Program, decode_number, sized_value};

/// The longest pause before the client does the next thing, in ns.
const PAUSE_MAX_NS: u64 = 40 * MILLI;
/// The transactional table, by its full name.
pub(super) const SHARED: &str = "default/shared";

const READS_LAST_WRITE: &str = "functions and tools read the last write, whoever has made it";
const ONE_MOMENT: &str = "all pages of an export show the same moment";

/// What the clients of all engines have left, and look at again later.
#[derive(Default)]
pub(super) struct Left {
    objects: Vec<Written>,
    exports: Vec<Exported>,
}

/// An object that nobody writes any more.
#[derive(Clone, Copy, Debug)]
struct Written {
    table: u8,
    key: InstanceId,
    /// 0: the object is deleted.
    number: u8,
}

/// Objects that a snapshot has had, and that were deleted after it.
#[derive(Clone)]
struct Exported {
    prefix: Vec<u8>,
    snapshot: Snapshot,
    objects: Vec<Object>,
}

impl Client {
    pub(super) async fn use_tables_from_outside(mut self) {
        while !self.work.is_stopped.get() {
            self.pause().await;
            if self.work.plan.scenario == Scenario::Contention {
                self.open_batches().await;
            }
            match self.random.below(8) {
                0..3 => self.write_in_turns().await,
                3 | 4 => self.read_left_object().await,
                5 => self.export_accounts().await,
                6 => self.export_while_deleting().await,
                _ => self.export_again().await,
            };
        }
    }

    /// Keeps changing an object that slow transactions read, for far longer than they take.
    async fn open_batches(&mut self) {
        let until_ns = self.engine.executor().now_ns() + 300 * MILLI;
        while !self.work.is_stopped.get() && self.engine.executor().now_ns() < until_ns {
            let value = Some(self.random.draw().to_le_bytes().to_vec());
            self.write(SHARED.to_owned(), vec![Object { key: BATCH.to_vec(), value }]).await;
            self.engine.executor().sleep(MILLI).await;
        }
    }

    /// Writes a new object several times, from outside or by a function, and reads it after each write.
    async fn write_in_turns(&mut self) -> Option<()> {
        let table = u8::try_from(self.random.below(programs::OWN_TABLES.into())).ok()?;
        let mut written = Written { table, key: InstanceId(self.random.draw().into()), number: 0 };
        for number in 1..=4 {
            written.number = if self.random.chance(200_000) { 0 } else { number };
            let Written { key, number, .. } = written;

            if self.random.chance(300_000) {
                self.run_once(Program::WriteObject { key, table, number }).await?;
            } else {
                let value = (number != 0).then(|| sized_value(key, number.into()));
                let object = Object { key: key.0.to_le_bytes().to_vec(), value };
                self.write(programs::full_own_table(table), vec![object]).await?;
            }
            self.check_reads(written).await;
        }

        self.work.left_outside.borrow_mut().objects.push(written);
        Some(())
    }

    async fn read_left_object(&mut self) -> Option<()> {
        let written = *self.random.pick(&self.work.left_outside.borrow().objects)?;
        self.check_reads(written).await
    }

    async fn check_reads(
        &mut self,
        written @ Written { table, key, number }: Written,
    ) -> Option<()> {
        let found = if self.random.chance(500_000) {
            *self.run_once(Program::ReadObject { workflow: key, table }).await?.first()?
        } else {
            let value = self.get(programs::full_own_table(table), key).await?;
            decode_number(value.as_deref(), 0)
        };

        if found != i64::from(number) {
            self.work.report(READS_LAST_WRITE, format!("{written:?} is read as {found}"));
        }
        Some(())
    }

    /// Exports the accounts while transfers go on.
    async fn export_accounts(&mut self) -> Option<()> {
        let first = self.scan(b"a", None, Moment::Kept).await?;
        let (accounts, _) = self.scan_to_end(b"a", first).await?;

        let gain = |account: &Object| decode_number(account.value.as_deref(), 0) - BANK.balance;
        if accounts.iter().map(gain).sum::<i64>() != 0 {
            self.work.report(ONE_MOMENT, format!("the accounts are exported as {accounts:?}"));
        }
        Some(())
    }

    /// Deletes new objects after the first page of their export.
    async fn export_while_deleting(&mut self) -> Option<()> {
        let id = InstanceId(self.random.draw().into());
        let prefix = [b"x", &id.0.to_le_bytes()[..8]].concat();
        let object = |number: u8| Object {
            key: [&prefix[..], &[number]].concat(),
            value: Some(sized_value(id, number.into())),
        };
        let objects: Vec<Object> = (0..3).map(object).collect();
        self.write(SHARED.to_owned(), objects.clone()).await?;

        let first = self.scan(&prefix, None, Moment::Kept).await?;
        let deleted = objects.iter().map(|object| Object { value: None, ..object.clone() });
        self.write(SHARED.to_owned(), deleted.collect()).await;
        let (found, snapshot) = self.scan_to_end(&prefix, first).await?;

        let exported = Exported { prefix, snapshot, objects };
        self.check_export(&exported, &found);
        self.work.left_outside.borrow_mut().exports.push(exported);
        Some(())
    }

    /// Goes back to a snapshot that nothing holds any more. It is refused, or it is still whole.
    async fn export_again(&mut self) -> Option<()> {
        let exported = self.random.pick(&self.work.left_outside.borrow().exports)?.clone();
        let first = self.scan(&exported.prefix, None, Moment::Of(exported.snapshot)).await?;
        let (found, _) = self.scan_to_end(&exported.prefix, first).await?;
        self.check_export(&exported, &found);
        Some(())
    }

    fn check_export(&self, Exported { snapshot, objects, .. }: &Exported, found: &[Object]) {
        if found != objects {
            self.work.report(ONE_MOMENT, format!("{snapshot:?} has {} objects", found.len()));
        }
    }

    /// All objects of the export that has begun with this page, and its moment.
    async fn scan_to_end(
        &mut self,
        prefix: &[u8],
        mut page: Page,
    ) -> Option<(Vec<Object>, Snapshot)> {
        let (mut objects, snapshot) = (page.objects, page.snapshot?);
        while page.next.is_some() {
            self.pause().await;
            page = self.scan(prefix, page.next, Moment::Of(snapshot)).await?;
            objects.append(&mut page.objects);
        }
        Some((objects, snapshot))
    }

    async fn scan(
        &mut self,
        prefix: &[u8],
        after: Option<Vec<u8>>,
        moment: Moment,
    ) -> Option<Page> {
        let scan = Scan { prefix: prefix.to_vec(), after, limit: 1 + self.random.index(2), moment };

        // An export that is given up would hold the log for a minute. So the client asks until it is refused.
        loop {
            let (reply, answer) = oneshot::channel();
            let command = DataCommand::Scan(SHARED.to_owned(), scan.clone(), reply);
            carry_out(&self.engine, Command::Data(Box::new(command)), &mut |_| {});
            match answer.await.ok()? {
                Err(NotDone::Busy(_) | NotDone::Unavailable(_)) => self.pause().await,
                page => return page.ok(),
            }
        }
    }

    pub(super) async fn write(&mut self, table: String, objects: Vec<Object>) -> Option<()> {
        self.ask_data(|reply| DataCommand::Write(table, objects, reply)).await.map(drop)
    }

    pub(super) async fn get(&mut self, table: String, key: InstanceId) -> Option<Option<Vec<u8>>> {
        self.ask_data(|reply| DataCommand::Get(table, key.0.to_le_bytes().to_vec(), reply)).await
    }

    async fn ask_data<T>(&mut self, command: impl FnOnce(Reply<T>) -> DataCommand) -> Option<T> {
        let answer: Result<T, NotDone> =
            self.ask(|reply| Command::Data(Box::new(command(reply)))).await?;
        answer.ok()
    }

    pub(super) async fn pause(&mut self) {
        let pause_ns = self.random.skewed(MILLI / 10..=PAUSE_MAX_NS);
        self.engine.executor().sleep(self.work.plan.stretch(pause_ns)).await;
    }
}
