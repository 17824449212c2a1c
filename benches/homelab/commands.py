"""Runs external commands, and waits for conditions."""

import shlex
import subprocess
import time
from collections.abc import Callable

TIMEOUT_SECONDS = 90


class LabError(Exception):
    """A failure whose message is meant for the user."""


def run(*words: object, check: bool = True) -> str:
    """Runs a command, and returns its output."""
    command = [str(word) for word in words]
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    except FileNotFoundError:
        raise LabError(f"{command[0]} is missing; install it or add it to PATH") from None
    if check and done.returncode != 0:
        output = (done.stdout + done.stderr).strip()
        raise LabError(f"`{shlex.join(command)}` exited with status {done.returncode}: {output}")
    return done.stdout


def retry(action: Callable[[], object]) -> None:
    """Repeats an action until it succeeds. After the timeout, raises its last error."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            action()
            return
        except LabError:
            if time.monotonic() > deadline:
                raise
        time.sleep(0.3)


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    """Polls a condition until it holds."""

    def check() -> None:
        if not condition():
            raise LabError(f"timed out waiting until {description}")

    retry(check)
