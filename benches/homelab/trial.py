"""Runs steps on a fresh cluster, and removes the cluster afterwards.

This process only builds and removes the hardware, and defers signals while it does so. A child
process starts the filesystem and runs the steps. So Ctrl-C works even if the filesystem hangs.
"""

import multiprocessing
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench import Bench
from commands import LabError
from hardware import Hardware
from report import progress
from systems import System

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@dataclass
class Trial:
    """Steps that share a cluster. The names of their rows begin with `prefix`."""

    system: System
    steps: Sequence[Callable[[Bench], None]]
    mbit: int
    prefix: str = ""
    nodes: int = 3

    def run(self, store: Callable[[str, float], None]) -> bool:
        """Passes each figure to `store`, and returns whether all steps succeeded."""
        with stop_signals(signal.SIG_BLOCK), ExitStack() as cleanup:
            lab = Hardware(self.nodes, self.mbit, cleanup)
            figures = lab.top / "figures"
            figures.touch()
            child = multiprocessing.get_context("fork").Process(
                target=self.run_steps, args=(lab, figures)
            )
            child.start()
            try:
                with stop_signals(signal.SIG_UNBLOCK):
                    child.join()
            finally:
                child.kill()
                assert child.pid is not None
                with suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                for line in figures.read_text().splitlines():
                    row, value = line.split("\t")
                    store(self.prefix + row, float(value))
            if child.exitcode != 0:
                progress(f"  The remaining steps were skipped. Read the logs in {keep_logs(lab)}.")
            return child.exitcode == 0

    def run_steps(self, lab: Hardware, figures: Path) -> None:
        """Runs in the child, which leads a process group so that its helpers die with it."""

        def store(row: str, value: float) -> None:
            with open(figures, "a") as file:
                file.write(f"{row}\t{value}\n")

        os.setsid()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, STOP_SIGNALS)
        try:
            bench = Bench(lab, self.system, store)
            for step in self.steps:
                step(bench)
        except LabError as error:
            sys.exit(f"  FAILED: {error}")


@contextmanager
def stop_signals(how: int) -> Iterator[None]:
    """Blocks or unblocks the signals that stop the benchmark."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    try:
        signal.pthread_sigmask(how, STOP_SIGNALS)
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


def keep_logs(lab: Hardware) -> Path:
    """Copies the daemons' logs to a new directory. Avoids the mounts, which may hang."""
    kept = Path(tempfile.mkdtemp(prefix="homelab-logs."))
    logs = list(lab.top.glob("*.log"))
    for pattern in ("h[0-9]", "g[0-9]", "run[0-9]"):
        for home in lab.top.glob(pattern):
            logs += home.rglob("*.log")
    for log in logs:
        shutil.copy(log, kept / "-".join(log.relative_to(lab.top).parts))
    return kept
