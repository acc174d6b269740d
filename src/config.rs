//! Reads the settings: from flags, then the environment, then one TOML file. A setting that is in none of
//! them has its default.
//!
//! A setting has one name everywhere: `segment_mib` in the file is `HALFMOON_SEGMENT_MIB` in the environment
//! and `--segment-mib` on the command line. The file's values become the defaults of the command line, so
//! that the same rules check all of them.

#[cfg(test)]
mod page_tests;
mod sources;

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args as _, CommandFactory as _, FromArgMatches as _};
use halfmoon_bench::Bench;
use halfmoon_cluster::paths;
use halfmoon_cluster::settings::{NodeSettings, RdmaSettings};
use halfmoon_cluster::variables::unquoted;
use toml::{Spanned, Value};

use crate::cli::{Cli, Command};
use sources::Source;

/// The settings that are paths. In the file, a relative path is relative to the file, wherever the command is
/// run.
const PATHS: [&str; 7] =
    ["data_dir", "meta", "metrics_dir", "secrets_key", "tls_dir", "tokens", "ca"];

/// The settings that are lists. The file may have an array for them.
const LISTS: [&str; 5] = ["allowed_hosts", "runtimes", "sandbox_read", "sandbox_write", "server"];
/// The ends of names that are units.
const UNITS: [(&str, &str); 3] = [("_s", "seconds"), ("_ms", "milliseconds"), ("_mib", "MiB")];

/// The settings in a file, by name.
type Values = BTreeMap<String, String>;

/// The source of a value. The weakest one is first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Origin {
    Default,
    File,
    Environment,
    Flag,
}

/// The configuration file, and the sources of this command's settings.
#[derive(Debug)]
pub(crate) struct Origins {
    /// The path of the file.
    pub(crate) path: Option<PathBuf>,
    pub(crate) file_exists: bool,
    /// Whether a variable or the file names the engines to which commands send their requests.
    pub(crate) names_server: bool,
    settings: BTreeMap<String, Origin>,
    /// The settings that are from a variable or from the file.
    sources: Vec<Source>,
}

impl Origins {
    /// Returns the source of a setting's value.
    pub(crate) fn of(&self, setting: &str) -> Origin {
        self.settings.get(setting).copied().unwrap_or(Origin::Default)
    }

    /// Adds to an error the variables or the file that have set the values which it is about.
    pub(crate) fn explain(&self, error: anyhow::Error) -> anyhow::Error {
        sources::explained(error, &self.sources)
    }
}

/// Parses the command line twice: first to find the path of the file, then with the file's values as
/// defaults.
pub(crate) fn parse() -> anyhow::Result<(Cli, Origins)> {
    let command = with_defaults(Cli::command(), &Values::new());
    let without_file = match command.clone().try_get_matches() {
        // The file may have the missing argument.
        Err(error) if error.kind() == ErrorKind::MissingRequiredArgument => {
            command.ignore_errors(true).get_matches()
        }
        matches => matches.unwrap_or_else(|error| exit(&error)),
    };

    let chosen_path = without_file.get_one::<PathBuf>("config").cloned();
    let must_exist = chosen_path.is_some();
    let path = chosen_path.or_else(default_path);
    let values = match &path {
        Some(path) => read(path, must_exist).map_err(|error| {
            sources::explained(error, &sources::unflagged_variables(["config"].into_iter()))
        })?,
        None => None,
    };
    let file_exists = values.is_some();
    let values = values.unwrap_or_default();

    let matches = with_defaults(Cli::command(), &values).try_get_matches();
    let matches = matches.unwrap_or_else(|error| exit(&error));
    crate::cli::refuse_empty(&Cli::command(), &matches)?;
    let mut cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| exit(&error));

    let settings = origins(&matches, &values);
    let source = |(name, origin): (&String, &Origin)| match origin {
        Origin::Environment => Source::in_environment(name),
        Origin::File => Some(Source::in_file(name, values.get(name)?, path.as_deref()?)),
        Origin::Default | Origin::Flag => None,
    };
    let sources = settings.iter().filter_map(source).collect();
    let names_server = values.contains_key("server") || Source::in_environment("server").is_some();
    let origins = Origins { path, file_exists, names_server, settings, sources };
    drop_overruled(&mut cli, &origins);
    if let Command::Bench(Bench::Call(call)) = &mut cli.command
        && is_data_dir_meant(&matches, &origins)
    {
        call.overrule(&cluster_of_settings(&values).unwrap_or_default());
    }
    if cli.command.uses_running_cluster() {
        refuse_settings_of_nodes(&cli.command, &origins)?;
    }
    if cli.common.verbose == 0 && cli.common.log.is_none() {
        cli.common.log = cli.command.default_log().map(str::to_owned);
    }
    Ok((cli, origins))
}

/// Whether `data_dir` has a stronger source than all else that names a cluster for `bench call`.
fn is_data_dir_meant(matches: &ArgMatches, origins: &Origins) -> bool {
    let call = matches.subcommand_matches("bench").and_then(|it| it.subcommand_matches("call"));
    let other = match call.and_then(|call| call.value_source(halfmoon_bench::CLUSTER_OPTION)) {
        Some(ValueSource::CommandLine) => Origin::Flag,
        _ if cluster_of_settings(&Values::new()).is_some() => Origin::Environment,
        _ => Origin::File,
    };
    origins.of("data_dir") > other
}

/// Refuses the flags for nodes, if the command starts none.
fn refuse_settings_of_nodes(command: &Command, origins: &Origins) -> anyhow::Result<()> {
    let of_nodes = NodeSettings::augment_args(clap::Command::new("nodes"));
    let mut needed = clap::Command::new("needed");
    if matches!(command, Command::Bench(Bench::All(all)) if all.other_host.is_some()) {
        needed = RdmaSettings::augment_args(needed);
    }

    let given =
        of_nodes.get_arguments().filter(|arg| origins.of(arg.get_id().as_str()) == Origin::Flag);
    let idle = given.filter(|arg| needed.get_arguments().all(|it| it.get_id() != arg.get_id()));
    let flags = Vec::from_iter(idle.filter_map(clap::Arg::get_long));
    ensure!(
        flags.is_empty(),
        "--{} cannot change a cluster that runs already; change the settings of its nodes, or let \
         bench.yml do that with `bench_variants`",
        flags.join(" and --")
    );
    Ok(())
}

/// Ends the process because of an error in the command line, or after the help.
fn exit(error: &clap::Error) -> ! {
    let settings = settings();
    let names = settings.get_arguments().map(|arg| arg.get_id().as_str()).chain(["config"]);
    sources::exit(error, &sources::unflagged_variables(names))
}

/// Resolves conflicts between settings that exclude each other, such as `server` and `data_dir`: the setting
/// with the weaker source is removed.
fn drop_overruled(cli: &mut Cli, origins: &Origins) {
    if let Some(target) = cli.command.target_mut() {
        let [server, meta, data_dir] = ["server", "meta", "data_dir"].map(|name| origins.of(name));
        if meta.max(data_dir) > server {
            target.server = None;
        }
        if data_dir > meta {
            target.meta = None;
        }
    }

    if origins.of("data_dir") > origins.of("meta") {
        if let Some(target) = cli.command.meta_target_mut() {
            target.meta = None;
        } else if let Command::Restore(restore) = &mut cli.command
            && restore.node.is_none()
        {
            // Without `--node`, the data directory has the metadata, too.
            restore.meta = None;
        }
    }

    if cli.common.verbose > 0 && origins.of("log") < Origin::Flag {
        cli.common.log = None;
    }
}

fn default_path() -> Option<PathBuf> {
    Some(paths::xdg("XDG_CONFIG_HOME", ".config")?.join("halfmoon/config.toml"))
}

/// Reads the settings in the file, as texts. Without `must_exist`, returns `None` for a file that does not
/// exist or may not be read.
fn read(path: &Path, must_exist: bool) -> anyhow::Result<Option<Values>> {
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound && !must_exist => {
            return Ok(None);
        }
        // A service often may not read its user's home directory.
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied && !must_exist => {
            halfmoon_cluster::output::complain(&anyhow!("{} is ignored: {error}", path.display()));
            return Ok(None);
        }
        Err(error) => {
            return Err(error)
                .with_context(|| format!("cannot read the configuration file {}", path.display()));
        }
    };

    let values = decode(&bytes).and_then(|text| parse_file(&text, path));
    let is_wrong = || format!("the configuration file {} is wrong", path.display());
    values.with_context(is_wrong).map(Some)
}

/// Decodes a file as editors write it: in UTF-8, or in UTF-16 with a byte-order mark.
fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    let (text, encoding, has_errors) = encoding_rs::UTF_8.decode(bytes);
    anyhow::ensure!(!has_errors, "it is not valid {}; save it as UTF-8", encoding.name());
    Ok(text.into_owned())
}

/// Reads the settings from a file's text. Each value is checked in the same way as its flag.
fn parse_file(text: &str, path: &Path) -> anyhow::Result<Values> {
    let table: BTreeMap<String, Spanned<Value>> =
        toml::from_str(text).map_err(|error| explain_syntax(text, &error))?;
    let settings = settings();
    let known: Vec<&str> = settings.get_arguments().map(|arg| arg.get_id().as_str()).collect();
    let mut values = Values::new();

    for (key, value) in table {
        let line = text.get(..value.span().start).unwrap_or("").lines().count().max(1);
        let name = key.trim().to_lowercase().replace('-', "_");
        ensure!(
            known.contains(&name.as_str()),
            "line {line}: `{key}` is not a setting; there are `{}`",
            known.join("`, `")
        );

        let text = match value.into_inner() {
            Value::String(text) => text.trim().to_owned(),
            Value::Integer(number) => number.to_string(),
            Value::Boolean(value) => value.to_string(),
            Value::Float(number) if number.fract() == 0.0 => format!("{number:.0}"),
            Value::Array(items) if LISTS.contains(&name.as_str()) => {
                let items: Option<Vec<&str>> = items.iter().map(Value::as_str).collect();
                let items = items.filter(|items| items.iter().all(|item| !item.contains(',')));
                items
                    .with_context(|| {
                        format!("line {line}: `{key}` has to list texts without commas")
                    })?
                    .join(",")
            }
            other @ (Value::Float(_) | Value::Datetime(_) | Value::Array(_) | Value::Table(_)) => {
                bail!(
                    "line {line}: `{key}` is {}, and has to be a text or a number",
                    other.type_str()
                )
            }
        };

        // An empty text counts as not set, like an empty environment variable.
        if text.is_empty() {
            continue;
        }

        let flag = format!("--{}={text}", name.replace('_', "-"));
        if let Err(error) = settings.clone().try_get_matches_from([flag]) {
            let error = error.to_string();
            let why =
                error.trim_start_matches("error: ").split("\n\nFor more").next().unwrap_or("");
            let unit = UNITS.iter().find(|(suffix, _)| name.ends_with(suffix));
            let unit =
                unit.map(|(_, unit)| format!("; `{name}` is a number of {unit}, without a unit"));
            let unit = unit.filter(|_| text.parse::<i64>().is_err()).unwrap_or_default();
            bail!("line {line}: {}{unit}", why.split_whitespace().collect::<Vec<_>>().join(" "));
        }

        let text = match text.strip_prefix('@') {
            Some(file) if name == "token" => format!("@{}", relative_to(path, file.to_owned())),
            _ if PATHS.contains(&name.as_str()) => relative_to(path, text),
            _ => text,
        };

        ensure!(!values.contains_key(&name), "line {line}: `{name}` is there twice");
        values.insert(name, text);
    }

    Ok(values)
}

/// Names the usual causes of an error in the syntax: a character that looks like a space or a quote, and a
/// text without quotes.
fn explain_syntax(text: &str, error: &toml::de::Error) -> anyhow::Error {
    let before = text.get(..error.span().map_or(0, |span| span.start)).unwrap_or_default();
    let number = before.matches('\n').count() + 1;
    let line = text.lines().nth(number - 1).unwrap_or_default();

    let deceives = |letter: &char| {
        !letter.is_ascii() && letter.is_whitespace() || "“”„‘’\u{200b}".contains(*letter)
    };
    if let Some(letter) = line.chars().find(deceives) {
        let code = u32::from(letter);
        return anyhow!(
            "line {number} has the character U+{code:04X}; write a plain space or quote instead"
        );
    }

    let (key, value) = line.split_once('=').unwrap_or_default();
    let value = value.split('#').next().unwrap_or_default().trim();
    let is_toml = format!("value = {value}").parse::<toml::Table>().is_ok();
    if !is_toml && !value.is_empty() && !value.contains(['"', '\'', '[', '{']) {
        return anyhow!("line {number}: put the text in quotes: {} = {value:?}", key.trim());
    }
    error.clone().into()
}

/// Resolves a relative path, beginning at the directory of the file.
fn relative_to(file: &Path, path: String) -> String {
    if halfmoon_meta::is_in_etcd(&path) || path.starts_with('~') {
        return path;
    }
    file.parent().unwrap_or(Path::new("")).join(path).display().to_string()
}

/// A command with a flag for each setting. It reads nothing from the environment.
fn settings() -> clap::Command {
    let command = Cli::command();
    let commands = ["config", "run"].into_iter().filter_map(|name| command.find_subcommand(name));

    let all = commands.flat_map(clap::Command::get_arguments).chain(command.get_arguments());
    // Every argument with an environment variable is a setting, except `--config`, which names the file.
    let mut settings: Vec<clap::Arg> = Vec::new();
    for arg in all.filter(|arg| arg.get_env().is_some() && arg.get_id() != "config") {
        if settings.iter().all(|known| known.get_id() != arg.get_id()) {
            settings.push(arg.clone().env(None::<&str>).required(false).global(false));
        }
    }

    clap::Command::new("settings").no_binary_name(true).args(settings)
}

/// Gives every argument that is a setting the file's value as its default. Only settings have an environment
/// variable, so other arguments stay as they are, even if they have the name of a setting.
fn with_defaults(command: clap::Command, values: &Values) -> clap::Command {
    let prepared = command.mut_args(|mut arg| {
        if arg.get_id() == halfmoon_bench::CLUSTER_OPTION {
            let cluster = cluster_of_settings(values).unwrap_or_default();
            // `bench call` starts no cluster of its own.
            if !arg.get_default_values().is_empty() {
                arg = arg.default_value(&cluster);
            }
            return arg.default_missing_value(cluster);
        }
        let Some(name) = arg.get_env().map(OsStr::to_owned) else { return arg };
        let mut default = values.get(arg.get_id().as_str()).map(OsString::from);

        // `clap` reads the variable itself, but takes quotes and white space literally. If the variable has
        // either, its cleaned value becomes the default instead.
        let clean = variable(&name);
        if clean != std::env::var_os(&name) {
            arg = arg.env(None::<&str>);
            default = clean.or(default);
        }

        match default {
            Some(default) => arg.required(false).default_value(default),
            None => arg,
        }
    });
    prepared.mut_subcommands(|subcommand| with_defaults(subcommand, values))
}

/// The cluster that `--cluster` means without a value: the setting `server` or `meta`, whichever has the
/// stronger source. Engines are given as URLs there.
fn cluster_of_settings(values: &Values) -> Option<String> {
    let as_urls = |servers: String| {
        let scheme = |server: &str| if server.contains("://") { "" } else { "http://" };
        let urls = servers.split(',').map(|server| format!("{}{}", scheme(server), server.trim()));
        urls.collect::<Vec<_>>().join(",")
    };
    let from_variable = |name: &str| variable(name.as_ref())?.into_string().ok();

    let from_variables =
        from_variable("HALFMOON_SERVER").map(as_urls).or_else(|| from_variable("HALFMOON_META"));
    from_variables
        .or_else(|| values.get("server").cloned().map(as_urls))
        .or_else(|| values.get("meta").cloned())
}

/// Returns the value of a setting's environment variable.
fn variable(name: &OsStr) -> Option<OsString> {
    let value = unquoted(&std::env::var_os(name)?)?;
    // For a Service with the name `halfmoon`, Kubernetes sets HALFMOON_PORT=tcp://ADDRESS:PORT in each pod of
    // the namespace. Docker does the same for a linked container.
    let is_of_service = name.to_string_lossy().ends_with("_PORT")
        && ["tcp://", "udp://", "sctp://"]
            .iter()
            .any(|scheme| value.to_string_lossy().starts_with(scheme));
    (!is_of_service).then_some(value)
}

/// Returns the source of each setting that the command takes.
fn origins(matches: &ArgMatches, values: &Values) -> BTreeMap<String, Origin> {
    let mut innermost = matches;
    while let Some((_, subcommand)) = innermost.subcommand() {
        innermost = subcommand;
    }

    let mut origins = BTreeMap::new();
    for setting in settings().get_arguments() {
        let name = setting.get_id().as_str();
        // `try_contains_id` fails if the command does not take the setting.
        if innermost.try_contains_id(name).is_err() {
            continue;
        }
        let origin = match innermost.value_source(name) {
            Some(ValueSource::CommandLine) => Origin::Flag,
            _ if Source::in_environment(name).is_some() => Origin::Environment,
            _ if values.contains_key(name) => Origin::File,
            _ => Origin::Default,
        };
        origins.insert(name.to_owned(), origin);
    }

    origins
}

impl Command {
    /// The cluster that the command sends requests to, if it sends any.
    fn target_mut(&mut self) -> Option<&mut crate::cli::Target> {
        match self {
            Self::Deploy(deploy) => Some(&mut deploy.target),
            Self::Invoke(invoke) => Some(&mut invoke.target),
            Self::Logs(logs) => Some(&mut logs.target),
            Self::Rollback(rollback) => Some(&mut rollback.target),
            Self::Undeploy(undeploy) => Some(&mut undeploy.target),
            Self::Secret(secret) => Some(secret.target_mut()),
            Self::Queues(queues) => Some(&mut queues.target),
            Self::Functions(target)
            | Self::Versions(target)
            | Self::Schedules(target)
            | Self::Status(target)
            | Self::Node(crate::cli::Node::List(target)) => Some(target),
            Self::Invocations(invocations) => Some(invocations.target_mut()),
            Self::Table(table) => Some(table.target_mut()),
            Self::Demo(_)
            | Self::Dev(_)
            | Self::Found(_)
            | Self::Protect(_)
            | Self::Verify(_)
            | Self::Backup(_)
            | Self::Restore(_)
            | Self::Recover(_)
            | Self::Wake(_)
            | Self::Bench(_)
            | Self::Doctor(_)
            | Self::Generate(_)
            | Self::New(_)
            | Self::Sql(_)
            | Self::Run(_)
            | Self::Node(_)
            | Self::Cert(_)
            | Self::Token(_)
            | Self::Config(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Values, String> {
        let path = Path::new("/etc/halfmoon/config.toml");
        parse_file(text, path).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn a_file_may_set_everything_and_its_paths_are_relative_to_it() {
        let all = "server = \"h:1\"\ndata_dir = \"data\"\nmeta = \"meta\"\nengines = 3\n\
                   standbys = 2\nspares = 1\nreplace_after_s = 0\nport = 0\n\
                   durability = \"memory-quorum\"\nsegment_mib = 4\nlog_table_mib = 9\n\
                   transport = \"tcp\"\npolling = \"busy\"\nmetrics_dir = \"m\"\n\
                   rdma_service_level = 3\nrdma_traffic_class = 104\n\
                   drain_s = 0\nworker_memory_mib = 700\nlane_version = 13\n\
                   sandbox = \"off\"\nsandbox_read = \"/a,/b\"\nsandbox_write = \"/c\"\n\
                   keep_results_s = 60\ncollect = false\n\
                   role = \"Storage\"\nnode = 1\nlisten = \"127.0.0.1:1\"\n\
                   advertise = \"127.0.0.1:2\"\nhttp = \"127.0.0.1:3\"\nsuspect_ms = 500\n\
                   admin = \"127.0.0.1:4\"\ntokens = \"tokens\"\ntoken = \"@t\"\nca = \"ca\"\n\
                   log = \"warn\"\ntls_dir = \"tls\"\nforward = \"127.0.0.1:5\"\n";

        let values = parse(all).unwrap();
        assert_eq!(values.len(), all.lines().count());
        assert_eq!(values["data_dir"], "/etc/halfmoon/data");
        assert_eq!(values["meta"], "/etc/halfmoon/meta");
        assert_eq!(values["token"], "@/etc/halfmoon/t");
        assert_eq!(parse("meta = \"etcd://h:1/p\"").unwrap()["meta"], "etcd://h:1/p");
        assert_eq!(parse("data_dir = \"~/x\"").unwrap()["data_dir"], "~/x");
        assert_eq!(values["durability"], "memory-quorum");
        assert!(parse("").unwrap().is_empty());
    }

    #[test]
    fn the_help_does_not_show_the_token_of_a_file_as_a_default() {
        let values = Values::from([("token".to_owned(), "hm_secret".to_owned())]);
        let mut command = with_defaults(Cli::command(), &values);

        let help = command.find_subcommand_mut("invoke").unwrap().render_long_help().to_string();
        assert!(help.contains("--token") && !help.contains("hm_secret"), "{help}");
    }

    #[test]
    fn a_file_may_set_each_setting_to_its_default() {
        for setting in settings().get_arguments() {
            if let [default] = setting.get_default_values() {
                let line = format!("{} = {default:?}", setting.get_id());
                parse(&line).unwrap();
            }
        }
    }

    #[test]
    fn a_file_is_read_as_people_and_editors_write_it() {
        let text =
            "Port = \"8081\"\r\nsegment-mib = 4.0\r\nDURABILITY = \"Flush\"\r\nserver = \"\"\r\n";
        let expected = Values::from(
            [("port", "8081"), ("segment_mib", "4"), ("durability", "Flush")]
                .map(|(name, value)| (name.to_owned(), value.to_owned())),
        );
        assert_eq!(parse(text).unwrap(), expected);
        assert_eq!(parse(r#"server = ["a:1", "b:2"]"#).unwrap()["server"], "a:1,b:2");

        // Each has a byte-order mark, as some editors write it.
        let utf8 = [&[0xef, 0xbb, 0xbf], text.as_bytes()].concat();
        let utf16 = |to_bytes: fn(u16) -> [u8; 2]| -> Vec<u8> {
            std::iter::once(0xfeff).chain(text.encode_utf16()).flat_map(to_bytes).collect()
        };
        for bytes in [utf8, utf16(u16::to_le_bytes), utf16(u16::to_be_bytes)] {
            assert_eq!(decode(&bytes).unwrap(), text);
        }
        assert!(decode(b"server = \"caf\xe9:1\"").unwrap_err().to_string().contains("UTF-8"));
    }

    #[test]
    fn an_error_in_a_file_names_the_line_and_the_allowed_values() {
        for (wrong, parts) in [
            ("prot = 1", &["line 2", "prot", "`port`"][..]),
            ("engines = 17", &["line 2", "17", "--engines", "1..=16"]),
            ("standbys = 5", &["line 2", "5", "0..=4"]),
            ("segment_mib = -1", &["line 2", "-1", "1..=1024"]),
            ("port = 65536", &["line 2", "65536", "65535"]),
            ("durability = \"flsh\"", &["line 2", "flsh", "flush", "memory-quorum"]),
            ("transport = \"udp\"", &["line 2", "udp", "auto", "rdma"]),
            ("polling = \"lazy\"", &["line 2", "lazy", "adaptive", "sleeping"]),
            ("log = \"a=b=c\"", &["line 2", "a=b=c"]),
            ("log = \"loud\"", &["line 2", "loud", "error, warn, info"]),
            ("port = [1]", &["line 2", "array"]),
            ("Server = \"h:2\"", &["`server` is there twice"]),
            ("port = ", &["line 2"]),
            ("durability = flush", &["line 2", "durability = \"flush\""]),
            ("port\u{a0}= 1", &["line 2", "U+00A0"]),
            ("keep_results_s = \"3d\"", &["line 2", "a number of seconds"]),
            ("segment_mib = \"64MiB\"", &["line 2", "a number of MiB"]),
            ("sandbox_read = [1]", &["line 2", "texts"]),
        ] {
            let error = parse(&format!("server = \"h:1\"\n{wrong}\n")).unwrap_err();
            for part in parts {
                assert!(error.contains(part), "{part:?} in {error}");
            }
        }
    }

    #[test]
    fn every_setting_is_a_flag_with_a_variable_of_its_name() {
        let command = Cli::command();
        let all =
            command.get_subcommands().chain([&command]).flat_map(clap::Command::get_arguments);
        let all: Vec<&clap::Arg> = all.filter(|arg| arg.get_env().is_some()).collect();
        for setting in settings().get_arguments() {
            let name = setting.get_id().as_str();
            let arg = all.iter().find(|arg| arg.get_id() == name).unwrap();
            let variable = arg.get_env().unwrap().to_str().unwrap();
            assert_eq!(variable, format!("HALFMOON_{}", name.to_uppercase()));
            assert_eq!(arg.get_long().unwrap(), name.replace('_', "-"));
        }
    }
}
