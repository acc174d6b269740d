//! The steps of `hosts --disasters`. The operator does what `docs/operating/failover.md` says.

use super::day_two::members;
use super::machines::Machines;
use super::operator::Operator;
use super::playbook::Playbooks;
use super::run::{Arguments, COUNTING, HOSTS, Steps};

/// The hosts after the first two are destroyed, and new ones have taken their places.
const LATER: [u8; 3] = [4, 5, HOSTS[2]];

pub(super) fn run_all(
    arguments: &Arguments,
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    steps.take("site.yml", || playbooks.must_play("site.yml", &[]))?;
    operator.deploy(&arguments.functions.join(COUNTING))?;
    operator.check_next_count("1")?;

    steps.take("etcd is wiped under load, and recover.yml loses nothing", || {
        let (token, authority) =
            (operator.credentials("caller.token"), operator.credentials("ca.pem"));
        let demo = operator.long_demo()?;
        operator.while_counting("wiped", &token, &authority, || {
            for command in ["systemctl stop etcd", "rm -r /var/lib/etcd/halfmoon"] {
                HOSTS.iter().try_for_each(|number| machines.run_on(*number, command).map(drop))?;
            }
            playbooks.must_play("recover.yml", &[])
        })?;
        demo.finish()?;
        operator.check_next_count("2")
    })?;

    steps.take("two hosts are destroyed, and recover.yml asks before it goes on", || {
        for (old, new) in HOSTS.into_iter().zip(LATER).take(2) {
            machines.lose(old);
            machines.boot(&[new])?;
            playbooks.replace_host(old, new)?;
        }
        let refused = playbooks.play("recover.yml", &[])?;
        let asks = refused.output.contains("can go on from storage node 3 alone");
        anyhow::ensure!(!refused.is_ok && asks, "{}", refused.output);
        Ok(())
    })?;

    steps.take("recover.yml goes on from the third host", || {
        playbooks.must_play("recover.yml", &["-e", "recover_accept_loss=true"])?;
        let operator = operator.with_hosts(&LATER);
        let members = members(&operator)?;
        anyhow::ensure!(members == [3, 4, 5], "the members are {members:?}");
        operator.check_next_count("3")?;
        operator.short_demo()
    })
}
