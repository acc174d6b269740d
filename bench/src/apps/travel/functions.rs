//! The functions of the travel application, and their tables.

use std::time::Duration;

use halfmoon::{App, Ctx, Function, Result, json as handler};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::data::{self, Candidate, FLIGHTS, HOTELS, Place, Profile, Rate, USERS};
use super::{Criterion, Request};
use crate::apps::audit::{CAPACITY, Row};
use crate::apps::{self, Inspect, Objects, Populate, State, declare};

/// The number of hotels that a search or a recommendation returns.
const HOTELS_IN_RESULT: usize = 5;
/// The pause in the middle of a reservation, as if it waited for a card payment. The other applications make
/// the same pause, so that kills are likely to hit in the middle of a change.
pub(crate) const PAUSE_IN_CHANGE: Duration = Duration::from_millis(2);

/// The tables that a reservation writes.
struct Tables {
    rooms: &'static str,
    seats: &'static str,
    reservations: &'static str,
}

/// The tables of reservations that are transactions. They always use `halfmoon-read`.
const ATOMIC: Tables = Tables { rooms: "rooms", seats: "seats", reservations: "reservations" };

/// The tables of reservations without transactions. They use the protocol of the deployment.
const PLAIN: Tables =
    Tables { rooms: "plain_rooms", seats: "plain_seats", reservations: "plain_reservations" };

const OTHER_TABLES: [&str; 5] = ["places", "rates", "profiles", "users", "orders"];

pub(super) fn table_names() -> Vec<&'static str> {
    let written = [ATOMIC, PLAIN].map(|tables| [tables.rooms, tables.seats, tables.reservations]);
    [&OTHER_TABLES, written.as_flattened()].concat()
}

const fn tables(is_atomic: bool) -> Tables {
    if is_atomic { ATOMIC } else { PLAIN }
}

/// The application, ready to serve.
#[must_use]
pub fn app() -> App {
    let mut app = App::new();
    for table in OTHER_TABLES {
        app = app.table(declare(table));
    }

    for table in [ATOMIC.rooms, ATOMIC.seats, ATOMIC.reservations] {
        app = app.table(declare(table).transactional());
    }

    for table in [PLAIN.rooms, PLAIN.seats, PLAIN.reservations] {
        app = app.table(declare(table));
    }

    app.function("frontend", handler(frontend))
        .function_with(Function::new("search", handler(search)).read_only())
        .function_with(Function::new("geo", handler(geo)).read_only())
        .function_with(Function::new("rate", handler(rate)).read_only())
        .function_with(Function::new("profile", handler(profile)).read_only())
        .function_with(Function::new("recommendation", handler(recommendation)).read_only())
        .function_with(Function::new("user", handler(user)).read_only())
        .function("reserve", handler(reserve))
        .function("hotel", handler(hotel))
        .function("flight", handler(flight))
        .function("order", handler(order))
        .function("populate", handler(populate))
        .function_with(Function::new("inspect", handler(inspect)).read_only())
}

fn frontend(ctx: &mut Ctx, request: Request) -> Result<Value> {
    match request {
        Request::Search { lat, lon } => ctx.call_json("search", &json!({ "lat": lat, "lon": lon })),
        Request::Recommend { by } => ctx.call_json("recommendation", &json!({ "by": by })),
        Request::Login { user, password } => {
            ctx.call_json("user", &json!({ "user": user, "password": password }))
        }
        Request::Reserve { id, hotel, flight, atomic } => {
            let input = json!({ "id": id, "hotel": hotel, "flight": flight, "atomic": atomic });
            ctx.call_json("reserve", &input)
        }
    }
}

/// Where a client looks for hotels, in degrees.
#[derive(Deserialize)]
struct Location {
    lat: f64,
    lon: f64,
}

fn search(ctx: &mut Ctx, location: Location) -> Result<Value> {
    let Location { lat, lon } = location;
    let hotels: Vec<u32> = ctx.call_json("geo", &json!({ "lat": lat, "lon": lon }))?;
    let rates: Vec<Rate> = ctx.call_json("rate", &json!(hotels))?;
    let profiles: Vec<Profile> = ctx.call_json("profile", &json!(hotels))?;
    Ok(json!({ "rates": rates, "hotels": profiles }))
}

/// Returns the nearest hotels.
fn geo(ctx: &mut Ctx, Location { lat, lon }: Location) -> Result<Vec<u32>> {
    let mut places: Vec<Place> = ctx.read_json("places", "all")?.unwrap_or_default();
    let distance_squared = |place: &Place| (place.lat - lat).powi(2) + (place.lon - lon).powi(2);
    places.sort_by(|one, other| distance_squared(one).total_cmp(&distance_squared(other)));
    Ok(places.iter().take(HOTELS_IN_RESULT).map(|place| place.hotel).collect())
}

/// Reads what a table has about some hotels.
fn read_all<T: DeserializeOwned>(ctx: &mut Ctx, table: &str, hotels: &[u32]) -> Result<Vec<T>> {
    let mut values = Vec::with_capacity(hotels.len());
    for hotel in hotels {
        values.extend(ctx.read_json(table, hotel.to_string())?);
    }
    Ok(values)
}

fn rate(ctx: &mut Ctx, hotels: Vec<u32>) -> Result<Vec<Rate>> {
    read_all(ctx, "rates", &hotels)
}

fn profile(ctx: &mut Ctx, hotels: Vec<u32>) -> Result<Vec<Profile>> {
    read_all(ctx, "profiles", &hotels)
}

#[derive(Deserialize)]
struct Recommendation {
    by: Criterion,
}

fn recommendation(ctx: &mut Ctx, input: Recommendation) -> Result<Value> {
    let candidates: Vec<Candidate> = ctx.read_json("places", "candidates")?.unwrap_or_default();
    let best = input.by.best(candidates, HOTELS_IN_RESULT);
    let profiles: Vec<Profile> = ctx.call_json("profile", &json!(best))?;
    Ok(json!({ "hotels": profiles }))
}

#[derive(Deserialize)]
struct Credentials {
    user: u32,
    password: String,
}

fn user(ctx: &mut Ctx, credentials: Credentials) -> Result<Value> {
    let stored: Option<u64> = ctx.read_json("users", credentials.user.to_string())?;
    let entered = data::digest(credentials.user, &credentials.password);
    Ok(json!({ "welcome": stored == Some(entered) }))
}

#[derive(Deserialize)]
struct Reservation {
    id: String,
    hotel: u32,
    flight: u32,
    /// Whether the reservation is one transaction.
    atomic: bool,
}

/// Makes a reservation, and answers with its row. If no room or no seat is left, there is no row.
fn reserve(ctx: &mut Ctx, input: Reservation) -> Result<Value> {
    let row = if input.atomic { in_transaction(ctx, &input)? } else { one_by_one(ctx, &input)? };
    if row.is_some() {
        apps::spawn_order(ctx, &input.id)?;
    }
    Ok(json!({ "row": row }))
}

/// Takes the room and the seat, and writes the row, in one transaction.
fn in_transaction(ctx: &mut Ctx, input: &Reservation) -> Result<Option<Row>> {
    std::thread::sleep(PAUSE_IN_CHANGE);
    let (hotel, flight) = (input.hotel.to_string(), input.flight.to_string());
    ctx.transaction(|txn| {
        let room: u32 = txn.read_json(ATOMIC.rooms, &hotel)?.unwrap_or(0);
        let seat: u32 = txn.read_json(ATOMIC.seats, &flight)?.unwrap_or(0);
        if room == 0 || seat == 0 {
            return Ok(None);
        }

        txn.write_json(ATOMIC.rooms, &hotel, &(room - 1))?;
        txn.write_json(ATOMIC.seats, &flight, &(seat - 1))?;
        let row = Row { hotel: input.hotel, room, flight: input.flight, seat };
        txn.write_json(ATOMIC.reservations, &input.id, &row)?;
        Ok(Some(row))
    })
}

/// Takes the room, then takes the seat, and then writes the row, as programs without transactions do.
fn one_by_one(ctx: &mut Ctx, input: &Reservation) -> Result<Option<Row>> {
    let room: u32 = ctx.call_json("hotel", &json!({ "item": input.hotel }))?;
    if room == 0 {
        return Ok(None);
    }

    std::thread::sleep(PAUSE_IN_CHANGE);
    let seat: u32 = ctx.call_json("flight", &json!({ "item": input.flight }))?;
    if seat == 0 {
        return Ok(None);
    }

    let row = Row { hotel: input.hotel, room, flight: input.flight, seat };
    ctx.write_json(PLAIN.reservations, &input.id, &row)?;
    Ok(Some(row))
}

/// The input of `hotel` and `flight`: the number of the hotel or the flight.
#[derive(Deserialize)]
struct Item {
    item: u32,
}

/// Takes one room or seat. Returns its number, or 0 if none is left.
fn take_room_or_seat(ctx: &mut Ctx, table: &str, item: u32) -> Result<u32> {
    let left: u32 = ctx.read_json(table, item.to_string())?.unwrap_or(0);
    if left > 0 {
        ctx.write_json(table, item.to_string(), &(left - 1))?;
    }
    Ok(left)
}

fn hotel(ctx: &mut Ctx, Item { item }: Item) -> Result<u32> {
    take_room_or_seat(ctx, PLAIN.rooms, item)
}

fn flight(ctx: &mut Ctx, Item { item }: Item) -> Result<u32> {
    take_room_or_seat(ctx, PLAIN.seats, item)
}

#[derive(Deserialize)]
struct Order {
    id: String,
}

/// Counts how often the order was processed, which must be once.
fn order(ctx: &mut Ctx, order: Order) -> Result<u32> {
    let before: u32 = ctx.read_json("orders", &order.id)?.unwrap_or(0);
    ctx.write_json("orders", &order.id, &(before + 1))?;
    Ok(before + 1)
}

/// Writes one part of every table.
fn populate(ctx: &mut Ctx, input: Populate) -> Result<u32> {
    if input.part == 0 {
        ctx.write_json("places", "all", &data::places())?;
        ctx.write_json("places", "candidates", &data::candidates())?;
    }

    let tables = tables(input.atomic);
    for hotel in input.objects(HOTELS) {
        let key = hotel.to_string();
        ctx.write_json("rates", &key, &data::rate(hotel))?;
        ctx.write_json("profiles", &key, &data::profile(hotel))?;
        ctx.write_json(tables.rooms, &key, &CAPACITY)?;
    }
    for flight in input.objects(FLIGHTS) {
        ctx.write_json(tables.seats, flight.to_string(), &CAPACITY)?;
    }
    for user in input.objects(USERS) {
        let digest = data::digest(user, &data::password(user));
        ctx.write_json("users", user.to_string(), &digest)?;
    }
    Ok(input.part)
}

/// Reads the state for the audit: the rooms and seats that are left, or the rows and orders of some requests.
fn inspect(ctx: &mut Ctx, input: Inspect) -> Result<State> {
    let tables = tables(input.atomic);
    let objects = [
        Objects { kind: "rooms_left", table: tables.rooms, count: HOTELS },
        Objects { kind: "seats_left", table: tables.seats, count: FLIGHTS },
    ];
    input.read(ctx, tables.reservations, &objects)
}
