//! The way from a certificate to its authority: when it ends, and which algorithms it needs.

use std::time::{Duration, SystemTime};

use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::objects::{oid_registry, oid2sn};
use x509_parser::public_key::PublicKey;

use crate::name::time;

const DAY_S: u64 = 24 * 3600;

/// The algorithms of the TLS library, in words.
pub(crate) const SUPPORTED: &str = "use the curve P-256 or P-384 with SHA-256 or SHA-384, Ed25519, or RSA \
    with 2048 to 8192 bits and SHA-2";

/// The object identifiers of the signatures that the library checks.
const SIGNATURES: [&str; 7] = [
    "1.2.840.10045.4.3.2",   // ECDSA with SHA-256
    "1.2.840.10045.4.3.3",   // ECDSA with SHA-384
    "1.3.101.112",           // Ed25519
    "1.2.840.113549.1.1.10", // RSA-PSS
    "1.2.840.113549.1.1.11", // RSA with SHA-256
    "1.2.840.113549.1.1.12", // RSA with SHA-384
    "1.2.840.113549.1.1.13", // RSA with SHA-512
];

/// When a certificate stops working: at its own end, or at the earlier one of an authority above it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Expiry {
    /// The earliest end.
    pub ends: SystemTime,
    /// The name of the authority that ends then; `None` if it is the certificate itself.
    pub authority: Option<String>,
    /// For how long the certificate itself was issued.
    pub lifetime: Duration,
}

impl Expiry {
    /// Whether at most a sixth of the certificate's lifetime is left. This never happens if certificates are
    /// renewed in time.
    #[must_use]
    pub fn is_soon(&self, now: SystemTime) -> bool {
        self.ends.duration_since(now).unwrap_or_default() <= self.lifetime / 6
    }

    /// The warning about an end that has passed, or is soon. `what` names the certificate.
    #[must_use]
    pub fn warning(&self, what: &str, now: SystemTime) -> Option<String> {
        if !self.is_soon(now) {
            return None;
        }

        let what = match &self.authority {
            Some(authority) => format!("{what} depends on the authority {authority}, which"),
            None => what.to_owned(),
        };
        let left = match self.ends.duration_since(now).unwrap_or_default().as_secs() {
            0 => return Some(format!("{what} has expired")),
            1..DAY_S => "less than a day".to_owned(),
            seconds if seconds < 2 * DAY_S => "a day".to_owned(),
            seconds => format!("{} days", seconds / DAY_S),
        };
        Some(format!("{what} ends in {left}: renew it"))
    }
}

/// A certificate, then the authority that has signed it, and so on, as far as they are known.
pub(crate) struct Chain<'a>(Vec<X509Certificate<'a>>);

impl<'a> Chain<'a> {
    /// Follows the first certificate of `shown` through the others, and through `authorities`. Certificates
    /// that are not on its way are left out. Returns `None` if the first one is damaged.
    pub(crate) fn of(
        shown: &'a [CertificateDer<'static>],
        authorities: &'a [CertificateDer<'static>],
    ) -> Option<Self> {
        let parse = |der: &'a CertificateDer<'static>| {
            x509_parser::parse_x509_certificate(der).ok().map(|(_, parsed)| parsed)
        };
        let (own, intermediates) = shown.split_first()?;
        let mut chain = vec![parse(own)?];
        let mut others: Vec<_> =
            intermediates.iter().chain(authorities).filter_map(parse).collect();

        while let Some(last) = chain.last().filter(|last| last.issuer() != last.subject()) {
            // An authority that was renewed may be there twice. Then the later end counts.
            let issuers = others.iter().enumerate().filter(|(_, other)| is_issuer(other, last));
            let Some((index, _)) = issuers.max_by_key(|(_, other)| ends(other)) else { break };
            chain.push(others.swap_remove(index));
        }
        Some(Self(chain))
    }

    pub(crate) fn expiry(&self) -> Expiry {
        let own = &self.0[0];
        let first = self.0.iter().enumerate().min_by_key(|(_, link)| ends(link));
        let (index, link) = first.unwrap_or((0, own));
        Expiry {
            ends: ends(link),
            authority: (index > 0).then(|| link.subject().to_string()),
            lifetime: ends(own).duration_since(begins(own)).unwrap_or_default(),
        }
    }

    /// The time from which on all certificates of the chain are valid.
    pub(crate) fn begins(&self) -> SystemTime {
        self.0.iter().map(begins).max().unwrap_or(SystemTime::UNIX_EPOCH)
    }

    /// Says what the library cannot do with the key of the first certificate.
    pub(crate) fn unsupported_own_key(&self) -> Option<String> {
        let key = unsupported_key(&self.0[0])?;
        Some(format!("the certificate has {key}, which is not supported; {SUPPORTED}"))
    }

    /// Says which key or signature the library cannot check.
    pub(crate) fn unsupported(&self) -> Option<String> {
        let key = self.0.iter().skip(1).find_map(|link| {
            Some(format!("the authority {} has {}", link.subject(), unsupported_key(link)?))
        });
        let signature = || {
            // The signature of an authority on its own certificate is never checked.
            let signed = self.0.iter().filter(|link| link.issuer() != link.subject());
            let mut signatures = signed.map(|link| &link.signature_algorithm.algorithm);
            let id = signatures.find(|id| !SIGNATURES.contains(&id.to_id_string().as_str()))?;
            let name = oid2sn(id, oid_registry()).map_or_else(|_| id.to_id_string(), str::to_owned);
            Some(format!("the certificate depends on a signature by {name}"))
        };
        key.or_else(signature).map(|what| format!("{what}, which is not supported; {SUPPORTED}"))
    }
}

fn begins(certificate: &X509Certificate<'_>) -> SystemTime {
    time(certificate.validity().not_before.timestamp())
}

fn ends(certificate: &X509Certificate<'_>) -> SystemTime {
    time(certificate.validity().not_after.timestamp())
}

/// Whether a certificate names this authority as its issuer. Two authorities may have the same name. Then the
/// identifiers of their keys tell them apart.
fn is_issuer(authority: &X509Certificate<'_>, certificate: &X509Certificate<'_>) -> bool {
    let key = authority.extensions().iter().find_map(|extension| {
        let ParsedExtension::SubjectKeyIdentifier(key) = extension.parsed_extension() else {
            return None;
        };
        Some(key.0)
    });
    let wanted = certificate.extensions().iter().find_map(|extension| {
        let ParsedExtension::AuthorityKeyIdentifier(key) = extension.parsed_extension() else {
            return None;
        };
        key.key_identifier.as_ref().map(|key| key.0)
    });
    authority.subject() == certificate.issuer()
        && key.zip(wanted).is_none_or(|(key, wanted)| key == wanted)
}

/// Describes the key of a certificate, if the library cannot use it.
fn unsupported_key(certificate: &X509Certificate<'_>) -> Option<String> {
    let key = certificate.public_key();
    if let Ok(PublicKey::RSA(rsa)) = key.parsed() {
        let bits = rsa.key_size();
        return (!(2048..=8192).contains(&bits)).then(|| format!("an RSA key of {bits} bits"));
    }

    // The parameter of a key names its curve, unless the algorithm has only one.
    let curve = key.algorithm.parameters.as_ref().and_then(|curve| curve.as_oid().ok());
    let id = curve.as_ref().unwrap_or(&key.algorithm.algorithm).to_id_string();
    let curve = match id.as_str() {
        // P-256, P-384 and Ed25519.
        "1.2.840.10045.3.1.7" | "1.3.132.0.34" | "1.3.101.112" => return None,
        "1.3.132.0.35" => "P-521",
        "1.3.132.0.33" => "P-224",
        "1.3.132.0.10" => "secp256k1",
        "1.3.101.113" => "Ed448",
        _ if curve.is_some() => &id,
        _ => return Some(format!("a key of the algorithm {id}")),
    };
    Some(format!("a key on the curve {curve}"))
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    #[test]
    fn a_warning_says_when_a_certificate_ends_and_because_of_which_authority() {
        let days = |number: u64| Duration::from_secs(number * DAY_S);
        let own = Expiry { ends: UNIX_EPOCH + days(360), authority: None, lifetime: days(360) };
        let warning = |expiry: &Expiry, day| expiry.warning("it", UNIX_EPOCH + days(day));
        assert_eq!(warning(&own, 299), None);
        assert_eq!(warning(&own, 300).unwrap(), "it ends in 60 days: renew it");
        assert_eq!(warning(&own, 359).unwrap(), "it ends in a day: renew it");
        assert_eq!(warning(&own, 360).unwrap(), "it has expired");

        let above = Expiry { authority: Some("CN=a".to_owned()), ..own };
        let text = warning(&above, 400).unwrap();
        assert_eq!(text, "it depends on the authority CN=a, which has expired");
    }
}
