//! Functions that use secrets. They answer with the bytes of a value in reverse order, so that a search for
//! the value does not find their results.

use halfmoon::{App, AsyncCtx, Ctx, Error, Function, Result, Table};

fn reversed(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().rev().copied().collect()
}

/// Uses the secret that the input names.
fn tell(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    let secret = ctx.secret(&String::from_utf8_lossy(name))?;
    ctx.log(halfmoon::Level::Warn, &format!("got {secret:?}"))?;
    Ok(reversed(secret.bytes()))
}

async fn tell_async(ctx: &mut AsyncCtx, name: &[u8]) -> Result<Vec<u8>> {
    Ok(reversed(ctx.secret(&String::from_utf8_lossy(name)).await?.bytes()))
}

/// Uses a secret before a wait, and after it.
fn tell_twice(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    let secret = ctx.secret(&String::from_utf8_lossy(name))?;
    let before = ctx.side_effect(|| reversed(secret.bytes()))?.to_vec();
    ctx.promise("gates", name, None)?;
    Ok([before, tell(ctx, name)?].join(&b' '))
}

/// Reads the file that the input names.
fn file(_: &mut Ctx, path: &[u8]) -> Result<Vec<u8>> {
    std::fs::read(&*String::from_utf8_lossy(path)).map_err(Error::app)
}

fn main() {
    let app = App::new()
        .table(Table::new("gates").watched())
        .function_with(Function::new("tell", tell).max_attempts(1))
        .async_function("tell_async", tell_async)
        .function_with(Function::new("tell_twice", tell_twice).waits())
        .function("file", file);
    halfmoon::serve(app)
}
