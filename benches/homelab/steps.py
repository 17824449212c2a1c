"""The workloads. Changing one makes its figures incomparable with earlier ones."""

import multiprocessing
import os
import random
import sqlite3
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from bench import Bench, Work
from commands import run, wait_until
from hardware import DESKTOPS, SPARE_DISK
from systems import Okapifs
from work import DATA, KIB, MIB, copying, duration, read, repeat, save, together, write


def films(bench: Bench) -> None:
    """Writes and reads large files."""
    film = bench.here / "film"
    four = [bench.here / f"film{number}" for number in range(4)]
    bench.stored_rate("write a film, MiB/s", lambda: write(film, 512))
    bench.stored_rate("write four at once, MiB/s", lambda: together(partial(write, mib=96), four))
    bench.cold_rate("read a film, MiB/s", lambda: read(film))
    bench.cold_rate("read four at once, MiB/s", lambda: together(read, four))
    bench.cold_rate("read one of the four, MiB/s", lambda: read(four[0]))


def writers(bench: Bench) -> None:
    """Writes from three desktops at once, from one with a faster link, and from a node."""
    lab, node = bench.lab, bench.lab.nodes[0]
    three = [lab.mount_point(host) / f"from{host}" for host in DESKTOPS]
    bench.stored_rate(
        "three desktops write at once, MiB/s", lambda: together(partial(write, mib=256), three)
    )
    lab.network.set_speed(bench.desktop, 10 * lab.network.mbit)
    bench.stored_rate(
        "with ten times the nodes' link: write a film, MiB/s",
        lambda: write(bench.here / "hasty", 512),
    )
    lab.network.set_speed(bench.desktop, lab.network.mbit)
    bench.mount(node)
    film = lab.mount_point(node) / "local"
    bench.stored_rate("on a node: write a film, MiB/s", lambda: write(film, 512))
    bench.cold_rate("on a node: read it, MiB/s", lambda: read(film))


def photos(bench: Bench) -> None:
    """Imports and browses photos, and reads a set of small images in random order."""
    album = bench.here / "photos"
    images = bench.here / "set"

    def fill(folder: Path, count: int, size: int) -> int:
        folder.mkdir()
        for number in range(count):
            (folder / str(number)).write_bytes(DATA[:size])
        write(folder / "end", 1)
        run("sync", folder)
        return count

    def read_head(number: int) -> None:
        with open(album / str(number * 37 % 100), "rb", buffering=0) as file:
            file.read(32 * KIB)
            file.read(32 * KIB)

    def read_images(thread: int) -> int:
        return repeat(lambda number: read(images / str((number * 8 + thread) * 977 % 2000)), 40)

    bench.stored_rate("import photos of 3 MiB, files/s", lambda: fill(album, 100, 3 * MIB))
    bench.drop_caches()
    with bench.disk_activity() as activity:
        count = bench.rate("read their first 64 KiB, files/s", lambda: repeat(read_head, 100))
    bench.record("read from the disks for each photo, MiB", activity["MiB read"] / count)
    bench.stored_rate("write images of 100 KiB, files/s", lambda: fill(images, 2000, 100 * KIB))
    bench.cold_rate(
        "read them shuffled, 8 threads, files/s", lambda: together(read_images, range(8))
    )


def download(bench: Bench) -> None:
    """Writes a file in random order, as BitTorrent does, and reads it."""
    torrent = bench.here / "torrent"

    def write_pieces() -> int:
        with open(torrent, "wb", buffering=0) as file:
            file.truncate(256 * MIB)
            for piece in random.Random(1).sample(range(1024), 1024):
                os.pwrite(file.fileno(), DATA[: 256 * KIB], piece * 256 * KIB)
            os.fsync(file)
        return 256

    bench.stored_rate("download in shuffled pieces of 256 KiB, MiB/s", write_pieces)
    bench.cold_rate("read that file, MiB/s", lambda: read(torrent))


def busy(bench: Bench) -> None:
    """Saves files and commits to SQLite, alone and beside a copy."""
    home = bench.here / "home"
    home.mkdir()
    jobs: dict[str, Callable[[int], object]] = {"save a file": lambda _: save(bench.here)}

    def commit(database: sqlite3.Connection, _: int) -> None:
        database.execute("insert into t values (randomblob(100))")

    def measure_jobs(situation: str) -> None:
        for name, job in jobs.items():
            bench.rate(f"{name} {situation}, per s", partial(repeat, job))

    with ExitStack() as databases:
        for mode, name in {"wal": "write-ahead log", "delete": "rollback journal"}.items():
            database = sqlite3.connect(home / f"{mode}.db", isolation_level=None)
            databases.enter_context(closing(database))
            database.executescript(
                f"pragma journal_mode={mode}; pragma synchronous=full; create table t(x)"
            )
            jobs[f"SQLite commits ({name})"] = partial(commit, database)
        measure_jobs("alone")
        copies = {"the same": bench.here / "copy1", "another": bench.elsewhere / "copy2"}
        for mount, path in copies.items():
            with copying(path):
                began = time.monotonic()
                time.sleep(2)
                measure_jobs(f"beside a copy on {mount} mount")
            speed = path.stat().st_size / MIB / (time.monotonic() - began)
            bench.record(f"the copy on {mount} mount, MiB/s", speed)


def look(bench: Bench) -> None:
    """Lists a folder from another machine while a copy fills it."""
    (bench.here / "incoming").mkdir()
    waits = []
    with copying(bench.here / "incoming/film"):
        for _ in range(4):
            time.sleep(1.5)
            waits.append(duration(lambda: run("ls", "-l", bench.elsewhere / "incoming")))
    bench.record("`ls -l` of a copy's folder from another machine, longest, s", max(waits))


def wifi(bench: Bench) -> None:
    """Reads, copies and saves on a laptop at 50 Mbit/s, while another machine lists the folder."""
    network = bench.lab.network

    def record(row: str, seconds: float) -> None:
        bench.record(f"at 50 Mbit/s: {row}, s", seconds)

    def read_song(part: str) -> float:
        return duration(lambda: run("dd", f"if={bench.here}/song", "of=/dev/null", "bs=128k", part))

    (bench.here / "up").mkdir()
    write(bench.elsewhere / "song", 64)
    network.set_speed(bench.desktop, 50)
    record("read the first 4 MiB of a file", read_song("count=32"))
    record("then 128 KiB from its end", read_song("skip=511"))
    # Each job has its own process. Otherwise `ls` would inherit and close the copy's descriptor.
    with ProcessPoolExecutor(3, multiprocessing.get_context("fork")) as pool:
        copy = pool.submit(duration, partial(write, bench.here / "up/film", 200))
        time.sleep(3)
        saving = pool.submit(duration, partial(save, bench.here))
        listing = pool.submit(duration, partial(run, "ls", "-l", bench.elsewhere / "up"))
        record("save a file beside a copy", saving.result())
        record("`ls -l` from another machine", listing.result())
        record("that copy of 200 MiB", copy.result())
    network.set_speed(bench.desktop, network.mbit)


def delay(bench: Bench) -> None:
    """Writes and reads a large file over a link whose round trip takes 20 ms."""
    film = bench.here / "distant-film"
    program = bench.lab.compile("delay", library="libnetfilter_queue")
    with bench.lab.network.delayed(bench.desktop, 20, program):
        # TCP would remember the short round trip of the old connections for ten seconds.
        bench.drop_caches()
        bench.stored_rate("with 20 ms of delay: write a film, MiB/s", lambda: write(film, 256))
        bench.cold_rate("with 20 ms of delay: read it, MiB/s", lambda: read(film))


def idle(bench: Bench) -> None:
    """Counts the disks' activity while the filesystem is unused."""
    time.sleep(60)
    with bench.disk_activity() as activity:
        time.sleep(120)
    for name, count in activity.items():
        bench.record(f"the disks in two idle minutes, {name}", count)


def away(bench: Bench) -> None:
    """Reads and writes after a node is switched off."""
    write(bench.here / "old", 384)
    bench.drop_caches()
    bench.lab.network.switch_off(3)
    bench.rate("one machine off: read at once, MiB/s", lambda: read(bench.here / "old"))
    time.sleep(20)
    bench.stored_rate("one machine off: write, MiB/s", lambda: write(bench.here / "new-film", 256))


def rebuild(bench: Bench) -> None:
    """Reads and saves while OkapiFS rebuilds a dead disk."""
    assert isinstance(bench.system, Okapifs)

    def rebuilt_mib() -> float:
        return bench.lab.disks[SPARE_DISK].counters()["MiB written"]

    def rebuilt_during(job: Callable[[], object]) -> float:
        before = rebuilt_mib()
        job()
        return rebuilt_mib() - before

    def beside(name: str, unit: str, work: Work) -> None:
        job = partial(bench.rate, f"during a rebuild: {name}, {unit}", work)
        bench.rate(f"during a rebuild: {name}, MiB/s rebuilt", lambda: rebuilt_during(job))

    write(bench.here / "archive", 2560)
    write(bench.here / "tonight", 256)
    bench.drop_caches()
    bench.system.replace_disk(bench.lab, 3)
    start = rebuilt_mib()
    wait_until("the rebuild has begun", lambda: rebuilt_mib() > start + 20)
    bench.rate("a rebuild alone, MiB/s", lambda: rebuilt_during(lambda: time.sleep(6)))
    beside("read a film", "MiB/s", lambda: read(bench.here / "tonight"))
    beside("save a file", "per s", lambda: repeat(lambda _: save(bench.here)))
