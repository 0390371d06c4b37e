"""A network of namespaces around one router, with two name servers, and the faults of its links.

It lives in a sandbox that has its own network, mounts and process ids. So it can't change the machine's network, and
the kernel removes all of it when the sandbox's parent ends. The caller's process runs on the router.
"""

from __future__ import annotations

import itertools
import json
import os
import re
import socket
import subprocess
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.tools import tool

DOMAIN = "holdfast.test"
NAME_SERVERS = ("10.0.0.53", "10.0.0.54")
ROUTER = "router"
_SANDBOX_VARIABLE = "NETWORK_LAB_SANDBOX"


def sandbox(directory: Path) -> list[str]:
    """Return the prefix of a command that may create a `Lab`."""
    command = [tool("bwrap"), "--unshare-net", "--unshare-pid", "--die-with-parent", "--cap-add", "ALL"]
    command += ["--dev-bind", "/", "/", "--proc", "/proc", "--tmpfs", "/run", "--setenv", _SANDBOX_VARIABLE, "1"]
    servers = "".join(f"nameserver {address}\n" for address in NAME_SERVERS)
    for name, text in {"resolv.conf": servers, "nsswitch.conf": "hosts: files dns\n"}.items():
        (directory / name).write_text(text)
        command += ["--ro-bind", str(directory / name), str(Path("/etc", name).resolve())]
    return command


def is_in_sandbox() -> bool:
    return _SANDBOX_VARIABLE in os.environ


class Lab:
    """Each fault is a context manager, which fails unless the kernel's counters show that it has hit packets."""

    def __init__(self, machines: Sequence[str]) -> None:
        assert is_in_sandbox(), "a lab would change this machine's network"
        self.addresses = {name: f"10.0.{number}.2" for number, name in enumerate(machines, 1)}
        self._tables = itertools.count()
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        for name, address in self.addresses.items():
            gateway = address.removesuffix("2") + "1"
            self._run(ROUTER, f"ip netns add {name}")
            self._run(ROUTER, f"ip link add {name} type veth peer name eth0 netns {name}")
            for (machine, device), own in zip(_ends_of_link(name), (gateway, address), strict=True):
                self._run(machine, f"ip address add {own}/24 dev {device}")
                self._run(machine, f"ip link set {device} up gso_max_segs 1")  # Otherwise packets have up to 64 KiB.
            self._run(name, "ip link set lo up")
            self._run(name, f"ip route add default via {gateway}")
        for address in NAME_SERVERS:
            self._run(ROUTER, f"ip address add {address}/32 dev lo")
            server = socket.socket(type=socket.SOCK_DGRAM)
            server.bind((address, 53))
            threading.Thread(target=self._serve_names, args=(server,), daemon=True).start()

    def prefix(self, machine: str) -> list[str]:
        """Return the prefix of a command that runs on a machine."""
        return [] if machine == ROUTER else [tool("ip"), "netns", "exec", machine]

    def between(self, these: Sequence[str], those: Sequence[str] = ()) -> list[str]:
        """Return matches for the packets between two groups of machines. The second defaults to everyone else."""
        near, far = ("{" + ",".join(self.addresses[name] for name in group) + "}" for group in (these, those))
        far = far if those else f"!= {near}"
        return [f"ip saddr {near} ip daddr {far}", f"ip saddr {far} ip daddr {near}"]

    @contextmanager
    def dropping(self, *matches: str) -> Iterator[None]:
        """Drop the packets that fit a match of nftables. Their receiver does that, since a sender would get errors."""
        table, machines = f"table ip fault{next(self._tables)}", (ROUTER, *self.addresses)
        rules = "".join(f"{match} counter drop; " for match in matches)
        for machine in machines:
            self._run(machine, f"nft {table} {{ chain arrivals {{ type filter hook input priority 0; {rules}}}; }}")
        yield
        counters = "".join(self._run(machine, f"nft list {table}") for machine in machines)
        for machine in machines:
            self._run(machine, f"nft delete {table}")
        assert re.search(r"counter packets [1-9]", counters), f"no packet fitted {matches}"

    @contextmanager
    def narrowed(self, *names: str, mbit: int) -> Iterator[None]:
        """Limit the links of these machines to a rate in each direction, with a queue of 100 ms."""
        ends = [end for name in names for end in _ends_of_link(name)]
        for machine, device in ends:
            self._run(machine, f"tc qdisc add dev {device} root tbf rate {mbit}mbit burst 32k latency 100ms")
        yield
        assert any(self._queue(*end)["overlimits"] for end in ends), f"no packet of {names} had to wait"
        for machine, device in ends:
            self._run(machine, f"tc qdisc delete dev {device} root")

    def bytes_sent_to(self, name: str) -> int:
        """Return what a machine has received since its link was narrowed."""
        return self._queue(ROUTER, name)["bytes"]

    def is_connected_to(self, name: str, port: int) -> bool:
        """Return whether a process on the router has a connection to a machine's port."""
        return bool(self._run(ROUTER, f"ss -Htn state established dst {self.addresses[name]}:{port}"))

    def _queue(self, machine: str, device: str) -> dict[str, int]:
        return json.loads(self._run(machine, f"tc -json -statistics qdisc show dev {device}"))[0]

    def _run(self, machine: str, command: str) -> str:
        program, *arguments = command.split()
        return subprocess.check_output([*self.prefix(machine), tool(program), *arguments], text=True, timeout=60)

    def _serve_names(self, server: socket.socket) -> None:
        """Answer each query for a machine's IPv4 address, valid for a second, and any other with no record."""
        while True:
            query, asker = server.recvfrom(512)
            question = query[12 : query.index(0, 12) + 5]
            address = self.addresses.get(question[1 : 1 + question[0]].decode().lower())
            record = b""
            if address and question[-4:-2] == b"\0\1":
                record = b"\xc0\x0c\0\1\0\1\0\0\0\1\0\4" + socket.inet_aton(address)
            header = query[:2] + b"\x81\x80\0\1\0" + bytes([bool(record)]) + bytes(4)
            server.sendto(header + question + record, asker)


def _ends_of_link(name: str) -> list[tuple[str, str]]:
    """Return the machine and the device at each end of a machine's link."""
    return [(ROUTER, name), (name, "eth0")]
