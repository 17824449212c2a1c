//! Detects import cycles between source files.
//!
//! Files in a cycle can only be understood together. Small cycles are natural, for example between
//! a type and the code that builds it. A large cycle leaves a reader no place to start.

use std::collections::{BTreeMap, BTreeSet};

use super::{Source, none, sources, top_level};

/// So many files may import one another.
const CIRCLE_MAX: usize = 3;

/// A module: the file that holds it, all that it imports, and what it only hands on (`pub use`):
/// the face of a folder needs nothing of what is behind it.
struct Module<'a> {
    file: &'a str,
    names: Vec<String>,
    handed_on: Vec<String>,
}

/// Modules by their path, `["client", "fs"]` say.
type Modules<'a> = BTreeMap<Vec<&'a str>, Module<'a>>;

fn modules(sources: &[Source]) -> Modules<'_> {
    let module = |source| {
        let (names, handed_on) = used(source);
        (path(source), Module { file: &source.path, names, handed_on })
    };
    sources.iter().map(module).collect()
}

/// The path of the module that a file holds.
fn path(source: &Source) -> Vec<&str> {
    let path = source.path.trim_end_matches(".rs").trim_end_matches("/mod");
    path.split('/').filter(|part| !["lib", "main"].contains(part)).collect()
}

/// All that the `use` items of a text name, in full: `a::{b, c::d as e}` names `a::b` and
/// `a::c::d`. Those of `pub use` come second.
fn used(source: &Source) -> (Vec<String>, Vec<String>) {
    let text: String = source.shipped_code().flat_map(|(_, line)| [line.trim(), " "]).collect();
    let (mut names, mut handed_on) = (Vec::new(), Vec::new());
    for (at, _) in text.match_indices("use ") {
        if at > 0 && !text[..at].ends_with([' ', ';', '}']) {
            continue;
        }
        let item = text[at + "use ".len()..].split(';').next().expect("the first part");
        let before = text[..at].trim_end();
        let is_public = before.ends_with("pub") || before.ends_with(')');
        expand("", item.trim(), if is_public { &mut handed_on } else { &mut names });
    }
    (names, handed_on)
}

fn expand(before: &str, item: &str, names: &mut Vec<String>) {
    match item.split_once('{') {
        Some((path, group)) => {
            let before = format!("{before}{path}");
            for part in top_level(group) {
                expand(&before, part.trim(), names);
            }
        }
        None if item.is_empty() => {}
        None => {
            let name = item.split(" as ").next().expect("the first part");
            names.push(format!("{before}{}", name.trim()));
        }
    }
}

/// The files in which the names that a module imports are defined.
fn imports<'a>(modules: &Modules<'a>, from: &[&str]) -> BTreeSet<&'a str> {
    let names = modules[from].names.iter();
    names.filter_map(|name| defined(modules, from, name, 3)).collect()
}

/// The file in which a name is defined. Names that a module only hands on are followed.
fn defined<'a>(modules: &Modules<'a>, from: &[&str], name: &str, depth: usize) -> Option<&'a str> {
    let mut at = from.to_vec();
    let mut rest = name.split("::").peekable();
    match *rest.peek()? {
        "crate" => at.truncate(1),
        "super" | "self" => {}
        child if modules.contains_key(&[from, &[child]].concat()) => {}
        _ => return None,
    }
    while let Some(part) = rest.next_if(|part| ["crate", "self", "super"].contains(part)) {
        if part == "super" {
            at.pop();
        }
    }
    while let Some(part) = rest.next_if(|part| modules.contains_key(&[&at[..], &[*part]].concat()))
    {
        at.push(part);
    }
    let module = modules.get(&at)?;
    let handed_on = rest.next().filter(|_| depth > 0).and_then(|item| {
        let all = module.names.iter().chain(&module.handed_on);
        let mut names = all.filter(|name| name.rsplit("::").next() == Some(item));
        names.find_map(|name| defined(modules, &at, name, depth - 1))
    });
    Some(handed_on.unwrap_or(module.file))
}

/// Circles of files that import one another.
fn circles<'a>(imports: &BTreeMap<&'a str, BTreeSet<&'a str>>) -> BTreeSet<Vec<&'a str>> {
    let reached = |from: &'a str| {
        let (mut seen, mut next) = (BTreeSet::new(), vec![from]);
        while let Some(file) = next.pop() {
            next.extend(imports[file].iter().filter(|import| seen.insert(**import)));
        }
        seen
    };
    let reach: BTreeMap<_, _> = imports.keys().map(|file| (*file, reached(file))).collect();
    let circle = |(file, from_here): (&&str, &BTreeSet<&'a str>)| {
        let comes_back = |other: &&&str| reach[**other].contains(file);
        from_here.iter().filter(comes_back).copied().collect::<Vec<_>>()
    };
    reach.iter().map(circle).filter(|circle| circle.len() > 1).collect()
}

/// Returns the imports between the groups to which `group` assigns the files.
fn imports_by<'a>(
    sources: &'a [Source],
    group: impl Fn(&'a str) -> &'a str,
) -> BTreeMap<&'a str, BTreeSet<&'a str>> {
    let modules = modules(sources);
    let mut imported = BTreeMap::<_, BTreeSet<_>>::new();
    for (path, module) in &modules {
        let (own, files) = (group(module.file), imports(&modules, path));
        let others = files.into_iter().map(&group).filter(|other| *other != own);
        imported.entry(own).or_default().extend(others);
    }
    imported
}

/// The client is exempt: its folders are the subjects of one filesystem, and they share its state.
#[test]
fn no_folders_import_one_another() {
    let mut sources = sources();
    sources.retain(|source| source.crate_name() != "client");
    let mut imports = imports_by(&sources, |file| {
        file.match_indices('/').nth(1).map_or(file, |(end, _)| &file[..end])
    });
    // A file at the top of a crate may join its folders.
    imports.iter_mut().filter(|(name, _)| name.ends_with(".rs")).for_each(|(_, to)| to.clear());
    none(circles(&imports).iter().map(|circle| circle.join(" and ")).collect());
}

#[test]
fn few_files_import_one_another() {
    let sources = sources();
    let circles = circles(&imports_by(&sources, |file| file));
    let large = circles.into_iter().filter(|circle| circle.len() > CIRCLE_MAX);
    none(
        large.map(|c| format!("{} files import one another: {}", c.len(), c.join(", "))).collect(),
    );
}

#[test]
fn imports_are_followed_to_where_a_name_is_defined() {
    let file = |path: &str, text: &str| Source { path: path.to_owned(), text: text.to_owned() };
    let files = [
        file("a/lib.rs", "mod b;\npub use b::{\n    One, Two as Three,\n};\n"),
        file("a/b.rs", "use super::c::four;\nuse std::fmt;\n"),
        file("a/c.rs", "use crate::{self as a, One};\n#[cfg(test)]\nmod tests { use super::*; }\n"),
    ];
    let modules = modules(&files);
    let found = |from: &[&str]| imports(&modules, from).into_iter().collect::<Vec<_>>();
    assert!(found(&["a"]).is_empty(), "it is the face of the crate");
    assert_eq!(found(&["a", "b"]), ["a/c.rs"]);
    assert_eq!(found(&["a", "c"]), ["a/b.rs", "a/lib.rs"]);
    let imports = [("a", "b"), ("b", "c"), ("c", "b")];
    let imports = imports.map(|(file, import)| (file, [import].into())).into();
    assert_eq!(circles(&imports), [vec!["b", "c"]].into());
}
