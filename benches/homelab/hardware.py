"""Models some nodes and three desktops on a switch.

Each node has a hard disk, which is a loop device in memory with the timing of hdd.c. Its boot SSD,
which holds the metadata, is a temporary directory without a speed limit.
"""

import os
import subprocess
import tempfile
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from commands import run
from network import Network

DESKTOPS = (21, 22, 23)
SPARE_DISK = 0
SECTORS_PER_MIB = 2048
QUEUE_SETTINGS = {
    "rotational": "1",
    "scheduler": "mq-deadline",
    "read_ahead_kb": "128",
    "max_sectors_kb": "1024",
}


@dataclass(frozen=True)
class Disk:
    """A hard disk with ext4: its mount point, and its directory in /sys."""

    path: Path
    sysfs: Path

    def counters(self) -> dict[str, float]:
        fields = [int(field) for field in (self.sysfs / "stat").read_text().split()]
        return {
            "reads": fields[0],
            "MiB read": fields[2] / SECTORS_PER_MIB,
            "writes": fields[4],
            "MiB written": fields[6] / SECTORS_PER_MIB,
            "flushes": fields[15],
        }

    def sync(self) -> None:
        run("sync", "-f", self.path)

    def drop_cache(self) -> None:
        """Drops the files' data from the page cache. Their inodes stay cached."""
        self.sync()
        for folder, _, names in os.walk(self.path):
            for name in names:
                with suppress(OSError):
                    file = os.open(f"{folder}/{name}", os.O_RDONLY | os.O_NONBLOCK | os.O_NOFOLLOW)
                    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
                    os.close(file)


class Hardware:
    """The disks, hosts and network. `cleanup` removes them, even if they are only half built."""

    def __init__(self, nodes: int, mbit: int, cleanup: ExitStack) -> None:
        self.nodes = tuple(range(1, nodes + 1))
        self.cleanup = cleanup
        self.top = Path(tempfile.mkdtemp(prefix="homelab."))
        cleanup.callback(run, "rm", "-rf", "--one-file-system", self.top)
        self.top.chmod(0o755)
        self.mount("-t", "tmpfs", "-o", "size=14G", "none", at=self.top / "ram")
        hdd = self.compile("hdd", library="fuse3")
        self.disks = {number: self.add_disk(number, hdd) for number in (*self.nodes, SPARE_DISK)}
        for host in self.nodes + DESKTOPS:
            self.mount_point(host).mkdir()
            cleanup.callback(unmount, self.mount_point(host))
        self.network = Network(self.nodes + DESKTOPS, mbit, cleanup)

    def compile(self, name: str, library: str) -> Path:
        flags = run("pkg-config", "--cflags", "--libs", library).split()
        run("cc", "-O2", Path(__file__).with_name(f"{name}.c"), "-o", self.top / name, *flags)
        return self.top / name

    def mount(self, *arguments: object, at: Path) -> None:
        at.mkdir()
        run("mount", *arguments, at)
        self.cleanup.callback(unmount, at)

    def add_disk(self, number: int, hdd: Path) -> Disk:
        image = self.top / f"ram/{number}"
        run("truncate", "-s", "16G", image)
        run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image)
        slow_image = self.top / f"slow{number}"
        slow_image.touch()
        run(hdd, image, slow_image)
        self.cleanup.callback(unmount, slow_image)
        device = Path(run("losetup", "--find", "--show", slow_image).strip())
        self.cleanup.callback(run, "losetup", "--detach", device)
        disk = Disk(self.top / f"disk{number}", Path("/sys/block", device.name))
        for name, value in QUEUE_SETTINGS.items():
            setting = disk.sysfs / "queue" / name
            # A setting with choices lists them all, with the current one in brackets.
            previous = setting.read_text().split("[")[-1].split("]")[0]
            self.cleanup.callback(setting.write_text, previous)
            setting.write_text(value)
        self.mount(device, at=disk.path)
        return disk

    def mount_point(self, host: int) -> Path:
        return self.top / f"m{host}"

    def run_on(self, host: int, *words: object) -> str:
        return run(*self.network.enter(host), *words)

    def spawn(self, host: int, *words: object) -> None:
        """Starts a daemon, which runs until its host is removed."""
        command = [*self.network.enter(host), *map(str, words)]
        with open(self.top / f"host{host}.log", "a") as log:
            subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )

    def counters(self) -> dict[str, float]:
        """Returns the sums of all disks' counters."""
        disks = [disk.counters() for disk in self.disks.values()]
        return {name: sum(disk[name] for disk in disks) for name in disks[0]}


def unmount(path: Path) -> None:
    """Unmounts a path if it is mounted, even if its FUSE daemon is dead."""
    run("umount", "--internal-only", "--lazy", path, check=False)
