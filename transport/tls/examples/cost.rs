//! Measures what TLS costs one side of a connection: the time for the longest step of a handshake, and the
//! time to encrypt or decrypt small messages and large values.
//!
//! `cargo run --release -p halfmoon-tls --example cost`
#![allow(clippy::print_stdout, clippy::unwrap_used, reason = "an example")]

use std::time::{Duration, Instant};

use halfmoon_tls::{Authority, CertificateRequest, Certificates, LaneConfig, Name, Session};

/// A connection after its handshake.
struct Connection {
    client: Session,
    server: Session,
    /// The longest step of the handshake, of either side.
    longest_step: Duration,
}

/// Carries out a handshake between two ends in this process.
fn connect(lanes: &LaneConfig) -> Connection {
    let (mut client, mut server) = (lanes.dial().unwrap(), lanes.accept().unwrap());
    let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
    let mut longest_step = Duration::ZERO;
    let mut step = |session: &mut Session, received: Vec<u8>, send: &mut Vec<u8>| {
        let begin = Instant::now();
        let is_over = session.handshake(&mut &*received, send).unwrap();
        longest_step = longest_step.max(begin.elapsed());
        is_over
    };

    loop {
        let received = std::mem::take(&mut to_client);
        let is_over_for_client = step(&mut client, received, &mut to_server);
        let received = std::mem::take(&mut to_server);
        let is_over_for_server = step(&mut server, received, &mut to_client);
        if is_over_for_client && is_over_for_server {
            return Connection { client, server, longest_step };
        }
    }
}

/// The mean times for one message.
struct MessageTime {
    /// The time that the client takes to encrypt the message.
    encrypt: Duration,
    /// The time that the server takes to decrypt it.
    decrypt: Duration,
}

/// Sends messages of `len` bytes.
fn time_messages(connection: &mut Connection, len: usize, messages: u32) -> MessageTime {
    let Connection { client, server, .. } = connection;
    let (plain, mut decrypted, mut encrypted) = (vec![7; len], vec![0; len], Vec::new());
    let mut total = MessageTime { encrypt: Duration::ZERO, decrypt: Duration::ZERO };
    for _ in 0..messages {
        encrypted.clear();
        let begin = Instant::now();
        client.encrypt(&plain, &mut encrypted).unwrap();
        total.encrypt += begin.elapsed();

        let begin = Instant::now();
        assert_eq!(server.decrypt(&mut &*encrypted, &mut decrypted).unwrap(), len);
        total.decrypt += begin.elapsed();
    }

    MessageTime { encrypt: total.encrypt / messages, decrypt: total.decrypt / messages }
}

fn main() {
    // Certificates for both sides.
    let directory = std::env::temp_dir().join(format!("halfmoon-cost-{}", std::process::id()));
    let lifetime = Duration::from_hours(24);
    let (authority, _) = Authority::create(&directory, "prod", lifetime).unwrap();
    let names = vec![Name::new("storage-1", "prod").unwrap()];
    let request = CertificateRequest { names, hosts: Vec::new(), lifetime };
    authority.issue(&request, &directory).unwrap();
    let loaded = Certificates::open(&directory).unwrap().current();
    std::fs::remove_dir_all(&directory).unwrap();

    let lanes = loaded.lanes().unwrap();
    let mut steps: Vec<Duration> = (0..200).map(|_| connect(lanes).longest_step).collect();
    steps.sort_unstable();
    println!("longest step of a handshake: {:?} (median), {:?} (p99)", steps[100], steps[198]);

    let mut connection = connect(lanes);
    for (len, messages) in [(64, 100_000), (256, 100_000), (16 << 10, 10_000), (128 << 10, 2000)] {
        let MessageTime { encrypt, decrypt } = time_messages(&mut connection, len, messages);
        println!("{len} bytes: {encrypt:?} to encrypt, {decrypt:?} to decrypt");
    }
}
