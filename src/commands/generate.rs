//! `halfmoon generate`: writes man pages and completions for shells.

use std::fs;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::cli::{Cli, Generate};

/// The shells that get completions.
const SHELLS: [Shell; 3] = [Shell::Bash, Shell::Zsh, Shell::Fish];

/// The settings whose defaults depend on the machine. The pages leave these defaults out, because people read
/// them on other machines.
const MACHINE_DEFAULTS: [&str; 3] = ["log_table_mib", "state_cache_mib", "worker_memory_mib"];

pub(crate) fn run(options: &Generate) -> anyhow::Result<ExitCode> {
    let directory = &options.directory;
    let in_directory = || format!("cannot write to {}", directory.display());
    let mut command = without_machine_defaults(Cli::command());

    let pages = directory.join("man1");
    fs::create_dir_all(&pages).with_context(in_directory)?;
    clap_mangen::generate_to(command.clone(), &pages).with_context(in_directory)?;

    for shell in SHELLS {
        let directory = directory.join(shell.to_string());
        fs::create_dir_all(&directory).with_context(in_directory)?;
        clap_complete::generate_to(shell, &mut command, "halfmoon", &directory)
            .with_context(in_directory)?;
    }
    Ok(ExitCode::SUCCESS)
}

fn without_machine_defaults(command: clap::Command) -> clap::Command {
    command
        .mut_args(|arg| {
            let is_hidden = MACHINE_DEFAULTS.contains(&arg.get_id().as_str());
            arg.hide_default_value(is_hidden)
        })
        .mut_subcommands(without_machine_defaults)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_is_a_page_for_each_command_and_a_file_for_each_shell() {
        let folder = tempfile::tempdir().unwrap();
        let code = run(&Generate { directory: folder.path().join("new") }).unwrap();
        assert_eq!(code, ExitCode::SUCCESS);
        let read = |name: &str| fs::read_to_string(folder.path().join("new").join(name)).unwrap();

        let page = read("man1/halfmoon-run.1");
        assert!(page.contains("HALFMOON_LOG_TABLE_MIB") && page.contains("HALFMOON_SEGMENT_MIB"));
        assert!(page.contains("[default: 64]"), "the page must show the default segment size");
        let memory = page.split("log\\-table\\-mib").nth(1).unwrap().split(".TP").next().unwrap();
        assert!(!memory.contains("[default:"), "{memory}");
        read("man1/halfmoon-node-replace.1");
        assert!(read("bash/halfmoon.bash").contains("--log-table-mib"));
        assert!(read("zsh/_halfmoon").contains("--log-table-mib"));
        assert!(read("fish/halfmoon.fish").contains("log-table-mib"));
    }
}
