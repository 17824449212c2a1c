"""Connects hosts to a switch. Each is a network namespace without a route out of the machine."""

import os
import signal
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from commands import LabError, run, wait_until

SUBNET = "10.94.0"
SWITCH = 0


def address(host: int) -> str:
    return f"{SUBNET}.{host}"


class Network:
    """The switch and its hosts. `cleanup` kills their processes and removes them."""

    def __init__(self, hosts: tuple[int, ...], mbit: int, cleanup: ExitStack) -> None:
        self.name = f"homelab-{os.getpid()}"
        self.mbit = mbit
        for host in (SWITCH, *hosts):
            run("ip", "netns", "add", self.namespace(host))
            cleanup.callback(run, "ip", "netns", "delete", self.namespace(host))
            cleanup.callback(self.kill_processes, host)
            self.ip(host, "link set lo up")
        self.ip(SWITCH, "link add br0 up type bridge")
        for host in hosts:
            peer = f"peer name eth0 netns {self.namespace(host)}"
            self.ip(SWITCH, f"link add p{host} up master br0 type veth {peer}")
            self.ip(host, f"address add {address(host)}/24 dev eth0")
            self.ip(host, "link set eth0 up")
            self.set_speed(host, mbit)

    def namespace(self, host: int) -> str:
        return f"{self.name}-{host}"

    def enter(self, host: int) -> list[str]:
        """Returns the prefix that runs a command on a host. All hosts share their mounts."""
        return ["nsenter", f"--net=/run/netns/{self.namespace(host)}"]

    def ip(self, host: int, command: str) -> None:
        run(*self.enter(host), "ip", *command.split())

    def set_speed(self, host: int, mbit: int) -> None:
        """Limits a host's link in both directions."""
        limit = f"root tbf rate {mbit}mbit burst 256kb latency 5ms".split()
        run(*self.enter(host), "tc", "qdisc", "replace", "dev", "eth0", *limit)
        run(*self.enter(SWITCH), "tc", "qdisc", "replace", "dev", f"p{host}", *limit)

    @contextmanager
    def delayed(self, host: int, milliseconds: int, program: Path) -> Iterator[None]:
        """Delays the packets that reach a host. `program` is built from delay.c."""
        rule = ["INPUT", "-i", "eth0", "-j", "NFQUEUE"]
        command = [*self.enter(host), str(program), str(milliseconds)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as delay:
            try:
                if not delay.stdout or not delay.stdout.readline():
                    raise LabError("cannot delay packets; run `modprobe nfnetlink_queue`")
                run(*self.enter(host), "iptables", "--append", *rule)
                yield
                run(*self.enter(host), "iptables", "--delete", *rule)
                # Packets that are still queued would be lost.
                time.sleep(0.1 + milliseconds / 1000)
            finally:
                delay.kill()

    def switch_off(self, host: int) -> None:
        """Cuts the link first, so that the other hosts do not see the connections close."""
        self.ip(SWITCH, f"link set p{host} down")
        self.kill_processes(host)

    def kill_processes(self, host: int) -> None:
        def kill_remaining() -> bool:
            pids = run("ip", "netns", "pids", self.namespace(host)).split()
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
            return not pids

        wait_until(f"the processes in {self.namespace(host)} have exited", kill_remaining)
