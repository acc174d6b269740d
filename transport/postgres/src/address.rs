//! The address of a database, as libpq reads it: a URL, or `name=value` pairs. The driver knows only a part
//! of that format, so it gets the options one by one. No error quotes the address, because it has the
//! password.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use percent_encoding::percent_decode_str;
use tokio_postgres::Config;
use tokio_postgres::config::SslMode;

use crate::describe;
use crate::tls::Check;

const FORM: &str = "postgres://USER:PASSWORD@HOST:PORT/DATABASE";
const PORT_DEFAULT: u16 = 5432;

/// The value of each option. A later value replaces an earlier one.
type Options = BTreeMap<String, Vec<u8>>;

/// Where a database is, and how to connect to it.
pub struct Address {
    /// All but the hosts.
    pub(crate) config: Config,
    pub(crate) hosts: Vec<Host>,
    pub(crate) is_order_random: bool,
    /// What a server has to be. If no host is the first, the next counts.
    pub(crate) wanted: &'static [Wanted],
    pub(crate) check: Check,
    /// The file with the authorities; `None`: those of the machine.
    pub authorities: Option<String>,
}

#[derive(Clone)]
pub(crate) struct Host {
    /// A name, an IP address, or the directory of a Unix socket.
    pub(crate) name: String,
    /// With this, the name is not looked up.
    pub(crate) ip: Option<IpAddr>,
    pub(crate) port: u16,
}

/// A value of `target_session_attrs`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    Any,
    ReadWrite,
    ReadOnly,
    Primary,
    Standby,
}

impl Address {
    /// Parses the value of a secret.
    pub fn parse(bytes: &[u8]) -> Result<Self, String> {
        let text = str::from_utf8(bytes).unwrap_or_default().trim_start_matches('\u{feff}').trim();
        let url = text.split_once("://").filter(|(scheme, _)| {
            ["postgres", "postgresql"].contains(&&*scheme.to_ascii_lowercase())
        });
        let mut options = match url {
            Some((_, rest)) => options_of_url(rest)?,
            None => {
                options_of_pairs(text).ok_or(format!("the address is not of the form {FORM}"))?
            }
        };
        options.retain(|_, value| !value.is_empty());

        let password = options.remove("password");
        let mut take = |name: &str| {
            options.remove(name).map(|value| String::from_utf8_lossy(&value).into_owned())
        };
        let hosts = hosts_of(take("host"), take("hostaddr"), take("port"))?;
        let wanted = wanted_of(take("target_session_attrs").as_deref())?;
        let is_order_random = match take("load_balance_hosts").as_deref() {
            None | Some("disable") => false,
            Some("random") => true,
            Some(_) => return Err("load_balance_hosts has to be disable or random".to_owned()),
        };

        let mode = take("sslmode").map(|mode| mode.to_ascii_lowercase());
        let root = take("sslrootcert");
        let (mode, check) = tls_of(mode.as_deref(), root.as_deref())?;
        let fallback = take("fallback_application_name");
        let name = take("application_name").or(fallback);

        let mut config = config_of(&options, url.is_some())?;
        config.ssl_mode(mode).application_name(name.as_deref().unwrap_or("halfmoon"));
        if let Some(password) = password {
            config.password(password);
        }
        let authorities = root.filter(|root| root != "system");
        Ok(Self { config, hosts, is_order_random, wanted, check, authorities })
    }

    /// Whether one of the hosts is a Unix socket.
    #[must_use]
    pub fn has_unix_socket(&self) -> bool {
        self.hosts.iter().any(Host::is_unix_socket)
    }

    /// The hosts and ports, for messages.
    #[must_use]
    pub fn place(&self) -> String {
        self.hosts.iter().map(Host::to_string).collect::<Vec<_>>().join(",")
    }
}

impl Host {
    pub(crate) fn is_unix_socket(&self) -> bool {
        self.name.starts_with('/')
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name.escape_debug(), self.port)
    }
}

/// `rest` is what follows the scheme.
fn options_of_url(rest: &str) -> Result<Options, String> {
    // A part of such a password would be taken for a name, and errors would show it.
    let (user, rest) = rest.rsplit_once('@').unwrap_or(("", rest));
    if user.contains(['@', '/', '?']) {
        return Err("in a name or a password of the address, write `@` as %40, `/` as %2F, \
                    and `?` as %3F"
            .to_owned());
    }
    let (user, password) = user.split_once(':').unwrap_or((user, ""));
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let (places, database) = rest.split_once('/').unwrap_or((rest, ""));

    let (hosts, ports): (Vec<_>, Vec<_>) = places
        .split(',')
        .map(|place| match place.strip_prefix('[').and_then(|place| place.split_once(']')) {
            Some((ip, port)) => (ip, port.strip_prefix(':').unwrap_or(port)),
            None => place.split_once(':').unwrap_or((place, "")),
        })
        .unzip();
    let (hosts, ports) = (hosts.join(","), ports.join(","));

    let mut pairs = vec![("user", user), ("password", password), ("dbname", database)];
    pairs.extend([("host", &*hosts), ("port", &*ports)]);
    for option in query.split('&').filter(|option| !option.is_empty()) {
        pairs.push(match option.split_once('=') {
            Some(("ssl", "true")) => ("sslmode", "require"),
            Some(pair) => pair,
            None => return Err("an option of the address has no `=`".to_owned()),
        });
    }
    let decoded =
        |(name, value): (&str, &str)| (name.to_owned(), percent_decode_str(value).collect());
    Ok(pairs.into_iter().map(decoded).collect())
}

/// Reads `host=db password='a b'`.
fn options_of_pairs(mut rest: &str) -> Option<Options> {
    let mut options = Options::new();
    loop {
        let (name, after) = rest.split_once('=')?;
        let (name, after) = (name.trim(), after.trim_start());
        if !name.bytes().all(|letter| letter.is_ascii_lowercase() || letter == b'_') {
            return None;
        }

        let quoted = after.strip_prefix('\'');
        let (mut letters, mut value) = (quoted.unwrap_or(after).chars(), String::new());
        loop {
            match (letters.next(), quoted) {
                (None, Some(_)) => return None,
                (None, None) | (Some('\''), Some(_)) => break,
                (Some(space), None) if space.is_whitespace() => break,
                (Some('\\'), _) => value.extend(letters.next()),
                (Some(letter), _) => value.push(letter),
            }
        }

        options.insert(name.to_owned(), value.into_bytes());
        rest = letters.as_str().trim_start();
        if rest.is_empty() {
            return Some(options);
        }
    }
}

/// Each of the three is a list with commas.
fn hosts_of(
    names: Option<String>,
    ips: Option<String>,
    ports: Option<String>,
) -> Result<Vec<Host>, String> {
    let list = |text: Option<String>| -> Vec<String> {
        text.iter().flat_map(|text| text.split(',')).map(str::to_owned).collect()
    };
    let (names, ips, ports) = (list(names), list(ips), list(ports));
    let count = names.len().max(ips.len()).max(1);
    if [&names, &ips].iter().any(|list| ![0, count].contains(&list.len()))
        || ![0, 1, count].contains(&ports.len())
    {
        return Err("the address needs as many ports and values of `hostaddr` as hosts".to_owned());
    }

    let given = |text: &&String| !text.is_empty();
    let host = |at: usize| {
        let ip = ips.get(at).filter(given);
        let name = names.get(at).filter(given).or(ip);
        let port = ports.get(at).or(ports.first()).filter(given);
        let invalid = |option| format!("invalid value for option `{option}`");
        Ok(Host {
            name: name.ok_or(format!("the address has no host; its form is {FORM}"))?.clone(),
            ip: ip.map(|ip| ip.parse().map_err(|_| invalid("hostaddr"))).transpose()?,
            port: port
                .map_or(Ok(PORT_DEFAULT), |port| port.parse().map_err(|_| invalid("port")))?,
        })
    };
    (0..count).map(host).collect()
}

fn wanted_of(attributes: Option<&str>) -> Result<&'static [Wanted], String> {
    Ok(match attributes {
        None | Some("any") => &[Wanted::Any],
        Some("read-write") => &[Wanted::ReadWrite],
        Some("read-only") => &[Wanted::ReadOnly],
        Some("primary") => &[Wanted::Primary],
        Some("standby") => &[Wanted::Standby],
        Some("prefer-standby") => &[Wanted::Standby, Wanted::Any],
        Some(_) => {
            return Err("target_session_attrs has to be any, read-write, read-only, primary, \
                        standby or prefer-standby"
                .to_owned());
        }
    })
}

/// Hands the remaining options to the driver. Outside a URL, an unknown name may be a part of the password.
fn config_of(options: &Options, is_url: bool) -> Result<Config, String> {
    let mut pairs = Vec::new();
    for (name, value) in options {
        let value = String::from_utf8_lossy(value);
        let name = match (&**name, &*value) {
            // The driver does as these say, or they make no difference to it. Its texts are always UTF-8.
            ("gssencmode", "disable" | "prefer")
            | ("sslcertmode", "disable" | "allow")
            | ("sslsni", "1")
            | ("ssl_min_protocol_version", "TLSv1" | "TLSv1.1" | "TLSv1.2")
            | ("client_encoding" | "sslcompression" | "krbsrvname" | "gsslib", _) => continue,
            ("keepalives_count", _) => "keepalives_retries",
            (
                known @ ("user"
                | "dbname"
                | "options"
                | "connect_timeout"
                | "tcp_user_timeout"
                | "keepalives"
                | "keepalives_idle"
                | "keepalives_interval"
                | "keepalives_retries"
                | "channel_binding"
                | "sslnegotiation"),
                _,
            ) => known,
            ("sslcert" | "sslkey" | "sslpassword", _) => {
                return Err(format!(
                    "certificates for clients are not supported; remove `{name}`, and use a password"
                ));
            }
            ("passfile" | "service", _) => {
                return Err(format!("`{name}` is not supported; put its values into the address"));
            }
            _ if is_url => {
                return Err(format!("the option `{name}` is unknown or not supported; remove it"));
            }
            _ => return Err(format!("an option is not supported; the form {FORM} names it")),
        };
        pairs.push(format!("{name}='{}'", value.replace('\\', "\\\\").replace('\'', "\\'")));
    }
    pairs.join(" ").parse().map_err(|error| describe(&error))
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
