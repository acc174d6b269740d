//! Calls that sleep in each way, a schedule, and a secret. The old clusters in `tests/cluster/formats` have
//! this program from version 3 on. Each call returns the UUIDs that its last attempts have drawn.
//!
//! From version 4 on, it also has a queue, a loop and a saga. These note what they do in the table `books`.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use halfmoon::{App, Ctx, Error, Function, Limits, Queue, Result, Table};

/// UUIDs, each after the name under which the table `drawn` has that of the first attempt.
type Drawn = Vec<(String, String)>;

/// After this long, a call has been suspended and woken.
const NAP: Duration = Duration::from_secs(1);
/// A call that is attempted again after this long is suspended meanwhile.
const LONG_PAUSE: Duration = Duration::from_secs(20);

fn draw(ctx: &mut Ctx, name: String) -> Result<Drawn> {
    let uuid = ctx.uuid()?.to_string();
    ctx.resolve("drawn", &name, &uuid)?;
    Ok(vec![(name, uuid)])
}

/// Draws before and after it waits for the promise `go`, and has a callee draw after that.
fn child(ctx: &mut Ctx, name: String) -> Result<Drawn> {
    let before = draw(ctx, format!("{name}/before"))?;
    ctx.promise("promises", "go", None)?;
    let after = draw(ctx, format!("{name}/after"))?;
    Ok([before, after, ctx.call_json("draw", &format!("{name}/callee"))?].concat())
}

/// Has one child while it waits for `go`, and another one afterwards. Then it needs a secret.
fn order(ctx: &mut Ctx, (): ()) -> Result<Drawn> {
    ctx.sleep(NAP)?;
    let early = ctx.begin_call("child", r#""early""#)?;
    let own = child(ctx, "order".to_owned())?;
    let late = ctx.call_json("child", &"late")?;
    if ctx.secret("word")?.text()? != "sesame" {
        return Err("the secret has changed".into());
    }
    Ok([own, ctx.join(early)?.json()?, late].concat())
}

/// Draws, and then is held up until a time, in seconds since 1970. With the name `suspended`, its attempts
/// fail meanwhile. With any other, it keeps running.
fn hold_up(ctx: &mut Ctx, (name, until): (String, u64)) -> Result<Drawn> {
    let time = UNIX_EPOCH + Duration::from_secs(until);
    let drawn = draw(ctx, name.clone())?;
    ctx.try_side_effect_json(|| match time.duration_since(SystemTime::now()) {
        Ok(_) if name == "suspended" => Err(Error::retry_after(LONG_PAUSE, "held up")),
        left => {
            std::thread::sleep(left.unwrap_or_default());
            Ok(())
        }
    })?;
    Ok(drawn)
}

/// Is in the middle of a callee, after it was woken.
fn stuck(ctx: &mut Ctx, input: (String, u64)) -> Result<Drawn> {
    ctx.sleep(NAP)?;
    ctx.call_json("hold_up", &input)
}

/// Counts its runs for each planned time.
fn beat(ctx: &mut Ctx, planned: &[u8]) -> Result<Vec<u8>> {
    ctx.update_json("beats", planned, |old: Option<u64>| old.unwrap_or(0) + 1)?;
    Ok(Vec::new())
}

/// Adds a number to a list.
fn book(ctx: &mut Ctx, (list, number): (String, u32)) -> Result<()> {
    ctx.update_json("books", &list, |old: Option<Vec<u32>>| {
        [old.unwrap_or_default(), vec![number]].concat()
    })?;
    Ok(())
}

/// Keeps its place in a queue until `go`.
fn deposit(ctx: &mut Ctx, entry: (String, u32)) -> Result<()> {
    book(ctx, entry)?;
    ctx.promise("promises", "go", None).map(drop)
}

/// Has five rounds, and waits for `go` in the third.
fn rounds(ctx: &mut Ctx, round: u32) -> Result<()> {
    book(ctx, ("rounds".to_owned(), round))?;
    if round == 3 {
        ctx.promise("promises", "go", None)?;
    }
    if round < 5 { Err(Error::next_round((round + 1).to_string())) } else { Ok(()) }
}

/// Gets no answer from its provider, and has this many tries, a day apart. Its undo call books that number.
fn saga(ctx: &mut Ctx, tries: u32) -> Result<()> {
    ctx.undo("book", format!(r#"["undone",{tries}]"#));
    let away = || Err(Error::retry_after(Duration::from_hours(24), "no answer"));
    ctx.limit_next(Limits::new().max_attempts(tries)).try_side_effect_json(away)
}

fn main() {
    let accounts = Queue::new("accounts").by("/0");
    let app = App::new()
        .table(Table::new("drawn").transactional())
        .table(Table::new("beats").transactional())
        .table(Table::new("promises").watched())
        .table(Table::new("books").transactional())
        .function("book", halfmoon::json(book))
        .function_with(Function::new("deposit", halfmoon::json(deposit)).waits().queue(accounts))
        .function_with(Function::new("rounds", halfmoon::json(rounds)).waits())
        .function_with(Function::new("saga", halfmoon::json(saga)).waits())
        .function("draw", halfmoon::json(draw))
        .function("hold_up", halfmoon::json(hold_up))
        .function_with(Function::new("child", halfmoon::json(child)).waits())
        .function_with(Function::new("order", halfmoon::json(order)).waits())
        .function_with(Function::new("stuck", halfmoon::json(stuck)).waits())
        .function_with(Function::new("beat", beat).schedule("*/5 * * * * *", "UTC"));
    halfmoon::serve(app)
}
