use std::assert_matches;
use std::sync::mpsc;

use super::*;

/// Many values have this byte of the pattern.
const SPOILT: usize = 700_000;

/// Runs a check over TCP. Each end may have a wrong byte in what it sends.
fn check(is_spoilt_here: bool, is_spoilt_there: bool) -> anyhow::Result<Checked> {
    let end = |is_spoilt| {
        let end = End::new(TransportKind::Tcp).unwrap();
        let arena: Arc<dyn memory::Memory> = end.receiver.channel.region();
        let byte = PATTERN[SPOILT] ^ u8::from(is_spoilt);
        memory::copy_in(arena.words(), SPOILT as u64, &[byte]).unwrap();
        end
    };
    let (sender, address) = mpsc::channel();
    let other = std::thread::spawn(move || {
        let mut end = end(is_spoilt_there);
        sender.send(end.endpoint.listen("127.0.0.1:0").unwrap()).unwrap();
        end.serve()
    });
    let checked = end(is_spoilt_here).run(TransportKind::Tcp, &address.recv()?);
    assert_matches!(other.join(), Ok(Ok(())), "the other end has failed");
    checked
}

#[test]
fn a_check_redials_and_compares_values_at_both_ends() {
    let Checked { redials, writes, bytes, .. } = check(false, false).unwrap();
    assert!(redials >= REDIALS_MIN);
    assert!(writes > 2 * redials * VALUES_BETWEEN_REDIALS, "{writes} writes");
    assert!(bytes > writes * VALUE_MAX_BYTES as u64 / 20, "{bytes} bytes");
}

#[test]
fn one_wrong_bit_fails_the_check_at_either_end() {
    for (is_spoilt_here, finder) in [(true, "the other host"), (false, "this host")] {
        let error = check(is_spoilt_here, !is_spoilt_here).unwrap_err().to_string();
        assert!(error.starts_with(&format!("on {finder}, a write has arrived changed")), "{error}");
        assert!(error.contains("and 0 more are wrong"), "{error}");
    }
}
