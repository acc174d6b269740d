//! Round trips over plain TCP connections, as a baseline for lanes. Both ends spin with `Polling::Busy`, and
//! block otherwise.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Instant;

use anyhow::ensure;
use halfmoon_reactor::Polling;

use super::MESSAGE_MAX_BYTES;

/// Accepts as many connections as `connections` says, one after the other, and sends back what arrives.
/// `announce` gets the address at which this end listens. Each connection begins with the length of its
/// messages.
///
/// # Errors
/// This process cannot listen, or a connection fails.
pub fn serve(
    polling: Polling,
    address: SocketAddr,
    connections: usize,
    announce: impl FnOnce(&str),
) -> anyhow::Result<()> {
    let listener = TcpListener::bind(address)?;
    announce(&listener.local_addr()?.to_string());

    for _ in 0..connections {
        let (mut stream, _) = listener.accept()?;
        let mut len = [0; 8];
        stream.read_exact(&mut len)?;
        let len = usize::try_from(u64::from_le_bytes(len))?;
        ensure!(len <= MESSAGE_MAX_BYTES, "a message of {len} bytes is too long");

        set_up(&stream, polling)?;
        let mut message = vec![0; len];
        while receive(&mut stream, &mut message)? {
            send(&mut stream, &message)?;
        }
    }
    Ok(())
}

/// Measures the round-trip time of a message, `pings` times. Returns half of each time, in ns.
///
/// # Errors
/// The other end cannot be reached, or goes away.
pub(super) fn delays(
    polling: Polling,
    address: &str,
    bytes: usize,
    pings: usize,
) -> anyhow::Result<Vec<u64>> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(&(bytes as u64).to_le_bytes())?;
    set_up(&stream, polling)?;

    let message: Vec<u8> = (0..=250).cycle().take(bytes).collect();
    let mut echo = vec![0; bytes];
    let mut times = Vec::with_capacity(pings);
    for _ in 0..pings {
        let begin = Instant::now();
        send(&mut stream, &message)?;
        ensure!(receive(&mut stream, &mut echo)?, "the other end went away");
        times.push(u64::try_from(begin.elapsed().as_nanos() / 2).unwrap_or(u64::MAX));
        ensure!(echo == message, "a message of {bytes} bytes has come back changed");
    }
    Ok(times)
}

/// Turns off Nagle's algorithm, and makes the connection non-blocking if the ends spin.
fn set_up(stream: &TcpStream, polling: Polling) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    stream.set_nonblocking(polling == Polling::Busy)
}

/// Receives a whole message. Returns `false` if the other end has closed the connection instead of sending
/// one.
fn receive(stream: &mut TcpStream, message: &mut [u8]) -> anyhow::Result<bool> {
    let mut done = 0;
    while done < message.len() {
        match stream.read(&mut message[done..]) {
            Ok(0) if done == 0 => return Ok(false),
            Ok(0) => anyhow::bail!("the other end went away"),
            Ok(count) => done += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::hint::spin_loop(),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(true)
}

fn send(stream: &mut TcpStream, message: &[u8]) -> anyhow::Result<()> {
    let mut done = 0;
    while done < message.len() {
        match stream.write(&message[done..]) {
            Ok(count) => done += count,
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::hint::spin_loop(),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
