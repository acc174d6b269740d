//! Order books of 4 MiB each. An order reads its book in place, and only the 64 bytes that it changes travel
//! and are flushed. An order trades with the resting orders of the other side at its own price.
//!
//! Run `halfmoon deploy target/debug/examples/order_book`, and then:
//!
//! ```sh
//! halfmoon invoke open '"ACME"'
//! halfmoon invoke order '{"book": "ACME", "side": "sell", "cents": 9950, "shares": 30}'
//! halfmoon invoke order '{"book": "ACME", "side": "buy", "cents": 9950, "shares": 50}'   # 30
//! halfmoon invoke audit '"ACME"'
//! ```

use bytemuck::{Pod, Zeroable};
use halfmoon::{App, Ctx, Error, Function, Result, Table, json};
use serde::{Deserialize, Serialize};

const BOOKS: &str = "books";
/// A book has a level for each price in cents. The level of the price 0 has the sums of all others.
const LEVELS: usize = 1 << 17;

/// The orders at one price.
#[derive(Clone, Copy, PartialEq, Pod, Zeroable, Serialize, Debug)]
#[repr(C)]
struct Level {
    orders: u64,
    /// Shares that wait for a seller.
    bid: u64,
    /// Shares that wait for a buyer.
    offered: u64,
    traded: u64,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Side {
    Buy,
    Sell,
}

#[derive(Deserialize)]
struct Order {
    book: String,
    side: Side,
    cents: usize,
    shares: u32,
}

impl Level {
    /// This level after an order, of which `traded` shares have found the other side.
    fn after(mut self, order: &Order, traded: u64) -> Self {
        let (own, other) = match order.side {
            Side::Buy => (&mut self.bid, &mut self.offered),
            Side::Sell => (&mut self.offered, &mut self.bid),
        };
        *own += u64::from(order.shares) - traded;
        *other -= traded;
        Self { orders: self.orders + 1, traded: self.traded + traded, ..self }
    }
}

fn no_book(name: &str) -> Error {
    Error::app(format!("the book {name} is not open"))
}

/// Opens an empty book, unless it exists. The book is built where it is sent from.
fn open(ctx: &mut Ctx, name: String) -> Result<()> {
    ctx.transaction(|txn| {
        if txn.read(BOOKS, &name)?.is_some() {
            return Ok(());
        }
        let mut draft = txn.draft(LEVELS * size_of::<Level>())?;
        bytemuck::cast_slice_mut(&mut draft).fill(Level::zeroed());
        txn.write_draft(BOOKS, &name, draft)
    })
}

/// Enters an order. Returns how many of its shares have traded.
fn order(ctx: &mut Ctx, order: Order) -> Result<u64> {
    if !(1..LEVELS).contains(&order.cents) {
        return Err(Error::app(format!("a price is 1 to {} cents", LEVELS - 1)));
    }
    ctx.transaction(|txn| {
        let book = txn.read(BOOKS, &order.book)?.ok_or_else(|| no_book(&order.book))?;
        let levels = book.views::<Level>()?;
        let traded = u64::from(order.shares).min(match order.side {
            Side::Buy => levels[order.cents].offered,
            Side::Sell => levels[order.cents].bid,
        });

        for index in [order.cents, 0] {
            let (offset, level) = (index * size_of::<Level>(), levels[index].after(&order, traded));
            txn.write_at(BOOKS, &order.book, offset, bytemuck::bytes_of(&level))?;
        }
        Ok(traded)
    })
}

/// Checks that the levels of a book add up to its sums, and that no trade was missed. Returns the sums.
fn audit(ctx: &mut Ctx, name: String) -> Result<Level> {
    let book = ctx.read(BOOKS, &name)?.ok_or_else(|| no_book(&name))?;
    let [sums, levels @ ..] = book.views::<Level>()? else { return Err(no_book(&name)) };

    let mut found = Level::zeroed();
    for (cents, level) in (1..).zip(levels) {
        if level.bid > 0 && level.offered > 0 {
            return Err(Error::app(format!("both sides wait at {cents} cents")));
        }
        found.orders += level.orders;
        found.bid += level.bid;
        found.offered += level.offered;
        found.traded += level.traded;
    }
    if found == *sums { Ok(found) } else { Err(Error::app(format!("{found:?} is not {sums:?}"))) }
}

fn main() {
    let app = App::new()
        .table(Table::new(BOOKS).transactional())
        .function("open", json(open))
        .function("order", json(order))
        .function_with(Function::new("audit", json(audit)).read_only());
    halfmoon::serve(app)
}
