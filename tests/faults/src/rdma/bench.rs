//! `halfmoon bench transport` between two emulated machines. It has to pass over Soft-RoCE, and to fail with
//! a wrong byte, and without a device.

use super::machine::Outcome;

/// The machines' scripts.
pub(super) const SCRIPTS: [&str; 2] = [include_str!("bench-a.sh"), include_str!("bench-b.sh")];

/// The name of each case, and what its output has to contain.
const CASES: [(&str, &[&str]); 4] = [
    (
        "sound",
        &[
            "status 0",
            "check: 32 lanes",
            "adapter of 10.9.0.1: sent_pkts",
            "adapter of 10.9.0.2: sent_pkts",
        ],
    ),
    (
        "wrong-byte",
        &[
            "status 1",
            "on this host, a write has arrived changed",
            "and 0 more are wrong; check",
            "adapter of 10.9.0.2: sent_pkts",
        ],
    ),
    ("no-device-here", &["status 1", "RDMA is missing: 10.9.0.1: "]),
    ("no-device-there", &["status 1", "RDMA is missing: on the other host: 10.9.0.2: "]),
];

/// The output of each case has these, too.
const ALWAYS: [&str; 2] =
    ["doctor of 10.9.0.1: note    rdma device", "doctor of 10.9.0.2: note    rdma device"];

pub(super) fn judge([first, _]: &[Outcome; 2]) -> Result<(), String> {
    for (case, texts) in CASES {
        let lines =
            first.lines.iter().filter_map(|line| line.strip_prefix(case)?.strip_prefix(": "));
        let is_missing = |text: &&&str| !lines.clone().any(|line| line.contains(**text));
        if let Some(text) = texts.iter().chain(&ALWAYS).find(is_missing) {
            return Err(format!("the case {case} has not printed `{text}`"));
        }
    }
    Ok(())
}
