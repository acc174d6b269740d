//! How many functions and tables a cluster may have.
//!
//! Earlier releases count each name that there has ever been, and those of the deployment once more. All
//! engines have to skip the same records (G4), also when they read them again after an upgrade. So each
//! record says how it is counted: see [`Deploy::exact_limits`].

use halfmoon_wire::FunctionName;

use super::{DeployError, Registry};
use crate::manifest::Deploy;
use crate::names;

/// The most functions of a cluster. A deployment beyond that is refused.
pub const CLUSTER_FUNCTIONS_MAX: usize = 16 * 1024;
/// The most tables of a cluster. A deployment beyond that is refused.
pub const CLUSTER_TABLES_MAX: usize = 16 * 1024;

impl Registry {
    pub(super) fn check_limits(&self, deploy: &Deploy) -> Result<(), DeployError> {
        // The exact counts take longer, and are never higher.
        match self.check_all_names(deploy) {
            Err(_) if deploy.exact_limits => {
                check(self.functions_after(deploy), self.tables_after(deploy))
            }
            checked => checked,
        }
    }

    fn check_all_names(&self, Deploy { manifest, .. }: &Deploy) -> Result<(), DeployError> {
        check(
            self.functions.len() + manifest.functions.len(),
            self.tables.len() + manifest.tables.len(),
        )
    }

    fn functions_after(&self, Deploy { namespace, manifest, removes, .. }: &Deploy) -> usize {
        let is_named = |name: &str| manifest.declares(name) || removes.iter().any(|it| it == name);
        let stays = |name: &FunctionName| name.namespace() != namespace || !is_named(name.name());
        self.functions().filter(|function| stays(&function.name)).count() + manifest.functions.len()
    }

    fn tables_after(&self, Deploy { namespace, manifest, .. }: &Deploy) -> usize {
        let declared = manifest.tables.iter().map(|table| names::table(namespace, &table.name));
        let new = declared.filter(|name| !self.has_table(name)).count();
        self.tables.keys().filter(|name| self.has_table(name)).count() + new
    }
}

const fn check(functions: usize, tables: usize) -> Result<(), DeployError> {
    if functions > CLUSTER_FUNCTIONS_MAX {
        return Err(DeployError::Full { what: "functions", limit: CLUSTER_FUNCTIONS_MAX });
    }
    if tables > CLUSTER_TABLES_MAX {
        return Err(DeployError::Full { what: "tables", limit: CLUSTER_TABLES_MAX });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::ops::Range;

    use halfmoon_wire::SeqNum;
    use serde_json::json;

    use super::*;
    use crate::Record;
    use crate::manifest::Version;

    /// A deployment of "functions" or "tables" with these numbers. Tables come with one function.
    fn deploy(namespace: &str, what: &str, numbers: Range<usize>) -> Deploy {
        let mut text = json!({"namespace": namespace, "version": Version::of(b"v"), "bytes": 1,
            "protocol": "auto", "exact_limits": true, "functions": [{"name": "f"}]});
        text[what] = numbers.map(|number| json!({"name": format!("n{number}")})).collect();
        Deploy::parse(text.to_string().as_bytes()).unwrap()
    }

    /// Applies a record. Returns false if it is skipped because of a limit.
    fn fits(registry: &mut Registry, record: &Record) -> bool {
        let seq = registry.deployment_at(SeqNum::MAX).unwrap_or_default().next();
        let applied = registry.apply(seq, &record.encode(&[]).unwrap());
        assert_matches!(applied, Ok(_) | Err(DeployError::Full { .. }));
        applied.is_ok()
    }

    fn full_of(what: &str) -> Registry {
        let mut registry = Registry::default();
        for number in 0..64 {
            assert!(fits(
                &mut registry,
                &Record::Deploy(deploy(&format!("b{number}"), what, 0..256))
            ));
        }
        registry
    }

    #[test]
    fn a_removal_makes_room_but_not_for_the_records_of_earlier_releases() {
        for (what, removal) in [
            ("functions", Record::Undeploy(FunctionName::new("b1", "n0").unwrap())),
            ("tables", Record::DropTable("b1/n0".to_owned())),
        ] {
            let (registry, one) = (&mut full_of(what), deploy("shop", what, 0..1));
            assert!(!fits(registry, &Record::Deploy(one.clone())));
            assert!(fits(registry, &removal));

            assert!(!fits(
                registry,
                &Record::Deploy(Deploy { exact_limits: false, ..one.clone() })
            ));
            assert!(fits(registry, &Record::Deploy(one)));
            assert!(fits(registry, &Record::Deploy(deploy("b0", what, 0..256))), "it adds none");
            assert!(!fits(registry, &Record::Deploy(deploy("b1", what, 0..256))), "one comes back");
        }
    }

    #[test]
    fn a_deployment_gets_the_room_of_the_functions_that_it_removes() {
        let (registry, renamed) = (&mut full_of("functions"), deploy("b0", "functions", 1..257));
        assert!(!fits(registry, &Record::Deploy(renamed.clone())));
        assert!(fits(
            registry,
            &Record::Deploy(Deploy { removes: vec!["n0".to_owned()], ..renamed })
        ));
    }
}
