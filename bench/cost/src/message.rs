//! Messages over a lane whose two ends are in this process.

use std::sync::Arc;

use halfmoon_transport::{Endpoint, EndpointOptions, Event, LocalNet, Wake};

pub(crate) const MESSAGE_BYTES: usize = 256;

/// A message on the heap, as nodes have it. A constant would be aligned differently in each build, and the
/// cost of its checksum depends on that.
pub(crate) fn message() -> Vec<u8> {
    vec![7; MESSAGE_BYTES]
}

/// Wakes nothing, because neither end of the lane sleeps.
struct NoWake;

impl Wake for NoWake {
    fn wake(&self) {}
}

/// Sends messages. Each one is received before the next one is sent.
pub(crate) fn send(times: u64) -> anyhow::Result<()> {
    let net = LocalNet::new();
    let new_endpoint = |name: &[u8]| {
        Endpoint::new(net.transport(Arc::new(NoWake)), EndpointOptions::new(name.to_vec()))
    };
    let mut sender = new_endpoint(b"sender");
    let mut receiver = new_endpoint(b"receiver");

    let address = receiver.listen("127.0.0.1:0")?;
    let lane = sender.dial(&address)?;
    while !sender.is_up(lane) || receiver.lanes().next().is_none() {
        sender.poll(&mut |_| {});
        receiver.poll(&mut |_| {});
    }

    let message = message();
    for _ in 0..times {
        sender.send(lane, &[&message])?;
        sender.flush();

        let mut is_received = false;
        while !is_received {
            receiver.poll(&mut |event| is_received |= matches!(event, Event::Message { .. }));
            sender.poll(&mut |_| {});
        }
    }
    Ok(())
}
