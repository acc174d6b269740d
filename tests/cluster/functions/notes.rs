//! Functions that put their input everywhere where the web page shows users' text.

use halfmoon::{App, Ctx, Error, Function, JsonTable, Level, Queue, Result, Table};

const FEES: JsonTable<u64> = JsonTable::new("fees");

/// Keeps a note, and waits until somebody has signed it. Returns the signature.
fn keep(ctx: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    ctx.write("notes", note, note)?;
    ctx.log(Level::Info, &format!("kept {}", String::from_utf8_lossy(note)))?;
    ctx.undo("refuse", note);
    ctx.name_next_effect(note).side_effect(|| note.to_vec())?;
    Ok(ctx.promise("signatures", note, None)?.ok_or("no signature")?.to_vec())
}

fn refuse(_: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    Err(format!("refused {}", String::from_utf8_lossy(note)).into())
}

/// Keeps a note by a child.
fn witness(ctx: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    Ok(ctx.call("keep", note)?.to_vec())
}

/// Fails in a side effect, as a function in Python would.
fn crash(ctx: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    let frame = "  File \"notes.py\", line 7, in crash\n    return notes[note]\n".repeat(3);
    let traceback = format!("Traceback:\n{frame}KeyError: {}", String::from_utf8_lossy(note));
    Ok(ctx.try_side_effect(|| Err(Error::retry(traceback)))?.to_vec())
}

/// Waits until a fee is paid.
fn bill(ctx: &mut Ctx, key: &[u8]) -> Result<Vec<u8>> {
    Ok(FEES.promise(ctx, key, None)?.ok_or("no fee")?.to_string().into_bytes())
}

/// Fails before it has had an effect, with an error of many lines.
fn stumble(_: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    Err(Error::retry(format!("KeyError: currency{}", "\n  a frame".repeat(60))))
}

/// Fails after it has had an effect.
fn falter(ctx: &mut Ctx, note: &[u8]) -> Result<Vec<u8>> {
    ctx.write("notes", note, note)?;
    Err(Error::retry("the provider is away"))
}

fn main() {
    let app = App::new()
        .table("notes")
        .table(Table::new("signatures").watched())
        .table(Table::from(FEES).watched())
        .function("echo", |_, note| Ok(note.to_vec()))
        .function("falter", falter)
        .function_with(Function::new("stumble", stumble).max_attempts(1))
        .function_with(Function::new("bill", bill).waits())
        .function_with(Function::new("aside", refuse).private())
        .function_with(Function::new("keep", keep).waits())
        .function_with(Function::new("file", keep).waits().queue(Queue::new("filing").by("")))
        .function_with(Function::new("witness", witness).waits())
        .function_with(Function::new("crash", crash).max_attempts(1))
        .function("decline", |ctx, _| {
            ctx.delete("notes", "none").and(Err(Error::expected("sold out")))
        })
        .function_with(Function::new("refuse", refuse).schedule("0 0 29 2 *", "Europe/Berlin"));
    halfmoon::serve(app)
}
