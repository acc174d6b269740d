//! The token that a client sends, and the certificate authorities that it trusts.

use std::convert::Infallible;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;

use halfmoon_tls::{Certificates, LoadedCertificates};
use hyper::header::HeaderValue;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use super::SetupError;
use crate::http::{Https, Server};

/// A token for the HTTP API, or the file that has it.
#[derive(Clone, PartialEq, Eq)]
pub enum Token {
    /// The token.
    Text(String),
    /// A file whose first line is the token.
    File(PathBuf),
}

/// A text with this prefix is not the token, but names the file that has it.
const FILE_PREFIX: char = '@';

impl FromStr for Token {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(match text.strip_prefix(FILE_PREFIX) {
            Some(file) => Self::File(file.into()),
            None => Self::Text(text.to_owned()),
        })
    }
}

/// Shows where the token is, and not the token.
impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("not shown"),
            Self::File(file) => write!(f, "{FILE_PREFIX}{}", file.display()),
        }
    }
}

impl Token {
    /// The value of the header with which requests send the token.
    fn header(&self) -> Result<HeaderValue, SetupError> {
        let token = match self {
            Self::Text(text) => text.clone(),
            Self::File(file) => std::fs::read_to_string(file)
                .map_err(|source| SetupError::TokenFile { file: file.clone(), source })?,
        };
        let token = token.trim_start_matches('\u{feff}').lines().next().unwrap_or_default().trim();
        if let (Self::File(file), "") = (self, token) {
            let source = std::io::Error::other("the file is empty, or its first line is");
            return Err(SetupError::TokenFile { file: file.clone(), source });
        }

        let mut value =
            HeaderValue::from_str(&format!("Bearer {token}")).map_err(|_| SetupError::Token)?;
        value.set_sensitive(true);
        Ok(value)
    }
}

/// What a client needs for requests to servers. By default, it sends no token, and trusts the public
/// certificate authorities.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The header with the token, if there is one.
    authorization: Option<HeaderValue>,
    /// The certificate authorities that the client trusts. `None`: it trusts the public authorities.
    authorities: Option<Arc<ClientConfig>>,
    /// This process's certificate. It names the cluster, and so tells which name an engine's certificate must
    /// have. `None`: the process has no certificate, or the client was given a file with the authority to
    /// trust.
    own: Option<Arc<LoadedCertificates>>,
}

impl Credentials {
    /// Reads the token, and the file `authority` with the certificate authority to trust, such as a cluster's
    /// `ca.pem`. Without that file, the client trusts the public authorities. Only a command of Halfmoon may
    /// have certificates of its own, and then trusts their authority.
    pub fn new(token: Option<&Token>, authority: Option<&Path>) -> Result<Self, SetupError> {
        let authorization = token.map(Token::header).transpose()?;
        let Some(file) = authority else { return Ok(Self { authorization, ..Self::own() }) };
        let authorities = Some(trust(Some(file))?);
        Ok(Self { authorization, authorities, own: None })
    }

    /// The credentials of a process that has no token. It trusts the authority of its own certificates.
    #[doc(hidden)]
    #[must_use]
    pub fn own() -> Self {
        let own = Certificates::chosen().map(|own| own.current());
        let authorities = own.as_ref().map(|own| own.https_client());
        Self { authorization: None, authorities, own }
    }

    /// The servers in a list as [`Client::new`](super::Client::new) takes it.
    #[doc(hidden)]
    pub fn servers(&self, list: &str) -> Result<Vec<Server>, SetupError> {
        super::servers::parse_servers(list, self)
    }

    /// Whether the client was given an authority to trust.
    pub(super) const fn has_authority(&self) -> bool {
        self.authorities.is_some()
    }

    /// A server that speaks HTTP.
    pub(super) fn http(&self, address: SocketAddr) -> Server {
        Server { authorization: self.authorization.clone(), ..Server::from(address) }
    }

    /// A server that speaks HTTPS and whose certificate has to be valid for `name`.
    #[doc(hidden)]
    pub fn https(
        &self,
        address: SocketAddr,
        name: ServerName<'static>,
    ) -> Result<Server, SetupError> {
        let config = match &self.authorities {
            Some(config) => Arc::clone(config),
            None => trust(None)?,
        };
        Ok(Server { https: Some(Https { config, name }), ..self.http(address) })
    }

    /// The HTTP server of an engine. `address` is one of the addresses of the engine with this number.
    #[doc(hidden)]
    pub fn engine(
        &self,
        number: u32,
        address: SocketAddr,
        is_https: bool,
    ) -> Result<Server, SetupError> {
        if !is_https {
            return Ok(self.http(address));
        }
        let name = self.own.as_ref().and_then(|own| own.name_of(&format!("engine-{number}")));
        // This process's certificate names the cluster, and so tells which name the engine's certificate must
        // have. If that name is not known, the engine's certificate has to be valid for its IP address.
        self.https(address, name.unwrap_or_else(|| address.ip().into()))
    }
}

/// The settings of TLS with which a client trusts the authority in this file, or else the public ones.
fn trust(file: Option<&Path>) -> Result<Arc<ClientConfig>, SetupError> {
    halfmoon_tls::https_client(file).map_err(|error| SetupError::Authorities(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_sent_from_a_text_or_a_file_and_never_shown() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("token");
        std::fs::write(&file, "\u{feff} hm_1 \r\n").unwrap();
        for argument in ["hm_1".to_owned(), format!("@{}", file.display())] {
            let token: Token = argument.parse().unwrap();
            let header = token.header().unwrap();
            assert_eq!(header, "Bearer hm_1");
            let shown = format!("{token:?} {header:?}");
            assert!(!shown.contains("hm_1"), "{shown}");
        }
        let missing: Token = "@/none".parse().unwrap();
        assert!(missing.header().unwrap_err().to_string().contains("/none"));
    }
}
