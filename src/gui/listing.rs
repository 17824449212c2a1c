//! Lists the current and past contents of a folder, and the versions of a file.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use axum::Json;
use serde_json::{Value, json};
use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

use super::app::Shared;
use super::failure::{Answer, Failure};
use super::mounts::Target;
use super::params::{Params, encode, readable};
use super::sizes::{self, Measured};
use okapifs_runtime::clock::timestamp;
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};
use okapifs_tools::restore::{self, LastState, Snapshot, Version};

/// The number of entries per page. All names are read and sorted. When they are sorted by name,
/// attributes are fetched for only this many, because each may need a query to the monitors.
const PAGE_ENTRIES: usize = 200;

/// The snapshots that cannot be compared within this time are all listed.
const COMPARING_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq)]
enum Order {
    Name,
    Size,
    Time,
}

/// Selects the entries to list.
struct Page {
    /// A substring that the names must contain, [`folded`].
    part: String,
    only_folders: bool,
    order: Order,
    is_descending: bool,
    from: usize,
    /// Empty if the folder has not been measured, and in the history.
    sizes: Measured,
}

/// The part of an entry that is needed to sort it.
struct Row {
    name: OsString,
    is_folder: bool,
    /// The size or the time, depending on the order. Entries of equal rank are sorted by name.
    rank: i128,
}

impl Page {
    fn new(params: &Params) -> Result<Self, Failure> {
        let order = match params.text("sort").as_deref() {
            None | Some("name") => Order::Name,
            Some("size") => Order::Size,
            Some("time") => Order::Time,
            Some(_) => return Err(Failure::malformed("write name, size or time after sort=")),
        };
        Ok(Self {
            part: folded(params.text("match").unwrap_or_default().trim().as_ref()),
            only_folders: params.has("folders"),
            order,
            is_descending: params.has("descending"),
            from: params.number("from")?,
            sizes: Measured::default(),
        })
    }

    fn matches(&self, name: &OsStr, is_folder: bool) -> bool {
        (is_folder || !self.only_folders)
            && (self.part.is_empty() || folded(name).contains(&self.part))
    }

    /// Reads and ranks the matching entries of a folder. Each entry is ranked as soon as its name
    /// is read, because the kernel then fetches the attributes together with the next names.
    fn rows(&self, target: &Target, dir: &Dir) -> Result<Vec<Row>, Failure> {
        let (mut rows, mut ranked) = (Vec::new(), Ok(()));
        dir.each_name(|name, is_folder| {
            if ranked.is_ok() && target.is_awaited() && self.matches(name, is_folder) {
                let row = |rank| Row { name: name.to_owned(), is_folder, rank };
                ranked = self.rank(dir, name.as_ref()).map(|rank| rows.push(row(rank)));
            }
        })?;
        ranked?;
        Ok(rows)
    }

    fn rank(&self, dir: &Dir, way: &Path) -> Result<i128, PathError> {
        if self.order == Order::Name {
            return Ok(0);
        }
        Ok(match restore::if_shown(dir.metadata(way))? {
            Some(found) if self.order == Order::Time => {
                i128::from(found.mtime()) * 1_000_000_000 + i128::from(found.mtime_nsec())
            }
            Some(found) if found.is_file() => found.len().into(),
            Some(found) if found.is_dir() => self.sizes.get(way).map_or(0, |it| it.bytes.into()),
            _ => 0,
        })
    }

    /// Builds the page, with folders first. An entry is omitted if `describe` finds that it is gone
    /// or that this user may not access it.
    fn of(
        &self,
        mut rows: Vec<Row>,
        describe: impl Fn(&OsStr) -> Result<Value, PathError>,
    ) -> Result<Value, Failure> {
        let sign = if self.is_descending { -1 } else { 1 };
        rows.sort_by_cached_key(|row| {
            (!row.is_folder, sign * row.rank, natural(&folded(&row.name)))
        });
        if self.is_descending && self.order == Order::Name {
            rows.chunk_by_mut(|a, b| a.is_folder == b.is_folder).for_each(<[Row]>::reverse);
        }
        let mut entries = Vec::new();
        for row in rows.iter().skip(self.from).take(PAGE_ENTRIES) {
            entries.extend(restore::if_shown(describe(&row.name))?);
        }
        Ok(json!({ "total": rows.len(), "page": PAGE_ENTRIES, "entries": entries }))
    }
}

/// Returns a name in lower case and without accents, however they were encoded.
fn folded(name: &OsStr) -> String {
    name.to_string_lossy().to_lowercase().nfd().filter(|it| !is_combining_mark(*it)).collect()
}

/// Returns a sort key that puts `2` before `10`, by prefixing each number with its length.
fn natural(name: &str) -> Vec<u8> {
    let mut key = Vec::with_capacity(name.len() + 4);
    for run in name.as_bytes().chunk_by(|a, b| a.is_ascii_digit() == b.is_ascii_digit()) {
        let significant = &run[run.iter().take_while(|byte| **byte == b'0').count()..];
        if run[0].is_ascii_digit() {
            key.extend([b'0', u8::try_from(significant.len()).unwrap_or(u8::MAX)]);
        }
        key.extend(significant);
    }
    key
}

pub(super) async fn dir(app: Shared, params: Params) -> Answer {
    let page = Page::new(&params)?;
    let (at, is_gone) = (params.text("at"), params.has("gone"));
    let sizes = app.sizes.of(&params.path()?);
    let list = move |target: &Target| match at {
        Some(at) => as_it_was(target, &at, &page),
        None if is_gone => gone(target, &page),
        None => live(target, &Page { sizes, ..page }),
    };
    let mut answer = app.mounts.at(params.path()?, list).await?;
    answer["changes"] = app.long_changes.near(&params.path()?);
    Ok(Json(answer))
}

pub(super) async fn folder_sizes(app: Shared, params: Params) -> Answer {
    app.sizes.measure(&app.mounts, params.path()?).await
}

fn live(target: &Target, page: &Page) -> Result<Value, Failure> {
    let dir = target.open(&target.path)?;
    page.of(page.rows(target, &dir)?, |name| {
        let mut entry = entry(target, name, &dir, name.as_ref())?;
        if let Some(total) = page.sizes.get(Path::new(name)).filter(|_| entry["kind"] == "dir") {
            entry["usage"] = sizes::describe(total);
        }
        Ok(entry)
    })
}

fn as_it_was(target: &Target, at: &str, page: &Page) -> Result<Value, Failure> {
    if let Some(last) = target.last_state(Some(at), 1)? {
        return last_state(target, &last, page);
    }
    let (above, way) = target.find(Some(at))?;
    let (then, now) = (above.dir(way)?, if_there(target.open(&target.path))?);
    page.of(page.rows(target, &then)?, |name| {
        let changed =
            now.as_ref().map(|now| if_there(restore::is_changed(&then, now, name.as_ref())));
        let mut entry = entry(target, name, &then, name.as_ref())?;
        entry["at"] = at.into();
        entry["since"] = match changed.transpose()?.flatten() {
            None => "deleted".into(),
            Some(true) => "changed".into(),
            Some(false) => Value::Null,
        };
        Ok(entry)
    })
}

fn last_state(target: &Target, last: &LastState, page: &Page) -> Result<Value, Failure> {
    let (mut rows, mut sources) = (Vec::new(), HashMap::new());
    for (path, dir, snapshot) in last.entries().skip(1) {
        let (name, is_folder) = (path.as_os_str(), dir.metadata(path)?.is_dir());
        if page.matches(name, is_folder) {
            rows.push(Row { name: name.to_owned(), is_folder, rank: page.rank(dir, path)? });
            sources.insert(name, (dir, snapshot));
        }
    }
    page.of(rows, |name| {
        let (dir, snapshot) = sources[name];
        deleted_entry(target, name, (dir, name.as_ref()), snapshot)
    })
}

fn gone(target: &Target, page: &Page) -> Result<Value, Failure> {
    let removed = restore::removed_from(&target.path, &|path| target.open(path))?.entries;
    let mut rows = Vec::new();
    for (name, (place, snapshot)) in removed.iter().filter(|(name, _)| page.matches(name, false)) {
        // This list shows when an entry was last seen instead of its modification time.
        let rank = match page.order {
            Order::Time => timestamp(snapshot.made).seconds.into(),
            _ => page.rank(&place.dir, &place.way(Some(snapshot)))?,
        };
        rows.push(Row { name: name.clone(), is_folder: false, rank });
    }
    page.of(rows, |name| {
        let (place, snapshot) = &removed[name];
        let way = place.way(Some(snapshot));
        let mut entry = deleted_entry(target, name, (&place.dir, &way), snapshot)?;
        entry["seen"] = timestamp(snapshot.made).seconds.into();
        Ok(entry)
    })
}

fn deleted_entry(
    target: &Target,
    name: &OsStr,
    (dir, way): (&Dir, &Path),
    snapshot: &Snapshot,
) -> Result<Value, PathError> {
    let mut entry = entry(target, name, dir, way)?;
    entry["at"] = snapshot.name.as_str().into();
    entry["since"] = "deleted".into();
    Ok(entry)
}

/// Describes the entry `name` of the target folder. `way` is the entry's path relative to `dir`.
fn entry(target: &Target, name: &OsStr, dir: &Dir, way: &Path) -> Result<Value, PathError> {
    let found = dir.metadata(way)?;
    let (kind, leads_to) = match found.file_type() {
        kind if kind.is_dir() => ("dir", None),
        kind if kind.is_file() => ("file", None),
        kind if kind.is_symlink() => ("link", Some(readable(dir.read_link(way)?.as_os_str()))),
        _ => ("other", None),
    };
    Ok(json!({
        "name": readable(name),
        "path": encode(target.path.join(name)),
        "kind": kind,
        "target": leads_to,
        "size": found.len(),
        "mtime": found.mtime(),
    }))
}

pub(super) async fn versions(app: Shared, params: Params) -> Answer {
    let list = |target: &Target| {
        let versions = restore::versions(&target.path, &|path| target.open(path))?;
        Ok(Json(versions.iter().map(Version::json).collect()))
    };
    app.mounts.at(params.path()?, list).await
}

/// Lists the snapshots that contain a folder, which may have been deleted since. An automatic one is
/// left out if the next shows the same tree.
pub(super) async fn snapshots(app: Shared, params: Params) -> Answer {
    let told = |snapshot: Snapshot| {
        let (time, automatic) = (timestamp(snapshot.made).seconds, snapshot.is_automatic());
        json!({ "name": snapshot.name, "time": time, "automatic": automatic })
    };
    let list = move |target: &Target| {
        let versions = restore::versions(&target.path, &|path| target.open(path))?;
        let deadline = Instant::now() + COMPARING_TIME;
        let (mut distinct, mut next) = (Vec::new(), None);
        for snapshot in versions.into_iter().rev().filter_map(|version| version.snapshot) {
            let digest = digest_at(target, &snapshot, deadline);
            if digest.is_none() || digest != next || !snapshot.is_automatic() {
                distinct.push(told(snapshot));
            }
            next = digest;
        }
        Ok(Json(distinct.into_iter().rev().collect()))
    };
    app.mounts.at(params.path()?, list).await
}

/// Returns a hash of the names and change times in a folder's tree, if all can be read in time.
fn digest_at(target: &Target, snapshot: &Snapshot, deadline: Instant) -> Option<u64> {
    let in_time = || (Instant::now() < deadline).then_some(());
    in_time()?;
    let (dir, top) = target.find(Some(&snapshot.name)).ok()?;
    let (mut hasher, mut left) = (DefaultHasher::new(), vec![top.clone()]);
    while let Some(way) = left.pop() {
        in_time()?;
        let found = dir.metadata(&way).ok()?;
        (way.strip_prefix(&top).ok()?, found.len(), found.ctime(), found.ctime_nsec())
            .hash(&mut hasher);
        if found.is_dir() {
            left.extend(dir.dir(&way).ok()?.names().ok()?.iter().map(|(name, _)| way.join(name)));
        }
    }
    Some(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_sorted_by_their_value() {
        let names = [".x", "0", "9", "a", "a2", "a2b", "a003", "a10", "ab"];
        assert!(names.map(natural).is_sorted_by(|one, next| one < next));
    }
}
