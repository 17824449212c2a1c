//! Tests that the defaults give no user extra permissions or access to secrets.

use std::time::Duration;

use crate::common::cluster::{Cluster, text};
use crate::common::mounts::{shell, shell_as};
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    a_squashed_root_has_only_the_permissions_of_user_65534,
    the_first_key_needs_consent_if_one_disk_holds_all_of_it,
    status_names_a_server_whose_key_all_users_can_read,
    only_those_who_could_delete_a_file_read_it_in_the_history,
];

fn a_squashed_root_has_only_the_permissions_of_user_65534() {
    need(&["setpriv", "setfacl", "getfattr"]);
    let mut cluster = Cluster::new(3, 2, 1);
    shell(
        &cluster.mnt(),
        "set -e; mkdir -m 700 closed; mkdir -m 1777 tmp; echo text | tee closed/f open tmp/f acl secret
        chmod 600 acl secret; setfacl -m u:65534:r acl; ln -s target closed/link; mkdir -m 777 shared; mkdir -m 755 shared/d; chown -R 1501 *
        install -m 4777 open suid",
    );
    let (_, guest) = cluster.join_guest(&["--root-squash"], "/");

    // The owner fills the kernel's caches first.
    assert!(shell_as(1501, &[1501], &guest, "ls closed/f; cat closed/f secret").status.success());
    let refused = "cat secret|cat closed/f|ls closed|echo >> open|truncate -s 0 open|touch new|rm open|\
        rm tmp/f|mv tmp/f tmp/g|chmod 777 open|chown 0 open|touch open|setfattr -n user.a -v b open|\
        setfacl -m u:65534:r secret|ln secret tmp/link|mkdir dir|readlink closed/link|mv shared/d tmp";
    for line in refused.split('|') {
        assert!(!shell_as(0, &[0], &guest, line).status.success(), "{line}");
    }
    let allowed = "set -e; cat open acl; echo own > tmp/a; chmod 600 tmp/a; mv tmp/a tmp/b; cat tmp/b; rm tmp/b";
    assert_eq!(shell(&guest, allowed), "text\ntext\nown\n");
    shell(&guest, "echo code >> suid");
    assert_eq!(shell(&cluster.mnt(), "stat -c %a suid"), "777\n");
}

fn the_first_key_needs_consent_if_one_disk_holds_all_of_it() {
    let cluster = Cluster::new(3, 2, 1);
    let file = cluster.scratch().join("copy.key");
    let save = || cluster.okapifs(&["key", "save", &file.to_string_lossy()]);
    let said = text(&save());
    assert!(said.contains("holds the whole key") && said.contains("--yes") && !file.exists());
    cluster.save_key();
    assert!(save().status.success() && file.exists());
}

fn status_names_a_server_whose_key_all_users_can_read() {
    let cluster = Cluster::supervised(3, 2, 1);
    shell(&cluster.root(), "chmod -R a+rX server-1/");
    wait_for("the status warns", Duration::from_secs(60), || {
        cluster.status()["reasons"].to_string().contains("all users can read the key").then_some(())
    });
}

fn only_those_who_could_delete_a_file_read_it_in_the_history() {
    need(&["setpriv"]);
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, mnt_text) = (cluster.mnt(), cluster.mnt().display().to_string());
    cluster.without_history();
    shell(
        &mnt,
        "set -e; mkdir -m 755 own; mkdir -m 777 shared; mkdir -m 1777 sticky
        echo text | tee own/f shared/f sticky/f; ln -s secret own/link; chown -h 1501 own */*",
    );
    cluster.have_done(&["snapshot", "create", "named", &mnt_text]);
    shell(&mnt, "touch later; sync later");
    // The first change after history is turned on gets a snapshot at once.
    cluster.have_done(&["volume", "set", &mnt_text, "--history", "30d"]);
    shell(&mnt, "rm */*");
    cluster.sync();
    let readable = |user: u32, snapshot: &str| {
        let line = format!(
            "for d in own shared sticky; do ! cat .snapshot/{snapshot}/$d/f > /dev/null || echo $d; done"
        );
        String::from_utf8(shell_as(user, &[user], &mnt, &line).stdout).expect("text")
    };
    let automatic = shell(&mnt, "ls .snapshot | grep ^2 | head -1");
    assert_eq!(readable(1501, automatic.trim()), "own\nshared\nsticky\n");
    assert_eq!(readable(1502, automatic.trim()), "shared\n");
    let link = format!("readlink .snapshot/{}/own/link", automatic.trim());
    let outcomes = [1502, 1501].map(|user| shell_as(user, &[user], &mnt, &link).status.success());
    assert_eq!(outcomes, [false, true]);
    assert_eq!(readable(1502, "named"), "own\nshared\nsticky\n");
}
