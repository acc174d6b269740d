//! All processes of a cluster are killed with SIGKILL, at different moments.

use crate::orders::{Acknowledged, check, send_some};
use crate::support::{Dev, HALFMOON, Scratch, block_on, halfmoon, text};

/// How often everything is killed.
const ROUNDS: usize = 10;

#[test]
fn nothing_acknowledged_is_missing_after_everything_is_killed_ten_times() {
    let scratch = Scratch::new();
    let data = scratch.path("data");
    let acknowledged = Acknowledged::default();

    for round in 0..ROUNDS {
        let dev = Dev::start(&data);
        if round == 0 {
            dev.deploy(*HALFMOON);
        }
        block_on(async {
            check(&dev, &acknowledged).await;
            // Each round kills everything after a different number of requests.
            send_some(&dev, &round.to_string(), &acknowledged, 10 + round * 37 % 100).await;
        });
        dev.kill_everything();
    }

    let dev = Dev::start(&data);
    block_on(check(&dev, &acknowledged));
    assert!(dev.stop());
    let output = halfmoon(&["verify", "--data-dir", data.to_str().unwrap()]);
    assert!(output.status.success(), "{}", text(&output.stdout));

    let count = acknowledged.count();
    assert!(count > 50, "only {count} requests were acknowledged: that proves little");
    println!("{count} acknowledged over {ROUNDS} kills of everything, all there, each once");
}
