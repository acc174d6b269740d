//! Functions that put their input everywhere where the web page shows users' text.

use halfmoon::{App, Ctx, Function, Result, Table};

/// Waits until somebody has signed a note. Returns the signature.
fn keep(ctx: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    Ok(ctx.promise("signatures", note, None)?.ok_or("no signature")?.to_vec())
}

fn refuse(_: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    Err(format!("refused {}", String::from_utf8_lossy(note)).into())
}

fn main() {
    let app = App::new()
        .table(Table::new("signatures").watched())
        .function_with(Function::new("keep", keep).waits())
        .function_with(Function::new("refuse", refuse).schedule("0 0 29 2 *", "Europe/Berlin"));
    halfmoon::serve(app)
}
