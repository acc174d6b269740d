//! Steps of `hosts --all` that keep a cluster running: reboots, backups on a schedule, a lost authority, and
//! hosts and members that come and go.

use std::collections::BTreeSet;
use std::fs;

use halfmoon_api::nodes::{NodeRole, Nodes};

use super::machines::{Machines, address};
use super::operator::Operator;
use super::playbook::{self, Playbooks};
use super::run::{Arguments, COUNTING, HOSTS, NODES, Steps, check_unchanged, open_ports};

/// The hosts that are added, and removed again. Each gets a member, and the first one also an engine.
const ADDED: [u8; 2] = [9, 10];
/// A secret of the inventory. No store is asked with it, because the backups go to a directory.
const SECRET: &str = "dummy-secret-of-a-bucket";

/// Runs the steps. They leave the three hosts that they find, with a second engine on one of them.
pub(super) fn run_all(
    arguments: &Arguments,
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    operator.deploy(&arguments.functions.join(COUNTING))?;
    steps.take("site.yml gives a host three engines, and then two", || {
        change_engines(machines, playbooks, operator)
    })?;
    steps.take("reboot.yml under load", || reboot(machines, playbooks, operator))?;
    steps.take("replace-authority.yml under load", || replace_authority(playbooks, operator))?;
    steps.take("site.yml adds two members under load, and a schedule of backups", || {
        add_hosts(machines, playbooks, operator)
    })?;
    steps.take("old backups go, and no secret is logged", || check_backups(machines, playbooks))?;
    steps.take("remove-host.yml under load", || remove_hosts(machines, playbooks, operator))?;
    steps.take("site.yml again changes nothing", || check_unchanged(playbooks))
}

/// The changes of the inventory that add the hosts.
const ADDITIONS: [(&str, &str); 3] = [
    (
        "  children:",
        "    host9: {address: 10.0.0.9, host_id: 9}\n    host10: {address: 10.0.0.10, host_id: 10}\n  \
         children:",
    ),
    ("host3: {}}}\n    sequencer:", "host3: {}, host9: {}, host10: {}}}\n    sequencer:"),
    ("engine: {hosts: {", "engine: {hosts: {host9: {}, "),
];

pub(super) fn members(operator: &Operator<'_>) -> anyhow::Result<Vec<u32>> {
    Ok(serde_json::from_str::<Nodes>(&operator.run(&["node", "list", "--json"])?)?.members)
}

/// Changes the number of engines on the second host. In the end, the inventory names no number again.
fn change_engines(
    machines: &Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    let (token, authority) = (operator.credentials("caller.token"), operator.credentials("ca.pem"));
    let mut before = "host_id: 2}".to_owned();
    for (count, expected) in [(3, &[201, 202, 203, 302, 402][..]), (2, &[201, 202, 203, 302])] {
        let after = format!("host_id: 2, halfmoon_engines: {count}}}");
        playbooks.edit(playbook::HOSTS, &[(&before, &after)])?;
        before = after;
        let counter = format!("engines-{count}");
        operator.while_counting(&counter, &token, &authority, || {
            playbooks.must_play("site.yml", &[])
        })?;

        let Nodes { nodes, .. } =
            serde_json::from_str(&operator.run(&["node", "list", "--json"])?)?;
        let engines = nodes.iter().filter(|node| node.role == NodeRole::Engine);
        let engines: Vec<u32> = engines.map(|node| node.node).collect();
        anyhow::ensure!(engines == expected, "the engines are {engines:?}");
    }
    playbooks.edit(playbook::HOSTS, &[(&before, "host_id: 2}")])?;

    let limited = playbooks.must_play("finish.yml", &["--limit=host3"])?;
    anyhow::ensure!(limited.changes == 0, "the second engine is lost: {}", limited.output);

    let open = open_ports(machines, HOSTS[1])?;
    anyhow::ensure!(open.contains(&8081) && !open.contains(&8082), "open ports: {open:?}");
    let second = format!("https://{}:8081", address(HOSTS[1]));
    let count = operator.run(&["invoke", "count", "second-engine", "--server", &second])?;
    anyhow::ensure!(count == "1", "the second engine has counted {count}");
    operator.check_prometheus(NODES + 1)
}

fn add_hosts(
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    machines.boot(&ADDED)?;
    playbooks.edit(playbook::HOSTS, &ADDITIONS)?;
    playbooks.add_variables(&format!(
        "halfmoon_members: 5\nbackup_schedule: daily\nbackup_target: /srv/every day\nbackup_keep: 2\n\
         backup_environment: {{AWS_SECRET_ACCESS_KEY: {SECRET}}}\n"
    ))?;

    let (token, authority) = (operator.credentials("caller.token"), operator.credentials("ca.pem"));
    operator
        .while_counting("growth", &token, &authority, || playbooks.must_play("site.yml", &[]))?;
    let members = members(operator)?;
    anyhow::ensure!(members == [1, 2, 3, 9, 10], "the members are {members:?}");
    Ok(())
}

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

/// Removes the added hosts, and checks that they run nothing and are locked out.
fn remove_hosts(
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    let refused = playbooks.play("remove-host.yml", &["-e", "removed_host=host1"])?;
    anyhow::ensure!(refused.is_refusal("has a member of etcd"), "{}", refused.output);

    let refused = playbooks.play("remove-host.yml", &["-e", "removed_host=host9"])?;
    anyhow::ensure!(refused.is_refusal("there is no spare"), "{}", refused.output);

    let (token, authority) = (operator.credentials("caller.token"), operator.credentials("ca.pem"));
    operator.while_counting("removal", &token, &authority, || {
        playbooks.edit(playbook::VARIABLES, &[("halfmoon_members: 5", "halfmoon_members: 3")])?;
        for number in ADDED {
            playbooks
                .must_play("remove-host.yml", &["-e", &format!("removed_host=host{number}")])?;
        }
        playbooks.edit(playbook::HOSTS, &ADDITIONS.map(|(without, with)| (with, without)))?;
        playbooks.must_play("site.yml", &[])
    })?;

    let (members, listed) = (members(operator)?, operator.run(&["node", "list"])?);
    anyhow::ensure!(members == [1, 2, 3], "the members are {members:?}");
    anyhow::ensure!(!operator.is_accepted("engine-209")?, "the host's certificate is accepted");
    for number in ADDED {
        let open = open_ports(machines, number)?;
        anyhow::ensure!(open == BTreeSet::from([22]), "open ports: {open:?}");
        anyhow::ensure!(!listed.contains(&address(number).to_string()), "{listed}");
        machines.lose(number);
    }
    Ok(())
}
