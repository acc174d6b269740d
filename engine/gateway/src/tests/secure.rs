//! HTTPS, from clients and from other engines.

use halfmoon_meta::{FileStore, MetaStore};
use halfmoon_wire::NodeId;
use rcgen::{CertificateParams, KeyPair};
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

use super::*;

/// A directory with a self-signed certificate for 127.0.0.1.
struct Identity(tempfile::TempDir);

impl Identity {
    fn new() -> Self {
        let identity = Self(tempfile::tempdir().unwrap());
        identity.renew();
        identity
    }

    /// Replaces the certificate by another one.
    fn renew(&self) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap().pem();
        let files = [("ca.pem", &certificate), ("cert.pem", &certificate)];
        for (name, text) in files.into_iter().chain([("key.pem", &key.serialize_pem())]) {
            std::fs::write(self.0.path().join(name), text).unwrap();
        }
    }

    fn certificates(&self) -> Option<Certificates> {
        Some(Certificates::open(self.0.path()).unwrap())
    }

    /// Connects to a server that must prove that it has this identity.
    fn connect(&self, address: SocketAddr) -> StreamOwned<ClientConnection, TcpStream> {
        let config = halfmoon_tls::https_client(Some(&self.0.path().join("ca.pem"))).unwrap();
        let client = ClientConnection::new(config, ServerName::from(address.ip())).unwrap();
        StreamOwned::new(client, TcpStream::connect(address).unwrap())
    }

    fn send(&self, address: SocketAddr, request: &[u8]) -> std::io::Result<String> {
        let (mut stream, mut answer) = (self.connect(address), String::new());
        stream.write_all(request)?;
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    }
}

fn echo(command: Command) {
    let Command::Invoke(invoke, reply) = command else { panic!("{command:?}") };
    reply.send(ended(Ended::Returned(invoke.input.into()))).unwrap();
}

#[test]
fn requests_over_tls_are_answered_and_others_are_refused() {
    let identity = Identity::new();
    let setup = Setup { certificates: identity.certificates(), ..Setup::default() };
    let fixture = Fixture::start(setup, echo);
    let address = fixture.addresses().http;
    // A client that sends nothing does not keep others waiting.
    let _silent = fixture.connect();
    let long = "x".repeat(100_000);
    for input in ["in", &long] {
        let answer = identity.send(address, &request("POST", INVOKE, "", input)).unwrap();
        assert_eq!(Answer::parse(&answer).body, input);
    }

    // The answer to a refused request arrives, though the client is still sending.
    let large = "x".repeat(9 * 1024 * 1024);
    let answer = identity.send(address, &request("POST", INVOKE, "", &large)).unwrap();
    assert_eq!(Answer::parse(&answer).status, 413);

    let plain = fixture.send("POST", INVOKE, "", "in");
    assert_eq!((plain.status, plain.code().as_str()), (400, "needs_tls"));
    assert!(plain.body.contains("https://"), "{}", plain.body);
}

#[tokio::test]
async fn a_client_chooses_http2_in_the_handshake_and_is_refused_without_tls() {
    let identity = Identity::new();
    let setup = Setup { certificates: identity.certificates(), ..Setup::default() };
    let fixture = Fixture::start(setup, echo);
    let address = fixture.addresses().http;
    let connect = async || tokio::net::TcpStream::connect(address).await.unwrap();

    let mut config = halfmoon_tls::https_client(Some(&identity.0.path().join("ca.pem"))).unwrap();
    Arc::make_mut(&mut config).alpn_protocols = vec![b"http/1.1".to_vec(), b"h2".to_vec()];
    let connector = tokio_rustls::TlsConnector::from(config);
    let socket = connector.connect(address.ip().into(), connect().await).await.unwrap();
    let (client, long) = (http2::Client::over(socket).await, "x".repeat(2 << 20));
    assert!(client.call(long.clone()).whole().await.unwrap().body == long);

    let plain = http2::Client::over(connect().await).await;
    assert_eq!(plain.call("in").whole().await.unwrap().code(), "needs_tls");
}

#[test]
fn the_connection_of_a_client_that_does_not_begin_tls_in_time_is_closed() {
    let identity = Identity::new();
    let limits = Limits { head: Duration::from_millis(1), ..Limits::default() };
    let setup = Setup { certificates: identity.certificates(), limits, ..Setup::default() };

    let fixture = Fixture::start(setup, echo);
    for begin in [&b""[..], &[22, 3, 1]] {
        let mut stream = fixture.connect();
        stream.write_all(begin).unwrap();
        // The end may come as a reset, because what was sent is not read.
        stream.read_to_end(&mut Vec::new()).ok();
    }
}

#[test]
fn a_new_certificate_counts_from_the_next_connection_on() {
    let identity = Identity::new();
    let setup = Setup { certificates: identity.certificates(), ..Setup::default() };
    let fixture = Fixture::start(setup, echo);
    let address = fixture.addresses().http;
    let health = request("GET", "/healthz", "", "");

    // This client trusts the old certificate only.
    let old = Identity::new();
    std::fs::copy(identity.0.path().join("ca.pem"), old.0.path().join("ca.pem")).unwrap();
    assert!(old.send(address, &health).is_ok());

    identity.renew();
    assert!(identity.send(address, &health).unwrap().starts_with("HTTP/1.1 200"));
    assert!(old.send(address, &health).is_err());
}

#[test]
fn an_engine_asks_another_one_over_tls_only_if_the_other_proves_its_identity() {
    let (own, foreign) = (Identity::new(), Identity::new());
    let directory = tempfile::tempdir().unwrap();
    let meta: Arc<dyn MetaStore> = Arc::new(FileStore::open(directory.path()).unwrap());
    let engine = |number: u32, identity: &Identity| {
        let certificates = identity.certificates();
        let peers = Peers::new(Arc::clone(&meta), 7, NodeId(number));
        let peers = peers.with_certificates(own.certificates());
        let setup = Setup { peers, certificates, ..Setup::default() };
        let fixture = Fixture::start(setup, move |command| match (number, command) {
            // The id of each invocation is the number of the engine that has it.
            (20, Command::Status(InstanceId(id), reply)) => {
                let engine = NodeId(u32::try_from(id).unwrap());
                reply.send(RootStatus::Elsewhere { engine, function: None }).unwrap();
            }
            (21, Command::Status(_, reply)) => {
                let (function, error) = ("f".into(), "a bug".into());
                reply.send(RootStatus::Parked { function, attempts: 3, error }).unwrap();
            }
            other => panic!("{other:?}"),
        });

        fixture.publish(&*meta, number);
        fixture
    };

    let (first, _second, _foreign) = (engine(20, &own), engine(21, &own), engine(22, &foreign));
    let show = |id: u32| {
        let request = request("GET", &format!("/v1/invocations/{id:x}"), "", "");
        Answer::parse(&own.send(first.addresses().http, &request).unwrap()).json()
    };
    assert_eq!(show(21)["status"], "parked");
    let trouble = show(22)["trouble"].to_string();
    assert!(trouble.contains("does not prove"), "{trouble}");
}
