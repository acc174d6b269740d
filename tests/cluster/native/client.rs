//! The client for C and C++ against a cluster. Its programs are built as those of users are.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use halfmoon_meta::{FileStore, nodes};
use halfmoon_wire::{NodeId, Role};
use rustix::process::{Signal, kill_process};

use super::manual::blocks;
use super::{STRICT, has_programs, in_tree, install, succeed};
use crate::support::{Dev, HALFMOON, Scratch, example, halfmoon, process_of, text};

const NODES: &str = "storage-1 storage-2 storage-3 sequencer-10 sequencer-11 engine-21 engine-22";
const ENGINES: [NodeId; 2] = [NodeId(21), NodeId(22)];

/// Builds the manual's example with pkg-config as `client`, and the wrapper's test with CMake as `wrapper`.
fn build(scratch: &Scratch) {
    install(&scratch.path("usr"));
    let blocks = blocks(&fs::read_to_string(in_tree("docs/c.md")).unwrap(), "c");
    let (_, code) = blocks.iter().find(|(_, code)| code.starts_with("/* client.c */")).unwrap();
    fs::write(scratch.path("client.c"), code).unwrap();
    let project = format!(
        "cmake_minimum_required(VERSION 3.20)\nproject(wrapper CXX)\nset(CMAKE_CXX_STANDARD 17)\n\
         find_package(Halfmoon REQUIRED CONFIG)\nadd_executable(wrapper {:?})\n\
         target_link_libraries(wrapper PRIVATE Halfmoon::client)\n",
        in_tree("ffi/client/tests/wrapper.cpp")
    );
    fs::write(scratch.path("CMakeLists.txt"), project).unwrap();

    let commands = "cc -s client.c $(pkg-config --cflags --libs halfmoon-client) -o client && \
                    cmake -DCMAKE_PREFIX_PATH=usr . && cmake --build .";
    succeed(
        Command::new("sh")
            .args(["-c", commands])
            .envs([("PKG_CONFIG_PATH", "usr/lib/pkgconfig"), ("LDFLAGS", "-s")])
            .env("CXXFLAGS", STRICT.join(" "))
            .current_dir(scratch.path("")),
    );
}

#[test]
fn calls_from_c_and_cpp_count_once_over_tls_while_their_engine_dies() {
    if !has_programs("the client for C", &["cc", "c++", "cmake", "make", "pkg-config"]) {
        return;
    }
    let scratch = Scratch::new();
    build(&scratch);
    let path = |name: &str| scratch.path(name).to_str().unwrap().to_owned();
    let command = |arguments: &[&str]| {
        let output = halfmoon(arguments);
        assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
        text(&output.stdout).trim().to_owned()
    };

    let (pki, tokens, ca) = (path("pki"), path("tokens"), path("pki/ca.pem"));
    command(&["cert", "new", &pki, "--cluster", "prod"]);
    let issue = ["cert", "issue", &pki, "--host", "127.0.0.1"];
    command(&Vec::from_iter(issue.into_iter().chain(NODES.split(' '))));
    let token = command(&["token", "add", "app", "--rights", "deploy,invoke", "--tokens", &tokens]);
    let secure = ["--tls-dir", &path("pki/storage-1"), "--tokens", &tokens];
    let _dev = Dev::start_with(&scratch.path("data"), &secure);
    let store = FileStore::open(scratch.path("data/meta")).unwrap();
    let gateway = |node| nodes::find(&store, Role::Engine, node).unwrap().unwrap().gateway.unwrap();
    let servers = ENGINES.map(|node| format!("https://{}", gateway(node))).join(",");
    command(&["deploy", &example("unruly"), "--server", &servers, "--token", &token, "--ca", &ca]);

    let variables = [("SERVERS", &servers), ("TOKEN", &token), ("CA_FILE", &ca)];
    let output = Command::new(path("client")).envs(variables).output().unwrap();
    assert_eq!(text(&output.stdout), "home: 1\n100 of 100 calls have a result\n", "{output:?}");

    let mut wrapper = Command::new(path("wrapper"));
    wrapper.args([&servers, &token, &ca]).stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut wrapper = wrapper.spawn().unwrap();
    let line = BufReader::new(wrapper.stdout.take().unwrap()).lines().next();
    kill_process(process_of(&store, Role::Engine, ENGINES[0]), Signal::KILL).unwrap();
    assert!(wrapper.wait().unwrap().success() && line.is_some());
}

#[test]
fn the_metering_service_does_what_its_page_says() {
    if !has_programs("the metering service", &["c++", "pkg-config"]) {
        return;
    }
    let scratch = Scratch::new();
    install(&scratch.path("usr"));
    let dev = Dev::start(&scratch.path("data"));
    for source in ["app.cpp", "gateway.cpp"] {
        fs::copy(in_tree("examples/metering").join(source), scratch.path(source)).unwrap();
    }
    let page = fs::read_to_string(in_tree("examples/metering/README.md")).unwrap();
    let commands = blocks(&page, "sh").remove(0).1.replace("localhost:8080", &dev.server());
    let commands = commands.replace("-O2", &format!("-s {}", STRICT.join(" ")));

    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("halfmoon() {{ {:?} \"$@\"; }}\n{commands}", *HALFMOON)]);
    shell.env("PKG_CONFIG_PATH", "usr/lib/pkgconfig").env("HALFMOON_SERVER", dev.server());
    let output = shell.current_dir(scratch.path("")).output().unwrap();
    let printed = text(&output.stdout);
    assert!(printed.contains("\n800 served, 200 refused\n"), "{printed}{}", text(&output.stderr));
    assert!(printed.ends_with("\n  put ada\t0\n  put bob\t375\n"), "{printed}");
}
