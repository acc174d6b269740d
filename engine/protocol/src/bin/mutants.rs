//! Breaks each rule of the protocols, and prints which test has noticed. Fails if any broken rule goes
//! unnoticed.

#![forbid(unsafe_code)]

use std::io::{self, Write};
use std::process::ExitCode;

use halfmoon_protocol::check::mutants;

fn main() -> io::Result<ExitCode> {
    let mut out = io::stdout();
    let mut survived = 0;
    let verdicts = mutants::run(|verdict| {
        let line = match &verdict.caught {
            Ok(by) => format!("{}: caught by {by}", verdict.rule),
            Err(by) => {
                survived += 1;
                format!("{}: SURVIVED {by}", verdict.rule)
            }
        };
        // If the output is closed, the `writeln!` of the summary below returns the error.
        drop(writeln!(out, "{line}"));
    });

    let mut out = io::stdout();
    writeln!(out, "mutants {}, survived {survived}", verdicts.len())?;
    Ok(if survived == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
