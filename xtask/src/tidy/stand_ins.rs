//! Checks that only `rdma-sys` uses our stand-ins for `bindgen` and `pkg-config`. `[patch]` gives them to
//! every crate that asks for the real ones.

use anyhow::Context as _;
use serde_json::Value;

use super::Violation;

const STAND_INS: [&str; 2] = ["bindgen", "pkg-config"];

/// The stand-ins know the build script of this crate, and no other.
const USER: &str = "rdma-sys";

pub(super) fn check(metadata: &Value) -> anyhow::Result<Vec<Violation>> {
    let packages = metadata["packages"].as_array().context("no packages")?;
    let package = |id: &Value| packages.iter().find(|package| package["id"] == *id);

    let mut violations = Vec::new();
    for node in metadata["resolve"]["nodes"].as_array().context("no graph of dependencies")? {
        let user = package(&node["id"]).and_then(|user| user["name"].as_str()).unwrap_or_default();
        for used in node["dependencies"].as_array().into_iter().flatten().filter_map(package) {
            let name = used["name"].as_str().unwrap_or_default();
            // A crate from a registry has a source. Later versions of bindgen are not replaced.
            if STAND_INS.contains(&name) && used["source"].is_null() && user != USER {
                let message = format!(
                    "{user} needs {name}, but would get transport/rdma/{name}. That stand-in lets {USER} \
                     build without libclang and headers, and works for no other crate. Turn off the \
                     feature that needs {name}, or take another crate"
                );
                violations.push(Violation::new("Cargo.lock", 0, message));
            }
        }
    }
    Ok(violations)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_rdma_sys_may_use_a_stand_in() {
        let metadata = json!({
            "packages": [
                {"id": "1", "name": "rdma-sys", "source": "registry"},
                {"id": "2", "name": "libz-sys", "source": "registry"},
                {"id": "3", "name": "pkg-config", "source": null},
                {"id": "4", "name": "bindgen", "source": null},
                {"id": "5", "name": "bindgen", "source": "registry"},
            ],
            "resolve": {"nodes": [
                {"id": "1", "dependencies": ["3", "4"]},
                {"id": "2", "dependencies": ["3", "5"]},
            ]},
        });
        let violations = check(&metadata).unwrap();
        let [Violation { message, .. }] = &violations[..] else { panic!("{violations:?}") };
        assert!(message.starts_with("libz-sys needs pkg-config"), "{message}");
    }
}
