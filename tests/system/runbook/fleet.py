"""The machines of one test: nodes with TLS and tokens, a worker that keeps a ledger, and Prometheus."""

from __future__ import annotations

import json
import random
import re
import shutil
import urllib.parse
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

from holdfast_proto.tls import client_context
from tests.system.production.shape import EXAMPLE_APP
from tests.system.runbook.machine import Machine
from tests.system.runbook.text import Section
from tests.tools import ROOT, tool
from tests.waiting import eventually

SECONDS_MAX = 240
SECURITY = "docs/operations/security.md"
BACKUP_URL = "file:///mnt/backups"


class Fleet:
    """The manual's address 10.0.0.N is a loopback address here. The operator's machine keeps the secrets in /shared."""

    def __init__(self, directory: Path) -> None:
        chance = random.SystemRandom()  # Several tests may run at once, whatever their seeds.
        self._prefix = f"127.{chance.randrange(64, 255)}.{chance.randrange(255)}."
        self._directory = directory
        self._machines: list[Machine] = []
        self._orders: list[str] = []
        self._shared = {name: directory / Path(name).name for name in ("/shared", "/mnt/backups", "/etc/hosts")}
        self._shared["/shared"].mkdir()
        self._shared["/mnt/backups"].mkdir()
        self._shared["/etc/hosts"].write_text("".join(f"{self._prefix}{n} node-{n}\n" for n in range(1, 10)))
        self.operator = self._machine("operator", 100)
        self.worker = self._machine("worker", 101)
        self.prometheus = self._machine("prometheus", 102)
        (self.operator.root / "etc/ssl").mkdir()
        shutil.copy("/etc/ssl/openssl.cnf", self.operator.root / "etc/ssl")
        self.certify("authority nodes-ca; authority ca")
        self.operator.run("cd /shared\n" + Section("Authentication with tokens and roles", SECURITY).blocks[0])

    def close(self) -> None:
        for machine in self._machines:
            machine.kill()
            if machine.log.exists():
                print(f"--- {machine.name}\n{machine.log.read_text()[-2000:]}")

    def local(self, text: str) -> str:
        return text.replace("10.0.0.", self._prefix)

    def wait(self, check: Callable[[], object], what: str) -> None:
        def holds() -> object:
            for machine in self._machines:
                machine.check_alive()
            return check()

        eventually(holds, what, SECONDS_MAX)

    # ---------------------------------------------------------------- nodes

    def certify(self, script: str) -> None:
        """Run commands that use the manual's functions ``authority`` and ``issue``."""
        tool("openssl")
        functions = Section("TLS certificates", SECURITY).blocks[0].partition("umask")[0]
        self.operator.run(f"cd /shared; umask 077\n{functions}{script}")

    def install(self, number: int) -> Machine:
        """Prepare the machine of a node as deploy/README.md says, with the settings of deploy/holdfast.toml."""
        node = self._machine(f"node-{number}", number)
        security = re.findall(r'^# (\w+ = "/etc/.*)', (ROOT / "deploy/holdfast.toml").read_text(), re.MULTILINE)
        node.configure(f'node.name = "{node.name}"', *(f"security.{s}".replace("node-1", node.name) for s in security))
        self.certify(f"issue nodes-ca {node.name}-peer DNS:{node.name}")
        node.run(f"cp /shared/{{{node.name}-peer.{{crt,key}},nodes-ca.crt,tokens.toml}} /etc/holdfast")
        self.give_address(node, number)
        node.run(Section("systemd", "deploy/README.md").blocks[0])
        return node

    def give_address(self, node: Machine, number: int) -> None:
        node.address = f"{self._prefix}{number}"
        node.environment["HOLDFAST_ADDRESS"] = f"{node.address}:8081"
        node.configure(f'listen.host = "{node.address}"')
        self.certify(f"issue ca {node.name} IP:{node.address},DNS:{node.name}")
        node.run(f"cp /shared/{node.name}.{{crt,key}} /etc/holdfast")

    def enable_backup(self, node: Machine) -> None:
        node.run(Section("systemd", "deploy/README.md").blocks[1])
        node.configure(f'backup.url = "{BACKUP_URL}"', 'founding.beside_backup = "wait"')

    def found_cluster(self, *, backs_up: bool = False) -> list[Machine]:
        """Start three nodes and the worker. As in the files of `holdfast cluster init`, no data directory is set."""
        nodes = [self.install(number) for number in (1, 2, 3)]
        for node in nodes:
            node.configure(members(nodes), without="node.data_dir")
            if backs_up:
                self.enable_backup(node)
        self.start(*nodes)
        self.start_worker(*nodes)
        self.check_orders(nodes[0])
        return nodes

    def start(self, *nodes: Machine) -> None:
        for node in nodes:
            node.start()
        self.wait_until_ready(*nodes)

    def wait_until_ready(self, *nodes: Machine) -> None:
        self.wait(lambda: all(self.get(node, "/ready") for node in nodes), f"{[node.name for node in nodes]} ready")

    def wait_for_output(self, node: Machine, command: str, text: str) -> None:
        self.wait(lambda: text in node.run(command, may_fail=True), f"`{command}` prints {text!r}")

    def get(self, node: Machine, path: str) -> str:
        return self._fetch(f"https://{node.address}:9070{path}")

    # ---------------------------------------------------------------- work

    def start_worker(self, *nodes: Machine) -> None:
        self.worker.stop()
        addresses = ",".join(f"{node.address}:8081" for node in nodes)
        self.worker.environment |= {"HOLDFAST_CONNECT": addresses, "HOLDFAST_VERSION": "v1"}
        self.worker.start_program("/opt/holdfast/bin/python", str(EXAMPLE_APP))

    def send_order(self, node: Machine) -> None:
        self._orders.append(f"order-{len(self._orders)}")
        self._post(node, "/orders/place/send", self._orders[-1])

    def check_orders(self, node: Machine) -> None:
        """Place new orders, and repeat all earlier ones. A cluster that has lost one would charge it again."""
        for _ in range(8):
            self.send_order(node)
        for order in self._orders:
            self._post(node, "/orders/place", order)
        assert sorted(self.charged()) == sorted(self._orders)

    def charged(self) -> list[str]:
        return (self._shared["/shared"] / "ledger").read_text().split()

    # ---------------------------------------------------------------- Prometheus

    def scrape(self, *groups: str) -> None:
        """Restart Prometheus with the shipped files and a shorter interval. ``groups`` replace the targets."""
        self.prometheus.stop()
        folder = shutil.copytree(
            ROOT / "deploy/prometheus", self.prometheus.root / "etc/prometheus", dirs_exist_ok=True
        )
        text = re.sub(r"# (?=scheme|tls_config|authorization)", "", (folder / "prometheus.yml").read_text())
        if groups:
            text = re.sub(r"- targets: .*", "\n      ".join(groups), text)
        (folder / "prometheus.yml").write_text(text.replace("15s", "5s"))
        self.prometheus.run("cp /shared/{ca.crt,prometheus.token} /etc/prometheus")
        self.prometheus.start_program(
            tool("prometheus"),
            "--config.file=/etc/prometheus/prometheus.yml",
            "--storage.tsdb.path=/tmp/prometheus",
            f"--web.listen-address={self.prometheus.address}:9090",
        )
        self.wait(lambda: self.values("count(up)") == [text.count(":9070")], "Prometheus has tried each target")

    def values(self, query: str) -> list[float]:
        return [float(each["value"][1]) for each in self._query(query)]

    def wait_for_alert(self, name: str, label: str, *values: str, state: str = "pending|firing") -> None:
        """Wait until the alert is active for exactly these values of a label."""
        query = f'ALERTS{{alertname="{name}", alertstate=~"{state}"}}'
        self.wait(lambda: {each["metric"].get(label) for each in self._query(query)} == {*values}, f"{name}: {values}")

    def _query(self, query: str) -> list[Any]:
        answer = self._fetch(f"http://{self.prometheus.address}:9090/api/v1/query?query={urllib.parse.quote(query)}")
        return json.loads(answer)["data"]["result"] if answer else []

    def _post(self, node: Machine, path: str, order: str) -> None:
        self.wait(lambda: self._fetch(f"https://{node.address}:8080{path}", order), f"an answer for {order}")

    def _fetch(self, url: str, order: str | None = None) -> str:
        """Return the body of a successful response, and otherwise an empty string."""
        secrets = self._shared["/shared"]
        headers = {"authorization": f"Bearer {(secrets / 'admin.token').read_text().strip()}"}
        if order is not None:
            headers |= {"idempotency-key": order, "content-type": "application/json"}
        request = urllib.request.Request(url, None if order is None else json.dumps(order).encode(), headers)
        https = urllib.request.HTTPSHandler(context=client_context(str(secrets / "ca.crt")))
        try:
            with urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=30) as got:
                return got.read().decode()
        except OSError:
            return ""

    def _machine(self, name: str, number: int) -> Machine:
        machine = Machine(self._directory / name, f"{self._prefix}{number}", self._shared)
        machine.environment |= {"HOLDFAST_CA": "/shared/ca.crt", "HOLDFAST_TOKEN_FILE": "/shared/admin.token"}
        self._machines.append(machine)
        return machine


def members(nodes: list[Machine]) -> str:
    return "cluster.nodes = " + json.dumps(",".join(f"{node.name}={node.address}:5122" for node in nodes))
