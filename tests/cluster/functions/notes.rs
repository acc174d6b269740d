//! Functions that put their input everywhere where the web page shows users' text.

use halfmoon::{App, Ctx, Function, Level, Result, Table};

/// Keeps a note, and waits until somebody has signed it. Returns the signature.
fn keep(ctx: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    ctx.write("notes", note, note)?;
    ctx.log(Level::Info, &format!("kept {}", String::from_utf8_lossy(note)))?;
    ctx.name_next_effect(note).side_effect(Vec::new)?;
    Ok(ctx.promise("signatures", note, None)?.ok_or("no signature")?.to_vec())
}

fn refuse(_: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    Err(format!("refused {}", String::from_utf8_lossy(note)).into())
}

fn main() {
    let app = App::new()
        .table("notes")
        .table(Table::new("signatures").watched())
        .function_with(Function::new("keep", keep).waits())
        .function_with(Function::new("refuse", refuse).schedule("0 0 29 2 *", "Europe/Berlin"));
    halfmoon::serve(app)
}
