//! Counts batches of events. Each event counts once, however often it is sent, and in whichever batch.
//!
//! Run `halfmoon deploy target/debug/examples/events`, then
//! `halfmoon invoke count '[{"id": "e1", "account": "ada", "cents": 5}]'`
//! and `halfmoon table get totals ada`.

use std::collections::BTreeMap;

use halfmoon::{App, Ctx, Result, Table, json};

#[derive(serde::Deserialize)]
struct Event {
    id: String,
    account: String,
    cents: u64,
}

/// Returns the number of events that were new.
fn count(ctx: &mut Ctx, events: Vec<Event>) -> Result<usize> {
    let events = BTreeMap::from_iter(events.iter().map(|event| (&event.id, event)));
    ctx.transaction(|txn| {
        let seen = txn.read_many("seen", &Vec::from_iter(events.keys()))?;
        let (mut sums, mut new) = (BTreeMap::<&str, u64>::new(), 0);
        for (event, _) in events.values().zip(seen).filter(|(_, seen)| seen.is_none()) {
            txn.write("seen", &event.id, "")?;
            *sums.entry(&event.account).or_default() += event.cents;
            new += 1;
        }

        let totals = txn.read_many("totals", &Vec::from_iter(sums.keys()))?;
        for ((account, sum), total) in sums.iter().zip(totals) {
            let total: u64 = total.map_or(Ok(0), |total| serde_json::from_slice(&total))?;
            txn.write("totals", account, (total + sum).to_string())?;
        }
        Ok(new)
    })
}

fn main() {
    let app = App::new()
        .table(Table::new("seen").transactional())
        .table(Table::new("totals").transactional())
        .function("count", json(count));
    halfmoon::serve(app)
}
