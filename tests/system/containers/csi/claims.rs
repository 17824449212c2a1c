//! Exclusive claims, snapshots and copies on two nodes, with the test as kubelet and controller.

use std::sync::Arc;

use tonic::Code::{self, FailedPrecondition, InvalidArgument, Unavailable};

use super::claim_messages::*;
use super::messages::CreateVolumeRequest;
use super::{Driver, capability, range, site_with_secret};
use crate::common::daemons::need_resend;
use crate::common::runner::long;
use crate::common::wait_until;
use crate::containers::site::PATIENCE;

const NOTHING_IS_LEFT: &str =
    "test -z \"$(ls /run/okapifs-csi/claims; grep claims/ /proc/mounts)\"";
/// The owner changes first, because that clears the setuid bit.
const TREE: &str = "cd /mnt/source; mkdir -p a/b/c empty; head -c 3M /dev/urandom > a/data; : > zero
    ln a/data a/b/c/link; ln -s /etc/passwd a/escape; mkfifo a/pipe; touch \"$(printf 'a/\\377\\n')\"
    truncate -s 50M sparse; echo middle >> sparse; truncate -s 99M sparse
    chown -hR 12:34 .; chmod 4751 a/data; chmod 0 empty
    setfattr -n user.note -v text a/data; setfacl -m u:5:r zero; setfacl -dm g:6:rx a
    touch -hd 2001-02-03 . a a/b a/escape; for n in $(seq 200); do echo $n > a/b/$n; done";

pub(super) fn an_exclusive_claim_fences_its_old_holders() {
    need_resend();
    let [two, three] = drivers();
    let site = &two.0;
    assert_eq!(two.provision("x", None), Ok(None));
    assert_eq!(two.publish("x", "/mnt/x", |_| ()), Err(Unavailable));
    two.bind("x");
    site.run(1, "okapifs volume list | grep '^/k/x .* default/x$'");
    assert_eq!(two.publish("x", "/mnt/x", |it| it.volume_capability = Some(capability(6))), Ok(()));
    assert_eq!(two.publish("x", "/mnt/second", |_| ()), Ok(()));
    assert_eq!(two.unpublish("x", "/mnt/second"), Ok(()));

    // The hold outlasts the driver, a crash of the mount, and an upgrade of the mount.
    site.kill(2, "csi");
    two.start();
    let pid = r#"grep -oP '"pid":\K\d+' /run/okapifs-csi/claims/x/mount.json"#;
    for signal in ["KILL", "USR2"] {
        let old =
            site.run(2, &format!("{pid}; echo {signal} >> /mnt/x/log; kill -{signal} $({pid})"));
        site.eventually(2, &format!("test $({pid}) != {old}"));
        assert_eq!(
            [&two, &three].map(|it| it.publish("x", "/mnt/x", |_| ())),
            [Ok(()), Err(Unavailable)]
        );
    }
    site.run(2, "echo last >> /mnt/x/log");
    assert_eq!(two.unpublish("x", "/mnt/x"), Ok(()));
    three.publish_when_free("x");
    assert_eq!(site.run(3, "cat /mnt/x/log"), "KILL\nUSR2\nlast");

    three.start_writer();
    site.run(3, "ip link set eth0 down");
    two.publish_when_free("x");
    let before = site.run(2, "ls -lR /mnt/x");
    site.run(3, "ip link set eth0 up");
    three.assert_fenced();
    assert_eq!(three.unpublish("x", "/mnt/x"), Ok(()));
    site.eventually(3, NOTHING_IS_LEFT);
    assert_eq!(site.run(2, "ls -lR /mnt/x"), before);

    // A recall saves every write that was acknowledged.
    two.start_writer();
    let volume = three.call::<ClaimedVolumes>("Claims/List", ()).expect("listed").volumes.remove(0);
    assert_eq!(volume.holder.as_deref(), Some("host2"));
    assert_eq!(
        three.call("Claims/SetRecallable", ClaimedVolume { is_recallable: true, ..volume }),
        Ok(())
    );
    three.publish_when_free("x");
    two.assert_fenced();
    site.run(3, "cmp /mnt/x/from-2 acknowledged-2");

    // A dead mount is replaced for the holder's pods, but not for fenced ones.
    site.run(3, "mount --bind /mnt/x /mnt/x");
    for host in [2, 3] {
        site.run(
            host,
            "both=$(pgrep -f '^[^ ]*okapifs mount.*claims/x'); kill -STOP $both; kill -9 $both",
        );
        site.eventually(host, "ls /mnt/x 2>&1 | grep 'not connected'");
    }
    three.publish_when_free("x");
    site.run(3, "touch /mnt/x/repaired");
    assert_eq!(site.run(3, "grep -c ' /mnt/x ' /proc/mounts"), "1", "nothing stays beneath it");
    assert_eq!(three.unpublish("x", "/mnt/x"), Ok(()));
    site.eventually(3, NOTHING_IS_LEFT);
    assert_eq!(
        [two.publish("x", "/mnt/x", |_| ()), two.unpublish("x", "/mnt/x")],
        [Err(Unavailable), Ok(())]
    );
    two.publish_when_free("x");

    assert_eq!(
        two.call::<SnapshotStatus>("Claims/CreateSnapshot", "x@k8s-1".to_owned())
            .map(|it| it.warning),
        Ok(None)
    );

    // A driver that mounts everything read-only does not mistake the claim for its snapshot.
    assert_eq!(two.unpublish("x", "/mnt/x"), Ok(()));
    site.kill(3, "csi");
    three.start_with("-o ro");
    three.publish_when_free("x");
    assert_eq!(three.unpublish("x", "/mnt/x"), Ok(()));
}

pub(super) fn snapshots_are_shown_and_copied_exactly() {
    let [two, three] = drivers();
    let (site, handle) = (&two.0, "source@k8s-0");
    let snapshot =
        |handle: &str| two.call::<SnapshotStatus>("Claims/CreateSnapshot", handle.to_owned());
    let delete_snapshot = |handle: &str| two.call::<()>("Claims/DeleteSnapshot", handle.to_owned());
    two.create("source", |it| it.capacity_range = range(32, 0)).expect("created");
    two.publish_when_free("source");
    site.run(2, TREE);
    assert_eq!(snapshot(handle).map(|it| it.restore_size), Ok(32 << 20));
    assert_eq!(
        ["source", "/k/source@k8s-1", "source@k8s-1,suid"].map(|it| snapshot(it).err()),
        [Some(InvalidArgument); 3]
    );

    // A read-only claim shows the real inode numbers, and is no user of its source.
    assert_eq!([(); 2].map(|()| three.publish(handle, "/mnt/old", |_| ())), [Ok(()); 2]);
    assert_eq!(
        three.publish("source", "/mnt/source", |it| it.volume_capability = Some(capability(6))),
        Ok(())
    );
    site.run(3, "test $(stat -c %i /mnt/old/a/data) = $(stat -c %i /mnt/source/a/data)");
    site.fails(3, "touch /mnt/old/zero", "Read-only");
    assert_eq!(three.expand(handle, range(64, 0)), Err(InvalidArgument));

    // The second driver starts again after the first has died in the middle of the copy.
    assert!(two.provision("clone", Some("source")).is_ok());
    site.run(2, "until [ -e /run/okapifs-csi/claims/clone+to/mount/a ] || [ -e /run/okapifs-csi/mount/clone/a ]; do :; done; kill -STOP $(cat /run/csi.pid)");
    site.kill(2, "csi");
    two.start();
    site.run(2, "echo later > /mnt/source/later");
    for (name, source) in [("clone", "source"), ("restored", handle)] {
        three.copy(name, source);
        three.publish_when_free(name);
        assert_eq!(site.run(3, &format!("rsync -niaHAXc --delete /mnt/old/ /mnt/{name}/")), "");
        site.run(3, &format!("test $(du -sm /mnt/{name} | cut -f 1) -lt 8"));
        site.fails(3, &format!("head -c 32M /dev/zero > /mnt/{name}/big"), "quota exceeded");
        assert_eq!(three.unpublish(name, &format!("/mnt/{name}")), Ok(()));
    }

    // A clone starts again if an administrator deletes its snapshot. The file blocks the copy.
    site.run(2, "cd /mnt/source; rm -r *; touch /run/okapifs-csi/claims/again+to");
    assert!(two.provision("again", Some("source")).is_ok());
    site.run(1, "cd /mnt/okapi/k/source; okapifs snapshot delete $(ls .snapshot | grep clone) .");
    three.copy("again", "source");
    site.run(2, "rm /run/okapifs-csi/claims/again+to");

    site.run(
        2,
        "cd /mnt/source; for mode in wal delete; do
        sqlite3 $mode \"pragma journal_mode=$mode; create table t(k primary key, v)\"
        yes 'replace into t select random() % 999, randomblob(900) from generate_series(1, 9);' |
            sqlite3 -bail $mode &
    done > /run/sqlite.log 2>&1",
    );
    for round in 1..=if long() { 50 } else { 1 } {
        let (name, handle) = (format!("copy-{round}"), format!("source@k8s-{round}"));
        snapshot(&handle).expect("created");
        three.copy(&name, &handle);
        let check = format!(
            "for db in wal delete; do sqlite3 /mnt/okapi/k/{name}/$db 'pragma integrity_check'; done"
        );
        assert_eq!(site.run(1, &check), "ok\nok");
        assert_eq!([two.delete(&name), delete_snapshot(&handle)], [Ok(()); 2]);
    }
    assert_eq!(site.run(2, "cat /run/sqlite.log; kill $(pgrep -x sqlite3)"), "wal\ndelete");

    assert_eq!(two.delete("source"), Err(FailedPrecondition));
    assert_eq!(
        [delete_snapshot(handle), three.publish(handle, "/mnt/late", |_| ())],
        [Ok(()), Err(FailedPrecondition)]
    );
    assert_eq!(
        [three.unpublish(handle, "/mnt/old"), two.delete("source"), delete_snapshot(handle)],
        [Ok(()); 3]
    );
    for host in [2, 3] {
        site.eventually(host, NOTHING_IS_LEFT);
        site.eventually(host, "! ls -R /run/okapifs | grep claims");
    }
}

fn drivers() -> [Driver; 2] {
    let site = site_with_secret();
    [2, 3].map(|host| {
        site.run(host, "mkdir -p /var/lib/kubelet/plugins_registry");
        let driver = Driver(Arc::clone(&site), host);
        driver.start();
        driver
    })
}

impl Driver {
    /// Returns the progress of an unfinished copy.
    fn provision(&self, name: &str, source: Option<&str>) -> Result<Option<String>, Code> {
        let volume = CreateVolumeRequest {
            name: name.into(),
            capacity_range: range(32, 0),
            volume_capabilities: vec![capability(5)],
            ..Default::default()
        };
        let (claim, source) = (format!("default/{name}"), source.map(str::to_owned));
        self.call("Claims/Provision", Provision { volume, claim, is_single_node: true, source })
            .map(|it: Progress| it.unfinished)
    }

    fn bind(&self, name: &str) {
        let volume = ClaimedVolume {
            name: name.into(),
            claim: format!("default/{name}"),
            ..Default::default()
        };
        assert_eq!(self.call("Claims/Bind", volume), Ok(()));
    }

    fn copy(&self, name: &str, source: &str) {
        wait_until("the copy has ended", PATIENCE, || match self.provision(name, Some(source)) {
            Ok(None) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        self.bind(name);
    }

    fn publish_when_free(&self, name: &str) {
        wait_until("the claim is free", PATIENCE, || {
            self.publish(name, &format!("/mnt/{name}"), |_| ())
        });
    }

    /// Appends to a file of its own without syncing, until a write fails.
    fn start_writer(&self) {
        let host = self.1;
        self.0.run(host, &format!(
            "(while echo line >&3; do echo line >> acknowledged-{host}; sleep 0.05; done; touch ended-{host}) 3> /mnt/x/from-{host} > /dev/null 2>&1 &"
        ));
        self.0.eventually(host, &format!("test -s acknowledged-{host}"));
    }

    fn assert_fenced(&self) {
        let Self(site, host) = self;
        site.eventually(
            *host,
            &format!("test -e ended-{host}; cat /mnt/x/log 2>&1 | grep Input/output"),
        );
        site.fails(*host, "mkdir /mnt/x/late", "Input/output");
        assert_eq!(
            ["/mnt/x", "/mnt/new"].map(|path| self.publish("x", path, |_| ())),
            [Err(Unavailable); 2]
        );
        site.run(*host, "! grep 'is not known' /run/okapifs/*.log");
    }
}
