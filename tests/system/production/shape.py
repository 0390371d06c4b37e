"""The production shape: the nodes and workers of deploy/kubernetes, run from those files on one Linux machine.

Commands, settings, volumes, probes and grace periods come from the manifests, certificates and tokens from the manual's
commands, and Python and the packages from the Dockerfile. The nodes back up to a shared folder. ::

    with ProductionShape(directory) as shape:
        shape.start(release=PREVIOUS)
        shape.start_workers("v1", program=Path("orders.py"), count=3)
        with SyncClient(shape.grpc_address, credentials=shape.credentials()) as client:
            ...
        shape.restart_nodes()                             # one by one, onto the working tree's code
        shape.roll_workers("v2", program=Path("orders.py"))  # as `kubectl set image` does

``python -m tests.system.production`` does the same by hand. Resource limits, the autoscaler, `minReadySeconds`, and
the delay with which a Service learns of a pod's readiness are not imitated.
"""

from __future__ import annotations

import copy
import itertools
import json
import math
import subprocess
from base64 import b64decode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from holdfast import Credentials
from tests.cluster.real_node import run_cli
from tests.skips import needs_privileges
from tests.system.harness.bad_disk import BadDisk
from tests.system.harness.wrong_clock import WrongClock
from tests.system.production import image
from tests.system.production.image import Image
from tests.system.production.manual import create_secrets
from tests.system.production.network import Network
from tests.system.production.pod import SANDBOX, Manifest, Phase, Pod
from tests.tools import ROOT, tool
from tests.waiting import eventually

EXAMPLE_APP = Path(__file__).with_name("orders.py")
READY_SECONDS_MAX = 180.0


def plain_manifests() -> list[Manifest]:
    files = (ROOT / "deploy/kubernetes" / name for name in ("holdfast.yaml", "worker.yaml"))
    return [document for file in files for document in yaml.safe_load_all(file.read_text()) if document]


class ProductionShape:
    """A context manager that kills all pods on exit. A ``release`` is a commit, or None for the working tree."""

    def __init__(
        self,
        directory: Path,
        *,
        node_environment: Mapping[str, str] | None = None,
        manifests: Sequence[Manifest] | None = None,
        bad_disks: bool = False,
    ) -> None:
        """``node_environment`` adds settings. ``manifests``, with their Secrets, replace the plain ones. ``bad_disks``
        prepares the nodes for `disk`."""
        _check_sandbox()
        self.directory = directory.absolute()
        for name in ("etc", "secrets", "volumes/shared", "logs", "images"):
            (self.directory / name).mkdir(parents=True)
        self.shared = self.directory / "volumes/shared"
        """A folder that every pod has as /shared, for the backup and for a test's ledger."""
        self.nodes: list[Pod] = []
        """The current pod of each node."""
        self.workers: dict[str, list[Pod]] = {}
        """The pods of each version that were started and not stopped."""
        self.pods: list[Pod] = []
        """Every pod that was ever started."""
        self._manifests = manifests or plain_manifests()
        self.node_environment = {"HOLDFAST_BACKUP_URL": "file:///shared/backup", **(node_environment or {})}
        """The variables of the nodes that start from now on."""
        self._has_bad_disks = bad_disks
        self._links: dict[tuple[int, int], str] = {}  # The address at which one node dials another, if it can be cut.
        self._cut: set[int] = set()
        self.images: dict[str | None, Image] = {}
        """The image of each release that has been needed. Pods only read them, so another shape can use them too."""
        self._numbers = itertools.count()
        self._ports: dict[str, int] = {}
        if manifests is None:
            create_secrets(self.directory / "secrets", self.directory / "administrator")
        for secret in self._all("Secret"):
            _write_secret(secret, self.directory / "secrets")
        image.write_etc(self.directory / "etc")
        self._network = Network(self.directory / "etc")

    def __enter__(self) -> ProductionShape:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        for pod in self.pods:
            pod.kill()
        self._network.close()
        if kind is not None:
            for log in sorted({pod.log for pod in self.pods if pod.log.exists()}):
                print(f"--- {log.name}\n{log.read_text(errors='replace')[-3000:]}")

    # ---------------------------------------------------------------- nodes

    def start(self, release: str | None = None, *, bad_links: bool = False) -> None:
        """Create the Services and the nodes, and wait until all are ready. ``bad_links`` prepares them for `cut`."""
        for service in self._all("Service"):
            if service["spec"].get("clusterIP") != "None":
                self._serve(service)
        [nodes] = self._all("StatefulSet")
        numbers = range(nodes["spec"]["replicas"])
        for number in numbers:  # A resolver may remember that a name was missing.
            self._node_address(number)
        for source, target in itertools.permutations(numbers, 2) if bad_links else ():
            self._add_link(source, target)
        self.nodes = [self._node(number, release) for number in numbers]
        _wait_until_ready(self.nodes)

    def restart_nodes(self, release: str | None = None) -> None:
        """Replace the nodes as a StatefulSet does: the last one first, and the next when that one is ready."""
        self._image(release)
        for number in reversed(range(len(self.nodes))):
            self.restart_node(number, release)

    def restart_node(self, number: int, release: str | None = None, *, wait: bool = True) -> None:
        """Delete a node's pod gracefully, unless `Pod.kill` has ended it, and wait until its successor is ready."""
        self.nodes[number].terminate()
        self.nodes[number].wait_until_ended()
        self.nodes[number] = self._node(number, release)
        if wait:
            _wait_until_ready([self.nodes[number]])

    def clock(self, number: int) -> WrongClock:
        """Return a wall clock that a node uses from its next start on."""
        return WrongClock(self.shared / f"clock-{number}")

    def disk(self, number: int) -> BadDisk:
        """Return a node's disk, to make it hang or slow."""
        assert self._has_bad_disks, "the shape needs bad_disks=True"
        tool("cc")
        return BadDisk(self.shared, f"node-{number}")

    @contextmanager
    def cut(self, one: int, other: int) -> Iterator[None]:
        """Break the network between two nodes. Everything else still reaches both."""
        assert self._links, "the shape must be started with bad_links=True"
        self._cut = {one, other}
        try:
            for link in ((one, other), (other, one)):
                self._network.disconnect(self._links[link])
            yield
        finally:
            self._cut = set()

    # ---------------------------------------------------------------- workers

    def start_workers(
        self,
        version: str,
        *,
        program: Path = EXAMPLE_APP,
        count: int = 2,
        release: str | None = None,
        environment: Mapping[str, str] | None = None,
        wait: bool = True,
        probes: bool = True,
    ) -> list[Pod]:
        """Add pods that run a file which calls `serve`, on the SDK of ``release``. They see the file's folder too.

        Each probe starts an interpreter, so a test that does not depend on them saves much CPU without ``probes``."""
        [deployment] = copy.deepcopy(self._all("Deployment"))
        for probe in () if probes else ("startupProbe", "readinessProbe", "livenessProbe"):
            del deployment["spec"]["template"]["spec"]["containers"][0][probe]
        app, started = self._image(release).with_program(program), []
        for _ in range(count):
            name = f"{deployment['metadata']['name']}-{next(self._numbers)}"
            given = {"HOLDFAST_VERSION": version, **(environment or {})}
            started.append(self.start_pod(name, deployment["spec"]["template"], app, environment=given))
        self.workers.setdefault(version, []).extend(started)
        if wait:
            _wait_until_ready(started)
        return started

    def stop_workers(self, version: str, *, count: int | None = None, wait: bool = True) -> list[Pod]:
        """Delete all pods of a version gracefully, or the oldest ``count``."""
        stopped = self.workers[version][:count]
        del self.workers[version][:count]
        for pod in stopped:
            pod.terminate()
        for pod in stopped if wait else ():
            pod.wait_until_ended()
        return stopped

    def roll_workers(self, version: str, *, replicas: int | None = None, **options: Any) -> None:
        """Replace the pods of all other versions as the Deployment does, and wait until they have ended.

        ``replicas`` is the present number of pods by default. ``options`` are those of `start_workers`."""
        wanted = sum(map(len, self.workers.values())) if replicas is None else replicas
        replaced = [pod for name, pods in self.workers.items() if name != version for pod in pods]

        def is_complete() -> bool:
            self.advance_rollout(version, wanted, **options)
            new = self.workers.get(version, [])
            return _are_ready(new) and len(new) >= wanted and all(pod.phase is Phase.ENDED for pod in replaced)

        eventually(is_complete, f"the rollout of {version}", wanted * READY_SECONDS_MAX)

    def advance_rollout(self, version: str, replicas: int, **options: Any) -> None:
        """Make one pass of the Deployment's controller, which does not count pods that are being deleted."""
        [deployment] = self._all("Deployment")
        assert deployment["spec"]["strategy"]["rollingUpdate"] == {"maxSurge": "25%", "maxUnavailable": 0}
        old = [(pods, pod) for name, pods in self.workers.items() if name != version for pod in pods]
        new = self.workers.get(version, [])
        spare = len(old) + sum(pod.is_ready for pod in new) - replicas
        if len(new) < replicas and len(old) + len(new) < replicas + math.ceil(replicas / 4):
            self.start_workers(version, count=1, wait=False, **options)
        elif old and spare > 0:
            pods, pod = min(old, key=lambda each: each[1].is_ready)  # Those that are not ready go first.
            pods.remove(pod)
            pod.terminate()

    # ---------------------------------------------------------------- clients outside the cluster

    @property
    def grpc_address(self) -> str:
        """The address of a load balancer in front of the nodes' Service."""
        return f"127.0.0.1:{self._ports['grpc']}"

    def url(self, port: str = "http") -> str:
        """Return the URL of the ingress, or of the port ``admin``, behind that load balancer."""
        return f"https://127.0.0.1:{self._ports[port]}"

    def port_forward(self, number: int, port: str) -> int:
        """Return a local port that leads to one node, even if it is not ready, as ``kubectl port-forward`` does."""
        return self._network.forward(
            "127.0.0.1", 0, lambda: [(self.nodes[number].address, self.nodes[number].port(port))]
        )

    def credentials(self, token: str = "client") -> Credentials:
        """Return the authority, and the token ``client``, ``operator``, ``admin`` or ``prometheus``."""
        variables = self.client_environment(token)
        return Credentials(variables["HOLDFAST_CA"], Path(variables["HOLDFAST_TOKEN_FILE"]).read_text().strip())

    def client_environment(self, token: str = "admin") -> dict[str, str]:
        """Return the variables with which commands and Python clients reach the cluster."""
        return {
            "HOLDFAST_ADDRESS": self.grpc_address,
            "HOLDFAST_CA": f"{self.directory}/secrets/holdfast-tls/ca.crt",
            "HOLDFAST_TOKEN_FILE": f"{self.directory}/secrets/holdfast-{token}/{token}.token",
        }

    def cli(self, *arguments: str, may_fail: bool = False) -> Any:
        """Run a command of `holdfast` as the administrator, and return its JSON output."""
        done = run_cli(*arguments, "--json", environment=self.client_environment())
        assert may_fail or done.code == 0, done.out + done.err
        return json.loads(done.out or "{}")

    # ---------------------------------------------------------------- pods

    def start_pod(
        self,
        name: str,
        template: Manifest,
        of: Image,
        *,
        environment: Mapping[str, str] | None = None,
        address: str | None = None,
    ) -> Pod:
        """Start any pod in the cluster's network, with /shared added to its volumes."""
        pod = Pod(
            name, _with_claim(template, "shared", "shared", "/shared"), image=of, root=self.directory,
            address=address or self._network.address_of(name), environment=environment or {},
        )  # fmt: skip
        self.pods.append(pod)
        return pod

    def run_job(self, job: Manifest) -> Pod:
        """Run a Job's pod once on the nodes' image, and return it when it has ended."""
        pod = self.start_pod(job["metadata"]["name"], job["spec"]["template"], self._image(None))
        eventually(lambda: pod.phase is Phase.ENDED, f"{pod.name} has ended", READY_SECONDS_MAX)
        return pod

    def _node(self, number: int, release: str | None) -> Pod:
        [nodes] = self._all("StatefulSet")
        name, template = f"{nodes['metadata']['name']}-{number}", nodes["spec"]["template"]
        for claim in (each["metadata"]["name"] for each in nodes["spec"]["volumeClaimTemplates"]):
            template = _with_claim(template, claim, f"{claim}-{name}")
        disk = self.disk(number).environment("/shared") if self._has_bad_disks else {}
        environment = self.node_environment | disk
        if (self.shared / f"clock-{number}").exists():
            environment["PYTHONPATH"] = f"/shared/clock-{number}:{self._image(release).environment['PYTHONPATH']}"
        return self.start_pod(
            name, template, self._with_links(number, self._image(release)), environment=environment,
            address=self._node_address(number),
        )  # fmt: skip

    def _node_host(self, number: int) -> str:
        [nodes] = self._all("StatefulSet")
        return f"{nodes['metadata']['name']}-{number}.{nodes['spec']['serviceName']}"

    def _node_address(self, number: int) -> str:
        return self._network.address_of(self._node_host(number))

    def _add_link(self, source: int, target: int) -> None:
        [nodes] = self._all("StatefulSet")
        [container] = nodes["spec"]["template"]["spec"]["containers"]
        [port] = (each["containerPort"] for each in container["ports"] if each["name"] == "fabric")
        behind = [(self._node_address(target), port)]
        self._links[source, target] = address = self._network.address_of(f"link-{source}-{target}")
        self._network.forward(address, port, lambda: [] if self._cut == {source, target} else behind)

    def _with_links(self, number: int, of: Image) -> Image:
        """Give a node a hosts file of its own, in which the names of the other nodes lead to its links."""
        if not self._links:
            return of
        hosts = self.directory / f"etc/hosts-{number}"
        lines = [f"{address} {self._node_host(to)}" for (by, to), address in self._links.items() if by == number]
        lines += ["127.0.0.1 localhost", f"{self._node_address(number)} {self._node_host(number)}"]
        hosts.write_text("\n".join(lines) + "\n")
        return replace(of, files=of.files | {"/etc/hosts": hosts})

    def _serve(self, service: Manifest) -> None:
        def targets(port: str) -> list[tuple[str, int]]:
            selected = (pod for pod in self.pods if service["spec"]["selector"].items() <= pod.labels.items())
            return [(pod.address, pod.port(port)) for pod in selected if pod.is_ready]

        for port in service["spec"]["ports"]:
            behind = partial(targets, port["targetPort"])
            self._network.forward(self._network.address_of(service["metadata"]["name"]), port["port"], behind)
            self._ports[port["name"]] = self._network.forward("127.0.0.1", 0, behind)

    def _image(self, release: str | None) -> Image:
        if release not in self.images:
            self.images[release] = image.build(self.directory / "images" / str(len(self.images)), release)
        return self.images[release]

    def _all(self, kind: str) -> list[Manifest]:
        return [each for each in self._manifests if each["kind"] == kind]


def _with_claim(template: Manifest, volume: str, claim: str, path: str | None = None) -> Manifest:
    template = copy.deepcopy(template)
    template["spec"]["volumes"].append({"name": volume, "persistentVolumeClaim": {"claimName": claim}})
    if path is not None:
        template["spec"]["containers"][0]["volumeMounts"].append({"name": volume, "mountPath": path})
    return template


def _write_secret(secret: Manifest, secrets: Path) -> None:
    folder = secrets / secret["metadata"]["name"]
    folder.mkdir()
    for key, value in secret["data"].items():
        (folder / key).write_bytes(b64decode(value))


def _wait_until_ready(pods: Sequence[Pod]) -> None:
    eventually(lambda: _are_ready(pods), f"{', '.join(pod.name for pod in pods)} ready", READY_SECONDS_MAX)


def _are_ready(pods: Sequence[Pod]) -> bool:
    for pod in pods:
        assert not pod.exit_codes, f"{pod.name} ended with {pod.exit_codes} before it was ready; see {pod.log}"
        assert pod.phase is not Phase.ENDED, f"{pod.name} could not be started"
    return all(pod.is_ready for pod in pods)


def _check_sandbox() -> None:
    command = [tool("bwrap"), *SANDBOX, "--ro-bind", "/", "/", "--proc", "/proc", "true"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    if done.returncode != 0:
        needs_privileges(f"the pods need user namespaces: {done.stderr.strip()}")
