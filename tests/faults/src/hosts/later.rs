//! The further steps of `hosts --all`: what an operator does with a cluster over the years. The steps cover
//! upgrades, new certificates, lost hosts and a backup.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use super::machines::{Machines, address};
use super::operator::Operator;
use super::playbook::Playbooks;
use super::run::{Arguments, COUNTING, HOSTS, Steps, check_unchanged, open_ports};
use crate::run::must_run;

/// The host that is lost.
const LOST: u8 = 3;
/// The host that takes the place of the lost one.
const NEW: u8 = 4;
/// A host that the operator installs without Ansible.
const BY_HAND: u8 = 5;
/// The user whose certificate is stolen.
const ALICE: &str = "alice";
/// The hosts of the cluster that is made from a backup.
const RESTORED: [u8; 3] = [6, 7, 8];

/// What lets an upgrade stop all nodes.
const FULL_STOP: [&str; 2] = ["-e", "upgrade_full_stop=true"];

/// The commands of `docs/operating/install.md` that install a storage node without Ansible. The files that
/// they need are in `/srv`.
const INSTALL_SCRIPT: &str = "set -e
apt-get install --yes /srv/halfmoon_*.deb
cp /srv/storage.toml /etc/halfmoon/storage.toml
mkdir --parents /etc/halfmoon/tls
cp --recursive /srv/storage /etc/halfmoon/tls/storage
chown --recursive halfmoon-storage: /etc/halfmoon/tls/storage
install --group=halfmoon --mode=640 /srv/tokens /etc/halfmoon/tokens
systemctl enable --now halfmoon@storage
";

fn lock_out_certificate(playbooks: &Playbooks, operator: &Operator<'_>) -> anyhow::Result<()> {
    let authority = operator.credentials("").display().to_string();
    operator.run(&["cert", "issue", &authority, ALICE])?;
    anyhow::ensure!(operator.is_accepted(ALICE)?, "a new certificate is refused");
    operator.run(&["cert", "revoke", &authority, ALICE])?;
    playbooks.must_play("site.yml", &[])?;
    anyhow::ensure!(!operator.is_accepted(ALICE)?, "a revoked certificate is accepted");
    Ok(())
}

/// Runs the further steps. `next` is the package to upgrade to.
pub(super) fn run_all(
    arguments: &Arguments,
    next: &Path,
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    steps.take("upgrade.yml under load", || {
        playbooks.use_package(next)?;
        operator.under_load(|| playbooks.must_play("upgrade.yml", &[]))
    })?;

    steps.take("rotate-certs.yml under load", || {
        let before = processes(machines)?;
        operator.under_load(|| playbooks.must_play("rotate-certs.yml", &[]))?;
        anyhow::ensure!(processes(machines)? == before, "a node has restarted");
        Ok(())
    })?;

    steps.take("a host is lost under load, and replace-node.yml replaces it", || {
        let demo = operator.long_demo()?;
        machines.lose(LOST);
        machines.boot(&[NEW])?;
        playbooks.replace_host(LOST, NEW)?;
        playbooks.must_play("replace-node.yml", &[])?;
        demo.finish()
    })?;

    steps.take("site.yml locks out a stolen certificate", || {
        lock_out_certificate(playbooks, operator)
    })?;

    steps.take("site.yml changes nothing after that", || check_unchanged(playbooks))?;

    if let Some(incompatible) = &arguments.incompatible {
        steps.take("upgrade.yml to a release that needs a full stop", || {
            playbooks.use_package(incompatible)?;
            check_upgrade_is_refused(playbooks, machines)?;
            playbooks.must_play("upgrade.yml", &FULL_STOP)?;
            operator.short_demo()
        })?;
        steps.take("upgrade.yml back to the first release", || {
            playbooks.use_package(&arguments.package)?;
            playbooks.must_play("upgrade.yml", &FULL_STOP)?;
            operator.short_demo()
        })?;
    }

    steps.take("a storage node is installed without Ansible", || {
        install_by_hand(&arguments.package, machines, operator)
    })?;

    steps.take("backup.yml under load", || {
        operator.deploy(&arguments.functions.join(COUNTING))?;
        operator.check_next_count("1")?;
        let target = ["-e", "backup_target=/srv/backups"];
        operator.under_load(|| playbooks.must_play("backup.yml", &target))
    })?;

    steps.take("the demo runs while a host is down", || {
        machines.lose(NEW);
        operator.short_demo()
    })?;

    steps.take("all hosts are lost, and restore.yml makes a new cluster", || {
        [HOSTS[0], HOSTS[1], BY_HAND].into_iter().for_each(|number| machines.lose(number));
        machines.boot(&RESTORED)?;
        for (old, new) in [HOSTS[0], HOSTS[1], NEW].into_iter().zip(RESTORED) {
            playbooks.replace_host(old, new)?;
        }
        let restored = playbooks.must_play("restore.yml", &["-e", "backup_source=/srv/backups"])?;
        let operator = operator.with_hosts(&RESTORED);
        // The backup was made under load, so it may have unfinished calls.
        let was_paused = !operator.run(&["wake", "on"])?.contains("not paused");
        let says_so = restored.output.contains("wait for `halfmoon wake on`");
        anyhow::ensure!(was_paused == says_so, "paused: {was_paused}; {}", restored.output);
        operator.check_next_count("2")?;
        operator.short_demo()
    })?;

    steps.take("uninstall.yml", || {
        playbooks.must_play("uninstall.yml", &[])?;
        let open = open_ports(machines, RESTORED[0])?;
        anyhow::ensure!(open == BTreeSet::from([22]), "open ports: {open:?}");
        Ok(())
    })
}

/// Installs a storage node as the documents say. The cluster has enough members, so the node becomes a spare.
fn install_by_hand(
    package: &Path,
    machines: &mut Machines,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    machines.boot(&[BY_HAND])?;
    let (name, address) = (format!("storage-{BY_HAND}"), address(BY_HAND).to_string());
    let authority = operator.credentials("").display().to_string();
    operator.run(&["cert", "issue", &authority, &name, "--host", &address])?;

    let shared = machines.shared();
    let mut copy = Command::new("cp");
    copy.arg("-r").args([package, &operator.credentials("tokens")]).arg(&shared);
    must_run(&mut copy)?;
    let certificate = operator.credentials(&name);
    must_run(Command::new("cp").arg("-r").arg(certificate).arg(shared.join("storage")))?;

    let [(_, meta), ..] = &operator.environment()[..] else { anyhow::bail!("no metadata") };
    let settings = format!(
        "role = \"storage\"\nnode = {BY_HAND}\nmeta = \"{meta}\"\ndata_dir = \"/var/lib/halfmoon/storage\"\n\
         tls_dir = \"/etc/halfmoon/tls/storage\"\ntokens = \"/etc/halfmoon/tokens\"\n\
         listen = \"{address}:7101\"\nhttp = \"{address}:7111\"\nsegment_mib = 4\n"
    );
    fs::write(shared.join("storage.toml"), settings)?;
    fs::write(shared.join("install"), INSTALL_SCRIPT)?;

    machines.run_on(BY_HAND, "sh /srv/install")?;
    operator.check_spare(BY_HAND)
}

/// The process ids of all nodes and of etcd.
pub(super) fn processes(machines: &Machines) -> anyhow::Result<Vec<String>> {
    processes_on(machines, HOSTS)
}

fn processes_on(machines: &Machines, hosts: [u8; 3]) -> anyhow::Result<Vec<String>> {
    let show = "systemctl show --property=MainPID 'halfmoon@*' etcd";
    hosts.iter().map(|number| machines.run_on(*number, show)).collect()
}

/// Checks that `upgrade.yml` restarts no node without [`FULL_STOP`], and names it.
fn check_upgrade_is_refused(playbooks: &Playbooks, machines: &Machines) -> anyhow::Result<()> {
    let running = || processes_on(machines, [HOSTS[0], HOSTS[1], NEW]);
    let before = running()?;
    let refused = playbooks.play("upgrade.yml", &[])?;
    let names_way = !refused.is_ok && refused.output.contains(FULL_STOP[1]);
    anyhow::ensure!(names_way, "the upgrade is not refused: {}", refused.output);
    anyhow::ensure!(running()? == before, "a node has restarted");
    Ok(())
}
