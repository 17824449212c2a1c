//! Lists the load of all machines by program, user, machine or file.

use anyhow::bail;
use serde_json::{Value, json};

use super::local_mounts::LocalMounts;
use super::{File, ask, cells, name};
use crate::admin::{Admin, unexpected};
use okapifs_protocol::wire::activity::{
    Grouping, LoadRow, Locations, Program, Request, Response, Source,
};
use okapifs_text::print;

pub struct Top {
    by: Grouping,
    rows: Vec<LoadRow>,
    locations: Locations,
}

pub fn grouping(text: &str) -> anyhow::Result<Grouping> {
    Ok(match text {
        "program" => Grouping::Program,
        "user" => Grouping::User,
        "machine" => Grouping::Machine,
        "file" => Grouping::File,
        _ => bail!("write program, user, machine or file"),
    })
}

impl Top {
    /// The first call makes the mounts count, and their first reports arrive a second later.
    pub async fn of(admin: &Admin, by: Grouping) -> anyhow::Result<Self> {
        let Response::Top(rows, mut locations) = ask(admin, Request::Top(by)).await? else {
            return Err(unexpected());
        };
        LocalMounts::new(admin.cluster()).decrypt(&mut locations).await;
        Ok(Self { by, rows, locations })
    }

    /// Returns a heading and the rows.
    pub fn table(&self) -> Vec<Vec<String>> {
        let (first, last): (&[&str], &[&str]) = match self.by {
            Grouping::Program => (&["MACHINE", "USER", "PROGRAM"], &["LAST FILE"]),
            Grouping::User => (&["USER"], &["LAST FILE"]),
            Grouping::Machine => (&["MACHINE"], &["LAST FILE"]),
            Grouping::File => (&["FILE"], &[]),
        };
        let heading =
            cells(&[first, &["READ/S", "WRITTEN/S", "SYNCS/S", "OTHER/S"], last].concat());
        let rate =
            |bytes: u64| if bytes == 0 { "0".into() } else { format!("{}/s", print::bytes(bytes)) };
        let rows = self.rows.iter().map(|LoadRow { source, file, load }| {
            let mut row = self.label(source);
            row.resize(first.len(), String::new());
            row.extend([load.read_bytes, load.written_bytes].map(rate));
            row.extend([load.syncs, load.other_calls].map(|calls| calls.to_string()));
            row.extend(file.map(|ino| File::of(ino, &self.locations).text()));
            row.resize(heading.len(), String::new());
            row
        });
        [heading.clone()].into_iter().chain(rows).collect()
    }

    fn label(&self, source: &Source) -> Vec<String> {
        let user = |uid: Option<u32>| uid.map_or("(unknown)".to_owned(), |uid| uid.to_string());
        match source {
            Source::Program { machine, program } => {
                vec![name(machine), user(program.uid), program_text(program)]
            }
            Source::User(uid) => vec![user(*uid)],
            Source::Machine(machine) => vec![name(machine)],
            Source::File(ino) => vec![File::of(*ino, &self.locations).text()],
            Source::Janitor => cells(&["(janitor)"]),
            Source::ShardMoves => cells(&["(shard moves)"]),
            Source::Other => cells(&["(other)"]),
        }
    }

    pub fn json(&self) -> Value {
        let rows = self.rows.iter().map(|LoadRow { source, file, load }| {
            let mut object = match source {
                Source::Program { machine, program: Program { name, uid, pid, processes } } => {
                    json!({
                        "kind": "program", "machine": machine, "uid": uid,
                        "program": name, "pid": pid, "processes": processes,
                    })
                }
                Source::User(uid) => json!({ "kind": "user", "uid": uid }),
                Source::Machine(machine) => json!({ "kind": "machine", "machine": machine }),
                Source::File(_) => json!({ "kind": "file" }),
                Source::Janitor => json!({ "kind": "janitor" }),
                Source::ShardMoves => json!({ "kind": "shard-moves" }),
                Source::Other => json!({ "kind": "other" }),
            };
            object["per_second"] = json!({
                "read_bytes": load.read_bytes, "written_bytes": load.written_bytes,
                "transfers": load.transfers, "syncs": load.syncs, "other_calls": load.other_calls,
            });
            file.iter().for_each(|ino| File::of(*ino, &self.locations).add_to(&mut object));
            object
        });
        json!({ "rows": Value::from_iter(rows) })
    }
}

fn program_text(program: &Program) -> String {
    match (&program.name, program.pid, program.processes) {
        (Some(text), Some(pid), ..=1) => format!("{} ({pid})", name(text)),
        (Some(text), Some(pid), count) => format!("{} ({pid} and {} more)", name(text), count - 1),
        _ => "(unknown)".to_owned(),
    }
}
