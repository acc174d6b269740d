//! The types that the releases of a saga change, and calls that sleep, queue and loop beside it.

use halfmoon::{App, Ctx, JsonFunction, JsonTable, Queue, Result, Table};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::kinds::Kind;

/// The rounds of the function `remind`.
pub(super) const ROUNDS: u8 = 3;
/// The keys of the accounts. Each has a number of entries.
pub(super) const ACCOUNTS: [&str; 2] = ["payments", "reminders"];

/// A value, an input or a result, in the form of one release.
pub(super) trait Form: Serialize + DeserializeOwned + Default + 'static {
    fn number(&mut self) -> &mut u8;

    fn of(number: u8) -> Self {
        let mut new = Self::default();
        *new.number() = number;
        new
    }
}

macro_rules! forms {
    ($($name:ident { $($fields:tt)* })*) => {$(
        #[derive(Serialize, Deserialize, Default)]
        pub(super) struct $name { number: u8, $($fields)* }

        impl Form for $name {
            fn number(&mut self) -> &mut u8 {
                &mut self.number
            }
        }
    )*};
}

forms! {
    First { note: String }
    Added { note: String, currency: String }
    Renamed { memo: String }
    Removed {}
    // It reads all others.
    Mended { #[serde(default)] note: String, #[serde(default)] blocked: bool }
}

pub(super) fn make_entry<Account: Form>(ctx: &mut Ctx, key: &str) -> Result<()> {
    let count = |account: Option<Account>| {
        let mut account = account.unwrap_or_default();
        *account.number() += 1;
        account
    };
    JsonTable::new("accounts").change(ctx, key, count).map(drop)
}

/// An app with the accounts, and with a loop that waits for the promise `p`.
pub(super) fn beside_saga<Account: Form, In: Form>() -> App {
    let handle = JsonFunction::<In>::new("remind");
    let remind = handle.declare(move |ctx, mut round| {
        ctx.promise("promises", "p", None)?;
        make_entry::<Account>(ctx, ACCOUNTS[1])?;
        if *round.number() == ROUNDS {
            Ok(())
        } else {
            handle.next_round(In::of(*round.number() + 1))
        }
    });
    let block = |ctx: &mut Ctx, key: String| {
        let mut before = Value::Null;
        ctx.update_json("accounts", key, |account| {
            before = account.unwrap_or(json!(First::default()));
            let mut account = before.clone();
            account["blocked"] = true.into();
            account
        })?;
        Ok(before)
    };

    App::new()
        .table(Table::new("accounts").transactional())
        .table(Table::new("promises").watched())
        .function_with(Kind::Waits.of(remind).queue(Queue::new("reminders")).max_attempts(1))
        .function("block", halfmoon::json(block))
}
