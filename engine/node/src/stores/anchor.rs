//! How PostgreSQL shows that a table has all its rows (E14). `$1` in these statements is the table's name.
//!
//! A restore fills `halfmoon.tables` and `halfmoon.rows` separately. One that makes the schema adds the
//! primary key after the rows. Any other loads the rows in one transaction. So each table has an *anchor*: a
//! further entry in `halfmoon.tables`, with one row. Both have the same number, which rises with each export
//! and prune.
//!
//! This needs no change of the schema. A table of an earlier release gets its anchor with its next export.

const HAS_PRIMARY_KEY: &str =
    "exists (select from pg_index where indrelid = 'halfmoon.rows'::regclass and indisunique)";

/// No table has a space in its name.
const NAME: &str = "$1 || ' anchor'";

/// The condition that no rows are missing.
pub(super) fn is_whole() -> String {
    format!("{HAS_PRIMARY_KEY} and {}", holds())
}

/// The condition that the anchor has its row, if there is an anchor.
fn holds() -> String {
    format!(
        "coalesce((select int8send(a.exports) is not distinct from \
         (select r.rank from halfmoon.rows r where r.table_id = a.id and r.key = '') \
         from halfmoon.tables a where a.name = {NAME}), true)"
    )
}

/// Makes the anchor, or raises its number, unless rows are missing. Its floor is above every put, and its row
/// is neither a value nor a tombstone.
pub(super) fn moved() -> String {
    format!(
        "with made as (insert into halfmoon.tables (name, cluster, era, floor) \
         select {NAME}, '', 0, {floor} where not exists (select from halfmoon.tables where name = {NAME}) \
         on conflict (name) do nothing returning id, exports), \
         raised as (update halfmoon.tables set exports = exports + 1 where name = {NAME} and {holds} \
         returning id, exports) \
         insert into halfmoon.rows (table_id, key, rank) \
         select id, '', int8send(exports) from (table made union all table raised) anchor \
         on conflict (table_id, key) do update set rank = excluded.rank",
        floor = i64::MAX,
        holds = holds(),
    )
}

/// Removes an anchor that lacks its row. The header then stands for no rows.
pub(super) fn give_up() -> String {
    format!(
        "with lost as (delete from halfmoon.tables where name = {NAME} and {HAS_PRIMARY_KEY} and not {} \
         returning id) \
         update halfmoon.tables set floor = 0, exports = 0 where name = $1 and exists (select from lost)",
        holds()
    )
}
