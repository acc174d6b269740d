//! Checks changed certificate files before they replace those in use.
//!
//! The files are three parts: the authorities, the revoked certificates, and the certificate with its key.
//! A part that would make things worse stays as it was. The others are taken all the same. So a bad
//! certificate does not keep a revocation out.

use std::mem::discriminant;
use std::path::Path;
use std::time::SystemTime;

use rustls::client::verify_server_name;
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;

use crate::files::{
    AUTHORITY, CERTIFICATE, KEY, REVOKED, read_certificates, read_key, read_revoked,
};
use crate::{Flaw, LoadedCertificates, Reread, TlsError};

/// Whether the new authorities, the new revocations and the new certificate are taken. The first choice that
/// works counts.
const CHOICES: [[bool; 3]; 7] = [
    [true, true, true],
    [true, true, false],
    [false, true, true],
    [false, true, false],
    [true, false, true],
    [true, false, false],
    [false, false, true],
];

/// Reads the files in a directory again. `holder` is the name that the certificate has to keep.
pub(crate) fn read_again(
    directory: &Path,
    old: &LoadedCertificates,
    holder: Option<&str>,
    now: SystemTime,
) -> Reread<LoadedCertificates> {
    let mut refusal = None;
    let authorities = or_note(read_certificates(&directory.join(AUTHORITY)), &mut refusal);
    let authorities = authorities.filter(|new| *new != old.ca_certificates);
    let own = read_certificates(&directory.join(CERTIFICATE))
        .and_then(|chain| Ok((chain, read_key(directory.join(KEY))?)));
    let own =
        or_note(own, &mut refusal).filter(|(chain, key)| (chain, key) != (&old.chain, &old.key));

    let revoked = or_note(read_revoked(&directory.join(REVOKED)), &mut refusal);
    let mut revoked = revoked.filter(|new| *new != old.revoked);
    // Some programs remove a file before they write it again. The thief must not get in meanwhile.
    if revoked.as_ref().is_some_and(Vec::is_empty) && authorities.is_none() {
        refusal.get_or_insert(format!("{} is missing", directory.join(REVOKED).display()));
        revoked = None;
    }

    let changed = [authorities.is_some(), revoked.is_some(), own.is_some()];
    let is_possible =
        |choice: &[bool; 3]| choice.iter().zip(changed).all(|(takes, is)| is || !takes);
    for [takes_authorities, takes_revoked, takes_own] in CHOICES.into_iter().filter(is_possible) {
        let authorities = authorities.as_ref().filter(|_| takes_authorities);
        let revoked = revoked.as_ref().filter(|_| takes_revoked);
        let own = own.as_ref().filter(|_| takes_own);
        let (chain, key) = own.map_or((&old.chain, &old.key), |(chain, key)| (chain, key));

        let new = LoadedCertificates::new(
            directory,
            authorities.unwrap_or(&old.ca_certificates).clone(),
            revoked.unwrap_or(&old.revoked).clone(),
            chain.clone(),
            key.clone_key(),
        );
        let new = new.and_then(|new| match objection(old, &new, holder, now) {
            Some(why) => Err(TlsError::Wrong { path: directory.to_owned(), why }),
            None => Ok(new),
        });
        if let Some(new) = or_note(new, &mut refusal) {
            return Reread { value: Some(new), refusal };
        }
    }
    Reread { value: None, refusal }
}

/// Returns the value, or notes the error if it is the first one.
fn or_note<T>(result: Result<T, TlsError>, first_error: &mut Option<String>) -> Option<T> {
    result.map_err(|error| first_error.get_or_insert_with(|| error.to_string())).ok()
}

/// Says why the new certificates would be refused where the old ones are accepted.
fn objection(
    old: &LoadedCertificates,
    new: &LoadedCertificates,
    holder: Option<&str>,
    now: SystemTime,
) -> Option<String> {
    let known = old.flaws(now);
    let is_new = |flaw: &Flaw| {
        // A list that revokes the certificate in use is meant to do so, and may revoke others, too.
        let is_meant = *flaw == Flaw::Revoked && new.chain == old.chain;
        !is_meant && !known.iter().any(|known| discriminant(known) == discriminant(flaw))
    };
    if let Some(flaw) = new.flaws(now).into_iter().find(is_new) {
        return Some(flaw.to_string());
    }

    let (before, after) = (old.content()?, new.content()?);
    if let Some(cluster) = before.cluster()
        && after.cluster() != Some(cluster)
    {
        return Some(format!("the certificate is not for the cluster {cluster}"));
    }
    if let Some(holder) = holder
        && !after.names.iter().any(|name| name.holder() == holder)
    {
        return Some(format!("the certificate is not for {holder}"));
    }

    let stays = |host: &String| after.hosts.contains(host) || is_valid_for(new, host);
    if !before.hosts.is_empty() && !before.hosts.iter().any(stays) {
        return Some(format!(
            "the certificate is for none of the hosts that clients know ({}); if that is meant, restart \
             the node",
            before.hosts.join(", ")
        ));
    }
    None
}

/// Whether a client accepts the certificate for this host, perhaps because of a wildcard.
fn is_valid_for(certificates: &LoadedCertificates, host: &str) -> bool {
    let parsed = certificates.chain.first().and_then(|own| ParsedCertificate::try_from(own).ok());
    let both = parsed.zip(ServerName::try_from(host).ok());
    both.is_some_and(|(parsed, name)| verify_server_name(&parsed, &name).is_ok())
}

#[cfg(test)]
mod tests;
