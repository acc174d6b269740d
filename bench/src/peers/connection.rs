//! Connections to other systems. They speak just enough of each system's protocol to append a record or to
//! call a function, and to learn that this is done.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use halfmoon_cluster::http::{Call, Client};
use hyper::Method;
use serde_json::json;
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
};
use tokio::net::{TcpStream, UnixStream};

use super::Peer;

/// How long a request to etcd may take.
const ETCD_WITHIN: Duration = Duration::from_secs(30);
/// The subject at which a NATS client gets its answers.
const INBOX: &str = "_INBOX.bench";
/// The number of objects that functions of Restate read and write.
const OBJECTS: u64 = 2000;

/// The key of the next record in etcd. Each record has a key of its own.
static NEXT_KEY: AtomicU64 = AtomicU64::new(0);

/// A connection to another system.
pub(super) enum Connection {
    Redis(Socket),
    Postgres(Socket),
    Etcd(Box<Client>),
    Nats(Socket),
    Restate(Socket),
}

/// Where a system listens.
#[derive(Clone, Debug)]
pub(crate) enum Address {
    Tcp(SocketAddr),
    /// A Unix domain socket.
    File(PathBuf),
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<S: AsyncRead + AsyncWrite + Send + Unpin> Stream for S {}

/// A connection that is read line by line, or in pieces of a known length.
pub(crate) struct Socket(BufReader<Box<dyn Stream>>);

impl Connection {
    /// Prepares a new server: creates the stream or table for records if the system needs one. Then appends a
    /// record or calls a function, to see whether the server works.
    pub(super) async fn prepare(peer: Peer, address: &Address) -> anyhow::Result<()> {
        match Self::open_socket(peer, address).await? {
            Self::Postgres(mut socket) => {
                socket.query("CREATE TABLE IF NOT EXISTS log (record bytea)").await?;
            }
            Self::Nats(mut socket) => {
                let stream = json!({ "name": "bench", "subjects": ["log"], "storage": "file" });
                let answer = socket
                    .nats_request("$JS.API.STREAM.CREATE.bench", stream.to_string().as_bytes())
                    .await?;
                anyhow::ensure!(!answer.contains("\"error\""), "{answer}");
            }
            Self::Restate(mut socket) => return socket.post("/bench/nothing", "0").await,
            Self::Redis(_) | Self::Etcd(_) => {}
        }
        Self::open(peer, address).await?.append(b"first").await
    }

    /// Connects a client, and prepares it for its requests.
    pub(super) async fn open(peer: Peer, address: &Address) -> anyhow::Result<Self> {
        let mut connection = Self::open_socket(peer, address).await?;
        if let Self::Postgres(socket) = &mut connection {
            socket.query("PREPARE append AS INSERT INTO log VALUES ($1)").await?;
        }
        Ok(connection)
    }

    async fn open_socket(peer: Peer, address: &Address) -> anyhow::Result<Self> {
        // The HTTP client for etcd opens its own socket.
        if let (Peer::Etcd, Address::Tcp(address)) = (peer, address) {
            return Ok(Self::Etcd(Box::new(Client::new(*address))));
        }

        let mut socket = Socket::connect(address).await?;
        Ok(match peer {
            Peer::Redis => Self::Redis(socket),
            Peer::Postgres => {
                socket.log_in().await?;
                Self::Postgres(socket)
            }
            Peer::Etcd => anyhow::bail!("etcd has no socket in the file system"),
            Peer::Nats => {
                let hello = format!("CONNECT {{\"verbose\":false}}\r\nSUB {INBOX} 1\r\n");
                socket.0.write_all(hello.as_bytes()).await?;
                Self::Nats(socket)
            }
            Peer::Restate => Self::Restate(socket),
        })
    }

    /// Calls the Restate handler that does the same work as Halfmoon's `function`.
    pub(super) async fn call(&mut self, function: &str, seed: u64) -> anyhow::Result<()> {
        let Self::Restate(socket) = self else {
            anyhow::bail!("this system does not run functions")
        };
        let key = format!("idempotency-key: {seed:x}\r\n");
        let (path, headers) = match function {
            "nothing" => ("/bench/nothing".to_owned(), key),
            // The name of a workflow is its key.
            "steps" => (format!("/steps/{seed:x}/run"), String::new()),
            _ => (format!("/values/{}/{function}", seed % OBJECTS), key),
        };
        socket.post_with(&path, &headers, "0").await
    }

    /// Appends a record, and waits until the system says that it is durable.
    pub(super) async fn append(&mut self, record: &[u8]) -> anyhow::Result<()> {
        match self {
            Self::Redis(socket) => {
                // The command `XADD log * r RECORD`, with the length of each word before it.
                let head = format!(
                    "*5\r\n$4\r\nXADD\r\n$3\r\nlog\r\n$1\r\n*\r\n$1\r\nr\r\n${}\r\n",
                    record.len()
                );
                socket.0.write_all(&[head.as_bytes(), record, b"\r\n"].concat()).await?;
                // The answer is the id of the record, after its length.
                let answer = socket.line().await?;
                let length = answer.strip_prefix('$').and_then(|length| length.parse().ok());
                let Some(length) = length else { anyhow::bail!("XADD: {answer}") };
                socket.piece(length).await.map(drop)
            }
            Self::Postgres(socket) => {
                // A `bytea` literal consists of hexadecimal digits.
                let digits: String = record.iter().map(|byte| format!("{byte:02x}")).collect();
                socket.query(&format!("EXECUTE append('\\x{digits}')")).await
            }
            Self::Etcd(client) => {
                let key = STANDARD.encode(NEXT_KEY.fetch_add(1, Ordering::Relaxed).to_be_bytes());
                let body = json!({ "key": key, "value": STANDARD.encode(record) }).to_string();
                let put = Call {
                    method: Method::POST,
                    path: "/v3/kv/put",
                    headers: &[("content-type", "application/json")],
                    body: Bytes::from(body),
                    timeout: ETCD_WITHIN,
                };
                let answer = client.send(put).await?;
                anyhow::ensure!(answer.status == 200, "put: {:?}", answer.body);
                Ok(())
            }
            Self::Nats(socket) => {
                let answer = socket.nats_request("log", record).await?;
                anyhow::ensure!(!answer.contains("\"error\""), "{answer}");
                Ok(())
            }
            Self::Restate(_) => anyhow::bail!("this system does not store records"),
        }
    }
}

impl Socket {
    pub(crate) async fn connect(address: &Address) -> anyhow::Result<Self> {
        let stream: Box<dyn Stream> = match address {
            Address::Tcp(address) => {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Box::new(stream)
            }
            Address::File(path) => Box::new(UnixStream::connect(path).await?),
        };
        Ok(Self(BufReader::new(stream)))
    }

    /// Sends JSON over HTTP, and waits for the answer. Fails unless its status is 2xx.
    pub(super) async fn post(&mut self, path: &str, body: &str) -> anyhow::Result<()> {
        self.post_with(path, "", body).await
    }

    /// Like [`Self::post`]. `headers` has further lines of the request, with their ends.
    async fn post_with(&mut self, path: &str, headers: &str, body: &str) -> anyhow::Result<()> {
        let length = body.len();
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: bench\r\ncontent-type: application/json\r\n{headers}\
             content-length: {length}\r\n\r\n{body}"
        );
        self.0.write_all(request.as_bytes()).await?;

        let status = self.line().await?;
        let mut length = 0;
        loop {
            let header = self.line().await?.to_ascii_lowercase();
            if header.is_empty() {
                break;
            }
            anyhow::ensure!(
                !header.starts_with("transfer-encoding"),
                "chunked responses are not supported"
            );
            if let Some(text) = header.strip_prefix("content-length:") {
                length = text.trim().parse()?;
            }
        }

        let mut answer = vec![0; length];
        self.0.read_exact(&mut answer).await?;

        let is_success = status.split(' ').nth(1).is_some_and(|code| code.starts_with('2'));
        anyhow::ensure!(is_success, "{path}: {status}: {}", String::from_utf8_lossy(&answer));
        Ok(())
    }

    /// Reads the next line. Returns it without the line break.
    async fn line(&mut self) -> anyhow::Result<String> {
        let mut line = String::new();
        let read = self.0.read_line(&mut line).await?;
        anyhow::ensure!(read > 0, "the connection was closed");
        Ok(line.trim_end().to_owned())
    }

    /// Reads a piece of this length, and the line break after it.
    async fn piece(&mut self, length: usize) -> anyhow::Result<Vec<u8>> {
        let mut piece = vec![0; length + 2];
        self.0.read_exact(&mut piece).await?;
        piece.truncate(length);
        Ok(piece)
    }

    /// Writes a range of a string in Redis.
    pub(super) async fn set_range(
        &mut self,
        key: u64,
        offset: u64,
        bytes: &[u8],
    ) -> anyhow::Result<()> {
        let (key, offset) = (key.to_string(), offset.to_string());
        let mut command = b"*4\r\n".to_vec();
        for word in [b"SETRANGE", key.as_bytes(), offset.as_bytes(), bytes] {
            command.extend([format!("${}\r\n", word.len()).as_bytes(), word, b"\r\n"].concat());
        }
        self.0.write_all(&command).await?;
        let answer = self.line().await?;
        anyhow::ensure!(answer.starts_with(':'), "SETRANGE: {answer}");
        Ok(())
    }

    /// Publishes a message over NATS, and returns the answer.
    async fn nats_request(&mut self, subject: &str, payload: &[u8]) -> anyhow::Result<String> {
        let head = format!("PUB {subject} {INBOX} {}\r\n", payload.len());
        self.0.write_all(&[head.as_bytes(), payload, b"\r\n"].concat()).await?;
        loop {
            let line = self.line().await?;
            match line.split(' ').collect::<Vec<_>>()[..] {
                ["MSG", .., length] => {
                    let answer = self.piece(length.parse()?).await?;
                    return Ok(String::from_utf8_lossy(&answer).into_owned());
                }
                ["PING"] => self.0.write_all(b"PONG\r\n").await?,
                ["-ERR", ..] => anyhow::bail!("{line}"),
                _ => {}
            }
        }
    }

    /// Begins a session with `PostgreSQL`, in version 3 of its protocol.
    pub(crate) async fn log_in(&mut self) -> anyhow::Result<()> {
        const VERSION_3: u32 = 3 << 16;
        let names = b"user\0postgres\0database\0postgres\0\0";
        let length = u32::try_from(names.len() + 8)?;
        let hello = [&length.to_be_bytes()[..], &VERSION_3.to_be_bytes(), names].concat();
        self.0.write_all(&hello).await?;
        self.until_ready().await
    }

    /// Runs a statement of `PostgreSQL`.
    pub(crate) async fn query(&mut self, statement: &str) -> anyhow::Result<()> {
        let length = u32::try_from(statement.len() + 5)?;
        let query = [b"Q", &length.to_be_bytes()[..], statement.as_bytes(), b"\0"].concat();
        self.0.write_all(&query).await?;
        self.until_ready().await
    }

    /// Reads the answers of `PostgreSQL` until it is ready for the next statement.
    async fn until_ready(&mut self) -> anyhow::Result<()> {
        const ERROR: u8 = b'E';
        const READY: u8 = b'Z';

        let mut failure = None;
        loop {
            let kind = self.0.read_u8().await?;
            // The length includes its own four bytes.
            let length = self.0.read_u32().await?;
            let mut body = vec![0; length.saturating_sub(4) as usize];
            self.0.read_exact(&mut body).await?;
            match kind {
                ERROR => failure = Some(String::from_utf8_lossy(&body).replace('\0', " ")),
                READY => break,
                _ => {}
            }
        }
        match failure {
            Some(failure) => Err(anyhow::anyhow!("{failure}")),
            None => Ok(()),
        }
    }
}
