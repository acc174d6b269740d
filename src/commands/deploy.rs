//! `halfmoon deploy`: makes the functions of a binary available. Also `versions`, `rollback` and `undeploy`.

mod check;

use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use halfmoon_api::functions::{DeployQuery, Deployment, KeptVersion, RollbackQuery, Versions};
use halfmoon_api::{Error, Request};

use crate::cli::{Deploy, Rollback, Target, Undeploy};
use crate::client::{print_answer, send, wait_for_start};
use crate::commands::{print, python};

pub(crate) fn run(options: &Deploy) -> anyhow::Result<ExitCode> {
    let binary = if python::is_source(&options.binary) {
        let bundle = python::pack(&options.binary, options.python.as_deref())?;
        // No compiler runs between `halfmoon dev &` and this command.
        wait_for_start(&options.target);
        bundle
    } else {
        std::fs::read(&options.binary).with_context(|| {
            format!(
                "cannot read {}; build it first, then name the executable",
                options.binary.display()
            )
        })?
    };

    let query = DeployQuery {
        namespace: options.namespace.clone(),
        protocol: options.protocol.as_deref().map(Into::into),
        without_transactions: options.without_transactions,
        prune: options.prune,
        keep: options.keep,
        replace: options.replace,
        forget_env: options.forget_env,
    };
    let request = Request::deploy(binary, &query).program(&program_name(&options.binary));
    let request = options.env.iter().map(String::as_str).fold(request, Request::env);
    if options.check {
        return check::run(&options.target, &request.check());
    }
    match print_answer(&options.target, request, describe) {
        Ok(()) => {
            mention_older_calls(&options.target, options.namespace.as_deref().unwrap_or("default"));
            Ok(ExitCode::SUCCESS)
        }
        Err(error) if matches!(error.downcast_ref(), Some(Error::Answered(_))) => {
            anyhow::bail!("{} is not deployed: {error}", options.binary.display())
        }
        Err(error) => Err(error),
    }
}

/// Names the replaced versions of a namespace that still have calls.
fn mention_older_calls(target: &Target, namespace: &str) {
    if target.json {
        return;
    }
    let Ok(Versions { versions }) = send(target, &Request::versions().with_calls()) else {
        return print(
            "the calls of earlier versions are not counted; `halfmoon versions` does that",
        );
    };
    for kept in versions.iter().filter(|kept| kept.namespace == namespace) {
        let is_replaced = kept.current_for.len() < kept.functions.len().max(1);
        if let Some(calls @ 1..) = kept.calls.filter(|_| is_replaced) {
            let plural = if calls == 1 { "" } else { "s" };
            print(&format!("version {} still has {calls} call{plural}", short(&kept.version)));
        }
    }
}

/// The name of a program's file or project.
pub(crate) fn program_name(path: &Path) -> String {
    // A path such as `.` does not have the name.
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

pub(crate) fn rollback(options: &Rollback) -> anyhow::Result<ExitCode> {
    let Rollback { version, target, namespace } = options;
    let version = match version {
        Some(version) => version.clone(),
        None => replaced_last(&send(target, &Request::versions())?, namespace)?,
    };

    let query = RollbackQuery { namespace: Some(namespace.clone()), version };
    // A second `rollback` without a version would undo the first one. So the error names the version.
    print_answer(target, Request::rollback(&query), describe)
        .with_context(|| format!("rollback to {}", short(&query.version)))?;
    mention_older_calls(target, namespace);
    Ok(ExitCode::SUCCESS)
}

/// The version that the latest deployment of a namespace has replaced.
fn replaced_last(list: &Versions, namespace: &str) -> anyhow::Result<String> {
    let latest = list.versions.iter().find(|kept| kept.namespace == namespace);
    let latest =
        latest.with_context(|| format!("nothing is deployed in the namespace {namespace}"))?;
    latest.replaces.clone().with_context(|| {
        format!(
            "the latest deployment, {}, has replaced no version; name one",
            short(&latest.version)
        )
    })
}

pub(crate) fn undeploy(options: &Undeploy) -> anyhow::Result<ExitCode> {
    for function in &options.functions {
        print_answer(&options.target, Request::undeploy(function), |_| {
            vec![format!("removed {function}")]
        })
        .with_context(|| function.clone())?;
    }
    Ok(ExitCode::SUCCESS)
}

pub(crate) fn versions(target: &Target) -> anyhow::Result<ExitCode> {
    print_answer(target, Request::versions().with_calls(), |Versions { versions }| {
        if versions.is_empty() {
            return vec![
                "no functions yet; add some with `halfmoon deploy ./your-binary`".to_owned(),
            ];
        }

        let row = |[namespace, version, time, calls, functions]: [&str; 5]| {
            format!("{namespace:<20} {version:<16}  {time:<20}  {calls:>7}  {functions}")
                .trim_end()
                .to_owned()
        };
        let describe =
            |KeptVersion { namespace, version, deployed, calls, current_for, .. }: &KeptVersion| {
                row([
                    namespace,
                    short(version),
                    deployed.as_deref().unwrap_or_default(),
                    &calls.map_or("?".to_owned(), |calls| calls.to_string()),
                    &current_for.join(", "),
                ])
            };
        let heading = row(["NAMESPACE", "VERSION", "DEPLOYED", "CALLS", "CURRENT FOR"]);
        std::iter::once(heading).chain(versions.iter().map(describe)).collect()
    })?;
    Ok(ExitCode::SUCCESS)
}

/// Describes what has become of each function.
pub(super) fn describe(deployment: &Deployment) -> Vec<String> {
    let Deployment { namespace, version, functions, new, changed, left_behind, removed, .. } =
        deployment;
    let line = |name: &String, note: &str| {
        let name =
            if namespace == "default" { name.clone() } else { format!("{namespace}.{name}") };
        format!("  {name:<32} {note}").trim_end().to_owned()
    };
    let note = |name| match (new.contains(name), changed.contains(name)) {
        (true, _) => "new",
        (false, true) => "changed",
        (false, false) => "",
    };

    let mut lines = vec![format!("deployed version {}", short(version))];
    lines.extend(functions.iter().map(|function| line(&function.name, note(&function.name))));
    lines.extend(removed.iter().map(|name| line(name, "removed")));
    lines.extend(
        left_behind
            .iter()
            .map(|name| line(name, "left behind, with its old code; --prune removes it")),
    );
    // The logs of pipelines keep what a command prints, so the values stay out.
    lines.extend(deployment.env.keys().map(|name| format!("with the variable {name}")));
    lines.extend(deployment.warnings.iter().map(|warning| format!("warning: {warning}")));
    lines
}

/// The first digits of a version.
fn short(version: &str) -> &str {
    version.get(..16).unwrap_or(version)
}
