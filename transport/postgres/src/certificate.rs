//! What libpq takes of a server's certificate, and the rules of the web do not: version 1 of X.509, a
//! certificate that is its own authority, and a host as the common name.

use rustls::pki_types::{CertificateDer, ServerName, SubjectPublicKeyInfoDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_cert::der::oid::db::rfc4519::COMMON_NAME;
use x509_cert::der::{Decode as _, Encode as _};
use x509_cert::ext::pkix::SubjectAltName;
use x509_cert::{TbsCertificate, Version};

pub(crate) struct Certificate(TbsCertificate);

impl Certificate {
    pub(crate) fn parse(der: &CertificateDer<'_>) -> Result<Self, Error> {
        let parsed = x509_cert::Certificate::from_der(der);
        Ok(Self(parsed.map_err(|_| CertificateError::BadEncoding)?.tbs_certificate().clone()))
    }

    pub(crate) fn is_of_version_1(&self) -> bool {
        self.0.version() == Version::V1
    }

    pub(crate) fn key(&self) -> &[u8] {
        self.0.subject_public_key_info().subject_public_key.raw_bytes()
    }

    pub(crate) fn key_with_algorithm(&self) -> Result<SubjectPublicKeyInfoDer<'static>, Error> {
        let der = self.0.subject_public_key_info().to_der();
        Ok(der.map_err(|_| CertificateError::BadEncoding)?.into())
    }

    pub(crate) fn check_time(&self, now: UnixTime) -> Result<(), Error> {
        let validity = self.0.validity();
        if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
            return Err(CertificateError::NotValidYet.into());
        }
        if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
            return Err(CertificateError::Expired.into());
        }
        Ok(())
    }

    /// The common name counts only if the certificate has no other names. A `*` stands for one label.
    pub(crate) fn has_common_name(&self, host: &ServerName<'_>) -> bool {
        let mut parts = self.0.subject().iter();
        let name = parts.find(|part| part.oid == COMMON_NAME).map(|part| part.value.value());
        let (Some(name), Ok(None)) = (name, self.0.get_extension::<SubjectAltName>()) else {
            return false;
        };

        let host = host.to_str();
        let domain = host.split_once('.').map(|(_, domain)| domain.as_bytes());
        match name.strip_prefix(b"*.") {
            Some(wanted) => domain.is_some_and(|domain| domain.eq_ignore_ascii_case(wanted)),
            None => name.eq_ignore_ascii_case(host.as_bytes()),
        }
    }
}
