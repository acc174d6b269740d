//! Reads and checks the environment variables that give access to a bucket.
//!
//! `object_store` takes their values as they are, and panics at the first request if one does not fit into an
//! address or a header. It also ignores some variables that Amazon's own tools follow.

use std::collections::BTreeMap;
use std::ffi::OsString;

use object_store::ClientConfigKey;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key};
use reqwest::Certificate;

use crate::limits::{STALL_MAX, STORE_CONNECT_TIMEOUT};

/// What a user without keys can do.
pub(super) const KEYS_HINT: &str = "For other keys, set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. \
    Profiles and ~/.aws/credentials are not read: `aws configure export-credentials --format env` prints \
    the variables for a profile";

/// The environment variables that begin with `AWS_`, without the empty ones.
pub(crate) struct Variables(BTreeMap<String, String>);

impl Variables {
    /// Takes the variables from an environment. White space and quotes around a value are removed, because
    /// files of variables and secrets often have them.
    pub(crate) fn of(environment: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let mut variables = BTreeMap::new();
        for (name, value) in environment {
            let (name, value) = (name.to_string_lossy(), value.to_string_lossy());
            let value = value.trim_start_matches('\u{feff}').trim();
            let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
            let value = ['"', '\''].into_iter().find_map(unquoted).unwrap_or(value);
            if name.starts_with("AWS_") && !value.is_empty() {
                variables.insert(name.into_owned(), value.to_owned());
            }
        }
        Self(variables)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Adds to an error the names of the variables whose values it quotes.
    pub(super) fn explain(&self, error: &str) -> String {
        let quoted = self.0.iter().filter(|(_, value)| {
            error.contains(&format!("\"{value}\"")) || error.contains(&format!(": {value}."))
        });
        quoted.fold(error.to_owned(), |error, (name, _)| format!("{name}: {error}"))
    }
}

/// The settings of a bucket's client.
pub(super) struct Settings {
    pub(super) builder: AmazonS3Builder,
    /// The authorities that are trusted besides the public ones.
    pub(super) authorities: Vec<Certificate>,
    /// Whether the machine's metadata service is asked for keys.
    pub(super) uses_machine_role: bool,
}

impl Settings {
    /// An error names the variable that is wrong, and shows no key.
    pub(super) fn new(bucket: &str, variables: &Variables) -> Result<Self, String> {
        let time = |time| humantime::format_duration(time).to_string();
        let mut builder = AmazonS3Builder::new()
            .with_config(Key::Client(ClientConfigKey::Timeout), time(STALL_MAX))
            .with_config(Key::Client(ClientConfigKey::ConnectTimeout), time(STORE_CONNECT_TIMEOUT));
        for (name, value) in &variables.0 {
            let key = match name.as_str() {
                "AWS_EC2_METADATA_SERVICE_ENDPOINT" => Ok(Key::MetadataEndpoint),
                _ => name.to_ascii_lowercase().parse(),
            };
            let Ok(key) = key else { continue };
            check(key, value).map_err(|why| format!("{name} {why}"))?;
            let value =
                if key == Key::MetadataEndpoint { value.trim_end_matches('/') } else { value };
            builder = builder.with_config(key, value);
        }
        check_bucket(bucket, &builder)?;

        let uses_machine_role = uses_machine_role(&builder)?;
        if uses_machine_role {
            if let Some(name) = ["AWS_PROFILE", "AWS_DEFAULT_PROFILE"]
                .into_iter()
                .find(|name| variables.get(name).is_some())
            {
                return Err(format!("there are no keys, and {name} gives none. {KEYS_HINT}"));
            }
            if variables.get("AWS_EC2_METADATA_DISABLED").is_some_and(is_true) {
                return Err(format!(
                    "there are no keys, and AWS_EC2_METADATA_DISABLED rules out those of this machine's \
                     role. {KEYS_HINT}"
                ));
            }
        }

        let authorities = variables.get("AWS_CA_BUNDLE").map(authorities).transpose()?;
        // The connection has TLS, unless the user has set an endpoint that begins with `http://`.
        let builder = builder.with_allow_http(true).with_bucket_name(bucket);
        Ok(Self { builder, authorities: authorities.unwrap_or_default(), uses_machine_role })
    }
}

/// Whether a value means yes, as the library reads it.
pub(super) fn is_true(value: &str) -> bool {
    ["1", "true", "on", "yes", "y"].iter().any(|yes| value.eq_ignore_ascii_case(yes))
}

/// Checks the value of a setting. The error is the rest of a sentence that begins with the variable's name.
fn check(key: Key, value: &str) -> Result<(), &'static str> {
    let is_address = matches!(
        key,
        Key::Endpoint
            | Key::S3Endpoint
            | Key::StsEndpoint
            | Key::MetadataEndpoint
            | Key::ContainerCredentialsFullUri
    );
    let is_word = matches!(key, Key::AccessKeyId | Key::Token);
    let is_pem = key == Key::Client(ClientConfigKey::ProxyCaCertificate);

    if value.contains(char::is_control) && !is_pem {
        Err("has a line end or another control character in it")
    } else if value.contains(char::REPLACEMENT_CHARACTER) {
        Err("is not UTF-8")
    } else if is_word && !value.bytes().all(|byte| byte.is_ascii_graphic()) {
        Err("has a space in it, or a character that is not ASCII")
    } else if is_address && !is_url(value, key == Key::ContainerCredentialsFullUri) {
        Err("is not an address like https://HOST:PORT or http://HOST:PORT")
    } else if key == Key::ContainerCredentialsRelativeUri
        && !(value.starts_with('/') && is_url(&format!("http://host{value}"), true))
    {
        Err("is not a path that begins with /")
    } else if matches!(key, Key::Region | Key::DefaultRegion) && !is_name(value) {
        Err("is not the name of a region, like eu-central-1")
    } else {
        Ok(())
    }
}

/// Checks that the name of the bucket fits into the address of a request.
fn check_bucket(bucket: &str, builder: &AmazonS3Builder) -> Result<(), String> {
    // Ceph writes the bucket of a tenant as `TENANT:BUCKET`.
    if !bucket.split(':').all(is_name) {
        return Err("the name of a bucket has only letters, digits, `-`, `.` and `_`".to_owned());
    }

    let has_endpoint =
        [Key::Endpoint, Key::S3Endpoint].iter().any(|key| builder.get_config_value(key).is_some());
    let region = builder.get_config_value(&Key::Region).unwrap_or_else(|| "default".to_owned());
    if !has_endpoint && !is_url(&format!("https://{bucket}.s3.{region}.amazonaws.com"), false) {
        return Err(
            "Amazon S3 has no such bucket or region; is AWS_ENDPOINT_URL missing?".to_owned()
        );
    }
    Ok(())
}

fn is_name(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
}

/// Whether both parsers that the library uses take this as the address of an HTTP server.
fn is_url(text: &str, may_have_query: bool) -> bool {
    let (Ok(url), Ok(uri)) = (reqwest::Url::parse(text), text.parse::<hyper::Uri>()) else {
        return false;
    };
    let is_http = matches!(url.scheme(), "http" | "https") && uri.scheme().is_some();
    is_http && url.fragment().is_none() && (may_have_query || url.query().is_none())
}

/// Whether the library would ask the machine's metadata service for keys. It does if it has no other source.
fn uses_machine_role(builder: &AmazonS3Builder) -> Result<bool, String> {
    let has = |key| builder.get_config_value(&key).is_some();
    match (has(Key::AccessKeyId), has(Key::SecretAccessKey)) {
        (true, true) => return Ok(false),
        (true, false) => return Err("AWS_SECRET_ACCESS_KEY is not set".to_owned()),
        (false, true) => return Err("AWS_ACCESS_KEY_ID is not set".to_owned()),
        (false, false) => {}
    }

    let has_source = has(Key::WebIdentityTokenFile) && has(Key::RoleArn)
        || has(Key::ContainerCredentialsRelativeUri)
        || has(Key::ContainerCredentialsFullUri) && has(Key::ContainerAuthorizationTokenFile);
    let needs_none =
        builder.get_config_value(&Key::SkipSignature).is_some_and(|skip| is_true(&skip));
    Ok(!has_source && !needs_none)
}

/// Reads the certificates in the file that `AWS_CA_BUNDLE` names.
fn authorities(file: &str) -> Result<Vec<Certificate>, String> {
    let wrong = |why: &dyn std::fmt::Display| format!("AWS_CA_BUNDLE names {file}: {why}");
    let bytes = std::fs::read(file).map_err(|error| wrong(&error))?;
    let pem = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes);
    match Certificate::from_pem_bundle(pem) {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) | Err(_) => Err(wrong(&"it has no certificates in PEM format")),
    }
}
