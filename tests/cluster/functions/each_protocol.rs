//! One table for each protocol. Most functions do the same to an object in all of them.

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

/// Writes this many objects of 64 KiB, into one table only.
fn write_many(ctx: &mut Ctx, count: &[u8]) -> Result<Vec<u8>> {
    let value = vec![b'v'; 64 << 10];
    for number in 0..String::from_utf8_lossy(count).parse().unwrap_or(0_u32) {
        ctx.write("halfmoon_write", number.to_string(), &value[..])?;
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
        app.function("write", write)
            .function("write_many", write_many)
            .function("delete", delete)
            .function("count", count),
    )
}
