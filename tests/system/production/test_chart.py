"""The Helm chart installs on a real API server, keeps its secrets, and yields a cluster that works."""

from __future__ import annotations

import base64
import json
import os
import shlex
import shutil
import subprocess
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from cryptography import x509

from holdfast import SyncClient
from holdfast_cluster.core.security.tokens import digest
from holdfast_proto.version import VERSION
from tests.repository.documents import blocks
from tests.system.harness.releases import PREVIOUS
from tests.system.production import orders, receipts
from tests.system.production.api_server import ApiServer, api_server
from tests.system.production.chart import APP, CHART, COMPANY, template
from tests.system.production.pod import Manifest
from tests.system.production.shape import READY_SECONDS_MAX, ProductionShape
from tests.system.production.test_shape import check_workers_reach_each_node_directly
from tests.tools import ROOT, tool
from tests.waiting import eventually

pytestmark = pytest.mark.slow

HEADERS = {
    "holdfast": "# Three nodes, each with its own machine and disk. deploy/README.md creates their secrets.\n",
    "worker": (
        "# The workers of an app, `orders`. They connect to the nodes of holdfast.yaml and open no port.\n"
        "# To deploy: kubectl set image deployment/orders orders=orders:2\n"
        "# To roll back: kubectl rollout undo deployment/orders\n"
    ),
    "restore/job": "# Restores a backup into a new volume for the first node, before any node starts: "
    "docs/operations/backup.md\n",
}


@pytest.fixture(scope="module")
def api(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    with api_server(tmp_path_factory.mktemp("kubernetes")) as server:
        yield server


def test_the_webhook_reaches_only_the_nodes_and_only_from_a_secret() -> None:
    rendered = template(json.dumps({"alerts": {"webhookSecret": "slack"}, "workers": {"orders": APP}}))
    [nodes] = [each for each in yaml.safe_load_all(rendered.stdout) if each and "WEBHOOK" in str(each)]
    given = {each["name"]: each for each in nodes["spec"]["template"]["spec"]["containers"][0]["env"]}
    assert nodes["kind"] == "StatefulSet"
    assert given["HOLDFAST_ALERTS_WEBHOOK_URL"]["valueFrom"] == {"secretKeyRef": {"name": "slack", "key": "url"}}
    assert template(json.dumps({"alerts": {"webhookSecret": "https://hooks.example.com/x"}})).returncode != 0


@pytest.mark.parametrize(("label", "expected"), [("", "shop/holdfast"), ("Shop, Europe", "Shop, Europe")])
def test_messages_get_a_label_and_the_cluster_keeps_its_name(label: str, expected: str) -> None:
    rendered = template(json.dumps({"alerts": {"label": label}}), "--namespace", "shop").stdout
    assert f'{{name: HOLDFAST_ANNOUNCEMENTS_LABEL, value: "{expected}"}}' in rendered
    assert "HOLDFAST_NODE_CLUSTER" not in rendered


def install(api: ApiServer, namespace: str, values: Manifest) -> dict[str, dict[str, bytes]]:
    """Install or upgrade, and return the files of each secret. A warning of the restricted policy fails this."""
    labels = {"pod-security.kubernetes.io/warn": "restricted"}
    apply(api, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": namespace, "labels": labels}})
    command = ("upgrade", "--install", "holdfast", CHART, "--namespace", namespace, "--values", "-")
    api.run("helm", *command, input=json.dumps(values))
    return secrets_in(api, namespace)


def secrets_in(api: ApiServer, namespace: str) -> dict[str, dict[str, bytes]]:
    return {
        secret["metadata"]["name"]: {key: base64.b64decode(value) for key, value in secret["data"].items()}
        for secret in api.get("secrets", namespace)
        if not secret["type"].startswith("helm.sh/")
    }


def apply(api: ApiServer, manifest: Manifest) -> None:
    """Apply under Helm's name, so that an upgrade finds no field that someone else owns."""
    api.run("kubectl", "apply", "--server-side", "--field-manager=helm", "--filename", "-", input=json.dumps(manifest))


def changed(before: dict[str, dict[str, bytes]], after: dict[str, dict[str, bytes]]) -> set[str]:
    return {name for name in before.keys() | after if before.get(name) != after.get(name)}


def names_in(secret: dict[str, bytes], directory: Path) -> set[str]:
    """Return the names of a certificate, which must pass strict verification."""
    for name, content in secret.items():
        (directory / name).write_bytes(content)
    for purpose in ("sslserver", "sslclient"):
        command = [tool("openssl"), "verify", "-x509_strict", "-purpose", purpose, "-CAfile", "ca.crt", "tls.crt"]
        subprocess.run(command, cwd=directory, capture_output=True, check=True)
    extensions = x509.load_pem_x509_certificate(secret["tls.crt"]).extensions
    return {str(each.value) for each in extensions.get_extension_for_class(x509.SubjectAlternativeName).value}


@pytest.mark.parametrize(("name", "source"), [("holdfast", "nodes"), ("worker", "workers"), ("restore/job", "restore")])
def test_the_plain_manifests_are_generated_from_the_chart(name: str, source: str) -> None:
    """HOLDFAST_WRITE_DOCS=1 writes them."""
    values = (CHART.parent / "plain-values.yaml").read_text()
    options = ["--set", "restore.url=s3://backups/holdfast"] if source == "restore" else []
    rendered = template(values, "--show-only", f"templates/{source}.yaml", *options)
    assert rendered.returncode == 0, rendered.stderr
    lines = [line for line in rendered.stdout.splitlines(keepends=True) if line.strip() and "# Source: " not in line]
    origin = "# Generated from deploy/helm by tests/system/production/test_chart.py.\n"
    expected = HEADERS[name] + origin + "".join(lines).removeprefix("---\n")
    file = ROOT / f"deploy/kubernetes/{name}.yaml"
    if os.environ.get("HOLDFAST_WRITE_DOCS"):
        file.write_text(expected)
    assert file.read_text() == expected


def test_the_chart_and_the_example_app_name_this_release() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text())
    assert (chart["version"], chart["appVersion"]) == (VERSION, VERSION)
    assert f"image: holdfast:{VERSION}\n" in (ROOT / "deploy/kubernetes/app.yaml").read_text()


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({"node": {"replicas": 5}}, "node"),
        ({"nodes": {"replicas": 2}}, "replicas"),
        ({"nodes": {"env": [{"name": "HOLDFAST_SECURITY_TOKENS", "value": ""}]}}, "HOLDFAST_SECURITY_TOKENS"),
        ({"backup": {"url": "backups/holdfast"}}, "url"),
        ({"tls": {"issuerRef": {"name": "ours"}}}, "issuerRef"),
        ({"tls": {"extraAddresses": ["holdfast.example.com"]}}, "extraAddresses"),
        ({"tokens": {"holders": {"tls": {"role": "admin"}}}}, "tls"),
        ({"tokens": {"holders": {"outside": {"role": "worker"}}}}, "services"),
        ({"workers": {"orders": {"image": "orders:1"}}}, "services"),
        ({"workers": {"orders": APP | {"replica": 3}}}, "replica"),
        ({"workers": {"admin": APP}}, "workers.admin"),
        ({"workers": {"holdfast": APP}}, "workers.holdfast"),
        ({"workers": {"orders": APP | {"autoscaling": {"enabled": True}}}}, "concurrency"),
        ({"workers": {"all": APP | {"services": ["*"], "concurrency": 8, "autoscaling": {"enabled": True}}}}, "name"),
        ({"nodes": {"podLabels": {"app.kubernetes.io/name": "shop"}}}, "nodes.podLabels"),
        ({"workers": {"orders": APP | {"podLabels": {"app.kubernetes.io/component": "api"}}}}, "orders.podLabels"),
        ({"nodes": {"securityContext": {"fsGroup": 472}}}, "podSecurityContext"),
        ({"workers": {"orders": APP | {"resources": {"limits": {"memory": "8GB"}}}}}, "orders.resources.limits.memory"),
        ({"nodes": {"resources": {"limits": {"memory": "512m"}}}}, "0.512 bytes"),
        ({"ingress": {"enabled": True}}, "ingress.hosts"),
        ({"serviceMonitor": {"enabled": True}, "tokens": {"holders": {"prometheus": None}}}, "holders.prometheus"),
        ({"restore": {"args": ["--until=5m"]}}, "restore.url"),
    ],
)
def test_values_that_would_not_work_are_refused(values: Manifest, named: str) -> None:
    refused = template(json.dumps(values))
    assert refused.returncode != 0
    assert named in refused.stderr


@pytest.mark.long
def test_an_upgrade_keeps_certificates_and_tokens_and_changes_only_what_it_must(api: ApiServer, tmp_path: Path) -> None:
    first = install(api, "shop", {})
    assert {"holdfast.shop.svc", "holdfast-2.holdfast-nodes", "127.0.0.1"} <= names_in(first["holdfast-tls"], tmp_path)
    assert names_in(first["holdfast-peer-tls"], tmp_path) == {"holdfast-0", "holdfast-1", "holdfast-2"}
    assert first["holdfast-tls"]["ca.crt"] != first["holdfast-peer-tls"]["ca.crt"]
    assert install(api, "shop", {"image": {"tag": "next"}}) == first

    values = {"nodes": {"replicas": 4}, "workers": {"orders": APP}, "tokens": {"holders": {"client": None}}}
    grown = install(api, "shop", values)
    certificates, tokens = {"holdfast-tls", "holdfast-peer-tls"}, {"holdfast-tokens", "holdfast-client", "orders-token"}
    assert changed(first, grown) == certificates | tokens
    assert all(grown[name]["ca.crt"] == first[name]["ca.crt"] for name in certificates)
    assert "holdfast-3" in names_in(grown["holdfast-peer-tls"], tmp_path)
    entries = tomllib.loads(grown["holdfast-tokens"]["tokens.toml"].decode())
    assert entries.keys() == {"admin", "operator", "prometheus", "orders"}
    hashed = digest(grown["orders-token"]["worker.token"].decode())
    assert entries["orders"] == {"role": "worker", "services": APP["services"], "sha256": hashed}

    api.run("kubectl", "delete", "--namespace=shop", "secret/holdfast-operator")
    [aged] = [each for each in api.get("secrets", "shop") if each["metadata"]["name"] == "holdfast-tls"]
    aged["metadata"]["annotations"]["holdfast/renew-after"] = "2020-01-01"
    apply(api, aged)
    assert changed(grown, install(api, "shop", values)) == {
        "holdfast-operator",
        "holdfast-tokens",
        "holdfast-tls",
        "holdfast-client",
    }


@pytest.mark.long
def test_secrets_outlast_the_release_but_a_revoked_token_does_not(api: ApiServer) -> None:
    first = install(api, "company", COMPANY)
    api.run("helm", "uninstall", "holdfast", "--namespace=company")
    assert secrets_in(api, "company") == first
    assert install(api, "company", COMPANY) == first

    without_client = COMPANY | {"tokens": {"holders": {"client": None}}}
    assert install(api, "company", without_client)["holdfast-client"] == {"client.token": b""}
    api.run("helm", "rollback", "holdfast", "--namespace=company")
    assert install(api, "company", {"enabled": False}) == first
    install(api, "company", without_client)
    again = install(api, "company", COMPANY)
    assert changed(first, again) == {"holdfast-client", "holdfast-tokens"}
    assert again["holdfast-client"]["client.token"].startswith(b"hf_client_")


def test_the_values_in_the_manual_are_accepted() -> None:
    examples = [block.text for block in blocks(ROOT / "deploy/README.md") if block.language == "yaml"]
    assert examples
    for rendered in map(template, examples):
        assert rendered.returncode == 0, rendered.stderr


def test_every_optional_value_reaches_the_pods(api: ApiServer) -> None:
    pod = {
        "env": [{"name": "HOLDFAST_LOGGING_FORMAT", "value": "text"}],
        "envFrom": [{"secretRef": {"name": "credentials"}}],
        "volumes": [{"name": "extra", "configMap": {"name": "extra"}}],
        "volumeMounts": [{"name": "extra", "mountPath": "/extra"}],
        "serviceAccountName": "backups",
        "nodeSelector": {"disk": "ssd"},
        "tolerations": [{"key": "dedicated", "operator": "Exists"}],
        "podAnnotations": {"team": "shop"},
    }
    app = APP | pod | {"command": ["python", "app.py"], "concurrency": 8, "autoscaling": {"enabled": True}}
    values = {
        "imagePullSecrets": [{"name": "registry"}],
        "backup": {"url": "s3://backups/shop"},
        "nodes": pod | {"separateMachines": False, "storage": {"className": "fast"}},
        "workers": {"orders": app, "idle": APP | {"replicas": 0}},
    }
    install(api, "options", values)
    found = {each["metadata"]["name"]: each["spec"] for each in api.get("statefulsets,deployments", "options")}
    for spec in (found["holdfast"], found["orders"]):
        metadata, spec = spec["template"]["metadata"], spec["template"]["spec"]
        [container] = spec["containers"]
        assert [each for each in container["env"] if each["name"] == "HOLDFAST_LOGGING_FORMAT"] == pod["env"]
        assert (container["envFrom"], container["volumeMounts"][-1:]) == (pod["envFrom"], pod["volumeMounts"])
        assert all(spec[name] == pod[name] for name in ("serviceAccountName", "nodeSelector", "tolerations"))
        assert (metadata["annotations"], spec["imagePullSecrets"]) == (pod["podAnnotations"], [{"name": "registry"}])
        assert "affinity" not in spec
    assert "s3://backups/shop" in json.dumps(found["holdfast"])
    assert found["holdfast"]["volumeClaimTemplates"][0]["spec"]["storageClassName"] == "fast"
    assert found["orders"]["template"]["spec"]["containers"][0]["command"] == app["command"]
    assert found["idle"]["replicas"] == 0
    [autoscaler] = api.get("horizontalpodautoscalers", "options")
    used, queued = (each["external"]["metric"] for each in autoscaler["spec"]["metrics"])
    assert (used["name"], queued["name"]) == ("holdfast_capacity_used_percent", "holdfast_queue_length")


@pytest.mark.parametrize("issuer", [{}, {"name": "ours", "kind": "ClusterIssuer"}], ids=["own", "given"])
def test_cert_manager_is_asked_for_both_secrets_from_different_issuers(issuer: Manifest) -> None:
    rendered = template(json.dumps({"tls": {"source": "cert-manager", "issuerRef": issuer}}))
    found = {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(rendered.stdout)}
    requests = {each["spec"]["secretName"]: each["spec"] for (kind, _), each in found.items() if kind == "Certificate"}
    assert not [name for name in requests if ("Secret", name) in found]
    assert requests["holdfast-peer-tls"]["dnsNames"] == ["holdfast-0", "holdfast-1", "holdfast-2"]
    assert {"holdfast", "holdfast-2.holdfast-nodes"} <= set(requests["holdfast-tls"]["dnsNames"])

    def authority_of(secret: str) -> object:
        if (reference := requests[secret]["issuerRef"]) == issuer:
            return issuer
        authority = requests[found["Issuer", reference["name"]]["spec"]["ca"]["secretName"]]
        assert authority["isCA"]
        assert found["Issuer", authority["issuerRef"]["name"]]["spec"] == {"selfSigned": {}}
        return authority["secretName"]

    assert [authority_of("holdfast-tls"), authority_of("holdfast-peer-tls")] == [
        issuer or "holdfast-ca",
        "holdfast-peer-ca",
    ]


def test_the_plain_manifests_apply_over_those_of_the_previous_release(api: ApiServer) -> None:
    """The API server refuses a change of a selector or of a StatefulSet's claims."""
    apply(api, {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "plain"}})
    files = [f"deploy/kubernetes/{name}.yaml" for name in ("holdfast", "worker")]
    show = [tool("git history"), "show"]
    for file in files:
        previous = subprocess.check_output([*show, f"{PREVIOUS}:{file}"], cwd=ROOT, text=True)
        api.run("kubectl", "apply", "--namespace=plain", "--filename", "-", input=previous)
    api.run("kubectl", "apply", "--namespace=plain", "--filename", "deploy/kubernetes")


def stored_shape(api: ApiServer, directory: Path, namespace: str = "default") -> ProductionShape:
    stored = api.get("services,statefulsets,deployments,secrets", namespace)
    manifests = [each for each in stored if each["metadata"]["name"] != "kubernetes"]  # the API server's own Service
    return ProductionShape(directory, manifests=manifests)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_workers_use_the_blob_store_and_the_cron_job_sweeps_it(api: ApiServer, tmp_path: Path) -> None:
    blobs = {"url": "file:///shared/blobs", "sweep": {"args": ["--keep=30d", "--history=7:0", "--json"]}}
    install(api, "media", {"workers": {"orders": APP}, "blobs": blobs})
    api.run("kubectl", "create", "job", "sweep-now", "--from=cronjob/holdfast-sweep", "--namespace=media")
    [job] = api.get("jobs", "media")
    with stored_shape(api, tmp_path, "media") as shape:
        (shape.shared / "blobs/scratch/incoming").mkdir(parents=True)
        (abandoned := shape.shared / f"blobs/scratch/incoming/1-{'0' * 24}").touch()
        shape.start()
        shape.start_workers("v1", program=Path(receipts.__file__), count=1)
        with SyncClient(shape.grpc_address, credentials=shape.credentials()) as client:
            assert client.call(receipts.print_receipt, "paid", idempotency_key="1", timeout=READY_SECONDS_MAX) == "paid"
        pod = shape.run_job(job)
        assert pod.exit_codes == [0]
        assert json.loads(pod.log.read_text())["totals"]["claimed"] == {"folders": 1, "bytes": 4}
        assert not abandoned.exists()


def create_claims(api: ApiServer) -> None:
    """Stand in for the controllers that create the nodes' claims, and that release them for deletion."""
    [nodes] = api.get("statefulsets", "default")
    [claim] = nodes["spec"]["volumeClaimTemplates"]
    names = [f"data-holdfast-{number}" for number in range(3)]
    apply(api, {"apiVersion": "v1", "kind": "List", "items": [claim | {"metadata": {"name": name}} for name in names]})
    api.run("kubectl", "patch", "pvc", *names, "--patch", '{"metadata": {"finalizers": null}}')


@pytest.mark.long
@pytest.mark.slow(60)
@pytest.mark.timeout(900)
def test_a_default_installation_runs_and_is_restored_from_nothing_but_its_backup(
    api: ApiServer, tmp_path: Path
) -> None:
    """The restore takes the commands of the manual."""
    url, file = "file:///shared/backup", tmp_path / "values.yaml"
    values = {"workers": {"orders": APP}, "backup": {"url": url}}
    file.write_text(json.dumps(values))
    manual = "\n".join(
        block.text for block in blocks(ROOT / "deploy/kubernetes/restore/README.md") if block.text.startswith("helm ")
    )
    lines = manual.replace("s3://backups/holdfast", url).replace("values.yaml", str(file)).splitlines()
    uninstall, delete_claims, restore, list_jobs, _, start = map(shlex.split, filter(None, lines))

    install(api, "default", values)
    create_claims(api)
    with stored_shape(api, tmp_path / "lost") as lost:
        lost.start()
        lost.start_workers("v1", count=1)
        check_workers_reach_each_node_directly(lost)
        with SyncClient(lost.grpc_address, credentials=lost.credentials()) as client:
            assert client.call(orders.place, "done", idempotency_key="done") == "v1"
            (lost.shared / "hold-running").touch()
            client.send(orders.place, "running", idempotency_key="running")
        lost.cli("backup", "now", "--timeout=2m")

    assert "data-holdfast-1 exists" in api.attempt(*restore).stderr
    for command in (uninstall, delete_claims, ["kubectl", "delete", "secrets", "--all"]):
        api.run(*command)
    api.run(*restore, "--set", "restore.args={--until=2020-01-01T00:00:00Z}")
    [too_early] = api.get("jobs", "default")
    api.run(*restore)
    [job] = api.get("jobs", "default")
    assert job["metadata"]["name"] in api.run(*list_jobs)
    assert [each["spec"]["replicas"] for each in api.get("statefulsets,deployments", "default")] == [0]
    api.run(*start)
    [kept] = (each["metadata"] for each in api.get("jobs,pvc", "default"))
    assert (kept["name"], kept.get("deletionTimestamp")) == ("data-holdfast-0", None)

    with stored_shape(api, tmp_path / "new") as shape:
        shape.images = lost.images
        shutil.copytree(lost.shared / "backup", shape.shared / "backup")
        assert "the earliest time" in shape.run_job(too_early).log.read_text()
        assert shape.run_job(job).exit_codes == [0]
        shape.start()
        assert shape.credentials().token != lost.credentials().token
        shape.start_workers("v2", count=1)
        shape.cli("cluster", "resume")
        with SyncClient(shape.grpc_address, credentials=shape.credentials()) as client:
            assert client.attach(orders.place, idempotency_key="running", timeout=READY_SECONDS_MAX) == "v2"
            assert client.call(orders.place, "done", idempotency_key="done") == "v1"
        assert (shape.shared / "ledger").read_text() == "running\n"

        def is_replicated() -> bool:
            partitions = shape.cli("cluster", "status", may_fail=True).get("partitions", ())
            return [sum(each["voter"] for each in row["replicas"]) for row in partitions] == [3] * 4

        eventually(is_replicated, "the other nodes have their replicas", READY_SECONDS_MAX)
