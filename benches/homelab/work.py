"""The file operations from which the steps are built."""

import multiprocessing
import os
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

from commands import LabError

KIB = 1 << 10
MIB = 1 << 20
DATA = os.urandom(4 * MIB)
Item = TypeVar("Item")


def write(path: Path, mib: int) -> int:
    """Writes and syncs a file, and returns its size in MiB."""
    with open(path, "wb", buffering=0) as file:
        for _ in range(mib):
            file.write(DATA[:MIB])
        os.fsync(file)
    return mib


def read(path: Path) -> float:
    """Reads a file, and returns its size in MiB."""
    with open(path, "rb", buffering=0) as file:
        return sum(len(piece) for piece in iter(lambda: file.read(128 * KIB), b"")) / MIB


def save(folder: Path) -> None:
    """Replaces a small file durably, as an editor does."""
    with open(folder / "new", "wb", buffering=0) as file:
        file.write(DATA[:5000])
        os.fsync(file)
    os.rename(folder / "new", folder / "text")
    descriptor = os.open(folder, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


@contextmanager
def copying(path: Path) -> Iterator[None]:
    """Keeps another process writing a file, up to 3,000 MiB. Ends when that file is synced."""
    processes = multiprocessing.get_context("fork")
    stop = processes.Event()

    def copy() -> None:
        with open(path, "wb", buffering=0) as file:
            while not stop.is_set() and file.tell() < 3000 * MIB:
                file.write(DATA[:MIB])
            os.fsync(file)

    process = processes.Process(target=copy, daemon=True)
    process.start()
    yield
    stop.set()
    process.join()
    if process.exitcode != 0:
        raise LabError(f"the copy to {path} failed")


def together(job: Callable[[Item], float], items: Sequence[Item]) -> float:
    """Runs a job on each item in its own thread, and returns the sum of the results."""
    with ThreadPoolExecutor(len(items)) as pool:
        return sum(pool.map(job, items))


def repeat(job: Callable[[int], object], limit: int | None = None) -> int:
    """Calls a job with 0, 1, 2 and so on for three seconds, and returns the number of calls."""
    deadline = time.monotonic() + 3
    count = 0
    while time.monotonic() < deadline and count != limit:
        job(count)
        count += 1
    return count


def duration(job: Callable[[], object]) -> float:
    """Returns the seconds that a job takes."""
    began = time.monotonic()
    job()
    return time.monotonic() - began
