//! A second version of `examples/billing`. It has one more function.

#[expect(dead_code, reason = "this version has another `main`")]
#[path = "../../../examples/billing/main.rs"]
mod billing;

use halfmoon::{Ctx, Result};

use self::billing::CUSTOMERS;

/// Halves the price of a subscription.
fn discount(ctx: &mut Ctx, name: String) -> Result<()> {
    ctx.transaction(|txn| {
        let mut customer = txn.get(CUSTOMERS, &name)?.ok_or("no such customer")?;
        customer.cents /= 2;
        txn.put(CUSTOMERS, &name, &customer)
    })
}

fn main() {
    halfmoon::serve(billing::app().function("discount", halfmoon::json(discount)))
}
