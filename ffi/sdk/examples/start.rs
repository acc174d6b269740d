//! Counts the visits of pages.

use halfmoon::{App, Ctx, JsonTable, Table};
use serde::Deserialize;

/// How often each page was visited.
const VISITS: JsonTable<u64> = JsonTable::new("visits");

#[derive(Deserialize)]
struct Visit {
    page: String,
}

/// Counts a visit, and returns the new count.
fn count(ctx: &mut Ctx, visit: Visit) -> halfmoon::Result<u64> {
    ctx.change(VISITS, visit.page, |old| old.unwrap_or(0) + 1)
}

fn app() -> App {
    App::new().table(Table::from(VISITS).transactional()).function("count", halfmoon::json(count))
}

fn main() {
    halfmoon::serve(app())
}

#[cfg(test)]
mod tests {
    use halfmoon::testing::{Ended, harness};

    #[test]
    fn a_visit_counts_once_even_if_its_call_is_interrupted() {
        let mut engine = harness(&super::app()).unwrap();
        engine.invoke("count", br#"{"page": "home"}"#).unwrap();

        engine.interrupt_at(2);
        let second = engine.invoke("count", br#"{"page": "home"}"#).unwrap();
        assert_eq!(second, Ended::Returned(b"2".to_vec()));
    }
}
