#!/usr/bin/env python3
"""Compares OkapiFS with other filesystems on modelled hard disks and network links.

Installs the Debian packages that it needs, runs the systems in turn, and prints a Markdown table of
medians. Needs root, Python 3.11, and up to 14 GiB of memory for the disks.
"""

import argparse
import os
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path

import steps
from commands import LabError
from report import Table, progress
from systems import Ext4, Gluster, Moosefs, Okapifs, System
from trial import STOP_SIGNALS, Trial

HERE = Path(__file__).resolve().parent
PACKAGES = "gcc libc6-dev pkgconf fuse3 libfuse3-dev e2fsprogs iproute2".split()
DELAY_PACKAGES = ["iptables", "libnetfilter-queue-dev"]
PEERS: dict[str, System] = {
    "gluster": Gluster(),
    "moosefs": Moosefs(),
    "moosefs-fsync": Moosefs(flushes=True),
    "ext4": Ext4(),
}
# These steps share one cluster, in this order.
SHARED_STEPS = {
    "films": steps.films,
    "photos": steps.photos,
    "download": steps.download,
    "busy": steps.busy,
    "look": steps.look,
    "wifi": steps.wifi,
    "delay": steps.delay,
    "idle": steps.idle,
}
SEPARATE_STEPS = {
    "writers": steps.writers.__doc__,
    "fast-link": "Runs films at 2.5 Gbit/s.",
    "six-nodes": "Runs films on six nodes.",
    "away": steps.away.__doc__,
    "rebuild": steps.rebuild.__doc__,
}
DEFAULT_SYSTEMS = "okapifs,gluster,moosefs"
DEFAULT_STEPS = "films,photos,download,busy,look,wifi,delay,writers,fast-link"


def parse_arguments() -> argparse.Namespace:
    system_names = ["okapifs", "okapifs-fast", *PEERS]
    step_help = {name: step.__doc__ for name, step in SHARED_STEPS.items()} | SEPARATE_STEPS
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"systems:\n  {', '.join(system_names)}\n\nsteps:\n"
        + "\n".join(f"  {name:10} {text}" for name, text in step_help.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("program", nargs="?", type=executable, help="the okapifs to test (default: build it)")
    add("others", nargs="*", type=executable, help="further okapifs programs to compare")
    add(
        "--systems",
        type=partial(subset, system_names),
        default=DEFAULT_SYSTEMS,
        help="default: %(default)s",
    )
    add(
        "--steps",
        type=partial(subset, list(step_help)),
        default=DEFAULT_STEPS,
        help="default: %(default)s",
    )
    add("--runs", type=positive, default=3, help="runs of each system (default: 3)")
    add("--mbit", type=positive, default=1000, help="the speed of the links (default: 1000)")
    add("--no-install", action="store_true", help="do not install packages")
    return parser.parse_intermixed_args()


def executable(text: str) -> Path:
    path = shutil.which(text)
    if path is None:
        raise argparse.ArgumentTypeError(f"{text} is not a program; pass the path of an okapifs")
    return Path(path).absolute()


def subset(choices: list[str], text: str) -> list[str]:
    names = text.split(",")
    for name in names:
        if name not in choices:
            raise argparse.ArgumentTypeError(f"{name!r} is unknown; use {','.join(choices)}")
    return names


def positive(text: str) -> int:
    if not text.isdecimal() or int(text) == 0:
        raise argparse.ArgumentTypeError("pass a whole number above 0")
    return int(text)


def build() -> Path:
    """Builds OkapiFS with the profile of the packages, and returns the program."""
    checkout = HERE.parent.parent
    command = ["cargo", "build", "--locked", "--profile", "dist"]
    if not shutil.which("cargo") or subprocess.call(command, cwd=checkout) != 0:
        raise LabError(f"cannot build OkapiFS; run `{' '.join(command)}`, and pass the program")
    return checkout / os.environ.get("CARGO_TARGET_DIR", "target") / "dist/okapifs"


def choose_systems(names: list[str], program: Path | None, others: list[Path]) -> dict[str, System]:
    """Returns the systems by the headings of their columns."""
    systems: dict[str, System] = {}
    for name in names:
        if name in PEERS:
            systems[name] = PEERS[name]
        else:
            program = program or build()
            systems[name] = Okapifs(program, has_fast_servers=name == "okapifs-fast")
    return systems | {str(other): Okapifs(other) for other in others}


def install(systems: list[System], step_names: list[str]) -> None:
    packages = PACKAGES + [package for system in systems for package in system.packages]
    if "delay" in step_names:
        packages += DELAY_PACKAGES
    if subprocess.call([HERE / "install", *packages], stdout=sys.stderr) != 0:
        raise LabError("cannot install the packages; fix the error above, or pass --no-install")


def plan(system: System, names: list[str], mbit: int) -> list[Trial]:
    """Divides the chosen steps among clusters."""
    shared = [step for name, step in SHARED_STEPS.items() if name in names]
    trials = [Trial(system, shared, mbit)] if shared else []
    if "writers" in names:
        trials.append(Trial(system, [steps.writers], mbit))
    if "fast-link" in names:
        trials.append(Trial(system, [steps.films], 2500, "at 2.5 Gbit/s: "))
    if "six-nodes" in names:
        trials.append(Trial(system, [steps.films], mbit, "on six nodes: ", nodes=6))
    if "away" in names:
        trials.append(Trial(system, [steps.away], mbit))
    if "rebuild" in names and isinstance(system, Okapifs):
        trials.append(Trial(system, [steps.rebuild], mbit))
    return trials


def measure(systems: dict[str, System], step_names: list[str], runs: int, mbit: int) -> None:
    """Runs the systems in turn. Prints the table even after a failure or Ctrl-C."""
    table = Table(list(systems), runs)
    schedule = [
        (number, column, trial)
        for number in range(1, runs + 1)
        for column, system in systems.items()
        for trial in plan(system, step_names, mbit)
    ]
    failures = 0
    try:
        for index, (number, column, trial) in enumerate(schedule, 1):
            names = ", ".join(step.__name__ for step in trial.steps)
            progress(f"[{index}/{len(schedule)}] run {number} of {column}: {trial.prefix}{names}")
            if not trial.run(partial(table.add, column)):
                failures += 1
    finally:
        if table.rows:
            print(table.markdown())
    if failures:
        raise LabError(f"{failures} of {len(schedule)} trials failed; their errors are above")


def main() -> None:
    arguments = parse_arguments()
    for number in STOP_SIGNALS:
        if signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler)
    try:
        if os.geteuid() != 0:
            raise LabError("the benchmark creates loop devices and namespaces; run it as root")
        systems = choose_systems(arguments.systems, arguments.program, arguments.others)
        if not arguments.no_install:
            install(list(systems.values()), arguments.steps)
        measure(systems, arguments.steps, arguments.runs, arguments.mbit)
    except LabError as error:
        sys.exit(f"homelab: {error}")
    except KeyboardInterrupt:
        sys.exit("homelab: interrupted")


if __name__ == "__main__":
    main()
