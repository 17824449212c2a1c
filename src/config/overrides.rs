//! Computes the effective configuration: flags override the environment, which overrides the file.
//!
//! A configuration file defines how a role runs on this machine. A single run may need other
//! values, which a container passes in the environment and an administrator passes as flags. So
//! each key in a file can also be given as a variable (`OKAPIFS_SERVER_LISTEN`) or as `--set
//! listen=…`. An override replaces the whole value. The source of each value is recorded for
//! `okapifs config` to show.

use std::collections::BTreeMap;

use anyhow::{Context, Error, bail};
use toml::de::DeTable;
use toml::{Table, Value};

use okapifs_text::{duration, size, words};

/// A key that a file may have.
pub struct Key {
    pub name: &'static str,
    /// The type of its value.
    pub(crate) kind: Kind,
    /// A description of the default; `None` if the key is required.
    pub default: Option<&'static str>,
}

/// How a value is written in the environment or a flag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Kind {
    Text,
    /// In decimal digits.
    Number,
    /// As [`size`] reads it.
    Size,
    Seconds,
    Days,
    PerCent,
    /// Separated by commas.
    List,
}

/// An effective setting.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Setting {
    pub key: String,
    pub value: String,
    pub origin: Origin,
}

/// The source of a value, in order of increasing precedence.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The value is not set anywhere.
    Default,
    /// The line of the file.
    Line(usize),
    /// The variable.
    Environment(String),
    /// `--set`.
    Flag,
}

/// Applies the environment and the flags to the text of a file. Returns the table to deserialize
/// the configuration from, and all settings in the order of `keys`.
pub(crate) fn lay_over(
    text: &str,
    role: &str,
    keys: &[Key],
    environment: impl Fn(&str) -> Option<String>,
    flags: &[String],
) -> anyhow::Result<(Table, Vec<Setting>)> {
    let mut table: Table = toml::from_str(text).context("it is not valid TOML")?;
    let mut origins: BTreeMap<String, Origin> = lines(text);
    for key in keys {
        let variable = format!("OKAPIFS_{role}_{}", key.name.to_ascii_uppercase());
        if let Some(written) = environment(&variable) {
            let value = key.read(&written).with_context(|| variable.clone())?;
            table.insert(key.name.to_owned(), value);
            origins.insert(key.name.to_owned(), Origin::Environment(variable));
        }
    }
    for flag in flags {
        let Some((name, written)) = flag.split_once('=') else {
            bail!("--set {flag:?}: write KEY=VALUE");
        };
        let name = name.trim();
        let Some(key) = keys.iter().find(|key| key.name == name) else {
            let known: Vec<&str> = keys.iter().map(|key| key.name).collect();
            bail!("--set {flag:?}: there is no such key; the keys are {}", known.join(", "));
        };
        table.insert(name.to_owned(), key.read(written).with_context(|| flag.clone())?);
        origins.insert(name.to_owned(), Origin::Flag);
    }
    let settings = settings(&table, &origins, keys);
    Ok((table, settings))
}

impl Key {
    fn read(&self, written: &str) -> anyhow::Result<Value> {
        let written = written.trim();
        let number = match self.kind {
            Kind::Text => return Ok(written.into()),
            Kind::List => {
                let parts = written.split(',').map(str::trim).filter(|part| !part.is_empty());
                return Ok(parts.collect::<Vec<_>>().into());
            }
            Kind::Size if words::is_unlimited(written) => return Ok(written.into()),
            Kind::Size => size::parse(written),
            Kind::Number => size::count(written),
            Kind::Seconds => duration::seconds(written),
            Kind::Days => duration::days(written).map(u64::from),
            Kind::PerCent => words::per_cent(written),
        };
        Ok(Value::Integer(i64::try_from(number.map_err(Error::msg)?)?))
    }
}

fn settings(table: &Table, origins: &BTreeMap<String, Origin>, keys: &[Key]) -> Vec<Setting> {
    let others = table.keys().filter(|name| keys.iter().all(|key| key.name != name.as_str()));
    let names = keys
        .iter()
        .map(|key| (key.name, key.default))
        .chain(others.map(|name| (name.as_str(), None)));
    let setting = |(name, default): (&str, Option<&str>)| {
        let value = match table.get(name) {
            Some(value) => value.to_string(),
            None => default?.to_owned(),
        };
        let origin = origins.get(name).cloned().unwrap_or(Origin::Default);
        Some(Setting { key: name.to_owned(), value, origin })
    };
    names.filter_map(setting).collect()
}

/// Returns the line number of each key. The text has been parsed before, so it is well-formed.
fn lines(text: &str) -> BTreeMap<String, Origin> {
    let Ok(table) = DeTable::parse(text) else { return BTreeMap::new() };
    let line = |offset: usize| text[..offset].matches('\n').count() + 1;
    let keys = table.get_ref().keys();
    keys.map(|key| (key.get_ref().to_string(), Origin::Line(line(key.span().start)))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEYS: &[Key] = &[
        Key { name: "listen", kind: Kind::Text, default: None },
        Key { name: "monitors", kind: Kind::List, default: None },
        Key { name: "capacity_bytes", kind: Kind::Size, default: Some("all of its disk") },
    ];
    const TEXT: &str = "# about\nlisten = \"a:1\"\n\nmonitors = [\"m:1\"]\n";

    fn laid(environment: &[(&str, &str)], flags: &[&str]) -> anyhow::Result<Vec<Setting>> {
        let variable = |name: &str| {
            let found = environment.iter().find(|(known, _)| *known == name);
            found.map(|(_, value)| (*value).to_owned())
        };
        let flags: Vec<String> = flags.iter().map(|flag| (*flag).to_owned()).collect();
        lay_over(TEXT, "SERVER", KEYS, variable, &flags).map(|(_, settings)| settings)
    }

    fn setting(key: &str, value: &str, origin: Origin) -> Setting {
        Setting { key: key.to_owned(), value: value.to_owned(), origin }
    }

    #[test]
    fn a_file_alone_names_its_lines() {
        let expected = [
            setting("listen", "\"a:1\"", Origin::Line(2)),
            setting("monitors", "[\"m:1\"]", Origin::Line(4)),
            setting("capacity_bytes", "all of its disk", Origin::Default),
        ];
        assert_eq!(laid(&[], &[]).expect("good"), expected);
    }

    #[test]
    fn the_environment_is_stronger_than_the_file_and_a_flag_than_both() {
        let environment =
            [("OKAPIFS_SERVER_MONITORS", "x:1,y:2"), ("OKAPIFS_SERVER_LISTEN", "e:1")];
        let settings = laid(&environment, &["listen=f:1", "capacity_bytes=7"]).expect("good");
        let variable = Origin::Environment("OKAPIFS_SERVER_MONITORS".to_owned());
        let expected = [
            setting("listen", "\"f:1\"", Origin::Flag),
            setting("monitors", "[\"x:1\", \"y:2\"]", variable),
            setting("capacity_bytes", "7", Origin::Flag),
        ];
        assert_eq!(settings, expected);
    }

    #[test]
    fn mistakes_are_named() {
        let refused = |environment: &[(&str, &str)], flags: &[&str]| {
            format!("{:#}", laid(environment, flags).expect_err("refused"))
        };
        assert!(refused(&[], &["lisen=a"]).contains("the keys are listen, monitors"));
        assert!(refused(&[], &["listen"]).contains("KEY=VALUE"));
        let error = refused(&[("OKAPIFS_SERVER_CAPACITY_BYTES", "much")], &[]);
        assert!(error.contains("OKAPIFS_SERVER_CAPACITY_BYTES: \"much\" is not a size"), "{error}");
    }
}
