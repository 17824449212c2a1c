//! Surveys and temporary snapshots, while leaders are replaced.

use std::collections::BTreeSet;

use super::wait_until_all_vote;
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::mirrors;
use okapifs_protocol::wire::survey::{Cursor, Row, Step, Survey};
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::world;

#[test]
fn a_survey_lists_every_change_once_although_each_page_has_another_leader() {
    scenario(Shape { monitors: 3, ..Shape::SMALL }, async |cluster| {
        wait_until_all_vote(cluster).await;
        let (writer, reader) = (Files::on(cluster, 1), Files::on(cluster, 2));
        let dir = writer.mkdir("dir").await.unwrap();
        let names = BTreeSet::from_iter((0..120).map(|number| format!("{number:0>250}")));
        for version in ["_old", "_new"] {
            // These writes are not synced.
            for name in &names {
                writer.write(&format!("dir/{name}"), version.as_bytes()).await.unwrap();
            }
            let request = mirrors::Request::Snapshot { directory: dir, name: version.to_owned() };
            cluster.admin.change(Request::Mirror(request)).await.unwrap();
        }
        let all = cluster.newest(|state| query::snapshots(state, VolumeId::ROOT).unwrap());
        let [from, to] =
            ["_old", "_new"].map(|name| all.iter().find(|it| it.name == name).unwrap().id);
        let survey = Survey::Changed { top: Ino::ROOT, from, to: to.op };

        let (mut next, mut pages, mut changed) = (Some(Cursor::default()), 0, Vec::new());
        while let Some(cursor) = next {
            let leader = world::get().marks.last(LEADS).unwrap();
            let asked =
                reader.call(move |fs| async move { fs.survey(Step { survey, cursor }).await });
            let page = Fault::new(Kind::Kill, &[&leader]).during(cluster, asked).await.unwrap();
            changed.extend(page.rows.into_iter().filter_map(|row| match row {
                Row::Changed { name, .. } => String::from_utf8(name?.bytes).ok(),
                other => panic!("{other:?}"),
            }));
            (next, pages) = (page.next, pages + 1);
            wait_until_all_vote(cluster).await;
        }
        changed.sort();
        assert!(pages >= 3 && changed == Vec::from_iter(names), "{pages} pages: {changed:?}");
    });
}
