//! Says in words what a sandbox protects, and why parts of it are missing.

use std::io;

use crate::enter::{Failure, Stage};
use crate::view::Step;
use crate::{FileProtection, Part, Protection, Sandbox};

impl Sandbox {
    /// What is protected on this host, and what is not.
    #[must_use]
    pub fn protections(&self) -> Vec<Protection> {
        if self.is_off {
            let how = "functions can do what the engine's user can do (sandbox = off)".to_owned();
            return vec![Protection { what: "functions", how, is_active: false }];
        }

        let (is_active, how) = match &self.files {
            FileProtection::ByView(_) => (true, "functions see only their own".to_owned()),
            FileProtection::ByRules(_) => {
                let why = self.why_missing(&[Part::View]);
                (
                    true,
                    format!(
                        "Landlock closes all others, so functions use $TMPDIR, not /tmp ({why})"
                    ),
                )
            }
            FileProtection::None => {
                let why = self.why_missing(&[Part::View, Part::Landlock]);
                (false, format!("functions can read those of the engine's user ({why})"))
            }
        };
        let files = Protection { what: "files", how, is_active };

        let (is_active, how) = match (self.user, self.missing.get(&Part::User)) {
            (Some(_), _) => (true, "nobody".to_owned()),
            (None, Some(why)) => (false, format!("root, without capabilities ({why})")),
            (None, None) => (true, "the engine's".to_owned()),
        };
        let user = Protection { what: "user", how, is_active };

        let (is_active, how) = match (&self.domain, self.refuses_signals) {
            (Some(_), true) => (true, "others are out of reach".to_owned()),
            (Some(_), false) => {
                (false, "others can be sent signals (Linux 6.12 can refuse that)".to_owned())
            }
            (None, _) => {
                let why = self.why_missing(&[Part::Landlock]);
                (false, format!("others can be reached ({why})"))
            }
        };
        let processes = Protection { what: "processes", how, is_active };

        let (is_active, how) = match self.missing.get(&Part::Filter) {
            None => (true, "those that no function needs are refused".to_owned()),
            Some(why) => (false, why.clone()),
        };
        let system_calls = Protection { what: "system calls", how, is_active };
        vec![files, user, processes, system_calls]
    }

    /// The reasons why these parts are missing, as one text. The text is empty if no part is missing.
    pub(crate) fn why_missing(&self, parts: &[Part]) -> String {
        let reasons = parts.iter().filter_map(|part| self.missing.get(part));
        reasons.map(String::as_str).collect::<Vec<_>>().join("; ")
    }

    /// Says in words why a process could not enter the sandbox.
    pub(crate) fn describe(&self, Failure { stage, errno }: Failure) -> String {
        let what = match stage {
            Stage::Namespaces => "the host allows no namespaces".to_owned(),
            Stage::Root => "the host allows no other root directory".to_owned(),
            Stage::User => "functions cannot run as another user".to_owned(),
            Stage::Domain => "Landlock is refused".to_owned(),
            Stage::Filter => "a filter of system calls is refused".to_owned(),
            Stage::Program => "the program does not run".to_owned(),
            Stage::Step(_) => match self.step(stage) {
                Some(step) => {
                    format!("functions cannot be shown {}", step.path().to_string_lossy())
                }
                None => "a function cannot be shown its program".to_owned(),
            },
        };
        format!("{what}: {}", io::Error::from(errno))
    }

    /// The step of the view at which a process has failed. `None` if the process failed at another stage, or
    /// at one of the steps that mount its program.
    pub(crate) fn step(&self, stage: Stage) -> Option<&Step> {
        match (&self.files, stage) {
            (FileProtection::ByView(view), Stage::Step(index)) => view.steps.get(index),
            _ => None,
        }
    }
}

impl std::fmt::Display for Protection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.what, self.how)
    }
}

impl std::fmt::Debug for Sandbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.protections()).finish()
    }
}
