"""The files in deploy/ are accepted by the programs that read them, and match the node's settings and metrics."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from holdfast_cluster.core.config.config import Config
from holdfast_cluster.core.config.loading import load
from holdfast_cluster.core.config.rules import parse_members
from holdfast_cluster.core.metrics.catalog import METRICS, Kind
from holdfast_proto.version import VERSION
from tests.repository.sources import ROOT
from tests.repository.test_metrics import process_metrics
from tests.system.production.image import copy_context
from tests.toolbox.dockerfile import EXTRAS
from tests.tools import tool

DEPLOY = ROOT / "deploy"
WORKFLOWS = sorted((ROOT / ".github" / "workflows").glob("*.yml"))
DASHBOARD = DEPLOY / "grafana" / "holdfast.json"
CLUSTER_LABELS = {"holdfast_cluster", "job", "namespace", "cluster"}


def assert_accepted(*command: str | Path, cwd: Path = ROOT) -> None:
    """Assert that a command succeeds. Its program is looked up in the virtual environment first, then on the PATH."""
    name = str(command[0])
    program = shutil.which(name, path=str(Path(sys.executable).parent)) or shutil.which(name)
    assert program is not None, f"{name} is not installed"
    done = subprocess.run(
        [program, *map(str, command[1:])], cwd=cwd, capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_node_accepts_the_example_configuration() -> None:
    assert load(DEPLOY / "holdfast.toml", {}).node.name == "node-1"


@pytest.mark.needs("systemd-analyze")
def test_systemd_accepts_the_unit() -> None:
    done = subprocess.run(
        ["systemd-analyze", "verify", "--man=no", str(DEPLOY / "holdfast.service")],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    about_the_unit = [line for line in done.stderr.splitlines() if "holdfast.service" in line]
    # The unit names the recommended installation path, which does not exist on this machine.
    assert [line for line in about_the_unit if "/opt/holdfast/bin/holdfast is not executable" not in line] == []


# ---------------------------------------------------------------- containers


def test_hadolint_accepts_the_dockerfile() -> None:
    assert_accepted("hadolint", DEPLOY / "docker" / "Dockerfile")


@pytest.mark.slow
def test_the_docker_build_context_is_complete(tmp_path: Path) -> None:
    context = tmp_path / "context"
    copy_context(context)
    assert_accepted("hatchling", "build", "--target", "wheel", "--directory", tmp_path, cwd=context)
    copied = re.findall(r"^COPY .*?(deploy/\S+)", (DEPLOY / "docker" / "Dockerfile").read_text(), re.MULTILINE)
    assert copied
    assert all((context / name).exists() for name in copied)


def test_the_image_has_every_extra_that_only_the_server_has() -> None:
    of_server = re.findall(r"^\| `(\S+)` \| server \|", (ROOT / "docs/start/installation.md").read_text(), re.MULTILINE)
    assert set(EXTRAS) == set(of_server) - {"watch"}  # That one is for `holdfast dev`, which polls without it.


def test_the_hosted_workflows_match_their_schema() -> None:
    assert_accepted("check-jsonschema", "--builtin-schema", "vendor.github-workflows", *WORKFLOWS)


@pytest.mark.needs("helm")
def test_the_release_workflow_checks_its_tag_and_packages_the_chart(tmp_path: Path) -> None:
    steps = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]["build"]["steps"]
    scripts = {step["name"]: step["run"] for step in steps if "run" in step}
    script = f'{scripts["Check that the tag names this version"]}. "$GITHUB_ENV"\n{scripts["Build the chart"]}'
    for name in ("proto", "deploy"):
        (tmp_path / name).symlink_to(ROOT / name)
    path = f"{Path(sys.executable).parent}:{Path(tool('helm')).parent}:{os.defpath}"
    for tag in ("v0.0.1", f"v{VERSION}"):
        environment = {"PATH": path, "GITHUB_REF_NAME": tag, "GITHUB_ENV": f"{tmp_path}/env", "HOME": str(tmp_path)}
        done = subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, timeout=60, check=False)
        assert (done.returncode == 0) == (tmp_path / "dist").exists() == (tag == f"v{VERSION}")


def test_compose_accepts_the_three_nodes() -> None:
    assert_accepted("check-jsonschema", "--builtin-schema", "vendor.compose-spec", DEPLOY / "compose.yaml")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["holdfast", "app", "worker"])
def test_kubernetes_accepts_the_manifests(name: str) -> None:
    assert_accepted("kubernetes-validate", "--strict", DEPLOY / "kubernetes" / f"{name}.yaml")


def test_kubernetes_service_links_are_disabled() -> None:
    """With service links, Kubernetes would set variables such as HOLDFAST_PORT, which look like settings."""
    for name in ("holdfast", "app", "worker"):
        for document in yaml.safe_load_all((DEPLOY / "kubernetes" / f"{name}.yaml").read_text()):
            if "template" in document["spec"]:
                assert document["spec"]["template"]["spec"]["enableServiceLinks"] is False


def test_every_container_has_a_temporary_folder() -> None:
    for file in (DEPLOY / "kubernetes").glob("*.yaml"):
        for document in filter(None, yaml.safe_load_all(file.read_text())):
            if pod := document["spec"].get("template", {}).get("spec"):
                assert {"name": "tmp", "emptyDir": {}} in pod["volumes"], file.name
                assert all({"name": "tmp", "mountPath": "/tmp"} in each["volumeMounts"] for each in pod["containers"])


def configured(environment: dict[str, str]) -> Config:
    """Return the configuration that results from the image's environment variables and these."""
    image = re.findall(r"(HOLDFAST_\w+)=(\S+)", (DEPLOY / "docker" / "Dockerfile").read_text())
    return load(env=dict(image) | environment)


def compose_nodes() -> list[Config]:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    return [configured(service["environment"]) for service in services.values() if "environment" in service]


def kubernetes_node(number: int, directory: Path) -> Config:
    """Return the configuration of a pod, by running its container's command with a `holdfast` that prints its
    environment.
    """
    documents = list(yaml.safe_load_all((DEPLOY / "kubernetes" / "holdfast.yaml").read_text()))
    [stateful] = [document for document in documents if document["kind"] == "StatefulSet"]
    container = stateful["spec"]["template"]["spec"]["containers"][0]
    name = f"{stateful['metadata']['name']}-{number}"
    given = {item["name"]: item.get("value", name).replace("$(HOLDFAST_NODE_NAME)", name) for item in container["env"]}
    (directory / "holdfast").write_text('#!/bin/sh\ntest "$*" = server && env\n')
    (directory / "holdfast").chmod(0o755)
    printed = subprocess.run(
        container["command"], env=given | {"PATH": f"{directory}:/usr/bin:/bin"}, capture_output=True, text=True,
        check=True, timeout=10,
    )  # fmt: skip
    return configured(dict(line.split("=", 1) for line in printed.stdout.splitlines() if line.startswith("HOLDFAST_")))


def check_founders(configs: list[Config]) -> None:
    assert len({config.cluster.nodes for config in configs}) == 1
    addresses = parse_members(configs[0].cluster.nodes)
    assert {config.node.name for config in configs} == set(addresses)
    for config in configs:
        assert config.cluster.address in ("", addresses[config.node.name])


def test_compose_starts_one_cluster() -> None:
    nodes = compose_nodes()
    assert len(nodes) == 3
    check_founders(nodes)


def test_compose_defines_the_name_by_which_the_manual_reaches_the_host() -> None:
    [host] = re.findall(r"deployments register (host\.\S+):", (DEPLOY / "README.md").read_text())
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    for node in compose_nodes():
        assert f"{host}:host-gateway" in services[node.node.name]["extra_hosts"]


def test_kubernetes_starts_one_cluster_that_can_grow(tmp_path: Path) -> None:
    founders, later = [kubernetes_node(n, tmp_path) for n in range(3)], kubernetes_node(3, tmp_path)
    check_founders(founders)
    assert later.cluster.join == founders[0].cluster.nodes
    assert later.cluster.address == "holdfast-3.holdfast-nodes:5122"


# ---------------------------------------------------------------- monitoring


@pytest.mark.needs("promtool")
def test_prometheus_accepts_configuration_and_alerts() -> None:
    assert_accepted("promtool", "check", "config", "prometheus.yml", cwd=DEPLOY / "prometheus")
    assert_accepted("promtool", "test", "rules", "alerts_test.yml", "autoscaling_test.yml", cwd=DEPLOY / "prometheus")


def alerts() -> list[dict[str, Any]]:
    groups = yaml.safe_load((DEPLOY / "prometheus" / "alerts.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def dashboard_queries() -> list[str]:
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel.get("targets", ())]


@pytest.mark.needs("promtool")
def test_prometheus_accepts_the_queries_of_the_dashboard(tmp_path: Path) -> None:
    queries = [query.replace("$__rate_interval", "5m").replace("$instance", ".*") for query in dashboard_queries()]
    rules = [{"record": f"panel:{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    assert_accepted("promtool", "check", "rules", tmp_path / "rules.yml")


def series() -> Iterator[tuple[str, set[str]]]:
    """Yield the name and the labels of each time series that can be queried."""
    for metric in METRICS:
        if metric.kind is Kind.HISTOGRAM:
            yield f"{metric.name}_bucket", {*metric.labels, "le"}
            yield f"{metric.name}_count", set(metric.labels)
            yield f"{metric.name}_sum", set(metric.labels)
        else:
            yield metric.name, set(metric.labels)
    for name in process_metrics():
        yield name, set()


@pytest.mark.parametrize("query", [*(rule["expr"] for rule in alerts()), *dashboard_queries()])
def test_queries_use_existing_metrics_and_labels(query: str) -> None:
    known = dict(series())
    asked = re.findall(r"\b(?!holdfast_cluster\b)((?:holdfast|process|python)_\w+)(?:\{([^}]*)\})?", query)
    assert asked or query.startswith("up{"), query
    of_prometheus = {"instance", *CLUSTER_LABELS}
    for name, selector in asked:
        assert name in known, f"{name} does not exist"
        used = set(re.findall(r"(\w+)\s*[=!]~?\"", selector))
        assert used <= known[name] | of_prometheus, f"{name} has no label {used - known[name]}"
    grouped = {label for labels in re.findall(r"\bby \(([^)]*)\)", query) for label in re.split(r",\s*", labels)}
    labels = set().union(*(known[name] for name, _ in asked)) if asked else set()
    assert grouped <= labels | of_prometheus, query


@pytest.mark.parametrize("file", ["alerts.yml", "autoscaling.yml"])
def test_no_rule_combines_the_series_of_two_clusters(file: str) -> None:
    groups = yaml.safe_load((DEPLOY / "prometheus" / file).read_text())["groups"]
    for query in (rule["expr"] for group in groups for rule in group["rules"]):
        assert not re.search(r"\b(sum|min|max|avg|count|group)\s*\(", query), query
        for labels in re.findall(r"\b(?:by|on) \(([^)]*)\)", query):
            assert labels == "job, instance" or set(labels.split(", ")) >= CLUSTER_LABELS, query


def test_every_panel_shows_only_the_chosen_cluster() -> None:
    assert [query for query in dashboard_queries() if 'holdfast_cluster=~"$holdfast_cluster"' not in query] == []


def test_each_alert_links_to_a_section_of_the_runbook() -> None:
    """test_manual_links.py follows the links."""
    for rule in alerts():
        assert rule["annotations"]["runbook"].startswith("docs/operations/runbook.md#"), rule["alert"]
