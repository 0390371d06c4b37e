"""Emulates machines as network namespaces on a bridge, with links that can be cut in either direction. Needs root."""

from __future__ import annotations

import json
import os
import random
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.harness.cluster import Machine


class NetLab:
    def __init__(self, machines: int) -> None:
        name = f"hf{os.getpid() % 10_000:04}"
        self._bridge = f"{name}b"
        self._names = [f"{name}-{number}" for number in range(machines)]
        net = f"10.{random.SystemRandom().randrange(64, 128)}.{random.SystemRandom().randrange(256)}"
        self._network = f"{net}.0/24"
        self.hosts = [f"{net}.{number + 1}" for number in range(machines)]
        self.gateway = f"{net}.254"
        """The address at which all machines reach this process and its children."""
        self._cuts: set[tuple[int, int]] = set()

    def machines(self) -> list[Machine]:
        return [
            Machine(host, prefix=("ip", "netns", "exec", name))
            for name, host in zip(self._names, self.hosts, strict=True)
        ]

    def build(self) -> None:
        """The host gets routes but no new address, because Chromium aborts its requests when the addresses change."""
        run("ip", "link", "add", self._bridge, "type", "bridge")
        _bring_up(self._bridge)
        run("ip", "route", "add", "local", self.gateway, "dev", self._bridge)
        run("ip", "route", "add", self._network, "dev", self._bridge, "src", self.gateway)
        for name, host in zip(self._names, self.hosts, strict=True):
            run("ip", "netns", "add", name)
            run("ip", "link", "add", f"{name}v", "type", "veth", "peer", "name", "eth0", "netns", name)
            run("ip", "link", "set", f"{name}v", "master", self._bridge)
            _bring_up(f"{name}v")
            run("ip", "-n", name, "addr", "add", f"{host}/24", "dev", "eth0")
            run("ip", "-n", name, "link", "set", "eth0", "up")
            run("ip", "-n", name, "link", "set", "lo", "up")

    def tear_down(self) -> None:
        for name in self._names:
            subprocess.run(["ip", "netns", "del", name], check=False, capture_output=True)
            subprocess.run(["ip", "link", "del", f"{name}v"], check=False, capture_output=True)
        subprocess.run(["ip", "link", "del", self._bridge], check=False, capture_output=True)

    def cut(self, sender: int, receiver: int) -> None:
        """Silently drop all packets from ``sender`` to ``receiver``."""
        if (sender, receiver) not in self._cuts:
            self._cuts.add((sender, receiver))
            run("ip", "-n", self._names[sender], "route", "add", "blackhole", f"{self.hosts[receiver]}/32")

    def isolate(self, machine: int) -> None:
        """Cut a machine off from the others in both directions. Clients still reach it."""
        for other in range(len(self.hosts)):
            if other != machine:
                self.cut(machine, other)
                self.cut(other, machine)

    def narrow(self, machine: int, mbit: float) -> None:
        """Limit the bandwidth towards a machine, with a queue of 100 ms."""
        shape = ("tbf", "rate", f"{mbit}mbit", "burst", "32k", "latency", "100ms")
        run("tc", "qdisc", "add", "dev", f"{self._names[machine]}v", "root", *shape)

    def bytes_to(self, machine: int) -> int:
        """Return what has reached a machine since `narrow`, with the packets' headers."""
        command = ["tc", "-json", "-statistics", "qdisc", "show", "dev", f"{self._names[machine]}v"]
        return int(json.loads(subprocess.check_output(command))[0]["bytes"])

    def heal(self) -> None:
        for sender, receiver in self._cuts:
            run("ip", "-n", self._names[sender], "route", "del", "blackhole", f"{self.hosts[receiver]}/32")
        self._cuts.clear()


class NoNamespaces(RuntimeError):
    """This system does not allow creating network namespaces."""


@contextmanager
def net_lab(machines: int) -> Iterator[NetLab]:
    """Create the machines, and remove them afterwards. Raises NoNamespaces."""
    lab = NetLab(machines)
    try:
        try:
            lab.build()
        except (OSError, subprocess.CalledProcessError) as error:
            why = error.stderr.decode().strip() if isinstance(error, subprocess.CalledProcessError) else str(error)
            raise NoNamespaces(f"network namespaces can't be made here: {why}") from error
        yield lab
    finally:
        lab.tear_down()


def _bring_up(interface: str) -> None:
    """Start an interface of the host without the link-local address that IPv6 would give it."""
    if Path("/proc/sys/net/ipv6/conf", interface).exists():
        run("ip", "link", "set", interface, "addrgenmode", "none")
    run("ip", "link", "set", interface, "up")


def run(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True)
