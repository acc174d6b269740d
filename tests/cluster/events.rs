//! Batches of events, with `examples/events.rs`.

use std::ops::Range;

use serde_json::{Value, json};

use crate::backup::{backup, restore};
use crate::sleepers::run;
use crate::support::{Dev, Scratch, block_on, example, halfmoon, post, text};

/// With ids of 65 bytes, this many events and one account nearly fill the longest record.
const EVENTS_MAX: usize = 9999;

fn events(ids: Range<usize>) -> Value {
    ids.map(|id| json!({"id": format!("{id:065}"), "account": "ada", "cents": 1})).collect()
}

/// Sends batches at once, to each engine in turn. Returns how many events were new.
fn count(dev: &Dev, batches: &[Range<usize>]) -> u64 {
    let send = |(ids, engine): (&Range<usize>, _)| {
        let path = "/v1/functions/count/invoke";
        let reply = block_on(post(engine, path, &[], &events(ids.clone()).to_string())).unwrap();
        assert_eq!(reply.status, 200, "{}", text(&reply.body));
        text(&reply.body).parse::<u64>().unwrap()
    };
    std::thread::scope(|scope| {
        let sends = batches.iter().zip(dev.engines.iter().copied().cycle());
        let threads = Vec::from_iter(sends.map(|it| scope.spawn(move || send(it))));
        threads.into_iter().map(|thread| thread.join().unwrap()).sum()
    })
}

#[test]
fn each_event_counts_once_in_the_longest_record_in_batches_that_overlap_and_after_a_restore() {
    let scratch = Scratch::new();
    let (data, archive) = (scratch.path("data"), scratch.path("backup"));
    let options = ["--engines", "2", "--segment-mib", "1"];
    let dev = Dev::start_with(&data, &options);
    dev.deploy(&example("events"));
    assert_eq!(count(&dev, &[0..EVENTS_MAX, 0..1]), EVENTS_MAX as u64);
    let refused = block_on(dev.invoke("count", &events(20_000..30_000), None)).unwrap();
    assert!(text(&refused.body).contains("may read 10000 objects"), "{}", text(&refused.body));

    dev.kill_everything();
    let dev = Dev::start_with(&data, &options);
    assert_eq!(count(&dev, &[9000..11_000, 10_000..12_000, 11_000..13_000, 9500..10_500]), 3001);
    backup(&archive, &data);
    assert!(dev.stop());
    let verified = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(verified.status.success(), "{}", text(&verified.stdout));

    assert!(restore(&archive, &scratch.path("restored"), &[]).status.success());
    let dev = Dev::start(&scratch.path("restored"));
    assert_eq!(count(&dev, &[0..1000, 12_500..13_500]), 500);
    assert_eq!(run(&dev, &["table", "get", "totals", "ada"]).trim(), "13500");
}
