//! Compares `coverage.table` with the requests, settings and mount options that exist, so that a
//! new one cannot stay untested by accident.

use std::fmt::Debug;
use std::fs;
use std::path::Path;

use bincode::Decode;

use okapifs_mount::options;
use okapifs_protocol::types::{ClientPolicy, ServerChanges, VolumeChanges};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::mutations::{Op, RenameMode};
use okapifs_protocol::wire::queries::Query;
use okapifs_protocol::wire::{admin, claims, containers, formats, mirrors, quotas, trust};
use okapifs_runtime::sim::reached::{fields, option_name, variant_name};

/// Returns the names that a long search must reach.
pub(super) fn drawn() -> impl Iterator<Item = &'static str> {
    table().filter(|(_, test)| test.is_none()).map(|(name, _)| name)
}

/// Returns each name in the table, with its test unless it is drawn.
fn table() -> impl Iterator<Item = (&'static str, Option<&'static str>)> {
    let lines = include_str!("coverage.table").lines();
    lines.filter(|line| !line.is_empty() && !line.starts_with('#')).flat_map(|line| {
        let (names, test) = match Vec::from_iter(line.split(" | "))[..] {
            [names, "drawn"] => (names, None),
            [names, _reason, test] => (names, Some(test)),
            _ => panic!("write `NAME | drawn` or `NAME | REASON | TEST`, not `{line}`"),
        };
        names.split_whitespace().map(move |name| (name, test))
    })
}

fn variants<T: Decode<()> + Debug>() -> Vec<String> {
    formats::variants::<T>().iter().map(variant_name).collect()
}

fn settings<T: Default + Debug>() -> Vec<String> {
    fields(&T::default()).into_iter().map(|(name, _)| name).collect()
}

fn read_sources(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| read_sources(&entry.unwrap().path())).collect(),
        Err(_) if path.extension().is_some_and(|it| it == "rs") => {
            fs::read_to_string(path).unwrap()
        }
        Err(_) => String::new(),
    }
}

#[test]
fn the_table_lists_every_request_setting_and_option_once() {
    let mut missing = [
        variants::<Op>(),
        variants::<DeferredOp>(),
        variants::<RenameMode>(),
        variants::<Query>(),
        variants::<admin::Request>(),
        variants::<trust::Request>(),
        variants::<mirrors::Request>(),
        variants::<containers::Request>(),
        variants::<claims::Request>(),
        variants::<claims::Change>(),
        variants::<quotas::Request>(),
        settings::<VolumeChanges>(),
        settings::<ServerChanges>(),
        settings::<ClientPolicy>(),
        options::TABLE.iter().map(|(name, ..)| option_name(name)).collect(),
    ]
    .concat();
    let mut surplus = Vec::from_iter(table().map(|(name, _)| name));
    surplus.retain(|name| missing.extract_if(.., |known| known == name).count() == 0);
    assert!(
        missing.is_empty() && surplus.is_empty(),
        "in src/sim/coverage.table, add {missing:?} and remove {surplus:?}"
    );
}

#[test]
fn the_tests_that_the_table_names_exist() {
    let root = Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    let sources = ["src", "tests/system"].map(|dir| read_sources(&root.join(dir))).concat();
    let functions = Vec::from_iter(sources.split("fn ").filter_map(|rest| rest.split('(').next()));
    let mut unknown = Vec::from_iter(table().filter_map(|(_, test)| test));
    unknown.retain(|test| !functions.contains(test));
    assert!(unknown.is_empty(), "correct these tests in src/sim/coverage.table: {unknown:?}");
}
