//! Files that are copied over good ones, and what is said about certificates of other authorities.

use std::fs;
use std::time::{Duration, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use rustls::pki_types::pem::PemObject as _;

use super::*;
use crate::{Authority, CertificateDer, CertificateRequest, Certificates, Name, PrivateKeyDer};

const NODE: &str = "storage-1.prod.halfmoon";
const HOST: &str = "db.example.com";

/// The beginning of a year, by the average length of one.
fn year(number: u64) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs((number - 1970) * 31_556_952)
}

/// A certificate and its key.
struct Signed {
    pem: String,
    key_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A certificate for these names, from the beginning of one year to that of another.
fn params(names: &[&str], [begins, ends]: [i32; 2]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.not_before = rcgen::date_time_ymd(begins, 1, 1);
    params.not_after = rcgen::date_time_ymd(ends, 1, 1);
    params
}

fn sign(params: CertificateParams, by: Option<&Signed>) -> Signed {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let certificate = match by {
        Some(by) => params.signed_by(&key, &by.issuer),
        None => params.self_signed(&key),
    };
    let (pem, key_pem) = (certificate.unwrap().pem(), key.serialize_pem());
    Signed { pem, key_pem, issuer: Issuer::new(params, key) }
}

fn authority(name: &str, ends: i32, by: Option<&Signed>) -> Signed {
    let mut params = params(&[], [2000, ends]);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    sign(params, by)
}

/// The directory of a node, and the certificates that it uses.
struct Node {
    directory: tempfile::TempDir,
    in_use: Certificates,
}

impl Node {
    fn new(authorities: &str, chain: &str, key: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        for (file, text) in [(AUTHORITY, authorities), (CERTIFICATE, chain), (KEY, key)] {
            fs::write(directory.path().join(file), text).unwrap();
        }
        Self { in_use: Certificates::open(directory.path()).unwrap(), directory }
    }

    fn write(&self, file: &str, text: &str) {
        fs::write(self.directory.path().join(file), text).unwrap();
    }
}

#[test]
fn a_certificate_that_peers_or_clients_would_refuse_does_not_replace_a_good_one() {
    let (root, other) = (authority("root", 2100, None), authority("other", 2100, None));
    let (middle, ended) =
        (authority("middle", 2100, Some(&root)), authority("ended", 2029, Some(&root)));
    let good = || params(&[NODE, HOST], [2020, 2040]);
    let first = sign(good(), Some(&root));
    let node = Node::new(&root.pem, &first.pem, &first.key_pem);
    let old = node.in_use.current();
    let replace = |new: &Signed, intermediates: &str, now| {
        node.write(CERTIFICATE, &format!("{}{intermediates}", new.pem));
        node.write(KEY, &new.key_pem);
        read_again(node.directory.path(), &old, Some("storage-1"), year(now))
    };

    let mut for_servers = good();
    for_servers.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let by_root = |names: &[&str], years| sign(params(names, years), Some(&root));
    let early = by_root(&[NODE, HOST], [2031, 2040]);
    for (new, intermediates, why) in [
        (&by_root(&[NODE, HOST], [2020, 2029]), "", "the certificate has expired"),
        (&early, "", "is not valid for another"),
        (&sign(good(), Some(&ended)), &ended.pem, "CN=ended, which has expired"),
        (&sign(good(), Some(&other)), "", "not in `ca.pem`"),
        (&sign(good(), Some(&middle)), "", "not in `ca.pem`"),
        (&sign(good(), Some(&middle)), &middle.pem[..200], "is cut off"),
        (&sign(for_servers, Some(&root)), "", "client authentication"),
        (&by_root(&["storage-2.prod.halfmoon", HOST], [2020, 2040]), "", "not for storage-1"),
        (&by_root(&["storage-1.test.halfmoon", HOST], [2020, 2040]), "", "the cluster prod"),
        (&by_root(&[NODE], [2020, 2040]), "", "none of the hosts"),
        (&Signed { key_pem: other.key_pem.clone(), ..sign(good(), Some(&root)) }, "", "its key"),
    ] {
        let Reread { value, refusal } = replace(new, intermediates, 2030);
        assert!(value.is_none(), "{why}");
        assert!(refusal.as_ref().unwrap().contains(why), "{why:?} in {refusal:?}");
    }

    for (new, intermediates, now) in [
        (&sign(good(), Some(&middle)), middle.pem.as_str(), 2030),
        (&by_root(&[NODE, "*.example.com"], [2020, 2040]), "", 2030),
        (&early, "", 2032),
        // The certificate in use has expired by then.
        (&by_root(&[NODE, HOST], [2041, 2050]), "", 2045),
    ] {
        let Reread { value, refusal } = replace(new, intermediates, now);
        assert_eq!(refusal, None);
        assert_ne!(value.unwrap().chain, old.chain);
    }
}

#[test]
fn a_half_written_file_of_authorities_does_not_replace_a_whole_one() {
    let (root, next) = (authority("root", 2100, None), authority("next", 2100, None));
    let own = sign(params(&[NODE], [2020, 2100]), Some(&root));
    let both = format!("{}{}", next.pem, root.pem);
    let node = Node::new(&both, &own.pem, &own.key_pem);
    for len in 0..both.trim_end().len() {
        node.write(AUTHORITY, &both[..len]);
        assert_eq!(node.in_use.current().ca_certificates.len(), 2, "{len} bytes");
    }

    node.write(AUTHORITY, &format!("{}-----BEG", root.pem));
    assert_eq!(node.in_use.current().ca_certificates.len(), 2);
    node.write(AUTHORITY, &root.pem);
    assert_eq!(node.in_use.current().ca_certificates.len(), 1, "an authority can be removed");
}

#[test]
fn revocations_count_whatever_else_is_copied() {
    let temporary = tempfile::tempdir().unwrap();
    let path = |name: &str| temporary.path().join(name);
    let lifetime = Duration::from_hours(24);
    let (authority, _) = Authority::create(&path("pki"), "prod", lifetime).unwrap();
    for holder in ["storage-1", "alice", "bob"] {
        let names = vec![Name::new(holder, "prod").unwrap()];
        let request = CertificateRequest { names, hosts: Vec::new(), lifetime };
        authority.issue(&request, &path(holder)).unwrap();
    }
    let node = Certificates::open(&path("storage-1")).unwrap();
    node.require_holder("storage-1");
    let own = node.current().chain.clone();
    let revoke = |holder| {
        authority.revoke(holder).unwrap();
        fs::copy(path("pki/crl.pem"), path("storage-1/crl.pem")).unwrap();
        let list = read_revoked(&path("pki/crl.pem")).unwrap();
        assert_eq!(node.current().revoked, list, "{holder}");
        list
    };

    let list = revoke("alice");
    let text = fs::read(path("pki/crl.pem")).unwrap();
    for len in [0, 5, text.len() / 2] {
        fs::write(path("storage-1/crl.pem"), &text[..len]).unwrap();
        assert_eq!(node.current().revoked, list, "{len} bytes");
    }
    fs::remove_file(path("storage-1/crl.pem")).unwrap();
    assert_eq!(node.current().revoked, list);

    for file in [CERTIFICATE, KEY] {
        fs::copy(path("bob").join(file), path("storage-1").join(file)).unwrap();
    }
    revoke("bob");
    revoke("storage-1");
    assert_eq!(node.current().chain, own);
    assert_eq!(node.current().flaws(SystemTime::now()), [Flaw::Revoked]);
}

#[test]
fn the_list_of_an_authority_does_not_lock_out_the_certificates_of_its_successor() {
    let temporary = tempfile::tempdir().unwrap();
    let path = |name: &str| temporary.path().join(name);
    let lifetime = Duration::from_hours(24);
    let [old, _new] = ["old", "new"].map(|name| {
        let (authority, _) = Authority::create(&path(name), "prod", lifetime).unwrap();
        let names = vec![Name::new("alice", "prod").unwrap()];
        let request = CertificateRequest { names, hosts: Vec::new(), lifetime };
        authority.issue(&request, &path(name).join("alice")).unwrap();
        authority
    });

    old.revoke("alice").unwrap();
    fs::copy(path("old/crl.pem"), path("new/alice/crl.pem")).unwrap();
    let both = ["old/ca.pem", "new/ca.pem"].map(|file| fs::read(path(file)).unwrap());
    fs::write(path("new/alice/ca.pem"), both.concat()).unwrap();
    let alice = Certificates::open(&path("new/alice")).unwrap();
    assert_eq!(alice.current().flaws(SystemTime::now()), []);
}

#[test]
fn the_earliest_end_on_the_way_to_the_authority_counts() {
    let unrelated = authority("unrelated", 2021, None);
    for (ends, expected, year_of_end) in [
        ([2050, 2040, 2030], None, 2030),
        ([2050, 2030, 2040], Some("CN=middle"), 2030),
        ([2025, 2040, 2030], Some("CN=root"), 2025),
    ] {
        let root = authority("root", ends[0], None);
        let middle = authority("middle", ends[1], Some(&root));
        let own = sign(params(&[NODE], [2020, ends[2]]), Some(&middle));
        let (authorities, chain) = (unrelated.pem.clone() + &root.pem, own.pem + &middle.pem);
        let expiry =
            Node::new(&authorities, &chain, &own.key_pem).in_use.current().expiry().unwrap();

        assert_eq!(expiry.authority.as_deref(), expected);
        let end = rcgen::date_time_ymd(year_of_end, 1, 1).unix_timestamp();
        assert_eq!(expiry.ends, crate::name::time(end));
    }
}

/// The files are from `openssl`, because the libraries here cannot make them.
#[test]
fn an_algorithm_that_is_not_supported_is_named() {
    let key = PrivateKeyDer::try_from(KeyPair::generate().unwrap().serialize_der()).unwrap();
    let load = |chain: Vec<_>| {
        LoadedCertificates::new(Path::new("d"), chain.clone(), Vec::new(), chain, key.clone_key())
    };
    // Each file has a certificate, and then its authority.
    let parse = |text: &str| -> Vec<_> {
        CertificateDer::pem_slice_iter(text.as_bytes()).map(Result::unwrap).collect()
    };
    let p521 = parse(include_str!("../testdata/p521.pem"));
    let why = load(p521[1..].to_vec()).unwrap_err().to_string();
    assert!(why.contains("the certificate has a key on the curve P-521"), "{why}");

    // The check needs no private key, so these settings can get other certificates.
    let any = sign(params(&[NODE], [2020, 2100]), None);
    let node = Node::new(&any.pem, &any.pem, &any.key_pem);
    let mut loaded = LoadedCertificates::read(node.directory.path()).unwrap();
    for (mut chain, expected) in [
        (p521, "CN=root has a key on the curve P-521"),
        (parse(include_str!("../testdata/rsa1024.pem")), "CN=root has an RSA key of 1024 bits"),
        (parse(include_str!("../testdata/sha512.pem")), "a signature by ecdsa-with-SHA512"),
    ] {
        loaded.ca_certificates = chain.split_off(1);
        loaded.chain = chain;
        let flaws = loaded.flaws(year(2100));
        let [Flaw::Unsupported(why)] = &flaws[..] else { panic!("{flaws:?}") };
        assert!(why.contains(expected), "{why}");
    }
}
