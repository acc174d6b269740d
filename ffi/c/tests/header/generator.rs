//! Generates a header for C from sources in Rust. The tests of the client for C share this file.

use std::fmt::Write;
use std::path::Path;

const END: &str = "
#ifdef __cplusplus
}
#endif

#endif
";

/// The prefixes of lines that declare an item of the interface.
const ITEM_PREFIXES: [&str; 5] =
    ["pub const HM_", "pub struct hm_", "pub type hm_", "pub extern", "pub unsafe"];

/// An item of the interface.
struct Item {
    docs: Vec<String>,
    /// The declaration, joined into one line. A function comes without its body, a struct with its fields.
    code: String,
}

/// Finds the items of the interface in a source file. The file must be formatted by rustfmt.
fn items(source: &str) -> Vec<Item> {
    let mut items = Vec::new();
    let mut docs = Vec::new();
    let mut lines = source.lines();

    while let Some(line) = lines.next() {
        if let Some(doc) = line.strip_prefix("/// ") {
            docs.push(doc.to_owned());
        } else if line.starts_with("#[") {
            // An attribute may stand between a comment and its item, so `docs` is kept.
        } else if ITEM_PREFIXES.iter().any(|prefix| line.starts_with(prefix)) {
            let mut code = line.to_owned();
            while !is_whole(&code) {
                let next = lines.next().expect("an item ends");
                code.push(' ');
                code.push_str(next.trim());
            }
            items.push(Item { docs: std::mem::take(&mut docs), code });
        } else {
            docs.clear();
        }
    }

    items
}

/// Whether `code` has the whole declaration of an item. For a function, that is everything before its body.
fn is_whole(code: &str) -> bool {
    code.ends_with([';', '}']) || code.ends_with(" {") && is_fn(code)
}

fn is_fn(code: &str) -> bool {
    code.contains(" fn ") && !code.starts_with("pub type")
}

/// Translates a Rust type to C.
fn c_type(rust: &str) -> String {
    let rust = rust.trim();
    if let Some(inner) = rust.strip_prefix("*const ") {
        let inner = c_type_before_name(inner);
        // A pointer that is constant itself has the word behind it.
        let is_pointer = inner.ends_with('*');
        return if is_pointer { format!("{inner}const *") } else { format!("const {inner}*") };
    }
    if let Some(inner) = rust.strip_prefix("*mut ") {
        return format!("{}*", c_type_before_name(inner));
    }

    let without_lifetimes = rust.split('<').next().expect("a split has a first part");
    match without_lifetimes {
        "u8" => "uint8_t",
        "u32" => "uint32_t",
        "u64" => "uint64_t",
        "i32" => "int32_t",
        "usize" => "size_t",
        "bool" => "bool",
        "c_char" => "char",
        "c_int" => "int",
        "c_void" => "void",
        named if named.starts_with("hm_") => named,
        other => panic!("no C for the type {other}"),
    }
    .to_owned()
}

/// Translates a Rust type to C, so that a name or a star can follow: adds a space, unless the type ends with
/// a star.
fn c_type_before_name(rust: &str) -> String {
    let c = c_type(rust);
    if c.ends_with('*') { c } else { format!("{c} ") }
}

/// Turns `name: type, name: type` into C, without lifetimes.
fn parameters(rust: &str) -> String {
    let mut list: Vec<String> = Vec::new();
    for part in rust.replace("<'_, '_>", "").replace("<'_>", "").split(',') {
        let Some((name, rust_type)) = part.split_once(':') else { continue };
        list.push(format!("{}{}", c_type_before_name(rust_type), name.trim()));
    }
    if list.is_empty() { "void".to_owned() } else { list.join(", ") }
}

/// Appends a comment in C.
fn comment(out: &mut String, docs: &[String], indent: &str) {
    match docs {
        [] => {}
        [one] => writeln!(out, "{indent}/* {one} */").unwrap(),
        [first, rest @ ..] => {
            writeln!(out, "{indent}/* {first}").unwrap();
            let (last, middle) = rest.split_last().unwrap();
            for line in middle {
                writeln!(out, "{indent} * {line}").unwrap();
            }
            writeln!(out, "{indent} * {last} */").unwrap();
        }
    }
}

/// Wraps a long declaration after its commas.
fn wrapped(declaration: &str) -> String {
    let mut out = String::new();
    let mut width = 0;
    for (index, part) in declaration.split(", ").enumerate() {
        if index > 0 && width + part.len() + 2 > 100 {
            out.push_str(",\n    ");
            width = 4;
        } else if index > 0 {
            out.push_str(", ");
            width += 2;
        }
        out.push_str(part);
        width += part.len();
    }
    out
}

/// Appends the declaration of an item in C, with its comment.
fn declare(out: &mut String, item: &Item) {
    out.push('\n');
    comment(out, &item.docs, "");

    let code = &item.code;
    if let Some(rest) = code.strip_prefix("pub const ") {
        let (name, rest) = rest.split_once(": i32 = ").expect("constants are i32");
        writeln!(out, "#define {name} {}", rest.trim_end_matches(';')).unwrap();
    } else if let Some(rest) = code.strip_prefix("pub struct ") {
        declare_struct(out, rest);
    } else if let Some(rest) = code.strip_prefix("pub type ") {
        // `name = Option<unsafe extern "C" fn(arguments) -> result>;`
        let name = rest.split(' ').next().expect("a type has a name");
        let (_, signature) = rest.split_once("fn(").expect("types are functions");
        let (arguments, after) = signature.rsplit_once(')').expect("a function has arguments");

        let result = after.split_once("-> ").map_or("", |(_, result)| result);
        let result = result.trim_end_matches([',', '>', ';', ' ']);
        let result = if result.is_empty() { "void".to_owned() } else { c_type(result) };

        let arguments = parameters(arguments);
        writeln!(out, "{};", wrapped(&format!("typedef {result} (*{name})({arguments})"))).unwrap();
    } else {
        // `pub unsafe extern "C" fn name(arguments) -> result {`
        let (_, signature) = code.split_once(" fn ").expect("what is left are functions");
        let (name, rest) = signature.split_once('(').expect("a function has arguments");
        let (arguments, after) = rest.rsplit_once(')').expect("arguments end");

        let result = after.trim().trim_end_matches('{').trim();
        let result = result.strip_prefix("-> ").map_or("void ".to_owned(), c_type_before_name);
        let arguments = parameters(arguments);
        writeln!(out, "{};", wrapped(&format!("{result}{name}({arguments})"))).unwrap();
    }
}

/// Appends the declaration of a struct. If it has public fields, these are declared, too. Otherwise it is a
/// handle, and opaque. `rest` is its code after `pub struct`.
fn declare_struct(out: &mut String, rest: &str) {
    let name = rest.split(['(', '<', ' ']).next().expect("a struct has a name");
    if !rest.contains("pub ") {
        writeln!(out, "typedef struct {name} {name};").unwrap();
        return;
    }

    writeln!(out, "typedef struct {name} {{").unwrap();
    // Each field is `/// comment pub name: type,`.
    let (_, fields) = rest.split_once('{').expect("fields");
    for field in fields.split("/// ").skip(1) {
        let (docs, field) = field.split_once(" pub ").expect("fields are public");
        let docs = docs.to_owned();
        comment(out, &[docs], "    ");

        let (name, rust_type) = field.split_once(':').expect("a field has a type");
        let rust_type = rust_type.trim_end_matches(['}', ',', ' ']);
        writeln!(out, "    {}{name};", c_type_before_name(rust_type)).unwrap();
    }
    writeln!(out, "}} {name};").unwrap();
}

/// The header for the sources as they are now.
fn generate(preamble: &str, sources: &[&str]) -> String {
    let items: Vec<Item> = sources.iter().flat_map(|source| items(source)).collect();
    // In C, a name must be declared before it is used: constants, handles, callbacks, functions.
    let kinds: [fn(&str) -> bool; 4] = [
        |code| code.starts_with("pub const"),
        |code| code.starts_with("pub struct"),
        |code| code.starts_with("pub type"),
        is_fn,
    ];

    let mut out = preamble.to_owned();
    for is_kind in kinds {
        for item in items.iter().filter(|item| is_kind(&item.code)) {
            declare(&mut out, item);
        }
    }
    out.push_str(END);
    out
}

/// Compares a header of this package with its sources. With `HALFMOON_BLESS`, it is first written anew.
pub(crate) fn check(header: &str, preamble: &str, sources: &[&str]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(header);
    let expected = generate(preamble, sources);
    if std::env::var_os("HALFMOON_BLESS").is_some() {
        std::fs::write(&path, &expected).unwrap();
    }

    // The first line that differs says more than two whole files.
    let header = std::fs::read_to_string(&path).unwrap_or_default();
    let first_difference = header.lines().zip(expected.lines()).find(|(line, other)| line != other);
    let advice = concat!("run HALFMOON_BLESS=1 cargo test -p ", env!("CARGO_PKG_NAME"));
    assert_eq!(first_difference, None, "{advice}");
    assert_eq!(header, expected, "{advice}");
}
