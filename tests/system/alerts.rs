//! Tests notifications, with the scripts from the manual.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::Value;

use crate::common::cluster::{Cluster, text};
use crate::common::mounts::shell;
use crate::common::nodes::SLOW;
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_until;

tests![each_new_problem_is_mailed_despite_a_typo, the_webhook_gets_the_whole_status];

/// Installs the manual's script that contains `old`, with `new` in its place.
fn install(cluster: &Cluster, old: &str, new: &str) {
    let mut blocks = include_str!("../../docs/monitoring.md").split("```");
    let script = blocks.find_map(|block| block.strip_prefix("sh\n").filter(|it| it.contains(old)));
    let program = cluster.scratch().join("notify");
    fs::write(&program, script.expect("it is in the manual").replace(old, new)).expect("written");
    shell(cluster.scratch(), "chmod +x notify");
    cluster.configure("agent/agent.toml", "notify", &format!("{program:?}"));
}

fn each_new_problem_is_mailed_despite_a_typo() {
    need(&["jq"]);
    let cluster = Cluster::new(3, 2, 1);
    let dir = cluster.scratch().display();
    install(&cluster, "| mail ", &format!("| sh {dir}/mail "));
    let failed = cluster.okapifs(&["notify", "--test"]);
    assert!(!failed.status.success() && text(&failed).contains("/mail"), "{}", text(&failed));
    let wait_until_in = |read: &dyn Fn() -> String, words: &str| {
        wait_until(words, SLOW, || if read().contains(words) { Ok(()) } else { Err(read()) });
    };
    let reasons = || cluster.status()["reasons"].to_string();
    shell(&cluster.root(), r#"sed -i '/^notify/s/"//g' agent/agent.toml"#);
    wait_until_in(&reasons, "agent.toml, line");
    wait_until_in(&reasons, "a notification was not delivered");

    fs::write(format!("{dir}/mail"), format!("(echo \"$@\"; cat) >> {dir}/inbox"))
        .expect("written");
    shell(
        &cluster.root(),
        r#"sed -i '/^notify/s|/.*|"&"|' agent/agent.toml; echo x > mirrors.toml"#,
    );
    cluster.have_done(&["notify", "--test"]);
    let inbox = || fs::read_to_string(format!("{dir}/inbox")).unwrap_or_default();
    assert!(inbox().contains(": test you@example.org"), "{}", inbox());
    wait_until_in(&inbox, ": warn you@example.org");
    cluster.destroy_servers(&["server-2"]);
    wait_until_in(&inbox, "server server-2 is");
}

fn the_webhook_gets_the_whole_status() {
    need(&["curl"]);
    let (cluster, hook) = (Cluster::new(3, 2, 1), TcpListener::bind("127.0.0.1:0").expect("bound"));
    let url = format!("--noproxy '*' http://{}", hook.local_addr().expect("bound"));
    install(&cluster, "https://example.org", &url);
    let receiver = std::thread::spawn(move || {
        let mut request = BufReader::new(hook.accept().expect("accepted").0);
        (&mut request).lines().map_while(Result::ok).find(String::is_empty).expect("a header");
        let body = serde_json::Deserializer::from_reader(&mut request).into_iter::<Value>().next();
        request.get_mut().write_all(b"HTTP/1.1 204 No Content\r\n\r\n").expect("answered");
        body.expect("a body").expect("JSON")
    });
    cluster.have_done(&["notify", "--test"]);
    let Value::Object(mut body) = receiver.join().expect("received") else { panic!("no object") };
    assert_eq!(body.remove("test"), Some(true.into()));
    assert!(body.keys().eq(cluster.status().as_object().expect("an object").keys()), "{body:?}");
}
