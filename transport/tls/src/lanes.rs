//! TLS of lanes. Both sides show a certificate. Each checks that the other one's certificate was signed by a
//! trusted authority, and is for a node or user of the same cluster.

use std::io::{Read as _, Write as _};
use std::sync::Arc;

use halfmoon_wire::broken;
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{
    AlertDescription, CertificateError, ClientConfig, ClientConnection, Connection,
    DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore, ServerConfig,
    ServerConnection, SignatureScheme,
};

use crate::chain::SUPPORTED;
use crate::name::{Content, Name};
use crate::provider;

/// The versions of TLS that lanes use.
static VERSIONS: &[&rustls::SupportedProtocolVersion] = &[&rustls::version::TLS13];

/// The settings with which a node's lanes begin.
#[derive(Clone)]
pub struct LaneConfig {
    /// For lanes that the node dials.
    client: Arc<ClientConfig>,
    /// For lanes that a peer has dialled.
    server: Arc<ServerConfig>,
}

impl LaneConfig {
    /// The settings of a node with this certificate. `trusted` has the authorities that may sign certificates
    /// of peers, and `cluster` is the name of the node's cluster.
    pub(crate) fn new(
        trusted: &Arc<RootCertStore>,
        revoked: Vec<CertificateRevocationListDer<'static>>,
        chain: &[CertificateDer<'static>],
        key: &PrivateKeyDer<'static>,
        cluster: &str,
    ) -> Result<Self, Error> {
        let signature_verifier = signature_verifier(trusted, revoked)?;
        let cluster = cluster.to_owned();
        let verifier = Arc::new(PeerVerifier { cluster, signature_verifier });

        let mut client = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(VERSIONS)?
            .dangerous()
            .with_custom_certificate_verifier(Arc::clone(&verifier) as _)
            .with_client_auth_cert(chain.to_vec(), key.clone_key())?;
        // No session is resumed. Each lane begins with both certificates, so an expired one is refused.
        client.resumption = Resumption::disabled();
        client.enable_sni = false;

        let mut server = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(VERSIONS)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain.to_vec(), key.clone_key())?;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Self { client: Arc::new(client), server: Arc::new(server) })
    }

    /// Begins a session on the side that dials.
    pub fn dial(&self) -> Result<Session, Error> {
        // The name is neither sent nor checked: a lane is dialled by its address.
        let name = ServerName::try_from("peer.halfmoon").map_err(|_| Error::EncryptError)?;
        Ok(Session::new(ClientConnection::new(Arc::clone(&self.client), name)?.into()))
    }

    /// Begins a session on the side that was dialled.
    pub fn accept(&self) -> Result<Session, Error> {
        Ok(Session::new(ServerConnection::new(Arc::clone(&self.server))?.into()))
    }
}

/// Accepts certificates of these authorities, unless they are revoked.
pub(crate) fn signature_verifier(
    trusted: &Arc<RootCertStore>,
    revoked: Vec<CertificateRevocationListDer<'static>>,
) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    WebPkiClientVerifier::builder_with_provider(Arc::clone(trusted), provider())
        .with_crls(revoked)
        .only_check_end_entity_revocation()
        .allow_unknown_revocation_status()
        .build()
        .map_err(|error| Error::General(error.to_string()))
}

/// Accepts peers whose certificate is from a trusted authority, and for this node's cluster.
#[derive(Debug)]
struct PeerVerifier {
    /// This node's cluster.
    cluster: String,
    /// Checks everything but the cluster.
    signature_verifier: Arc<dyn ClientCertVerifier>,
}

impl PeerVerifier {
    /// Checks that a certificate names this node's cluster.
    fn check_cluster(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let names = names_in(certificate);
        let is_same = names.iter().any(|name| name.cluster() == self.cluster);
        if is_same || broken!(OtherClusterTrusted) {
            return Ok(());
        }
        let why = match names.first() {
            Some(name) => {
                OtherCluster::Named { theirs: name.to_string(), ours: self.cluster.clone() }
            }
            None => OtherCluster::Nameless,
        };
        Err(CertificateError::Other(OtherError(Arc::new(why))).into())
    }
}

/// Why a certificate of a trusted authority is refused.
#[derive(Debug, thiserror::Error)]
enum OtherCluster {
    #[error("its certificate is for {theirs}, which is not of the cluster {ours}")]
    Named { theirs: String, ours: String },
    #[error("its certificate names no node or user of a cluster")]
    Nameless,
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        // A node uses one certificate as a server and as a client. So a server's certificate is checked like
        // that of a client.
        self.verify_client_cert(end_entity, intermediates, now)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signature_verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signature_verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signature_verifier.supported_verify_schemes()
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.signature_verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let verified =
            self.signature_verifier.verify_client_cert(end_entity, intermediates, now)?;
        self.check_cluster(end_entity)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signature_verifier.verify_tls12_signature(message, certificate, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.signature_verifier.verify_tls13_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.signature_verifier.supported_verify_schemes()
    }
}

/// The nodes and users that a certificate names.
fn names_in(certificate: &CertificateDer<'_>) -> Vec<Name> {
    Content::of(certificate).map(|content| content.names).unwrap_or_default()
}

/// One end of an encrypted connection. It has no socket: the caller sends and receives the encrypted bytes.
pub struct Session(Connection);

impl Session {
    fn new(mut connection: Connection) -> Self {
        // The buffer needs no limit, because encrypted bytes are taken out at once.
        connection.set_buffer_limit(None);
        Self(connection)
    }

    /// Goes on with the handshake. Takes what the peer has sent, and appends to `send` what the peer has to
    /// get. Returns whether the handshake is over. If it is, [`Self::decrypt`] takes the rest of `received`.
    ///
    /// # Errors
    /// The handshake has failed. `send` tells the peer why.
    pub fn handshake(&mut self, received: &mut &[u8], send: &mut Vec<u8>) -> Result<bool, Error> {
        let outcome = self.read_handshake(received);
        // After a failure, there is a message for the peer, too.
        self.take_encrypted(send)?;
        outcome?;
        Ok(!self.0.is_handshaking())
    }

    fn read_handshake(&mut self, received: &mut &[u8]) -> Result<(), Error> {
        while self.0.is_handshaking() && !received.is_empty() {
            self.0.read_tls(received).map_err(|error| Error::General(error.to_string()))?;
            self.0.process_new_packets()?;
        }
        Ok(())
    }

    /// Decrypts what has arrived, until `into` is full or `encrypted` is used up. Returns how many bytes were
    /// put into `into`. 0 means that nothing is left to decrypt until more bytes arrive.
    pub fn decrypt(&mut self, encrypted: &mut &[u8], into: &mut [u8]) -> Result<usize, Error> {
        let mut filled = 0;
        while filled < into.len() {
            match self.0.reader().read(&mut into[filled..]) {
                // The peer has closed the connection.
                Ok(0) => return Err(Error::AlertReceived(AlertDescription::CloseNotify)),
                Ok(count) => filled += count,
                // The reader has nothing more. It gets the next bytes, if there are any.
                Err(_) if encrypted.is_empty() => break,
                Err(_) => {
                    self.0
                        .read_tls(encrypted)
                        .map_err(|error| Error::General(error.to_string()))?;
                    self.0.process_new_packets()?;
                }
            }
        }
        Ok(filled)
    }

    /// Encrypts `plain`, and appends the result to `into`.
    pub fn encrypt(&mut self, mut plain: &[u8], into: &mut Vec<u8>) -> Result<(), Error> {
        while !plain.is_empty() {
            let count = self.0.writer().write(plain).map_err(|_| Error::EncryptError)?;
            if count == 0 {
                return Err(Error::EncryptError);
            }
            plain = &plain[count..];
            self.take_encrypted(into)?;
        }
        Ok(())
    }

    /// Appends to `into` the encrypted bytes that wait. These may be messages of TLS itself, such as a change
    /// of keys.
    pub fn take_encrypted(&mut self, into: &mut Vec<u8>) -> Result<(), Error> {
        while self.0.wants_write() {
            self.0.write_tls(into).map_err(|error| Error::General(error.to_string()))?;
        }
        Ok(())
    }

    /// The nodes and users that the peer's certificate names.
    #[must_use]
    pub fn names(&self) -> Vec<Name> {
        self.0.peer_certificates().and_then(<[_]>::first).map(names_in).unwrap_or_default()
    }
}

/// Whether one of the two sides has refused the other one's certificate. If so, neither has read any data.
#[must_use]
pub const fn is_refusal(error: &Error) -> bool {
    use AlertDescription::{
        AccessDenied, BadCertificate, CertificateExpired, CertificateRequired, CertificateRevoked,
        CertificateUnknown, UnknownCA, UnsupportedCertificate,
    };
    matches!(
        error,
        Error::InvalidCertificate(_)
            | Error::AlertReceived(
                AccessDenied
                    | BadCertificate
                    | CertificateExpired
                    | CertificateRequired
                    | CertificateRevoked
                    | CertificateUnknown
                    | UnknownCA
                    | UnsupportedCertificate
            )
    )
}

/// The error of TLS behind the error of a stream, if there is one.
#[must_use]
pub fn tls_error(error: &std::io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Says why a connection has failed. In the text, "it" is the peer.
#[must_use]
pub fn explain(error: &Error) -> String {
    if let Error::InvalidCertificate(error) = error {
        return explain_bad_certificate(error);
    }
    if let Error::AlertReceived(alert) = error {
        return explain_alert(*alert);
    }
    if matches!(error, Error::NoCertificatesPresented) {
        return "it shows no certificate".to_owned();
    }
    if matches!(error, Error::InvalidMessage(_)) {
        return "it does not use TLS".to_owned();
    }
    if matches!(error, Error::InvalidCertRevocationList(_)) {
        return "`crl.pem` has a list in the name of its authority, and the signature of that list is not \
                accepted"
            .to_owned();
    }
    format!("the encrypted connection has failed ({error})")
}

/// Says why this node has refused the certificate of the peer.
fn explain_bad_certificate(error: &CertificateError) -> String {
    use CertificateError::{
        BadSignature, Expired, ExpiredContext, NotValidForNameContext, NotValidYet,
        NotValidYetContext, Other, Revoked, UnknownIssuer, UnsupportedSignatureAlgorithmContext,
        UnsupportedSignatureAlgorithmForPublicKeyContext,
    };
    if matches!(error, Expired | ExpiredContext { .. }) {
        return "its certificate has expired".to_owned();
    }
    if matches!(error, NotValidYet | NotValidYetContext { .. }) {
        return "its certificate is not valid yet; compare the clocks of both machines".to_owned();
    }
    if matches!(error, UnknownIssuer | BadSignature) {
        return "its certificate is from an authority that is not in `ca.pem`".to_owned();
    }
    if matches!(error, Revoked) {
        return "its certificate was revoked".to_owned();
    }
    if matches!(
        error,
        UnsupportedSignatureAlgorithmContext { .. }
            | UnsupportedSignatureAlgorithmForPublicKeyContext { .. }
    ) {
        return format!(
            "its certificate is signed in a way that is not supported, such as with the curve P-521; \
             {SUPPORTED}"
        );
    }
    if let NotValidForNameContext { expected, .. } = error {
        return format!(
            "its certificate is not valid for the name {}; `halfmoon cert issue --host` adds names",
            expected.to_str()
        );
    }
    if let Other(error) = error {
        return error.to_string();
    }
    format!("its certificate is refused ({error})")
}

/// Says why the peer has closed the connection. An alert is the peer's last message.
fn explain_alert(alert: AlertDescription) -> String {
    use AlertDescription::{
        CertificateExpired, CertificateRequired, CertificateRevoked, CloseNotify, DecryptError,
        UnknownCA,
    };
    let why = if alert == CloseNotify {
        return "it has closed the connection".to_owned();
    } else if alert == CertificateExpired {
        "has expired, or is not valid yet"
    } else if matches!(alert, UnknownCA | DecryptError) {
        "is from an authority that it does not know"
    } else if alert == CertificateRequired {
        "is missing"
    } else if alert == CertificateRevoked {
        "was revoked"
    } else {
        return format!("it refuses this node ({alert:?}); its log says why");
    };
    format!("it says that this node's certificate {why}")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{Authority, CertificateRequest, Certificates};

    fn lanes_of(certificates: &Certificates) -> LaneConfig {
        certificates.current().lanes().unwrap().clone()
    }

    /// Lets a node with the certificates `first` dial a node with the certificates `second`. Returns the two
    /// ends of the connection, if the nodes accept each other.
    fn connect(first: &Certificates, second: &Certificates) -> Result<(Session, Session), Error> {
        let mut client = lanes_of(first).dial()?;
        let mut server = lanes_of(second).accept()?;
        let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
        loop {
            let received = std::mem::take(&mut to_client);
            let is_over_for_client = client.handshake(&mut &*received, &mut to_server)?;
            let received = std::mem::take(&mut to_server);
            let is_over_for_server = server.handshake(&mut &*received, &mut to_client)?;
            if is_over_for_client && is_over_for_server {
                return Ok((client, server));
            }
        }
    }

    /// Connects nodes of these clusters. One authority has signed both certificates.
    fn connect_clusters(clusters: [&str; 2]) -> Option<(Session, Session)> {
        let directory = tempfile::tempdir().unwrap();
        let lifetime = Duration::from_hours(24);
        let (authority, _) = Authority::create(directory.path(), "prod", lifetime).unwrap();
        let [first, second] = clusters.map(|cluster| {
            let names = vec![Name::new("storage-1", cluster).unwrap()];
            let node = directory.path().join(cluster);
            let request = CertificateRequest { names, hosts: Vec::new(), lifetime };
            authority.issue(&request, &node).unwrap();
            Certificates::open(&node).unwrap()
        });
        connect(&first, &second).ok()
    }

    /// The two ends of a connection.
    fn pair() -> (Session, Session) {
        connect_clusters(["prod"; 2]).unwrap()
    }

    #[test]
    fn nodes_of_two_clusters_with_one_authority_do_not_accept_each_other() {
        assert!(connect_clusters(["prod", "prod"]).is_some());
        assert!(connect_clusters(["prod", "staging"]).is_none());
    }

    #[test]
    fn a_node_refuses_a_revoked_certificate_once_it_has_the_new_list() {
        let directory = tempfile::tempdir().unwrap();
        let lifetime = Duration::from_hours(24);
        let (authority, _) = Authority::create(directory.path(), "prod", lifetime).unwrap();
        let issue = |holder: &str| {
            let names = vec![Name::new(holder, "prod").unwrap()];
            let node = directory.path().join(holder);
            let request = CertificateRequest { names, hosts: Vec::new(), lifetime };
            let (_, is_new) = authority.issue(&request, &node).unwrap();
            (Certificates::open(&node).unwrap(), is_new)
        };
        let (node, _) = issue("storage-1");
        let (other, _) = issue("storage-2");
        let (stolen, _) = issue("engine-21");
        assert!(connect(&stolen, &node).is_ok() && connect(&node, &stolen).is_ok());

        assert_eq!(authority.revoke("engine-21").unwrap(), 1);
        assert_eq!(authority.revoke("ENGINE-21").unwrap(), 0, "it is revoked already");
        let unknown = authority.revoke("engine-22").unwrap_err().to_string();
        assert!(unknown.contains("engine-22"), "{unknown}");
        assert!(connect(&stolen, &node).is_ok(), "the node does not have the new list yet");

        // Issuing again copies the new list to the node, and leaves the node's certificate as it is. The node
        // uses the list from its next connection on.
        let (_, is_new) = issue("storage-1");
        assert!(!is_new);
        let refusal = |outcome: Result<_, Error>| explain(&outcome.map(drop).unwrap_err());
        assert_eq!(refusal(connect(&stolen, &node)), "its certificate was revoked");
        assert_eq!(refusal(connect(&node, &stolen)), "its certificate was revoked");
        assert!(connect(&other, &node).is_ok());

        let (renewed, is_new) = issue("engine-21");
        assert!(is_new && connect(&renewed, &node).is_ok());
    }

    #[test]
    fn each_planted_bug_is_found() {
        use halfmoon_wire::broken::assert_found;
        let test = nodes_of_two_clusters_with_one_authority_do_not_accept_each_other;
        assert_found(&[("OtherClusterTrusted", test)]);
    }

    /// Checks that `bytes` arrive as they were sent. The encrypted bytes arrive in pieces that do not end
    /// where TLS records do.
    fn check_transfer(from: &mut Session, to: &mut Session, bytes: &[u8]) {
        let (mut encrypted, mut decrypted) = (Vec::new(), Vec::new());
        from.encrypt(bytes, &mut encrypted).unwrap();
        let mut buffer = vec![0; 5000];
        for mut piece in encrypted.chunks(7001) {
            loop {
                let count = to.decrypt(&mut piece, &mut buffer).unwrap();
                decrypted.extend_from_slice(&buffer[..count]);
                if count == 0 {
                    break;
                }
            }
        }
        assert!(decrypted == bytes);
    }

    #[test]
    fn bytes_arrive_as_they_were_sent_also_after_a_change_of_keys() {
        let (mut client, mut server) = pair();
        let bytes: Vec<u8> = (0..300_000u32).map(|number| (number * 7) as u8).collect();
        for _ in 0..3 {
            check_transfer(&mut client, &mut server, &bytes);
            check_transfer(&mut server, &mut client, b"short");
            // Connections change their keys by themselves after some millions of records.
            client.0.refresh_traffic_keys().unwrap();
        }
    }

    #[test]
    fn a_changed_byte_is_noticed() {
        let (mut client, mut server) = pair();
        let mut encrypted = Vec::new();
        client.encrypt(b"transfer 10", &mut encrypted).unwrap();
        encrypted[9] ^= 1;
        assert!(server.decrypt(&mut &*encrypted, &mut [0; 100]).is_err());
    }
}
