//! The files with certificates and keys: their names, and how they are read and written.

use std::fs;
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use rustls::Error;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::TlsError;

/// The certificates of the authorities that are trusted. In the directory of an authority, its own
/// certificate comes first.
pub(crate) const AUTHORITY: &str = "ca.pem";
/// The certificate, and the intermediate certificates that lead to its authority.
pub(crate) const CERTIFICATE: &str = "cert.pem";
/// The private key of the certificate.
pub(crate) const KEY: &str = "key.pem";
/// Lists of revoked certificates.
pub(crate) const REVOKED: &str = "crl.pem";
/// The same list in DER format. From its version 3.6 on, etcd reads no other.
pub(crate) const REVOKED_DER: &str = "crl.der";

/// The byte order mark that some editors put in front of a text.
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// The certificates in a file. The file must have at least one.
pub(crate) fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let text = read_whole(file)?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&text).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) | Err(_) => Err(TlsError::Lacks { path: file.to_owned(), what: "certificate" }),
    }
}

/// The lists of revoked certificates in a file. If the file does not exist, there are none.
pub(crate) fn read_revoked(
    file: &Path,
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let text = match read_whole(file) {
        Err(TlsError::Read { source, .. }) if source.kind() == ErrorKind::NotFound => {
            return Ok(Vec::new());
        }
        text => text?,
    };
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&text).collect();
    match lists {
        Ok(lists) if !lists.is_empty() => Ok(lists),
        Ok(_) | Err(_) => {
            Err(TlsError::Lacks { path: file.to_owned(), what: "list of revoked certificates" })
        }
    }
}

/// The private key in a file.
pub(crate) fn read_key(file: PathBuf) -> Result<PrivateKeyDer<'static>, TlsError> {
    let text = read_whole(&file)?;
    PrivateKeyDer::from_pem_slice(&text)
        .map_err(|_| TlsError::Lacks { path: file, what: "private key without a password" })
}

/// Reads a file in PEM format, unless it ends in the middle of a section.
fn read_whole(file: &Path) -> Result<Vec<u8>, TlsError> {
    const BEGIN: &[u8] = b"-----BEGIN ";
    let text = read(file)?;
    let lines = text.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
    let is_mark = |line: &&[u8]| line.starts_with(BEGIN) || line.starts_with(b"-----END ");
    let is_end = |line: &[u8]| line.starts_with(b"-----END ") && line.ends_with(b"-----");

    let is_open = lines.clone().rfind(is_mark).is_some_and(|mark| !is_end(mark));
    let last_line = text.rsplit(|byte| *byte == b'\n').next().unwrap_or_default();
    if is_open || !last_line.is_empty() && BEGIN.starts_with(last_line) {
        return Err(TlsError::Wrong { path: file.to_owned(), why: "it is cut off".to_owned() });
    }
    Ok(text)
}

/// Reads a file, and leaves out a byte order mark.
pub(crate) fn read(file: &Path) -> Result<Vec<u8>, TlsError> {
    let mut text =
        fs::read(file).map_err(|source| TlsError::Read { path: file.to_owned(), source })?;
    if text.starts_with(BYTE_ORDER_MARK) {
        text.drain(..BYTE_ORDER_MARK.len());
    }
    Ok(text)
}

/// The error for a file whose content is of the right kind, but cannot be used.
pub(crate) fn unusable(path: PathBuf, error: &Error) -> TlsError {
    let why = if let Error::InconsistentKeys(_) = error {
        format!("its key is not the one in {KEY}")
    } else {
        error.to_string()
    };
    TlsError::Wrong { path, why }
}

/// Makes a directory that only its owner can read. If the directory exists, it stays as it is.
pub(crate) fn make_directory(path: &Path) -> Result<(), TlsError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|source| TlsError::Write { path: path.to_owned(), source })
}

/// Adds text to the end of a file that only its owner can read.
pub(crate) fn append(path: &Path, text: &[u8]) -> Result<(), TlsError> {
    let file = fs::OpenOptions::new().append(true).create(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| {
        file.write_all(text)?;
        file.sync_all()
    });
    written.map_err(|source| TlsError::Write { path: path.to_owned(), source })
}

/// Writes a file that only its owner can read. If there is such a file already, it is replaced atomically.
pub(crate) fn write(path: &Path, text: &[u8]) -> Result<(), TlsError> {
    let new = path.with_extension("new");
    let written = (|| -> io::Result<()> {
        // An interrupted call may have left a file, which others might be able to read.
        match fs::remove_file(&new) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        let mut file =
            fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&new)?;
        file.write_all(text)?;
        file.sync_all()?;
        fs::rename(&new, path)
    })();
    written.map_err(|source| TlsError::Write { path: path.to_owned(), source })
}
