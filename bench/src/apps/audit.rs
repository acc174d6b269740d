//! The audit of an application: compares the answers to clients with the state afterwards.
//!
//! All applications of the demo follow the same rules, so that each effect can be counted:
//!
//! - A request that changes something writes one *row* under its own id.
//! - For each row, the function `order` runs once, asynchronously. The function counts how often it ran for
//!   the row.
//! - Each object counts its changes, and so gives each change a number. A row records the numbers of the
//!   changes that its request made.
//!
//! The audit of the travel application is here, too. Whatever was killed, there must be one sold room and one
//! sold seat for each row, and no room or seat may be sold twice.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The outcome of a request that changes something, as far as its client knows. `R` is the application's type
/// of rows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ClientAnswer<R = Row> {
    /// The change was made, and the answer had this row.
    Done(R),
    /// The request was refused and changed nothing: no room was left, or no money.
    Refused,
    /// There was no answer. The change may have been made.
    Unknown,
}

impl<R: DeserializeOwned> ClientAnswer<R> {
    /// Parses the result of a request that changes something.
    #[must_use]
    pub fn parse(result: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Changed<R> {
            row: Option<R>,
        }

        match serde_json::from_slice(result) {
            Ok(Changed { row: Some(row) }) => Self::Done(row),
            Ok(Changed { row: None }) => Self::Refused,
            Err(_) => Self::Unknown,
        }
    }
}

/// The answers to clients, by the id of the request.
pub type ClientAnswers<R = Row> = BTreeMap<String, ClientAnswer<R>>;

/// A change of one object, as a row records it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Change {
    /// The object that was changed.
    pub(crate) object: u32,
    /// The number of this change, among all changes of the object.
    pub(crate) number: u32,
}

/// The findings of the audit.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize)]
pub struct Findings {
    /// The number of rows and processed orders in the state.
    pub effects: u64,
    /// Effects that are missing, although they were acknowledged or another effect proves them.
    pub lost: u64,
    /// Effects that exist more than once.
    pub doubled: u64,
    /// Answers that contradict the state.
    pub contradicted: u64,
    /// The first few findings, in words.
    pub examples: Vec<String>,
}

/// The most findings that are described in words.
const EXAMPLES_MAX: usize = 8;

impl Findings {
    /// Whether nothing was lost, doubled or contradicted.
    #[must_use]
    pub const fn clean(&self) -> bool {
        self.lost == 0 && self.doubled == 0 && self.contradicted == 0
    }

    fn add_lost(&mut self, count: u32, description: String) {
        self.lost += u64::from(count);
        self.add_example(description);
    }

    fn add_doubled(&mut self, count: u32, description: String) {
        self.doubled += u64::from(count);
        self.add_example(description);
    }

    /// Counts a contradiction between the state and the rows or the answers.
    pub(crate) fn add_contradiction(&mut self, description: String) {
        self.contradicted += 1;
        self.add_example(description);
    }

    fn add_example(&mut self, description: String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(description);
        }
    }
}

/// Compares the rows with the answers to clients, and with how often `order` ran for each of them.
pub(crate) fn check_rows<R: PartialEq + Debug>(
    answers: &ClientAnswers<R>,
    rows: &BTreeMap<String, R>,
    orders: &BTreeMap<String, u32>,
    findings: &mut Findings,
) {
    for (request, answer) in answers {
        check_answer(request, answer, rows.get(request), findings);
    }
    for (request, row) in rows {
        findings.effects += 1;
        check_order(request, row, orders.get(request).copied().unwrap_or(0), findings);
    }
}

/// Compares the answer to one request with the row that the state has for it.
fn check_answer<R: PartialEq + Debug>(
    request: &str,
    answer: &ClientAnswer<R>,
    row: Option<&R>,
    findings: &mut Findings,
) {
    match (answer, row) {
        (ClientAnswer::Done(_), None) => {
            findings.add_lost(1, format!("{request}: acknowledged, but its row is missing"));
        }
        (ClientAnswer::Done(answered), Some(row)) if answered != row => {
            findings.add_contradiction(format!(
                "{request}: the answer was {answered:?}, but the row says {row:?}"
            ));
        }
        (ClientAnswer::Refused, Some(row)) => {
            findings.add_contradiction(format!("{request}: refused, but the row {row:?} exists"));
        }
        (ClientAnswer::Done(_), Some(_)) | (ClientAnswer::Refused | ClientAnswer::Unknown, _) => {}
    }
}

/// Checks that `order` ran exactly once for a row. `processed` is how often it ran.
fn check_order(request: &str, row: &impl Debug, processed: u32, findings: &mut Findings) {
    if processed == 0 {
        let description = format!("{request}: {row:?} exists, but its order was not processed");
        findings.add_lost(1, description);
        return;
    }

    findings.effects += 1;
    if processed > 1 {
        let description = format!("{request}: its order was processed {processed} times");
        findings.add_doubled(processed - 1, description);
    }
}

/// Compares each object's count of changes with the changes that the rows record. `counted` has the counts,
/// by object. `kind` names the objects in messages, such as "hotel".
pub(crate) fn check_changes(
    kind: &str,
    counted: &BTreeMap<u32, u32>,
    named_by_rows: impl Iterator<Item = Change>,
    findings: &mut Findings,
) {
    let mut numbers: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for Change { object, number } in named_by_rows {
        numbers.entry(object).or_default().push(number);
    }

    for (object, counted) in counted {
        let numbers = numbers.get(object).map_or(&[][..], Vec::as_slice);
        let named = u32::try_from(numbers.len()).unwrap_or(u32::MAX);
        let description = || format!("{kind} {object}: {counted} changes for {named} rows");
        if *counted > named {
            findings.add_doubled(counted - named, description());
        } else if *counted < named {
            findings.add_lost(named - counted, description());
        }

        let distinct = numbers.iter().collect::<BTreeSet<_>>().len();
        if distinct < numbers.len() {
            let shared = u32::try_from(numbers.len() - distinct).unwrap_or(u32::MAX);
            findings.add_doubled(shared, format!("{kind} {object}: {shared} rows share a number"));
        }
    }
}

/// The number of rooms of each hotel, and of seats of each flight, at the start.
pub const CAPACITY: u32 = 100;

/// A reservation of the travel application.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Row {
    /// The hotel.
    pub hotel: u32,
    /// The number of the room. It equals the count of free rooms just before this reservation.
    pub room: u32,
    /// The flight.
    pub flight: u32,
    /// The number of the seat. It equals the count of free seats just before this reservation.
    pub seat: u32,
}

/// The state of the travel application after a run.
#[derive(Clone, Default, Debug)]
pub struct Snapshot {
    /// The rooms that are left, by hotel.
    pub rooms_left: BTreeMap<u32, u32>,
    /// The seats that are left, by flight.
    pub seats_left: BTreeMap<u32, u32>,
    /// The rows, by request.
    pub rows: BTreeMap<String, Row>,
    /// How often the order of each request was processed.
    pub orders: BTreeMap<String, u32>,
}

/// Compares the answers to clients with the state of the travel application.
#[must_use]
pub fn audit(answers: &ClientAnswers, state: &Snapshot) -> Findings {
    let mut findings = Findings::default();
    check_rows(answers, &state.rows, &state.orders, &mut findings);

    let rooms = state.rows.values().map(|row| Change { object: row.hotel, number: row.room });
    check_changes("hotel", &sold(&state.rooms_left), rooms, &mut findings);
    let seats = state.rows.values().map(|row| Change { object: row.flight, number: row.seat });
    check_changes("flight", &sold(&state.seats_left), seats, &mut findings);
    findings
}

/// Turns the counts of rooms or seats that are left into the counts of those that were sold.
fn sold(left: &BTreeMap<u32, u32>) -> BTreeMap<u32, u32> {
    left.iter().map(|(object, left)| (*object, CAPACITY.saturating_sub(*left))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOTEL: u32 = 1;
    const FLIGHT: u32 = 2;

    fn row(number: u32) -> Row {
        Row { hotel: HOTEL, room: number, flight: FLIGHT, seat: number }
    }

    /// Two reservations, `a` and `b`, that were made and answered without any damage.
    fn two_reservations() -> (ClientAnswers<Row>, Snapshot) {
        let rows: BTreeMap<String, Row> =
            [("a".to_owned(), row(100)), ("b".to_owned(), row(99))].into();
        let answers =
            rows.iter().map(|(id, row)| (id.clone(), ClientAnswer::Done(row.clone()))).collect();
        let state = Snapshot {
            rooms_left: [(HOTEL, 98)].into(),
            seats_left: [(FLIGHT, 98)].into(),
            rows,
            orders: [("a".to_owned(), 1), ("b".to_owned(), 1)].into(),
        };
        (answers, state)
    }

    #[test]
    fn a_run_without_damage_is_clean() {
        let (answers, state) = two_reservations();
        let findings = audit(&answers, &state);
        assert!(findings.clean(), "{findings:?}");
        assert_eq!(findings.effects, 4, "two rows and two orders");
    }

    #[test]
    fn an_acknowledged_reservation_without_a_row_is_lost() {
        let (answers, mut state) = two_reservations();
        state.rows.remove("a");
        let findings = audit(&answers, &state);
        assert_eq!(findings.lost, 1, "{findings:?}");
        assert_eq!(
            findings.doubled, 2,
            "its room and its seat are gone without a row: {findings:?}"
        );
    }

    #[test]
    fn a_room_that_is_gone_without_a_row_is_doubled() {
        let (answers, mut state) = two_reservations();
        state.rooms_left.insert(HOTEL, 97);
        assert_eq!(audit(&answers, &state).doubled, 1);
    }

    #[test]
    fn a_room_that_is_sold_twice_is_doubled_and_one_sale_is_lost() {
        let (mut answers, mut state) = two_reservations();
        answers.insert("c".to_owned(), ClientAnswer::Done(row(99)));
        state.rows.insert("c".to_owned(), row(99));
        state.orders.insert("c".to_owned(), 1);

        let findings = audit(&answers, &state);
        assert_eq!(findings.doubled, 2, "a room and a seat have two rows: {findings:?}");
        assert_eq!(findings.lost, 2, "three rows, and two rooms and seats are gone: {findings:?}");
    }

    #[test]
    fn an_order_processed_twice_is_doubled_and_an_unprocessed_order_is_lost() {
        let (answers, mut state) = two_reservations();
        state.orders.insert("a".to_owned(), 2);
        state.orders.remove("b");
        let findings = audit(&answers, &state);
        assert_eq!((findings.lost, findings.doubled), (1, 1), "{findings:?}");
    }

    #[test]
    fn an_answer_that_differs_from_the_row_is_a_contradiction() {
        let (mut answers, state) = two_reservations();
        answers.insert("a".to_owned(), ClientAnswer::Done(row(50)));
        answers.insert("b".to_owned(), ClientAnswer::Refused);
        assert_eq!(audit(&answers, &state).contradicted, 2);
    }

    #[test]
    fn a_request_without_an_answer_may_have_a_row_or_none() {
        let (mut answers, state) = two_reservations();
        answers.insert("a".to_owned(), ClientAnswer::Unknown);
        answers.insert("without a row".to_owned(), ClientAnswer::Unknown);
        assert!(audit(&answers, &state).clean());
    }
}
