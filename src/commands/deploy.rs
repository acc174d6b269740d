//! `halfmoon deploy`: makes the functions of a binary available.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use halfmoon_cluster::http::Call;
use hyper::Method;
use serde_json::Value;

use crate::cli::Deploy;
use crate::client::{percent_encode, send};
use crate::commands::{print, status::error_text};

/// How long a deployment may take: the binary is stored on a quorum of the members and run once.
const DEPLOY_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn run(options: &Deploy) -> anyhow::Result<ExitCode> {
    let binary = std::fs::read(&options.binary).with_context(|| {
        format!(
            "cannot read {}; build it first, then name the executable",
            options.binary.display()
        )
    })?;

    let mut path = String::from("/v1/deploy?");
    for (name, value) in [("namespace", &options.namespace), ("protocol", &options.protocol)] {
        if let Some(value) = value {
            path.extend([name, "=", &percent_encode(value), "&"]);
        }
    }

    if options.without_transactions {
        path.push_str("without_transactions=true");
    }

    let reply = send(
        &options.target,
        &Call {
            method: Method::POST,
            path: &path,
            headers: &[("content-type", "application/octet-stream")],
            body: Bytes::from(binary),
            timeout: DEPLOY_TIMEOUT,
        },
    )?;
    if !reply.status.is_success() {
        anyhow::bail!("{} is not deployed: {}", options.binary.display(), error_text(&reply));
    }

    let deployed: Value = serde_json::from_slice(&reply.body)?;
    if options.target.json {
        print(&deployed.to_string());
        return Ok(ExitCode::SUCCESS);
    }

    let version = deployed["version"].as_str().unwrap_or("?");
    let short_version = version.get(..16).unwrap_or(version);
    print(&format!("deployed version {short_version}"));
    for function in deployed["functions"].as_array().into_iter().flatten() {
        let name = function["name"].as_str().unwrap_or("?");
        let name = match &options.namespace {
            Some(namespace) => format!("{namespace}.{name}"),
            None => name.to_owned(),
        };
        print(&format!("  {name}"));
    }

    Ok(ExitCode::SUCCESS)
}
