//! `halfmoon secret`: sets, lists and removes the secrets of a namespace.

use std::fs::File;
use std::io::{self, IsTerminal as _, Read, Write as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use halfmoon_api::Request;
use halfmoon_api::secrets::{self as api, Secrets, SecretsQuery, VALUE_MAX_BYTES};

use crate::cli::{Secret, SecretsOf};
use crate::client::print_answer;

pub(crate) fn run(options: &Secret) -> anyhow::Result<ExitCode> {
    match options {
        Secret::Set { name, file, of } => {
            let request = Request::set_secret(&full_name(of, name)?, read_value(file.as_deref())?);
            print_answer(&of.target, request, |changed| {
                vec![format!("{} {name}", if changed.existed { "changed" } else { "set" })]
            })?;
        }
        Secret::Remove { name, of } => {
            print_answer(&of.target, Request::remove_secret(&full_name(of, name)?), |changed| {
                vec![match changed.existed {
                    true => format!("removed {name}"),
                    false => format!("the namespace {} has no secret {name}", of.namespace),
                }]
            })?;
        }
        Secret::List(of) => {
            let query = SecretsQuery { namespace: Some(of.namespace.clone()) };
            print_answer(&of.target, Request::secrets(&query), |list| {
                describe(list, &of.namespace)
            })?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn full_name(of: &SecretsOf, name: &str) -> anyhow::Result<String> {
    // The name is not shown, because `NAME=VALUE` would put the value into messages and logs.
    anyhow::ensure!(
        !name.contains(['=', '.']),
        "the name of a secret has no '=' or '.'; its value comes from standard input or --file, and its \
         namespace from --namespace"
    );
    Ok(format!("{}.{name}", of.namespace))
}

fn describe(Secrets { secrets }: &Secrets, namespace: &str) -> Vec<String> {
    if secrets.is_empty() {
        return vec![format!(
            "no secrets in the namespace {namespace}; `halfmoon secret set` adds one"
        )];
    }

    let row = |api::Secret { name, set, readable }: &api::Secret| {
        let note = if *readable { "" } else { "  encrypted with another key than this engine's" };
        format!("{name:<32} {set}{note}")
    };
    std::iter::once(format!("{:<32} SET", "NAME")).chain(secrets.iter().map(row)).collect()
}

fn read_value(file: Option<&Path>) -> anyhow::Result<Vec<u8>> {
    let Some(path) = file else {
        if io::stdin().is_terminal() {
            writeln!(io::stderr(), "type the value, then Enter and Ctrl-D").ok();
        }
        return value_in(io::stdin()).context("standard input");
    };
    let value = File::open(path).map_err(anyhow::Error::from).and_then(value_in);
    value.with_context(|| path.display().to_string())
}

/// The value that a person means by these bytes.
fn value_in(source: impl Read) -> anyhow::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    source.take(VALUE_MAX_BYTES as u64 + 1).read_to_end(&mut bytes)?;
    anyhow::ensure!(bytes.len() <= VALUE_MAX_BYTES, "a secret has at most {VALUE_MAX_BYTES} bytes");
    anyhow::ensure!(
        !matches!(bytes[..], [0xff, 0xfe, _, 0, _, 0, ..] | [0xfe, 0xff, 0, _, 0, _, ..]),
        "the value is text in UTF-16; save it as UTF-8"
    );

    let Ok(text) = str::from_utf8(&bytes) else { return Ok(bytes) };
    let line = text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n']);
    anyhow::ensure!(!line.is_empty(), "the value is empty");
    Ok(if line.contains(char::is_control) { bytes } else { line.into() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_line_of_text_is_trimmed() {
        for line in ["k y", "k y\n", "k y\r\n", "k y\r", "\u{feff}k y\r\n\r\n"] {
            assert_eq!(value_in(line.as_bytes()).unwrap(), b"k y", "{line:?}");
        }
        for other in [&b"one\ntwo\n"[..], b"\xff\x00\n", b"\x01\x02\n", &[b'x'; VALUE_MAX_BYTES]] {
            assert_eq!(value_in(other).unwrap(), other);
        }
    }

    #[test]
    fn a_value_that_cannot_be_meant_is_refused_with_its_cause() {
        let refusal = |bytes: &[u8]| value_in(bytes).unwrap_err().to_string();
        assert!(refusal(b"\n").contains("empty"));
        assert!(refusal(b"\xff\xfek\0e\0y\0").contains("UTF-16"));
        assert!(value_in(io::repeat(b'x')).unwrap_err().to_string().contains("at most"));
    }
}
