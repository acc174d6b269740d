//! `halfmoon protect`: makes a cluster that was founded without authentication require it.

use std::process::ExitCode;

use halfmoon_cluster::cluster_nodes::{self, ClusterNodes, KnownNode};
use halfmoon_meta::{Authentication, cluster};
use serde_json::json;

use super::node::open_metadata;
use crate::cli::Protect;
use crate::commands::print;

pub(crate) fn run(options: &Protect) -> anyhow::Result<ExitCode> {
    let meta = open_metadata(&options.cluster)?;
    let ClusterNodes { info, nodes } = cluster_nodes::list(&meta)?;
    let is_new = info.authentication == Authentication::NotRequired;
    if is_new {
        let running = running(&nodes);
        anyhow::ensure!(
            running.is_empty(),
            "still running: {}; stop all nodes first, because nodes with certificates do not talk to \
             nodes without them",
            running.join(", ")
        );
        cluster::require_authentication(&*meta)?;
    }

    if options.json {
        print(
            &json!({ "authentication": Authentication::Required, "changed": is_new }).to_string(),
        );
    } else if is_new {
        print(
            "the cluster requires authentication from now on; next: start its nodes with --tls-dir and \
             --tokens",
        );
    } else {
        print("the cluster requires authentication already");
    }
    Ok(ExitCode::SUCCESS)
}

/// Lists the running nodes, including those that refuse this command.
fn running(nodes: &[KnownNode]) -> Vec<String> {
    let running = nodes.iter().filter(|seen| seen.answers || seen.trouble.is_some());
    running.map(|seen| format!("{} {}", seen.role.name(), seen.node)).collect()
}
