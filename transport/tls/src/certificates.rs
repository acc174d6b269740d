//! Reads the certificates of a node or user, and makes settings for TLS connections from them.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use rustls::client::WebPkiServerVerifier;
use rustls::crypto::ring::kx_group::{SECP256R1, SECP384R1, X25519};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, Error, RootCertStore, ServerConfig};

use crate::chain::{Chain, Expiry};
use crate::files::{
    AUTHORITY, CERTIFICATE, KEY, REVOKED, read_certificates, read_key, read_revoked, unusable,
};
use crate::lanes::LaneConfig;
use crate::name::{Content, Name};
use crate::{TlsError, WatchedFiles, renewal};

/// The name of HTTP/1.1 in the handshake of TLS (ALPN).
pub const ALPN_HTTP1: &[u8] = b"http/1.1";
/// The name of HTTP/2 there.
pub const ALPN_HTTP2: &[u8] = b"h2";

/// The certificates in a directory, as they are now.
#[derive(Clone)]
pub struct Certificates {
    directory: PathBuf,
    loaded: Arc<WatchedFiles<LoadedCertificates>>,
    /// The name that a new certificate must have, if there is one.
    holder: Arc<OnceLock<String>>,
}

/// The certificates that were chosen for this process, if any.
static CHOSEN: OnceLock<Certificates> = OnceLock::new();

impl Certificates {
    /// Reads the files in a directory.
    pub fn open(directory: &Path) -> Result<Self, TlsError> {
        let files = [AUTHORITY, CERTIFICATE, KEY, REVOKED].map(|name| directory.join(name));
        let holder = Arc::<OnceLock<String>>::default();
        let read_again = {
            let (directory, holder) = (directory.to_owned(), Arc::clone(&holder));
            move |old: &LoadedCertificates| {
                let holder = holder.get().map(String::as_str);
                renewal::read_again(&directory, old, holder, SystemTime::now())
            }
        };
        let read = || LoadedCertificates::read(directory);
        let loaded = Arc::new(WatchedFiles::new(files.into(), read, read_again)?);
        Ok(Self { directory: directory.to_owned(), loaded, holder })
    }

    /// From now on, only a certificate for this node replaces the one in use. Only the first call has an
    /// effect.
    pub fn require_holder(&self, node: &str) {
        self.holder.get_or_init(|| node.to_owned());
    }

    /// The directory with the files.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The files as they are now. Call this for each new connection.
    #[must_use]
    pub fn current(&self) -> Arc<LoadedCertificates> {
        self.loaded.current()
    }

    /// Chooses these certificates for all connections of this process. Only the first call has an effect.
    pub fn choose(self) {
        CHOSEN.get_or_init(|| self);
    }

    /// The certificates that were chosen for this process. `None`: its connections are not encrypted.
    #[must_use]
    pub fn chosen() -> Option<Self> {
        CHOSEN.get().cloned()
    }
}

impl fmt::Debug for Certificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Certificates").finish_non_exhaustive()
    }
}

/// The content of the files, and the settings that were made from it.
pub struct LoadedCertificates {
    /// The certificate, and then the intermediate certificates that lead to its authority.
    pub chain: Vec<CertificateDer<'static>>,
    /// The private key of the certificate.
    pub key: PrivateKeyDer<'static>,
    /// The content of `ca.pem`: the authorities that are trusted to sign the certificates of peers.
    pub ca_certificates: Vec<CertificateDer<'static>>,
    /// The content of `crl.pem`.
    pub(crate) revoked: Vec<CertificateRevocationListDer<'static>>,
    https_server: Arc<ServerConfig>,
    https_server_with_http2: Arc<ServerConfig>,
    https_client: Arc<ClientConfig>,
    /// What the certificate says; `None` if it is damaged.
    content: Option<Content>,
    /// `None`: the certificate names no cluster, or several.
    lanes: Option<LaneConfig>,
}

impl LoadedCertificates {
    pub(crate) fn read(directory: &Path) -> Result<Self, TlsError> {
        let ca_certificates = read_certificates(&directory.join(AUTHORITY))?;
        let revoked = read_revoked(&directory.join(REVOKED))?;
        let chain = read_certificates(&directory.join(CERTIFICATE))?;
        let key = read_key(directory.join(KEY))?;
        Self::new(directory, ca_certificates, revoked, chain, key)
    }

    /// Makes the settings from the content of the files. Errors name the files in `directory`.
    pub(crate) fn new(
        directory: &Path,
        ca_certificates: Vec<CertificateDer<'static>>,
        revoked: Vec<CertificateRevocationListDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
    ) -> Result<Self, TlsError> {
        let trusted = Arc::new(trusted_in(&directory.join(AUTHORITY), &ca_certificates)?);
        if let Some(why) = Chain::of(&chain, &[]).and_then(|own| own.unsupported_own_key()) {
            return Err(TlsError::Wrong { path: directory.join(CERTIFICATE), why });
        }

        // The settings for HTTPS, and then those for lanes.
        let mut https_server = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .and_then(|versions| {
                versions.with_no_client_auth().with_single_cert(chain.clone(), key.clone_key())
            })
            .map_err(|error| unusable(directory.join(CERTIFICATE), &error))?;
        https_server.alpn_protocols = vec![ALPN_HTTP1.to_vec()];
        let mut with_http2 = https_server.clone();
        with_http2.alpn_protocols.insert(0, ALPN_HTTP2.to_vec());

        let https_client = client_that_trusts(Arc::clone(&trusted), revoked.clone())
            .map_err(|error| unusable(directory.join(REVOKED), &error))?;

        let content = chain.first().and_then(Content::of);
        let lanes = match content.as_ref().and_then(Content::cluster) {
            Some(cluster) => {
                let lanes = LaneConfig::new(&trusted, revoked.clone(), &chain, &key, cluster);
                Some(lanes.map_err(|error| unusable(directory.join(CERTIFICATE), &error))?)
            }
            None => None,
        };

        Ok(Self {
            chain,
            key,
            ca_certificates,
            revoked,
            https_server: Arc::new(https_server),
            https_server_with_http2: Arc::new(with_http2),
            https_client,
            content,
            lanes,
        })
    }

    /// What the certificate says; `None` if it is damaged.
    #[must_use]
    pub const fn content(&self) -> Option<&Content> {
        self.content.as_ref()
    }

    /// When the certificate expires, or an authority above it; `None` if the certificate is damaged.
    #[must_use]
    pub fn expiry(&self) -> Option<Expiry> {
        Chain::of(&self.chain, &self.ca_certificates).map(|chain| chain.expiry())
    }

    /// The settings for lanes between the nodes of a cluster.
    ///
    /// # Errors
    /// The certificate does not name one cluster.
    pub fn lanes(&self) -> Result<&LaneConfig, TlsError> {
        self.lanes.as_ref().ok_or_else(|| {
            let why = "the certificate of this node does not name one cluster: `halfmoon cert issue` \
                       makes one that does";
            TlsError::Refused(why.to_owned())
        })
    }

    /// Returns the name that another node of the same cluster must have in its certificate. `node` is the
    /// node's role and number, such as `engine-21`. `None` if this certificate does not name one cluster.
    #[must_use]
    pub fn name_of(&self, node: &str) -> Option<ServerName<'static>> {
        let name = Name::new(node, self.content.as_ref()?.cluster()?).ok()?;
        ServerName::try_from(name.to_string()).ok()
    }

    /// The settings for a server that clients reach by HTTPS. Clients need no certificate.
    #[must_use]
    pub fn https_server(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.https_server)
    }

    /// Like [`Self::https_server`], for a server that also speaks HTTP/2, and prefers it.
    #[must_use]
    pub fn https_server_with_http2(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.https_server_with_http2)
    }

    /// The settings for a client that trusts the authority of the cluster.
    #[must_use]
    pub fn https_client(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.https_client)
    }
}

impl fmt::Debug for LoadedCertificates {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoadedCertificates").finish_non_exhaustive()
    }
}

/// The cryptographic algorithms that all connections use.
#[must_use]
#[expect(deprecated, reason = "the successor takes minutes to build")]
pub fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: OnceLock<Arc<CryptoProvider>> = OnceLock::new();
    Arc::clone(PROVIDER.get_or_init(|| {
        // X25519 comes first. The library prefers SECP384R1, which takes some ten times as long.
        let kx_groups = vec![X25519, SECP256R1, SECP384R1];
        Arc::new(CryptoProvider { kx_groups, ..ring::default_provider() })
    }))
}

/// Creates the settings for a client without a certificate of its own. The client trusts the authorities in
/// `ca_file`. Without a file, it trusts the public ones that this machine knows.
pub fn https_client(ca_file: Option<&Path>) -> Result<Arc<ClientConfig>, TlsError> {
    let trusted = match ca_file {
        Some(file) => trusted_in(file, &read_certificates(file)?)?,
        None => public_authorities()?,
    };
    client_that_trusts(Arc::new(trusted), Vec::new())
        .map_err(|error| TlsError::Refused(error.to_string()))
}

/// Creates the settings for a client that trusts these authorities, except for revoked certificates.
fn client_that_trusts(
    trusted: Arc<RootCertStore>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
) -> Result<Arc<ClientConfig>, Error> {
    let verifier = WebPkiServerVerifier::builder_with_provider(trusted, provider())
        .with_crls(revoked)
        .only_check_end_entity_revocation()
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| Error::General(error.to_string()))?;
    let versions =
        ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions()?;
    Ok(Arc::new(versions.with_webpki_verifier(verifier).with_no_client_auth()))
}

/// The public authorities that this machine knows.
fn public_authorities() -> Result<RootCertStore, TlsError> {
    let list = rustls_native_certs::load_native_certs();
    let mut trusted = RootCertStore::empty();
    // The list may have certificates that are too old to be read. These are left out.
    let (added, _) = trusted.add_parsable_certificates(list.certs);
    if added == 0 {
        let why = list.errors.first().map_or("it is empty".to_owned(), ToString::to_string);
        return Err(TlsError::NoPublicAuthorities(why));
    }
    Ok(trusted)
}

/// The authorities with these certificates, which were read from `file`.
fn trusted_in(
    file: &Path,
    certificates: &[CertificateDer<'static>],
) -> Result<RootCertStore, TlsError> {
    let mut trusted = RootCertStore::empty();
    for certificate in certificates {
        trusted.add(certificate.clone()).map_err(|error| unusable(file.to_owned(), &error))?;
    }
    Ok(trusted)
}

#[cfg(test)]
mod tests {
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    /// Writes a certificate that is its own authority, and its key.
    fn write_files(directory: &Path, name: &str) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec![name.to_owned()]).unwrap();
        let certificate = params.self_signed(&key).unwrap().pem();
        std::fs::write(directory.join(AUTHORITY), &certificate).unwrap();
        // Some editors write a byte order mark, and CRLF line endings.
        let as_edited = format!("\u{feff}{}", certificate.replace('\n', "\r\n"));
        std::fs::write(directory.join(CERTIFICATE), as_edited).unwrap();
        std::fs::write(directory.join(KEY), key.serialize_pem()).unwrap();
    }

    #[test]
    fn an_error_names_the_file_that_cannot_be_used() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path();
        let error = || Certificates::open(directory).unwrap_err().to_string();
        assert!(error().contains("cannot read") && error().contains(AUTHORITY), "{}", error());

        write_files(directory, "a");
        let other = tempfile::tempdir().unwrap();
        write_files(other.path(), "b");
        std::fs::copy(other.path().join(KEY), directory.join(KEY)).unwrap();
        assert!(error().contains("its key is not the one in key.pem"), "{}", error());

        std::fs::copy(directory.join(CERTIFICATE), directory.join(KEY)).unwrap();
        assert!(error().contains("key.pem holds no private key"), "{}", error());
        std::fs::write(directory.join(CERTIFICATE), "nonsense").unwrap();
        assert!(error().contains("cert.pem holds no certificate"), "{}", error());
    }

    #[test]
    fn new_certificates_are_in_use_once_all_their_files_are_there() {
        let (old, new) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        write_files(old.path(), "host");
        write_files(new.path(), "host");
        let certificates = Certificates::open(old.path()).unwrap();
        let first = certificates.current().chain.clone();
        for file in [AUTHORITY, CERTIFICATE, KEY] {
            assert_eq!(certificates.current().chain, first, "{file} is still the old one");
            std::fs::copy(new.path().join(file), old.path().join(file)).unwrap();
        }
        assert_ne!(certificates.current().chain, first);
    }
}
