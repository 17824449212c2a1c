//! Exclusive claims, snapshots and clones. A stand-in replaces the standard snapshot controller.

use serde_json::{Value, json};

use super::{IDLE, Kubernetes, WHY_LONG, claim, class, pod};
use crate::common::runner::only_if_long;

const STRICT: &str = "okapifs-strict";
const GROUP: &str = "snapshot.storage.k8s.io";
/// Records the other pods' files as it finds them, and then appends to its own whatever happens.
const WRITER: &str = "cd /data; touch log; md5sum log* > seen-$HOSTNAME; sync seen-$HOSTNAME
    exec 3> log-$HOSTNAME; while true; do echo line >&3 || true; usleep 100000; done";

pub(super) fn a_strict_claim_has_one_node_at_a_time() {
    only_if_long(WHY_LONG);
    let k8s = Kubernetes::with_driver();
    let site = &k8s.0;
    k8s.apply(&class("loose", &json!({ "single-node": "no" })));
    k8s.apply(&with_mode(claim("loose", "loose"), "ReadWriteOnce"));
    k8s.wait_for_event("NotExclusive.*/loose");
    let mut mixed = claim("mixed", STRICT);
    mixed["spec"]["accessModes"] = json!(["ReadWriteOnce", "ReadOnlyMany"]);
    k8s.apply(&mixed);
    k8s.wait_for_event("NotExclusive.*/mixed");
    k8s.start(&pod("loose2", 2, "loose", IDLE));
    k8s.start(&pod("loose3", 3, "loose", IDLE));

    k8s.apply(&with_mode(claim("db", "okapifs"), "ReadWriteOnce"));
    let directory = k8s.directory_of("db");
    let wait_for = |name: &str| site.eventually(1, &format!("test -s {directory}/log-{name}"));
    k8s.start(&pod("a", 2, "db", WRITER));
    site.run(
        1,
        "okapifs volume list | grep default/db$; okapifs volume list --json | grep default/loose",
    );
    k8s.upgrade_driver();
    site.eventually(2, r#"cmp next/okapifs /proc/$(grep -oP '"pid":\K\d+' /run/okapifs-csi/claims/*/mount.json)/exe"#);

    // The pods overlap as in a rolling update.
    k8s.apply(&pod("b", 3, "db", WRITER));
    k8s.wait_for_event("pod/b .*node host2 holds .* Recreate");
    k8s.kubectl("delete pod a");
    wait_for("b");

    site.kill(3, "kubelet");
    k8s.kubectl("wait --timeout 200s --for condition=Ready=Unknown node/host3");
    k8s.apply(&pod("c", 2, "db", WRITER));
    k8s.wait_for_event("pod/c .*node host3 holds");
    k8s.kubectl("taint node host3 node.kubernetes.io/out-of-service:NoExecute");
    wait_for("c");
    k8s.kubectl("taint node host3 node.kubernetes.io/out-of-service-");
    site.script("kubernetes node 3");

    site.script("host off 2");
    k8s.apply(&pod("d", 3, "db", WRITER));
    wait_for("d");
    site.run(1, &format!("cd {directory}; md5sum -c seen-a seen-b seen-c seen-d"));
}

pub(super) fn snapshots_and_clones_stay_in_their_namespace() {
    only_if_long(WHY_LONG);
    let k8s = with_snapshots();
    let site = &k8s.0;
    site.follow("kubernetes-snapshots");
    // Kubernetes refuses new snapshots until it has counted the old ones for the manual's quota.
    site.eventually(1, "kubectl get quota snapshots -o jsonpath={.status.used} | grep count");
    k8s.start(&pod("backup", 2, "photos-monday", IDLE));
    k8s.exec("backup", "grep hello /data/greetings; ! touch /data/new");

    let field =
        |object: &str, path: &str| k8s.kubectl(&format!("get {object} -o jsonpath={{.{path}}}"));
    let content = field("volumesnapshot/monday", "status.boundVolumeSnapshotContentName");
    let (mut squatter, mut imported) = (claim("squatter", STRICT), snapshot("imported", ""));
    squatter["spec"]["volumeName"] = json!(field("pvc/photos", "spec.volumeName"));
    imported["spec"]["source"] = json!({ "volumeSnapshotContentName": content });
    k8s.kubectl("create namespace other");
    let apply_in_other = |mut object: Value| {
        object["metadata"]["namespace"] = json!("other");
        k8s.apply(&object);
    };
    apply_in_other(squatter);
    apply_in_other(imported);
    // A generous role lets users write the status too.
    let forged =
        json!({ "status": { "readyToUse": true, "boundVolumeSnapshotContentName": content } });
    k8s.kubectl(&format!(
        "-n other patch volumesnapshot imported --subresource status --type merge -p '{forged}'"
    ));
    for (object, words) in [
        (clone_of("a", "photos"), "has no claim photos"),
        (clone_of("b", "squatter"), "squatter is not bound"),
        (clone_of("c", "../../default/persistentvolumeclaims/photos"), "is not a valid name"),
        (restored("d", "monday"), "has no VolumeSnapshot monday"),
        (with_mode(restored("e", "imported"), "ReadOnlyMany"), "imported is not a ready snapshot"),
    ] {
        apply_in_other(object);
        k8s.wait_for_event(&format!("^other .*{words}"));
    }
    assert!(!k8s.kubectl("-n other get pvc").contains("Bound"));

    site.run(1, "okapifs key save --yes /run/key");
    k8s.apply(&class("secret", &json!({ "encrypt-names": "yes" })));
    k8s.apply(&claim("secret", "secret"));
    site.run(1, &format!("echo text > {}/file", k8s.directory_of("secret")));
    for (object, words) in [
        (clone_of("plain", "secret"), "would encrypt less"),
        (restored("small", "monday"), "at least 51200Mi"),
        (clone_of("again", "photos-monday"), "cannot be cloned"),
        (snapshot("again", "photos-monday"), "volumesnapshot/again .*cannot have VolumeSnapshots"),
    ] {
        k8s.apply(&object);
        k8s.wait_for_event(words);
    }
    k8s.kubectl("delete volumesnapshot again");
    site.run(1, "! kubectl get events | grep 'directory'");
    let mut twin = clone_of("twin", "secret");
    twin["spec"]["storageClassName"] = json!("secret");
    k8s.apply(&twin);
    assert_eq!(site.run(1, &format!("cat {}/file", k8s.directory_of("twin"))), "text");

    // Backup tools retain a snapshot, delete its objects, and import it again.
    let handle = field(&format!("volumesnapshotcontent/{content}"), "status.snapshotHandle");
    k8s.kubectl(&format!(r#"patch volumesnapshotcontent {content} --type merge -p '{{"spec": {{"deletionPolicy": "Retain"}}}}'"#));
    k8s.kubectl(&format!("delete pvc/small volumesnapshot/monday volumesnapshotcontent/{content}"));
    k8s.apply(&json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshotContent", "metadata": { "name": "import" },
        "spec": {
            "driver": "okapifs", "deletionPolicy": "Delete", "source": { "snapshotHandle": handle },
            "volumeSnapshotRef": { "namespace": "default", "name": "import" },
        },
    }));
    k8s.wait("volumesnapshotcontent/import", "status.restoreSize", &(50u64 << 30).to_string());
}

pub(super) fn interrupted_steps_and_deletions_in_any_order_leave_nothing() {
    only_if_long(WHY_LONG);
    let k8s = with_snapshots();
    let site = &k8s.0;
    k8s.kubectl("delete deployment/gallery pvc/photos");
    let orders = [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]];
    for (n, order) in orders.into_iter().enumerate() {
        // Each round interrupts the drivers or the controllers at another step.
        let interrupt = |step: usize| {
            let processes = format!("$(pgrep -f '^okapifs csi {}')", ["node", "controller"][n % 2]);
            if step == n / 2 {
                site.eventually(2, &format!("kill -STOP {processes}"));
                site.eventually(3, &format!("kill -KILL {processes}"));
                site.eventually(3, &format!("kill -0 {processes}"));
                site.run(2, &format!("kill -CONT {processes}"));
            }
        };
        let [source, taken, shown, copy, clone, abandoned] =
            ["source", "taken", "shown", "copy", "clone", "abandoned"]
                .map(|it| format!("{it}-{n}"));
        k8s.apply(&with_mode(claim(&source, STRICT), "ReadWriteOnce"));
        let original = k8s.directory_of(&source);
        site.run(1, &format!("mkdir {original}/d; cd {original}/d; seq 300 | split -l 1"));
        k8s.apply(&snapshot(&taken, &source));
        interrupt(0);
        k8s.apply(&with_mode(restored(&shown, &taken), "ReadOnlyMany"));
        k8s.directory_of(&shown);
        let items =
            [restored(&copy, &taken), clone_of(&clone, &source), clone_of(&abandoned, &source)];
        k8s.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": items }));
        k8s.wait_for_event(&format!("{abandoned} .*\\(copied\\|created\\)"));
        k8s.kubectl(&format!("delete --wait=false pvc {abandoned}"));
        interrupt(1);
        for name in [&copy, &clone] {
            site.run(1, &format!("diff -r {original} {}", k8s.directory_of(name)));
        }
        let objects = [
            format!("pvc/{source}"),
            format!("volumesnapshot/{taken}"),
            format!("pvc/{shown} pvc/{copy} pvc/{clone}"),
        ];
        for object in order {
            k8s.kubectl(&format!("delete --wait=false {}", objects[object]));
            match (object, order[0]) {
                (0, 0) => k8s.wait_for_event(&format!(
                    "{} .*keeps its files",
                    original.rsplit('/').next().expect("a name")
                )),
                (1, 1) => k8s.wait_for_event(&format!("{taken} .*read-only claims show it")),
                _ => {}
            }
        }
        interrupt(2);
    }
    site.eventually(1, "! (kubectl get -o name pv,pvc,volumesnapshot,volumesnapshotcontent; ls /mnt/okapi/kubernetes; okapifs snapshot list | grep k8s-) | grep .");
    for host in [2, 3] {
        site.eventually(host, "! (ls /run/okapifs-csi/claims; grep claims/ /proc/mounts) | grep .");
    }
}

/// The permissions come first, because the controllers look for them only once a minute.
fn with_snapshots() -> Kubernetes {
    let k8s = Kubernetes::new();
    k8s.0.script("kubernetes snapshots");
    k8s.kubectl("apply -f deploy/kubernetes-snapshots.yaml");
    k8s.0.follow("kubernetes");
    k8s
}

fn with_mode(mut claim: Value, mode: &str) -> Value {
    claim["spec"]["accessModes"] = json!([mode]);
    claim
}

fn clone_of(name: &str, source: &str) -> Value {
    let mut clone = claim(name, STRICT);
    clone["spec"]["dataSource"] = json!({ "kind": "PersistentVolumeClaim", "name": source });
    clone
}

fn restored(name: &str, snapshot: &str) -> Value {
    let mut copy = claim(name, STRICT);
    copy["spec"]["dataSource"] =
        json!({ "apiGroup": GROUP, "kind": "VolumeSnapshot", "name": snapshot });
    copy
}

fn snapshot(name: &str, claim: &str) -> Value {
    json!({
        "apiVersion": format!("{GROUP}/v1"), "kind": "VolumeSnapshot", "metadata": { "name": name },
        "spec": { "volumeSnapshotClassName": "okapifs", "source": { "persistentVolumeClaimName": claim } },
    })
}
