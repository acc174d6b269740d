//! Large values reach a function, and leave it, without a copy by the engine. A small change of one
//! costs what it changes.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;

use serde_json::json;

use crate::backup::{backup, restore};
use crate::books::{self, BOOK};
use crate::native::{compile, has_programs};
use crate::sleepers::run;
use crate::support::{Dev, Scratch, block_on, example, get, halfmoon, post, skip, text};

/// A metric of an engine.
pub async fn metric(engine: SocketAddr, name: &str) -> u64 {
    let metrics = text(&get(engine, "/metrics").await.body);
    let line = metrics.lines().find(|line| line.starts_with(&format!("{name} ")));
    line.and_then(|line| line.split(' ').nth(1)).unwrap().parse().unwrap()
}

#[test]
fn a_value_of_one_mib_is_neither_copied_when_it_is_written_nor_when_it_is_read() {
    let scratch = Scratch::new();
    let dev = Dev::start(&scratch.path("data"));
    dev.deploy(&example("large_values"));
    block_on(async {
        let len = 1 << 20;
        assert_eq!(dev.result("store", &json!(len), None).await, json!(len));
        assert_eq!(metric(dev.engines[0], "halfmoon_value_bytes_copied_out_total").await, 0);
        assert_eq!(metric(dev.engines[0], "halfmoon_lane_bytes_copied_total").await, 0);

        let before = metric(dev.engines[0], "halfmoon_values_landed_total").await;
        let seen = dev.result("look", &json!(null), None).await;
        assert_eq!(seen["len"], json!(len));
        // The bytes count from 0 to 255, 4096 times.
        assert_eq!(seen["sum"], json!(4096 * 255 * 128));
        assert!(seen["arena_offset"].is_u64(), "the value is in the function's own memory: {seen}");
        assert_eq!(metric(dev.engines[0], "halfmoon_values_landed_total").await, before + 1);
        assert_eq!(metric(dev.engines[0], "halfmoon_value_bytes_copied_total").await, 0);
    });
}

/// Enters these orders into the book, at each engine in turn.
fn enter_orders(dev: &Dev, numbers: Range<u64>) {
    for (number, engine) in numbers.zip(dev.engines.iter().cycle()) {
        let order = books::order(number);
        let reply = block_on(post(*engine, "/v1/functions/order/invoke", &[], &order));
        assert_eq!(reply.unwrap().status, 200);
    }
}

/// Compares the book with its model, byte for byte.
fn assert_book(dev: &Dev, orders: u64) {
    books::assert_export(&run(dev, &["table", "export", "books"]), orders);
    let sums = block_on(dev.result("audit", &json!(BOOK), None));
    assert_eq!(sums["traded"], books::levels(orders)[0][3]);
}

#[test]
fn a_book_equals_its_model_after_orders_at_two_engines_a_kill_and_a_restore() {
    keep_a_book(&example("order_book"));
}

#[test]
fn so_does_a_book_in_cpp() {
    const NAME: &str = "the order book in C++";
    if !Path::new("/usr/include/nlohmann/json.hpp").exists() {
        return skip(NAME, "install nlohmann-json3-dev");
    }
    if has_programs(NAME, &["c++"]) {
        let flags = ["-std=c++17", "-Wall", "-Wextra", "-Werror"];
        keep_a_book(&compile("c++", "examples/order_book.cpp", &flags, &Scratch::new()));
    }
}

fn keep_a_book(program: &str) {
    let scratch = Scratch::new();
    let (data, archive) = (scratch.path("data"), scratch.path("backup"));
    let dev = Dev::start_with(&data, &["--engines", "2"]);
    dev.deploy(program);
    block_on(dev.result("open", &json!(BOOK), None));
    enter_orders(&dev, 0..300);
    let copied = block_on(metric(dev.engines[0], "halfmoon_value_bytes_copied_total"));
    assert!(copied < 30 * (4 << 20), "150 orders have copied {copied} bytes");

    dev.kill_everything();
    let dev = Dev::start_with(&data, &["--engines", "2"]);
    enter_orders(&dev, 300..600);
    assert_book(&dev, 600);
    backup(&archive, &data);
    assert!(dev.stop());
    let verified = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));

    assert!(restore(&archive, &scratch.path("restored"), &[]).status.success());
    let dev = Dev::start(&scratch.path("restored"));
    enter_orders(&dev, 600..610);
    assert_book(&dev, 610);
}
