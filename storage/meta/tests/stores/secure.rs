//! Tests with a real etcd that requires certificates, or users with passwords.

use std::path::Path;
use std::time::Duration;

use halfmoon_meta::{Access, EtcdStore, Expected, MetaStore as _};
use halfmoon_tls::{Authority, CertificateRequest, Certificates, Name};
use serde_json::{Value, json};
use ureq::Agent;
use ureq::tls::{Certificate, ClientCert, PrivateKey, RootCerts, TlsConfig};

use crate::etcd::Etcd;

/// Creates a certificate authority in a directory, and a certificate that it has signed.
fn create_certificate(directory: &Path) {
    let lifetime = Duration::from_hours(24);
    let (authority, _) = Authority::create(directory, "prod", lifetime).unwrap();
    let names = vec![Name::new("etcd-1", "prod").unwrap()];
    let wanted = CertificateRequest { names, hosts: vec!["127.0.0.1".to_owned()], lifetime };
    authority.issue(&wanted, directory).unwrap();
}

fn store(address: &str, certificates: Option<&Path>, password: Option<&str>) -> EtcdStore {
    let certificates = certificates.map(|place| Certificates::open(place).unwrap());
    let access = Access { certificates, password: password.map(str::to_owned) };
    EtcdStore::with(address, access).unwrap()
}

/// Makes the etcd at this URL require users, and gives it the user `root` with the password `secret`.
fn enable_users(agent: &Agent, url: &str) {
    let post = |path: &str, request: Value| {
        agent.post(format!("{url}/v3/auth/{path}")).send(request.to_string()).unwrap();
    };
    post("user/add", json!({"name": "root", "password": "secret"}));
    post("role/add", json!({"name": "root"}));
    post("user/grant", json!({"user": "root", "role": "root"}));
    post("enable", json!({}));
}

#[test]
fn an_etcd_with_tls_accepts_only_certificates_of_its_authority() {
    let (own, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    create_certificate(own.path());
    create_certificate(other.path());
    let test = "an_etcd_with_tls_accepts_only_certificates_of_its_authority";
    let Some(etcd) = Etcd::start_with(test, Some(own.path().to_owned())) else { return };
    let addresses =
        ["etcds", "https", "ETCDS"].map(|scheme| format!("{scheme}://{}", etcd.address()));
    for (index, address) in addresses.iter().enumerate() {
        let store = store(address, Some(own.path()), None);
        store.compare_and_set(&format!("a{index}"), Expected::Absent, b"one").unwrap();
    }

    let error_for = |address: &str, certificates| {
        let store = store(address, certificates, None);
        let error = store.compare_and_set("b", Expected::Absent, b"one").unwrap_err().to_string();
        assert!(!error.contains("not known"), "nothing was sent, so nothing was changed: {error}");
        store.get("a0").unwrap_err().to_string()
    };
    let other_authority = error_for(&addresses[0], Some(other.path()));
    assert!(other_authority.contains("authority"), "{other_authority}");
    let without_tls = error_for(&format!("etcd://{}", etcd.address()), None);
    assert!(without_tls.contains("etcds://"), "{without_tls}");
}

#[test]
fn an_etcd_with_tls_and_users_accepts_a_certificate_together_with_a_password() {
    let own = tempfile::tempdir().unwrap();
    create_certificate(own.path());
    let test = "an_etcd_with_tls_and_users_accepts_a_certificate_together_with_a_password";
    let Some(etcd) = Etcd::start_with(test, Some(own.path().to_owned())) else { return };
    let loaded = Certificates::open(own.path()).unwrap().current();
    let owned = |der: &[u8]| Certificate::from_der(der).to_owned();
    let key = PrivateKey::from_pem(&std::fs::read(own.path().join("key.pem")).unwrap()).unwrap();
    let tls = TlsConfig::builder()
        .unversioned_rustls_crypto_provider(halfmoon_tls::provider())
        .root_certs(RootCerts::new_with_certs(&[owned(&loaded.ca_certificates[0])]))
        .client_cert(Some(ClientCert::new_with_certs(&[owned(&loaded.chain[0])], key)));
    let agent = Agent::config_builder().tls_config(tls.build()).build().new_agent();
    enable_users(&agent, &format!("https://{}", etcd.address()));

    let store =
        store(&format!("etcds://root@{}", etcd.address()), Some(own.path()), Some("secret"));
    let revision = store.compare_and_set("a", Expected::Absent, b"one").unwrap();
    assert_eq!(store.get("a").unwrap().unwrap().revision, revision);
}

#[test]
fn an_etcd_with_users_accepts_the_user_in_the_address_with_the_right_password() {
    let test = "an_etcd_with_users_accepts_the_user_in_the_address_with_the_right_password";
    let Some(etcd) = Etcd::start(test) else { return };
    enable_users(&ureq::agent(), &format!("http://{}", etcd.address()));

    let address = |user: &str| format!("etcd://{user}{}", etcd.address());
    let with_password = store(&address("root@"), None, Some("secret"));
    let revision = with_password.compare_and_set("a", Expected::Absent, b"one").unwrap();
    assert_eq!(with_password.get("a").unwrap().unwrap().revision, revision);

    let without_user = store(&address(""), None, None);
    let error = without_user.get("a").unwrap_err().to_string();
    assert!(error.contains("HALFMOON_ETCD_PASSWORD"), "{error}");

    let with_wrong_password = store(&address("root@"), None, Some("guess"));
    let error = with_wrong_password.get("a").unwrap_err().to_string();
    assert!(error.contains("password") && !error.contains("guess"), "{error}");
}
