//! A payment provider for trying the billing service. It speaks HTTPS, wants the key in `API_KEY`, and
//! declines the card `empty`.
//!
//! It writes its certificate to the file that its argument names. Then it prints its address, and a line of
//! JSON for everything that it does.
#![expect(clippy::print_stdout, reason = "the output is the provider's books")]

use std::collections::HashMap;
use std::sync::Arc;

use anyhow::Context as _;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::{Json, Router};
use rustls::pki_types::PrivateKeyDer;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

struct Provider {
    authorization: String,
    /// The answers, by path and idempotency key.
    answers: Mutex<HashMap<(String, String), Value>>,
}

/// Answers `/charges`, `/refunds` and `/reminders`. A request that comes again gets its first answer.
async fn act(
    State(provider): State<Arc<Provider>>,
    Path(path): Path<String>,
    headers: HeaderMap,
    Json(body): Json<Value>,
) -> Result<Json<Value>, StatusCode> {
    let header = |name| headers.get(name).and_then(|value| value.to_str().ok());
    if header("authorization") != Some(&provider.authorization) {
        return Err(StatusCode::UNAUTHORIZED);
    }
    let key = header("idempotency-key").ok_or(StatusCode::BAD_REQUEST)?;

    let mut answers = provider.answers.lock().await;
    let answer = answers.entry((path.clone(), key.to_owned())).or_insert_with(|| {
        let paid = body["card"] != "empty";
        let entry = json!({"act": path, "invoice": key, "cents": body["cents"], "paid": paid});
        println!("{entry}");
        entry
    });
    Ok(Json(answer.clone()))
}

struct TlsListener(TcpListener, TlsAcceptor);

impl axum::serve::Listener for TlsListener {
    type Io = TlsStream<TcpStream>;
    type Addr = std::net::SocketAddr;

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        loop {
            let (stream, address) = axum::serve::Listener::accept(&mut self.0).await;
            if let Ok(stream) = self.1.accept(stream).await {
                return (stream, address);
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<Self::Addr> {
        self.0.local_addr()
    }
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let file = std::env::args().nth(1).context("name a file for the certificate")?;
    let authorization = format!("Bearer {}", std::env::var("API_KEY").context("API_KEY")?);

    let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()])?;
    std::fs::write(file, own.cert.pem())?;
    let key = PrivateKeyDer::Pkcs8(own.signing_key.serialize_der().into());
    let tls = rustls::ServerConfig::builder_with_provider(halfmoon_tls::provider());
    let tls = tls.with_safe_default_protocol_versions()?.with_no_client_auth();
    let tls = tls.with_single_cert(vec![own.cert.into()], key)?;

    let listener = TcpListener::bind("127.0.0.1:0").await?;
    println!("https://{}", listener.local_addr()?);
    let provider = Arc::new(Provider { authorization, answers: Mutex::default() });
    let routes = Router::new().route("/{path}", axum::routing::post(act)).with_state(provider);
    Ok(axum::serve(TlsListener(listener, Arc::new(tls).into()), routes).await?)
}
