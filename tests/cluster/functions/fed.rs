//! A table with a feed. The variable `KEEP_S` has its time. With `none`, the program declares no table.

use std::time::Duration;

use halfmoon::{App, Ctx, Result, Table, json};

/// Gives so many keys values of this length, in one transaction. Each byte of a value is `letter`.
fn fill(ctx: &mut Ctx, (count, len, letter): (u32, usize, char)) -> Result<()> {
    let value = letter.to_string().repeat(len);
    ctx.transaction(|txn| {
        (0..count).try_for_each(|key| txn.write("items", format!("k{key:05}"), &value))
    })
}

fn main() {
    let app = App::new().function("fill", json(fill));
    halfmoon::serve(match std::env::var("KEEP_S").map_or(Ok(3600), |keep_s| keep_s.parse()) {
        Ok(keep_s) => {
            app.table(Table::new("items").feed(Duration::from_secs(keep_s))).table("plain")
        }
        Err(_) => app,
    })
}
