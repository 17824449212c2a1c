//! Sends every query of the web UI.

use std::io::{Write, read_to_string};
use std::os::unix::net::UnixStream;

use anyhow::Context;
use rustix::process::Signal;

use super::coverage;
use crate::bench::Bench;
use crate::cluster::Cluster;
use crate::command;
use crate::report::Growth::{self, Constant, Linear};

/// `MNT` stands for the mountpoint.
const QUERIES: &[(Growth, &str)] = &[
    (Constant, "about"),
    (Constant, "status"),
    (Constant, "volumes"),
    (Constant, "quotas"),
    (Constant, "events"),
    (Constant, "who"),
    (Constant, "top"),
    (Constant, "traffic"),
    (Constant, "losses?server=server-3"),
    (Constant, "dir?path=MNT/small"),
    // No directory is listed twice, because the mount's cache would hold only the smaller one.
    (Linear, "dir?path=MNT/tree"),
    (Linear, "dir?path=MNT/flat&sort=size"),
    (Constant, "sizes?path=MNT/small"),
    (Constant, "versions?path=MNT/vm/image"),
    (Constant, "snapshots?path=MNT/vm"),
    (Constant, "retention?path=MNT/small/file"),
    (Constant, "progress?path=MNT/small"),
    (Constant, "file?path=MNT/small/file"),
    (Constant, "archive?path=MNT/small&id=1"),
    (Constant, "archive/outcome?id=1"),
];
const CURL: &str = "curl --silent --show-error --fail --noproxy * -b cookies -c cookies";

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    bench.note(coverage::check_routes(&Vec::from_iter(QUERIES.iter().map(|(_, query)| *query))));
    bench.cluster.start("gui")?;
    let link = login_link(&bench.cluster)?;
    let (site, code) = link.trim().split_once("/#").context("the login link has no code")?;
    let login = format!(r#"-H content-type:application/json -d {{"code":"{code}"}}"#);
    bench.cluster.run(&format!("{CURL} {login} {site}/api/v1/session"))?;
    let mountpoint = bench.cluster.dir.join("mnt").display().to_string();
    for (growth, query) in QUERIES {
        let line = format!("{CURL} {site}/api/v1/{}", query.replace("MNT", &mountpoint));
        let measured = bench.measure(&format!("web: {query}"), *growth, |cluster, figures| {
            command::measure(cluster, &line, figures)
        });
        bench.note(measured);
    }
    bench.cluster.stop("gui", Signal::TERM)
}

/// Asks the web UI for root's link. `okapifs gui` finds only a web UI that an agent has started.
fn login_link(cluster: &Cluster) -> anyhow::Result<String> {
    let pid = cluster.pids("gui")?.pop().context("the web UI is not running")?;
    let mut socket = UnixStream::connect(cluster.root().join(format!("run/{pid}.link")))?;
    socket.write_all(&0_u32.to_le_bytes())?;
    Ok(read_to_string(socket)?)
}
