"""The files in deploy/ work as they are shipped: pods get ready, are monitored and backed up, and can be replaced."""

from __future__ import annotations

import itertools
import json
import threading
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from holdfast_proto.tls import client_context
from tests.system.backup.seaweed import BUCKET, s3_server
from tests.system.harness.releases import PREVIOUS
from tests.system.production import image
from tests.system.production.chart import adapter_query
from tests.system.production.image import Image
from tests.system.production.pod import Pod
from tests.system.production.shape import ProductionShape, plain_manifests
from tests.tools import ROOT, tool
from tests.waiting import eventually

ORDER_SECONDS = 0.2
IMPORT_ALL = """
import importlib, pkgutil, sys, holdfast_cluster
for module in pkgutil.walk_packages(holdfast_cluster.__path__, "holdfast_cluster."):
    if not module.name.endswith("__main__"):
        importlib.import_module(module.name)
import confluent_kafka
print("%d.%d" % sys.version_info[:2])
"""


def fetch(
    shape: ProductionShape, url: str, token: str, body: object = None, method: str | None = None, **headers: str
) -> bytes:
    credentials = shape.credentials(token)
    https = urllib.request.HTTPSHandler(context=client_context(credentials.ca))
    headers |= {"authorization": f"Bearer {credentials.token}", "content-type": "application/json"}
    request = urllib.request.Request(url, None if body is None else json.dumps(body).encode(), headers, method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({}), https).open(request, timeout=60) as response:
        return response.read()


def place(shape: ProductionShape, order: str) -> object:
    """Place an order as the manual tells HTTP clients to: with an idempotency key, and again if the node goes away."""

    def attempt() -> bytes | None:
        try:
            return fetch(shape, f"{shape.url()}/orders/place", "client", order, **{"idempotency-key": order})
        except urllib.error.HTTPError as error:
            if error.code != 503:
                raise
        except OSError:
            pass
        return None

    return json.loads(eventually(attempt, f"an answer for {order}"))


@contextmanager
def steady_orders(shape: ProductionShape) -> Iterator[None]:
    """Place orders meanwhile, and then check that each was charged once."""
    is_over = threading.Event()

    def keep_placing() -> list[str]:
        placed = []
        for order in (f"steady-{number}" for number in itertools.count()):
            place(shape, order)
            placed.append(order)
            if is_over.wait(ORDER_SECONDS):
                break
        return placed

    with ThreadPoolExecutor(1) as pool:
        placing = pool.submit(keep_placing)
        try:
            yield
        finally:
            is_over.set()
    charged = (shape.shared / "ledger").read_text().split()
    assert [order for order in charged if order.startswith("steady-")] == placing.result()


def check_ended_gracefully(pods: list[Pod]) -> None:
    assert {pod.name: (pod.exit_codes, pod.overran_grace) for pod in pods} == {pod.name: ([0], False) for pod in pods}


def check_workers_reach_each_node_directly(shape: ProductionShape) -> None:
    def sessions() -> set[tuple[int, int]]:
        workers = (worker for version in shape.cli("workers", "list")["versions"] for worker in version["workers"])
        return {(len(worker["nodes"]), len(worker["relayed_nodes"])) for worker in workers}

    eventually(lambda: sessions() == {(3, 0)}, "each worker has three sessions, of which none is relayed")


def start_prometheus(shape: ProductionShape) -> Pod:
    """Start Prometheus with deploy/prometheus/kubernetes.yml, and the secrets where that file expects them."""
    mounts = {"holdfast-tls": "/secrets/holdfast-tls", "holdfast-prometheus": "/secrets/holdfast-prometheus"}
    listen = '--web.listen-address="$HOLDFAST_LISTEN_HOST:9090"'
    script = f"exec /prometheus --config.file=/config/kubernetes.yml --storage.tsdb.path=/shared/prometheus {listen}"
    container = {
        "command": ["sh", "-c", script],
        "securityContext": {"readOnlyRootFilesystem": True},
        "volumeMounts": [{"name": name, "mountPath": path} for name, path in mounts.items()],
    }
    spec = {
        "containers": [container],
        "securityContext": {"runAsUser": 65534, "fsGroup": 65534},
        "volumes": [{"name": name, "secret": {"secretName": name}} for name in mounts],
    }
    files = {"/config": ROOT / "deploy/prometheus", "/prometheus": Path(tool("prometheus"))}
    return shape.start_pod("prometheus", {"metadata": {"labels": {}}, "spec": spec}, Image({}, files, [], []))


def values_of(prometheus: Pod, query: str) -> list[float]:
    url = f"http://{prometheus.address}:9090/api/v1/query?{urllib.parse.urlencode({'query': query})}"
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=10) as response:
            return [float(each["value"][1]) for each in json.load(response)["data"]["result"]]
    except OSError:  # It is still starting.
        return []


def autoscaler_input(prometheus: Pod, number: int) -> list[float]:
    """Return what the adapter's query yields for a metric of the workers' autoscaler."""
    [autoscaler] = [each for each in plain_manifests() if each["kind"] == "HorizontalPodAutoscaler"]
    return values_of(prometheus, adapter_query(autoscaler["spec"]["metrics"][number]))


@pytest.mark.slow(120)
@pytest.mark.long
def test_the_plain_manifests_serve_orders_while_all_pods_are_replaced(tmp_path: Path) -> None:
    (tmp_path / "s3").mkdir()
    with (
        s3_server(tmp_path / "s3") as s3,
        ProductionShape(tmp_path, node_environment=s3 | {"HOLDFAST_BACKUP_URL": f"s3://{BUCKET}/shop"}) as shape,
    ):
        shape.start()
        prometheus = start_prometheus(shape)
        replaced = [*shape.nodes, *shape.start_workers("v1")]
        check_workers_reach_each_node_directly(shape)
        assert b"<html" in fetch(shape, f"{shape.url('admin')}/ui/", "admin")
        features = shape.nodes[0].run("python", "-c", IMPORT_ALL)
        assert (features.stderr, features.stdout.strip()) == ("", image.PYTHON_VERSION)

        (shape.shared / "hold-long").touch()
        fetch(shape, f"{shape.url()}/orders/place/send", "client", "long")
        with steady_orders(shape):
            shape.restart_nodes()
            eventually(lambda: values_of(prometheus, 'up{job="holdfast"}') == [1, 1, 1], "all nodes are scraped")
            eventually(lambda: 0 < sum(autoscaler_input(prometheus, 0)) < 10, "a few of the 64 slots are in use")
            assert len(autoscaler_input(prometheus, 1)) == 1
            (shape.shared / "hold-long").unlink()
            shape.roll_workers("v2")
        assert place(shape, "last") == "v2"
        check_ended_gracefully(replaced)

        shape.cli("backup", "now")
        inside = {"HOLDFAST_ADDRESS": "holdfast:8081", "HOLDFAST_CA": "/tls/ca.crt"}
        inside["HOLDFAST_TOKEN"] = shape.credentials("admin").token
        verified = shape.nodes[0].run("holdfast", "backup", "verify", environment=inside)
        assert verified.returncode == 0, verified.stdout + verified.stderr


@pytest.mark.long
@pytest.mark.slow(150)
def test_a_cluster_of_the_previous_release_is_upgraded_and_survives_a_lost_node(tmp_path: Path) -> None:
    with ProductionShape(tmp_path) as shape:
        shape.start(PREVIOUS)
        replaced = [*shape.nodes, *shape.start_workers("v1", release=PREVIOUS)]
        with steady_orders(shape):
            shape.restart_nodes()
            shape.roll_workers("v2")
        check_ended_gracefully(replaced)
        shape.nodes[0].kill()
        assert place(shape, "without a node") == "v2"
        shape.restart_node(0)
        shape.cli("backup", "now")
