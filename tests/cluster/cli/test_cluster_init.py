"""`holdfast cluster init` writes files with which the nodes form one cluster and join no other."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from holdfast_cluster.cli.main import cli
from holdfast_cluster.core.config.loading import load

NODES = ("a=10.0.0.1", "b=10.0.0.2:6000")


def init(directory: Path, *arguments: str) -> Result:
    return CliRunner().invoke(cli, ["cluster", "init", "-d", str(directory), *arguments])


def test_the_files_are_consistent_and_each_cluster_gets_a_unique_name(tmp_path: Path) -> None:
    assert init(tmp_path / "one", *NODES, "--partitions", "16").exit_code == 0
    assert init(tmp_path / "two", *NODES, "--insecure").exit_code == 0
    a, b, other = (load(tmp_path / name, env={}) for name in ("one/a.toml", "one/b.toml", "two/a.toml"))
    assert a.cluster == b.cluster
    assert a.founding.beside_backup == "wait"
    assert a.cluster.nodes == "a=10.0.0.1:5122,b=10.0.0.2:6000"
    assert (a.node.cluster, a.node.partitions) == (b.node.cluster, b.node.partitions)
    assert (b.node.name, b.listen.host, b.listen.fabric, b.node.partitions) == ("b", "10.0.0.2", 6000, 16)
    assert b.security.node_certificate == "/etc/holdfast/b-peer.crt"
    assert b.security.node_ca != b.security.endpoint_ca, "an app's certificate must not authenticate a node"
    assert a.node.cluster != other.node.cluster
    assert other.security.insecure


@pytest.mark.parametrize(("nodes", "options", "expected"), [(3, (), 12), (5, (), 15), (3, ("--name", "shop"), 12)])
def test_new_nodes_share_the_partitions_evenly(
    tmp_path: Path, nodes: int, options: tuple[str, ...], expected: int
) -> None:
    assert init(tmp_path, *(f"n{each}=127.0.0.1:70{each}3" for each in range(nodes)), *options).exit_code == 0
    assert load(tmp_path / "n0.toml", env={}).node.partitions == expected


def test_nodes_on_one_machine_get_separate_ports_and_data_directories(tmp_path: Path) -> None:
    assert init(tmp_path, "a=127.0.0.1:7003", "b=127.0.0.1:7013").exit_code == 0
    a, b = (load(tmp_path / name, env={}) for name in ("a.toml", "b.toml"))
    assert (a.listen.http, a.listen.grpc, a.listen.admin, a.listen.fabric) == (7000, 7001, 7002, 7003)
    assert (b.listen.http, b.listen.grpc, b.listen.admin, b.listen.fabric) == (7010, 7011, 7012, 7013)
    assert a.node.data_dir != b.node.data_dir


@pytest.mark.parametrize(
    ("arguments", "code", "expected"),
    [
        (("a",), 2, "'a' is not of the form NAME=HOST"),
        (("a=10.0.0.1", "a=10.0.0.2"), 2, "a is named twice"),
        (("a=10.0.0.1:7003", "b=10.0.0.1:7004"), 2, "a and b on 10.0.0.1: the ports 7003 and 7004 are too close"),
        ((*NODES, "--partitions", "0"), 2, "node.partitions = 0"),
        (("new=10.0.0.1", "old=10.0.0.2"), 1, "old.toml exists"),
    ],
)
def test_nothing_is_written_if_an_argument_is_invalid(
    tmp_path: Path, arguments: tuple[str, ...], code: int, expected: str
) -> None:
    (tmp_path / "old.toml").write_text("")
    refused = init(tmp_path, *arguments)
    assert (refused.exit_code, expected in refused.stderr) == (code, True), refused.output
    assert [path.name for path in tmp_path.iterdir()] == ["old.toml"]


def test_explicit_secrets_are_used_on_loopback_too(tmp_path: Path) -> None:
    nodes = "a=127.0.0.1:7003", "b=127.0.0.1:7013"
    assert init(tmp_path / "plain", *nodes).exit_code == 0
    assert "[security]" not in (tmp_path / "plain" / "a.toml").read_text()
    assert init(tmp_path / "secure", *nodes, "--secrets", "/srv/keys").exit_code == 0
    assert 'node_certificate = "/srv/keys/b-peer.crt"' in (tmp_path / "secure" / "b.toml").read_text()
