//! Tests of the metrics that a cluster reports to Prometheus and to its operators.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::common::cluster::{Cluster, OKAPIFS, send, success, text};
use crate::common::files::Random;
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    writes_show_up_in_metrics_and_top,
    alert_rules_and_the_dashboard_use_only_existing_metrics,
    a_file_is_kept_for_node_exporter,
    the_rules_do_not_believe_a_stale_file
];

const SOON: Duration = Duration::from_secs(30);

/// The value of a figure; 0 if there is none.
fn value(page: &str, figure: &str) -> f64 {
    let found = page.lines().find_map(|line| line.strip_prefix(figure)?.strip_prefix(' '));
    found.map_or(0.0, |value| value.parse().expect("a number"))
}

fn writes_show_up_in_metrics_and_top() {
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, content) = (cluster.mnt(), Random::new(5).bytes(3 << 20));
    fs::write(mnt.join("file"), &content).expect("written");
    cluster.sync();
    // Other mounts may have written, too, but not to this one.
    let at = mnt.display();
    let of_mount =
        |page: &str, name: &str| value(page, &format!("okapifs_{name}{{unit=\"{at}\"}}"));
    let page = text(&cluster.okapifs(&["metrics"]));
    assert!(of_mount(&page, "written_bytes_total") >= 3e6, "{page}");
    let writes =
        format!("okapifs_fuse_request_duration_seconds_count{{unit=\"{at}\",op=\"write\"}}");
    assert!(value(&page, &writes) >= 1.0, "{page}");
    assert!(page.contains("okapifs_health_status "), "{page}");
    for name in ["server-1", "server-2", "server-3"] {
        assert!(page.contains(&format!("okapifs_server_up{{server=\"{name}\"}} ")), "{page}");
    }

    let mut top = Command::new(OKAPIFS);
    top.args(["top", "-n", "30", "--cluster"]).arg(cluster.root()).stdout(Stdio::piped());
    let mut watching = top.spawn().expect("it can be run");
    let shown = std::io::BufReader::new(watching.stdout.take().expect("piped"));
    let written = std::thread::scope(|scope| {
        let (stop, stopped) = std::sync::mpsc::channel::<()>();
        let mnt = &mnt;
        scope.spawn(move || {
            while stopped.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                fs::write(mnt.join("other"), "again").expect("written");
            }
        });
        let mut lines = std::io::BufRead::lines(shown).map_while(Result::ok);
        let written = lines.any(|line| line.split_whitespace().any(|word| word == "write"));
        drop(stop);
        written
    });
    watching.kill().expect("killed");
    watching.wait().expect("it ends");
    assert!(written, "`top` did not show a write");
}

fn alert_rules_and_the_dashboard_use_only_existing_metrics() {
    need(&["promtool"]);
    let cluster = Cluster::new(3, 2, 1);
    success(Command::new(OKAPIFS).args(["volume", "set", "--quota", "1G"]).arg(cluster.mnt()));
    let page = cluster.scratch().join("page");
    fs::write(&page, text(&cluster.okapifs(&["metrics"]))).expect("written");
    let checked = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(fs::File::open(&page).expect("there"))
        .output()
        .expect("it can be run");
    assert!(checked.status.success() && text(&checked).trim().is_empty(), "{}", text(&checked));

    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/monitoring");
    success(Command::new("promtool").args(["check", "rules"]).arg(docs.join("alerts.yml")));
    let page = fs::read_to_string(page).expect("read");
    let told: BTreeSet<&str> = names(&page).collect();
    for file in ["alerts.yml", "dashboard.json"] {
        let text = fs::read_to_string(docs.join(file)).expect("read");
        let unknown: Vec<&str> = names(&text).filter(|name| !told.contains(name)).collect();
        assert!(unknown.is_empty(), "{file} names {unknown:?}");
    }
}

/// All that begins like one of our names.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let starts = text.match_indices("okapifs_").map(|(at, _)| &text[at..]);
    starts.map(|rest| rest.split(|c: char| !c.is_alphanumeric() && c != '_').next().expect("one"))
}

fn a_file_is_kept_for_node_exporter() {
    let cluster = Cluster::new(3, 2, 1);
    let file = cluster.scratch().join("okapifs.prom");
    let agent = cluster.root().join("agent/agent.toml");
    cluster.down();
    let settings = fs::read_to_string(&agent).expect("read");
    fs::write(&agent, format!("{settings}metrics = {file:?}\n")).expect("written");
    cluster.up();
    // The first one may be from before the monitors had a leader.
    wait_for("the file has everything", SOON, || {
        let page = fs::read_to_string(&file).ok()?;
        let parts = ["okapifs_build_info{unit=\"server-1\"", "okapifs_health_status "];
        parts.iter().all(|part| page.contains(part)).then_some(())
    });

    // A directory in the place of the temporary file makes writing fail.
    let obstacle = file.with_extension("prom.tmp");
    cluster.kill_agent();
    fs::create_dir(&obstacle).expect("made");
    cluster.up();
    wait_for("a file that cannot be replaced is removed", SOON, || (!file.exists()).then_some(()));
    fs::remove_dir(&obstacle).expect("removed");

    cluster.kill_agent();
    cluster.up();
    wait_for("the file is back", SOON, || file.exists().then_some(()));
    send(cluster.agent_pid(), libc::SIGTERM);
    wait_for("an agent that ends removes it", SOON, || (!file.exists()).then_some(()));
    cluster.down();
    cluster.up();
    wait_for("the file is back", SOON, || file.exists().then_some(()));
    cluster.kill_agent();
    cluster.down();
    assert!(!file.exists(), "`down` leaves the file of a killed agent");
}

fn the_rules_do_not_believe_a_stale_file() {
    need(&["promtool"]);
    let cases = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/alerts.yml");
    success(Command::new("promtool").args(["test", "rules"]).arg(cases));
}
