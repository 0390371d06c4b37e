"""A node refuses to start with a wrong configuration or unusable data, and its message names the remedy."""

from __future__ import annotations

import json
import os
import socket
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

from benchmarks.harness.processes import node_process
from tests.system.harness.site import Site

pytestmark = pytest.mark.slow

EXIT_SECONDS_MAX = 60


def refused(command: Sequence[str], **environment: str) -> str:
    """Run a node that must exit with code 2 and without a traceback, and return its output."""
    ended = subprocess.run(
        command,
        capture_output=True,
        text=True,
        timeout=EXIT_SECONDS_MAX,
        check=False,
        env={**os.environ, **environment},
    )
    output = ended.stdout + ended.stderr
    assert ended.returncode == 2, f"code {ended.returncode}: {output}"
    assert "Traceback" not in output, output
    return output


# ---------------------------------------------------------------- configuration


SETTINGS = [
    ("misspelt flag", ["--set", "node.partitons=3"], {}, ["node.partitons = '3'", "did you mean node.partitions?"]),
    ("flag without a value", ["--set", "node.name"], {}, ["'node.name' is not of the form section.name=value"]),
    ("wrong variable", [], {"HOLDFAST_LISTEN_HTTP_PORT": "http"}, ["HOLDFAST_LISTEN_HTTP_PORT", "0 to 65535"]),
    ("no such file", ["--config", "nowhere.toml"], {}, ["nowhere.toml", "No such file"]),
    ("misspelt option", ["--datadir", "x"], {}, ["--data-dir"]),
]
"""One case for each source of settings. `tests/cluster/config/test_config.py` covers all kinds of mistakes."""


@pytest.mark.parametrize(
    ("options", "environment", "words"), [row[1:] for row in SETTINGS], ids=[row[0] for row in SETTINGS]
)
def test_a_wrong_setting_is_reported_with_the_allowed_values(
    site: Site, options: list[str], environment: dict[str, str], words: list[str]
) -> None:
    output = refused([*site.node.command, *options], **environment)
    for word in words:
        assert word in output
    assert not (site.directory / "data").exists(), "no data directory was created"


def test_a_wrong_configuration_file_is_reported_by_name(site: Site) -> None:
    file = site.directory / "holdfast.toml"
    file.write_text("[node]\npartitons = 3")
    output = refused([*site.node.command, "--config", str(file)])
    for word in ("holdfast.toml", "node.partitons = 3", "did you mean node.partitions?"):
        assert word in output


# ---------------------------------------------------------------- addresses


@pytest.mark.parametrize(
    ("offset", "what"),
    [(0, "HTTP ingress"), (1, "gRPC listener"), (2, "admin listener")],
    ids=["http", "grpc", "admin"],
)
def test_a_port_in_use_is_reported_with_its_setting(site: Site, offset: int, what: str) -> None:
    with socket.socket() as taken:
        taken.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # an earlier test may have left it in TIME_WAIT
        taken.bind(("127.0.0.1", site.port + offset))
        taken.listen()
        output = refused(site.node.command)
    assert f"the {what} can't listen on 127.0.0.1:{site.port + offset} (listen." in output
    assert "address already in use" in output
    assert "--port-base" in output
    site.start_node()


@pytest.mark.parametrize("host", ["192.0.2.1", "nowhere.invalid"])
def test_an_address_of_another_machine_is_refused(site: Site, host: str) -> None:
    output = refused([*site.node.command, "--set", f"listen.host={host}", "--set", "security.insecure=true"])
    assert host in output
    assert "listen.host" in output


def test_an_unresolvable_host_is_refused_by_a_cluster_node_too(site: Site) -> None:
    settings = ("listen.host=nowhere.invalid", "security.insecure=true", "cluster.nodes=node-1=127.0.0.1:5122")
    output = refused([*site.node.command, *(part for setting in settings for part in ("--set", setting))])
    assert "listen.host 'nowhere.invalid' is no address of this machine" in output


# ---------------------------------------------------------------- the data directory


def test_a_second_node_on_one_data_directory_is_refused(running: Site) -> None:
    second = node_process(running.directory, running.port + 4)
    output = refused(second.command)
    assert str(running.directory / "data") in output
    assert "another process" in output
    assert running.client().request("GET", "/restate/health").status == 200


IDENTITIES: list[tuple[str, dict[str, object], list[str]]] = [
    ("a newer release", {"format": 99}, ["format 99", "knows up to 1", "use a newer release"]),
    ("another node", {"node": "other-node"}, ["node 'other-node'", "configured as 'node-1'"]),
    ("another cluster", {"cluster": "elsewhere"}, ["cluster 'elsewhere'", "configured as 'holdfast'"]),
    ("other partitions", {"partitions": 8}, ["8 partitions", "configured for 4"]),
]


@pytest.mark.parametrize(("fields", "words"), [row[1:] for row in IDENTITIES], ids=[row[0] for row in IDENTITIES])
@pytest.mark.sampled(2)
def test_data_with_another_identity_is_refused_and_not_changed(
    site: Site, fields: dict[str, object], words: list[str]
) -> None:
    site.start_node()
    site.node.stop()
    data = site.directory / "data"
    identity = data / "identity.json"
    stored = identity.read_text()
    identity.write_text(json.dumps({**json.loads(stored), **fields}))
    before = contents(data)
    output = refused(site.node.command)
    for word in [str(data), *words]:
        assert word in output
    assert contents(data) == before
    identity.write_text(stored)
    site.start_node()


@pytest.mark.parametrize("setting", ["nodes", "join"])
@pytest.mark.sampled(2)
def test_a_node_that_founded_its_own_cluster_refuses_to_join_another(site: Site, setting: str) -> None:
    """It would lead partitions that lack the other cluster's data, and that cluster's nodes would stop theirs."""
    site.start_node()
    site.node.stop()
    members = f"node-1=127.0.0.1:{site.port + 3}"
    others = "node-2=127.0.0.1:7,node-3=127.0.0.1:8"
    wanted = f"cluster.{setting}={others if setting == 'join' else f'{members},{others}'}"
    output = refused([*site.node.command, "--set", wanted])
    assert "has founded alone, and this node is configured for one with node-2, node-3" in output
    site.node.command = [*site.node.command, "--set", f"cluster.nodes={members}"]  # so that others can join it
    site.start_node()


def contents(directory: Path) -> dict[str, tuple[int, int]]:
    """Return the size and modification time of each file."""
    files = [path for path in directory.rglob("*") if path.is_file()]
    return {str(path): (path.stat().st_size, path.stat().st_mtime_ns) for path in files}


def test_an_unreadable_identity_file_is_refused(site: Site) -> None:
    data = site.directory / "data"
    data.mkdir()
    (data / "identity.json").write_text("{")
    assert "identity.json can't be read as a node's identity" in refused(site.node.command)


@pytest.mark.parametrize("place", ["file", "file/below"])
def test_a_data_directory_that_is_a_file_is_refused(site: Site, place: str) -> None:
    (site.directory / "file").write_text("x")
    output = refused([*site.node.command, "--data-dir", str(site.directory / place)])
    assert f"the data directory {site.directory / place} (node.data_dir) is a file, or has a file in its path" in output


def test_a_flipped_bit_in_the_wal_is_refused_with_file_and_offset(running: Site, tmp_path: Path) -> None:
    running.start_endpoint("tests.app")
    client = running.client()
    for number in range(200):
        assert client.request("POST", f"/counter/k{number % 7}/add", 1).status == 200
    running.node.kill()

    segment, offset = first_entry(running.directory / "data", b"counter")
    data = bytearray(segment.read_bytes())
    data[offset] ^= 0x10
    segment.write_bytes(data)
    before = segment.read_bytes()

    output = refused(running.node.command)
    assert segment.name in output
    assert "offset" in output
    assert segment.read_bytes() == before, "a damaged segment must not be changed"


def first_entry(directory: Path, text: bytes) -> tuple[Path, int]:
    """Return the WAL segment and the offset where ``text`` first occurs. Later flushes follow it, so damage there is
    not a torn tail.
    """
    for segment in sorted(directory.rglob("*.segment")):
        offset = segment.read_bytes().find(text)
        if offset >= 0:
            return segment, offset
    raise AssertionError(f"{text!r} is in no segment below {directory}")
