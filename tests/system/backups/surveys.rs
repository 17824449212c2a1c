//! The output of `okapifs diff` and `okapifs du`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::{Value, json};

use super::assert_fails;
use crate::common::cluster::{Cluster, OKAPIFS, success};
use crate::common::mounts::{shell, shell_as};
use crate::common::wait_for;

fn okapifs(dir: &Path, words: &[&str]) -> String {
    success(Command::new(OKAPIFS).args(words).current_dir(dir))
}

pub(super) fn diff_lists_each_kind_of_change_and_quotes_names() {
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, top) = (cluster.mnt(), cluster.mnt().join("top"));
    shell(&mnt, "mkdir -p top/dir top/leaves out/comes; touch top/leaves/a out/comes/b");
    shell(&top, "for name in dir/file edited mode read removed saved; do echo old > $name; done");
    okapifs(&mnt, &["snapshot", "create", "one", "."]);
    let script = "mv dir moved; mv leaves ../out; mv ../out/comes .; echo new >> edited; chmod 600 mode; cat read; \
        rm removed; echo new > tmp; mv tmp saved; touch ../out/other \"$(printf 'new\\nremoved  \\377')\"";
    shell(&top, script);
    let expected = r#"created  comes/
created  comes/b
changed  edited
removed  leaves/
removed  leaves/a
changed  mode
renamed  dir/ -> moved/
created  "new\nremoved  \xFF"
removed  removed
changed  saved
"#;
    assert_eq!(okapifs(&top, &["diff", "--from", "one"]), expected);
    let lines = okapifs(&top, &["diff", "--from", "one", "--json"]);
    let lines: Vec<Value> =
        lines.lines().map(|it| serde_json::from_str(it).expect("JSON")).collect();
    assert_eq!(
        lines[5],
        json!({ "change": "changed", "type": "file", "path": "mode", "content": false })
    );
    assert_eq!(
        lines[6],
        json!({ "change": "renamed", "type": "directory", "path": "moved", "from": "dir" })
    );
    assert_eq!(lines[7]["path_hex"], "6e65770a72656d6f7665642020ff");

    shell(&top, "rm new*");
    okapifs(&mnt, &["snapshot", "create", "two", "."]);
    shell(&top, "touch later");
    let paths = okapifs(&top, &["diff", "--from", "one", "--to", "two", "-0"]).replace('\0', " ");
    let expected =
        "comes comes/b dir dir/file edited leaves leaves/a mode moved moved/file removed saved ";
    assert_eq!(paths, expected);
    let fails = |words: &[&str], why| {
        assert_fails(&Command::new(OKAPIFS).args(words).arg(&top).output().expect("run"), why);
    };
    fails(&["diff", "--from", "two", "--to", "one"], "swap them");
    fails(&["diff", "--from", "three"], "there is no snapshot");
    assert_fails(&shell_as(1000, &[1000], &top, "okapifs diff --from one"), "only root");
}

pub(super) fn diff_finds_the_state_at_a_time() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    // Returns a time that is after all earlier changes, and before all later ones.
    let pause = || {
        cluster.sync();
        let now = || shell(&mnt, "date '+%F %T'").trim().to_owned();
        let next = |time: String| {
            wait_for("a second passes", Duration::from_secs(10), || {
                Some(now()).filter(|now| *now != time)
            })
        };
        next(now())
    };
    okapifs(&mnt, &["volume", "create", "plain", "--history", "off"]);
    shell(&mnt, "touch early plain/early plain/doomed");
    let idle = pause();
    okapifs(&mnt, &["snapshot", "create", "after", "."]);
    shell(&mnt, "touch late");
    assert_eq!(okapifs(&mnt, &["diff", "--from", &idle]), "created  late\n");
    let all = "created  early\ncreated  late\ncreated  plain/\ncreated  plain/doomed\ncreated  plain/early\n";
    assert_eq!(okapifs(&mnt, &["diff", "--from", "yesterday"]), all);

    okapifs(&mnt, &["volume", "create", "bare", "--history", "off"]);
    shell(&mnt, "touch bare/doomed");
    let before = pause();
    pause();
    shell(&mnt, "rm bare/doomed");
    let output = Command::new(OKAPIFS).args(["diff", "--from", &before]).arg(&mnt).output();
    assert_fails(&output.expect("run"), "the list is incomplete, because no snapshot shows bare");
}

pub(super) fn diff_finds_hard_links_that_were_removed_since() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    shell(&mnt, "mkdir -p top/dir; echo old > first; ln first top/a; ln first top/dir/b");
    okapifs(&mnt, &["snapshot", "create", "one", "."]);
    shell(&mnt, "echo new > first");
    okapifs(&mnt, &["snapshot", "create", "two", "."]);
    for script in ["true", "rm top/dir/b", "rm first top/a"] {
        shell(&mnt, script);
        let listed = okapifs(&mnt, &["diff", "top", "--from", "one", "--to", "two"]);
        assert_eq!(listed, "changed  a\nchanged  dir/b\n", "after {script}");
    }
}

pub(super) fn diff_fails_if_a_volume_has_left_since() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    okapifs(&mnt, &["volume", "create", "volume"]);
    shell(&mnt, "mkdir top; mv volume top");
    for name in ["one", "two"] {
        shell(&mnt, &format!("echo {name} > top/volume/file"));
        okapifs(&mnt, &["snapshot", "create", name, "."]);
    }
    shell(&mnt, "mv top/volume .");
    assert_eq!(okapifs(&mnt, &["diff", "top", "--from", "one"]), "removed  volume/\n");
    for flag in ["-0", "--to=two"] {
        let output =
            Command::new(OKAPIFS).args(["diff", "--from=one", flag]).arg(mnt.join("top")).output();
        assert_fails(&output.expect("run"), "that volume has left since");
    }
}

pub(super) fn long_lists_with_encrypted_names_are_complete() {
    const FILES: usize = 150;
    let cluster = Cluster::new(3, 2, 1);
    let top = cluster.mnt().join("secret");
    cluster.save_key();
    cluster.have_done(&["volume", "create", &top.to_string_lossy(), "--encrypt-names"]);
    fs::create_dir(top.join("dir")).expect("made");
    let names = Vec::from_iter((0..FILES).map(|number| format!("dir/{number:0>250}")));
    for word in ["created", "changed"] {
        okapifs(&top, &["snapshot", "create", word, "."]);
        names.iter().for_each(|name| fs::write(top.join(name), word).expect("written"));
        let expected: String = names.iter().map(|name| format!("{word}  {name}\n")).collect();
        assert!(okapifs(&top, &["diff", "--from", word]) == expected, "not all were {word}");
    }
    let usage: Value = serde_json::from_str(&okapifs(&top, &["du", "--json"])).expect("JSON");
    let sizes =
        json!({ "path": "dir", "bytes": 7 * FILES, "files": FILES, "history_bytes": 7 * FILES });
    assert_eq!(usage[1], sizes);
}

pub(super) fn du_counts_files_users_and_history() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    cluster.without_history();
    okapifs(&mnt, &["volume", "create", "volume"]);
    let script = "mkdir -p a/b/gone; fill() { head -c $1 /dev/zero > $2; }; fill 4096 a/b/file; fill 8192 a/b/gone/file; \
        fill 101 a/linked; ln a/linked link; fill 7 volume/file; chown 5 volume/file; truncate -s 1G sparse";
    shell(&mnt, script);
    // This needs several pages, and several chunks of one directory.
    fs::create_dir(mnt.join("wide")).expect("made");
    for number in 0..1300 {
        let mut path = mnt.join(format!("wide/{number}"));
        if number >= 1100 {
            fs::create_dir(&path).expect("made");
            path.push("file");
        }
        fs::write(path, "").expect("written");
    }
    okapifs(&mnt, &["snapshot", "create", "before", "."]);
    shell(&mnt, "rm -r a/b/gone; head -c 4096 /dev/zero > a/b/file");
    cluster.sync();
    let du = |flags: &[&str]| {
        let all = okapifs(&mnt, &[&["du", "--json"], flags].concat());
        let line = |it: Value| {
            format!(
                "{} {} {} {}",
                it.get("path").unwrap_or(&it["uid"]),
                it["bytes"],
                it["history_bytes"],
                it["files"]
            )
        };
        Vec::from_iter(
            serde_json::from_str::<Vec<Value>>(&all).expect("JSON").into_iter().map(line),
        )
    };
    let expected = [
        r#""." 4204 12288 1305"#,
        r#""a" 4147 12288 2"#,
        r#""volume" 7 0 1"#,
        r#""wide" 0 0 1300"#,
    ];
    assert_eq!(du(&[]), expected);
    assert_eq!(du(&["--depth", "2"]).len(), expected.len() + 201);
    assert_eq!(du(&["--by-user"]), ["0 4197 12288 1304", "5 7 0 1"]);
    assert_eq!(du(&["volume", "--depth", "0"]), [r#""." 7 0 1"#]);
    let table = "SIZE     HISTORY   FILES  DIRECTORY\n4.0 KiB  12.0 KiB  2      .\n4.0 KiB  12.0 KiB  1      b\n";
    assert_eq!(okapifs(&mnt, &["du", "a"]), table);
}
