"""Fixtures that return the URL of an empty store."""

import os

import pytest

from tests.system.backup.seaweed import BUCKET, s3_server


@pytest.fixture(scope="package")
def s3_environment(tmp_path_factory):
    with s3_server(tmp_path_factory.mktemp("seaweedfs")) as environment:
        yield environment


@pytest.fixture
def s3(s3_environment, monkeypatch, tmp_path):
    for name in [name for name in os.environ if name.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name, value in s3_environment.items():
        monkeypatch.setenv(name, value)
    return f"s3://{BUCKET}/{tmp_path.name}"


@pytest.fixture
def folder(tmp_path):
    return f"file://{tmp_path}/backups"
