//! Releases: what a deployment changes, and which binaries are kept for a rollback.
//!
//! A namespace may have the functions of several programs. Two binaries count as versions of one program if
//! they have a function in common. A binary whose functions are all new follows the programs with its name.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use halfmoon_wire::registry::UNUSED_MAX;
use halfmoon_wire::{FunctionName, SeqNum};

use super::{Function, Registry};
use crate::manifest::{Deploy, Version};

/// The latest deployment of a binary into a namespace.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Release {
    /// The position of the deployment.
    pub seq: SeqNum,
    /// The deployment.
    pub deploy: Deploy,
    /// The version that the program had before.
    pub replaces: Option<Version>,
}

/// How a deployment changes the functions of its namespace. Each list has names within the namespace.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Changes {
    /// The functions that do not exist before.
    pub new: Vec<String>,
    /// The functions that have another version before.
    pub changed: Vec<String>,
    /// The functions that an earlier version of the program has brought, and that this one lacks.
    pub left_behind: Vec<String>,
}

impl Registry {
    /// The releases whose binaries are kept, by namespace.
    pub fn releases(&self) -> impl Iterator<Item = &Release> {
        self.releases.values()
    }

    /// A deployed function whose binary declares the table with this full name.
    pub fn declarer(&self, table: &str) -> Option<&FunctionName> {
        let (namespace, table) = table.split_once('/')?;
        let declares = |function: &&Function| {
            let release = self.releases.get(&(namespace.to_owned(), function.version));
            let mut tables = release.into_iter().flat_map(|it| &it.deploy.manifest.tables);
            function.name.namespace() == namespace && tables.any(|declared| declared.name == table)
        };
        self.functions().find(declares).map(|function| &function.name)
    }

    /// Whether a function's version is replaced at `cursor`. That includes a function that is left behind.
    #[must_use]
    pub fn is_replaced(&self, function: &Function, cursor: SeqNum) -> bool {
        let (namespace, version) = (function.name.namespace(), function.version);
        if self.function(&function.name, cursor).is_none_or(|then| then.version != version) {
            return true;
        }
        let release = self.releases.get(&(namespace.to_owned(), version));
        let siblings = release.iter().flat_map(|release| &release.deploy.manifest.functions);
        self.deployment_at(cursor) > release.map(|release| release.seq)
            && siblings
                .filter_map(|spec| {
                    self.function(&FunctionName::new(namespace, &spec.name).ok()?, cursor)
                })
                .any(|sibling| sibling.version != version)
    }

    /// Whether a function has had another version at any of these positions.
    #[must_use]
    pub fn has_had_other_version(
        &self,
        function: &Function,
        during: RangeInclusive<SeqNum>,
    ) -> bool {
        let all = self.functions.get(&function.name).into_iter().flatten();
        let later = all.filter(|(seq, _)| during.contains(seq)).map(|(_, later)| later);
        later
            .chain(self.function(&function.name, *during.start()))
            .any(|it| it.version != function.version)
    }

    /// How a deployment would change the functions.
    pub(super) fn changes(&self, deploy: &Deploy) -> Changes {
        let Deploy { namespace, manifest, .. } = deploy;
        let mut changes = Changes::default();
        for spec in &manifest.functions {
            match self.current(namespace, &spec.name) {
                None => changes.new.push(spec.name.clone()),
                Some(current) if current.version != deploy.version => {
                    changes.changed.push(spec.name.clone())
                }
                Some(_) => {}
            }
        }

        let is_all_new = changes.new.len() == manifest.functions.len();
        let is_followed = |release: &Release| {
            let earlier = &release.deploy.manifest;
            earlier.shares_function_with(manifest)
                || is_all_new && earlier.program.is_some() && earlier.program == manifest.program
        };
        for Function { name, version, .. } in self.functions() {
            if name.namespace() != namespace || manifest.declares(name.name()) {
                continue;
            }
            if self.releases.get(&(namespace.clone(), *version)).is_some_and(is_followed) {
                changes.left_behind.push(name.name().to_owned());
            }
        }
        changes
    }

    /// The binaries that are unused after this deployment. Each function uses its version, and the `kept`
    /// ones before. Binaries that earlier records have named already are left out.
    #[must_use]
    pub fn unused_after(&self, deploy: &Deploy, kept: usize) -> Vec<Version> {
        let after = |name: &FunctionName| match name.namespace() == deploy.namespace {
            true if deploy.manifest.declares(name.name()) => After::Replaced(deploy.version),
            true if deploy.removes.iter().any(|removed| removed == name.name()) => After::Removed,
            true | false => After::Unchanged,
        };
        let unused = self.newly_unused(after, kept).filter(|version| *version != deploy.version);
        unused.take(UNUSED_MAX).collect()
    }

    /// The binaries that are unused once this function is removed.
    pub fn unused_without(&self, function: &FunctionName, kept: usize) -> Vec<Version> {
        let after =
            |name: &FunctionName| if name == function { After::Removed } else { After::Unchanged };
        self.newly_unused(after, kept).take(UNUSED_MAX).collect()
    }

    fn newly_unused(
        &self,
        after: impl Fn(&FunctionName) -> After,
        kept: usize,
    ) -> impl Iterator<Item = Version> {
        let (mut all, mut used) = (BTreeSet::new(), BTreeSet::new());
        for (name, versions) in &self.functions {
            let newest_first = versions.iter().rev().map(|(_, function)| function.version);
            all.extend(newest_first.clone());

            let mut own = match after(name) {
                After::Replaced(version) => BTreeSet::from([version]),
                After::Unchanged if self.function(name, SeqNum::MAX).is_some() => BTreeSet::new(),
                After::Unchanged | After::Removed => continue,
            };
            for version in newest_first {
                if own.len() > kept {
                    break;
                }
                own.insert(version);
            }
            used.append(&mut own);
        }
        all.into_iter()
            .filter(move |version| !used.contains(version) && !self.unused.contains(version))
    }

    /// Notes a deployment. The functions must not have changed yet.
    pub(super) fn note_release(&mut self, seq: SeqNum, deploy: &Deploy) {
        let key = (deploy.namespace.clone(), deploy.version);
        let replaced = deploy.manifest.functions.iter().filter_map(|spec| {
            let current = self.current(&deploy.namespace, &spec.name)?;
            let since = self.deployment_of(&current.name, current.version)?;
            (current.version != deploy.version).then_some((since, current.version))
        });
        // A version that replaces only itself keeps what it has replaced before.
        let replaces = replaced
            .max()
            .map(|(_, version)| version)
            .or_else(|| self.releases.get(&key)?.replaces);
        self.releases.insert(key, Release { seq, deploy: deploy.clone(), replaces });
    }

    pub(super) fn current(&self, namespace: &str, name: &str) -> Option<&Function> {
        self.function(&FunctionName::new(namespace, name).ok()?, SeqNum::MAX)
    }
}

/// What a record does to a function.
enum After {
    Unchanged,
    Replaced(Version),
    Removed,
}
