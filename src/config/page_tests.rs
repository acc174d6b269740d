//! Compares the page about the settings with the program.

use std::collections::BTreeSet;
use std::path::Path;

use super::{parse_file, settings};

const PAGE: &str = include_str!("../../docs/operating/settings.md");

/// The settings whose default depends on the machine. The page has words for it.
const BY_MACHINE: [&str; 3] = ["log_table_mib", "state_cache_mib", "worker_memory_mib"];

/// What the page says of a setting.
struct Row {
    name: &'static str,
    default: &'static str,
    meaning: &'static str,
}

/// The rows of all tables of settings. A row with several settings is there once for each.
fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    for table in PAGE.split("| setting | default | meaning |\n").skip(1) {
        for line in table.lines().skip(1).take_while(|line| line.starts_with('|')) {
            let cells: Vec<&str> = line.splitn(4, '|').map(str::trim).collect();
            let [_, names, default, meaning] = cells[..] else { panic!("{line}") };
            let names = names.split(", ").map(|name| name.trim_matches('`'));
            rows.extend(names.map(|name| Row {
                name,
                default: default.trim_matches('`'),
                meaning,
            }));
        }
    }
    rows
}

#[test]
fn the_page_lists_each_setting_once() {
    let settings = settings();
    let known: BTreeSet<&str> = settings.get_arguments().map(|arg| arg.get_id().as_str()).collect();
    let mut listed: Vec<&str> = rows().iter().map(|row| row.name).collect();
    listed.sort_unstable();
    assert_eq!(listed, Vec::from_iter(known));
}

#[test]
fn the_page_has_the_defaults_of_the_program() {
    let settings = settings();
    for Row { name, default, .. } in rows() {
        let setting = settings.get_arguments().find(|arg| arg.get_id() == name).unwrap();
        match setting.get_default_values().first().map(|value| value.to_str().unwrap()) {
            Some(_) if BY_MACHINE.contains(&name) => assert!(default.contains("memory"), "{name}"),
            Some(value) if name == "polling" => assert!(default.contains(value)),
            Some("") => assert_eq!(default, "none", "{name}"),
            Some(value) => assert_eq!(default, value, "{name}"),
            // The command finds a value itself, which the page describes, or does without one.
            None => assert!(default == "none" || default.contains([' ', '/']), "{name}: {default}"),
        }
    }
}

#[test]
fn the_page_has_the_ranges_of_the_program() {
    let mut with_range = Vec::new();
    for Row { name, meaning, .. } in rows() {
        let words: Vec<&str> = meaning.split([' ', ';', ',', '.']).collect();
        let range = words
            .windows(3)
            .filter(|words| words[1] == "to")
            .find_map(|words| Some((words[0].parse::<i64>().ok()?, words[2].parse::<i64>().ok()?)));
        let Some((least, most)) = range else { continue };

        let is_taken = |value| parse_file(&format!("{name} = {value}"), Path::new("")).is_ok();
        let taken = [least - 1, least, most, most + 1].map(is_taken);
        assert_eq!(taken, [false, true, true, false], "{name}");
        with_range.push(name);
    }
    assert!(with_range.contains(&"lane_version"), "{with_range:?}");
}
