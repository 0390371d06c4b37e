"""Fixtures that return the URL of an empty store."""

import pytest

from tests.cluster.backup.fake_cloud import isolate
from tests.system.backup.azurite import CONTAINER, azure_server
from tests.system.backup.seaweed import BUCKET, s3_server


@pytest.fixture(scope="module")
def s3_environment(tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("seaweedfs")) as environment:
        yield environment


@pytest.fixture
def s3(s3_environment, monkeypatch, tmp_path):
    isolate(monkeypatch, **s3_environment)
    return f"s3://{BUCKET}/{tmp_path.name}"


@pytest.fixture(scope="module")
def azure_environment(tmp_path_factory):
    with azure_server(tmp_path_factory.mktemp("azurite")) as environment:
        yield environment


@pytest.fixture
def azure(azure_environment, monkeypatch, tmp_path):
    isolate(monkeypatch, **azure_environment)
    return f"az://{CONTAINER}/{tmp_path.name}"


@pytest.fixture
def folder(tmp_path):
    return f"file://{tmp_path}/backups"
