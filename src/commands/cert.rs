//! `halfmoon cert`: certificates for nodes and users.

use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context as _;
use halfmoon_tls::{Authority, CertificateRequest, Certificates, Content, Expiry, Flaw, Name};
use serde_json::{Value, json};

use crate::cli::{Cert, CertIssue, CertNew, CertRevoke, CertShow};
use crate::commands::print;

const DAY: Duration = Duration::from_hours(24);

pub(crate) fn run(options: &Cert) -> anyhow::Result<ExitCode> {
    match options {
        Cert::New(options) => new(options)?,
        Cert::Issue(options) => issue(options)?,
        Cert::Revoke(options) => revoke(options)?,
        Cert::Show(options) => show(options)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn new(options: &CertNew) -> anyhow::Result<()> {
    let directory = &options.authority;
    let (authority, is_new) = Authority::create(directory, &options.cluster, DAY * options.days)?;
    let expiry = authority.content().expiry();
    if options.json {
        print(&as_json(authority.content(), &expiry, directory, is_new).to_string());
        return Ok(());
    }

    let place = directory.display();
    let cluster = authority.cluster();
    if is_new {
        print(&format!(
            "made the authority of the cluster {cluster} in {place}; next: `halfmoon cert issue {place} \
             storage-1 --host ADDRESS`, and so on for each node"
        ));
        print(&format!("{place}/ca-key.pem can sign for every node: keep it secret"));
    } else {
        print(&format!("{place} has the authority of the cluster {cluster} already"));
    }

    warn_of_expiry(&expiry, "the authority");
    Ok(())
}

fn issue(options: &CertIssue) -> anyhow::Result<()> {
    let authority = Authority::open(&options.authority)?;
    let names = options.names.iter().map(|name| Name::new(name, authority.cluster()));
    let names = names.collect::<Result<Vec<_>, _>>()?;
    let first = names.first().context("a certificate needs a name")?;

    let directory = options.out.clone().unwrap_or_else(|| options.authority.join(first.holder()));
    let hosts = options.hosts.iter().map(|host| host.trim().to_owned()).collect();
    let request = CertificateRequest { names, hosts, lifetime: DAY * options.days };
    let (content, is_new) = authority.issue(&request, &directory)?;
    let expiry = Certificates::open(&directory)?.current().expiry();
    let expiry = expiry.context("the certificate is damaged")?;

    if options.json {
        print(&as_json(&content, &expiry, &directory, is_new).to_string());
        return Ok(());
    }

    let (place, names, days) = (directory.display(), holders(&content), days_left(expiry.ends));
    let already = if is_new { "" } else { " already" };
    print(&format!("{place} has a certificate for {names}{already}, good for {days} days"));
    warn_of_expiry(&authority.content().expiry(), "the authority");
    Ok(())
}

fn revoke(options: &CertRevoke) -> anyhow::Result<()> {
    let authority = Authority::open(&options.authority)?;
    let (count, name) = (authority.revoke(&options.name)?, &options.name);
    if options.json {
        print(&json!({ "name": name, "revoked": count }).to_string());
    } else if count == 0 {
        print(&format!("all certificates of {name} are revoked already"));
    } else {
        let place = options.authority.display();
        print(&format!(
            "revoked the certificates of {name}; next: copy {place}/crl.pem into the --tls-dir of all nodes, \
             and give {place}/crl.der to etcd"
        ));
    }

    Ok(())
}

fn show(options: &CertShow) -> anyhow::Result<()> {
    let loaded = Certificates::open(&options.directory)?.current();
    let (content, expiry) =
        loaded.content().zip(loaded.expiry()).context("the certificate is damaged")?;
    let flaws = loaded.flaws(SystemTime::now());
    if options.json {
        let mut object = as_json(content, &expiry, &options.directory, false);
        object["problems"] = flaws.iter().map(ToString::to_string).collect();
        print(&object.to_string());
        return Ok(());
    }

    let cluster = content.names.first().map_or("none", Name::cluster);
    print(&format!("cluster  {cluster}"));
    print(&format!("for      {}", holders(content)));
    print(&format!("hosts    {}", content.hosts.join(", ")));
    print(&format!("days     {}", days_left(expiry.ends)));
    warn_of_expiry(&expiry, "the certificate");
    for flaw in flaws.iter().filter(|flaw| !matches!(flaw, Flaw::Expired(_))) {
        print(&flaw.to_string());
    }
    Ok(())
}

/// The nodes and users that a certificate names.
fn holders(content: &Content) -> String {
    let names: Vec<&str> = content.names.iter().map(Name::holder).collect();
    if names.is_empty() { "no node or user".to_owned() } else { names.join(", ") }
}

/// Whole days until a time; 0 if it is past.
fn days_left(ends: SystemTime) -> u64 {
    ends.duration_since(SystemTime::now()).unwrap_or_default().as_secs() / DAY.as_secs()
}

/// Warns if a certificate has expired or soon will.
fn warn_of_expiry(expiry: &Expiry, what: &str) {
    if let Some(warning) = expiry.warning(what, SystemTime::now()) {
        print(&warning);
    }
}

/// Describes a certificate as JSON. `is_new` says whether this command has made it.
fn as_json(content: &Content, expiry: &Expiry, directory: &Path, is_new: bool) -> Value {
    let names: Vec<&str> = content.names.iter().map(Name::holder).collect();
    json!({
        "made": is_new,
        "directory": directory,
        "cluster": content.names.first().map(Name::cluster),
        "names": names,
        "hosts": content.hosts,
        "ends_unix_s": expiry.ends.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        "ends_soon": expiry.is_soon(SystemTime::now()),
    })
}
