"""Each kind of trouble is in the manual, and the CLI accepts the commands of its remedy."""

from __future__ import annotations

import re
import shlex
from contextlib import suppress
from typing import Any

import pytest

from holdfast_cluster.cli.common import connection
from holdfast_cluster.core.troubles.kinds import KINDS, describe, kind_name
from holdfast_cluster.core.troubles.restarts import not_restarted
from holdfast_proto import admin_pb2 as pb
from holdfast_proto.names.identifiers import encode_invocation_id
from tests.cluster.real_node import run_cli
from tests.tools import ROOT


def test_the_manual_lists_each_kind_with_its_severity_and_delay() -> None:
    rows = re.findall(
        r"^\| `(\w+)` \| (\w+)[^|]*\| (?:(\d+) s )?\|",
        (ROOT / "docs/reference/troubles.md").read_text(),
        re.MULTILINE,
    )
    assert {name: (severity, int(seconds or 0)) for name, severity, seconds in rows} == {
        kind_name(number): (pb.Finding.Severity.Name(kind.severity).lower(), kind.settle_ms // 1_000)
        for number, kind in KINDS.items()
    }


class Accepted(BaseException):
    """A command has checked its arguments, and is about to contact a node."""


def suggested(kind: int, **fields: Any) -> list[list[str]]:
    names = ("service", "handler", "subject", "namespace", "source", "schedule", "limit", "deployment_id")
    trouble = pb.Trouble(kind=kind, invocation_id=encode_invocation_id(bytes(24)), **dict.fromkeys(names, "x") | fields)
    return [shlex.split(text) for text in re.findall(r"`holdfast ([^`]+)`", describe(trouble).remedy)]


def test_the_cli_accepts_each_suggested_command(monkeypatch: pytest.MonkeyPatch) -> None:
    def accept(*_: object) -> None:
        raise Accepted

    monkeypatch.setattr(connection, "_target", accept)
    monkeypatch.setattr("holdfast_cluster.cli.node.restore.find_archive", accept)  # It contacts no node.
    variants: list[dict[str, Any]] = [
        {"invocations": 1, "circumstance": pb.Trouble.BY_OPERATOR, "address": "127.0.0.1:9080"},
        {"invocations": 2, "circumstance": pb.Trouble.AT_QUOTA, "address": "worker://v2", "previous_version": "v1"},
        {"invocations": 2, "is_latest": True, "address": "worker://v2", "since_ms": 10**12},
    ]
    values = {"TIME": "2020-01-01T00:00:00Z", "NEW_ADDRESS": "127.0.0.1:9081", "N": "1", "APP": "examples.greeter"}
    commands = {tuple(words) for kind in KINDS for fields in variants for words in suggested(kind, **fields)}
    refused = {}
    for words in commands:
        with suppress(Accepted):
            refused[shlex.join(words)] = run_cli(*(values.get(each, each) for each in words), input="y\n").err
    assert refused == {}


def test_the_remedy_for_failures_selects_only_those_since_the_trouble_began() -> None:
    listing, reset = suggested(pb.Trouble.MOSTLY_FAILING, since_ms=10**12)
    assert (listing[1], reset[1], listing[2:]) == (
        "list",
        "reset",
        [each.removesuffix(f" AND {not_restarted('x')}") for each in reset[2:] if each not in ("--on", "auto")],
    )
    assert f"completed_at BETWEEN '2001-09-09T01:46:35Z' AND '9999-12-31' AND {not_restarted('x')}" in reset


def test_the_remedy_for_a_stuck_queue_lists_other_services_too() -> None:
    assert suggested(pb.Trouble.QUEUE_STUCK) == [["invocations", "list", "--status", "running", "--namespace", "x"]]


@pytest.mark.parametrize(
    ("kind", "circumstance", "earlier_reason"),
    [
        (pb.Trouble.PAUSED, pb.Trouble.BY_OPERATOR, "an operator paused it"),
        (pb.Trouble.OVERLOADED, pb.Trouble.AT_QUOTA, "its namespace has reached its backlog quota in a partition"),
        (pb.Trouble.UNREACHABLE, pb.Trouble.WORKERS_DRAIN, "it is shutting down, and only finishes its running steps"),
    ],
)
def test_a_remedy_follows_the_circumstance_and_never_the_wording(kind, circumstance, earlier_reason):
    def remedy(**fields):
        return describe(pb.Trouble(kind=kind, service="shop", address="worker://v1", **fields)).remedy

    special, ordinary = remedy(circumstance=circumstance), remedy()
    assert special != ordinary
    assert remedy(reason=earlier_reason) != special
    assert remedy(reason=earlier_reason, circumstance=pb.Trouble.ORDINARY) == ordinary


@pytest.mark.parametrize("kind", [pb.Trouble.MOSTLY_FAILING, pb.Trouble.FAILING])
def test_the_message_of_a_counted_group_of_failures_is_quoted_as_an_example(kind: pb.Trouble.Kind.ValueType) -> None:
    """A group has one code and step, but its messages may differ."""
    trouble = pb.Trouble(kind=kind, invocations=30, invocations_with_cause=29, failure_code=400, reason="not waiting")
    assert describe(trouble).summary.endswith(", 29 of 30 with this cause (code 400), for example: not waiting")
