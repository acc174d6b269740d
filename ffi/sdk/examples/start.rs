//! Counts the visits of pages.

use halfmoon::{App, Ctx, JsonFunction, JsonTable, Table};
use serde::{Deserialize, Serialize};

/// How often each page was visited.
const VISITS: JsonTable<u64> = JsonTable::new("visits");
const COUNT: JsonFunction<Visit, u64> = JsonFunction::new("count");

#[derive(Serialize, Deserialize)]
struct Visit {
    page: String,
}

/// Counts a visit, and returns the new count.
fn count(ctx: &mut Ctx, visit: Visit) -> halfmoon::Result<u64> {
    VISITS.change(ctx, visit.page, |old| old.unwrap_or(0) + 1)
}

fn app() -> App {
    App::new().table(Table::from(VISITS).transactional()).function_with(COUNT.declare(count))
}

fn main() {
    halfmoon::serve(app())
}

#[cfg(test)]
mod tests {
    use halfmoon::testing::Engine;

    use super::{COUNT, Visit, app};

    #[test]
    fn a_visit_counts_once_wherever_its_call_crashes() {
        let mut engine = Engine::new(&app()).unwrap();
        let visit = Visit { page: "home".to_owned() };

        assert_eq!(engine.call(COUNT, &visit).unwrap(), 1);
        assert_eq!(engine.call_with_crashes(COUNT, &visit).unwrap(), 2);
    }
}
