//! The driver on a Kubernetes with two nodes, installed from `deploy/kubernetes.yaml`.

mod claims;

use serde_json::{Value, json};

use super::site::{CHECKOUT, PATIENCE, Site, TOOLS};
use crate::common::daemons::need_resend;
use crate::common::runner::{only_if_long, tests};
use crate::common::wait_until;

tests![
    the_kubernetes_manual_leads_to_a_shared_volume,
    two_pods_share_a_database_through_every_failure,
    claims_are_isolated_and_follow_their_policies,
    mistakes_show_up_as_events,
    claims::a_strict_claim_has_one_node_at_a_time,
    claims::snapshots_and_clones_stay_in_their_namespace,
    claims::interrupted_steps_and_deletions_in_any_order_leave_nothing,
];

const WHY_LONG: &str = "each test starts its own Kubernetes";
const IDLE: &str = "sleep 86400";
/// Prints the number and the time of each commit, and exits on any error.
const COMMITS: &str = r#"until [ -e /data/stop ]; do
    n=$((n + 1))
    sqlite3 -bail -cmd '.timeout 120000' /data/db "begin immediate; create table if not exists t(pod, n); insert into t values('$HOSTNAME', $n); commit"
    echo $n $(cut -d ' ' -f 1 /proc/uptime)
    usleep 100000
done"#;

struct Kubernetes(Site);

fn the_kubernetes_manual_leads_to_a_shared_volume() {
    let Kubernetes(site) = Kubernetes::with_driver();
    site.eventually(1, "test $(wc -l < /mnt/okapi/kubernetes/pvc-*/greetings) = 2");
    site.run(1, "kubectl -n kube-system rollout status daemonset/okapifs-node --timeout 100s");
    site.run(1, "okapifs token list | grep 'good until revoked .*volumes=/kubernetes reusable'");
}

fn two_pods_share_a_database_through_every_failure() {
    only_if_long(WHY_LONG);
    need_resend();
    let k8s = Kubernetes::with_driver();
    let site = &k8s.0;
    k8s.apply(&claim("db", "okapifs"));
    let directory = k8s.directory_of("db");
    k8s.start(&pod("writer2", 2, "db", COMMITS));
    k8s.start(&pod("writer3", 3, "db", COMMITS));
    let both_commit = || [2, 3].map(|host| k8s.wait_for_commits(host));
    both_commit();

    k8s.kubectl(r#"patch pvc db -p '{"spec": {"resources": {"requests": {"storage": "64Mi"}}}}'"#);
    k8s.wait("pvc/db", "status.capacity.storage", "64Mi");
    k8s.exec("writer2", "dd if=/dev/zero of=/data/big bs=1M count=20 conv=fsync");
    site.eventually(1, r#"kubectl get --raw /api/v1/nodes/host2/proxy/stats/summary | grep -E '"capacityBytes": ?67108864'"#);
    for host in [2, 3] {
        site.kill_mount(host);
        both_commit();
        site.kill(host, "kubelet");
        site.script(&format!("kubernetes node {host}"));
        both_commit();
    }
    k8s.upgrade_driver();
    both_commit();

    // In the worst case, the node dies in the middle of a transaction.
    k8s.exec("writer3", r#"sqlite3 -bail /data/db ".timeout 120000" "begin exclusive; delete from t" ".shell touch /data/begun; sleep 86400" > /dev/null 2>&1 &"#);
    site.eventually(1, &format!("test -e {directory}/begun"));
    let before = k8s.commits(2).len();
    site.script("host off 3");
    k8s.wait_for_commits(2);
    let stall =
        k8s.commits(2)[before - 1..].windows(2).map(|pair| pair[1] - pair[0]).fold(0.0, f64::max);
    println!("the longest stall after the other node lost power: {stall:.1} s");
    k8s.apply(&claim("meanwhile", "okapifs"));
    k8s.directory_of("meanwhile");
    site.run(1, &format!("touch {directory}/stop"));
    k8s.wait("pod/writer2", "status.phase", "Succeeded");
    for host in [2, 3] {
        let count = k8s.commits(host).len();
        let query = format!(
            "pragma integrity_check; select count(*), count(distinct n) from t where pod = 'writer{host}' and n <= {count}"
        );
        assert_eq!(
            site.run(1, &format!("sqlite3 {directory}/db \"{query}\"")),
            format!("ok\n{count}|{count}")
        );
    }

    // The node returns with its identity, so it needs no token.
    site.run(1, "okapifs token revoke $(okapifs token list | awk '/reusable/ { print $1 }')");
    site.script("host boot 3");
    site.script("kubernetes node 3");
    k8s.start(&pod("back", 3, "db", IDLE));
    k8s.exec("back", "test -s /data/big");
    k8s.kubectl("delete pod/writer2 pod/writer3 pod/back pvc/db");
    site.eventually(1, &format!("test ! -e {directory}; ! kubectl get pv | grep default/db"));
    site.wait_until_servers_hold_less_than(4 << 20);
    k8s.wait_for_event("deleted the volume pvc-");
}

fn claims_are_isolated_and_follow_their_policies() {
    only_if_long(WHY_LONG);
    let k8s = Kubernetes::with_driver();
    let site = &k8s.0;
    site.run(1, "okapifs key save --yes /run/key");
    k8s.apply(&class("kept", &json!({ "encrypt": "yes", "history": "7d" })));
    k8s.apply(&claim("own", "kept"));
    let (own, other) = (k8s.directory_of("own"), k8s.directory_of("photos"));
    site.run(1, &format!("touch {own}/old; okapifs snapshot create all /mnt/okapi"));
    let mut user = pod("user", 2, "own", IDLE);
    user["spec"]["securityContext"] = json!({ "runAsUser": 1000, "fsGroup": 2000 });
    k8s.start(&user);
    assert_eq!(
        k8s.exec("user", "cd /data; echo first > new; stat -c %g . new old"),
        "2000\n2000\n0"
    );
    site.run(1, &format!("okapifs snapshot create before {own}"));
    k8s.kubectl("exec -i user -- sh -c 'cat > /tmp/okapifs; chmod +x /tmp/okapifs' < okapifs");
    assert_eq!(
        k8s.exec(
            "user",
            "cd /data; rm new; /tmp/okapifs restore new >&2; cat new .snapshot/before/new"
        ),
        "first\nfirst"
    );
    site.fails(
        1,
        "kubectl exec user -- dd if=/dev/zero of=/data/big bs=1M count=9",
        "quota exceeded",
    );

    let mut root = pod("root", 2, "own", "while ls /data; do usleep 200000; done");
    root["spec"]["restartPolicy"] = json!("Always");
    k8s.start(&root);
    root["metadata"]["name"] = json!("part");
    root["spec"]["containers"][0]["volumeMounts"][0]["subPath"] = json!("part");
    k8s.start(&root);
    let name = other.rsplit('/').next().expect("a name");
    k8s.exec(
        "root",
        &format!(
            "ln -s ../{name} /data/relative; ln -s /run/okapifs-csi/mount/{name} /data/absolute"
        ),
    );
    for path in [
        &format!("../{name}"),
        &format!(".snapshot/before/../../../{name}"),
        &format!(".snapshot/all/{name}"),
        "relative",
        "absolute",
    ] {
        site.fails(1, &format!("kubectl exec root -- cat /data/{path}/greetings"), "No such file");
    }
    assert_eq!(k8s.exec("root", "grep -c fuse.okapifs /proc/mounts"), "1");

    site.run(2, "okapifs sync /run/okapifs-csi/mount");
    site.kill_mount_and_keeper(2);
    site.eventually(1, "kubectl exec root -- cat /data/new");
    site.eventually(
        1,
        &format!("kubectl exec part -- touch /data/again; test -e {own}/part/again"),
    );

    let volume = own.rsplit('/').next().expect("a name");
    site.run(1, &format!("okapifs snapshot delete before {own}"));
    k8s.kubectl("delete pod/user pod/root pod/part pvc/own");
    k8s.wait(&format!("pv/{volume}"), "status.phase", "Released");
    k8s.kubectl(&format!("delete pv {volume}"));
    k8s.apply(&json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": { "name": "existing" },
        "spec": {
            "accessModes": ["ReadOnlyMany"], "capacity": { "storage": "8Mi" },
            "csi": { "driver": "okapifs", "volumeHandle": format!("/kubernetes/{volume}") },
        },
    }));
    let mut existing = claim("existing", "");
    existing["spec"]["accessModes"] = json!(["ReadOnlyMany"]);
    k8s.apply(&existing);
    k8s.start(&pod("reader", 3, "existing", IDLE));
    assert_eq!(k8s.exec("reader", "cat /data/new"), "first");
    site.fails(1, "kubectl exec reader -- rm /data/new", "Read-only");
}

fn mistakes_show_up_as_events() {
    only_if_long(WHY_LONG);
    let k8s = Kubernetes::new();
    let site = &k8s.0;
    k8s.import("okapifs-image-test.tar");
    k8s.kubectl("apply -f deploy/kubernetes.yaml");
    let mut first = claim("first", "okapifs");
    first["spec"]["accessModes"] = json!(["ReadWriteOnce"]);
    k8s.apply(&first);
    k8s.wait_for_event("check the okapifs-node pods and the Secret");
    let [token, revoked] =
        [(); 2].map(|()| site.run(1, "okapifs token new --role client --reusable"));
    site.run(1, &format!("okapifs token revoke {revoked}"));
    for (address, token, words) in [
        ("host1", &token[..40], "a part of the token is missing"),
        ("http://host1", &token, "the address is invalid"),
        ("10.77.0.1:9", &token, "cannot join .*10.77.0.1:9"),
        ("host1", &revoked, "it was revoked"),
        ("10.77.0.1:9,host1", &token, "client set host2 --volumes"),
    ] {
        k8s.kubectl(&format!("-n kube-system create secret generic okapifs --from-literal=address={address} --from-literal=token={token} --dry-run=client -o yaml | kubectl apply -f -"));
        k8s.wait_for_event(words);
    }
    site.eventually(1, "mkdir -p /mnt/okapi/kubernetes; for host in host2 host3; do okapifs client set $host --volumes /kubernetes; done");
    k8s.start(&pod("one", 2, "first", IDLE));
    k8s.start(&pod("two", 2, "first", IDLE));

    k8s.apply(&class("typo", &json!({ "histroy": "7d" })));
    k8s.apply(&claim("typo", "typo"));
    k8s.wait_for_event("histroy=7d. is invalid");
    for (name, field, value, words) in [
        ("block", "volumeMode", json!("Block"), "set volumeMode to Filesystem"),
        (
            "clone",
            "dataSource",
            json!({ "kind": "PersistentVolumeClaim", "name": "missing" }),
            "has no claim missing",
        ),
        (
            "no-group",
            "dataSource",
            json!({ "kind": "VolumeSnapshot", "name": "monday" }),
            "no-group .*has dropped the dataSource:",
        ),
        (
            "foreign",
            "dataSourceRef",
            json!({ "kind": "PersistentVolumeClaim", "name": "first", "namespace": "other" }),
            "foreign .*remove dataSourceRef.namespace",
        ),
    ] {
        let mut wrong = claim(name, "okapifs");
        wrong["spec"][field] = value;
        k8s.apply(&wrong);
        k8s.wait_for_event(words);
    }

    let mut empty = claim("empty", "okapifs");
    empty["spec"]["dataSource"] = Value::Null;
    k8s.kubectl(&format!("apply --server-side -f - << 'END'\n{empty}\nEND"));
    k8s.wait("pvc/empty", "status.phase", "Bound");
    k8s.kubectl("delete pvc empty");
    site.eventually(1, "test $(ls /mnt/okapi/kubernetes | wc -l) = 1");

    // Both controllers work on these at once.
    let mut many =
        Vec::from_iter((0..50).map(|number| claim(&format!("many-{number}"), "okapifs")));
    many.iter_mut().for_each(|claim| claim["metadata"]["labels"] = json!({ "many": "yes" }));
    k8s.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": many }));
    k8s.wait("pvc -l many", "status.phase", "Bound");
    assert_eq!(site.run(1, "ls /mnt/okapi/kubernetes | wc -l"), "51");
    k8s.kubectl("delete pvc -l many");
    site.eventually(
        1,
        "test $(kubectl get pv -o name | wc -l) = 1; test $(ls /mnt/okapi/kubernetes | wc -l) = 1",
    );

    site.run(1, "okapifs client revoke --yes host3");
    k8s.apply(&pod("shut-out", 3, "first", IDLE));
    k8s.wait_for_event("shut-out.*revoked");
}

impl Kubernetes {
    fn new() -> Self {
        let this = Self(Site::new());
        this.0.script("kubernetes control");
        for host in [2, 3] {
            this.0.script(&format!("kubernetes node {host}"));
            this.0.run(
                host,
                &format!("ctr -n k8s.io images tag {TOOLS} docker.io/library/busybox:latest"),
            );
        }
        this.0.run(1, &format!("ln -s '{CHECKOUT}/deploy'"));
        this.build_image(env!("CARGO_PKG_VERSION"), "okapifs-image-test.tar okapifs");
        this
    }

    fn with_driver() -> Self {
        let this = Self::new();
        assert!(this.0.follow("kubernetes").starts_with("hello from gallery-"));
        this
    }

    fn build_image(&self, tag: &str, files: &str) {
        self.0.run(1, &format!("'{CHECKOUT}/.ci/image' localhost/okapifs:{tag} $(dpkg --print-architecture) {files}"));
    }

    fn import(&self, archive: &str) {
        for host in [2, 3] {
            self.0.run(host, &format!("ctr -n k8s.io images import {archive}"));
        }
    }

    /// Rolls out an image with a different program, and waits until both mounts run it.
    fn upgrade_driver(&self) {
        let site = &self.0;
        site.run(1, "mkdir next; cp okapifs next; echo >> next/okapifs");
        self.build_image("next", "next.tar next/okapifs");
        self.import("next.tar");
        let roll_out = |_: &str| {
            site.run(
                1,
                "sed 's|/okapifs:.*|/okapifs:next|' deploy/kubernetes.yaml | kubectl apply -f -",
            );
            self.kubectl("-n kube-system rollout status daemonset/okapifs-node deployment/okapifs-controller");
        };
        site.replace_mount(2, |_| site.replace_mount(3, roll_out));
        for host in [2, 3] {
            site.run(host, &format!("cmp next/okapifs /proc/{}/exe", site.mount_pid(host)));
        }
    }

    #[track_caller]
    fn kubectl(&self, line: &str) -> String {
        self.0.run(1, &format!("kubectl {line}"))
    }

    fn apply(&self, object: &Value) {
        self.kubectl(&format!("apply -f - << 'END'\n{object}\nEND"));
    }

    #[track_caller]
    fn exec(&self, pod: &str, script: &str) -> String {
        self.kubectl(&format!("exec {pod} -- sh -ec '{script}'"))
    }

    fn start(&self, pod: &Value) {
        self.apply(pod);
        self.wait(&format!("pod/{}", pod["metadata"]["name"]), "status.phase", "Running");
    }

    fn wait(&self, object: &str, field: &str, value: &str) {
        self.kubectl(&format!(
            "wait --timeout {}s {object} --for 'jsonpath={{.{field}}}={value}'",
            PATIENCE.as_secs()
        ));
    }

    fn wait_for_event(&self, pattern: &str) {
        self.0.run(
            1,
            &format!(
                "grep -q '{pattern}' <(kubectl get events -A --watch 2> /dev/null); kill $! || true"
            ),
        );
    }

    /// Returns the claim's directory on host 1.
    fn directory_of(&self, claim: &str) -> String {
        self.wait(&format!("pvc/{claim}"), "status.phase", "Bound");
        self.kubectl(&format!(
            "get pvc {claim} -o jsonpath=/mnt/okapi/kubernetes/{{.spec.volumeName}}"
        ))
    }

    /// Returns the times of the commits of a node's writer, from that node's disk.
    fn commits(&self, host: u8) -> Vec<f64> {
        let log = self.0.run(1, &format!("cat host{host}/var/log/pods/default_writer*/*/0.log"));
        assert!(!log.contains("stderr"), "writer{host} has seen an error:\n{log}");
        log.lines().filter_map(|line| line.split(' ').nth(4)?.parse().ok()).collect()
    }

    fn wait_for_commits(&self, host: u8) -> usize {
        let enough = self.commits(host).len() + 10;
        wait_until("the pod commits", PATIENCE, || {
            Some(self.commits(host).len()).filter(|count| *count >= enough).ok_or(host)
        })
    }
}

fn class(name: &str, parameters: &Value) -> Value {
    json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": { "name": name },
        "provisioner": "okapifs", "reclaimPolicy": "Retain", "parameters": parameters,
    })
}

fn claim(name: &str, class: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": { "name": name },
        "spec": {
            "storageClassName": class, "accessModes": ["ReadWriteMany"],
            "resources": { "requests": { "storage": "8Mi" } },
        },
    })
}

fn pod(name: &str, host: u8, claim: &str, script: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": name },
        "spec": {
            "nodeName": format!("host{host}"), "restartPolicy": "Never", "terminationGracePeriodSeconds": 1,
            "containers": [{
                "name": "main", "image": TOOLS, "imagePullPolicy": "Never", "command": ["sh", "-ec", script],
                "volumeMounts": [{ "name": "data", "mountPath": "/data" }],
            }],
            "volumes": [{ "name": "data", "persistentVolumeClaim": { "claimName": claim } }],
        },
    })
}
