//! The functions that carry out [orders](halfmoon_programs::orders).
//!
//! A deployment has the variables `RELEASE`, a number, and `SCHEDULES`, cron expressions with `;` between
//! them. The secrets `provider` and `database` have addresses, and `signature` is what webhooks have to show.
//! With the variable `BANK`, it has only the functions for postings. The release decides
//! whether the functions that sagas call are callees or children.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use halfmoon::webhook::{Request, Response, Webhook};
use halfmoon::{App, Ctx, Error, Function, Limits, Queue, Result, Table, Until};
use halfmoon_postgres::Postgres;
use halfmoon_programs::orders::{
    Ask, CENTS, Charge, Entry, Part, Posting, Saga, Step, Straggler, TRIES,
};

const DATABASE: Postgres = Postgres::new("database").connections(2);
/// The watched table.
const PROMISES: &str = "promises";
/// The table that says which call carries out each order, and counts the calls of the webhook for it.
const ORDERS: &str = "orders";
/// The table that counts the runs of each schedule for each planned time.
const RUNS: &str = "runs";
/// The table with the list of each account.
const ACCOUNTS: &str = "accounts";

fn release() -> Result<u64> {
    std::env::var("RELEASE").map_err(Error::app)?.parse().map_err(Error::app)
}

/// Carries out an order, unless another call does. A request whose key has expired is a new call.
fn order(ctx: &mut Ctx, order: Part) -> Result<()> {
    if is_first(ctx, &order.name)? { carry_out(ctx, order) } else { Ok(()) }
}

/// Whether this is the first call with a name.
fn is_first(ctx: &mut Ctx, name: &str) -> Result<bool> {
    let own = ctx.uuid()?.to_string();
    Ok(ctx.resolve(ORDERS, name, &own)? == own.as_bytes())
}

fn carry_out(ctx: &mut Ctx, Part { order, name, steps, price }: Part) -> Result<()> {
    let release = release()?;
    let price = price.unwrap_or(CENTS * release);
    let cents = price / release;

    for (index, step) in steps.into_iter().enumerate() {
        let name = format!("{name}.{index}");
        let part = |steps, price| Part { order: order.clone(), name: name.clone(), steps, price };
        match step {
            Step::Charge => {
                let key = ctx.uuid()?.to_string();
                ask(ctx, &Ask::Charge(Charge { name, key, cents, release }))?;
            }
            Step::Book => DATABASE.transaction(ctx, |sql| {
                let insert = "insert into bookings (name, cents) values ($1, $2)";
                sql.execute(insert, &[&name, &cents.cast_signed()]).map(drop)
            })?,
            Step::Sleep(ms) => ctx.sleep(Duration::from_millis(ms.into()))?,
            Step::Payment => drop(ctx.promise(PROMISES, &order, None)?),
            Step::Call(steps) => ctx.call_json("callee", &part(steps, Some(price)))?,
            Step::Child(steps) => ctx.call_json("sleeper", &part(steps, Some(price)))?,
            Step::Spawn(steps) => drop(ctx.spawn_json("sleeper", &part(steps, None))?),
            Step::SpawnAt(ms, steps) => {
                let time = ctx.after(Duration::from_millis(ms.into()))?;
                ctx.spawn_at(time, "sleeper", serde_json::to_vec(&part(steps, None))?)?;
            }
        }
    }
    Ok(())
}

fn saga(ctx: &mut Ctx, saga: Saga) -> Result<()> {
    let Saga { name, round, rounds, is_long, is_fragile } = saga.clone();
    if round == 0 && !is_first(ctx, &name)? {
        return Ok(());
    }
    let entry = |entry| Ask::Enter(name.clone(), entry);
    ctx.undo("ask", serde_json::to_vec(&entry(Entry::Refund(round)))?);
    ctx.key_next_spawn(&name).spawn_json("greet", &name)?;
    for _ in 0..u8::from(is_long) * 3 {
        ctx.side_effect(|| vec![round; 2 << 20])?;
    }

    let limits = Limits::new().max_attempts(TRIES).timeout(Duration::from_secs(1));
    let paid = ctx.limit_next(limits).call_json("pay", &entry(Entry::Payment(round)));
    match paid.and_then(|()| ctx.sleep(Duration::from_millis(1100))) {
        Err(Error::InDoubt(_) | Error::Cancelled) => return Err(Error::expected("it is off")),
        other => other?,
    }

    if is_fragile && ctx.attempt() < 8 {
        Err(Error::retry("the saga is fragile"))
    } else if round + 1 < rounds {
        Err(Error::next_round(serde_json::to_vec(&Saga { round: round + 1, ..saga })?))
    } else {
        ctx.spawn_json("ask", &entry(Entry::Done)).map(drop)
    }
}

fn greet(ctx: &mut Ctx, saga: String) -> Result<()> {
    let greeting = Entry::Greeting(ctx.uuid()?.to_string());
    ask(ctx, &Ask::Enter(saga, greeting))
}

/// Sends a request to the provider. If there is no answer, the attempt fails.
fn ask(ctx: &mut Ctx, request: &Ask) -> Result<()> {
    let (provider, line) = (ctx.secret("provider")?, serde_json::to_string(request)? + "\n");
    let address = provider.text()?;
    let send = || {
        let mut stream = TcpStream::connect(address)?;
        stream.write_all(line.as_bytes())?;
        stream.read_exact(&mut [0])
    };
    ctx.try_side_effect_json(|| send().map_err(Error::retry))
}

/// Takes the event that the order in the body is paid. Answers how many calls have taken it.
fn paid(ctx: &mut Ctx, request: Request) -> Result<Response> {
    if request.header("x-signature") != Some(ctx.secret("signature")?.text()?) {
        return Ok(Response::text(401, "wrong signature"));
    }
    let calls = count(ctx, ORDERS, &[b"events of ", &request.body[..]].concat())?;
    ctx.resolve(PROMISES, &request.body, "true")?;
    Response::json(200, &calls)
}

/// Adds one to a counter, and returns it.
fn count(ctx: &mut Ctx, table: &str, key: &[u8]) -> Result<u64> {
    ctx.update_json(table, key, |old: Option<u64>| old.unwrap_or(0) + 1)
}

/// Spawns stragglers.
fn crowd(ctx: &mut Ctx, stragglers: Vec<Straggler>) -> Result<()> {
    stragglers.iter().try_for_each(|straggler| ctx.spawn_json("straggle", straggler).map(drop))
}

fn straggle(ctx: &mut Ctx, straggler: Straggler) -> Result<()> {
    let keys = straggler.promises();
    if !keys.is_empty() {
        let conditions: Vec<_> = keys.iter().map(|key| Until::exists(PROMISES, key)).collect();
        ctx.wait(&conditions, None)?;
    }
    ask(ctx, &Ask::Linger)
}

/// A function that counts its runs under its name and the planned time.
fn scheduled((index, cron): (usize, &str)) -> Function {
    let name = format!("run_{index}");
    let prefix = format!("{name} ");
    let run = move |ctx: &mut Ctx, planned: &[u8]| {
        count(ctx, RUNS, &[prefix.as_bytes(), planned].concat()).map(|_| Vec::new())
    };
    Function::new(&name, run).schedule(cron, "UTC")
}

/// A function that only asks the provider. Its kind changes with each release, from the kind `first` on.
fn asker(name: &'static str, first: u64) -> Function {
    let function = Function::new(name, halfmoon::json(|ctx, request| ask(ctx, &request)));
    match release().ok().map(|release| (first + release) % 3) {
        Some(1) => function.waits(),
        Some(2) => function.queue(Queue::new(name).at_once(4)),
        Some(_) | None => function,
    }
}

fn statement(ctx: &mut Ctx, account: u32) -> Result<Vec<u32>> {
    Ok(ctx.read_json(ACCOUNTS, account.to_string())?.unwrap_or_default())
}

fn post(ctx: &mut Ctx, posting: Posting) -> Result<()> {
    let mut numbers = statement(ctx, posting.account)?;
    let mut wait = || {
        if posting.sleeps {
            ctx.sleep(Duration::from_millis(1100))?;
        }
        if posting.notifies { ctx.call("notify", "").map(drop) } else { Ok(()) }
    };
    // A request whose key has expired is a new call.
    match wait() {
        Ok(()) if !numbers.contains(&posting.number) => numbers.push(posting.number),
        Ok(()) | Err(Error::Cancelled) => return Ok(()),
        Err(error) => return Err(error),
    }
    ctx.write_json(ACCOUNTS, posting.account.to_string(), &numbers)
}

fn bank() -> App {
    let accounts = Queue::new(ACCOUNTS);
    let mail = Queue::new("mail").at_once(2).rate(10, Duration::from_secs(1));
    App::new()
        .table(ACCOUNTS)
        .function_with(
            Function::new("post", halfmoon::json(post)).waits().queue(accounts.by("/account")),
        )
        .function_with(Function::new("statement", halfmoon::json(statement)).queue(accounts.by("")))
        .function_with(Function::new("notify", |_, _| Ok(Vec::new())).queue(mail))
}

fn main() {
    if std::env::var_os("BANK").is_some() {
        halfmoon::serve(bank());
    }
    let webhook = Webhook::new().header("x-signature").key_header("x-event-id").public(1000);
    let app = App::new()
        .table(Table::new(PROMISES).watched())
        .table(Table::new(ORDERS).transactional())
        .table(Table::new(RUNS).transactional())
        .function_with(Function::new("order", halfmoon::json(order)).waits())
        .function_with(Function::new("sleeper", halfmoon::json(carry_out)).waits())
        .function("callee", halfmoon::json(carry_out))
        .function_with(Function::new("saga", halfmoon::json(saga)).waits())
        .function("greet", halfmoon::json(greet))
        .function_with(asker("ask", 0))
        .function_with(asker("pay", 1).isolated())
        .function_with(Function::webhook("paid", webhook, paid))
        .function("crowd", halfmoon::json(crowd))
        .function_with(Function::new("straggle", halfmoon::json(straggle)).waits().concurrency(8));

    let schedules = std::env::var("SCHEDULES").unwrap_or_default();
    let schedules = schedules.split_terminator(';').enumerate().map(scheduled);
    halfmoon::serve(schedules.fold(app, App::function_with))
}
