//! `halfmoon token`: manages the tokens for requests to engines.

use std::process::ExitCode;

use halfmoon_cluster::output;
use halfmoon_gateway::tokens::{self, Grant, Right};
use serde_json::{Value, json};

use crate::cli::{TokenAdd, TokenList, Tokens};
use crate::commands::print;

pub(crate) fn run(options: &Tokens) -> anyhow::Result<ExitCode> {
    match options {
        Tokens::Add(options) => add(options)?,
        Tokens::List(options) => list(options)?,
        Tokens::Remove(options) => tokens::remove(&options.file.path, &options.name)?,
    }
    Ok(ExitCode::SUCCESS)
}

fn add(options: &TokenAdd) -> anyhow::Result<()> {
    let namespaces = (!options.namespaces.is_empty()).then(|| options.namespaces.clone());
    let (grant, token) =
        Grant::new(&options.name, options.rights.clone(), namespaces, options.calls.clone())?;
    let file = &options.file.path;
    tokens::add(file, &grant)?;

    if options.json {
        let mut object = as_json(&grant);
        object["token"] = token.into();
        print(&object.to_string());
    } else {
        print(&token);
    }

    // Nobody has the token, so it must not keep its name.
    if output::check_written().is_err() {
        tokens::remove(file, &grant.name)?;
        anyhow::bail!("the token cannot be shown, so it is removed again");
    }
    if !options.json {
        let file = file.display();
        output::note(&format!(
            "halfmoon: this is the only time that the token is shown; {file} has its hash"
        ));
    }
    Ok(())
}

fn list(options: &TokenList) -> anyhow::Result<()> {
    let grants = tokens::read(&options.file.path)?;
    if options.json {
        let objects: Vec<Value> = grants.iter().map(as_json).collect();
        print(&json!({ "tokens": objects }).to_string());
        return Ok(());
    }

    if grants.is_empty() {
        print("no tokens; `halfmoon token add NAME --rights RIGHTS` makes one");
    } else {
        print(&format!("{:<24} {:<24} NAMESPACES", "TOKEN", "RIGHTS"));
    }

    for grant in &grants {
        let namespaces = match &grant.namespaces {
            Some(namespaces) if grant.calls.is_empty() => namespaces.join(", "),
            Some(namespaces) => {
                format!("{}; calls {}", namespaces.join(", "), grant.calls.join(", "))
            }
            None => "all namespaces".to_owned(),
        };
        print(&format!("{:<24} {:<24} {namespaces}", grant.name, rights(grant).join(", ")));
    }

    Ok(())
}

/// Describes a token as JSON.
fn as_json(grant: &Grant) -> Value {
    let Grant { name, namespaces, calls, .. } = grant;
    json!({ "name": name, "rights": rights(grant), "namespaces": namespaces, "calls": calls })
}

fn rights(grant: &Grant) -> Vec<&'static str> {
    grant.rights.iter().copied().map(Right::name).collect()
}
