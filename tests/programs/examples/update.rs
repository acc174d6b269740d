//! The call whose work `cargo xtask cost` counts in whole processes: an update of 100 bytes.

#![forbid(unsafe_code)]

use halfmoon::{App, AsyncCtx, Result, Table, json_async};

async fn update(ctx: &mut AsyncCtx, key: u64) -> Result<u64> {
    ctx.update("objects", key.to_string(), |_| vec![b'x'; 100]).await?;
    Ok(1)
}

fn main() {
    let app = App::new().table(Table::new("objects").transactional());
    halfmoon::serve(app.async_function("update", json_async(update)))
}
