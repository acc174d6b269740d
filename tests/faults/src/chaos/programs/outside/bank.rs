//! A bank whose [postings](Posting) are kept apart only by a queue. Some are cancelled at a random moment.

use std::path::Path;
use std::sync::Mutex;
use std::time::Duration;

use halfmoon_api::{Outcome, Request};
use halfmoon_programs::orders::Posting;

use super::shop::Shop;
use crate::chaos::programs::Programs;
use crate::chaos::programs::draw::Dice;
use crate::chaos::stage::{Stage, lock};
use crate::gateways::ANSWER_WITHIN;

/// The number of accounts.
const ACCOUNTS: u32 = 3;
/// The mean pause between two postings. They come in bursts.
const PAUSE: Duration = Duration::from_millis(200);
const BURST: u32 = 8;
/// Pause between two releases.
const RELEASE_EVERY: Duration = Duration::from_secs(20);

pub(super) struct Bank {
    pub(super) shop: Shop,
    /// The numbers of the postings that were accepted, and that nobody has tried to cancel.
    posted: Mutex<Vec<u32>>,
}

impl Bank {
    pub(super) fn new(functions: &Path) -> anyhow::Result<Self> {
        let shop = Shop::new("bank", functions, vec!["BANK=1".to_owned()], RELEASE_EVERY)?;
        Ok(Self { shop, posted: Mutex::default() })
    }

    /// Sends one posting after the other until the faults are over.
    pub(super) fn run(
        &self,
        programs: &Programs,
        stage: &Stage,
        mut dice: Dice,
    ) -> anyhow::Result<()> {
        stage.insist(|| self.shop.release(stage))?;
        for number in (0..).take_while(|_| !stage.is_over()) {
            let (sleeps, notifies) = (dice.one_in(12), dice.one_in(4));
            let posting = Posting { account: number % ACCOUNTS, number, sleeps, notifies };
            let start = Request::start("bank.post", serde_json::to_vec(&posting)?);
            let start = start.key(&number.to_string());
            let id =
                match stage.insist(|| Ok(stage.gateways.call(start.clone(), ANSWER_WITHIN)?))? {
                    Outcome::Running(invocation) => invocation.id,
                    Outcome::Returned(returned) => returned.id,
                };

            if !dice.one_in(10) {
                lock(&self.posted).push(number);
            } else if stage.gateways.ask(&Request::cancel(&id)).is_ok() {
                programs.count("cancels in queues");
            }
            if number.is_multiple_of(BURST) {
                std::thread::sleep(PAUSE * BURST);
            }
        }
        Ok(())
    }

    /// Checks that each account has its postings, in their order.
    pub(super) fn audit(&self, stage: &Stage) -> anyhow::Result<()> {
        let posted = lock(&self.posted);
        for account in (0..ACCOUNTS).take(posted.len()) {
            let ask = Request::invoke("bank.statement", account.to_string());
            let mut found: Vec<u32> =
                stage.insist(|| match stage.gateways.call(ask.clone(), ANSWER_WITHIN)? {
                    Outcome::Returned(returned) => Ok(serde_json::from_slice(&returned.result)?),
                    Outcome::Running(_) => anyhow::bail!("the account {account} is still busy"),
                })?;
            found.retain(|number| posted.contains(number));
            let expected = posted.iter().filter(|number| *number % ACCOUNTS == account);
            anyhow::ensure!(found.iter().eq(expected), "the account {account} has {found:?}");
        }
        stage.print(&format!("{} postings are audited", posted.len()));
        Ok(())
    }
}
