//! The house keeps itself in order: what reviewers would otherwise have to say again and again.

#[path = "tidy/circles.rs"]
mod circles;
#[path = "tidy/manual.rs"]
mod manual;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Dependencies that only a part of their crate may name, so that there is one place to change when
/// they are replaced.
const AT_HOME: &[(&str, &[&str])] = &[
    ("openraft", &["monitor/raft"]),
    ("fjall", &["monitor/store/"]),
    ("clap", &["agent/daemon.rs", "cli/"]),
    ("indicatif", &["text/", "tools/admin/check.rs", "cli/"]),
    ("reed_solomon_erasure", &["protocol/codec/"]),
    ("aes_siv", &["protocol/crypto/"]),
    ("rcgen", &["protocol/crypto/"]),
];

const LINES_MAX: usize = 900;
const TESTING: &str = r#"#[cfg(any(test, feature = "testing"))]"#;

/// A source file: its path below `src/`, and its text.
struct Source {
    path: String,
    text: String,
}

impl Source {
    fn crate_name(&self) -> &str {
        self.path.split('/').next().expect("a path has a part")
    }

    /// Lines of code that are not tests.
    fn shipped_code(&self) -> impl Iterator<Item = (usize, &str)> {
        let is_test = self.path.ends_with("tests.rs") || self.path.contains("/tests/");
        let lines = self.code().filter(move |_| !is_test);
        lines.take_while(|(_, line)| {
            !line.trim().starts_with("#[cfg(test)]") && !line.contains(TESTING)
        })
    }

    /// Lines of code: comments are left out, so that they may talk about anything.
    fn code(&self) -> impl Iterator<Item = (usize, &str)> {
        let lines = self.text.lines().enumerate();
        lines
            .map(|(number, line)| (number + 1, line))
            .filter(|(_, line)| !line.trim_start().starts_with("//"))
    }
}

fn sources() -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut files = Vec::new();
    collect(&root, &mut files);
    files.sort();
    files
        .into_iter()
        .map(|file| Source {
            path: file.strip_prefix(&root).expect("below src").display().to_string(),
            text: fs::read_to_string(&file).expect("source files are text"),
        })
        .collect()
}

fn collect(dir: &Path, into: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(dir).expect("src can be read") {
        let path = entry.expect("src can be read").path();
        if path.is_dir() {
            collect(&path, into);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            into.push(path);
        }
    }
}

fn none(problems: Vec<String>) {
    assert!(problems.is_empty(), "\n{}\n", problems.join("\n"));
}

/// The parts between commas of `{a::{b, c}, d}` that are not in inner braces.
fn top_level(group: &str) -> Vec<&str> {
    let (mut depth, mut start, mut parts) = (0, 0, Vec::new());
    for (at, c) in group.char_indices() {
        match c {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            ',' | '}' if depth == 0 => {
                parts.push(&group[start..at]);
                start = at + 1;
                if c == '}' {
                    return parts;
                }
            }
            _ => {}
        }
    }
    parts.push(&group[start..]);
    parts
}

#[test]
fn servers_know_nothing_of_the_keys_of_volumes() {
    let mut problems = Vec::new();
    for source in sources().into_iter().filter(|source| source.crate_name() == "server") {
        let names_one = |line: &str| {
            ["crypto::volume", "volume::", "Secret"].iter().any(|name| line.contains(name))
        };
        let found = source.code().filter(|(_, line)| names_one(line));
        problems.extend(found.map(|(number, _)| format!("src/{}:{number}", source.path)));
    }
    none(problems);
}

#[test]
fn crates_are_named_only_at_home() {
    let mut problems = Vec::new();
    for source in sources() {
        for (name, homes) in AT_HOME {
            if homes.iter().any(|home| source.path.starts_with(home)) {
                continue;
            }
            let path = format!("{name}::");
            for (number, line) in source.code() {
                let named = line.match_indices(&path).any(|(at, _)| {
                    !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_' || c == ':')
                });
                if named {
                    problems.push(format!("src/{}:{number}: names {name}", source.path));
                }
            }
        }
    }
    none(problems);
}

/// The arguments of a log message are not evaluated while its level is off.
#[test]
fn log_messages_await_nothing() {
    let mut problems = Vec::new();
    for Source { path, text } in sources() {
        let found = (1..).zip(text.lines()).filter(|(_, it)| {
            it.split_once("log::").is_some_and(|(_, rest)| rest.contains(".await"))
        });
        problems.extend(found.map(|(number, _)| format!("src/{path}:{number}: await it first")));
    }
    none(problems);
}

/// A task or thread that starts elsewhere would outlive its simulated process, and see real disks.
#[test]
fn simulated_code_starts_tasks_and_threads_through_the_runtime() {
    let simulated = ["monitor/", "server/", "client/", "runtime/net/rpc/", "runtime/net/monitors/"];
    // The simulator replaces the on-disk store.
    let exempt = ["monitor/store/", "/fake.rs"];
    let direct =
        ["tokio::spawn", "spawn_blocking", "task::JoinSet;", "thread::spawn", "thread::Builder"];
    let mut problems = Vec::new();
    for source in sources() {
        let path = &source.path;
        if simulated.iter().any(|dir| path.starts_with(dir))
            && !exempt.iter().any(|part| path.contains(part))
        {
            let is_direct = |line: &str| {
                !line.contains("okapifs_runtime::") && direct.iter().any(|name| line.contains(name))
            };
            let found = source.shipped_code().filter(|(_, line)| is_direct(line));
            problems.extend(found.map(|(number, _)| {
                format!("src/{path}:{number}: use runtime::task or runtime::worker")
            }));
        }
    }
    none(problems);
}

#[test]
fn the_client_uses_only_locks_whose_order_is_checked() {
    let mut problems = Vec::new();
    for source in sources() {
        let path = &source.path;
        if source.crate_name() == "client" && path != "client/mutex.rs" {
            let found = source.code().filter(|(_, line)| {
                let names_lock = line.contains("Mutex") || line.contains("RwLock");
                line.contains("parking_lot") || line.contains("std::sync") && names_lock
            });
            problems.extend(found.map(|(at, _)| format!("src/{path}:{at}: use client::mutex")));
        }
    }
    none(problems);
}

#[test]
fn one_file_knows_the_encoder() {
    let mut problems = Vec::new();
    for source in sources() {
        if source.path == "protocol/wire/codec.rs" {
            continue;
        }
        for (number, line) in source.code() {
            let derives = line.trim() == "use bincode::{Decode, Encode};";
            let encoder_trait =
                line.trim() == "use bincode::Encode;" || line.trim() == "use bincode::Decode;";
            if line.contains("bincode::") && !derives && !encoder_trait {
                problems.push(format!("src/{}:{number}: names bincode", source.path));
            }
        }
    }
    none(problems);
}

#[test]
fn every_module_opens_with_its_problem() {
    let without = sources()
        .into_iter()
        .filter(|source| !source.text.starts_with("//! "))
        .map(|source| format!("src/{} does not begin with //!", source.path));
    none(without.collect());
}

#[test]
fn files_can_be_read_in_one_sitting() {
    let long = sources().into_iter().filter_map(|source| {
        let lines = source.text.lines().count();
        (lines > LINES_MAX).then(|| format!("src/{} has {lines} lines", source.path))
    });
    none(long.collect());
}

#[test]
fn pages_for_browsers_are_small_and_make_no_markup_of_text() {
    let assets = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/gui/assets");
    let mut bytes = 0;
    for entry in fs::read_dir(assets).expect("they can be read") {
        let path = entry.expect("they can be read").path();
        let text = fs::read_to_string(&path).expect("they are text");
        assert!(text.lines().count() <= LINES_MAX, "{path:?} is too long");
        for sink in ["innerHTML", "outerHTML", "insertAdjacentHTML", "document.write"] {
            assert!(!text.contains(sink), "{path:?} uses {sink}");
        }
        bytes += text.len();
    }
    assert!(bytes < 100_000, "{bytes} bytes");
}

#[test]
fn nothing_is_left_to_be_done() {
    let mut problems = Vec::new();
    for source in sources() {
        for (number, line) in source.text.lines().enumerate() {
            for mark in ["TODO", "FIXME"].into_iter().filter(|mark| line.contains(mark)) {
                problems.push(format!("src/{}:{}: {mark}", source.path, number + 1));
            }
        }
    }
    none(problems);
}

/// A running cluster is upgraded only from the previous release, so other code has no use for more.
#[test]
fn only_migrations_and_their_tests_name_older_releases() {
    let allowed = [
        "src/monitor/migrations/",
        "src/monitor/namespace/tests/released.rs",
        "tests/system/released.rs",
        "tests/system/older_release.rs",
        "docs/internals/formats.md",
        "docs/upgrading.md",
        "CHANGELOG.md",
    ];
    let oldest = okapifs_protocol::types::Levels::OURS.oldest;
    // Version 0.N.0 introduced level N + 2.
    let mut names = Vec::from_iter((1..oldest - 2).map(|minor| format!("0.{minor}.0")));
    for prefix in ["level ", "levels ", "level_", "level(", "level: some(", "held_at("] {
        names.extend((1..oldest).map(|level| format!("{prefix}{level}")));
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (mut files, mut texts) = (Vec::new(), manual::pages());
    ["src", "tests", "benches"].iter().for_each(|dir| collect(&root.join(dir), &mut files));
    texts.extend(files.iter().map(|file| {
        let path = file.strip_prefix(root).expect("below the root").display().to_string();
        (path, fs::read_to_string(file).expect("source files are text"))
    }));
    texts.retain(|(path, _)| !allowed.iter().any(|prefix| path.starts_with(prefix)));
    let mut problems = Vec::new();
    for (path, text) in texts {
        let text = text.to_lowercase();
        for (at, name) in names.iter().flat_map(|name| text.match_indices(name)) {
            let is_in_a_number = text[..at].ends_with(|c: char| c == '.' || c.is_ascii_digit())
                || text[at + name.len()..].starts_with(|c: char| c.is_ascii_digit());
            if !is_in_a_number {
                problems.push(format!("{path}:{}: {name}", text[..=at].lines().count()));
            }
        }
    }
    none(problems);
}

/// The compiler reports no dead code among public items.
#[test]
fn public_functions_and_constants_are_used_by_another_crate() {
    let (sources, mut files) = (sources(), Vec::new());
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    ["tests", "benches"].iter().for_each(|dir| collect(&root.join(dir), &mut files));
    let read = |file| fs::read_to_string(file).expect("source files are text");
    let outside = Source { path: "tests".to_owned(), text: files.iter().map(read).collect() };
    let words = |line| str::split(line, |c: char| !c.is_alphanumeric() && c != '_');
    let mut users = BTreeMap::<&str, BTreeSet<&str>>::new();
    for source in sources.iter().chain([&outside]) {
        for (_, line) in source.code() {
            // An exported macro expands in other crates.
            let user = if line.contains("$crate") { "a macro" } else { source.crate_name() };
            words(line).for_each(|word| _ = users.entry(word).or_default().insert(user));
        }
    }
    let mut problems = Vec::new();
    for source in &sources {
        for (number, line) in source.code() {
            let name = match Vec::from_iter(words(line.trim()).take(4))[..] {
                ["pub", "async" | "const" | "unsafe", "fn", name] => name,
                ["pub", "fn" | "const" | "static", name, ..] => name,
                _ => continue,
            };
            if users[name].len() == 1 {
                problems.push(format!("src/{}:{number}: make {name} pub(crate)", source.path));
            }
        }
    }
    none(problems);
}
