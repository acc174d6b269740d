//! Says in an error where a value came from.
//!
//! Errors name a setting by its flag, or show its value. A user who has given no such flag needs to know the
//! variable or the file.

use std::io::Write as _;

use clap::error::ErrorKind;

use super::variable;

/// A shorter value, such as `1` or `tcp`, is in many messages that are not about it.
const VALUE_MIN_BYTES: usize = 4;

/// A setting whose value is from a variable or from the file.
#[derive(Debug)]
pub(super) struct Source {
    setting: String,
    value: String,
    /// The variable or the file, as a part of a sentence.
    place: String,
}

impl Source {
    /// The source of a setting, if its variable is set.
    pub(super) fn in_environment(setting: &str) -> Option<Self> {
        let name = format!("HALFMOON_{}", setting.to_uppercase());
        let value = variable(name.as_ref())?.to_string_lossy().into_owned();
        Some(Self { setting: setting.to_owned(), value, place: format!("the variable {name}") })
    }

    pub(super) fn in_file(setting: &str, value: &str, file: &std::path::Path) -> Self {
        let place = format!("the file {}", file.display());
        Self { setting: setting.to_owned(), value: value.to_owned(), place }
    }

    fn flag(&self) -> String {
        format!("--{}", self.setting.replace('_', "-"))
    }

    /// Whether a message names the setting, or shows its value or a part of it.
    fn is_in(&self, message: &str) -> bool {
        // A message never shows a token.
        let is_token = self.setting == "token" && has_word(message, "token");
        let is_shown = |part: &str| {
            // The message has the home directory in the place of `~`.
            let below_home = part.strip_prefix('~').is_some_and(|below| message.contains(below));
            part.len() >= VALUE_MIN_BYTES && (below_home || has_word(message, part))
        };
        is_token || has_word(message, &self.flag()) || self.parts().any(is_shown)
    }

    /// The paths or servers that the value lists.
    fn parts(&self) -> impl Iterator<Item = &str> {
        let list = match self.value.split_once("://") {
            Some((_, servers)) if self.setting == "meta" => {
                servers.split('/').next().unwrap_or(servers)
            }
            Some(_) | None => &self.value,
        };
        let parts = list.split([',', '@']);
        parts.map(|part| part.rsplit("://").next().unwrap_or(part).trim().trim_end_matches('/'))
    }

    fn sentence(&self) -> String {
        format!("`{}` is set by {}", self.setting, self.place)
    }
}

/// Whether `word` is in a text, and not just as a part of a longer word there.
fn has_word(text: &str, word: &str) -> bool {
    let is_letter = |letter: char| letter.is_alphanumeric() || "-_".contains(letter);
    text.match_indices(word).any(|(at, _)| {
        !text[..at].ends_with(is_letter) && !text[at + word.len()..].starts_with(is_letter)
    })
}

/// Adds to an error the sources of the settings that it is about.
pub(super) fn explained(error: anyhow::Error, sources: &[Source]) -> anyhow::Error {
    let message = format!("{error:#}");
    let meant = sources.iter().filter(|source| source.is_in(&message));
    let sentences: Vec<String> = meant.map(Source::sentence).collect();
    if sentences.is_empty() {
        error
    } else {
        anyhow::anyhow!("{message} ({})", sentences.join("; "))
    }
}

/// The sources of those of the settings that have a variable and no flag. This needs no parsed command line.
pub(super) fn unflagged_variables<'a>(settings: impl Iterator<Item = &'a str>) -> Vec<Source> {
    let arguments: Vec<_> = std::env::args_os().collect();
    let is_given = |flag: &str| {
        arguments.iter().any(|argument| argument.to_string_lossy().split('=').next() == Some(flag))
    };
    settings.filter_map(Source::in_environment).filter(|source| !is_given(&source.flag())).collect()
}

/// Ends the process because of an error in the command line, as `clap` does. `clap` treats a variable like
/// its flag, so this names the variables that the error is about.
pub(super) fn exit(error: &clap::Error, variables: &[Source]) -> ! {
    let message = error.to_string();
    let (message, rest) = message.split_once("\n\n").unwrap_or((&message, ""));
    let is_meant = |source: &&Source| {
        if error.kind() == ErrorKind::InvalidUtf8 {
            return source.value.contains(char::REPLACEMENT_CHARACTER);
        }
        // The argument that needs the missing one is only in the line that shows the usage.
        let needs_other =
            error.kind() == ErrorKind::MissingRequiredArgument && has_word(rest, &source.flag());
        error.use_stderr() && (needs_other || has_word(message, &source.flag()))
    };

    let sentences: Vec<String> = variables.iter().filter(is_meant).map(Source::sentence).collect();
    if sentences.is_empty() {
        let failure = error.print().err().filter(|it| it.kind() != std::io::ErrorKind::BrokenPipe);
        if let Some(failure) = failure.filter(|_| !error.use_stderr()) {
            halfmoon_cluster::output::complain(&anyhow::anyhow!(
                "cannot write the help: {failure}"
            ));
            std::process::exit(1);
        }
        std::process::exit(error.exit_code());
    }
    write!(std::io::stderr(), "{message} ({})\n\n{rest}", sentences.join("; ")).ok();
    std::process::exit(error.exit_code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_about_a_setting_if_it_has_its_flag_or_its_value() {
        for (setting, value, message, is_about) in [
            ("port", "80", "choose another port with --port (0: any)", true),
            ("token", "hm_1", "the token is not known", true),
            ("token", "hm_1", "name a file with --tokens", false),
            ("tls_dir", "/etc/tls/", "cannot read /etc/tls/ca.pem", true),
            ("tls_dir", "~/tls", "cannot read /srv/me/tls/ca.pem", true),
            ("data_dir", "/srv/a", "cannot read /srv/ab", false),
            ("meta", "etcd://me@a:2379,b:2379/shop", "etcd at b:2379 does not answer", true),
            ("server", "http://a:80,https://b:443/", "cannot connect to b:443: refused", true),
            ("sandbox", "off", "--sandbox-read is off limits", false),
            ("engines", "1", "storage node 1 has ended", false),
        ] {
            let source = Source::in_file(setting, value, "f.toml".as_ref());
            assert_eq!(source.is_in(message), is_about, "{setting}={value}: {message}");
        }
    }
}
