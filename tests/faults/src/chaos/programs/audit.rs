//! Compares the whole state of a cluster with the model. The cluster may have been restored from a backup.

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_cluster::returned;
use halfmoon_programs::{Action, Books, End, Program, Report, Table};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::client::KEYLESS_WITHIN;
use super::model::Model;
use super::{Account, NAMESPACES, Programs, draw};
use crate::chaos::stage::{Stage, lock};
use crate::gateways::Gateways;

/// For each client, the number of its last program with effects that was answered.
pub(super) fn turns(programs: &Programs) -> Vec<u64> {
    programs.accounts.iter().map(|account| lock(&account.ledger).answered).collect()
}

/// Checks that each client's state is the one after some whole program, and has all programs up to `turns`.
/// No client may call the cluster meanwhile.
pub(super) fn audit(
    programs: &Programs,
    stage: &Stage,
    gateways: &Gateways,
    turns: &[u64],
) -> anyhow::Result<()> {
    stage.insist(|| gateways.check_all_ended())?;

    for namespace in NAMESPACES {
        let (mut done, mut counted) = ((0, 0), (0, 0));
        for (account, turn) in programs.accounts.iter().zip(turns) {
            if account.namespace == namespace {
                let auditor = Auditor { stage, gateways, account };
                let client = || format!("client {} of {namespace}", account.client);
                let (books, own) = auditor.audit(*turn).with_context(client)?;
                done = (done.0 + own.transactions, done.1 + own.tallies);
                counted = (books.transactions, books.tallies);
            }
        }
        anyhow::ensure!(
            done == counted,
            "{namespace} has counted {counted:?} transactions and tallies, and not {done:?}"
        );
    }
    Ok(())
}

/// Reads the state of one client.
struct Auditor<'a> {
    stage: &'a Stage,
    gateways: &'a Gateways,
    account: &'a Account,
}

impl Auditor<'_> {
    /// Returns the client's books, and what the model has of it.
    fn audit(&self, answered: u64) -> anyhow::Result<(Books, Model)> {
        let client = self.account.client;
        let books: Books = self.call("books", &client)?;
        let Books { turn, sent, received, wrong_runs, .. } = books;
        anyhow::ensure!(
            wrong_runs == 0,
            "{wrong_runs} scheduled runs were early, or repeated a time"
        );
        anyhow::ensure!(turn >= answered, "program {answered} is lost: the last one is {turn}");
        anyhow::ensure!(sent == received, "{sent} calls were spawned, and {received} have run");

        let state = lock(&self.account.ledger).state(turn);
        let mut state = state.with_context(|| format!("program {turn} was never sent"))?;
        let ops = draw::with_all_objects(Action::Read);
        let expected = state.run(&ops);
        let program = Program { client, number: 0, ops, end: End::Look, padding: String::new() };
        let report: Report = self.call("run", &program)?;

        anyhow::ensure!(report.values.len() == expected.len(), "objects are missing: {report:?}");
        let objects = draw::objects().filter(|object| object.0 != Table::Unlogged);
        for (object, (found, expected)) in objects.zip(report.values.iter().zip(&expected)) {
            anyhow::ensure!(
                found == expected,
                "after program {turn}, {object:?} is {found:?}, and not {expected:?}"
            );
        }
        Ok((books, state))
    }

    /// Calls a function that only reads.
    fn call<T: DeserializeOwned>(
        &self,
        function: &str,
        input: &impl Serialize,
    ) -> anyhow::Result<T> {
        let name = format!("{}.{function}", self.account.namespace);
        let call = Request::invoke(&name, serde_json::to_vec(input)?).linearizable();
        self.stage.insist(|| {
            let outcome = self.gateways.call(call.clone(), KEYLESS_WITHIN).context(name.clone())?;
            Ok(serde_json::from_slice(&returned(outcome)?.result)?)
        })
    }
}
