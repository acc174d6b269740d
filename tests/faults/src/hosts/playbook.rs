//! Runs playbooks against the hosts.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Context as _;
use xtask::hosts::base::USER;

use super::machines::{NETNS_FOLDER, SSH_OPTIONS};
use crate::run::{must_run, root};

/// How many of its last lines are shown when a playbook fails.
const SHOWN_MAX: usize = 60;

/// The file of the inventory with the hosts.
pub(super) const HOSTS: &str = "hosts.yml";
/// The file of the inventory with the settings.
pub(super) const VARIABLES: &str = "group_vars/halfmoon.yml";

/// Runs playbooks as an operator does: from `deploy/`, with the operator's own inventory.
pub(super) struct Playbooks {
    folder: PathBuf,
    key: PathBuf,
}

/// The result of a playbook's run.
pub(super) struct PlaybookResult {
    pub(super) is_ok: bool,
    /// The number of tasks that have changed something.
    pub(super) changes: u32,
    pub(super) output: String,
}

impl PlaybookResult {
    /// Whether the playbook has stopped for this reason, before it changed anything.
    pub(super) fn is_refusal(&self, why: &str) -> bool {
        !self.is_ok && self.output.contains(why) && self.changes == 0
    }
}

impl Playbooks {
    /// Copies the playbooks and their example inventory into `folder`, so that edits in the source tree do
    /// not affect the run.
    pub(super) fn new(
        folder: &Path,
        key: &Path,
        program: &Path,
        package: &Path,
    ) -> anyhow::Result<Self> {
        must_run(
            Command::new("cp").arg("-r").arg(root().join("deploy")).arg(folder.join("deploy")),
        )?;
        fs::rename(folder.join("deploy/inventories/three-hosts"), folder.join("inventory"))?;
        let playbooks = Self { folder: folder.to_owned(), key: key.to_owned() };
        // Small segments save disk space on this machine.
        let settings = format!(
            "halfmoon_settings: {{segment_mib: 4}}\nhalfmoon_command: {}",
            program.display()
        );
        playbooks.edit(VARIABLES, &[("halfmoon_settings: {}", &settings)])?;
        playbooks.use_package(package)?;
        Ok(playbooks)
    }

    /// The folder of the inventory.
    pub(super) fn inventory(&self) -> PathBuf {
        self.folder.join("inventory")
    }

    /// Takes the example `cloud` as the inventory, and gives its hosts the names and addresses of this run.
    pub(super) fn use_cloud(&self) -> anyhow::Result<()> {
        let (cloud, inventory) = (self.folder.join("deploy/inventories/cloud"), self.inventory());
        let own_variables = fs::read_to_string(inventory.join(VARIABLES))?;
        for file in [HOSTS, VARIABLES] {
            fs::copy(cloud.join(file), inventory.join(file))?;
        }

        let own = own_variables.lines().filter(|line| {
            line.starts_with("halfmoon_command:") || line.starts_with("halfmoon_package:")
        });
        self.add_variables(&own.flat_map(|line| [line, "\n"]).collect::<String>())?;
        self.add_variables("ansible_host: \"203.0.113.{{ host_id }}\"\n")?;
        self.edit(VARIABLES, &[("  transport: tcp", "  transport: tcp\n  segment_mib: 4")])?;
        self.edit(
            HOSTS,
            &[
                ("ansible_host: 203.0.113.1, address: 10.0.1.10", "address: 10.0.0.1"),
                ("ansible_host: 203.0.113.2, address: 10.0.2.10", "address: 10.0.0.2"),
                ("ansible_host: 203.0.113.3, address: 10.0.3.10", "address: 10.0.0.3"),
                (
                    "ansible_host: 203.0.113.4, address: 10.0.1.11, host_id: 4",
                    "address: 10.0.0.11, host_id: 11",
                ),
                ("zone-a", "host1"),
                ("zone-b", "host2"),
                ("zone-c", "host3"),
                ("worker:", "host11:"),
            ],
        )
    }

    /// Makes the playbooks install this package from now on.
    pub(super) fn use_package(&self, package: &Path) -> anyhow::Result<()> {
        let file = self.inventory().join(VARIABLES);
        let mut text = String::new();
        for line in fs::read_to_string(&file)?.lines() {
            if !line.starts_with("halfmoon_package:") {
                text += &format!("{line}\n");
            }
        }
        text += &format!("halfmoon_package: {}\n", package.display());
        Ok(fs::write(file, text)?)
    }

    /// Adds lines to the variables of the inventory.
    pub(super) fn add_variables(&self, lines: &str) -> anyhow::Result<()> {
        let file = self.inventory().join(VARIABLES);
        Ok(File::options().append(true).open(file)?.write_all(lines.as_bytes())?)
    }

    /// Replaces a host of the inventory by a new one. Host N has the name `hostN`, the address 10.0.0.N and
    /// the number N.
    pub(super) fn replace_host(&self, old: u8, new: u8) -> anyhow::Result<()> {
        let line = |number| format!("{{address: 10.0.0.{number}, host_id: {number}}}");
        let names = [old, new].map(|number| format!("host{number}: {{"));
        let lines = [line(old), line(new)];
        self.edit(HOSTS, &[(&lines[0], &lines[1]), (&names[0], &names[1])])
    }

    /// Replaces text in a file of the inventory, as an operator edits it.
    pub(super) fn edit(&self, file: &str, changes: &[(&str, &str)]) -> anyhow::Result<()> {
        let file = self.inventory().join(file);
        let mut text = fs::read_to_string(&file)?;
        for (old, new) in changes {
            anyhow::ensure!(text.contains(old), "the inventory has no {old}");
            text = text.replace(old, new);
        }
        Ok(fs::write(file, text)?)
    }

    /// The environment variables with which Ansible finds and reaches the hosts.
    pub(super) fn environment(&self) -> Vec<(&'static str, String)> {
        let options =
            format!("{} -o ControlMaster=auto -o ControlPersist=60s", SSH_OPTIONS.join(" "));
        vec![
            ("ANSIBLE_INVENTORY", self.inventory().display().to_string()),
            ("ANSIBLE_REMOTE_USER", USER.to_owned()),
            ("ANSIBLE_PRIVATE_KEY_FILE", self.key.display().to_string()),
            ("ANSIBLE_HOST_KEY_CHECKING", "False".to_owned()),
            ("ANSIBLE_SSH_ARGS", options),
            // The path of a Unix socket has a length limit, so this folder has a short one.
            ("ANSIBLE_SSH_CONTROL_PATH_DIR", format!("{NETNS_FOLDER}/ssh")),
            // An emulated host takes its time to answer.
            ("ANSIBLE_TIMEOUT", "60".to_owned()),
            ("ANSIBLE_NOCOWS", "1".to_owned()),
            ("HOME", self.folder.display().to_string()),
        ]
    }

    /// Runs a playbook, and shows the names of its plays. The whole output is in a file beside the inventory.
    pub(super) fn play(
        &self,
        playbook: &str,
        arguments: &[&str],
    ) -> anyhow::Result<PlaybookResult> {
        let mut command = Command::new("ansible-playbook");
        command.arg(playbook).args(arguments).current_dir(self.folder.join("deploy"));
        command.envs(self.environment()).stdin(Stdio::null()).stdout(Stdio::piped());

        let log = self.folder.join("ansible.log");
        let mut log = File::options().create(true).append(true).open(log)?;
        command.stderr(log.try_clone()?);

        let mut child = command.spawn().context("cannot run ansible-playbook")?;
        let (mut lines, mut last_play) = (Vec::new(), String::new());
        for line in BufReader::new(child.stdout.take().context("no output")?).lines() {
            let line = line?;
            writeln!(log, "{line}")?;
            // If a play runs on one host at a time, Ansible prints its name for each host. It is shown once.
            if line.starts_with("PLAY [") && line != last_play {
                println!("  {}", line.trim_end_matches('*').trim_end());
                last_play.clone_from(&line);
            }
            lines.push(line);
        }

        let is_ok = child.wait()?.success();
        Ok(PlaybookResult { is_ok, changes: count_changes(&lines), output: lines.join("\n") })
    }

    /// Runs a playbook that has to stop for this reason, before it changes anything.
    pub(super) fn must_refuse(&self, playbook: &str, why: &str) -> anyhow::Result<()> {
        let result = self.play(playbook, &[])?;
        anyhow::ensure!(result.is_refusal(why), "not refused with `{why}`: {}", result.output);
        Ok(())
    }

    /// Runs a playbook that has to succeed. If it fails, shows the end of its output.
    pub(super) fn must_play(
        &self,
        playbook: &str,
        arguments: &[&str],
    ) -> anyhow::Result<PlaybookResult> {
        let result = self.play(playbook, arguments)?;
        if !result.is_ok {
            let lines: Vec<&str> = result.output.lines().collect();
            for line in &lines[lines.len().saturating_sub(SHOWN_MAX)..] {
                println!("{line}");
            }
            anyhow::bail!("{playbook} failed");
        }
        Ok(result)
    }
}

/// Counts the tasks that have changed something. The last lines of Ansible's output have the number for each
/// host: `host1 : ok=9 changed=1 …`.
fn count_changes(lines: &[String]) -> u32 {
    let recap = lines.iter().skip_while(|line| !line.starts_with("PLAY RECAP"));
    let words = recap.flat_map(|line| line.split_whitespace());
    words.filter_map(|word| word.strip_prefix("changed=")?.parse::<u32>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_counted_on_all_hosts() {
        let text = "changed=7 in a task\nPLAY RECAP ***\nhost1 : ok=9 changed=1 unreachable=0\n\
                    host2 : ok=9 changed=12 unreachable=0\n";
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        assert_eq!(count_changes(&lines), 13);
        assert_eq!(count_changes(&[]), 0);
    }
}
