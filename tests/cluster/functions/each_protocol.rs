//! One table for each protocol. Each function does the same to an object in all of them.

use halfmoon::{App, Ctx, Protocol, Result, Table};

const TABLES: [(&str, Protocol); 4] = [
    ("halfmoon_read", Protocol::HalfmoonRead),
    ("halfmoon_write", Protocol::HalfmoonWrite),
    ("boki", Protocol::Boki),
    ("unlogged", Protocol::Unlogged),
];

/// Writes the object with this key.
fn write(ctx: &mut Ctx, key: &[u8]) -> Result<Vec<u8>> {
    for (table, _) in TABLES {
        ctx.write(table, key, b"value")?;
    }
    Ok(Vec::new())
}

/// Deletes the object with this key.
fn delete(ctx: &mut Ctx, key: &[u8]) -> Result<Vec<u8>> {
    for (table, _) in TABLES {
        ctx.delete(table, key)?;
    }
    Ok(Vec::new())
}

/// Returns the number of tables that have the object with this key.
fn count(ctx: &mut Ctx, key: &[u8]) -> Result<Vec<u8>> {
    let mut count = 0;
    for (table, _) in TABLES {
        count += usize::from(ctx.read(table, key)?.is_some());
    }
    Ok(count.to_string().into_bytes())
}

fn main() {
    let mut app = App::new();
    for (table, protocol) in TABLES {
        app = app.table(Table::new(table).protocol(protocol));
    }
    halfmoon::serve(
        app.function("write", write).function("delete", delete).function("count", count),
    )
}
