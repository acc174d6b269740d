//! Every port of a protected cluster refuses nodes and clients that do not belong to it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use halfmoon_api::{Credentials, Token};
use halfmoon_cluster::http::{Call, Client, Server};
use halfmoon_reactor::{Options, Reactor};
use halfmoon_tcp::Tcp;
use halfmoon_tls::{Authority, CertificateRequest, Certificates, Name};
use halfmoon_transport::{Endpoint, EndpointOptions, Event};
use halfmoon_wire::{Hello, Incarnation, NodeId, Role};
use hyper::Method;
use procfs::net::TcpState;
use procfs::process::FDTarget;
use serde_json::{Value, json};

use crate::manual_cluster::{ADDRESSES, ManualCluster, NODES, Node};
use crate::support::{TIMEOUT, block_on, example, text};

/// The page with the table of ports. The test compares it with the ports that are open.
const SECURITY_PAGE: &str = include_str!("../../docs/operating/security.md");
/// The page with the table of requests. The test sends all of them.
const HTTP_PAGE: &str = include_str!("../../docs/operating/http.md");

/// The rows of the Markdown table that begins with the line `head`.
fn table_rows<'a>(page: &'a str, head: &str) -> Vec<Vec<&'a str>> {
    let (_, table) = page.split_once(head).unwrap();
    let rows = table.lines().skip(2).take_while(|line| line.starts_with('|'));
    rows.map(|row| row.trim_matches('|').split('|').map(str::trim).collect()).collect()
}

/// The texts between backticks.
fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// A port on which a node listens.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Port {
    role: String,
    /// The setting that opens the port.
    setting: String,
    address: SocketAddr,
}

/// The ports on which the process of a node listens, as the system knows them.
fn ports(node: &Node) -> Vec<Port> {
    let mut ports = Vec::new();
    for address in listening_addresses(node.pid()) {
        let ip = address.ip().to_string();
        let setting = ADDRESSES.iter().find(|(_, of_setting)| ip == *of_setting);
        let (setting, _) = setting.unwrap_or_else(|| panic!("{} listens at {address}", node.role));
        ports.push(Port { role: node.role.to_owned(), setting: (*setting).to_owned(), address });
    }
    ports
}

/// The addresses on which a process listens.
fn listening_addresses(pid: u32) -> Vec<SocketAddr> {
    let process = procfs::process::Process::new(pid.cast_signed()).unwrap();
    let files = Vec::from_iter(process.fd().unwrap().flatten().map(|file| file.target));
    let is_own =
        |inode| files.iter().any(|it| matches!(it, FDTarget::Socket(own) if *own == inode));
    let sockets = process.tcp().unwrap().into_iter().chain(process.tcp6().unwrap());
    let listening = sockets.filter(|it| it.state == TcpState::Listen && is_own(it.inode));
    listening.map(|socket| socket.local_address).collect()
}

/// Dials a port with this certificate and greeting. Waits until the node refuses the lane, and returns the
/// reason.
fn lane_refusal(address: SocketAddr, certificate: Option<&str>, hello: &Hello) -> String {
    let certificates =
        certificate.map(|directory| Certificates::open(Path::new(directory)).unwrap());
    let reactor = Reactor::shared(Options::default()).unwrap();
    let transport = Tcp::with(reactor.clone(), certificates);
    let mut endpoint = Endpoint::new(transport, EndpointOptions::new(hello.to_bytes()));
    endpoint.dial(&address.to_string()).unwrap();

    let end = Instant::now() + TIMEOUT;
    let mut refusal = None;
    while refusal.is_none() {
        assert!(Instant::now() < end, "{address} lets {certificate:?} in as {hello:?}");
        endpoint.poll(&mut |event| {
            if let Event::Down { reason, .. } = event {
                refusal = Some(reason.to_string());
            }
        });
        reactor.borrow_mut().wait(Duration::from_millis(10)).unwrap();
    }
    refusal.unwrap()
}

/// The status and the body of an answer.
fn answer(server: Server, method: &str, path: &str) -> (u16, String) {
    let call = Call {
        method: Method::from_bytes(method.as_bytes()).unwrap(),
        path,
        headers: &[],
        body: Bytes::new(),
        timeout: TIMEOUT,
    };
    let reply = block_on(async { Client::new(server).send(call).await.unwrap() });
    (reply.status.as_u16(), text(&reply.body))
}

/// A protected cluster with its tokens.
struct Protected {
    cluster: ManualCluster,
    /// A token that allows everything.
    root: String,
    /// A token that only allows calls of functions.
    caller: String,
}

impl Protected {
    fn new() -> Self {
        let cluster = ManualCluster::new(&[]);
        let tokens = cluster.path("tokens");
        let add_token = |name: &str, rights: &str| {
            let arguments = ["token", "add", name, "--rights", rights, "--tokens", &tokens];
            cluster.succeed(&arguments).trim().to_owned()
        };
        let root = add_token("root", "admin");
        let caller = add_token("caller", "invoke");
        cluster.certificate("alice");
        Self { cluster, root, caller }
    }

    /// Starts a node that uses every setting with which a node listens.
    fn node(&self, (role, number): (&'static str, &str)) -> Node {
        let tokens = self.cluster.path("tokens");
        let mut arguments = vec!["--tokens".to_owned(), tokens];
        for (setting, address) in ADDRESSES {
            if role == "engine" || !["admin", "forward"].contains(&setting) {
                arguments.extend([format!("--{setting}"), format!("{address}:0")]);
            }
        }
        let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
        self.cluster.node_with_certificate((role, number), &arguments)
    }

    /// The HTTPS server at `address`, whose certificate has to be signed by this cluster's authority.
    /// Requests to it carry `token`.
    fn server(&self, address: SocketAddr, token: Option<&str>) -> Server {
        let token = token.map(|token| token.parse::<Token>().unwrap());
        let authority = self.cluster.path("pki/ca.pem");
        let credentials = Credentials::new(token.as_ref(), Some(Path::new(&authority))).unwrap();
        credentials.https(address, address.ip().into()).unwrap()
    }
}

/// Checks that a node without the right certificate gets no lane, and that an error or a log says why. `id`
/// is the cluster's id.
fn check_lanes(protected: &Protected, node: &Node, port: &Port, id: u128) {
    let cluster = &protected.cluster;
    let hello =
        |role, node| Hello { cluster: id, role, node: NodeId(node), incarnation: Incarnation(9) };
    let observer = hello(Role::Observer, 99);
    let of_other_authority = cluster.path("other/alice");
    let of_other_cluster = cluster.path("staging");
    for (certificate, expected) in [
        (None, "uses TLS"),
        (Some(&*of_other_authority), "authority"),
        (Some(&*of_other_cluster), "not of the cluster"),
    ] {
        let refusal = lane_refusal(port.address, certificate, &observer);
        assert!(refusal.contains(expected), "{port:?}, {certificate:?}: {refusal}");
    }

    // A valid certificate does not let a node pose as another one. The log names at most one refused peer in
    // a second, so the test dials until the log names this one.
    let engine = cluster.path("pki/engine-21");
    let end = Instant::now() + TIMEOUT;
    let why = "it says that it is storage-2, and its certificate is for engine-21";
    while !node.log().contains(why) {
        assert!(Instant::now() < end, "{}", node.log());
        lane_refusal(port.address, Some(&engine), &hello(Role::Storage, 2));
    }
}

/// Checks that requests without the right token are refused, with the reason.
fn check_requests(protected: &Protected, port: &Port) {
    let Port { address, role, setting } = port;
    let (status, body) = answer((*address).into(), "GET", "/metrics");
    assert!(status == 400 && body.contains("https://"), "{port:?}: {status} {body}");

    let requests = table_rows(HTTP_PAGE, "| request | does | answer | right |");
    let is_engine = role == "engine";
    assert!(requests.len() > 8, "{requests:?}");
    for row in requests {
        let right = quoted(row[3]).next().or(Some(row[3].trim()).filter(|right| *right == "any"));
        // One row may have several requests.
        for request in quoted(row[0]) {
            let (method, path) = request.split_once(' ').unwrap();
            let path = path.replace("ID", "0").replace("/NAME", "/order");
            let ask = |token| answer(protected.server(*address, token), method, &path);
            let is_served = match (is_engine, &**setting) {
                (true, "http") if path.ends_with("/changes") => true,
                (true, "http") => matches!(right, Some("invoke" | "resolve" | "cancel") | None),
                (true, _) => true,
                (false, _) => ["/metrics", "/healthz", "/readyz"].contains(&&*path),
            };

            let what = format!("{request} at {port:?}");
            let Some(right) = right.filter(|_| is_served) else {
                let expected = if is_served { 200 } else { 404 };
                let (status, body) = ask(None);
                let is_wrong_method = status == 405 && !is_served;
                assert!(status == expected || is_wrong_method, "{what}: {status} {body}");
                continue;
            };

            for token in [None, Some("hm_wrong")] {
                let (status, body) = ask(token);
                assert!(status == 401 && body.contains("token"), "{what}: {status} {body}");
            }

            if !["invoke", "any"].contains(&right) {
                let (status, body) = ask(Some(&protected.caller));
                assert!(status == 403 && body.contains(right), "{what}: {status} {body}");
            }

            let (status, body) = ask(Some(&protected.root));
            assert!(![401, 403].contains(&status), "{what}: {status} {body}");
        }
    }
}

#[test]
fn every_port_refuses_other_nodes_and_clients_and_says_why() {
    let protected = Protected::new();
    let cluster = &protected.cluster;
    cluster.succeed(&["cert", "new", &cluster.path("other"), "--cluster", "prod"]);
    cluster.succeed(&["cert", "issue", &cluster.path("other"), "alice"]);

    // One authority may sign for several clusters.
    let authority = Authority::open(Path::new(&cluster.path("pki"))).unwrap();
    let request = CertificateRequest {
        names: vec![Name::new("alice", "staging").unwrap()],
        hosts: Vec::new(),
        lifetime: Duration::from_hours(24),
    };
    authority.issue(&request, Path::new(&cluster.path("staging"))).unwrap();

    let nodes = NODES.map(|node| protected.node(node));
    let before = cluster.until_up(Some("alice"), NODES.len());
    let id = u128::from_str_radix(before["cluster"].as_str().unwrap(), 16).unwrap();

    // The documented ports, each as a role and the setting that opens it.
    let mut documented = BTreeSet::new();
    for row in table_rows(SECURITY_PAGE, "| port | of | open to |") {
        let setting = quoted(row[0]).next().unwrap();
        for role in ["storage", "sequencer", "engine"] {
            if row[1].contains(role) {
                documented.insert((role.to_owned(), setting.to_owned()));
            }
        }
    }

    let mut open = BTreeSet::new();
    for node in &nodes {
        for port in ports(node) {
            open.insert((port.role.clone(), port.setting.clone()));
            if ["listen", "forward"].contains(&port.setting.as_str()) {
                check_lanes(&protected, node, &port, id);
            } else {
                check_requests(&protected, &port);
            }
        }
    }

    assert_eq!(open, documented, "the table in security.md lists the ports of nodes");

    // No node has restarted.
    let after = cluster.until_up(Some("alice"), NODES.len());
    for (before, after) in
        before["nodes"].as_array().unwrap().iter().zip(after["nodes"].as_array().unwrap())
    {
        assert_eq!(
            (&before["pid"], &before["incarnation"]),
            (&after["pid"], &after["incarnation"])
        );
    }

    let deployed =
        cluster.command(Some("alice"), &["deploy", &example("unruly"), "--token", &protected.root]);
    assert!(deployed.status.success(), "{}", text(&deployed.stderr));
    let count = ["invoke", "count", "visits", "--token", &protected.caller];
    assert_eq!(text(&cluster.command(Some("alice"), &count).stdout), "1\n");
}

#[test]
fn a_replacement_asks_engines_with_the_token_of_its_user() {
    let protected = Protected::new();
    let cluster = &protected.cluster;
    let _nodes = NODES.map(|node| protected.node(node));
    let _spares = ["4", "5"].map(|number| protected.node(("storage", number)));
    let count_spares = || {
        let list = cluster.list(Some("alice"));
        let nodes = list["nodes"].as_array().into_iter().flatten();
        nodes.filter(|node| node["state"] == "spare").count()
    };
    let end = Instant::now() + TIMEOUT;
    while count_spares() < 2 {
        assert!(Instant::now() < end, "the spares do not come up");
    }

    let replace = |old: &str, new: &str, more: &[&str]| {
        let arguments = [&["node", "replace", old, new], more].concat();
        let output = cluster.command(Some("alice"), &arguments);
        assert!(output.status.success(), "{}", text(&output.stderr));
        text(&output.stdout)
    };

    let output = replace("2", "4", &[]);
    assert!(output.contains("engine 21 does not say") && output.contains("token"), "{output}");
    let output = replace("3", "5", &["--token", &protected.root]);
    assert!(output.contains("5 is whole") && !output.contains("does not say"), "{output}");
}

#[test]
fn a_cluster_without_authentication_can_be_protected_once_its_nodes_are_stopped() {
    let cluster = ManualCluster::new(&["--without-authentication"]);
    let count = ["invoke", "count", "visits", "--key", "k"];
    {
        let nodes = NODES.map(|node| cluster.node(node, &[]));
        cluster.until_up(None, NODES.len());
        let deployed = cluster.command(None, &["deploy", &example("unruly")]);
        assert!(deployed.status.success(), "{}", text(&deployed.stderr));
        assert_eq!(text(&cluster.command(None, &count).stdout), "1\n");

        let refused = text(&cluster.command(None, &["protect"]).stderr);
        assert!(refused.contains("storage 1") && refused.contains("stop all nodes"), "{refused}");
        // The engine comes first, as when a machine is shut down in order.
        for node in nodes.into_iter().rev() {
            assert!(node.stop());
        }
    }

    for is_new in [true, false] {
        let protected = cluster.command(None, &["protect", "--json"]).stdout;
        let protected: Value = serde_json::from_slice(&protected).unwrap();
        assert_eq!(protected, json!({ "authentication": "required", "changed": is_new }));
    }

    let open = cluster.run("storage", "1", &["--listen", "0.0.0.0:0"]).output().unwrap();
    let refused = text(&open.stderr);
    assert!(!open.status.success() && refused.contains("requires authentication"), "{refused}");

    cluster.certificate("alice");
    let tokens = cluster.path("tokens");
    let token = cluster.succeed(&["token", "add", "ci", "--rights", "invoke", "--tokens", &tokens]);
    let count = [&count[..], &["--token", token.trim()]].concat();
    let _nodes = NODES.map(|node| cluster.node_with_certificate(node, &["--tokens", &tokens]));
    cluster.until_up(Some("alice"), NODES.len());
    assert_eq!(
        text(&cluster.command(Some("alice"), &count).stdout),
        "1\n",
        "the result of the earlier call is kept"
    );
}
