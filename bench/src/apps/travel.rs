//! Travel reservations, like the application in the evaluation of the Halfmoon paper (SOSP '23). The
//! application has eleven functions. Two more functions fill the tables, and read them for the audit.
//!
//! ```text
//! frontend ─┬─ search ─┬─ geo          reads one value: where the hotels are
//!           │          ├─ rate         reads one value for each hotel
//!           │          └─ profile      reads one value for each hotel
//!           ├─ recommendation ─ profile
//!           ├─ user                    checks a password
//!           └─ reserve ─┬─ hotel       only without transactions: takes a room
//!                       ├─ flight      only without transactions: takes a seat
//!                       └┄ order       asynchronous: processes the order, once
//! ```
//!
//! A reservation takes a room and a seat, and writes its own row, in one transaction. Under the protocols
//! `boki` and `unlogged`, there are no transactions: `hotel` takes a room, then `flight` takes a seat, and
//! then the row is written. Under these protocols, no two clients share a hotel or a flight.

mod data;
mod functions;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::apps::audit::{ClientAnswers, Findings, Snapshot, audit};
use crate::apps::{Application, Choice, Functions, State, with_typed_rows};
use crate::random::{pick, random_from};
pub use data::{FLIGHTS, HOTELS};
use data::{Place, USERS};

pub(crate) use functions::PAUSE_IN_CHANGE;
pub use functions::app;

/// The application.
#[derive(Clone, Copy, Debug)]
pub struct Travel;

/// A request to `frontend`.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum Request {
    /// Hotels near a place, with rates and profiles.
    Search {
        /// Degrees north.
        lat: f64,
        /// Degrees east.
        lon: f64,
    },
    /// Hotels by price, distance or stars.
    Recommend {
        /// What to order by.
        by: Criterion,
    },
    /// Whether a password is right.
    Login {
        /// The number of the user.
        user: u32,
        /// The password, as it was typed.
        password: String,
    },
    /// The reservation of a room and a seat.
    Reserve {
        /// The client's id of this reservation: the key of its row.
        id: String,
        /// The hotel.
        hotel: u32,
        /// The flight.
        flight: u32,
        /// Whether the reservation is one transaction.
        atomic: bool,
    },
}

/// What recommendations are ordered by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Criterion {
    /// Cheapest first.
    Price,
    /// Nearest to the centre first.
    Distance,
    /// Most stars first.
    Stars,
}

impl Application for Travel {
    fn name(&self) -> &'static str {
        "travel"
    }

    fn tables(&self) -> Vec<&'static str> {
        functions::table_names()
    }

    fn title(&self) -> &'static str {
        "Travel reservations"
    }

    fn functions(&self) -> Functions {
        Functions {
            entry: "frontend",
            populate: "populate",
            inspect: "inspect",
            changes: &["reserve", "hotel", "flight", "order"],
        }
    }

    /// The usual mix has 90 % searches, 9 % logins, 0.5 % recommendations and 0.5 % reservations.
    fn read_request(&self, number: u64) -> Option<Value> {
        let random = random_from(number);
        let request = match pick(random, 1000) {
            0..900 => {
                let Place { lat, lon, .. } = data::place(pick(random >> 12, HOTELS));
                // The coordinates are rounded to three decimals, as a real client would send them.
                let rounded = |degrees: f64| (degrees * 1000.0).round() / 1000.0;
                Request::Search { lat: rounded(lat + 0.001), lon: rounded(lon - 0.001) }
            }
            900..990 => {
                let user = pick(random >> 12, USERS);
                Request::Login { user, password: data::password(user) }
            }
            990..995 => {
                let criteria = [Criterion::Price, Criterion::Distance, Criterion::Stars];
                Request::Recommend { by: criteria[pick(random >> 12, 3) as usize] }
            }
            _ => return None,
        };
        Some(json!(request))
    }

    fn change_request(&self, id: &str, choice: Choice) -> Value {
        let (hotel, flight) = match choice {
            Choice::Any(random) => (pick(random, HOTELS), pick(random >> 32, FLIGHTS)),
            Choice::Group(group) => (group, group),
        };
        json!(Request::Reserve { id: id.to_owned(), hotel, flight, atomic: choice.is_atomic() })
    }

    fn audit(&self, answers: &ClientAnswers<Value>, state: &State) -> anyhow::Result<Findings> {
        Ok(audit(&with_typed_rows(answers)?, &Snapshot::of(state)?))
    }
}

impl Snapshot {
    /// Parses the state of the travel application.
    pub fn of(state: &State) -> anyhow::Result<Self> {
        Ok(Self {
            rooms_left: state.objects("rooms_left")?,
            seats_left: state.objects("seats_left")?,
            rows: state.rows()?,
            orders: state.orders.clone(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The request with this number in the usual mix.
    fn request(number: u64) -> Request {
        let request = Travel
            .read_request(number)
            .unwrap_or_else(|| Travel.change_request("id", Choice::Any(random_from(number))));
        serde_json::from_value(request).unwrap()
    }

    #[test]
    fn the_mix_has_the_published_share_of_each_kind_of_request() {
        const REQUESTS: u32 = 20_000;
        let (mut searches, mut logins, mut recommendations, mut reservations) = (0, 0, 0, 0);
        for number in 0..REQUESTS {
            match request(number.into()) {
                Request::Search { .. } => searches += 1,
                Request::Login { .. } => logins += 1,
                Request::Recommend { .. } => recommendations += 1,
                Request::Reserve { .. } => reservations += 1,
            }
        }

        for (count, expected) in
            [(searches, 0.9), (logins, 0.09), (recommendations, 0.005), (reservations, 0.005)]
        {
            let share = f64::from(count) / f64::from(REQUESTS);
            assert!((share - expected).abs() < 0.01, "{share} is not close to {expected}");
        }
    }
}
