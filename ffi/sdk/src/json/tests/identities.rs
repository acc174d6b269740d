//! A function does random things to lots whose owners it does not know. Each lot has a hidden
//! identity, so the test knows whose it is. If the writes pass, each lot has its own owner.

use std::collections::BTreeMap;

use fastrand::Rng;
use halfmoon_channel::broken::assert_found;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::super::parts::{Origin, Origins};
use super::{Attempt, Remembered};

const SEEDS: u64 = 1000;
const KEYS: [&str; 2] = ["a", "b"];
const NAMES: [&str; 2] = ["best", "last"];

#[derive(Clone, Serialize, Deserialize, Debug)]
struct Lot {
    price: u8,
    quantity: u8,
    /// The index of the stored lot that this one is. A new one has none.
    #[serde(skip)]
    identity: Option<usize>,
}

#[derive(Serialize, Deserialize, Debug)]
struct Book {
    lots: Vec<Lot>,
    named: BTreeMap<String, Lot>,
}

/// The index of a book, and the path in it.
type Position = (usize, [String; 2]);

/// A lot as it is stored.
struct Stored {
    position: Position,
    json: Value,
}

impl Lot {
    /// There are few numbers, so many lots look alike.
    fn draw(rng: &mut Rng) -> Self {
        Self { price: rng.u8(..4), quantity: rng.u8(..4), identity: None }
    }

    /// How many of its fields a stored lot has, too.
    fn in_common(&self, stored: &Stored) -> usize {
        usize::from(stored.json["price"] == self.price)
            + usize::from(stored.json["quantity"] == self.quantity)
    }
}

fn lots_of(books: &mut [Book]) -> Vec<(Position, &mut Lot)> {
    let mut all = Vec::new();
    for (index, Book { lots, named }) in books.iter_mut().enumerate() {
        let at = |part: &str, step: String| (index, [part.to_owned(), step]);
        all.extend(lots.iter_mut().enumerate().map(|(it, lot)| (at("lots", it.to_string()), lot)));
        all.extend(named.iter_mut().map(|(name, lot)| (at("named", name.clone()), lot)));
    }
    all
}

fn pointer(path: &[String; 2]) -> String {
    format!("/{}", path.join("/"))
}

/// Draws the books, and lets an attempt read them.
fn read(rng: &mut Rng, attempt: &mut Attempt) -> (Vec<Book>, Vec<Stored>) {
    let mut books = Vec::from(KEYS.map(|_| Book {
        lots: (0..rng.usize(..4)).map(|_| Lot::draw(rng)).collect(),
        named: NAMES[..rng.usize(..3)].iter().map(|it| (it.to_string(), Lot::draw(rng))).collect(),
    }));

    let (mut values, mut stored) = (json!(books), Vec::new());
    for (identity, (position, lot)) in lots_of(&mut books).into_iter().enumerate() {
        lot.identity = Some(identity);
        let json = values[position.0].pointer_mut(&pointer(&position.1)).unwrap();
        // An earlier version has written some of the lots.
        if rng.u8(..5) > 0 {
            json["owner"] = json!(identity);
        }
        stored.push(Stored { json: json.clone(), position });
    }
    for (index, key) in KEYS.into_iter().enumerate() {
        attempt.read::<Book>(key, &values[index].to_string());
    }
    (books, stored)
}

/// Does one thing to the books.
fn change(rng: &mut Rng, books: &mut [Book]) {
    let (book, name) = (rng.usize(..2), NAMES[rng.usize(..2)]);
    let lots = &mut books[book].lots;
    let lot = match rng.u8(..9) {
        0 => return rng.shuffle(lots),
        1 => Some(Lot::draw(rng)),
        2..5 => (!lots.is_empty()).then(|| lots.remove(rng.usize(..lots.len()))),
        5 => books[book].named.remove(name),
        _ => {
            let (drawn, is_price) = (Lot::draw(rng), rng.bool());
            match rng.choice(lots_of(books)) {
                Some((_, lot)) if is_price => lot.price = drawn.price,
                Some((_, lot)) => lot.quantity = drawn.quantity,
                None => {}
            }
            return;
        }
    };

    let (Some(lot), Book { lots, named }) = (lot, &mut books[rng.usize(..2)]) else { return };
    let name = NAMES[rng.usize(..2)].to_owned();
    match rng.u8(..5) {
        0 => lots.push(lot),
        1 => lots.insert(rng.usize(..=lots.len()), lot),
        // To put a new lot under a name is to set each field of the one that is there.
        2 if lot.identity.is_some() => drop(named.insert(name, lot)),
        _ => {}
    }
}

/// Whether the books look just as they would after an ordinary change, in which a lot is another one.
fn is_disguised(books: &mut [Book], stored: &[Stored]) -> bool {
    let now = Vec::from_iter(lots_of(books).into_iter().map(|(at, lot)| (at, lot.clone())));
    let in_list = |at: &Position, other: &Position| (at.0, &at.1[0]) == (other.0, &other.1[0]);
    let looks_kept =
        |it: &Stored| now.iter().any(|(at, lot)| *at == it.position && lot.in_common(it) == 2);

    now.iter().any(|(at, lot)| {
        let own = lot.identity.map(|identity| &stored[identity]);
        let has_only_grown = stored.iter().filter(|it| in_list(at, &it.position)).all(looks_kept);
        let mut others =
            stored.iter().filter(|it| own.is_none_or(|own| own.position != it.position));
        others.any(|other| match at.1[0] == "lots" {
            // It equals the other one, and is new in the list, or has changed all of its fields for that.
            true => {
                let was_alike = |own: &Stored| in_list(at, &own.position) && lot.in_common(own) > 0;
                in_list(at, &other.position)
                    && lot.in_common(other) == 2
                    && (has_only_grown || !own.is_some_and(was_alike))
            }
            // It has taken the other's name, and resembles that one as much as its former self.
            false => {
                *at == other.position
                    && own.is_some_and(|own| lot.in_common(other) >= lot.in_common(own))
            }
        })
    })
}

/// Runs one attempt. Returns whether it has changed lots with owners, and its writes have passed.
fn passes(seed: u64, has_origins: bool) -> bool {
    let (rng, mut attempt) = (&mut Rng::with_seed(seed), Attempt(Remembered::NOTHING));
    let (mut books, stored) = read(rng, &mut attempt);
    let before = json!(books);
    (0..rng.u8(1..5)).for_each(|_| change(rng, &mut books));

    let lots = Vec::from_iter(lots_of(&mut books).into_iter().map(|(at, lot)| (at, lot.identity)));
    let has_origin_in = |book| {
        let is_from =
            |it: usize| (stored[it].position.0, &*stored[it].position.1[0]) == (book, "lots");
        let mut list = lots.iter().filter(|(at, _)| (at.0, &*at.1[0]) == (book, "lots")).peekable();
        list.peek().is_none() || list.any(|(_, identity)| identity.is_some_and(is_from))
    };
    // A list without any of its stored lots may be a copy of them.
    if !(has_origins && has_origin_in(0) && has_origin_in(1)) && is_disguised(&mut books, &stored) {
        return false;
    }

    let mut written = Vec::new();
    for (index, key) in KEYS.into_iter().enumerate() {
        let known = lots.iter().filter(|(at, _)| at.0 == index);
        let origins = Vec::from_iter(known.filter_map(|(at, identity)| {
            let (book, stored_path) = &stored[(*identity)?].position;
            let (table, key) = ("t".to_owned(), KEYS[*book].into());
            Some(Origin { path: at.1.to_vec(), table, key, stored_path: stored_path.to_vec() })
        }));
        let origins = if has_origins { Origins::of(&origins) } else { Origins::default() };
        let Some(json) = attempt.write(key, &books[index], &origins) else {
            return false;
        };
        written.push(serde_json::from_str::<Value>(&json).unwrap());
    }

    for ((book, path), identity) in lots {
        let owner = identity.map_or(&Value::Null, |identity| &stored[identity].json["owner"]);
        let found = &written[book].pointer(&pointer(&path)).unwrap()["owner"];
        assert_eq!(found, owner, "seed {seed}: {before} became {books:?}, and {}", json!(written));
    }
    before != json!(books)
}

/// A rule that refuses everything would be right, too. So a good share has to pass.
fn try_seeds(has_origins: bool) {
    let passed = (0..SEEDS).filter(|seed| passes(*seed, has_origins)).count() as u64;
    assert!(passed > SEEDS / 5, "only {passed} have passed");
}

#[test]
fn no_lot_gets_another_owner_or_loses_its_own_by_what_it_contains() {
    try_seeds(false);
}

#[test]
fn no_lot_gets_another_owner_or_loses_its_own_by_its_origin() {
    try_seeds(true);
}

#[test]
fn each_planted_bug_is_found() {
    assert_found(&[
        ("PairedByContent", no_lot_gets_another_owner_or_loses_its_own_by_what_it_contains),
        ("PlaceAlwaysCounts", no_lot_gets_another_owner_or_loses_its_own_by_what_it_contains),
        ("OtherKeysIgnored", no_lot_gets_another_owner_or_loses_its_own_by_its_origin),
    ]);
}
