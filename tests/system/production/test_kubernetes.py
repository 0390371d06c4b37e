"""Releases and upgrades under Helm and Kubernetes' real API server and controllers, with real nodes and workers."""

from __future__ import annotations

import json
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from holdfast import SyncClient
from holdfast_proto.version import PREVIOUS_VERSION, VERSION
from tests.system.harness.releases import PREVIOUS
from tests.system.production import paying_app
from tests.system.production.api_server import ApiServer, api_server, controllers
from tests.system.production.kubelet import Published, kubelet
from tests.system.production.pod import Manifest
from tests.system.production.shape import ProductionShape
from tests.tools import ROOT, tool
from tests.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.slow(600), pytest.mark.timeout(2_400)]

CHART = "deploy/helm/holdfast"
PROGRAM = Path(paying_app.__file__)
REGISTRY = {f"holdfast:{VERSION}": Published()} | {f"orders:v{n}": Published(program=PROGRAM) for n in range(1, 6)}
SECONDS_MAX = 480
STALL_SECONDS = 60
"""Twice the chart's `minReadySeconds`."""
ORDER_SECONDS = 0.5


def app(version: str, *, has_key: bool = True, replicas: int = 1) -> Manifest:
    env = [{"name": "PAYMENT_KEY", "value": "key"}] if has_key else []
    given = {"image": f"orders:{version}", "services": ["orders", "accounts"], "env": env}
    return {"workers": {"orders": given | {"replicas": replicas, "processes": 1}}}


@dataclass(frozen=True)
class Cluster:
    api: ApiServer
    shape: ProductionShape

    def attempt(self, values: Manifest, *options: str, chart: str | Path = CHART) -> subprocess.CompletedProcess[str]:
        command = ("upgrade", "--install", "holdfast", chart, "--values=-", *options)
        return self.api.attempt("helm", *command, input=json.dumps(values), seconds_max=2 * SECONDS_MAX)

    def release(self, values: Manifest, *options: str, chart: str | Path = CHART) -> None:
        done = self.attempt(values, "--wait", f"--timeout={SECONDS_MAX}s", *options, chart=chart)
        assert done.returncode == 0, done.stderr

    def images(self, prefix: str = "orders") -> dict[str, str]:
        """Return the image of each pod that is not being deleted."""
        return {
            pod["metadata"]["name"]: pod["spec"]["containers"][0]["image"]
            for pod in self.api.get("pods", "default")
            if pod["metadata"]["name"].startswith(prefix) and "deletionTimestamp" not in pod["metadata"]
        }

    def secrets(self) -> dict[str, Manifest]:
        found = self.api.get("secrets", "default")
        return {each["metadata"]["name"]: each["data"] for each in found if not each["type"].startswith("helm.sh/")}

    def client(self) -> SyncClient:
        return SyncClient(self.shape.grpc_address, credentials=self.shape.credentials())

    def credit(self, points: int) -> int:
        with self.client() as client:
            return client.call(paying_app.credit["ada"], points)

    @contextmanager
    def traffic(self) -> Iterator[list[str]]:
        """Place orders meanwhile. All must complete, and the list then has the version that has charged each."""
        is_over, versions = threading.Event(), []

        def send() -> list:
            return [client.send(paying_app.place) for _ in iter(lambda: is_over.wait(ORDER_SECONDS), True)]

        with self.client() as client, ThreadPoolExecutor(1) as pool:
            sending = pool.submit(send)
            try:
                yield versions
            finally:
                is_over.set()
            versions += [order.result(timeout=SECONDS_MAX) for order in sending.result()]

    def check_stalls(self, values: Manifest) -> None:
        """Release without waiting. One new pod must fail its probe, and no old pod may stop."""
        old, known = self.images(), len(self.shape.pods)
        assert self.attempt(values).returncode == 0
        [new] = eventually(lambda: self.shape.pods[known:], "a new pod", SECONDS_MAX)
        eventually(lambda: new.log.exists() and "app is failing" in new.log.read_text(), "a failed probe", SECONDS_MAX)
        time.sleep(STALL_SECONDS)
        assert self.images().keys() == {*old, new.name}
        assert (new.is_ready, new.exit_codes) == (False, [])


@contextmanager
def kubernetes(directory: Path, registry: dict[str, Published]) -> Iterator[Cluster]:
    with api_server(directory) as api, controllers(api), kubelet(api, directory / "pods", registry) as shape:
        yield Cluster(api, shape)


def test_a_failing_release_stalls_and_is_rolled_back_and_its_fix_completes(tmp_path: Path) -> None:
    with kubernetes(tmp_path, REGISTRY) as cluster:
        cluster.release(app("v1", replicas=2))
        healthy, failing = cluster.images(), app("v2", has_key=False, replicas=2)
        with cluster.traffic() as versions:
            refused = cluster.attempt(failing, "--rollback-on-failure", f"--timeout={2 * STALL_SECONDS}s")
            assert refused.returncode != 0
            assert "has been rolled back" in refused.stderr, refused.stderr
            assert cluster.images() == healthy
        assert set(versions) == {"v1"}

        with cluster.traffic() as versions:
            cluster.check_stalls(failing)  # A pipeline tries again, with a version that the cluster knows.
            cluster.release(app("v2", replicas=2))
        assert (list(cluster.images().values()), versions[-1]) == (["orders:v2"] * 2, "v2")

        with cluster.traffic():
            cluster.check_stalls(failing)  # Only a setting changes.
            cluster.release(app("v2", replicas=2))


def test_a_healthy_release_an_idle_one_and_one_for_a_version_that_fails_too_complete(tmp_path: Path) -> None:
    with kubernetes(tmp_path, REGISTRY) as cluster:

        def check_completes(version: str, *, has_key: bool = True) -> None:
            cluster.release(app(version, has_key=has_key))
            assert list(cluster.images().values()) == [f"orders:{version}"]

        check_completes("v1")
        with cluster.traffic() as versions:
            check_completes("v2")
        assert versions[-1] == "v2"
        check_completes("v3", has_key=False)  # Without calls, nothing shows that it would fail.
        with cluster.traffic() as versions:
            check_completes("v4", has_key=False)
            check_completes("v5")
        assert set(versions) == {"v5"}


def test_an_upgrade_from_the_previous_chart_a_rollback_and_a_reinstallation_keep_data_secrets_and_values(
    tmp_path: Path,
) -> None:
    archive = subprocess.check_output([tool("git history"), "archive", PREVIOUS, CHART], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=tmp_path, check=True)
    earlier = {f"holdfast:{PREVIOUS_VERSION}": Published(PREVIOUS), "orders:v1": Published(PREVIOUS, PROGRAM)}
    values = app("v1") | {
        "backup": {"url": "file:///shared/backup"},
        "nodes": {"partitions": 2, "storage": {"size": "5Gi"}, "podAnnotations": {"team": "shop"}},
        "tls": {"extraNames": ["holdfast.example.com"]},
        "tokens": {"holders": {"reports": {"role": "read-only"}}},
    }
    with kubernetes(tmp_path, REGISTRY | earlier) as cluster:
        api = cluster.api
        cluster.release(values, chart=tmp_path / CHART)
        secrets = cluster.secrets()
        assert cluster.credit(1) == 1

        cluster.release({}, "--reuse-values")  # This also hides the new chart's defaults from its templates.
        assert list(cluster.images("holdfast").values()) == [f"holdfast:{VERSION}"] * 3
        assert json.loads(api.run("helm", "get", "values", "holdfast", "--output=json")) == values
        [nodes] = api.get("statefulsets", "default")
        assert nodes["spec"]["template"]["metadata"]["annotations"]["team"] == "shop"
        assert (cluster.secrets(), cluster.credit(1)) == (secrets, 2)

        api.run("helm", "rollback", "holdfast", "1", "--wait", f"--timeout={SECONDS_MAX}s")
        assert list(cluster.images("holdfast").values()) == [f"holdfast:{PREVIOUS_VERSION}"] * 3
        assert (cluster.secrets(), cluster.credit(1)) == (secrets, 3)

        values |= app("v2")
        values["nodes"]["finishUpgradeAfter"] = "30d"
        cluster.release(values)
        assert (cluster.secrets(), cluster.credit(1)) == (secrets, 4)

        api.run("helm", "uninstall", "holdfast")
        eventually(lambda: not api.get("pods", "default"), "all pods have ended", SECONDS_MAX)
        holders = ("admin", "operator", "client", "prometheus", "reports")
        names = [*(f"holdfast-{name}" for name in ("ca", "peer-ca", *holders)), "orders-token"]
        kept = {name: secrets[name] for name in names}
        assert kept.items() <= cluster.secrets().items()
        cluster.release(values)
        assert kept.items() <= cluster.secrets().items()
        assert cluster.secrets()["holdfast-tls"]["ca.crt"] == secrets["holdfast-tls"]["ca.crt"]
        assert cluster.credit(1) == 5
