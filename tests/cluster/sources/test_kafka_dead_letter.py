"""A dead letter is not refused for the same reason as its record."""

from __future__ import annotations

import pytest

from holdfast.ingress_errors import IngressError
from holdfast_cluster.core.config.kafka_subscription import Handler
from holdfast_cluster.core.ingress.payloads import check_input
from holdfast_cluster.core.routing.ingress_error import IngressError as NodeError
from holdfast_cluster.programs.sources.kafka.dead_letter import dead_letter, reduced
from holdfast_partition_processor.model.command import PayloadRule
from holdfast_proto import ingress_pb2 as pb

TOO_LARGE = IngressError("it is too large", 413)


def letter_of(body, headers):
    record = pb.IngestRecord(offset=7, body=body, headers={"kafka.offset": "7", **headers})
    return dead_letter(record, Handler("letters", "dead"), "why")


def test_instructions_for_the_node_are_renamed():
    letter = letter_of(b"1", {"x-holdfast-priority": "urgent", "content-type": "text/csv", "tenant": "ada"})
    assert dict(letter.headers) == {
        "kafka.offset": "7", "tenant": "ada", "holdfast.refused": "why",
        "holdfast.refused.x-holdfast-priority": "urgent",
    }  # fmt: skip


@pytest.mark.parametrize("name", ["kafka.key", "own"])
def test_large_headers_are_dropped_before_a_small_value(name):
    letter = reduced(letter_of(b"1", {name: "x" * 100}), TOO_LARGE)
    assert letter.body == b"1"
    assert dict(letter.headers) == {"kafka.offset": "7", "holdfast.refused": "why", "holdfast.omitted": "headers"}


def test_a_large_value_is_dropped_first_and_the_reduction_ends():
    first = reduced(letter_of(bytes(100), {"own": "x"}), TOO_LARGE)
    assert (first.body, first.headers["own"]) == (b"", "x")
    second = reduced(first, TOO_LARGE)
    assert second.headers["holdfast.omitted"] == "value, headers"
    assert reduced(second, TOO_LARGE) is None


def test_the_value_is_kept_while_the_handler_is_to_blame():
    assert reduced(letter_of(b"1", {}), IngressError("letters/dead is private", 400)) is None


def test_a_handler_without_input_gets_the_letter_without_its_value():
    with pytest.raises(NodeError) as refused:
        check_input(PayloadRule(content_type=None), "letters/dead", None, b"1")
    error = IngressError(refused.value.message, refused.value.code)
    error.reason = refused.value.reason
    assert reduced(letter_of(b"1", {}), error).body == b""
