//! Functions that use secrets. They answer with the bytes of a value in reverse order, so that a search for
//! the value does not find their results. Only `slip` is careless.

use halfmoon::{App, AsyncCtx, Ctx, Error, Function, Level, Limits, Result, Table};

fn reversed(bytes: &[u8]) -> Vec<u8> {
    bytes.iter().rev().copied().collect()
}

/// Uses the secret that the input names.
fn tell(ctx: &mut Ctx, name: &[u8]) -> Result<Vec<u8>> {
    let secret = ctx.secret(&String::from_utf8_lossy(name))?;
    ctx.log(Level::Warn, &format!("got {secret:?}"))?;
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

/// Quotes a secret and a key in its lines, and in an error of the kind that the input names.
fn slip(ctx: &mut Ctx, way: &[u8]) -> Result<Vec<u8>> {
    let secret = ctx.secret("pay")?.text()?.to_owned();
    let in_address = secret.replace(' ', "+").replace('"', "%22").replace('ö', "%C3%B6");
    let quote = format!("iban-XX00123: {secret}, {secret:?}, ?key={in_address}");
    ctx.log(Level::Warn, &format!("{quote}\nERROR made up"))?;
    println!("{quote}");
    eprintln!("{:2040}{secret}", "");

    let fail = || Err(Error::retry(&quote));
    match way {
        b"error" => Err(Error::app(quote)),
        b"long error" => Err(Error::app(quote.repeat(5000))),
        b"expected" => Err(Error::expected(quote)),
        b"callee" => Ok(ctx.call("slip", "error")?.to_vec()),
        b"undo" => {
            ctx.undo("slip", "error");
            Err(Error::app(quote))
        }
        b"panic" => ctx.read("accounts", "iban-XX00123").map(|_| panic!("{quote}")),
        b"cut panic" => {
            // A text of the channel ends within the second secret.
            let first = format!("iban-XX00123 {secret}");
            panic!("{first}{}{secret}", " ".repeat(1008 - first.len()))
        }
        b"retry" => fail(),
        b"side effect" => Ok(ctx.try_side_effect(fail)?.to_vec()),
        b"given up" => {
            Ok(ctx.limit_next(Limits::new().max_attempts(1)).try_side_effect(fail)?.to_vec())
        }
        b"abort" => std::process::abort(),
        _ => ctx.write("accounts", "iban-XX00123", "1").and(Err(Error::app("no"))),
    }
}

/// Calls the function that the input names first, with the rest of the input.
fn call(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let input = String::from_utf8_lossy(input);
    let (function, input) = input.split_once(' ').unwrap_or_default();
    Ok(ctx.call(function, input)?.to_vec())
}

fn main() {
    let app = App::new()
        .table(Table::new("gates").watched())
        .function_with(Function::new("tell", tell).max_attempts(1))
        .async_function("tell_async", tell_async)
        .function_with(Function::new("tell_twice", tell_twice).waits())
        .table(Table::new("accounts"))
        .function_with(Function::new("slip", slip).max_attempts(1))
        .function("call", call)
        .function("echo", |_: &mut Ctx, input: &[u8]| Ok(input.to_vec()))
        .function("file", file);
    halfmoon::serve(app)
}
