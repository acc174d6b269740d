//! A bank: transfers between accounts. The sum of all accounts never changes.
//!
//! ```text
//! bank ─┬─ bank_balance
//!       └─ bank_transfer ─┬─ bank_change   only without transactions: called once for each account
//!                         └┄ order         asynchronous: runs once for each transfer
//! ```

use std::collections::BTreeMap;

use halfmoon::{App, Ctx, Function, Result, json as handler};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Application, Choice, Functions, GROUPS, Inspect, Objects, Populate, State, declare,
    spawn_order, with_typed_rows,
};
use crate::apps::audit::{Change, ClientAnswers, Findings, check_changes, check_rows};
use crate::apps::travel::PAUSE_IN_CHANGE;
use crate::random::{pick, random_from};

/// The number of accounts.
const ACCOUNTS: u32 = 1000;
/// The balance of each account at the start, in cents.
const START_CENTS: i64 = 1_000_000;
/// The most that one transfer moves, in cents.
const TRANSFER_MAX_CENTS: u32 = 5000;
/// In the usual mix, one in this many requests is a transfer.
const TRANSFER_EVERY: u64 = 5;

const ACCOUNTS_TABLE: &str = "bank_accounts";
const TRANSFERS_TABLE: &str = "bank_transfers";

/// The application.
#[derive(Clone, Copy, Debug)]
pub struct Bank;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
enum Request {
    Balance { account: u32 },
    Transfer(Transfer),
}

#[derive(Debug, Serialize, Deserialize)]
struct Transfer {
    id: String,
    from: u32,
    to: u32,
    cents: i64,
    /// Whether the transfer is one transaction.
    atomic: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Account {
    cents: i64,
    /// How often the account was changed.
    changes: u32,
}

impl Account {
    const START: Self = Self { cents: START_CENTS, changes: 0 };

    /// Adds the cents, which may be negative. Returns the account's new count of changes, which is the number
    /// of this change.
    fn change(&mut self, cents: i64) -> u32 {
        self.cents += cents;
        self.changes += 1;
        self.changes
    }
}

/// A transfer that was made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct Row {
    from: u32,
    to: u32,
    cents: i64,
    /// Which change of each account this transfer was: first of `from`, then of `to`.
    numbers: [u32; 2],
}

/// Adds the tables and functions to an application.
pub(crate) fn add_to(app: App) -> App {
    app.table(declare(ACCOUNTS_TABLE).transactional())
        .table(declare(TRANSFERS_TABLE).transactional())
        .function("bank", handler(bank))
        .function_with(Function::new("bank_balance", handler(balance)).read_only())
        .function("bank_transfer", handler(transfer))
        .function("bank_change", handler(change))
        .function("bank_populate", handler(populate))
        .function_with(Function::new("bank_inspect", handler(inspect)).read_only())
}

fn bank(ctx: &mut Ctx, request: Request) -> Result<Value> {
    match request {
        Request::Balance { account } => ctx.call_json("bank_balance", &account),
        Request::Transfer(transfer) => ctx.call_json("bank_transfer", &transfer),
    }
}

fn balance(ctx: &mut Ctx, account: u32) -> Result<Option<i64>> {
    let account: Option<Account> = ctx.read_json(ACCOUNTS_TABLE, account.to_string())?;
    Ok(account.map(|account| account.cents))
}

/// Makes a transfer, and answers with its row. If the payer has too little money, there is no row.
fn transfer(ctx: &mut Ctx, input: Transfer) -> Result<Value> {
    let row = if input.atomic { in_transaction(ctx, &input)? } else { one_by_one(ctx, &input)? };
    if row.is_some() {
        spawn_order(ctx, &input.id)?;
    }
    Ok(json!({ "row": row }))
}

fn in_transaction(ctx: &mut Ctx, input: &Transfer) -> Result<Option<Row>> {
    let Transfer { id, from, to, cents, .. } = input;
    let (first, second) = (from.to_string(), to.to_string());
    ctx.transaction(|txn| {
        let payer: Option<Account> = txn.read_json(ACCOUNTS_TABLE, &first)?;
        let payee: Option<Account> = txn.read_json(ACCOUNTS_TABLE, &second)?;
        let (Some(mut payer), Some(mut payee)) = (payer, payee) else { return Ok(None) };
        if payer.cents < *cents {
            return Ok(None);
        }

        let numbers = [payer.change(-cents), payee.change(*cents)];
        txn.write_json(ACCOUNTS_TABLE, &first, &payer)?;
        txn.write_json(ACCOUNTS_TABLE, &second, &payee)?;
        let row = Row { from: *from, to: *to, cents: *cents, numbers };
        txn.write_json(TRANSFERS_TABLE, id, &row)?;
        Ok(Some(row))
    })
}

/// Takes the money from one account, and then gives it to the other, as programs without transactions do.
fn one_by_one(ctx: &mut Ctx, input: &Transfer) -> Result<Option<Row>> {
    let Transfer { id, from, to, cents, .. } = input;
    let taken: Option<u32> =
        ctx.call_json("bank_change", &AccountChange { account: *from, cents: -cents })?;
    let Some(taken) = taken else { return Ok(None) };

    // The pause makes it likely that a kill hits between the two changes.
    std::thread::sleep(PAUSE_IN_CHANGE);

    let given: Option<u32> =
        ctx.call_json("bank_change", &AccountChange { account: *to, cents: *cents })?;
    let Some(given) = given else { return Ok(None) };

    let row = Row { from: *from, to: *to, cents: *cents, numbers: [taken, given] };
    ctx.write_json(TRANSFERS_TABLE, id, &row)?;
    Ok(Some(row))
}

/// The input of `bank_change`.
#[derive(Debug, Serialize, Deserialize)]
struct AccountChange {
    account: u32,
    cents: i64,
}

/// Changes one account. Returns the number of the change, or `None` if the account has too little money.
fn change(ctx: &mut Ctx, input: AccountChange) -> Result<Option<u32>> {
    let key = input.account.to_string();
    let account: Option<Account> = ctx.read_json(ACCOUNTS_TABLE, &key)?;
    let Some(mut account) = account else { return Ok(None) };
    if account.cents + input.cents < 0 {
        return Ok(None);
    }

    let number = account.change(input.cents);
    ctx.write_json(ACCOUNTS_TABLE, &key, &account)?;
    Ok(Some(number))
}

fn populate(ctx: &mut Ctx, input: Populate) -> Result<()> {
    for account in input.objects(ACCOUNTS) {
        ctx.write_json(ACCOUNTS_TABLE, account.to_string(), &Account::START)?;
    }
    Ok(())
}

fn inspect(ctx: &mut Ctx, input: Inspect) -> Result<State> {
    let accounts = Objects { kind: "accounts", table: ACCOUNTS_TABLE, count: ACCOUNTS };
    input.read(ctx, TRANSFERS_TABLE, &[accounts])
}

impl Application for Bank {
    fn name(&self) -> &'static str {
        "bank"
    }

    fn tables(&self) -> Vec<&'static str> {
        vec![ACCOUNTS_TABLE, TRANSFERS_TABLE, "orders"]
    }

    fn title(&self) -> &'static str {
        "Transfers between the accounts of a bank"
    }

    fn functions(&self) -> Functions {
        Functions {
            entry: "bank",
            populate: "bank_populate",
            inspect: "bank_inspect",
            changes: &["bank_transfer", "bank_change", "order"],
        }
    }

    fn read_request(&self, number: u64) -> Option<Value> {
        let random = random_from(number);
        if random.is_multiple_of(TRANSFER_EVERY) {
            return None;
        }
        Some(json!(Request::Balance { account: pick(random >> 32, ACCOUNTS) }))
    }

    fn change_request(&self, id: &str, choice: Choice) -> Value {
        let (from, to, cents) = match choice {
            Choice::Any(random) => {
                let from = pick(random, ACCOUNTS);
                // The distance is never a multiple of `ACCOUNTS`, so the two accounts differ.
                let distance = 1 + pick(random >> 20, ACCOUNTS - 1);
                (from, (from + distance) % ACCOUNTS, 1 + pick(random >> 40, TRANSFER_MAX_CENTS))
            }
            Choice::Group(group) => (group, group + GROUPS, TRANSFER_MAX_CENTS),
        };
        let (id, cents, atomic) = (id.to_owned(), i64::from(cents), choice.is_atomic());
        json!(Request::Transfer(Transfer { id, from, to, cents, atomic }))
    }

    fn audit(&self, answers: &ClientAnswers<Value>, state: &State) -> anyhow::Result<Findings> {
        let (rows, accounts) = (state.rows::<Row>()?, state.objects::<Account>("accounts")?);
        Ok(audit(&with_typed_rows(answers)?, &rows, &state.orders, &accounts))
    }
}

/// Checks the rows and the changes of each account, and that the sum of all accounts is unchanged.
fn audit(
    answers: &ClientAnswers<Row>,
    rows: &BTreeMap<String, Row>,
    orders: &BTreeMap<String, u32>,
    accounts: &BTreeMap<u32, Account>,
) -> Findings {
    let mut findings = Findings::default();
    check_rows(answers, rows, orders, &mut findings);

    let counted = accounts.iter().map(|(number, account)| (*number, account.changes)).collect();
    let changes = rows.values().flat_map(|row| {
        let [in_from, in_to] = row.numbers;
        [Change { object: row.from, number: in_from }, Change { object: row.to, number: in_to }]
    });
    check_changes("account", &counted, changes, &mut findings);

    let sum: i64 = accounts.values().map(|account| account.cents).sum();
    let sum_at_start = i64::from(ACCOUNTS) * START_CENTS;
    if sum != sum_at_start {
        findings.add_contradiction(format!(
            "the accounts total {sum} cents, but began with {sum_at_start}"
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apps::audit::ClientAnswer;

    /// The rows and the accounts after one transfer.
    fn after_one_transfer() -> (BTreeMap<String, Row>, BTreeMap<u32, Account>) {
        let mut accounts: BTreeMap<u32, Account> =
            (0..ACCOUNTS).map(|number| (number, Account::START)).collect();
        accounts.get_mut(&3).unwrap().change(-50);
        accounts.get_mut(&7).unwrap().change(50);
        let row = Row { from: 3, to: 7, cents: 50, numbers: [1, 1] };
        ([("a".to_owned(), row)].into(), accounts)
    }

    #[test]
    fn money_that_is_taken_twice_is_a_doubled_change_and_a_wrong_sum() {
        let (rows, mut accounts) = after_one_transfer();
        let answers = [("a".to_owned(), ClientAnswer::Done(rows["a"].clone()))].into();
        let orders = [("a".to_owned(), 1)].into();
        let findings = audit(&answers, &rows, &orders, &accounts);
        assert!(findings.clean() && findings.effects == 2, "{findings:?}");

        accounts.get_mut(&3).unwrap().change(-50);
        let findings = audit(&answers, &rows, &orders, &accounts);
        assert_eq!(
            (findings.lost, findings.doubled, findings.contradicted),
            (0, 1, 1),
            "{findings:?}"
        );
    }

    #[test]
    fn a_transfer_moves_a_positive_amount_between_two_different_accounts() {
        for number in 0..5000 {
            let Request::Transfer(transfer) =
                serde_json::from_value(Bank.change_request("id", Choice::Any(random_from(number))))
                    .unwrap()
            else {
                panic!("this is no transfer")
            };
            assert!(transfer.from != transfer.to && transfer.cents > 0, "{transfer:?}");
            assert!(transfer.from < ACCOUNTS && transfer.to < ACCOUNTS, "{transfer:?}");
        }
    }
}
