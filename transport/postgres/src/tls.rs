//! Encrypted connections, with the checks that `sslmode` asks for.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{
    WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
};
use tokio_postgres_rustls::MakeRustlsConnect;

use crate::certificate::Certificate;

/// What is checked of the server's certificate. Each includes the ones before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Check {
    Nothing,
    /// A trusted authority has signed it.
    Authority,
    /// It names the host.
    Name,
}

/// `authorities` names a file; `None` stands for the authorities of the machine.
pub(crate) fn connector(
    check: Check,
    authorities: Option<&str>,
) -> Result<MakeRustlsConnect, String> {
    let (mut roots, mut named) = (RootCertStore::empty(), Vec::new());
    if check >= Check::Authority {
        let certificates = read_authorities(authorities)?;
        named.extend(certificates.iter().filter(|_| authorities.is_some()).cloned());
        roots.add_parsable_certificates(certificates);
        if roots.is_empty() {
            return Err(format!("{} has no certificate", authorities.unwrap_or("this machine")));
        }
    }

    #[expect(deprecated, reason = "the successor of `ring` takes minutes to build")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(Verifier { check, roots, named, algorithms }))
        .with_no_client_auth();
    config.alpn_protocols = vec![b"postgresql".to_vec()];
    Ok(MakeRustlsConnect::new(config))
}

fn read_authorities(file: Option<&str>) -> Result<Vec<CertificateDer<'static>>, String> {
    let Some(file) = file else { return Ok(rustls_native_certs::load_native_certs().certs) };
    let text = std::fs::read(file).map_err(|error| {
        format!(
            "cannot read {file}: {error}; functions can read /etc, and what `sandbox_read` names"
        )
    })?;

    let text = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    let certificates = CertificateDer::pem_slice_iter(text).collect::<Result<_, _>>();
    certificates.map_err(|error| format!("{file} is not in the format PEM: {error}"))
}

#[derive(Debug)]
struct Verifier {
    check: Check,
    roots: RootCertStore,
    /// The certificates in the file that the address names. With these, the rules are those of libpq.
    named: Vec<CertificateDer<'static>>,
    algorithms: WebPkiSupportedAlgorithms,
}

fn of_version_1(certificate: &CertificateDer<'_>) -> Option<Certificate> {
    Certificate::parse(certificate).ok().filter(Certificate::is_of_version_1)
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if self.check == Check::Nothing {
            return Ok(ServerCertVerified::assertion());
        }

        if self.named.iter().any(|named| named == certificate) {
            Certificate::parse(certificate)?.check_time(now)?;
        } else if of_version_1(certificate).is_some() {
            return Err(Error::General(
                "the server's certificate is of X.509 version 1; sign it again with the extension \
                 subjectAltName, or add it to the file of sslrootcert"
                    .to_owned(),
            ));
        } else {
            let parsed = ParsedCertificate::try_from(certificate)?;
            let (roots, all) = (&self.roots, self.algorithms.all);
            verify_server_cert_signed_by_trust_anchor(&parsed, roots, intermediates, now, all)?;
        }

        let has_common_name =
            || Certificate::parse(certificate).is_ok_and(|it| it.has_common_name(name));
        if self.check == Check::Name && (self.named.is_empty() || !has_common_name()) {
            if of_version_1(certificate).is_some() {
                return Err(CertificateError::NotValidForName.into());
            }
            verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = of_version_1(certificate) else {
            return verify_tls12_signature(message, certificate, signature, &self.algorithms);
        };
        let of_scheme = self.algorithms.mapping.iter().filter(|(it, _)| *it == signature.scheme);
        of_scheme
            .flat_map(|(_, algorithms)| *algorithms)
            .find_map(|it| it.verify_signature(old.key(), message, signature.signature()).ok())
            .map(|()| HandshakeSignatureValid::assertion())
            .ok_or_else(|| CertificateError::BadSignature.into())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let Some(old) = of_version_1(certificate) else {
            return verify_tls13_signature(message, certificate, signature, &self.algorithms);
        };
        let key = old.key_with_algorithm()?;
        verify_tls13_signature_with_raw_key(message, &key, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
