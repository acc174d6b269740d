//! Reads JSON Lines: those of an export, or any objects that have their key in a field.

use std::collections::BTreeMap;

use anyhow::{Context as _, anyhow, bail, ensure};
use halfmoon_api::objects::Object;
use serde_json::error::Category;
use serde_json::value::RawValue;

use super::text::{Text, json_error, utf8};

/// The next object. `key_field` is the field that has the keys, unless the text is an export.
pub(super) fn next(text: &mut Text<'_>, key_field: Option<&str>) -> anyhow::Result<Option<Object>> {
    let Some(line) = text.next_line()? else { return Ok(None) };
    // Files that were joined may each have a byte order mark.
    let line = utf8(&line)?.trim_start_matches('\u{feff}').trim_ascii();
    if line.starts_with('[') {
        bail!("this is an array, and not one object on each line; `jq -c '.[]'` converts it");
    }
    ensure!(line.starts_with('{'), "this is not a JSON object");

    let Some(field) = key_field else {
        return serde_json::from_str(line).map(Some).map_err(|error| explain(&error));
    };
    let fields: BTreeMap<String, &RawValue> =
        serde_json::from_str(line).map_err(|error| explain(&error))?;
    let key =
        fields.get(field).with_context(|| format!("the object has no field {field:?}"))?.get();

    let is_whole_number = key.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit());
    let key = if is_whole_number { Ok(key.to_owned()) } else { serde_json::from_str(key) };
    let key =
        key.map_err(|_| anyhow!("the field {field:?} is neither a string nor a whole number"))?;
    Ok(Some(Object { key: key.into_bytes(), value: Some(line.as_bytes().to_vec()) }))
}

fn explain(error: &serde_json::Error) -> anyhow::Error {
    let why = json_error(error);
    match error.classify() {
        Category::Data => {
            anyhow!("{why}; if the file is no export, name the field of its keys with --key")
        }
        Category::Eof => {
            anyhow!("the object does not end on its line: the file is cut off, or needs `jq -c`")
        }
        Category::Syntax | Category::Io => anyhow!("this is not JSON: {why}"),
    }
}
