//! A model of the order books of `examples/order_book.rs`. Each order follows from its number.

use std::collections::BTreeMap;

use halfmoon_api::objects::Object;

/// The book that gets the orders.
pub const BOOK: &str = "B";

/// The price of an order in cents, its shares, and whether it buys. `formats/write.sh` has the same orders.
const fn terms(number: u64) -> (u64, u64, bool) {
    (1 + number * 7919 % 500 * 250, 1 + number % 9, number % 3 != 1)
}

/// The input of the function `order`.
pub fn order(number: u64) -> String {
    let (cents, shares, is_buy) = terms(number);
    let side = if is_buy { "buy" } else { "sell" };
    format!(r#"{{"book":"{BOOK}","side":"{side}","cents":{cents},"shares":{shares}}}"#)
}

/// The levels of the book after its first orders. The first level has the sums of all others.
pub fn levels(orders: u64) -> Vec<[u64; 4]> {
    let mut prices = BTreeMap::<u64, [u64; 3]>::new();
    for (cents, shares, is_buy) in (0..orders).map(terms) {
        let [bid, offered, count] = prices.entry(cents).or_default();
        *(if is_buy { bid } else { offered }) += shares;
        *count += 1;
    }

    let mut levels = vec![[0_u64; 4]; 1 << 17];
    for (cents, [bid, offered, count]) in prices {
        let traded = bid.min(offered);
        let level = [count, bid - traded, offered - traded, traded];
        levels[cents as usize] = level;
        levels[0].iter_mut().zip(level).for_each(|(sum, part)| *sum += part);
    }
    levels
}

/// Compares what `table export` prints with the book after its first orders, byte for byte.
pub fn assert_export(export: &str, orders: u64) {
    let book: Object = serde_json::from_str(export).unwrap();
    let is_equal = book.value.unwrap() == bytemuck::cast_slice::<_, u8>(&levels(orders));
    assert!(is_equal, "the book differs after {orders} orders");
}
