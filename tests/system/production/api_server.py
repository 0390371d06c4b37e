"""A real kube-apiserver with its etcd on loopback. Without `controllers` and a kubelet, it only checks and stores."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import httpx

from benchmarks.harness.processes import Process, free_ports
from holdfast_proto.tls import client_context
from tests.cluster.security.certificates import Authority
from tests.system.production.pod import Manifest
from tests.tools import ROOT, tool
from tests.waiting import eventually

SECONDS_MAX = 180
CONTROLLERS = "deployment,replicaset,statefulset,disruption,garbagecollector,serviceaccount,pvc-protection"


@dataclass(frozen=True)
class ApiServer:
    directory: Path
    url: str
    authority: str
    token: str

    def client(self) -> httpx.Client:
        """Return a client for polling, which would cost much CPU with kubectl."""
        tls, headers = client_context(self.authority), {"Authorization": f"Bearer {self.token}"}
        return httpx.Client(base_url=self.url, verify=tls, headers=headers, timeout=SECONDS_MAX, trust_env=False)

    def is_ready(self) -> bool:
        try:
            with self.client() as client:
                return client.get("/readyz").is_success
        except httpx.TransportError:
            return False

    def attempt(
        self, program: str, *arguments: str | Path, input: str = "", seconds_max: float = SECONDS_MAX
    ) -> subprocess.CompletedProcess[str]:
        """Run helm or kubectl, which know of no other cluster than this."""
        environment = {"HOME": str(self.directory), "KUBECONFIG": str(self.directory / "kubeconfig")}
        return subprocess.run(
            [tool(program), *arguments], cwd=ROOT, env=environment, input=input, capture_output=True, text=True,
            timeout=seconds_max, check=False,
        )  # fmt: skip

    def run(self, program: str, *arguments: str | Path, input: str = "") -> str:
        """Return the output of a command that must succeed without a warning."""
        done = self.attempt(program, *arguments, input=input)
        assert (done.returncode, done.stderr) == (0, ""), done.stderr
        return done.stdout

    def get(self, kinds: str, namespace: str) -> list[Manifest]:
        return json.loads(self.run("kubectl", "get", kinds, "--namespace", namespace, "--output", "json"))["items"]


@contextmanager
def api_server(directory: Path) -> Iterator[ApiServer]:
    first, token = free_ports(3), secrets.token_hex(16)
    clients, peers = f"http://127.0.0.1:{first}", f"http://127.0.0.1:{first + 1}"
    tls = Authority(directory).files("127.0.0.1")
    (directory / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    api = ApiServer(directory, f"https://127.0.0.1:{first + 2}", tls.ca, token)
    configuration = {
        "clusters": [{"name": "test", "cluster": {"server": api.url, "certificate-authority": tls.ca}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    (directory / "kubeconfig").touch(0o600)
    (directory / "kubeconfig").write_text(json.dumps(configuration))
    etcd = [
        *(tool("etcd"), f"--data-dir={directory}/etcd", f"--listen-client-urls={clients}"),
        *(f"--advertise-client-urls={clients}", f"--listen-peer-urls={peers}"),
        *(f"--initial-advertise-peer-urls={peers}", f"--initial-cluster=default={peers}"),
    ]
    server = [
        *(tool("kube-apiserver"), f"--etcd-servers={clients}", f"--secure-port={first + 2}"),
        *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
        *(f"--tls-cert-file={tls.certificate}", f"--tls-private-key-file={tls.key}"),
        *(f"--service-account-key-file={tls.key}", f"--service-account-signing-key-file={tls.key}"),
        *("--service-account-issuer=test", f"--token-auth-file={directory}/tokens.csv", "--authorization-mode=RBAC"),
        "--service-cluster-ip-range=10.96.0.0/24",  # Only stored; nothing connects to these addresses.
    ]
    processes = [
        Process("etcd", etcd, directory / "etcd.log", cwd=directory),
        Process("kube-apiserver", server, directory / "kube-apiserver.log", cwd=directory),
    ]
    try:
        for process in processes:
            process.start()
        eventually(api.is_ready, "the API server is ready", SECONDS_MAX, processes[1])
        yield api
    finally:
        for process in reversed(processes):
            process.kill()


@contextmanager
def controllers(api: ApiServer) -> Iterator[None]:
    """Run the controllers that create and delete the chart's pods. They open no port."""
    command = [
        *(tool("kube-controller-manager"), f"--kubeconfig={api.directory}/kubeconfig", f"--controllers={CONTROLLERS}"),
        *("--leader-elect=false", "--secure-port=0"),
    ]
    process = Process("kube-controller-manager", command, api.directory / "controllers.log", cwd=api.directory)
    try:
        process.start()
        eventually(lambda: api.get("serviceaccounts", "default"), "the controllers run", SECONDS_MAX, process)
        yield
    finally:
        process.kill()
