//! The steps of `hosts --planned`: planned work while a node is down. The hosts are like those of a data
//! centre. They have two networks, and a mount for their data.

use std::fs;

use anyhow::ensure;

use super::machines::{Machines, ip, name};
use super::operator::Operator;
use super::playbook::{Playbooks, VARIABLES};
use super::run::{Arguments, COUNTING, HOSTS, NODES, Steps};

/// Flags as the command line gives them: as texts.
const FLAGS: [&str; 4] = ["-e", "halfmoon_rdma=true", "-e", "halfmoon_authentication=true"];
/// A setting with which no storage node starts.
const BAD_SETTING: &str = r#"{"halfmoon_role_settings": {"storage": {"processor": 1023}}}"#;
const GOOD_SETTING: &str =
    r#"{"halfmoon_role_settings": {"storage": {"http": "0.0.0.0:7111", "state_cache_mib": 96}}}"#;
/// Shortens the waits of a playbook that is going to fail.
const IMPATIENT: &str = "--extra-vars=halfmoon_start_s=5";
/// Reads the settings of needrestart as that does, and prints the services that it leaves alone.
const SPARED: &str = r#"our %nrconf;
do $_ for glob "/etc/needrestart/conf.d/*.conf";
for my $unit (@ARGV) {
    my %rules = %{$nrconf{override_rc}};
    print "$unit " if grep { "$unit.service" =~ $_ && !$rules{$_} } keys %rules;
}
"#;

pub(super) fn run_all(
    arguments: &Arguments,
    machines: &Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    steps.take("site.yml, without a route to the nodes' network", || {
        install(machines, playbooks, operator)
    })?;
    steps.take("needrestart leaves nodes and etcd alone", || {
        fs::write(machines.shared().join("spared.pl"), SPARED)?;
        let spared = machines.run_on(HOSTS[0], "perl /srv/spared.pl halfmoon@engine2 etcd ssh")?;
        ensure!(spared == "halfmoon@engine2 etcd ", "it spares: {spared}");
        Ok(())
    })?;

    operator.deploy(&arguments.functions.join(COUNTING))?;
    let (token, authority) = (operator.credentials("caller.token"), operator.credentials("ca.pem"));
    operator
        .while_counting("planned", &token, &authority, || restart(machines, playbooks, steps))?;

    steps.take("uninstall.yml empties the mounts", || {
        playbooks.must_play("uninstall.yml", &["-e", "delete_data=true"])?;
        let left = machines.run_on(HOSTS[0], "find /var/lib/halfmoon /var/lib/etcd -type f")?;
        ensure!(left.is_empty(), "these files are left: {left}");
        Ok(())
    })
}

fn install(
    machines: &Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    for number in HOSTS {
        ip(&format!("-n {} address add 10.0.1.{number}/24 dev eth0", name(number)))?;
        machines.run_on(number, "mkdir /disk /var/lib/halfmoon")?;
        machines.run_on(number, "mount --bind /disk /var/lib/halfmoon")?;
    }
    playbooks.edit(VARIABLES, &[("{{ address }}", "10.0.1.{{ host_id }}")])?;
    ip("address add 10.0.1.254/24 dev bridge")?;
    ip("address delete 10.0.0.254/24 dev bridge")?;

    let output = playbooks.must_play("site.yml", &FLAGS)?.output;
    ensure!(output.contains("3 of 3 engines answer"), "{output}");
    operator.run(&["functions", "--server", "https://10.0.1.1:8080"])?;
    operator.check_prometheus(NODES)?;
    ip("address add 10.0.0.254/24 dev bridge")
}

fn restart(machines: &Machines, playbooks: &Playbooks, steps: &mut Steps) -> anyhow::Result<()> {
    let processes =
        || machines.run_on(HOSTS[0], "systemctl show --property=MainPID halfmoon@storage etcd");
    let before = processes()?;
    let must_stop = |playbook, arguments: &[&str], why| {
        let result = playbooks.play(playbook, &[arguments, &[IMPATIENT]].concat())?;
        ensure!(!result.is_ok && result.output.contains(why), "not `{why}`: {}", result.output);
        ensure!(processes()? == before, "the first host has restarted something");
        Ok(())
    };

    steps.take("reboot.yml keeps the quorum of etcd", || {
        machines.run_on(HOSTS[2], "systemctl stop etcd")?;
        must_stop("reboot.yml", &["--limit=host1"], "The cluster cannot do without")?;
        machines.run_on(HOSTS[2], "systemctl start etcd")
    })?;
    steps.take("a bad setting goes to the stopped node, and to no other", || {
        machines.run_on(HOSTS[2], "systemctl stop halfmoon@storage")?;
        must_stop("nodes.yml", &["-e", BAD_SETTING], "The storage of host3 does not come up")
    })?;
    steps.take("no second storage node restarts", || {
        must_stop("nodes.yml", &["-e", GOOD_SETTING, "--limit=host1"], "now: storage 3 is down")
    })?;
    steps.take("site.yml starts the stopped node, and then restarts the others and etcd", || {
        machines.run_on(HOSTS[0], "sed -i /COMPACTION/d /etc/default/etcd")?;
        playbooks.must_play("site.yml", &["-e", GOOD_SETTING])?;
        let after = processes()?;
        let mut pairs = before.split_whitespace().zip(after.split_whitespace());
        ensure!(pairs.all(|(old, new)| old != new), "not all have restarted: {before} {after}");
        Ok(())
    })
}
