"""Measures work on a running filesystem, and records the figures."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

from commands import retry, run
from hardware import DESKTOPS, Disk, Hardware
from report import progress
from systems import System

Work = Callable[[], float]


class Bench:
    """A mounted filesystem. Steps work in `here`; `elsewhere` is another desktop's mount."""

    def __init__(self, lab: Hardware, system: System, store: Callable[[str, float], None]) -> None:
        self.lab = lab
        self.system = system
        self.store = store
        self.desktop = DESKTOPS[0]
        self.here = lab.mount_point(self.desktop)
        self.elsewhere = lab.mount_point(DESKTOPS[1])
        system.start(lab)
        self.mounted: list[int] = []
        for host in DESKTOPS:
            self.mount(host)

    def mount(self, host: int) -> None:
        self.system.mount(self.lab, host)
        self.mounted.append(host)

    def record(self, row: str, value: float, note: str = "") -> None:
        progress(f"  {row}: {value:.2f}{note}")
        self.store(row, value)

    @contextmanager
    def disk_activity(self) -> Iterator[dict[str, float]]:
        """Yields a dictionary that afterwards holds the growth of the disks' counters."""
        before = self.lab.counters()
        activity: dict[str, float] = {}
        yield activity
        activity.update({name: now - before[name] for name, now in self.lab.counters().items()})

    def rate(self, row: str, work: Work) -> float:
        """Records the amount that `work` returns, per second. Returns the amount."""
        with self.disk_activity() as activity:
            began = time.monotonic()
            amount = work()
            seconds = time.monotonic() - began
        counts = ", ".join(f"{count:.0f} {name}" for name, count in activity.items())
        self.record(row, amount / seconds, f" (disks: {counts})")
        return amount

    def stored_rate(self, row: str, work: Work) -> None:
        """Includes the time until the data is on the disks, because not every system flushes."""

        def work_and_sync() -> float:
            amount = work()
            with ThreadPoolExecutor(len(self.lab.nodes)) as pool:
                list(pool.map(Disk.sync, [self.lab.disks[node] for node in self.lab.nodes]))
            return amount

        self.rate(row, work_and_sync)

    def cold_rate(self, row: str, work: Work) -> None:
        self.drop_caches()
        self.rate(row, work)

    def drop_caches(self) -> None:
        """Mounts everything again, and drops the nodes' cached data."""
        for host in self.mounted:
            retry(partial(run, "umount", self.lab.mount_point(host)))
        for node in self.lab.nodes:
            self.lab.disks[node].drop_cache()
        for host in self.mounted:
            self.system.mount(self.lab, host)
