"""Sets up each filesystem on the modelled hardware."""

import json
import os
import shutil
import signal
import time
from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar

from commands import retry, run, wait_until
from hardware import DESKTOPS, SPARE_DISK, Hardware
from network import SUBNET, address


class System(ABC):
    """A filesystem that the nodes serve and the desktops mount."""

    packages: ClassVar[tuple[str, ...]] = ()

    @abstractmethod
    def start(self, lab: Hardware) -> None:
        """Starts the servers, and waits until they are ready."""

    @abstractmethod
    def mount(self, lab: Hardware, host: int) -> None:
        """Mounts the filesystem on a desktop."""


class Ext4(System):
    """One disk without a network, which is the best that an NFS server could deliver."""

    def start(self, lab: Hardware) -> None:
        pass

    def mount(self, lab: Hardware, host: int) -> None:
        run("mount", "--bind", lab.disks[1].path, lab.mount_point(host))


@dataclass
class Okapifs(System):
    """OkapiFS with 2+1 stripes, or 4+2 on six nodes. The boot SSDs may have fast servers."""

    packages = ("xfsprogs",)
    program: Path
    has_fast_servers: bool = False

    def admin(self, lab: Hardware, host: int, *words: object) -> str:
        return lab.run_on(host, self.program, *words, "--cluster", lab.top / f"h{host}")

    def status(self, lab: Hardware) -> Any:
        return json.loads(self.admin(lab, 1, "status", "--json"))

    def wait_for_servers(self, lab: Hardware, count: int) -> None:
        wait_until(f"{count} servers are up", lambda: len(self.status(lab)["servers"]) == count)

    def wait_for_health(self, lab: Hardware) -> None:
        wait_until("the cluster is healthy", lambda: self.status(lab)["health"] == "ok")

    def start(self, lab: Hardware) -> None:
        for host in lab.nodes + DESKTOPS:
            home = lab.top / f"h{host}"
            if host == 1:
                words = ["init", home, "--listen", address(1)]
            else:
                role = "node" if host in lab.nodes else "client"
                token = self.admin(lab, 1, "token", "new", "--role", role).strip()
                words = ["join", address(1), token, "--dir", home, "--name", home.name]
            if host in lab.nodes:
                words += ["--disk", lab.disks[host].path]
            lab.run_on(host, self.program, *words, "--no-start")
            if host in lab.nodes:
                lab.spawn(host, self.program, "agent", home)
                self.wait_for_servers(lab, host)
        self.wait_for_health(lab)
        if self.has_fast_servers:
            for node in lab.nodes:
                ssd = lab.top / f"ssd{node}"
                ssd.mkdir()
                self.admin(lab, node, "server", "add", "--fast", "--disk", ssd)
            self.wait_for_servers(lab, 2 * len(lab.nodes))
            self.wait_for_health(lab)

    def mount(self, lab: Hardware, host: int) -> None:
        home = lab.top / f"h{host}"
        config = home / "client" if (home / "client").exists() else home
        options = f"config={config},run_dir={lab.top}/run{host}"
        source = f"{address(1)}:/"
        lab.run_on(host, self.program, "mount", source, lab.mount_point(host), "-o", options)
        if len(lab.nodes) == 6:
            self.admin(lab, 1, "volume", "set", lab.mount_point(host), "--data", 4, "--parity", 2)

    def replace_disk(self, lab: Hardware, node: int) -> None:
        """Makes a node's disk fail, and adds the spare disk in its place."""
        run("xfs_io", "-x", "-c", "shutdown", lab.disks[node].path)
        server = next((lab.top / f"h{node}/run").glob("server*.json"))
        os.kill(json.loads(server.read_text())["pid"], signal.SIGKILL)
        self.admin(lab, node, "server", "add", "--disk", lab.disks[SPARE_DISK].path)


@dataclass
class Moosefs(System):
    """MooseFS with two copies. By default, it does not flush its disks on fsync."""

    packages = ("moosefs-master", "moosefs-chunkserver", "moosefs-client", "moosefs-cli")
    flushes: bool = False

    def configure(self, home: Path, **settings: object) -> Path:
        """Creates a daemon's directory, and returns its configuration file."""
        home.mkdir()
        settings.update(WORKING_USER="root", WORKING_GROUP="root", DATA_PATH=home)
        settings.update(NICE_LEVEL=0, DISABLE_OOM_KILLER=0)
        config = home / "cfg"
        config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        return config

    def start(self, lab: Hardware) -> None:
        exports = lab.top / "exports"
        exports.write_text("* / rw,alldirs,admin,maproot=0:0\n")
        config = self.configure(lab.top / "master", EXPORTS_FILENAME=exports)
        shutil.copy("/var/lib/mfs/metadata.mfs.empty", config.with_name("metadata.mfs"))
        lab.spawn(1, "mfsmaster", "-f", "-c", config, "start")
        for node in lab.nodes:
            disk_list = lab.top / f"hdd{node}"
            disk_list.write_text(f"{lab.disks[node].path}\n")
            config = self.configure(
                lab.top / f"cs{node}",
                HDD_CONF_FILENAME=disk_list,
                MASTER_HOST=address(1),
                HDD_FSYNC_BEFORE_CLOSE=int(self.flushes),
            )
            lab.spawn(node, "mfschunkserver", "-f", "-c", config, "start")
        listing = ["mfscli", "-H", address(1), "-SCS", "-ns", "|"]
        count = len(lab.nodes)
        wait_until("MooseFS is up", lambda: lab.run_on(1, *listing).count(SUBNET) >= count)
        time.sleep(5)

    def mount(self, lab: Hardware, host: int) -> None:
        path = lab.mount_point(host)
        options = "mfsnice=0,mfsallowoomkiller"
        lab.spawn(host, "mfsmount", path, "-f", "-H", address(1), "-o", options)
        wait_until("MooseFS is mounted", lambda: os.path.ismount(path))


class Gluster(System):
    """GlusterFS with a dispersed volume: 2+1, or 4+2 on six nodes."""

    packages = ("glusterfs-server",)

    def admin(self, lab: Hardware, *words: object) -> None:
        socket = f"--glusterd-sock={lab.top}/g1/socket"
        retry(lambda: lab.run_on(1, "gluster", "--mode=script", socket, *words))

    def start(self, lab: Hardware) -> None:
        for node in lab.nodes:
            home = lab.top / f"g{node}"
            home.mkdir()
            options = {
                "working-directory": home / "lib",
                "run-directory": home / "run",
                "glusterd-sockfile": home / "socket",
                "transport-type": "socket",
                "transport.socket.listen-port": 24007,
                "transport.address-family": "inet",
                "ping-timeout": 0,
                "event-threads": 1,
                "transport.socket.keepalive-time": 10,
                "transport.socket.keepalive-interval": 2,
            }
            lines = "".join(f"option {name} {value}\n" for name, value in options.items())
            (home / "vol").write_text(f"volume management\ntype mgmt/glusterd\n{lines}end-volume\n")
            lab.spawn(node, "glusterd", "-N", "-f", home / "vol", "-l", home / "glusterd.log")
        for node in lab.nodes[1:]:
            self.admin(lab, "peer", "probe", address(node))
        bricks = [f"{address(node)}:{lab.disks[node].path}/b" for node in lab.nodes]
        width = ["disperse", len(bricks), "redundancy", len(bricks) // 3]
        self.admin(lab, "volume", "create", "v", *width, *bricks, "force")
        self.admin(lab, "volume", "start", "v")
        time.sleep(3)

    def mount(self, lab: Hardware, host: int) -> None:
        path = lab.mount_point(host)
        volume = [f"--volfile-server={address(1)}", "--volfile-id=v"]
        lab.run_on(host, "glusterfs", *volume, f"--log-file={lab.top}/client{host}.log", path)
        wait_until("GlusterFS is mounted", lambda: os.path.ismount(path))
