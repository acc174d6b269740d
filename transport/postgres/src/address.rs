//! The address of a database, as libpq writes it. No error quotes the address, because it has the password.

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode};

use crate::describe;
use crate::tls::Check;

const FORM: &str = "postgres://USER:PASSWORD@HOST:PORT/DATABASE";
const PORT_DEFAULT: u16 = 5432;

/// Where a database is, and how to connect to it.
pub struct Address {
    pub(crate) config: Config,
    pub(crate) check: Check,
    /// The file with the authorities; `None`: those of the machine.
    pub authorities: Option<String>,
}

impl Address {
    /// Parses the value of a secret.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = str::from_utf8(bytes).unwrap_or_default().trim_start_matches('\u{feff}').trim();
        let (scheme, rest) = text.split_once("://").unwrap_or_default();
        if !["postgres", "postgresql"].contains(&&*scheme.to_ascii_lowercase()) {
            return Err(format!("the address is not of the form {FORM}"));
        }

        // The driver would take a part of such a password for a name, and errors would show it.
        if rest.rsplit_once('@').is_some_and(|(before, _)| before.contains(['@', '/', '?'])) {
            return Err("in a name or a password of the address, write `@` as %40, `/` as %2F, \
                        and `?` as %3F"
                .to_owned());
        }

        // The driver does not know all options for TLS.
        let (place, options) = rest.split_once('?').unwrap_or((rest, ""));
        let (mut mode, mut root, mut others) = (None, None, Vec::new());
        for option in options.split('&').filter(|option| !option.is_empty()) {
            match option.split_once('=') {
                Some(("sslmode", value)) => mode = Some(value.to_ascii_lowercase()),
                Some(("sslrootcert", value)) => {
                    root = Some(percent_decode_str(value).decode_utf8_lossy().into_owned());
                }
                _ => others.push(option),
            }
        }

        let url = format!("postgres://{place}?{}", others.join("&"));
        let mut config: Config = url.parse().map_err(|error| describe(&error))?;
        if config.get_hosts().is_empty() && config.get_hostaddrs().is_empty() {
            return Err(format!("the address has no host; its form is {FORM}"));
        }
        if config.get_application_name().is_none() {
            config.application_name("halfmoon");
        }

        let (mode, check) = tls_of(mode.as_deref(), root.as_deref())?;
        config.ssl_mode(mode);
        Ok(Self { config, check, authorities: root.filter(|root| root != "system") })
    }

    /// Whether one of the hosts is a Unix socket.
    #[must_use]
    pub fn has_unix_socket(&self) -> bool {
        self.config.get_hosts().iter().any(|host| matches!(host, Host::Unix(_)))
    }

    /// The hosts and ports, for messages.
    #[must_use]
    pub fn place(&self) -> String {
        let ports = self.config.get_ports();
        let place = |(index, host): (usize, &Host)| {
            let port = ports.get(index).or(ports.first()).unwrap_or(&PORT_DEFAULT);
            match host {
                Host::Tcp(name) => format!("{}:{port}", name.escape_debug()),
                Host::Unix(directory) => format!("{}:{port}", directory.display()),
            }
        };
        self.config.get_hosts().iter().enumerate().map(place).collect::<Vec<_>>().join(",")
    }
}

/// What the options `sslmode` and `sslrootcert` mean.
fn tls_of(mode: Option<&str>, root: Option<&str>) -> Result<(SslMode, Check), String> {
    let unless_asked = if root.is_some() { Check::Authority } else { Check::Nothing };
    match (mode, root) {
        (Some("verify-full"), _) | (None, Some("system")) => Ok((SslMode::Require, Check::Name)),
        // Anybody can get a certificate for some name from a public authority.
        (_, Some("system")) => Err("sslrootcert=system needs sslmode=verify-full".to_owned()),
        (Some("verify-ca"), None) => Err("sslmode=verify-ca needs sslrootcert=FILE".to_owned()),
        (Some("verify-ca" | "require"), _) => Ok((SslMode::Require, unless_asked)),
        (Some("prefer" | "allow") | None, _) => Ok((SslMode::Prefer, unless_asked)),
        (Some("disable"), _) => Ok((SslMode::Disable, Check::Nothing)),
        (Some(_), _) => {
            Err("sslmode has to be disable, prefer, require, verify-ca or verify-full".to_owned())
        }
    }
}
