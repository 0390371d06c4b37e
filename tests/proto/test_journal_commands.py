"""The table of traits covers every journal command, and each row agrees with its command's message."""

from __future__ import annotations

from dataclasses import MISSING, fields

from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import MessageType as M
from holdfast_proto.journal.framing import completion_of, is_command
from holdfast_proto.journal.journal_commands import (
    RESTATE_COMMANDS,
    TRAITS,
    Delay,
    OnReset,
    Reach,
    Traits,
    Visible,
    command_name,
    commands_where,
    completion_fields,
)


def test_every_command_of_the_protocol_has_one_row_under_its_own_code() -> None:
    messages = [name for name in pb.DESCRIPTOR.message_types_by_name if name.endswith("CommandMessage")]
    assert sorted(traits.message.DESCRIPTOR.name for traits in TRAITS.values()) == sorted(messages)
    names = {int(code): code.name.title().replace("_", "") for code in M if is_command(code)}
    assert {code: command_name(code) for code in TRAITS} == names


def test_a_new_command_must_decide_every_trait() -> None:
    assert [each.name for each in fields(Traits) if (each.default, each.default_factory) != (MISSING, MISSING)] == []


def test_a_row_names_only_fields_of_its_message() -> None:
    for code, traits in TRAITS.items():
        named = {traits.payload_field, *traits.ignored_fields} - {None}
        assert named <= set(traits.message.DESCRIPTOR.fields_by_name), command_name(code)


def test_a_payload_is_compared_on_replay_and_hidden_from_restricted_tokens() -> None:
    assert not commands_where(lambda traits: traits.payload_field in traits.ignored_fields)
    assert not commands_where(lambda traits: traits.payload_field is not None and traits.visible is Visible.ALL)


def test_only_a_command_with_a_result_is_awaited_or_retried() -> None:
    for code in commands_where(lambda traits: traits.awaited_as is not None or traits.reset is not OnReset.KEEPS):
        assert completion_fields(code), command_name(code)
        assert completion_of(code) in set(M), command_name(code)


def test_a_command_that_reaches_others_is_neither_idle_nor_delayed() -> None:
    """A step is the exception, because it begins without waiting for its command."""
    reaching = commands_where(lambda traits: traits.reach is not Reach.OWN)
    assert not reaching & commands_where(lambda traits: traits.is_idle)
    assert reaching & commands_where(lambda traits: traits.delay is not Delay.NONE) == {M.RUN}


def test_the_commands_of_restate_are_those_of_the_first_format_and_open_to_its_sdks() -> None:
    assert commands_where(lambda traits: traits.format == 1) == RESTATE_COMMANDS
    assert not RESTATE_COMMANDS & commands_where(lambda traits: traits.needs_own_sdk)
