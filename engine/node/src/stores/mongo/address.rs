//! The address of a MongoDB. The owners of functions choose it, so it must not lend them what only the engine
//! has: its files, or the identity of its machine.

use std::time::Duration;

use mongodb::options::{
    AuthMechanism, ClientOptions, ConnectionString, HostInfo, ServerAddress, Tls,
};
use mongodb::{Client, Database};

use crate::stores::{NO_UNIX_SOCKET, readable};

/// The driver's errors may quote a password, so this stands for all of them.
const MALFORMED: &str = "the address is not of the form \
    mongodb://USER:PASSWORD@HOST:PORT,HOST:PORT/DATABASE?OPTIONS, or has a wrong option; in a \
    password, write special characters as %XX";

/// The most connections to one server. Those that wait for a shard that is away must not take them all.
const POOL_MAX: u32 = 256;
/// How long it may take to find a server. The engine makes three tries within its time.
const SERVER_WITHIN: Duration = Duration::from_millis(2500);
/// An older connection that was not used is closed, because a firewall may have forgotten it.
const IDLE_MAX: Duration = Duration::from_mins(1);

pub(super) fn parse(
    address: &[u8],
    sandbox: &halfmoon_sandbox::Options,
) -> Result<ConnectionString, String> {
    let text = str::from_utf8(address).map_err(|_| MALFORMED)?.trim();
    if text.starts_with("mongodb+srv:") {
        return Err("mongodb+srv:// is not supported; list the hosts after mongodb://".to_owned());
    }
    // A part of a password with one of these characters would be taken for a host, which errors name.
    let user = text.strip_prefix("mongodb://").ok_or(MALFORMED)?.rsplit_once('@');
    if user.is_some_and(|(user, _)| user.contains(['/', '?'])) {
        return Err(MALFORMED.to_owned());
    }

    let parsed = ConnectionString::parse(text).ok().filter(|it| it.default_database.is_some());
    let mut parsed = parsed.ok_or_else(|| why_not(text))?;
    // The driver refuses this option only when it connects.
    #[expect(deprecated, reason = "so that the error names it")]
    if parsed.socket_timeout.is_some() {
        return Err(wrong_option("socketTimeoutMS"));
    }
    if !hosts(&parsed).iter().all(|host| matches!(host, ServerAddress::Tcp { .. })) {
        return Err(NO_UNIX_SOCKET.to_owned());
    }
    let mechanism = parsed.credential.as_ref().and_then(|it| it.mechanism.as_ref());
    if !matches!(mechanism, None | Some(AuthMechanism::ScramSha1 | AuthMechanism::ScramSha256)) {
        return Err("the authMechanism of a store has to be SCRAM, with a password".to_owned());
    }
    if let Some(Tls::Enabled(tls)) = &mut parsed.tls {
        for file in [&mut tls.ca_file_path, &mut tls.cert_key_file_path].into_iter().flatten() {
            *file = readable(sandbox, file)?.into();
        }
        // The driver would trust only the authorities that are built into it.
        tls.ca_file_path = tls.ca_file_path.take().or_else(|| openssl_probe::probe().cert_file);
    }
    Ok(parsed)
}

/// Says why the driver has refused an address. This names an option, but not its value.
fn why_not(address: &str) -> String {
    let (start, options) = address.split_once('?').unwrap_or((address, ""));
    let parses = |options: &str| ConnectionString::parse(format!("{start}?{options}")).is_ok();
    // An option may need those before it.
    let ends = options.match_indices('&').map(|(at, _)| at).chain([options.len()]);
    let wrong = ends.zip(options.split('&')).find(|(end, _)| !parses(&options[..*end]));
    match wrong.and_then(|(_, option)| option.split_once('=')).filter(|_| parses("appName=a")) {
        Some((name, _)) => wrong_option(name),
        None => MALFORMED.to_owned(),
    }
}

fn wrong_option(name: &str) -> String {
    format!(
        "the address has a wrong option: Halfmoon does not take `{name}`, or not with this value"
    )
}

/// The hosts, for people.
pub(super) fn place(address: &ConnectionString) -> String {
    hosts(address).iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

fn hosts(address: &ConnectionString) -> &[ServerAddress] {
    if let HostInfo::HostIdentifiers(hosts) = &address.host_info { hosts } else { &[] }
}

/// Makes a client, which connects in the background.
pub(super) async fn connect(address: ConnectionString) -> Result<Database, String> {
    let mut options = ClientOptions::parse(address).await.map_err(|_| MALFORMED)?;
    // Each request says for itself what it waits for, and goes to a primary (D5).
    (options.read_concern, options.write_concern, options.selection_criteria) = (None, None, None);
    (options.min_pool_size, options.max_pool_size) = (None, Some(POOL_MAX));
    options.server_selection_timeout = Some(SERVER_WITHIN);
    options.max_idle_time.get_or_insert(IDLE_MAX);
    options.app_name.get_or_insert_with(|| "halfmoon".to_owned());

    let client = Client::with_options(options).map_err(|error| error.kind.to_string())?;
    Ok(client.default_database().ok_or(MALFORMED)?)
}
