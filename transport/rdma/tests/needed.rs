//! A program with RDMA starts where libibverbs is not installed.
#![allow(missing_docs, clippy::unwrap_used, reason = "tests")]

use std::process::Command;

use halfmoon_rdma::Rdma;

#[test]
fn the_program_does_not_need_the_libraries_to_start() {
    // This reference makes the linker keep the transport in the test's binary.
    std::hint::black_box(Rdma::new as fn(_, _) -> _);
    let program = std::env::current_exe().unwrap();
    let output = Command::new("readelf").arg("-d").arg(program).output().expect("binutils");
    let text = String::from_utf8(output.stdout).unwrap();
    let needed: Vec<&str> = text.lines().filter(|line| line.contains("(NEEDED)")).collect();
    assert!(needed.iter().any(|line| line.contains("libc.so")), "{text}");
    for line in needed {
        assert!(!line.contains("ibverbs") && !line.contains("rdmacm"), "{line}");
    }
}
