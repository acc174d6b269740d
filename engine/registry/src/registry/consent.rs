//! Refuses a deployment that does more than its sender has said.

use std::collections::{BTreeMap, BTreeSet};

use super::{Changes, Registry};
use crate::manifest::{Deploy, Version};

/// What a deployment may do besides bringing its own functions. The default allows nothing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Consent {
    /// What becomes of the functions that it leaves behind.
    pub left_behind: LeftBehind,
    /// Whether it may replace or remove functions of what looks like another program.
    pub replace: bool,
    /// Whether it may lack variables of the versions that it replaces.
    pub forget_env: bool,
}

/// What becomes of the functions that earlier versions of a program had, and that the new one lacks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LeftBehind {
    /// There must be none.
    #[default]
    Refused,
    /// They stay, with their old code.
    Kept,
    /// They are removed.
    Removed,
}

/// What a deployment would do without consent.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoConsent {
    /// It would replace or remove functions of another program.
    #[error(
        "it would replace or remove {} of the program {program:?}, which looks like another one. Give each \
         program a namespace, or functions with names of their own. If it is that program's next version, \
         use --replace",
        .functions.join(", ")
    )]
    OtherProgram {
        /// The name of that program.
        program: String,
        /// Its functions that would change.
        functions: Vec<String>,
    },
    /// It lacks these functions.
    #[error(
        "it lacks {}, which an earlier version has. --prune removes such functions. With --keep, they stay, \
         with their old code and their schedules; use that if they belong to another program",
        .0.join(", ")
    )]
    LeftBehind(Vec<String>),
    /// It lacks these variables.
    #[error(
        "it lacks the variables {}, which the version that it replaces has. Name them again with --env, or \
         use --forget-env",
        .0.join(", ")
    )]
    Variables(Vec<String>),
}

impl Consent {
    /// Allows everything.
    #[must_use]
    pub const fn to_all(left_behind: LeftBehind) -> Self {
        Self { left_behind, replace: true, forget_env: true }
    }

    /// The functions that a deployment with these changes removes.
    #[must_use]
    pub fn removes(self, changes: &Changes) -> &[String] {
        if self.left_behind == LeftBehind::Removed { &changes.left_behind } else { &[] }
    }
}

impl Registry {
    /// How a deployment would change the functions, unless it lacks the consent for that.
    pub fn changes_with(&self, deploy: &Deploy, consent: Consent) -> Result<Changes, NoConsent> {
        let changes = self.changes(deploy);
        let mut taken = BTreeMap::<Version, Vec<String>>::new();
        for name in changes.changed.iter().chain(consent.removes(&changes)) {
            if let Some(function) = self.current(&deploy.namespace, name) {
                taken.entry(function.version).or_default().push(name.clone());
            }
        }

        let mut forgotten = BTreeSet::new();
        for (version, functions) in taken {
            let Some(release) = self.releases.get(&(deploy.namespace.clone(), version)) else {
                continue;
            };
            let earlier = &release.deploy;
            if let Some(program) = self.other_program(earlier, deploy).filter(|_| !consent.replace)
            {
                return Err(NoConsent::OtherProgram { program: program.to_owned(), functions });
            }
            forgotten.extend(earlier.env.keys().filter(|name| !deploy.env.contains_key(*name)));
        }

        if consent.left_behind == LeftBehind::Refused && !changes.left_behind.is_empty() {
            return Err(NoConsent::LeftBehind(changes.left_behind));
        }
        if !consent.forget_env && !forgotten.is_empty() {
            return Err(NoConsent::Variables(forgotten.into_iter().cloned().collect()));
        }
        Ok(changes)
    }

    /// The name of the earlier program, if `next` may well be another one. Programs share a single name by
    /// chance: that of their file, such as `app.py`, or that of a function, such as `handle`.
    fn other_program<'a>(&self, earlier: &'a Deploy, next: &Deploy) -> Option<&'a str> {
        let (was, now) = (&earlier.manifest, &next.manifest);
        let (name, next_name) = was.program.as_ref().zip(now.program.as_ref())?;
        let is_same = if name == next_name {
            was.shares_function_with(now)
        } else {
            let is_current = |name: &&str| {
                self.current(&earlier.namespace, name)
                    .is_some_and(|it| it.version == earlier.version)
            };
            let functions = was.functions.iter().map(|it| it.name.as_str()).filter(is_current);
            let tables =
                was.tables.iter().map(|old| now.tables.iter().any(|it| it.name == old.name));
            let has = Vec::from_iter(functions.map(|name| now.declares(name)).chain(tables));
            has.len() > 1 && !has.contains(&false)
        };
        (!is_same).then_some(name)
    }
}

#[cfg(test)]
mod tests {
    use halfmoon_wire::SeqNum;
    use serde_json::json;

    use super::*;
    use crate::manifest::{Manifest, Protocol};

    /// The deployment of `"PROGRAM: function /table $VARIABLE …"`.
    fn deployment(words: &str, binary: &str) -> Deploy {
        let (program, names) = words.split_once(':').unwrap();
        let with = |sign| names.split_whitespace().filter_map(move |it| it.strip_prefix(sign));
        let functions = names.split_whitespace().filter(|it| !it.starts_with(['/', '$']));
        let named = |name| json!({ "name": name });
        let manifest = json!({
            "functions": Vec::from_iter(functions.map(named)),
            "tables": Vec::from_iter(with('/').map(named)),
        });
        let mut manifest = Manifest::parse(manifest.to_string().as_bytes()).unwrap();
        manifest.program = Some(program.to_owned()).filter(|it| !it.is_empty());
        Deploy {
            env: with('$').map(|name| (name.to_owned(), "value".to_owned())).collect(),
            namespace: "ns".into(),
            version: Version::of(binary.as_bytes()),
            bytes: 1,
            protocol: Protocol::Auto,
            reach: None,
            time_s: None,
            removes: Vec::new(),
            auto: false,
            exact_limits: false,
            manifest,
        }
    }

    /// What becomes of a deployment with these flags, after the `earlier` ones.
    fn verdict(earlier: &[&str], next: &str, flags: &str) -> String {
        let mut registry = Registry::default();
        for (seq, words) in (1..).zip(earlier) {
            registry.apply(SeqNum(seq), &deployment(words, words).to_bytes().unwrap()).unwrap();
        }
        let left_behind = match (flags.contains("prune"), flags.contains("keep")) {
            (true, _) => LeftBehind::Removed,
            (false, true) => LeftBehind::Kept,
            (false, false) => LeftBehind::Refused,
        };
        let (replace, forget_env) = (flags.contains("replace"), flags.contains("forget"));
        let consent = Consent { left_behind, replace, forget_env };
        match registry.changes_with(&deployment(next, "next"), consent) {
            Ok(changes) => format!("removes {:?}", consent.removes(&changes)),
            Err(NoConsent::OtherProgram { program, functions }) => {
                format!("takes {functions:?} of {program}")
            }
            Err(NoConsent::LeftBehind(functions)) => format!("leaves {functions:?}"),
            Err(NoConsent::Variables(names)) => format!("forgets {names:?}"),
        }
    }

    #[test]
    fn no_function_is_left_behind_without_a_flag() {
        for (earlier, next, flags, wanted) in [
            (&["app: a b"][..], "app: a b c", "", "removes []"),
            (&["app: a b"], "app: a c", "", r#"leaves ["b"]"#),
            (&[": a b"], ": a c", "", r#"leaves ["b"]"#),
            (&["app: a b"], "app: a c", "prune", r#"removes ["b"]"#),
            (&["app: a b"], "app: a c", "keep", "removes []"),
            (&["app: a b", "app: a"], "app: a", "", r#"leaves ["b"]"#),
            (&["shop: a"], "hotel: b", "prune", "removes []"),
            // The only function is renamed, or two programs have files of one name.
            (&["app: a"], "app: b", "", r#"leaves ["a"]"#),
            (&["app: a"], "app: b", "prune", r#"takes ["a"] of app"#),
            (&["app: a"], "app: b", "prune replace", r#"removes ["a"]"#),
            (&["app: a", "app: b"], "app: b", "prune", "removes []"),
        ] {
            assert_eq!(verdict(earlier, next, flags), wanted, "{earlier:?}, {next}, {flags}");
        }
    }

    #[test]
    fn no_function_of_another_program_is_taken_without_a_flag() {
        for (earlier, next, flags, wanted) in [
            ("shop: undo sell", "hotel: undo book", "", r#"takes ["undo"] of shop"#),
            ("shop: undo sell", "hotel: undo book", "keep", r#"takes ["undo"] of shop"#),
            ("shop: undo sell", "hotel: undo book", "prune", r#"takes ["undo", "sell"] of shop"#),
            ("shop: undo sell", "hotel: undo book", "replace", r#"leaves ["sell"]"#),
            ("shop: undo sell", "hotel: undo book", "replace keep", "removes []"),
            ("shop: undo /seats", "hotel: undo book /rooms", "", r#"takes ["undo"] of shop"#),
            ("mail: handle", "sms: handle", "", r#"takes ["handle"] of mail"#),
            ("shop-1: sell /seats", "shop-2: sell undo /seats /log", "", "removes []"),
            ("shop.py: sell undo", "shop.zip: sell undo", "", "removes []"),
            (": sell", "shop: sell", "", "removes []"),
        ] {
            assert_eq!(verdict(&[earlier], next, flags), wanted, "{earlier}, {next}, {flags}");
        }
    }

    #[test]
    fn no_variable_is_forgotten_without_a_flag() {
        for (earlier, next, flags, wanted) in [
            ("app: a $A $B", "app: a $B $C", "", r#"forgets ["A"]"#),
            ("app: a $A $B", "app: a", "prune replace", r#"forgets ["A", "B"]"#),
            ("app: a $A", "app: b", "prune replace", r#"forgets ["A"]"#),
            ("app: a $A", "app: a", "forget", "removes []"),
            ("app: a $A", "app: a $A $B", "", "removes []"),
            ("shop: a $A", "hotel: b", "", "removes []"),
        ] {
            assert_eq!(verdict(&[earlier], next, flags), wanted, "{earlier}, {next}, {flags}");
        }
    }
}
