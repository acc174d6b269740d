//! The hotels, flights and users. All of them are computed from their numbers, so functions and clients have
//! the same ones.

use serde::{Deserialize, Serialize};

use super::Criterion;
use crate::random::random_from;

/// The number of hotels.
pub const HOTELS: u32 = 80;
/// The number of flights.
pub const FLIGHTS: u32 = 80;
/// The number of users.
pub(super) const USERS: u32 = 501;

/// Where a hotel is, in degrees.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Place {
    pub(super) hotel: u32,
    pub(super) lat: f64,
    pub(super) lon: f64,
}

/// The prices of a hotel.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Rate {
    pub(super) hotel: u32,
    pub(super) price_cents: u32,
    pub(super) room: String,
}

/// The description of a hotel.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Profile {
    pub(super) hotel: u32,
    pub(super) name: String,
    pub(super) phone: String,
    pub(super) stars: u32,
    pub(super) description: String,
}

/// A hotel in the list that recommendations are made from.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct Candidate {
    pub(super) hotel: u32,
    pub(super) price_cents: u32,
    pub(super) distance_m: u32,
    pub(super) stars: u32,
}

/// The location of a hotel. The hotels form a grid with ten in each row.
pub(super) fn place(hotel: u32) -> Place {
    let (row, column) = (f64::from(hotel / 10), f64::from(hotel % 10));
    Place { hotel, lat: 37.7 + row * 0.02, lon: -122.5 + column * 0.02 }
}

pub(super) fn places() -> Vec<Place> {
    (0..HOTELS).map(place).collect()
}

fn price_cents(hotel: u32) -> u32 {
    8_000 + hotel * 317 % 20_000
}

fn stars(hotel: u32) -> u32 {
    1 + hotel % 5
}

pub(super) fn rate(hotel: u32) -> Rate {
    Rate { hotel, price_cents: price_cents(hotel), room: "double, breakfast".to_owned() }
}

pub(super) fn profile(hotel: u32) -> Profile {
    Profile {
        hotel,
        name: format!("Hotel Number {hotel}"),
        phone: format!("+1 415 555 {hotel:04}"),
        stars: stars(hotel),
        description: "A quiet house with a view, ten minutes from the station. ".repeat(3),
    }
}

pub(super) fn candidates() -> Vec<Candidate> {
    (0..HOTELS)
        .map(|hotel| Candidate {
            hotel,
            price_cents: price_cents(hotel),
            distance_m: 200 + hotel * 613 % 9_000,
            stars: stars(hotel),
        })
        .collect()
}

impl Criterion {
    /// The hotels of the best `count` candidates.
    pub(super) fn best(self, mut candidates: Vec<Candidate>, count: usize) -> Vec<u32> {
        candidates.sort_by_key(|candidate| match self {
            Self::Price => candidate.price_cents,
            Self::Distance => candidate.distance_m,
            Self::Stars => u32::MAX - candidate.stars,
        });
        candidates.truncate(count);
        candidates.into_iter().map(|candidate| candidate.hotel).collect()
    }
}

pub(super) fn password(user: u32) -> String {
    format!("pass-{}", random_from(u64::from(user)) % 100_000)
}

/// The stored hash of a password. A real application would use a slow and salted hash.
pub(super) fn digest(user: u32, password: &str) -> u64 {
    let mut digest = random_from(u64::from(user));
    for byte in password.bytes() {
        digest = random_from(digest ^ u64::from(byte));
    }
    digest
}
