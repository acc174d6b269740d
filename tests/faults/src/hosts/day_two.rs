//! Steps of `hosts --all` that keep a cluster running: reboots, backups on a schedule, a lost authority, and
//! hosts that come and go.

use std::collections::BTreeSet;
use std::fs;

use super::machines::{Machines, address};
use super::operator::Operator;
use super::playbook::{self, Playbooks};
use super::run::{Arguments, COUNTING, HOSTS, Steps, check_unchanged, open_ports};

/// A host that is added, and removed again.
const ADDED: u8 = 9;
/// A secret of the inventory. No store is asked with it, because the backups go to a directory.
const SECRET: &str = "dummy-secret-of-a-bucket";

/// Runs the steps. They leave the three hosts that they find.
pub(super) fn run_all(
    arguments: &Arguments,
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    operator.deploy(&arguments.functions.join(COUNTING))?;
    steps.take("reboot.yml under load", || reboot(machines, playbooks, operator))?;
    steps.take("replace-authority.yml under load", || replace_authority(playbooks, operator))?;
    steps.take("site.yml adds a host, and a schedule of backups", || {
        machines.boot(&[ADDED])?;
        playbooks.edit(playbook::HOSTS, &ADDITIONS)?;
        playbooks.add_variables(&format!(
            "backup_schedule: daily\nbackup_target: /srv/every day\nbackup_keep: 2\n\
             backup_environment: {{AWS_SECRET_ACCESS_KEY: {SECRET}}}\n"
        ))?;
        playbooks.must_play("site.yml", &[]).map(drop)
    })?;
    steps.take("old backups go, and no secret is logged", || check_backups(machines, playbooks))?;
    steps.take("remove-host.yml under load", || remove_host(machines, playbooks, operator))?;
    steps.take("site.yml again changes nothing", || check_unchanged(playbooks))
}

/// The changes of the inventory that add the host, with an engine and a spare.
const ADDITIONS: [(&str, &str); 3] = [
    ("  children:", "    host9: {address: 10.0.0.9, host_id: 9}\n  children:"),
    ("host3: {}}}\n    sequencer:", "host3: {}, host9: {}}}\n    sequencer:"),
    ("engine: {hosts: {", "engine: {hosts: {host9: {}, "),
];

fn reboot(
    machines: &Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    let boots = || -> anyhow::Result<BTreeSet<String>> {
        let boot = |number: &u8| machines.run_on(*number, "cat /proc/sys/kernel/random/boot_id");
        HOSTS.iter().map(boot).collect()
    };

    let before = boots()?;
    let (token, authority) = (operator.credentials("caller.token"), operator.credentials("ca.pem"));
    operator
        .while_counting("reboots", &token, &authority, || playbooks.must_play("reboot.yml", &[]))?;
    anyhow::ensure!(boots()?.is_disjoint(&before), "a host has not rebooted");
    Ok(())
}

/// Loses the directory of the authority. A caller keeps its token, and gets the new authority in time.
fn replace_authority(playbooks: &Playbooks, operator: &Operator<'_>) -> anyhow::Result<()> {
    let lost = operator.lose_credentials()?;
    playbooks.must_refuse("rotate-certs.yml", "run replace-authority.yml")?;

    let (token, both) = (lost.join("caller.token"), lost.join("both.pem"));
    operator.while_counting("trust", &token, &lost.join("ca.pem"), || {
        playbooks.must_play("replace-authority.yml", &["--tags", "trust"])
    })?;
    fs::copy(operator.credentials("ca.pem"), &both)?;
    operator.while_counting("authority", &token, &both, || {
        playbooks.must_play("replace-authority.yml", &[])
    })?;

    operator.check_settings_file()?;
    // The holder of the old certificate trusts the nodes. It is they who have to refuse.
    fs::copy(&both, lost.join("admin/ca.pem"))?;
    let old = lost.join("admin").display().to_string();
    anyhow::ensure!(!operator.is_accepted(&old)?, "a certificate of the old authority is accepted");
    Ok(())
}

/// Makes more backups than are kept, and looks for the secret in the journal.
fn check_backups(machines: &Machines, playbooks: &Playbooks) -> anyhow::Result<()> {
    let first = HOSTS[0];
    machines.run_on(first, "systemctl is-active halfmoon-backup.timer")?;
    for _ in 0..2 {
        machines.run_on(first, "systemctl start halfmoon-backup")?;
    }
    let kept = fs::read_dir(machines.shared().join("every day"))?.count();
    anyhow::ensure!(kept == 2, "{kept} backups are kept");

    playbooks.must_play("backup.yml", &["-e", "backup_target=/srv/once"])?;
    let journal = machines.run_on(first, "journalctl --no-pager --all")?;
    anyhow::ensure!(journal.contains("/srv/once"), "the journal has no commands of Ansible");
    anyhow::ensure!(!journal.contains(SECRET), "the journal has the secret");
    Ok(())
}

/// Removes the added host, and checks that it runs nothing and is locked out.
fn remove_host(
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    let refused = playbooks.play("remove-host.yml", &["-e", "removed_host=host1"])?;
    anyhow::ensure!(refused.is_refusal("has a member of etcd"), "{}", refused.output);

    let (token, authority) = (operator.credentials("caller.token"), operator.credentials("ca.pem"));
    operator.while_counting("removal", &token, &authority, || {
        playbooks.must_play("remove-host.yml", &["-e", &format!("removed_host=host{ADDED}")])?;
        playbooks.edit(playbook::HOSTS, &ADDITIONS.map(|(without, with)| (with, without)))?;
        playbooks.must_play("site.yml", &[])
    })?;

    let open = open_ports(machines, ADDED)?;
    anyhow::ensure!(open == BTreeSet::from([22]), "open ports: {open:?}");
    let listed = operator.run(&["node", "list"])?;
    anyhow::ensure!(!listed.contains(&address(ADDED).to_string()), "{listed}");
    anyhow::ensure!(!operator.is_accepted("engine-209")?, "the host's certificate is accepted");
    machines.lose(ADDED);
    Ok(())
}
