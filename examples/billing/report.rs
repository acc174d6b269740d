//! The revenue of each month, in a PostgreSQL table for the accountants.

use halfmoon::{Ctx, Error, Result};
use halfmoon_postgres::Postgres;

const REPORTS: Postgres = Postgres::new("reports_db");

/// Adds an amount to the month of an invoice. The sum would be wrong if that ever happened twice.
pub(super) fn add(ctx: &mut Ctx, invoice: &str, cents: i128) -> Result<()> {
    // A variable belongs to a version of the program, so each attempt makes the same decision.
    if std::env::var_os("REPORT").is_none() {
        return Ok(());
    }

    let month = invoice.rsplit('/').next();
    let cents = i64::try_from(cents).map_err(Error::app)?;
    REPORTS.transaction(ctx, |sql| {
        let add = "insert into revenue (month, cents) values ($1, $2) \
                   on conflict (month) do update set cents = revenue.cents + excluded.cents";
        sql.execute(add, &[&month, &cents]).map(drop)
    })
}
