"""The Helm chart of this release and of earlier ones, and values for tests."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import yaml

from tests.system.production.pod import Manifest
from tests.tools import ROOT, tool

CHART = ROOT / "deploy/helm/holdfast"
APP = {"image": "orders:1", "services": ["orders", "billing.*"]}
COMPANY = yaml.safe_load(Path(__file__).with_name("company-values.yaml").read_text())


def template(
    values: str, *options: str, chart: Path = CHART, release: str = "holdfast"
) -> subprocess.CompletedProcess[str]:
    command = [tool("helm"), "template", release, chart, "--values", "-", *options]
    environment = {"KUBECONFIG": os.devnull}
    return subprocess.run(
        command, input=values, env=environment, capture_output=True, text=True, timeout=60, check=False
    )


def chart_of(commit: str, directory: Path) -> Path:
    """Extract a commit's chart below a directory, and return its path."""
    path = CHART.relative_to(ROOT)
    archive = subprocess.check_output([tool("git history"), "archive", commit, path], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=directory, check=True)
    return directory / path


def adapter_query(metric: Manifest) -> str:
    """Return the query that prometheus-adapter makes for one of an autoscaler's metrics."""
    name, selector = (metric["external"]["metric"][field] for field in ("name", "selector"))
    matchers = [f'{label}="{value}"' for label, value in selector.get("matchLabels", {}).items()]
    for each in selector["matchExpressions"]:
        assert each["operator"] == "In", each
        matchers.append(f'{each["key"]}=~"{"|".join(each["values"])}"')
    rules = yaml.safe_load((ROOT / "deploy/prometheus/adapter.yml").read_text())["externalRules"]
    [query] = [rule["metricsQuery"] for rule in rules if rule["seriesQuery"] == name]
    return query.replace("<<.Series>>", name).replace("<<.LabelMatchers>>", ",".join(matchers))
