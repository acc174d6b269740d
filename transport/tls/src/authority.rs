//! Makes the certificate authority (CA) of a cluster, and certificates for the cluster's nodes and users.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose,
    RevokedCertParams, SanType, SerialNumber,
};
use rustls::pki_types::CertificateDer;

use crate::files::{
    AUTHORITY, CERTIFICATE, KEY, REVOKED, REVOKED_DER, append, make_directory, read,
    read_certificates, read_revoked, write,
};
use crate::name::{Content, Name};
use crate::{Certificates, TlsError};

/// The private key of an authority, in its directory.
const AUTHORITY_KEY: &str = "ca-key.pem";

/// The file in an authority's directory with all certificates that it has issued. Only these can be revoked.
const ISSUED: &str = "issued.pem";

/// The holder's name in the certificate of an authority, as in `authority.prod.halfmoon`.
const AUTHORITY_HOLDER: &str = "authority";

/// A new certificate is valid from this long before now, because the clocks of other machines may be behind.
const CLOCK_SKEW: Duration = Duration::from_hours(1);

/// An authority that signs the certificates of a cluster.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
    content: Content,
}

/// The names and hosts of a new certificate, and how long it is valid.
pub struct CertificateRequest {
    /// The nodes and users that the certificate is for.
    pub names: Vec<Name>,
    /// The names and addresses of the host.
    pub hosts: Vec<String>,
    /// How long the certificate is valid.
    pub lifetime: Duration,
}

impl Authority {
    /// Makes an authority in a directory. If the directory has one already, that one stays. Returns the
    /// authority, and whether it is new.
    pub fn create(
        directory: &Path,
        cluster: &str,
        lifetime: Duration,
    ) -> Result<(Self, bool), TlsError> {
        let name = Name::new(AUTHORITY_HOLDER, cluster)
            .map_err(|error| TlsError::Refused(error.to_string()))?;

        if directory.join(AUTHORITY).exists() {
            let existing = Self::open(directory)?;
            if existing.cluster() != name.cluster() {
                let (directory, cluster) = (directory.display(), existing.cluster());
                let why = format!("{directory} has the authority of the cluster {cluster} already");
                return Err(TlsError::Refused(why));
            }
            return Ok((existing, false));
        }

        let mut params = params(std::slice::from_ref(&name), &[], lifetime)?;
        // A list of revoked certificates is found by the name of its authority. So an authority and its
        // successor need different names.
        let key = new_key()?;
        let id: String =
            params.key_identifier(&key).iter().take(4).map(|byte| format!("{byte:02x}")).collect();
        params
            .distinguished_name
            .push(DnType::CommonName, format!("{} authority {id}", name.cluster()));
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let certificate = params.self_signed(&key).map_err(failed)?;

        make_directory(directory)?;
        // The certificate is written last. So a directory with a certificate has the key, too.
        write(&directory.join(AUTHORITY_KEY), key.serialize_pem().as_bytes())?;
        write(&directory.join(AUTHORITY), certificate.pem().as_bytes())?;
        Ok((Self::open(directory)?, true))
    }

    /// Reads the authority in a directory.
    pub fn open(directory: &Path) -> Result<Self, TlsError> {
        let (file, key_file) = (directory.join(AUTHORITY), directory.join(AUTHORITY_KEY));
        let wrong = |path: &Path, why: String| TlsError::Wrong { path: path.to_owned(), why };

        // The first certificate is the authority's own.
        let certificates = read_certificates(&file)?;
        let own = certificates.first().and_then(|own| Some((own, Content::of(own)?)));
        let Some((own, content)) = own else {
            return Err(wrong(&file, "its first certificate is damaged".to_owned()));
        };
        if content.names.is_empty() {
            return Err(wrong(&file, "its first certificate names no cluster".to_owned()));
        }

        let key = String::from_utf8_lossy(&read(&key_file)?).into_owned();
        let key = KeyPair::from_pem(&key).map_err(|error| wrong(&key_file, error.to_string()))?;
        let issuer =
            Issuer::from_ca_cert_der(own, key).map_err(|error| wrong(&file, error.to_string()))?;
        Ok(Self { directory: directory.to_owned(), issuer, content })
    }

    /// The name of the authority's cluster.
    #[must_use]
    pub fn cluster(&self) -> &str {
        self.content.names.first().map_or("", Name::cluster)
    }

    /// What the authority's certificate says.
    #[must_use]
    pub const fn content(&self) -> &Content {
        &self.content
    }

    /// Issues a certificate into a directory, together with its key and the certificate of the authority.
    ///
    /// If the directory has a certificate for the same names and hosts already, and it does not need renewal
    /// yet, that one stays. Returns what the certificate says, and whether it is new.
    pub fn issue(
        &self,
        request: &CertificateRequest,
        directory: &Path,
    ) -> Result<(Content, bool), TlsError> {
        if let Some(existing) = self.find_issued(request, directory) {
            self.copy_public_files(directory)?;
            return Ok((existing, false));
        }

        let mut params = params(&request.names, &request.hosts, request.lifetime)?;
        // There is no common name, because an etcd with users refuses each client that has one.
        let holder = request.names.first().map_or("", Name::holder);
        params.distinguished_name.push(DnType::OrganizationName, self.cluster());
        params.distinguished_name.push(DnType::OrganizationalUnitName, holder);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        params.use_authority_key_identifier_extension = true;

        let key = new_key()?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;

        // The certificate is added to the list of issued ones before it is handed out, because it could not
        // be revoked otherwise.
        append(&self.directory.join(ISSUED), certificate.pem().as_bytes())?;
        make_directory(directory)?;
        self.copy_public_files(directory)?;
        write(&directory.join(KEY), key.serialize_pem().as_bytes())?;
        write(&directory.join(CERTIFICATE), certificate.pem().as_bytes())?;

        let content = Content::of(certificate.der());
        content.map(|content| (content, true)).ok_or_else(|| failed("it does not read back"))
    }

    /// Copies the certificates of the trusted authorities and the list of revoked certificates to a
    /// directory, if they have changed.
    fn copy_public_files(&self, directory: &Path) -> Result<(), TlsError> {
        self.write_list_for_etcd()?;
        for name in [AUTHORITY, REVOKED, REVOKED_DER] {
            let (original, copy) = (self.directory.join(name), directory.join(name));
            if !original.exists() {
                continue;
            }
            write_if_changed(&copy, &read(&original)?)?;
        }
        Ok(())
    }

    /// Writes the list of revoked certificates in DER format, too, if there is one. Older releases have not
    /// done so.
    fn write_list_for_etcd(&self) -> Result<(), TlsError> {
        match read_revoked(&self.directory.join(REVOKED))?.first() {
            Some(list) => write_if_changed(&self.directory.join(REVOKED_DER), list),
            None => Ok(()),
        }
    }

    /// Revokes all certificates that were issued to a node or a user. Returns how many of them were not
    /// revoked before.
    pub fn revoke(&self, holder: &str) -> Result<usize, TlsError> {
        let name = Name::new(holder, self.cluster())
            .map_err(|error| TlsError::Refused(error.to_string()))?;

        let file = self.directory.join(ISSUED);
        let issued = if file.exists() { read_certificates(&file)? } else { Vec::new() };
        let is_for_holder = |certificate: &&CertificateDer<'static>| {
            Content::of(certificate).is_some_and(|content| content.names.contains(&name))
        };
        let serials: BTreeSet<_> =
            issued.iter().filter(is_for_holder).filter_map(serial_number).collect();
        if serials.is_empty() {
            let (directory, holder) = (self.directory.display(), name.holder());
            let why = format!("the authority in {directory} has made no certificate for {holder}");
            return Err(TlsError::Refused(why));
        }

        let old = self.revoked()?;
        let all: BTreeSet<_> = old.union(&serials).cloned().collect();
        let newly_revoked = all.len() - old.len();
        if newly_revoked > 0 {
            write(&self.directory.join(REVOKED), self.signed_list(&all)?.as_bytes())?;
        }
        self.write_list_for_etcd()?;
        Ok(newly_revoked)
    }

    /// The serial numbers of revoked certificates.
    fn revoked(&self) -> Result<BTreeSet<Vec<u8>>, TlsError> {
        let mut serials = BTreeSet::new();
        for list in read_revoked(&self.directory.join(REVOKED))? {
            let (_, list) = x509_parser::parse_x509_crl(&list).map_err(failed)?;
            let revoked = list.iter_revoked_certificates();
            serials.extend(revoked.map(|certificate| certificate.raw_serial().to_vec()));
        }
        Ok(serials)
    }

    /// Makes and signs a list of revoked certificates, in PEM format.
    fn signed_list(&self, serials: &BTreeSet<Vec<u8>>) -> Result<String, TlsError> {
        let since_1970 = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let year_1970 = rcgen::date_time_ymd(1970, 1, 1);
        let now = since_1970(SystemTime::now());
        let revoked_certs = serials.iter().map(|serial| RevokedCertParams {
            serial_number: SerialNumber::from_slice(serial),
            revocation_time: year_1970 + now,
            reason_code: None,
            invalidity_date: None,
        });

        let list = CertificateRevocationListParams {
            this_update: year_1970 + now,
            // The next list is made when another certificate is revoked, which may never happen. So this list
            // is valid for as long as the authority.
            next_update: year_1970 + since_1970(self.content.ends),
            crl_number: now.as_secs().into(),
            issuing_distribution_point: None,
            revoked_certs: revoked_certs.collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).and_then(|list| list.pem()).map_err(failed)
    }

    /// Returns what the certificate in a directory says, unless a new one is needed. The certificate has to
    /// fit the request, and be signed by this authority. It must not be revoked, or need renewal.
    fn find_issued(&self, request: &CertificateRequest, directory: &Path) -> Option<Content> {
        let loaded = Certificates::open(directory).ok()?.current();
        let content = loaded.content()?;
        let is_for_same_names = sorted(&content.names) == sorted(&request.names)
            && sorted(&content.hosts) == sorted(&request.hosts);

        let certificate = loaded.chain.first()?;
        let is_revoked = self.revoked().ok()?.contains(&serial_number(certificate)?);
        let can_stay = self.has_signed(certificate)
            && !is_revoked
            && !content.needs_renewal(SystemTime::now());
        (is_for_same_names && can_stay).then(|| content.clone())
    }

    /// Whether this authority has signed the certificate. `ca.pem` may also have the certificates of other
    /// authorities, but only the first one is this authority's own.
    fn has_signed(&self, certificate: &CertificateDer<'static>) -> bool {
        use rustls::client::verify_server_cert_signed_by_trust_anchor as verify;
        use rustls::pki_types::UnixTime;
        let Ok(all) = read_certificates(&self.directory.join(AUTHORITY)) else { return false };
        let mut own = rustls::RootCertStore::empty();
        own.add_parsable_certificates(all.into_iter().take(1));

        let algorithms = crate::provider().signature_verification_algorithms.all;
        rustls::server::ParsedCertificate::try_from(certificate)
            .is_ok_and(|parsed| verify(&parsed, &own, &[], UnixTime::now(), algorithms).is_ok())
    }
}

fn write_if_changed(file: &Path, bytes: &[u8]) -> Result<(), TlsError> {
    if read(file).is_ok_and(|old| old == bytes) { Ok(()) } else { write(file, bytes) }
}

fn sorted<T: Ord + Clone>(items: &[T]) -> Vec<T> {
    let mut items = items.to_vec();
    items.sort_unstable();
    items
}

/// The serial number of a certificate.
fn serial_number(certificate: &CertificateDer<'static>) -> Option<Vec<u8>> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(parsed.raw_serial().to_vec())
}

/// Makes a private key on the curve P-256. The default curve of `rcgen`, P-384, is ten times slower.
fn new_key() -> Result<KeyPair, TlsError> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).map_err(failed)
}

/// Makes the parameters that the certificates of authorities, nodes and users have in common.
fn params(
    names: &[Name],
    hosts: &[String],
    lifetime: Duration,
) -> Result<CertificateParams, TlsError> {
    let mut all_names: Vec<String> = names.iter().map(Name::to_string).collect();
    all_names.extend(hosts.iter().cloned());
    let mut params = CertificateParams::new(all_names).map_err(failed)?;
    for name in &params.subject_alt_names {
        if let SanType::DnsName(name) = name
            && !is_host_name(name.as_str())
        {
            let why = format!("{:?} is neither the name nor the address of a host", name.as_str());
            return Err(TlsError::Refused(why));
        }
    }

    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let year_1970 = rcgen::date_time_ymd(1970, 1, 1);
    params.not_before = year_1970 + now.saturating_sub(CLOCK_SKEW);
    params.not_after = year_1970 + now.saturating_add(lifetime);
    params.distinguished_name = rcgen::DistinguishedName::new();
    Ok(params)
}

/// Whether a text can be the name of a host, perhaps with a wildcard.
fn is_host_name(name: &str) -> bool {
    let is_part = |part: &str| {
        !part.is_empty()
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_*".contains(&byte))
    };
    name.split('.').all(is_part)
}

fn failed(error: impl ToString) -> TlsError {
    TlsError::Refused(format!("the certificate cannot be made: {}", error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    const YEAR: Duration = Duration::from_secs(365 * 86_400);

    /// Asks for a certificate that is valid for a year.
    fn request(authority: &Authority, holder: &str, host: &str) -> CertificateRequest {
        let names = vec![Name::new(holder, authority.cluster()).unwrap()];
        CertificateRequest { names, hosts: vec![host.to_owned()], lifetime: YEAR }
    }

    #[test]
    fn an_existing_authority_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let create = |cluster| Authority::create(directory.path(), cluster, YEAR);
        let (authority, is_new) = create("Prod").unwrap();
        assert!(is_new);
        assert_eq!(authority.cluster(), "prod");

        let (_, is_new) = create("prod").unwrap();
        assert!(!is_new);
        let error = create("other").err().unwrap().to_string();
        assert!(error.contains("cluster prod already"), "{error}");
    }

    #[test]
    fn a_certificate_stays_if_it_fits_the_request_and_needs_no_renewal() {
        let directory = tempfile::tempdir().unwrap();
        let create = |name| {
            let (authority, _) =
                Authority::create(&directory.path().join(name), "prod", 10 * YEAR).unwrap();
            authority
        };
        let authority = create("pki");
        let node = directory.path().join("storage-1");
        let issue = |host| authority.issue(&request(&authority, "storage-1", host), &node).unwrap();

        let (first, is_new) = issue("10.0.0.1");
        assert!(is_new && first.hosts == ["10.0.0.1"]);
        assert_eq!(issue("10.0.0.1"), (first, false));
        for host in ["10.0.0.2", "db1.example.com"] {
            let (_, is_new) = issue(host);
            assert!(is_new, "the host is {host} now");
        }

        // This certificate expires at once, so the second request gets a new one, too.
        let expired = CertificateRequest {
            lifetime: Duration::ZERO,
            ..request(&authority, "storage-1", "::1")
        };
        for _ in 0..2 {
            let (_, is_new) = authority.issue(&expired, &node).unwrap();
            assert!(is_new);
        }

        issue("10.0.0.1");
        let other = create("other");
        let (_, is_new) = other.issue(&request(&other, "storage-1", "10.0.0.1"), &node).unwrap();
        assert!(is_new, "the certificate in the directory was from another authority");
    }

    #[test]
    fn etcd_gets_the_list_of_revoked_certificates_in_der_format() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let (authority, _) = Authority::create(directory.path(), "prod", YEAR).unwrap();
        let issue =
            |holder| authority.issue(&request(&authority, holder, "h"), &path(holder)).unwrap();
        let count_revoked = |file| {
            let der = fs::read(path(file)).unwrap();
            x509_parser::parse_x509_crl(&der).unwrap().1.iter_revoked_certificates().count()
        };

        issue("etcd-1");
        for (count, holder) in [(1, "alice"), (2, "bob")] {
            issue(holder);
            authority.revoke(holder).unwrap();
            assert_eq!(count_revoked("crl.der"), count);
        }

        // An older release has written only `crl.pem`.
        fs::remove_file(path("crl.der")).unwrap();
        issue("etcd-1");
        assert_eq!(count_revoked("etcd-1/crl.der"), 2);
    }

    #[test]
    fn only_their_owner_can_read_private_keys() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().join("pki");
        let (authority, _) = Authority::create(&directory, "prod", YEAR).unwrap();
        authority.issue(&request(&authority, "alice", "h"), &directory.join("alice")).unwrap();
        for file in ["", "ca-key.pem", "alice", "alice/key.pem"] {
            let mode = fs::metadata(directory.join(file)).unwrap().permissions().mode();
            assert_eq!(mode & 0o077, 0, "{file}");
        }
    }

    #[test]
    fn no_certificate_is_issued_for_an_invalid_host_name() {
        let directory = tempfile::tempdir().unwrap();
        let (authority, _) = Authority::create(directory.path(), "prod", YEAR).unwrap();
        for host in ["10.0.0.1:7100", "a b", "https://a", ""] {
            let issued =
                authority.issue(&request(&authority, "a", host), &directory.path().join("a"));
            assert!(issued.is_err(), "{host:?}");
        }
    }
}
