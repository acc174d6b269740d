//! The certificates that a node or a person has, from a directory with these files:
//!
//! | file | holds |
//! |---|---|
//! | `ca.pem` | the authority that signs the certificates of a cluster |
//! | `cert.pem` | the certificate, and the intermediate certificates that lead to the authority |
//! | `key.pem` | the certificate's private key |
//! | `crl.pem` | lists of revoked certificates; this file is optional |
//!
//! The files may change while a node runs. A connection uses them as they are when it begins, unless they
//! are worse than those in use. With [`WatchedFiles`], other files can be read again in the same way.

#![forbid(unsafe_code)]

mod authority;
mod certificates;
mod chain;
mod files;
mod flaws;
mod lanes;
mod name;
mod renewal;
mod watched_files;

use std::io;
use std::path::PathBuf;

pub use authority::{Authority, CertificateRequest};
pub use certificates::{
    ALPN_HTTP1, ALPN_HTTP2, Certificates, LoadedCertificates, https_client, provider,
};
pub use chain::Expiry;
pub use flaws::Flaw;
pub use lanes::{LaneConfig, Session, explain, is_refusal, tls_error};
pub use name::{BadName, Content, Name};
pub use rustls::Error;
pub use rustls::pki_types::{CertificateDer, PrivateKeyDer};
pub use watched_files::{Reread, WatchedFiles};

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The system does not let this process read a file.
    #[error("cannot read {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// A file does not hold what it should.
    #[error("{} holds no {what} in PEM format", path.display())]
    Lacks {
        /// The file.
        path: PathBuf,
        /// What it should hold.
        what: &'static str,
    },
    /// A file's content is of the right kind, but cannot be used.
    #[error("{} cannot be used: {why}", path.display())]
    Wrong {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The system does not let this process write a file.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The error of the system.
        source: io::Error,
    },
    /// What was asked for cannot be done. The text says why.
    #[error("{0}")]
    Refused(String),
    /// This machine has no list of public authorities.
    #[error("this machine has no list of public authorities: {0}; name the server's authority")]
    NoPublicAuthorities(String),
}
