//! The functions of the benchmark. They change objects again and again, but the number and the sizes of the
//! objects stay the same.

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
