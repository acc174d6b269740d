//! Checks the order in which rooms of hotels and seats of flights were sold. The audit of the application
//! finds everything else.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use halfmoon_bench::apps::audit::ClientAnswer;

use super::Reservation;

/// The sale of a *place*: a room or a seat.
struct Sale<'a> {
    /// Places are numbered by how many are left, so the highest one is sold first.
    place: u32,
    reservation: &'a Reservation,
}

/// Finds places that were sold in an impossible order: a reservation got a higher place than one that was
/// answered before it began. Returns a message for each.
pub(super) fn out_of_order(reservations: &[Reservation]) -> Vec<String> {
    let mut hotels: BTreeMap<u32, Vec<Sale<'_>>> = BTreeMap::new();
    let mut flights: BTreeMap<u32, Vec<Sale<'_>>> = BTreeMap::new();
    for reservation in reservations {
        if let ClientAnswer::Done(row) = &reservation.answer {
            let room = Sale { place: row.room, reservation };
            hotels.entry(row.hotel).or_default().push(room);
            let seat = Sale { place: row.seat, reservation };
            flights.entry(row.flight).or_default().push(seat);
        }
    }

    let mut wrong = Vec::new();
    for (hotel, rooms) in hotels {
        wrong.extend(judge_sales(&format!("hotel {hotel}"), rooms));
    }
    for (flight, seats) in flights {
        wrong.extend(judge_sales(&format!("flight {flight}"), seats));
    }
    wrong
}

/// Judges the sales of one hotel or flight.
fn judge_sales(what: &str, mut sales: Vec<Sale<'_>>) -> Vec<String> {
    let mut wrong = Vec::new();
    sales.sort_by_key(|sale| Reverse(sale.place));

    // The start time and the number of the reservation that began last, among those with higher places.
    let mut last_asked = (Duration::ZERO, 0);
    for Sale { place, reservation } in sales {
        let (asked, other) = last_asked;
        if reservation.ended.is_some_and(|ended| ended < asked) {
            wrong.push(format!(
                "{what}: reservation {} got place {place}. Reservation {other} was asked for after that, but \
                 got a higher place",
                reservation.number
            ));
        }
        last_asked = last_asked.max((reservation.began, reservation.number));
    }

    wrong
}

#[cfg(test)]
mod tests {
    use halfmoon_bench::apps::audit::Row;

    use super::*;

    /// A reservation that has got this room of one hotel. The times are in ms.
    fn reservation(number: usize, began: u64, ended: u64, room: u32) -> Reservation {
        // Each reservation is on a flight of its own.
        let flight = u32::try_from(number).unwrap();
        let answer = ClientAnswer::Done(Row { hotel: 1, room, flight, seat: 100 });
        let [began, ended] = [began, ended].map(Duration::from_millis);
        Reservation { number, began, ended: Some(ended), answer }
    }

    #[test]
    fn a_reservation_that_begins_after_another_has_ended_must_get_a_lower_place() {
        let right =
            [reservation(0, 0, 10, 100), reservation(1, 20, 30, 99), reservation(2, 25, 40, 98)];
        assert!(out_of_order(&right).is_empty());
        let overlapping = [reservation(0, 0, 10, 99), reservation(1, 5, 30, 100)];
        assert!(out_of_order(&overlapping).is_empty(), "either may be first");
        let wrong = [reservation(0, 0, 10, 99), reservation(1, 20, 30, 100)];
        assert_eq!(out_of_order(&wrong).len(), 1);
    }

    #[test]
    fn a_reservation_without_an_answer_may_have_got_any_place() {
        let mut unknown = reservation(0, 0, 10, 99);
        unknown.ended = None;
        assert!(out_of_order(&[unknown, reservation(1, 20, 30, 100)]).is_empty());
    }
}
