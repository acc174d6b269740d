//! Finds the statements that would end a step's transaction, and so break Q1.

/// The server takes only one statement at a time, so its first words decide.
pub(crate) fn ends_transaction(statement: &str) -> bool {
    let mut rest = statement;
    let mut next = || next_word(&mut rest).to_ascii_lowercase();
    match &*next() {
        "commit" | "end" | "abort" => true,
        // `rollback [work] to` goes back to a savepoint.
        "rollback" => next() != "to" && next() != "to",
        "prepare" => next() == "transaction",
        _ => false,
    }
}

/// Takes the next word from `rest`, after spaces, empty statements and comments.
fn next_word<'a>(rest: &mut &'a str) -> &'a str {
    let mut open_comments = 0_usize;
    while let Some(first) = rest.chars().next() {
        if let Some(after) = rest.strip_prefix("/*") {
            (*rest, open_comments) = (after, open_comments + 1);
        } else if let Some(after) = rest.strip_prefix("*/").filter(|_| open_comments > 0) {
            (*rest, open_comments) = (after, open_comments - 1);
        } else if open_comments > 0 || first.is_whitespace() || first == ';' {
            *rest = &rest[first.len_utf8()..];
        } else if rest.starts_with("--") {
            *rest = rest.trim_start_matches(|letter| !matches!(letter, '\n' | '\r'));
        } else {
            break;
        }
    }

    let end = rest.find(|letter: char| !letter.is_alphanumeric() && letter != '_');
    let word;
    (word, *rest) = rest.split_at(end.unwrap_or(rest.len()));
    word
}

#[cfg(test)]
mod tests {
    use super::ends_transaction;

    #[test]
    fn the_end_of_a_transaction_is_found_behind_comments_and_in_any_case() {
        for end in [
            "commit",
            " ;COMMIT and chain",
            "/* a /* nested */ comment */End;",
            "-- why\r\nabort",
            "rollback",
            "rollback work -- to",
            "prepare/**/transaction 'x'",
        ] {
            assert!(ends_transaction(end), "{end}");
        }

        for other in [
            "",
            "select 'commit'",
            "-- commit",
            "/* commit",
            "rollback to one",
            "rollback transaction to savepoint one",
            "prepare transactions as select 1",
            "é",
        ] {
            assert!(!ends_transaction(other), "{other}");
        }
    }
}
