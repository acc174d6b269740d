//! Reads the environment variables of the OpenTelemetry standard.
//!
//! No value is an error, because these variables are often set for all programs of a machine. As the standard
//! demands, a value that cannot be followed gives a warning, and counts as not set.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use halfmoon_engine::Spans;
use halfmoon_wire::NodeId;
use hyper::header::{self, HeaderName, HeaderValue};
use percent_encoding::percent_decode_str;

use crate::variables::unquoted;

/// How long the collector may take for a message, by the standard's default.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);
/// The longest time for a message. It also stands for the standard's "no limit".
const TIMEOUT_MAX: Duration = Duration::from_hours(1);

/// The headers that describe the message, and so cannot be set.
const OWN_HEADERS: [HeaderName; 4] = [
    header::CONTENT_TYPE,
    header::CONTENT_LENGTH,
    header::CONTENT_ENCODING,
    header::TRANSFER_ENCODING,
];

/// Where an engine sends which spans.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) address: String,
    pub(super) headers: Vec<(HeaderName, HeaderValue)>,
    pub(super) timeout: Duration,
    /// The attributes that each message has for this engine.
    pub(super) resource: BTreeMap<String, String>,
    pub(super) sampler: Sampler,
}

/// Which requests are traced.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Sampler {
    /// Those that their callers trace, and this share of those whose callers do not say.
    CallerOr(f64),
    /// This share of all requests.
    Share(f64),
}

impl Sampler {
    /// Makes the queue that takes the spans of these requests.
    pub(super) fn spans(self) -> Spans {
        match self {
            Self::CallerOr(share) => Spans::new(share),
            Self::Share(share) => Spans::new(share).overruling_callers(),
        }
    }
}

/// Reads the settings of an engine; `None` if nothing is traced. The warnings name what is not followed.
pub(super) fn read(
    node: NodeId,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> (Option<Settings>, Vec<String>) {
    let mut variables = Variables::default();
    for (name, value) in environment {
        if let Some(name) = name.to_str().filter(|name| name.starts_with("OTEL_"))
            && let Some(value) = unquoted(&value)
        {
            variables.unread.insert(name.to_owned(), value.to_string_lossy().into_owned());
        }
    }
    (variables.settings(node), variables.warnings)
}

/// The variables that begin with `OTEL_`.
#[derive(Default)]
struct Variables {
    unread: BTreeMap<String, String>,
    warnings: Vec<String>,
}

/// A variable that is set.
struct Variable {
    name: String,
    value: String,
}

impl Variables {
    fn settings(&mut self, node: NodeId) -> Option<Settings> {
        if self.is_off() {
            return None;
        }
        let address = self.address()?;
        let sampler = self.sampler();
        if sampler == Sampler::Share(0.0) {
            return None;
        }

        let (headers, timeout, resource) = (self.headers(), self.timeout(), self.resource(node));
        for (option, followed, what) in [
            ("PROTOCOL", "http/json", "spans are sent as http/json, usually to port 4318"),
            ("COMPRESSION", "none", "spans are not compressed"),
        ] {
            if let Some(variable) = self.take_option(option).filter(|set| !set.is(followed)) {
                self.refuse(&variable, what);
            }
        }

        // The values are not shown, because they may be secrets.
        for name in std::mem::take(&mut self.unread).into_keys() {
            self.warnings.push(format!("{name} is not followed"));
        }
        Some(Settings { address, headers, timeout, resource, sampler })
    }

    fn take(&mut self, name: &str) -> Option<Variable> {
        self.unread.remove_entry(name).map(|(name, value)| Variable { name, value })
    }

    /// Takes an option of the exporter. Its variable for traces overrides the one for all kinds of data.
    fn take_option(&mut self, option: &str) -> Option<Variable> {
        let for_all = self.take(&format!("OTEL_EXPORTER_OTLP_{option}"));
        self.take(&format!("OTEL_EXPORTER_OTLP_TRACES_{option}")).or(for_all)
    }

    /// Warns that a value is not followed.
    fn refuse(&mut self, Variable { name, value }: &Variable, why: &str) {
        self.warnings.push(format!("{name}={value} is not followed: {why}"));
    }

    fn is_off(&mut self) -> bool {
        match self.take("OTEL_SDK_DISABLED") {
            Some(disabled) if disabled.is("true") => return true,
            Some(other) if !other.is("false") => self.refuse(&other, "it is `true` or `false`"),
            Some(_) | None => {}
        }

        let Some(exporters) = self.take("OTEL_TRACES_EXPORTER") else { return false };
        if !exporters.is("none") && !exporters.is("otlp") {
            self.refuse(&exporters, "the only exporter is `otlp`");
        }
        exporters.is("none")
    }

    /// The address of the collector, if there is one that can be used.
    fn address(&mut self) -> Option<String> {
        let Some(Variable { name, value }) = self.take_option("ENDPOINT") else {
            if self
                .unread
                .keys()
                .any(|name| name.contains("_TRACES_") || name.contains("_OTLP_HEADERS"))
            {
                self.warnings
                    .push("nothing is traced: OTEL_EXPORTER_OTLP_ENDPOINT is not set".to_owned());
            }
            return None;
        };

        let is_whole = name.contains("TRACES");
        let address =
            if is_whole { value } else { format!("{}/v1/traces", value.trim_end_matches('/')) };
        if address.parse::<hyper::Uri>().is_ok_and(|uri| uri.scheme_str() == Some("http")) {
            return Some(address);
        }
        self.warnings.push(format!(
            "nothing is traced: {name} is not like http://HOST:PORT. Spans go over HTTP without TLS only, \
             such as to a collector on this machine"
        ));
        None
    }

    fn sampler(&mut self) -> Sampler {
        let Some(sampler) = self.take("OTEL_TRACES_SAMPLER") else {
            return Sampler::CallerOr(self.share());
        };
        match sampler.value.to_ascii_lowercase().as_str() {
            "always_on" => Sampler::Share(1.0),
            "always_off" => Sampler::Share(0.0),
            "traceidratio" => Sampler::Share(self.share()),
            "parentbased_always_on" => Sampler::CallerOr(1.0),
            "parentbased_always_off" => Sampler::CallerOr(0.0),
            "parentbased_traceidratio" => Sampler::CallerOr(self.share()),
            _ => {
                self.refuse(&sampler, "`parentbased_always_on` is used");
                Sampler::CallerOr(1.0)
            }
        }
    }

    fn share(&mut self) -> f64 {
        let Some(variable) = self.take("OTEL_TRACES_SAMPLER_ARG") else { return 1.0 };
        let share = variable.value.parse().ok().filter(|share| (0.0..=1.0).contains(share));
        share.unwrap_or_else(|| {
            self.refuse(&variable, "it is not from 0 to 1, so 1 is used");
            1.0
        })
    }

    fn timeout(&mut self) -> Duration {
        let Some(variable) = self.take_option("TIMEOUT") else { return TIMEOUT_DEFAULT };
        match variable.value.parse() {
            Ok(0) => TIMEOUT_MAX,
            Ok(ms) => Duration::from_millis(ms).min(TIMEOUT_MAX),
            Err(_) => {
                self.refuse(&variable, "it is not a number of ms");
                TIMEOUT_DEFAULT
            }
        }
    }

    fn headers(&mut self) -> Vec<(HeaderName, HeaderValue)> {
        let list = self.take_option("HEADERS");
        self.pairs(list, |name, value| {
            let name =
                HeaderName::try_from(name).ok().filter(|name| !OWN_HEADERS.contains(name))?;
            let mut value = HeaderValue::try_from(value.trim()).ok()?;
            value.set_sensitive(true);
            Some((name, value))
        })
    }

    fn resource(&mut self, node: NodeId) -> BTreeMap<String, String> {
        let mut resource = BTreeMap::from([
            ("service.name".to_owned(), "halfmoon".to_owned()),
            ("service.instance.id".to_owned(), format!("engine-{node}")),
            ("service.version".to_owned(), env!("CARGO_PKG_VERSION").to_owned()),
        ]);
        let list = self.take("OTEL_RESOURCE_ATTRIBUTES");
        resource.extend(self.pairs(list, |key, value| Some((key, value))));
        resource.extend(
            self.take("OTEL_SERVICE_NAME").map(|set| ("service.name".to_owned(), set.value)),
        );
        resource
    }

    /// Reads a list like `a=1,b=two%20words`. An entry is left out if it has another form, or if `parse`
    /// refuses it. The warning does not show the entry, because it may be a secret.
    fn pairs<T>(
        &mut self,
        list: Option<Variable>,
        parse: impl Fn(String, String) -> Option<T>,
    ) -> Vec<T> {
        let Some(Variable { name, value }) = list else { return Vec::new() };
        let decoded =
            |text: &str| Some(percent_decode_str(text.trim()).decode_utf8().ok()?.into_owned());
        let pair = |entry: &str| {
            let (key, value) = entry.split_once('=').filter(|(key, _)| !key.trim().is_empty())?;
            parse(decoded(key)?, decoded(value)?)
        };

        let mut pairs = Vec::new();
        for (entry, number) in
            value.split(',').zip(1..).filter(|(entry, _)| !entry.trim().is_empty())
        {
            match pair(entry) {
                Some(pair) => pairs.push(pair),
                None => self.warnings.push(format!(
                    "entry {number} of {name} is left out: it is not a NAME=VALUE that can be sent"
                )),
            }
        }
        pairs
    }
}

impl Variable {
    fn is(&self, word: &str) -> bool {
        self.value.eq_ignore_ascii_case(word)
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Reads these variables, whose names lack `OTEL_`. The collector is at `http://c:4318/`, unless they
    /// name another one. Nothing is sent.
    pub(in crate::telemetry::traces) fn with(
        variables: &[(&str, &str)],
    ) -> (Option<Settings>, String) {
        let all = [("EXPORTER_OTLP_ENDPOINT", "http://c:4318/")].iter().chain(variables);
        let all: BTreeMap<OsString, OsString> =
            all.map(|(name, value)| (format!("OTEL_{name}").into(), value.into())).collect();
        let (settings, warnings) = read(NodeId(21), all);
        (settings, warnings.join("\n"))
    }

    /// Reads variables that are all followed.
    fn followed(variables: &[(&str, &str)]) -> Option<Settings> {
        let (settings, warnings) = with(variables);
        assert_eq!(warnings, "", "{variables:?}");
        settings
    }

    #[test]
    fn the_environment_names_the_collector_as_the_standard_says() {
        let address = |variables| followed(variables).map(|settings| settings.address);
        assert_eq!(address(&[("EXPORTER_OTLP_ENDPOINT", "")]), None);
        assert_eq!(address(&[]).unwrap(), "http://c:4318/v1/traces");
        assert_eq!(address(&[("TRACES_EXPORTER", "OTLP")]).unwrap(), "http://c:4318/v1/traces");
        let for_traces = [("EXPORTER_OTLP_TRACES_ENDPOINT", "\"HTTP://d:1/x\"\r")];
        assert_eq!(address(&for_traces).unwrap(), "HTTP://d:1/x");
    }

    #[test]
    fn three_variables_turn_traces_off() {
        for off in [
            ("SDK_DISABLED", "True"),
            ("TRACES_EXPORTER", "none"),
            ("TRACES_SAMPLER", "always_off"),
        ] {
            assert!(followed(&[off]).is_none(), "{off:?}");
        }
    }

    #[test]
    fn the_argument_counts_only_for_samplers_with_a_share() {
        for (name, sampler) in [
            ("", Sampler::CallerOr(0.25)),
            ("parentbased_traceidratio", Sampler::CallerOr(0.25)),
            ("TraceIdRatio", Sampler::Share(0.25)),
            ("always_on", Sampler::Share(1.0)),
            ("parentbased_always_on", Sampler::CallerOr(1.0)),
            ("parentbased_always_off", Sampler::CallerOr(0.0)),
        ] {
            let (settings, _) = with(&[("TRACES_SAMPLER", name), ("TRACES_SAMPLER_ARG", "0.25")]);
            assert_eq!(settings.unwrap().sampler, sampler, "{name}");
        }
    }

    #[test]
    fn headers_and_attributes_are_lists_with_escapes() {
        let settings = followed(&[
            ("EXPORTER_OTLP_HEADERS", "for-all=1"),
            ("EXPORTER_OTLP_TRACES_HEADERS", "Authorization=Basic%20YQ==, x-tenant = a b,"),
            ("RESOURCE_ATTRIBUTES", "service.name=lost,team=a%2Cb"),
            ("SERVICE_NAME", "shop"),
        ]);
        let Settings { headers, resource, .. } = settings.unwrap();
        let headers: Vec<_> =
            headers.iter().map(|(name, value)| (name.as_str(), value.to_str().unwrap())).collect();
        assert_eq!(headers, [("authorization", "Basic YQ=="), ("x-tenant", "a b")]);
        assert_eq!([&resource["service.name"], &resource["team"]], ["shop", "a,b"]);

        let settings = followed(&[("RESOURCE_ATTRIBUTES", "service.name=bank")]);
        assert_eq!(settings.unwrap().resource["service.name"], "bank");
    }

    #[test]
    fn what_is_not_followed_is_named_and_stops_nothing() {
        for (name, value) in [
            ("TRACES_SAMPLER", "parentbased_jaeger_remote"),
            ("TRACES_SAMPLER_ARG", "pollingIntervalMs=5000"),
            ("TRACES_SAMPLER_ARG", "NaN"),
            ("TRACES_EXPORTER", "zipkin"),
            ("SDK_DISABLED", "1"),
            ("EXPORTER_OTLP_PROTOCOL", "grpc"),
            ("EXPORTER_OTLP_COMPRESSION", "gzip"),
            ("EXPORTER_OTLP_TIMEOUT", "5s"),
            ("EXPORTER_OTLP_HEADERS", "x-key: secret"),
            ("EXPORTER_OTLP_HEADERS", "x-key=secret%0Amore"),
            ("EXPORTER_OTLP_HEADERS", "content-length=1"),
            ("RESOURCE_ATTRIBUTES", "=x"),
            ("EXPORTER_OTLP_CLIENT_KEY", "secret"),
        ] {
            let (settings, warnings) = with(&[(name, value)]);
            assert!(warnings.contains(name) && !warnings.contains("secret"), "{name}: {warnings}");
            let Settings { sampler, headers, timeout, .. } = settings.unwrap();
            assert_eq!(
                (sampler, headers.len(), timeout),
                (Sampler::CallerOr(1.0), 0, TIMEOUT_DEFAULT)
            );
        }

        for wrong in ["https://c:4318", "c:4318", "http://c d"] {
            let (settings, warnings) = with(&[("EXPORTER_OTLP_ENDPOINT", wrong)]);
            assert!(
                settings.is_none() && warnings.contains("OTEL_EXPORTER_OTLP_ENDPOINT"),
                "{wrong}"
            );
        }
    }
}
