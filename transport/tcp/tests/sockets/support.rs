//! Certificates for tests, from an authority of the test's own.
#![allow(unreachable_pub, reason = "helpers of tests")]

use std::path::PathBuf;
use std::time::Duration;

use halfmoon_tls::{Authority, CertificateRequest, Certificates, Name};

const DAY: Duration = Duration::from_hours(24);

/// A public-key infrastructure: an authority, and a directory for each certificate that it has issued.
pub struct Pki {
    directory: tempfile::TempDir,
    authority: Authority,
}

impl Pki {
    pub fn new(cluster: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (authority, _) = Authority::create(directory.path(), cluster, DAY).unwrap();
        Self { directory, authority }
    }

    /// Certificates for a node or user of the authority's cluster.
    pub fn certificates(&self, holder: &str) -> Certificates {
        self.certificates_of(holder, self.authority.cluster())
    }

    /// Certificates for a node or user of any cluster. One authority may serve several clusters.
    pub fn certificates_of(&self, holder: &str, cluster: &str) -> Certificates {
        Certificates::open(&self.issue(holder, cluster, &format!("{holder}-{cluster}"))).unwrap()
    }

    /// Issues a certificate into a directory with this name.
    pub fn issue(&self, holder: &str, cluster: &str, directory: &str) -> PathBuf {
        let directory = self.directory.path().join(directory);
        let names = vec![Name::new(holder, cluster).unwrap()];
        let wanted =
            CertificateRequest { names, hosts: vec!["127.0.0.1".to_owned()], lifetime: DAY };
        self.authority.issue(&wanted, &directory).unwrap();
        directory
    }

    /// Certificates that have expired. The authority cannot issue these, so this function issues a valid
    /// certificate, and replaces it by an expired one.
    pub fn expired(&self, holder: &str) -> Certificates {
        let directory = self.issue(holder, self.authority.cluster(), "expired");
        let read = |file: PathBuf| std::fs::read_to_string(file).unwrap();
        let key_pair = |file| rcgen::KeyPair::from_pem(&read(file)).unwrap();

        let authority_key = key_pair(self.directory.path().join("ca-key.pem"));
        let authority_certificate = read(self.directory.path().join("ca.pem"));
        let issuer =
            rcgen::Issuer::from_ca_cert_pem(&authority_certificate, authority_key).unwrap();

        let name = Name::new(holder, self.authority.cluster()).unwrap().to_string();
        let mut params = rcgen::CertificateParams::new(vec![name]).unwrap();
        params.not_before = rcgen::date_time_ymd(2020, 1, 1);
        params.not_after = rcgen::date_time_ymd(2021, 1, 1);
        let expired = params.signed_by(&key_pair(directory.join("key.pem")), &issuer).unwrap();
        std::fs::write(directory.join("cert.pem"), expired.pem()).unwrap();
        Certificates::open(&directory).unwrap()
    }
}
