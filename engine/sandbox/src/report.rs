//! Says in words what a sandbox protects, and why parts of it are missing.

use std::io;

use crate::enter::Stage;
use crate::start::Refusal;
use crate::{FileProtection, Part, Protection, Sandbox};

impl Sandbox {
    /// What is protected on this host, and what is not.
    #[must_use]
    pub fn protections(&self) -> Vec<Protection> {
        if self.is_off {
            let how = "functions can do what the engine's user can do (sandbox = off)".to_owned();
            return vec![Protection { what: "functions", how, is_active: false }];
        }

        let (is_active, mut how) = match &self.files {
            FileProtection::ByRoot(_) => (true, "functions see only their own".to_owned()),
            FileProtection::ByRules => {
                let why = self.why_missing(&[Part::OwnRoot]);
                (
                    true,
                    format!(
                        "Landlock closes all others, so functions use $TMPDIR, not /tmp ({why})"
                    ),
                )
            }
            FileProtection::None => {
                let why = self.why_missing(&[Part::OwnRoot, Part::Landlock]);
                (false, format!("functions can read those of the engine's user ({why})"))
            }
        };
        if self.has(Part::Landlock) && !self.landlock.allows_moves {
            how.push_str(", and cannot move them to another directory (Linux 5.19 allows that)");
        }
        let files = Protection { what: "files", how, is_active };

        let (is_active, how) = match (self.user, self.missing.get(&Part::User)) {
            (Some(_), _) => (true, "nobody".to_owned()),
            (None, Some(why)) => (false, format!("root, without capabilities ({why})")),
            (None, None) => (true, "the engine's".to_owned()),
        };
        let user = Protection { what: "user", how, is_active };

        let (is_active, how) = match (self.has(Part::Landlock), self.landlock.has_scopes) {
            (true, true) => (true, "others are out of reach".to_owned()),
            (true, false) => {
                (false, "others can be sent signals (Linux 6.12 can refuse that)".to_owned())
            }
            (false, _) => {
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
        vec![files, user, processes, system_calls, self.sockets()]
    }

    /// Whether functions are kept from the Unix sockets of the host.
    fn sockets(&self) -> Protection {
        let closes_files = match self.files {
            FileProtection::ByRoot(_) => true,
            FileProtection::ByRules => self.landlock.refuses_socket_files,
            FileProtection::None => false,
        };
        let (is_active, how) = match (closes_files, self.landlock.has_scopes) {
            _ if self.filters_unix_sockets => {
                (true, "functions have none, not even their own, unless sandbox_write names a path")
            }
            (true, true) => (true, "those of this machine are out of reach"),
            (true, false) => {
                (false, "functions reach those with abstract names (Linux 6.12 can refuse that)")
            }
            (false, _) => (
                false,
                "functions reach each one that their user may use (namespaces or Linux 7.1 can refuse \
                 socket files)",
            ),
        };
        Protection { what: "Unix sockets", how: how.to_owned(), is_active }
    }

    /// The reasons why these parts are missing, as one text. The text is empty if no part is missing.
    pub(crate) fn why_missing(&self, parts: &[Part]) -> String {
        let reasons = parts.iter().filter_map(|part| self.missing.get(part));
        reasons.map(String::as_str).collect::<Vec<_>>().join("; ")
    }
}

impl std::fmt::Display for Refusal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let what = match self.failure.stage {
            Stage::Namespaces => "the host allows no namespaces".to_owned(),
            Stage::Root => "the host allows no other root directory".to_owned(),
            Stage::User => "functions cannot run as another user".to_owned(),
            Stage::Domain => "Landlock is refused".to_owned(),
            Stage::Filter => "a filter of system calls is refused".to_owned(),
            Stage::Program => "the program does not run".to_owned(),
            Stage::Step(_) => match &self.step {
                Some(step) => {
                    format!("functions cannot be shown {}", step.path().to_string_lossy())
                }
                None => "a function cannot be shown its program".to_owned(),
            },
        };
        write!(f, "{what}: {}", io::Error::from(self.failure.errno))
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
