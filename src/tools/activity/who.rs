//! Lists the locks, writers and waiting programs of all machines.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use serde_json::{Value, json};

use super::local_mounts::LocalMounts;
use super::resolve::{Found, Resolver};
use super::{File, ask, cells, name};
use crate::admin::{Admin, payload};
use okapifs_protocol::types::{Ino, LockMode, LockRange, SessionId};
use okapifs_protocol::wire::activity::{
    Call, Location, Mount, Process, ProcessState, Request, Response, Scope, Use, UseKind, WhoPage,
};
use okapifs_protocol::wire::admin::counted;
use okapifs_text::path::quoted;
use okapifs_text::print;

/// All pages of an answer.
pub struct Who(WhoPage);

impl Who {
    /// Asks about one file, one tree, or all files.
    pub async fn of(admin: &Admin, file: Option<&Path>) -> anyhow::Result<Self> {
        let mounts = &LocalMounts::new(admin.cluster());
        let mut who = match file {
            Some(file) => Self::of_file(Resolver { admin, mounts }, file).await?,
            None => Self::ask(admin, Scope::All).await?,
        };
        mounts.decrypt(&mut who.0.locations).await;
        Ok(who)
    }

    async fn of_file(resolver: Resolver<'_>, file: &Path) -> anyhow::Result<Self> {
        let (admin, shown) = (resolver.admin, quoted(file));
        match resolver.resolve(file).await? {
            Found::File { entry, dir } if resolver.is_directory(entry.ino).await? => {
                Ok(Self::ask(admin, Scope::All).await?.below(entry.ino, dir))
            }
            Found::File { entry, dir } => {
                Self::ask(admin, Scope::File { ino: entry.ino, dir }).await
            }
            Found::Missing { dir } => {
                let who = Self::ask(admin, Scope::File { ino: dir, dir }).await?;
                let is_delegated =
                    who.0.stored.iter().any(|(_, it)| it.kind == UseKind::Delegation);
                ensure!(
                    is_delegated,
                    "{shown} does not exist, or is in a snapshot: run `okapifs who` without a file to see all"
                );
                print::note(format_args!(
                    "the monitors do not know {shown}, but its directory's holder may have created it"
                ));
                Ok(who)
            }
            Found::Encrypted(volume) => {
                print::note(format_args!(
                    "no local mount translates the encrypted name {shown}, so this covers its whole volume"
                ));
                Ok(Self::ask(admin, Scope::All).await?.only(|_, it| it.volume == volume))
            }
        }
    }

    /// Keeps the rows about a directory's tree, and about the parent in which its lookup waits.
    fn below(self, top: Ino, parent: Ino) -> Self {
        if top == Ino::ROOT {
            return self;
        }
        let lacks_path = |ino: Ino| self.0.locations.get(&ino).is_none_or(|it| it.path.is_none());
        if self.rows().iter().any(|(_, row)| lacks_path(row.ino)) {
            print::note("files without a known path are omitted; `okapifs who` shows all");
        }
        self.only(|ino, it| {
            ino == top || ino == parent || it.path.iter().flatten().any(|name| name.dir == top)
        })
    }

    fn only(mut self, is_meant: impl Fn(Ino, &Location) -> bool) -> Self {
        let WhoPage { stored, mounts, locations, .. } = &mut self.0;
        locations.retain(|ino, location| is_meant(*ino, location));
        stored.retain(|(_, row)| locations.contains_key(&row.ino));
        for usage in mounts.values_mut().flat_map(|mount| &mut mount.usage) {
            usage.uses.retain(|row| locations.contains_key(&row.ino));
        }
        self
    }

    pub async fn ask(admin: &Admin, scope: Scope) -> anyhow::Result<Self> {
        let mut all = *payload!(ask(admin, Request::Who(scope)).await?, Response::Who)?;
        while let Some(first) = all.next {
            let page =
                payload!(ask(admin, Request::Who(Scope::From(first))).await?, Response::Who)?;
            all.stored.extend(page.stored);
            all.locations.extend(page.locations);
            all.next = page.next;
        }
        Ok(Self(all))
    }

    /// Returns the rows, with the longest wait first.
    ///
    /// A mount's answer replaces its stored locks on the files for which it lists any. The stored
    /// locks of a delegated file are outdated, so they appear only if the answer may lack that
    /// file.
    pub(crate) fn rows(&self) -> Vec<(&Mount, &Use)> {
        let (mut rows, mut locked) = (Vec::new(), BTreeSet::<(SessionId, Ino)>::new());
        for (session, mount) in &self.0.mounts {
            for row in mount.usage.iter().flat_map(|usage| &usage.uses) {
                locked.extend(
                    matches!(row.kind, UseKind::Lock { .. }).then_some((*session, row.ino)),
                );
                rows.push((mount, row));
            }
        }
        let delegations = self.0.stored.iter().filter(|(_, it)| it.kind == UseKind::LockDelegation);
        let delegated = BTreeSet::from_iter(delegations.map(|(_, row)| row.ino));
        for (session, row) in &self.0.stored {
            let Some(mount) = self.0.mounts.get(session) else { continue };
            let is_complete = mount.usage.as_ref().is_some_and(|usage| usage.omitted == 0);
            let is_replaced = locked.contains(&(*session, row.ino))
                || is_complete && delegated.contains(&row.ino);
            if matches!(row.kind, UseKind::Grant | UseKind::Delegation) || !is_replaced {
                rows.push((mount, row));
            }
        }
        rows.sort_by_key(|(_, row)| {
            let waited = if let UseKind::Wait { seconds, .. } = row.kind { seconds } else { 0 };
            (Reverse(waited), row.ino, !matches!(row.kind, UseKind::Lock { .. }))
        });
        rows
    }

    /// Returns a heading and the rows.
    pub fn table(&self) -> Vec<Vec<String>> {
        let rows = self.rows().into_iter().map(|(mount, row)| {
            let program = row.process.as_ref().map(program).unwrap_or_default();
            vec![
                name(&mount.machine),
                program,
                activity(row.kind),
                File::of(row.ino, &self.0.locations).text(),
            ]
        });
        [cells(&["MACHINE", "PROGRAM", "ACTIVITY", "FILE"])].into_iter().chain(rows).collect()
    }

    /// Returns a sentence for each mount whose rows may be incomplete.
    pub fn notes(&self) -> Vec<String> {
        let note = |Mount { machine, seconds_left, usage }: &Mount| match usage {
            None => Some(format!(
                "a mount of {} does not answer; unless it returns, its session and its locks end in {seconds_left} s",
                name(machine)
            )),
            Some(usage) => (usage.omitted > 0).then(|| {
                let rows = counted(usage.omitted, "row");
                // An answer about one file also has rows about its directory.
                let advice = match BTreeSet::from_iter(usage.uses.iter().map(|it| it.ino)).len() {
                    ..=2 => "`fuser -v FILE` there lists all programs",
                    _ => "`okapifs who FILE` asks about one file",
                };
                format!("a mount of {} has omitted {rows}; {advice}", name(machine))
            }),
        };
        self.0.mounts.values().filter_map(note).collect()
    }

    pub fn json(&self) -> Value {
        let rows = self.rows().into_iter().map(|(mount, row)| {
            let mut object = details(row.kind);
            object["machine"] = json!(mount.machine);
            if let Some(Process { pid, state }) = &row.process {
                object["pid"] = json!(pid);
                object["ended"] = json!(*state == ProcessState::Ended);
                if let ProcessState::Running { name, uid } = state {
                    (object["program"], object["uid"]) = (json!(name), json!(uid));
                }
            }
            File::of(row.ino, &self.0.locations).add_to(&mut object);
            object
        });
        let mounts = || self.0.mounts.values();
        let silent = mounts().filter(|mount| mount.usage.is_none());
        let silent =
            silent.map(|it| json!({ "machine": it.machine, "seconds_left": it.seconds_left }));
        let omitted =
            mounts().flat_map(|it| &it.usage).map(|it| it.omitted).fold(0, u64::saturating_add);
        json!({ "rows": Value::from_iter(rows), "silent": Value::from_iter(silent), "omitted": omitted })
    }
}

fn program(Process { pid, state }: &Process) -> String {
    match state {
        ProcessState::Running { name, .. } if name.is_empty() => format!("({pid})"),
        ProcessState::Running { name: program, .. } => format!("{} ({pid})", name(program)),
        ProcessState::Ended => format!("({pid}, ended)"),
        ProcessState::Unknown => format!("({pid})"),
    }
}

fn activity(kind: UseKind) -> String {
    match kind {
        UseKind::Lock { mode, range, count } => {
            let bytes = match range {
                LockRange::WHOLE => "the whole file".to_owned(),
                LockRange { start, end: LockRange::LAST } => format!("bytes {start} to the end"),
                LockRange { start, end } => format!("bytes {start} to {end}"),
            };
            match count {
                1 => format!("holds a {} lock on {bytes}", mode_name(mode)),
                _ => format!("holds {count} locks within {bytes}"),
            }
        }
        UseKind::Wait { call, seconds } => format!("has waited {seconds} s {}", call_names(call).1),
        UseKind::Open { writes: true } => "has the file open for writing".to_owned(),
        UseKind::Open { writes: false } => "has the file open".to_owned(),
        UseKind::Grant => "is writing the file".to_owned(),
        UseKind::Delegation => "is changing the directory".to_owned(),
        UseKind::LockDelegation => "may hold locks".to_owned(),
    }
}

fn details(kind: UseKind) -> Value {
    match kind {
        UseKind::Lock { mode, range: LockRange { start, end }, count } => {
            let end = (end != LockRange::LAST).then_some(end);
            json!({ "kind": "lock", "mode": mode_name(mode), "start": start, "end": end, "count": count })
        }
        UseKind::Wait { call, seconds } => {
            json!({ "kind": "wait", "call": call_names(call).0, "seconds": seconds })
        }
        UseKind::Open { writes } => {
            json!({ "kind": "open", "mode": if writes { "write" } else { "read" } })
        }
        UseKind::Grant => json!({ "kind": "writing" }),
        UseKind::Delegation => json!({ "kind": "changing-directory" }),
        UseKind::LockDelegation => json!({ "kind": "may-hold-locks" }),
    }
}

fn mode_name(mode: LockMode) -> &'static str {
    if mode == LockMode::Exclusive { "write" } else { "read" }
}

/// Returns a call's name in JSON, and the end of the sentence about its wait.
fn call_names(call: Call) -> (&'static str, &'static str) {
    match call {
        Call::Lookup => ("lookup", "for a name or attributes"),
        Call::List => ("list", "for a listing"),
        Call::Open => ("open", "to open or close"),
        Call::Read => ("read", "to read"),
        Call::Write => ("write", "to write"),
        Call::Sync => ("sync", "for an fsync"),
        Call::Change => ("change", "to make a change"),
        Call::Lock(Some(LockMode::Shared)) => ("read-lock", "for a read lock"),
        Call::Lock(Some(LockMode::Exclusive)) => ("write-lock", "for a write lock"),
        Call::Lock(None) => ("lock", "to test or release a lock"),
    }
}
