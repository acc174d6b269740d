//! Functions that behave badly, to show that a cluster survives them.
//!
//! Run `halfmoon deploy target/debug/examples/unruly`. Then try `halfmoon invoke crash`, `hang`, `scribble`,
//! or `halfmoon invoke grow 20000000`. Meanwhile, `halfmoon invoke count visits` still gets its answers.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt;
use std::time::Duration;

use halfmoon::{App, Ctx, Error, Function, Result, Table};

/// Adds one to the counter that the input names. This function behaves well.
fn count(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    ctx.update("counters", input, |old| {
        let old = old.and_then(|bytes| std::str::from_utf8(bytes).ok()?.parse().ok());
        let count: u64 = old.unwrap_or(0);
        (count + 1).to_string().into_bytes()
    })
}

/// Counts, creates the file that the input names, and kills its own process. If the file exists already, the
/// function returns.
fn crash_once(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let counted = count(ctx, input)?;
    let marker = String::from_utf8_lossy(input).into_owned();
    match OpenOptions::new().create_new(true).write(true).open(marker) {
        Ok(_) => std::process::abort(),
        Err(_) => Ok(counted),
    }
}

/// Counts, and then kills its own process if the file that the input names exists.
fn stumble(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let counted = count(ctx, input)?;
    if std::path::Path::new(&*String::from_utf8_lossy(input)).exists() {
        std::process::abort();
    }
    Ok(counted)
}

/// Calls whichever function the first word of the input names, with the rest of the input.
fn forward(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let input = String::from_utf8_lossy(input);
    let (function, rest) = input.split_once(' ').unwrap_or((&input, ""));
    Ok(ctx.call(function, rest)?.to_vec())
}

/// Kills its own process.
fn crash(_: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    std::process::abort()
}

/// Overflows its stack.
fn recurse(depth: u64) -> u64 {
    if std::hint::black_box(false) { depth } else { std::hint::black_box(recurse(depth + 1)) }
}

/// Never returns.
fn hang(_: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    loop {
        std::thread::sleep(Duration::from_hours(1));
    }
}

/// Creates the file that the input names, and waits until the file is removed.
fn wait(_: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let marker = String::from_utf8_lossy(input).into_owned();
    std::fs::write(&marker, b"").map_err(Error::app)?;
    while std::fs::exists(&marker).map_err(Error::app)? {
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(b"waited".to_vec())
}

/// Counts three times. Between the counts, the function waits as [`wait`] does, for the files `INPUT.1` and
/// `INPUT.2`. The first attempt fails after one count. Returns the value that the counter `others` had at the
/// beginning, and the three counts.
fn linger(ctx: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let name = String::from_utf8_lossy(input);
    let others = ctx.read("counters", "others")?;
    let mut numbers = vec![others.map_or_else(Vec::new, |others| others.to_vec())];
    numbers.push(count(ctx, input)?);

    if OpenOptions::new().create_new(true).write(true).open(&*name).is_ok() {
        return Err(Error::retry("its first attempt ends early"));
    }

    for gate in 1..=2 {
        wait(ctx, format!("{name}.{gate}").as_bytes())?;
        numbers.push(count(ctx, input)?);
    }
    Ok(numbers.join(&b' '))
}

/// Overwrites the rings that this process shares with its engine, and never returns.
fn scribble(ctx: &mut Ctx, _: &[u8]) -> Result<Vec<u8>> {
    let (start, end) = shared_memory()?;
    let memory = OpenOptions::new().write(true).open("/proc/self/mem").map_err(Error::app)?;
    let noise = vec![0xa5; usize::try_from((end - start).min(NOISE_BYTES)).map_err(Error::app)?];
    memory.write_all_at(&noise, start).map_err(Error::app)?;
    hang(ctx, b"")
}

/// The bytes that are overwritten: the header, both rings, and a part of the arena.
const NOISE_BYTES: u64 = 1 << 20;

/// The start and end addresses of the memory that this process shares with its engine.
fn shared_memory() -> Result<(u64, u64)> {
    let maps = std::fs::read_to_string("/proc/self/maps").map_err(Error::app)?;
    let line = maps.lines().find(|line| line.contains("halfmoon-channel"));
    let range = line.and_then(|line| line.split(' ').next()?.split_once('-'));
    let (start, end) = range.ok_or_else(|| Error::app("no shared memory is mapped"))?;
    let parse = |text| u64::from_str_radix(text, 16).map_err(Error::app);
    Ok((parse(start)?, parse(end)?))
}

/// Writes a value of as many bytes as the input asks for.
fn grow(ctx: &mut Ctx, bytes: usize) -> Result<usize> {
    ctx.write("large", "one", vec![1; bytes])?;
    Ok(bytes)
}

/// Returns the length of the input.
fn measure(_: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    Ok(input.len().to_string().into_bytes())
}

/// Returns as many bytes as the input asks for.
fn shout(_: &mut Ctx, input: &[u8]) -> Result<Vec<u8>> {
    let bytes = std::str::from_utf8(input).ok().and_then(|text| text.trim().parse().ok());
    Ok(vec![b'a'; bytes.ok_or_else(|| Error::app("the input is not a number"))?])
}

fn main() {
    // Functions that never succeed are given up soon.
    let limited = |function: Function| function.timeout(Duration::from_secs(1)).max_attempts(2);
    let app = App::new()
        .table(Table::new("counters").transactional())
        .table(Table::new("large").transactional())
        .table("seats")
        .function("count", count)
        .function("seat", |ctx, seat| {
            Ok(ctx.read_latest("seats", seat)?.map_or(vec![], |v| v.to_vec()))
        })
        .function("order", |_, _| Err("this version takes no orders".into()))
        .function("crash_once", crash_once)
        .function_with(Function::new("wait", wait).timeout(Duration::from_mins(10)))
        .function_with(
            Function::new("linger", linger).timeout(Duration::from_mins(10)).max_attempts(2),
        )
        .function("forward", forward)
        .function("measure", measure)
        .function("shout", shout)
        .function("grow", halfmoon::json(grow))
        .function_with(
            Function::new("recurse", |_, _| Ok(vec![0; recurse(0) as usize])).max_attempts(1),
        )
        .function_with(limited(Function::new("crash", crash)))
        .function_with(limited(Function::new("stumble", stumble)))
        .function_with(limited(Function::new("hang", hang)))
        .function_with(limited(Function::new("scribble", scribble)));
    halfmoon::serve(app)
}
