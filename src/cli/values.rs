//! Rules for the values of all arguments.

use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

/// The commands that change nothing, or that run nodes. For them, an empty value may stand for none.
const LENIENT: [&str; 18] = [
    "config",
    "demo",
    "dev",
    "doctor",
    "export",
    "functions",
    "get",
    "invocations",
    "list",
    "logs",
    "queues",
    "run",
    "scan",
    "schedules",
    "show",
    "status",
    "verify",
    "versions",
];

/// Lets each argument of a command take a value like `-5`. No flag is a digit.
pub(super) fn take_negative_numbers(command: Command) -> Command {
    let allow = |arg: Arg| {
        let takes_values = arg.get_action().takes_values();
        arg.allow_negative_numbers(takes_values)
    };
    command.mut_args(allow).mut_subcommands(take_negative_numbers)
}

/// Refuses an empty value in a command that changes something. A shell makes one of an unset variable, and
/// the command would then choose everything, or something else.
pub(crate) fn refuse_empty(command: &Command, matches: &ArgMatches) -> anyhow::Result<()> {
    if let Some((name, matches)) = matches.subcommand() {
        let inner = command.find_subcommand(name).filter(|_| name != "bench");
        return inner.map_or(Ok(()), |inner| refuse_empty(inner, matches));
    }
    if LENIENT.contains(&command.get_name()) {
        return Ok(());
    }

    for arg in command.get_arguments() {
        let id = arg.get_id().as_str();
        let is_missing = |value: &OsStr| match id {
            // These are data, and choose nothing.
            "input" | "value" | "token" => false,
            "key" if command.get_name() == "import" => false,
            "key" if matches!(matches.try_get_one("key_base64"), Ok(Some(&true))) => false,
            "key" | "delimiter" => value.is_empty(),
            _ => value.as_encoded_bytes().trim_ascii().is_empty(),
        };
        if matches.value_source(id) == Some(ValueSource::CommandLine)
            && matches.get_raw(id).into_iter().flatten().any(is_missing)
        {
            let name = arg.get_long().map_or_else(|| id.to_uppercase(), |long| format!("--{long}"));
            anyhow::bail!("{name} has an empty value, so nothing is done; is a variable not set?");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Cli;

    /// `_` stands for a space.
    fn check(line: &str) -> anyhow::Result<()> {
        let words = format!("halfmoon {line}");
        let matches =
            Cli::command().try_get_matches_from(words.split(' ').map(|it| it.replace('_', " ")));
        refuse_empty(&Cli::command(), &matches?)
    }

    #[test]
    fn a_command_that_changes_something_takes_no_empty_choice() {
        for line in [
            "invocations cancel --function order --state=",
            "invocations cancel --state=,",
            "invocations resume --state=_",
            "invocations cancel --function= --state=parked",
            "invoke pay --at=",
            "invoke pay --key=",
            "rollback ",
            "deploy app --namespace=",
            "undeploy pay --server=",
            "table delete accounts ",
            "table resolve payments  1",
            "secret remove key --namespace=",
            "token add a --tokens=t --rights=invoke --namespaces=",
            "restore ",
        ] {
            assert!(check(line).unwrap_err().to_string().contains("empty value"), "{line}");
        }
    }

    #[test]
    fn data_may_be_empty_or_negative_and_a_list_needs_no_filter() {
        for line in [
            "invoke pay ",
            "invoke pay -5 --key -1",
            "bench call pay -0.5",
            "table resolve payments -1 -2",
            "table put notes _ ",
            "table delete notes --key-base64 ",
            "table import notes - --key= --delimiter=_",
            "invocations --state=",
            "table scan notes --prefix=",
        ] {
            check(line).unwrap();
        }
    }
}
