//! Checks which parts of the sandbox for functions this host supports.

use halfmoon_engine::sandbox::{Options, Protection, Sandbox};

use super::Finding;

/// Tries the sandbox of functions.
pub(super) fn findings() -> Vec<Finding> {
    match Sandbox::new(&Options::default()) {
        Ok(sandbox) => sandbox.protections().iter().map(finding).collect(),
        Err(error) => vec![Finding::note("sandbox", error.to_string(), "")],
    }
}

fn finding(Protection { what, how, is_active }: &Protection) -> Finding {
    let found = format!("{what}: {how}");
    match (is_active, *what) {
        (true, _) => Finding::ok("sandbox", found),
        (false, "files") => {
            let change = "use kernel 5.13 or later, and allow the system calls of Landlock. Outside the \
                          package's services, user namespaces will do, too";
            Finding::problem("sandbox", found, change)
        }
        (false, _) => Finding::note("sandbox", found, ""),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Grade;
    use super::*;

    #[test]
    fn only_a_missing_protection_of_files_is_a_problem() {
        for (what, is_active, grade) in [
            ("files", true, Grade::Ok),
            ("files", false, Grade::Problem),
            ("processes", false, Grade::Note),
        ] {
            let protection = Protection { what, how: "how".to_owned(), is_active };
            assert_eq!(finding(&protection).grade, grade, "{what}");
        }
    }
}
