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

from commands import LabError, retry, run, wait_until
from hardware import DESKTOPS, NODES, SPARE_DISK, Hardware
from network import SUBNET, address


class OptionRefusedError(LabError):
    """The OkapiFS program does not know a mount option."""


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
    """OkapiFS with 2+1 stripes, and optionally a fast server on each boot SSD."""

    packages = ("xfsprogs",)
    program: Path
    has_fast_servers: bool = False
    mount_option: str = ""

    def admin(self, lab: Hardware, host: int, *words: object) -> str:
        return lab.run_on(host, self.program, *words, "--cluster", lab.top / f"h{host}")

    def status(self, lab: Hardware) -> Any:
        return json.loads(self.admin(lab, 1, "status", "--json"))

    def wait_for_servers(self, lab: Hardware, count: int) -> None:
        wait_until(f"{count} servers are up", lambda: len(self.status(lab)["servers"]) == count)

    def wait_for_health(self, lab: Hardware) -> None:
        wait_until("the cluster is healthy", lambda: self.status(lab)["health"] == "ok")

    def start(self, lab: Hardware) -> None:
        for host in NODES + DESKTOPS:
            home = lab.top / f"h{host}"
            if host == 1:
                words = ["init", home, "--listen", address(1)]
            else:
                role = "node" if host in NODES else "client"
                token = self.admin(lab, 1, "token", "new", "--role", role).strip()
                words = ["join", address(1), token, "--dir", home, "--name", home.name]
            if host in NODES:
                words += ["--disk", lab.disks[host].path]
            lab.run_on(host, self.program, *words, "--no-start")
            if host in NODES:
                lab.spawn(host, self.program, "agent", home)
                self.wait_for_servers(lab, host)
        self.wait_for_health(lab)
        if self.has_fast_servers:
            for node in NODES:
                ssd = lab.top / f"ssd{node}"
                ssd.mkdir()
                self.admin(lab, node, "server", "add", "--fast", "--disk", ssd)
            self.wait_for_servers(lab, 2 * len(NODES))
            self.wait_for_health(lab)

    def mount(self, lab: Hardware, host: int) -> None:
        home = lab.top / f"h{host}"
        config = home / "client" if (home / "client").exists() else home
        options = f"config={config},run_dir={lab.top}/run{host}"
        if self.mount_option:
            options += f",{self.mount_option}"
        source = f"{address(1)}:/"
        try:
            lab.run_on(host, self.program, "mount", source, lab.mount_point(host), "-o", options)
        except LabError as error:
            if f'mount option "{self.mount_option}" is unknown' in str(error):
                raise OptionRefusedError(f"this program lacks {self.mount_option}") from None
            raise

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
        for node in NODES:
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
        wait_until("MooseFS is up", lambda: lab.run_on(1, *listing).count(SUBNET) >= len(NODES))
        time.sleep(5)

    def mount(self, lab: Hardware, host: int) -> None:
        path = lab.mount_point(host)
        options = "mfsnice=0,mfsallowoomkiller"
        lab.spawn(host, "mfsmount", path, "-f", "-H", address(1), "-o", options)
        wait_until("MooseFS is mounted", lambda: os.path.ismount(path))


class Gluster(System):
    """GlusterFS with a dispersed 2+1 volume."""

    packages = ("glusterfs-server",)

    def admin(self, lab: Hardware, *words: object) -> None:
        socket = f"--glusterd-sock={lab.top}/g1/socket"
        retry(lambda: lab.run_on(1, "gluster", "--mode=script", socket, *words))

    def start(self, lab: Hardware) -> None:
        for node in NODES:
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
        for node in NODES[1:]:
            self.admin(lab, "peer", "probe", address(node))
        bricks = [f"{address(node)}:{lab.disks[node].path}/b" for node in NODES]
        self.admin(lab, "volume", "create", "v", "disperse", 3, "redundancy", 1, *bricks, "force")
        self.admin(lab, "volume", "start", "v")
        time.sleep(3)

    def mount(self, lab: Hardware, host: int) -> None:
        path = lab.mount_point(host)
        volume = [f"--volfile-server={address(1)}", "--volfile-id=v"]
        lab.run_on(host, "glusterfs", *volume, f"--log-file={lab.top}/client{host}.log", path)
        wait_until("GlusterFS is mounted", lambda: os.path.ismount(path))
