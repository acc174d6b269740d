//! The functions of the benchmark. They change objects again and again, but the number and the sizes of the
//! objects stay the same.

use std::ops::Range;
use std::time::{Duration, SystemTime};

use halfmoon::{App, Ctx, Function, Result, Table, json as handler};
use serde::{Deserialize, Serialize};

use crate::random::random_from;

/// A small object for each customer.
const PROFILES: &str = "endless_profiles";
/// An even smaller object for each customer. This table is used in a namespace where writes are not logged.
const CARTS: &str = "endless_carts";
/// A large object for some customers. Storage nodes keep these objects outside the log.
const PHOTOS: &str = "endless_photos";
/// Objects that are deleted right after they are written. Each has a new key.
const SESSIONS: &str = "endless_sessions";
/// One key for each wake of a sleeper: `BATCH/NUMBER/LATENESS`, with the lateness in µs.
const WAKES: &str = "endless_wakes";

/// The most pages that one call of `list_wakes` reads.
const PAGES_MAX: usize = 4;

/// The number of customers.
pub(super) const CUSTOMERS: u64 = 16_384;
/// The number of customers with a photo. These are the customers with the lowest numbers.
pub(super) const CUSTOMERS_WITH_PHOTO: u64 = 1024;

const PROFILE_BYTES: usize = 1024;
const CART_BYTES: usize = 128;
const PHOTO_BYTES: usize = 64 << 10;

/// A customer in a request.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Customer {
    pub(super) number: u64,
}

/// Calls that are to sleep. Their times follow each other at equal steps.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Batch {
    pub(super) name: String,
    pub(super) numbers: Range<u32>,
    /// The time of the call with the number 0.
    pub(super) first: SystemTime,
    pub(super) step: Duration,
}

/// A part of the keys of a batch's wakes, and the key after which the next part begins.
pub(super) type Wakes = (Vec<String>, Option<String>);

/// The total size of all values, after each object has been written once.
pub(super) const fn live_bytes() -> u64 {
    CUSTOMERS * (PROFILE_BYTES + CART_BYTES) as u64 + CUSTOMERS_WITH_PHOTO * PHOTO_BYTES as u64
}

/// Adds the functions of this benchmark to an application. The application must also have the functions of
/// [`crate::contention`], because this benchmark uses its counters.
pub(crate) fn add_to(app: App) -> App {
    app.table(Table::new(PROFILES))
        .table(Table::new(CARTS))
        .table(Table::new(PHOTOS))
        .table(Table::new(SESSIONS))
        .table(Table::new(WAKES))
        .function("put_to_sleep", handler(put_to_sleep))
        .function("wake_up", handler(wake_up))
        .function_with(Function::new("list_wakes", handler(list_wakes)).read_only())
        .function("change_profile", handler(change_profile))
        .function("change_cart", handler(change_cart))
        .function("change_photo", handler(change_photo))
        .function("log_in_and_out", handler(log_in_and_out))
        .function("count_later", handler(count_later))
        .function_with(Function::new("read_profile", handler(read_profile)).read_only())
        .function_with(Function::new("read_cart", handler(read_cart)).read_only())
}

/// A random value of this size. It cannot be compressed.
fn random_value(ctx: &mut Ctx, bytes: usize) -> Result<Vec<u8>> {
    let seed = ctx.random()?;
    let numbers = (0..).map(|index| random_from(seed.wrapping_add(index)));
    Ok(numbers.flat_map(u64::to_le_bytes).take(bytes).collect())
}

fn change_profile(ctx: &mut Ctx, customer: Customer) -> Result<()> {
    let profile = random_value(ctx, PROFILE_BYTES)?;
    ctx.write(PROFILES, customer.number.to_string(), profile)
}

fn change_cart(ctx: &mut Ctx, customer: Customer) -> Result<()> {
    let name = customer.number.to_string();
    ctx.read(CARTS, &name)?;
    let cart = random_value(ctx, CART_BYTES)?;
    ctx.write(CARTS, &name, cart)
}

fn change_photo(ctx: &mut Ctx, customer: Customer) -> Result<()> {
    let photo = random_value(ctx, PHOTO_BYTES)?;
    ctx.write(PHOTOS, customer.number.to_string(), photo)
}

fn log_in_and_out(ctx: &mut Ctx, customer: Customer) -> Result<()> {
    let session = ctx.uuid()?.to_string();
    ctx.write(SESSIONS, &session, customer.number.to_string())?;
    ctx.delete(SESSIONS, &session)
}

/// Spawns the function `bump`, which adds one to a counter, and does not wait for it.
fn count_later(ctx: &mut Ctx, counter: String) -> Result<()> {
    ctx.spawn("bump", serde_json::to_vec(&counter)?).map(drop)
}

/// Returns the size of a customer's profile.
fn read_profile(ctx: &mut Ctx, customer: Customer) -> Result<usize> {
    Ok(ctx.read(PROFILES, customer.number.to_string())?.map_or(0, |value| value.len()))
}

/// Returns the size of a customer's cart.
fn read_cart(ctx: &mut Ctx, customer: Customer) -> Result<usize> {
    Ok(ctx.read(CARTS, customer.number.to_string())?.map_or(0, |value| value.len()))
}

fn put_to_sleep(ctx: &mut Ctx, Batch { name, numbers, first, step }: Batch) -> Result<()> {
    for number in numbers {
        let time = first + step * number;
        ctx.spawn_at(time, "wake_up", serde_json::to_vec(&(&name, number, time))?)?;
    }
    Ok(())
}

/// Notes how late it runs. A second run of the same sleeper would leave another key.
fn wake_up(ctx: &mut Ctx, (batch, number, time): (String, u32, SystemTime)) -> Result<()> {
    let lateness = match ctx.after(Duration::ZERO)?.duration_since(time) {
        Ok(late) => late.as_micros().to_string(),
        Err(_) => "early".to_owned(),
    };
    ctx.write(WAKES, format!("{batch}/{number}/{lateness}"), [])
}

fn list_wakes(ctx: &mut Ctx, (batch, mut after): (String, Option<String>)) -> Result<Wakes> {
    let text = |key: Vec<u8>| String::from_utf8_lossy(&key).into_owned();
    let mut keys = Vec::new();
    for _ in 0..PAGES_MAX {
        let page = ctx.scan(WAKES, format!("{batch}/"), after.as_deref().map(str::as_bytes))?;
        keys.extend(page.keys.into_iter().map(text));
        after = page.next.map(text);
        if after.is_none() {
            break;
        }
    }
    Ok((keys, after))
}
