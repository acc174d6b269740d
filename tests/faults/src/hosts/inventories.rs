//! The steps that try inventories: their mistakes, two of them in one folder, and `--limit`.

use std::fs;
use std::os::unix::fs::symlink;

use anyhow::ensure;
use serde_json::json;

use super::later::processes;
use super::machines::Machines;
use super::operator::Operator;
use super::playbook::{self, Playbooks};
use super::run::Steps;

/// The only host of the second cluster.
const STAGING: u8 = 12;
/// The inventory of the second cluster. Its groups also have a host that is not its own.
const STAGING_HOSTS: &str = "
halfmoon: {hosts: {host12: {address: 10.0.0.12, host_id: 12}}}
etcd: &both {hosts: {host1: {ansible_host: 10.0.0.1}, host12: {}}}
storage: *both
sequencer: *both
engine: *both
";

/// Checks that the playbooks name each variable that they do not understand.
pub(super) fn check_variables(playbooks: &Playbooks) -> anyhow::Result<()> {
    let wrong = json!({
        "halfmoon_authentication": "required",
        "halfmoon_authentification": true,
        "halfmoon_rdma": "y",
        "halfmoon_spread": null,
        "halfmoon_forward": "always",
        "halfmoon_names": "shop.example.com",
        "halfmoon_tokens": { "admin": "admin" },
        "halfmoon_role_settings": { "engines": {} },
        "halfmoon_engine_port": 80800,
        "halfmoon_nodes": [],
        "restore_pause": true,
        "delete_data": "all",
        "removed_host": "host33",
    });
    for playbook in ["site.yml", "uninstall.yml", "backup.yml"] {
        let result = playbooks.play(playbook, &["-e", &wrong.to_string()])?;
        for name in wrong.as_object().into_iter().flat_map(|names| names.keys()) {
            ensure!(result.is_refusal(&format!("{name} is ")), "{name}: {}", result.output);
        }
    }

    let (right, twice) = ("host_id: 3", "host_id: '2', halfmoon_authentication: no");
    playbooks.edit(playbook::HOSTS, &[(right, twice)])?;
    let result = playbooks.play("site.yml", &[])?;
    for why in ["host3 has the same host_id as host2", "has another halfmoon_authentication"] {
        ensure!(result.is_refusal(why), "not `{why}`: {}", result.output);
    }
    playbooks.edit(playbook::HOSTS, &[(twice, right)])
}

/// Takes the steps that need a cluster. They leave it as it was.
pub(super) fn run_all(
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
    steps: &mut Steps,
) -> anyhow::Result<()> {
    steps.take("--limit loses no node", || check_limit(playbooks, operator))?;
    steps.take("two inventories in one folder keep their secrets and hosts apart", || {
        share_a_folder(machines, playbooks, operator)
    })
}

/// Checks that a run with `--limit` forgets no node of another host, and does no half of a job.
fn check_limit(playbooks: &Playbooks, operator: &Operator<'_>) -> anyhow::Result<()> {
    let result = playbooks.must_play("site.yml", &["--limit=host3"])?;
    ensure!(result.changes == 0, "{}", result.output);

    for playbook in ["replace-authority.yml", "backup.yml"] {
        let result = playbooks.play(playbook, &["--limit=host3"])?;
        ensure!(result.is_refusal("This playbook needs host1"), "{}", result.output);
    }
    let elsewhere = operator.lose_credentials()?;
    let result = playbooks.play("rotate-certs.yml", &["--limit=host3"])?;
    ensure!(!result.is_ok && !operator.credentials("").exists(), "{}", result.output);
    Ok(fs::rename(elsewhere, operator.credentials(""))?)
}

/// Puts the inventory of the running cluster into a folder with that of a new one. The directory beside the
/// folder is as releases before 0.9.0 have left it: it does not say whose it is.
fn share_a_folder(
    machines: &mut Machines,
    playbooks: &Playbooks,
    operator: &Operator<'_>,
) -> anyhow::Result<()> {
    let (own, sites) = (playbooks.inventory(), playbooks.inventory().with_file_name("sites"));
    let (production, staging) = (sites.join("production.yml"), sites.join("staging.yml"));
    fs::create_dir(&sites)?;
    symlink(own.join("group_vars"), sites.join("group_vars"))?;
    fs::copy(own.join(playbook::HOSTS), &production)?;
    fs::write(&staging, STAGING_HOSTS)?;
    let [production, staging] = [production, staging].map(|file| format!("-i{}", file.display()));

    let (first, second) = (sites.with_extension("pki"), sites.with_extension("staging.pki"));
    fs::remove_file(operator.credentials("inventory"))?;
    fs::rename(operator.credentials(""), &first)?;
    let secrets = |directory: &std::path::Path| -> anyhow::Result<Vec<Vec<u8>>> {
        let files = ["ca.pem", "admin.token", "secrets.key", "targets.yml"];
        files.iter().map(|file| Ok(fs::read(directory.join(file))?)).collect()
    };
    let (before, running) = (secrets(&first)?, processes(machines)?);

    machines.boot(&[STAGING])?;
    playbooks.must_play("finish.yml", &[&production])?;
    let shared = format!("--extra-vars=halfmoon_pki={}", first.display());
    let refused = playbooks.play("site.yml", &[&staging, &shared])?;
    ensure!(refused.is_refusal("has the secrets of"), "{}", refused.output);
    fs::remove_file(first.join("inventory"))?;

    playbooks.must_play("site.yml", &[&staging])?;
    playbooks.must_play("site.yml", &[&production, "--limit=host3"])?;
    ensure!(secrets(&first)? == before, "the first cluster has other secrets now");
    let are_apart = before.iter().zip(secrets(&second)?).all(|(one, other)| *one != other);
    ensure!(are_apart, "the clusters share a secret");

    playbooks.must_play("uninstall.yml", &[&staging, "-e", "delete_data=true"])?;
    ensure!(processes(machines)? == running, "a host of the first cluster was changed");
    machines.lose(STAGING);

    fs::remove_dir_all(sites)?;
    fs::rename(first, operator.credentials(""))?;
    playbooks.must_play("finish.yml", &[]).map(drop)
}
