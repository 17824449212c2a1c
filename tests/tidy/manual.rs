//! Checks the manual's length, links, paths and names. `src/cli/manual_tests.rs` checks its
//! commands.

use std::fs;
use std::path::{Path, PathBuf};

use super::{collect, none};

/// The limit on the words in all Markdown files below `docs/`. `CONTRIBUTING.md` states it too.
const WORDS_MAX: usize = 49_000;

/// Returns each page's path in the repository, and its text.
pub(super) fn pages() -> Vec<(String, String)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let outside_docs = ["README.md", "CHANGELOG.md", "CONTRIBUTING.md", "tests/guarantees.md"];
    let mut pages = Vec::from(outside_docs.map(str::to_owned));
    for dir in ["docs", "docs/reference", "docs/internals"] {
        for entry in fs::read_dir(root.join(dir)).expect("docs can be read") {
            pages.push(format!("{dir}/{}", entry.expect("docs can be read").file_name().display()));
        }
    }
    pages.retain(|page| page.ends_with(".md"));
    pages.sort();
    let read = |page: &String| fs::read_to_string(root.join(page)).expect("pages are text");
    pages.iter().map(|page| (page.clone(), read(page))).collect()
}

/// Returns the anchor that GitHub gives to a heading.
fn anchor(heading: &str) -> String {
    let kept = heading.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    kept.collect::<String>().to_lowercase().replace(' ', "-")
}

#[test]
fn links_in_the_documentation_lead_somewhere() {
    let pages = pages();
    let has_heading = |page: &Path, wanted: &str| {
        let text = fs::read_to_string(page).expect("pages are text");
        let headings = text.lines().filter(|line| line.starts_with('#'));
        headings.map(|line| anchor(line.trim_start_matches('#').trim())).any(|it| it == wanted)
    };
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut problems = Vec::new();
    for (page, text) in &pages {
        let links = text.split("](").skip(1).filter_map(|rest| rest.split(')').next());
        for link in links.filter(|link| !link.contains("://")) {
            let (file, heading) = link.split_once('#').unwrap_or((link, ""));
            let here = root.join(page);
            let path = if file.is_empty() { here } else { here.with_file_name(file) };
            if !path.exists() || !heading.is_empty() && !has_heading(&path, heading) {
                problems.push(format!("{page}: {link} leads nowhere"));
            }
        }
    }
    none(problems);
}

/// Counts the words in the Markdown files at or below `path`.
fn count_words(path: &Path) -> usize {
    if path.is_dir() {
        let entries = fs::read_dir(path).expect("docs can be read");
        entries.map(|entry| count_words(&entry.expect("docs can be read").path())).sum()
    } else if path.extension().is_some_and(|extension| extension == "md") {
        fs::read_to_string(path).expect("pages are text").split_whitespace().count()
    } else {
        0
    }
}

#[test]
fn the_manual_stays_within_its_word_limit() {
    let words = count_words(&Path::new(env!("CARGO_MANIFEST_DIR")).join("docs"));
    assert!(
        words <= WORDS_MAX,
        "docs/ has {words} words, and the limit is {WORDS_MAX}. Remove facts that are repeated or \
         that no reader needs, or move the details of a mechanism to its module's opening comment. \
         Do not compress sentences or raise the limit."
    );
}

#[test]
fn the_index_lists_every_page() {
    let index = include_str!("../../docs/README.md");
    let is_missing = |page: &str| page != "README.md" && !index.contains(&format!("]({page})"));
    let pages = pages().into_iter().map(|(page, _)| page);
    none(pages.filter(|page| page.strip_prefix("docs/").is_some_and(is_missing)).collect());
}

#[test]
fn modules_in_the_documentation_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let is_path = |word: &&str| {
        let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "/._-".contains(c);
        word.chars().all(is_part) && (word.ends_with(".rs") || word.ends_with('/'))
    };
    let mut problems = Vec::new();
    for (page, text) in pages() {
        // That page names all modules from `src/` on.
        let is_design = page == "docs/internals/design.md";
        for word in text.split('`').skip(1).step_by(2).filter(is_path) {
            let from_top = ["src/", "tests/", "benches/"].iter().any(|top| word.starts_with(top));
            if from_top && !root.join(word).exists()
                || is_design && !from_top && !root.join("src").join(word).exists()
            {
                problems.push(format!("{page}: there is no {word}"));
            }
        }
    }
    none(problems);
}

/// A test filter that matches nothing passes, so a wrong name in the manual would go unnoticed.
#[test]
fn rust_paths_and_test_names_in_the_documentation_exist() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut files = Vec::new();
    for dir in ["src", "tests"] {
        collect(&root.join(dir), &mut files);
    }
    let module = |file: &PathBuf| {
        let path = file.with_extension("");
        let path = if path.ends_with("mod") || path.ends_with("lib") {
            file.with_file_name("")
        } else {
            path
        };
        (path, fs::read_to_string(file).expect("source files are text"))
    };
    let modules: Vec<(PathBuf, String)> = files.iter().map(module).collect();
    // The first parts name a module, and its text has the others. A type needs no module.
    let exists = |parts: &[&str]| {
        let is_alone = parts.len() == 1 || parts[0].starts_with(char::is_uppercase);
        (usize::from(!is_alone)..=parts.len()).any(|split| {
            let (path, items) = (PathBuf::from_iter(&parts[..split]), &parts[split..]);
            let has_items = |text: &str| items.iter().all(|item| text.contains(item));
            modules.iter().any(|(module, text)| module.ends_with(&path) && has_items(text))
        })
    };
    let is_name = |word: &&str| {
        let is_test_name = word.matches('_').count() >= 3 && *word == word.to_lowercase();
        word.chars().all(|c| c.is_ascii_alphanumeric() || "_:".contains(c))
            && (word.contains("::") || is_test_name)
    };
    let mut problems = Vec::new();
    for (page, text) in pages() {
        let words = text.split('`').skip(1).step_by(2).flat_map(str::split_whitespace);
        for word in words.filter(is_name) {
            if !exists(&word.split("::").collect::<Vec<_>>()) {
                problems.push(format!("{page}: there is no {word}"));
            }
        }
    }
    assert!(!exists(&["monitor", "service", &["group", "tests"].join("_")]));
    none(problems);
}
