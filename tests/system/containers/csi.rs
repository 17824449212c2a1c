//! Calls the CSI driver directly, to test the repeats, overlaps and error codes of the
//! specification.

#[path = "../../../src/containers/csi/client.rs"]
mod client;
#[path = "../../../src/containers/csi/messages.rs"]
mod messages;

#[path = "../../../src/containers/csi/claim_messages.rs"]
mod claim_messages;

mod claims;

use std::sync::Arc;

use prost::Message;
use tonic::Code::{
    self, Aborted, AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, OutOfRange,
    Unimplemented,
};

use self::messages::*;
use super::site::{PATIENCE, Site};
use crate::common::runner::tests;
use crate::common::wait_until;

tests![
    csi_calls_follow_the_specification,
    claims::an_exclusive_claim_fences_its_old_holders,
    claims::snapshots_are_shown_and_copied_exactly
];

const MIB: i64 = 1 << 20;
const CONTROLLER: &str = "var/lib/okapifs-csi/controller/csi.sock";
const NODE: &str = "var/lib/kubelet/plugins/okapifs/csi.sock";

/// The driver on the host with this number.
struct Driver(Arc<Site>, u8);

fn csi_calls_follow_the_specification() {
    let driver = Driver(site_with_secret(), 2);
    driver.0.run(1, "mkdir /mnt/okapi/k/media; ln -s media /mnt/okapi/k/link");
    driver.0.fails(2, "okapifs csi node --name host2 --secret secret", "no kubelet uses");
    driver.0.run(2, "mkdir -p /var/lib/kubelet/plugins_registry /var/lib/okapifs-csi");
    driver.0.run(2, "mount --bind -o noexec /var/lib/okapifs-csi /var/lib/okapifs-csi");
    driver.start();
    registration(&driver);
    descriptions(&driver);
    creation(&driver);
    expansion_and_validation(&driver);
    publication(&driver);
    overlaps_during_an_outage(&driver);
    deletion(&driver);
    assert!(!driver.0.run(1, "cat /var/lib/okapifs/logs/monitor-1.log").contains("openraft"));
}

fn site_with_secret() -> Arc<Site> {
    let site = Site::new();
    site.run(1, "mkdir secret /mnt/okapi/k; echo host1 > secret/address");
    site.run(
        1,
        "okapifs token new --role client --reusable --subtree /k --volumes /k > secret/token",
    );
    Arc::new(site)
}

fn registration(driver: &Driver) {
    let socket = "/var/lib/kubelet/plugins_registry/csi@okapifs.sock";
    let notify = |is_registered: u8| {
        let call = format!(
            r"printf '\0\0\0\0\2\10\{is_registered}' | curl -sf --noproxy '*' --http2-prior-knowledge --unix-socket {socket} -H content-type:application/grpc --data-binary @- -o /dev/null http://localhost/pluginregistration.Registration/NotifyRegistrationStatus"
        );
        driver.0.eventually(2, &call);
    };
    driver.0.eventually(2, &format!("ln {socket} {socket}.first"));
    notify(0);
    driver.0.eventually(2, &format!("test -S {socket} -a ! {socket} -ef {socket}.first"));
    let probe = "bash -c ': < /dev/tcp/127.0.0.1/7079'";
    driver.0.fails(2, probe, "refused");
    notify(1);
    driver.0.eventually(2, probe);
}

fn descriptions(driver: &Driver) {
    for socket in [CONTROLLER, NODE] {
        let info = driver.call_on(socket, "Identity/GetPluginInfo", ());
        assert_eq!(info.map(|it: GetPluginInfoResponse| it.name), Ok("okapifs".into()));
        assert_eq!(driver.call_on(socket, "Identity/Probe", ()), Ok(()));
    }
    let offered = |method| {
        let all: Capabilities = driver.call(method, ()).expect("answered");
        Vec::from_iter(
            all.capabilities
                .into_iter()
                .filter_map(|it| Some(it.service_or_rpc.or(it.volume_expansion)?.value)),
        )
    };
    assert_eq!(offered("Identity/GetPluginCapabilities"), [1, 1]);
    assert_eq!(offered("Controller/ControllerGetCapabilities"), [1, 9, 13]);
    assert_eq!(offered("Node/NodeGetCapabilities"), [2, 5, 6]);
    assert_eq!(
        driver.call("Node/NodeGetInfo", ()),
        Ok(NodeGetInfoResponse { node_id: "host2".into() })
    );
    for method in
        ["Controller/CreateSnapshot", "Controller/ControllerPublishVolume", "Node/NodeStageVolume"]
    {
        assert_eq!(driver.call::<()>(method, ()), Err(Unimplemented));
    }
    assert_eq!(driver.call_on::<()>(CONTROLLER, "Node/NodePublishVolume", ()), Err(Unimplemented));
}

fn creation(driver: &Driver) {
    let size = |change: fn(&mut CreateVolumeRequest)| {
        driver.create("a", change).map(|it| it.capacity_bytes)
    };
    assert_eq!(size(|it| it.name.clear()), Err(InvalidArgument));
    assert_eq!(size(|it| it.volume_capabilities.clear()), Err(InvalidArgument));
    assert_eq!(size(|it| it.volume_capabilities[0].mount = None), Err(InvalidArgument));
    assert_eq!(size(|it| it.volume_content_source = Some(())), Err(InvalidArgument));
    assert_eq!(
        size(|it| it.parameters = [("parity".into(), "99".into())].into()),
        Err(InvalidArgument)
    );
    assert_eq!(
        size(|it| it.parameters = [("size".into(), "1G".into())].into()),
        Err(InvalidArgument)
    );
    assert_eq!(size(|it| it.capacity_range = range(-1, 0)), Err(InvalidArgument));
    assert_eq!(size(|it| it.capacity_range = range(2, 1)), Err(OutOfRange));
    assert_eq!(
        [size(|_| ()), size(|_| ()), size(|it| it.capacity_range = range(1, 9))],
        [Ok(4 * MIB); 3]
    );
    assert_eq!(size(|it| it.capacity_range = range(5, 0)), Err(AlreadyExists));
    assert_eq!(
        size(|it| it.parameters = [("history".into(), "1d".into())].into()),
        Err(AlreadyExists)
    );
    let odd =
        driver.create("../größe", |it| it.capacity_range = None).expect("any name is allowed");
    assert_eq!((odd.volume_id.len(), odd.capacity_bytes), (64, 0));
    assert_eq!(driver.delete(&odd.volume_id), Ok(()));
}

fn expansion_and_validation(driver: &Driver) {
    assert_eq!([8, 8, 6].map(|mib| driver.expand("a", range(mib, 0))), [Ok(8 * MIB); 3]);
    assert_eq!(driver.create("a", |_| ()).map(|it| it.capacity_bytes), Ok(8 * MIB));
    assert_eq!(driver.expand("a", range(6, 7)), Err(OutOfRange));
    assert_eq!(driver.expand("a", None), Err(InvalidArgument));
    assert_eq!(
        ["", "/k/a", "missing"].map(|id| driver.expand(id, range(9, 0))),
        [InvalidArgument, InvalidArgument, NotFound].map(Err)
    );

    let validate = |id: &str, capabilities: &[VolumeCapability]| {
        let request = ValidateVolumeCapabilitiesRequest {
            volume_id: id.into(),
            volume_capabilities: capabilities.into(),
        };
        driver
            .call("Controller/ValidateVolumeCapabilities", request)
            .map(|it: ValidateVolumeCapabilitiesResponse| it.confirmed.is_some())
    };
    assert_eq!(validate("a", &[1, 2, 3, 4, 5, 6, 7].map(capability)), Ok(true));
    assert_eq!(validate("a", &[VolumeCapability { mount: None, ..capability(5) }]), Ok(false));
    assert_eq!([validate("a", &[]), validate("", &[capability(5)])], [Err(InvalidArgument); 2]);
    assert_eq!(validate("missing", &[capability(5)]), Err(NotFound));
}

fn publication(driver: &Driver) {
    let publish =
        |change: fn(&mut NodePublishVolumeRequest)| driver.publish("a", "/mnt/one", change);
    assert_eq!(publish(|it| it.target_path.clear()), Err(InvalidArgument));
    assert_eq!(publish(|it| it.volume_capability = None), Err(InvalidArgument));
    assert_eq!(
        publish(|it| it.volume_capability = Some(VolumeCapability { mount: None, ..capability(5) })),
        Err(FailedPrecondition)
    );
    for (id, code) in [
        ("", InvalidArgument),
        ("missing", NotFound),
        ("media", NotFound),
        ("a/..", NotFound),
        ("/k/link", NotFound),
        ("/k/a/..", InvalidArgument),
        ("/", FailedPrecondition),
    ] {
        assert_eq!(driver.publish(id, "/mnt/one", |_| ()), Err(code), "{id}");
    }
    assert_eq!([publish(|_| ()), publish(|_| ())], [Ok(()); 2]);
    assert_eq!(publish(|it| it.readonly = true), Err(AlreadyExists));
    assert_eq!(driver.publish("/k/media", "/mnt/one", |_| ()), Err(AlreadyExists));
    assert_eq!(
        driver.publish("a", "/mnt/two", |it| it.volume_capability = Some(capability(6))),
        Err(FailedPrecondition)
    );
    for _ in 0..2 {
        assert_eq!(driver.publish("a", "/mnt/two", |it| it.readonly = true), Ok(()));
        assert_eq!(
            driver.publish("/k/media", "/mnt/static", |it| it.volume_capability =
                Some(capability(6))),
            Ok(())
        );
    }
    driver.0.run(2, "dd if=/dev/zero of=/mnt/one/file bs=1M count=1 conv=fsync");
    driver.0.fails(2, "rm /mnt/two/file", "Read-only");
    let allow_suid = |request: &mut NodePublishVolumeRequest| {
        let mount = request.volume_capability.as_mut().and_then(|it| it.mount.as_mut());
        mount.expect("it is a filesystem").mount_flags.push("allow_suid".to_owned());
    };
    assert_eq!(driver.publish("a", "/mnt/trusted", allow_suid), Ok(()));
    for (path, expected) in [("/mnt/one", "nosuid nodev"), ("/mnt/trusted", "nodev")] {
        let flags = format!("grep ' {path} ' /proc/mounts | grep -oE 'no(suid|dev)' | xargs");
        assert_eq!(driver.0.run(2, &flags), expected);
    }
    assert_eq!(driver.unpublish("a", "/mnt/trusted"), Ok(()));

    let usage = |id, path| {
        driver
            .call::<NodeGetVolumeStatsResponse>("Node/NodeGetVolumeStats", at(id, path))
            .map(|it| (it.usage[0].total, it.usage[0].used, it.usage[1].used))
    };
    assert_eq!(usage("a", "/mnt/one"), Ok((8 * MIB, MIB, 2)));
    assert_eq!([usage("", "/mnt/one"), usage("a", "")], [Err(InvalidArgument); 2]);
    assert_eq!([usage("b", "/mnt/one"), usage("a", "/mnt")], [Err(NotFound); 2]);

    // The restarted driver knows only an outdated address, apart from the Secret's.
    driver.0.kill(2, "csi");
    driver.0.run(2, "sed -i s/:7001/:9/g /var/lib/okapifs-csi/client/okapifs.toml");
    driver.start();
    assert_eq!(publish(|_| ()), Ok(()));
    assert_eq!(driver.0.run(2, "grep -c ' /mnt/one ' /proc/mounts"), "1");
    assert_eq!(driver.0.run(1, "okapifs client list | grep -c host2"), "1");

    // The pod's mount is outdated but alive. After its replacement, k3s-killall.sh deletes nothing.
    driver.0.run(
        2,
        "mkdir /mnt/pod; okapifs mount host1:/k/a /mnt/pod -o config=/var/lib/okapifs-csi/client",
    );
    assert_eq!(driver.publish("a", "/mnt/pod", |_| ()), Ok(()));
    driver.0.run(
        2,
        "test /mnt/pod -ef /mnt/one && umount /mnt/pod && rm -rf /mnt/pod && test -e /mnt/one/file",
    );
}

fn overlaps_during_an_outage(driver: &Driver) {
    let signal = |name| {
        driver.0.run(
            1,
            &format!(
                r#"kill -{name} $(grep -ohP '"pid":\K\d+' /var/lib/okapifs/run/monitor-1.json)"#
            ),
        )
    };
    signal("STOP");
    std::thread::scope(|scope| {
        let create = || driver.create("b", |_| ()).map(drop);
        let publish = || driver.publish("a", "/mnt/three", |_| ());
        let pairs = [
            [scope.spawn(create), scope.spawn(create)],
            [scope.spawn(publish), scope.spawn(publish)],
        ];
        wait_until("one call of each pair ends", PATIENCE, || {
            pairs.iter().all(|pair| pair.iter().any(|it| it.is_finished())).then_some(()).ok_or("")
        });
        assert_eq!(
            [
                driver.delete("b"),
                driver.expand("b", range(9, 0)).map(drop),
                driver.unpublish("a", "/mnt/three")
            ],
            [Err(Aborted); 3]
        );
        // These two need no cluster.
        assert_eq!(
            [driver.publish("a", "/mnt/one", |_| ()), driver.unpublish("a", "/mnt/two")],
            [Ok(()); 2]
        );
        signal("CONT");
        for pair in pairs {
            let outcomes = pair.map(|call| call.join().expect("it has ended"));
            assert!(outcomes.contains(&Ok(())) && outcomes.contains(&Err(Aborted)), "{outcomes:?}");
        }
    });
}

fn deletion(driver: &Driver) {
    assert_eq!(
        [driver.unpublish("", "/mnt/one"), driver.unpublish("a", "")],
        [Err(InvalidArgument); 2]
    );
    assert_eq!(driver.unpublish("b", "/mnt/one"), Err(NotFound));
    assert_eq!(
        ["/mnt/one", "/mnt/one", "/mnt/three", "/mnt/never/there"]
            .map(|path| driver.unpublish("a", path)),
        [Ok(()); 4]
    );
    assert_eq!(driver.0.run(2, "ls /mnt"), "static");
    assert_eq!(["", "/k/media"].map(|id| driver.delete(id)), [Err(InvalidArgument); 2]);
    assert_eq!(["a", "a", "missing", "media", ".."].map(|id| driver.delete(id)), [Ok(()); 5]);
    driver.0.run(1, "okapifs snapshot create keep /mnt/okapi/k/b");
    assert_eq!(driver.delete("b"), Err(FailedPrecondition));
    driver.0.eventually(1, "cd /mnt/okapi/k; test \"$(echo *)\" = 'b link media'");
    driver.0.run(2, "cd /run/okapifs-csi/mount; mv media renamed");
    assert_eq!(driver.unpublish("/k/media", "/mnt/static"), Ok(()));
}

impl Driver {
    fn start(&self) {
        self.start_with("--ready-port 7079");
    }

    fn start_with(&self, flags: &str) {
        self.0.script(&format!(
            "host spawn {0} csi okapifs csi node --name host{0} --secret secret {flags}",
            self.1
        ));
        wait_until("the node has joined", PATIENCE, || self.delete("missing"));
    }

    fn create(&self, name: &str, change: fn(&mut CreateVolumeRequest)) -> Result<Volume, Code> {
        let mut request = CreateVolumeRequest {
            name: name.into(),
            capacity_range: range(4, 0),
            volume_capabilities: vec![capability(5)],
            ..Default::default()
        };
        change(&mut request);
        self.call("Controller/CreateVolume", request)
            .map(|it: CreateVolumeResponse| it.volume.expect("it is required"))
    }

    fn expand(&self, id: &str, capacity_range: Option<CapacityRange>) -> Result<i64, Code> {
        let request = ControllerExpandVolumeRequest {
            volume_id: id.into(),
            capacity_range,
            volume_capability: None,
        };
        self.call("Controller/ControllerExpandVolume", request)
            .map(|it: ControllerExpandVolumeResponse| it.capacity_bytes)
    }

    fn delete(&self, id: &str) -> Result<(), Code> {
        self.call("Controller/DeleteVolume", DeleteVolumeRequest { volume_id: id.into() })
    }

    fn publish(
        &self,
        id: &str,
        path: &str,
        change: fn(&mut NodePublishVolumeRequest),
    ) -> Result<(), Code> {
        let mut request = NodePublishVolumeRequest {
            volume_id: id.into(),
            target_path: path.into(),
            volume_capability: Some(capability(5)),
            readonly: false,
        };
        change(&mut request);
        self.call("Node/NodePublishVolume", request)
    }

    fn unpublish(&self, id: &str, path: &str) -> Result<(), Code> {
        self.call("Node/NodeUnpublishVolume", at(id, path))
    }

    fn call<A: Message + Default + 'static>(
        &self,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<A, Code> {
        self.call_on(if method.starts_with("Node") { NODE } else { CONTROLLER }, method, request)
    }

    fn call_on<A: Message + Default + 'static>(
        &self,
        socket: &str,
        method: &str,
        request: impl Message + 'static,
    ) -> Result<A, Code> {
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().expect("started");
        let socket = self.0.path().join(format!("host{}/{socket}", self.1));
        runtime.block_on(client::call(&socket, method, request)).map_err(|status| {
            assert!(!status.message().is_empty(), "{method} does not say why it has failed");
            status.code()
        })
    }
}

fn capability(mode: i32) -> VolumeCapability {
    VolumeCapability {
        mount: Some(MountVolume::default()),
        access_mode: Some(Choice { value: mode }),
    }
}

fn range(required_mib: i64, limit_mib: i64) -> Option<CapacityRange> {
    Some(CapacityRange { required_bytes: required_mib * MIB, limit_bytes: limit_mib * MIB })
}

fn at(id: &str, path: &str) -> VolumeAtPath {
    VolumeAtPath { volume_id: id.into(), path: path.into() }
}
