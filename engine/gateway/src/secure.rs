//! Finds out whether a client begins with TLS. Gateways need this, and so do the status ports of other roles.

use std::io;

use halfmoon_api::ErrorCode;
use tokio::net::TcpStream;

use super::answer::Problem;

/// The first byte that a client of TLS sends. It says that a part of the handshake follows.
const TLS_HANDSHAKE: u8 = 22;

/// The answer to a client that uses HTTP without TLS.
pub const NEEDS_TLS: &str = "this port speaks HTTPS; begin the address with https://";

/// Waits for the first byte of a connection. Returns whether the client begins TLS. Nothing is taken from the
/// connection.
pub async fn is_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    stream.peek(&mut first).await?;
    Ok(first == [TLS_HANDSHAKE])
}

/// The error for a client that has to use TLS.
pub(super) fn needs_tls() -> Problem {
    Problem::new(ErrorCode::NeedsTls, NEEDS_TLS)
}
