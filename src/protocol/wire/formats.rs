//! Detects format changes: tests compare the encoding of types with tables that are stored in
//! files.
//!
//! Hand-written samples of every message would be long and incomplete, so the samples are generated
//! by each type's decoder. The decoder reads from a [`ValueSource`] instead of real bytes. Each
//! read returns the number 1, unless another value was chosen for that position. An enum's decoder
//! rejects an invalid number and reports how many variants it has, so every variant of every nested
//! enum can be visited once. The **fingerprint** of a type is a checksum over all those values, as
//! text (names and order of fields) and as bytes (widths).
//!
//! A table has a section for each level, and only the newest section is ever rewritten. Each line
//! also says how many variants the type's enums had. A released line is checked against just those
//! variants, so it stays valid when variants are added at the end, and fails on any other change.
//! Enums are identified by name. If a type contains two enums with the same name, the table
//! therefore needs a separate line for such an enum.

use std::any::type_name;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::fs;
use std::path::Path;

use bincode::{Decode, Encode};
use crc_fast::{CrcAlgorithm, checksum};

use super::codec::{NoValue, dictate};
use crate::types::Levels;

/// If this environment variable is set, the tests rewrite the newest level in each table.
const WRITE: &str = "OKAPIFS_WRITE_FORMATS";
/// A number that is not a variant of any enum.
const NO_VARIANT: u32 = u32::MAX;

/// How many variants each enum within a type has, by the enum's name.
type Variants = BTreeMap<String, u32>;

/// A format that a table lists.
pub enum Format {
    /// An encoded type, given by its [`fingerprint`] function.
    Type(fn(Option<&Variants>) -> (u32, Variants)),
    /// A format that is written by hand, given by a sample of its bytes.
    Bytes(Vec<u8>),
}

impl Format {
    /// The format's line in a table. With `limits`, later variants are ignored.
    fn line(&self, name: &str, limits: Option<&Variants>) -> String {
        let (fingerprint, variants) = match self {
            Self::Type(fingerprint) => fingerprint(limits),
            Self::Bytes(sample) => (of_bytes(sample), Variants::new()),
        };
        // Enums of the standard library are named by their path, and never gain variants.
        let variants = variants.iter().filter(|(of, _)| !of.contains("::"));
        let variants = variants.map(|(of, count)| format!("; {of} {count}"));
        format!("{fingerprint:08x} {name}{}", variants.collect::<String>())
    }
}

/// The name and [`Format`] of each type.
#[macro_export]
macro_rules! formats {
    ($($type:ty),* $(,)?) => {{
        use $crate::wire::formats::{Format, fingerprint};
        [$((stringify!($type), Format::Type(fingerprint::<$type>))),*]
    }};
}
pub use crate::formats;

/// Compares `formats` with the file `table`, whose path is relative to `src/`.
pub fn check(table: &str, formats: &[(&str, Format)]) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(table);
    let known = fs::read_to_string(&path).expect("the table can be read");
    let heading = format!("level {}\n", Levels::OURS.newest);
    let released = known.split(&heading).next().expect("there is a first part");
    let broken = broken(released, formats);
    assert!(
        broken.is_empty(),
        "these released formats in src/{table} have changed: {broken:#?}\n\
         Other nodes still use them: follow `How a format changes` in docs/internals/formats.md."
    );
    let lines = formats.iter().map(|(name, format)| format.line(name, None) + "\n");
    let found = format!("{released}{heading}{}", lines.collect::<String>());
    if std::env::var_os(WRITE).is_some() {
        return fs::write(&path, &found).expect("the table can be written");
    }
    let is_new = |line: &&str| !known.lines().any(|known| known == *line);
    let changed: Vec<&str> = found.lines().filter(is_new).collect();
    assert!(
        known == found,
        "formats of the newest level differ from src/{table}: {changed:#?}\n\
         If that is intended, run `{WRITE}=1 cargo test formats`."
    );
}

/// Compares some formats of a mount's handover with their lines in `src/mount/formats.table`.
/// Those types are private to many modules, so each module checks its own.
pub fn check_handover(formats: &[(&str, Format)]) {
    let table = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../mount/formats.table"));
    let table = table.expect("the table can be read");
    for format @ (name, current) in formats {
        let is_own = |line: &&str| name_in(line) == Some(name);
        let own: Vec<&str> = table.lines().filter(is_own).collect();
        assert!(
            broken(&own.join("\n"), std::slice::from_ref(format)).is_empty(),
            "{name} no longer matches src/mount/formats.table.\n\
             A released format must not change: see docs/internals/formats.md."
        );
        // Without this line, nothing would guard the newest variants after their release.
        let line = current.line(name, None);
        assert!(
            own.contains(&line.as_str()),
            "add this line to src/mount/formats.table, under `level {}`:\n{line}",
            Levels::OURS.newest
        );
    }
}

/// Returns the name of the format that a line describes.
fn name_in(line: &str) -> Option<&str> {
    Some(line.split("; ").next()?.split_once(' ')?.1)
}

/// Returns the lines of released levels that no longer describe their format.
fn broken<'a>(released: &'a str, formats: &[(&str, Format)]) -> Vec<&'a str> {
    let holds = |line: &str| {
        let (name, fields) = (name_in(line)?, line.split("; ").skip(1));
        let limit = |field: &str| {
            let (of, count) = field.split_once(' ')?;
            Some((of.to_owned(), count.parse().ok()?))
        };
        let limits: Variants = fields.map(limit).collect::<Option<_>>()?;
        let (_, format) = formats.iter().find(|(is, _)| *is == name)?;
        Some(format.line(name, Some(&limits)) == line)
    };
    let lines = released.lines().filter(|line| !line.starts_with("level "));
    lines.filter(|line| holds(line) != Some(true)).collect()
}

/// Returns the fingerprint of a type and the variants that it covers: all, or those within
/// `limits`.
pub fn fingerprint<T: Decode<()> + Encode + Debug>(limits: Option<&Variants>) -> (u32, Variants) {
    let mut text = Vec::new();
    let mut seen = Variants::new();
    let mut open = VecDeque::from([BTreeMap::new()]);
    while let Some(asked) = open.pop_front() {
        let (value, dictation) = sample::<T>(asked.clone());
        text.extend(format!("{value:?}").into_bytes());
        text.extend(super::encode(&value));
        let first = asked.last_key_value().map_or(0, |(at, _)| at + 1);
        for at in first..dictation.widths.len() {
            let before: BTreeMap<usize, u32> =
                dictation.asked.range(..at).map(|(at, number)| (*at, *number)).collect();
            let found = enum_at::<T>(&before, at, dictation.widths[at]);
            let Some((of, all)) = found.filter(|(of, _)| !seen.contains_key(*of)) else { continue };
            let count = limits.and_then(|limits| limits.get(of)).map_or(all, |most| all.min(*most));
            seen.insert(of.to_owned(), count);
            for variant in 0..count {
                let mut asked = before.clone();
                asked.insert(at, variant);
                open.push_back(asked);
            }
        }
    }
    (of_bytes(&text), seen)
}

/// Returns one value of each variant of an enum.
pub fn variants<T: Decode<()>>() -> Vec<T> {
    let (_, count) = enum_at::<T>(&BTreeMap::new(), 0, size_of::<u32>()).expect("it is an enum");
    (0..count).map(|variant| sample([(0, variant)].into()).0).collect()
}

/// Returns a sample's checksum. It is not a CRC32C, because all samples that end with their own
/// CRC32C would get the same value.
fn of_bytes(sample: &[u8]) -> u32 {
    u32::try_from(checksum(CrcAlgorithm::Crc32IsoHdlc, sample)).expect("it has 32 bits")
}

/// Decodes a sample value. Reads at the positions in `asked` get the given numbers. All other reads
/// get 1, or 0 if 1 is invalid.
fn sample<T: Decode<()>>(asked: BTreeMap<usize, u32>) -> (T, ValueSource) {
    let mut dictation = ValueSource { asked, widths: Vec::new() };
    loop {
        let read = dictation.read();
        let last = dictation.widths.len().saturating_sub(1);
        match read {
            Ok(value) => return (value, dictation),
            Err(_) if !dictation.asked.contains_key(&last) => dictation.asked.insert(last, 0),
            Err(error) => panic!("{} cannot be dictated: {error}", type_name::<T>()),
        };
    }
}

/// If read number `at` selects an enum's variant, returns the enum's name and its number of
/// variants.
fn enum_at<T: Decode<()>>(
    before: &BTreeMap<usize, u32>,
    at: usize,
    width: usize,
) -> Option<(&'static str, u32)> {
    if width != size_of::<u32>() {
        return None;
    }
    let asked = before.iter().map(|(at, is)| (*at, *is)).chain([(at, NO_VARIANT)]).collect();
    let mut dictation = ValueSource { asked, widths: Vec::new() };
    match dictation.read::<T>() {
        Err(NoValue::Variant { of, all }) if dictation.widths.len() == at + 1 => {
            // The tables keep the name under which an enum was released.
            Some((if of == "DeferredOp" { "Step" } else { of }, all.end() + 1))
        }
        _ => None,
    }
}

/// The generated input from which a sample is decoded.
struct ValueSource {
    /// The number that each read returns, by the read's position.
    asked: BTreeMap<usize, u32>,
    /// How long each read was, in bytes.
    widths: Vec<usize>,
}

impl ValueSource {
    fn read<T: Decode<()>>(&mut self) -> Result<T, NoValue> {
        let Self { asked, widths } = self;
        widths.clear();
        dictate(|width| {
            widths.push(width);
            asked.get(&(widths.len() - 1)).copied().unwrap_or(1)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::wire::frame::{Kind, Prefix};
    use crate::wire::{
        activity, admin, agent, claims, containers, hello, metadata, mirrors, peers, recovery,
        shards, trust,
    };

    #[test]
    fn formats_of_messages_are_those_of_their_level() {
        let frame = Prefix { kind: Kind::Notice, id: 1 << 40, header_len: 2, payload_len: 3 };
        let types = formats![
            hello::Hello,
            hello::Welcome,
            metadata::Request,
            metadata::Response,
            metadata::Notice,
            peers::Request,
            peers::Response,
            peers::Notice,
            shards::Request,
            shards::Response,
            agent::Request,
            agent::Response,
            admin::Request,
            admin::Response,
            trust::Request,
            trust::Response,
            mirrors::Request,
            activity::Request,
            activity::Response,
            claims::Request,
            claims::Response,
            containers::Request,
            containers::State,
            recovery::Request,
            recovery::Response,
        ];
        let mut found = Vec::from(types);
        found.push(("a frame", Format::Bytes(frame.to_bytes().into())));
        check("protocol/wire/formats.table", &found);
    }

    #[test]
    fn any_change_to_a_type_changes_its_fingerprint() {
        #[derive(Encode, Decode, Debug)]
        enum Inner {
            A,
            B,
            C { number: u32 },
        }
        #[derive(Encode, Decode, Debug)]
        enum Longer {
            A,
            B,
            C { number: u64 },
        }
        #[derive(Encode, Decode, Debug)]
        struct Outer<T> {
            before: u64,
            inner: Option<Vec<T>>,
        }
        #[derive(Encode, Decode, Debug)]
        struct Turned<T> {
            inner: Option<Vec<T>>,
            before: u64,
        }
        let all = [
            fingerprint::<Outer<Inner>>(None).0,
            fingerprint::<Outer<Longer>>(None).0,
            fingerprint::<Turned<Inner>>(None).0,
            fingerprint::<Outer<Outer<Inner>>>(None).0,
        ];
        assert_eq!(BTreeSet::from(all).len(), all.len());
        assert_eq!(all[0], fingerprint::<Outer<Inner>>(None).0);
    }

    #[test]
    fn a_released_type_may_only_gain_variants_at_the_end() {
        let released = {
            #[derive(Encode, Decode, Debug)]
            enum Message {
                A,
                B,
                C(u32),
            }
            let [(name, format)] = formats![Message];
            format!("level 6\n{}\n", format.line(name, None))
        };
        {
            #[derive(Encode, Decode, Debug)]
            enum Message {
                A,
                B,
                C(u32),
                Appended,
            }
            assert_eq!(broken(&released, &formats![Message]), [""; 0]);
        }
        {
            #[derive(Encode, Decode, Debug)]
            enum Message {
                A,
                B,
                C(u64),
                Appended,
            }
            assert_eq!(broken(&released, &formats![Message]).len(), 1);
        }
        {
            #[derive(Encode, Decode, Debug)]
            enum Message {
                A,
                B,
                Inserted,
                C(u32),
            }
            assert_eq!(broken(&released, &formats![Message]).len(), 1);
        }
        assert_eq!(broken(&released, &[]).len(), 1, "a format that is gone has changed");
    }
}
