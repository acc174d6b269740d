//! `halfmoon deploy`: makes the functions of a binary available.

use std::process::ExitCode;

use anyhow::Context;
use halfmoon_api::functions::{DeployQuery, Deployment};
use halfmoon_api::{Error, Request};

use crate::cli::Deploy;
use crate::client::print_answer;

pub(crate) fn run(options: &Deploy) -> anyhow::Result<ExitCode> {
    let binary = std::fs::read(&options.binary).with_context(|| {
        format!(
            "cannot read {}; build it first, then name the executable",
            options.binary.display()
        )
    })?;

    let query = DeployQuery {
        namespace: options.namespace.clone(),
        protocol: options.protocol.as_deref().map(Into::into),
        without_transactions: options.without_transactions,
    };
    let request = Request::deploy(binary, &query);
    match print_answer(&options.target, request, |deployment| describe(options, deployment)) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(error) if matches!(error.downcast_ref(), Some(Error::Answered(_))) => {
            anyhow::bail!("{} is not deployed: {error}", options.binary.display())
        }
        Err(error) => Err(error),
    }
}

fn describe(options: &Deploy, deployment: &Deployment) -> Vec<String> {
    let version = &deployment.version;
    let mut lines = vec![format!("deployed version {}", version.get(..16).unwrap_or(version))];
    lines.extend(deployment.functions.iter().map(|function| match &options.namespace {
        Some(namespace) => format!("  {namespace}.{}", function.name),
        None => format!("  {}", function.name),
    }));
    lines
}
