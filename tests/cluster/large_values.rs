//! Large values reach a function, and leave it, without a copy by the engine.

use serde_json::json;

use crate::support::{Dev, Scratch, block_on, example, get, text};

/// A metric of the first engine.
async fn metric(dev: &Dev, name: &str) -> u64 {
    let metrics = text(&get(dev.engines[0], "/metrics").await.body);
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
        assert_eq!(metric(&dev, "halfmoon_value_bytes_copied_out_total").await, 0);
        assert_eq!(metric(&dev, "halfmoon_lane_bytes_copied_total").await, 0);

        let before = metric(&dev, "halfmoon_values_landed_total").await;
        let seen = dev.result("look", &json!(null), None).await;
        assert_eq!(seen["len"], json!(len));
        // The bytes count from 0 to 255, 4096 times.
        assert_eq!(seen["sum"], json!(4096 * 255 * 128));
        assert!(seen["arena_offset"].is_u64(), "the value is in the function's own memory: {seen}");
        assert_eq!(metric(&dev, "halfmoon_values_landed_total").await, before + 1);
        assert_eq!(metric(&dev, "halfmoon_value_bytes_copied_total").await, 0);
    });
}
