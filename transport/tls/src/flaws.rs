//! Checks a certificate as a peer with the same authorities would.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::UnixTime;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error, RootCertStore};

use crate::chain::Chain;
use crate::lanes::signature_verifier;
use crate::{LoadedCertificates, explain, provider};

/// A reason for which peers refuse a certificate.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Flaw {
    /// The certificate has expired, or an authority above it.
    #[error("{0}")]
    Expired(String),
    /// The certificate is not valid yet, or an authority above it.
    #[error("the certificate is not valid for another {0} s; compare the clocks")]
    NotValidYet(u64),
    /// The certificate depends on a key or a signature that no node can check.
    #[error("{0}")]
    Unsupported(String),
    /// `crl.pem` has the certificate.
    #[error("the certificate was revoked")]
    Revoked,
    /// The certificate does not lead to an authority in `ca.pem`, or is not for servers and clients.
    #[error("a peer would refuse this node: {0}")]
    Untrusted(String),
}

impl LoadedCertificates {
    /// The reasons for which a peer with the same `ca.pem` and `crl.pem` refuses this certificate.
    #[must_use]
    pub fn flaws(&self, now: SystemTime) -> Vec<Flaw> {
        let Some(chain) = Chain::of(&self.chain, &self.ca_certificates) else {
            return vec![Flaw::Untrusted("its certificate is damaged".to_owned())];
        };

        let mut flaws = Vec::new();
        let (begins, expiry) = (chain.begins(), chain.expiry());
        if expiry.ends <= now {
            flaws.extend(expiry.warning("the certificate", now).map(Flaw::Expired));
        } else if now < begins {
            let wait = begins.duration_since(now).unwrap_or_default();
            flaws.push(Flaw::NotValidYet(wait.as_secs() + 1));
        }

        // All else is checked at a time at which the chain is valid, so that one flaw does not hide another.
        match self.verify(now.max(begins).min(expiry.ends)) {
            Ok(()) => {}
            // There is no such time.
            Err(Error::InvalidCertificate(CertificateError::Expired)) if !flaws.is_empty() => {}
            Err(Error::InvalidCertificate(CertificateError::Revoked)) => flaws.push(Flaw::Revoked),
            Err(error) => {
                let untrusted = || Flaw::Untrusted(explain(&error));
                flaws.push(chain.unsupported().map_or_else(untrusted, Flaw::Unsupported));
            }
        }
        flaws
    }

    /// Checks the certificate as that of a client, and as that of a server.
    fn verify(&self, time: SystemTime) -> Result<(), Error> {
        let time = UnixTime::since_unix_epoch(time.duration_since(UNIX_EPOCH).unwrap_or_default());
        let (own, intermediates) =
            self.chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let mut trusted = RootCertStore::empty();
        trusted.add_parsable_certificates(self.ca_certificates.iter().cloned());
        let trusted = Arc::new(trusted);

        let verifier = signature_verifier(&trusted, self.revoked.clone())?;
        verifier.verify_client_cert(own, intermediates, time)?;
        let own = ParsedCertificate::try_from(own)?;
        let algorithms = provider().signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&own, &trusted, intermediates, time, algorithms)
    }
}
