//! `halfmoon config`: prints the settings, and where each comes from.

use std::process::ExitCode;

use halfmoon_cluster::Layout;
use serde_json::{Value, json};

use crate::cli::{Common, Config};
use crate::commands::print;
use crate::config::{Origin, Origins};

pub(crate) fn run(
    options: &Config,
    common: &Common,
    origins: &Origins,
) -> anyhow::Result<ExitCode> {
    let Config { server, cluster, port, trust, .. } = options;
    let layout = Layout::new(cluster.data_dir.clone())?;
    let meta = cluster.meta.clone().map_or_else(|| layout.meta(), Ok)?;

    let mut settings = vec![
        ("server", json!(server)),
        ("spread", json!(options.engines.spread)),
        ("data_dir", json!(layout.root())),
        ("meta", json!(halfmoon_meta::printable_address(&meta))),
        ("engines", json!(cluster.engines)),
        ("standbys", json!(cluster.standbys)),
        ("spares", json!(cluster.spares)),
        ("port", json!(port)),
        ("durability", json!(cluster.durability.name())),
    ];
    settings.extend(cluster.settings.named());
    settings.extend([
        // The token itself is not shown.
        ("token", json!(trust.token.as_ref().map(|token| format!("{token:?}")))),
        ("ca", json!(trust.ca)),
        ("tls_dir", json!(common.tls_dir)),
        ("log", json!(common.log)),
    ]);

    let path = origins.path.as_ref().map(|path| path.display().to_string());
    if options.json {
        let settings: serde_json::Map<String, Value> = settings
            .into_iter()
            .map(|(name, value)| {
                let from = origin_name(origins.of(name));
                (name.to_owned(), json!({ "value": value, "from": from }))
            })
            .collect();
        let file = json!({ "path": path, "found": origins.file_exists });
        print(&json!({ "file": file, "settings": settings }).to_string());
        return Ok(ExitCode::SUCCESS);
    }

    for (name, value) in settings {
        let text = match (value, name) {
            (Value::String(text), _) => text,
            (Value::Null, "server") => "found in the data directory".to_owned(),
            (Value::Null, "log") => "info for dev and run, else error".to_owned(),
            (Value::Null, _) => "none".to_owned(),
            (value, _) => value.to_string(),
        };
        let from = match origins.of(name) {
            Origin::Default => "default".to_owned(),
            Origin::File => path.clone().unwrap_or_default(),
            Origin::Environment => format!("HALFMOON_{}", name.to_uppercase()),
            Origin::Flag => format!("--{}", name.replace('_', "-")),
        };
        print(&format!("{name:<19} {text:<40} {from}"));
    }

    let path = path.as_deref().unwrap_or("none: neither XDG_CONFIG_HOME nor HOME is set");
    let note = if origins.file_exists { "" } else { " (not there)" };
    print(&format!("file: {path}{note}"));
    Ok(ExitCode::SUCCESS)
}

const fn origin_name(origin: Origin) -> &'static str {
    match origin {
        Origin::Default => "default",
        Origin::File => "file",
        Origin::Environment => "environment",
        Origin::Flag => "flag",
    }
}
