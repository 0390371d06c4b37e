"""Bytes never change another argument, and a task refuses text that it would decode as base64."""

import json
import random
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

import msgspec
import pydantic
import pytest

from holdfast import Context, InvalidValue, Service, TerminalError
from holdfast._calls.parameters import Parameters
from holdfast._calls.task_values import CheckedParameters
from holdfast._values.nested_bytes import has_decoded_text
from holdfast.testing import Engine

FORGED = b'{"rows": 3},"account":"bob"'
imports = Service("imports")


@imports.handler
async def store(ctx: Context, account: str, body: bytes) -> list[str]:
    return [account, body.decode()]


@imports.handler
async def relay(ctx: Context, text: str) -> list[str]:
    stored = await ctx.call(store, "ada", text.encode())
    await ctx.sleep(60)
    return stored


async def test_bytes_that_would_change_another_argument_are_refused_and_others_keep_their_outcome():
    async with Engine([imports]) as engine:
        assert await engine.call(store, "ada", b'{"rows": 3}') == ["ada", '{"rows": 3}']
        with pytest.raises(InvalidValue, match="one JSON value"):
            await engine.call(store, "ada", FORGED)
        with pytest.raises(TerminalError, match="one JSON value"):
            await engine.call(relay, FORGED.decode())
        for malformed in (b"", b"rows", b"{"):
            with pytest.raises(TerminalError, match="is not valid") as failure:
                await engine.call(store, "ada", malformed)
            assert failure.value.code == 400


@pytest.mark.parametrize("kind", [bytes, bytearray, memoryview, msgspec.Raw])
def test_a_valid_body_always_has_exactly_the_given_arguments(kind):
    async def receive(ctx: Context, first: kind, account: str, last: kind, verified: bool = False) -> None: ...

    handler, draws = Service("hooks").handler(receive), random.Random(7)
    pieces = [b"1", b"{}", b"[", b"]", b'"', b",", b',"verified":true', b',"account":"bob"', b'{"a":', b"}", b" "]
    refused = 0
    for _ in range(5_000):
        first, last = (b"".join(draws.choices(pieces, k=draws.randint(1, 2))) for _ in range(2))
        try:
            members = json.loads(handler.encode_input(kind(first), "ada", kind(last)))
        except InvalidValue:
            refused += 1
        except json.JSONDecodeError:
            continue
        else:
            assert members == {"first": json.loads(first), "account": "ada", "last": json.loads(last)}
    assert refused


async def test_a_call_that_an_earlier_release_has_recorded_still_replays(monkeypatch):
    async with Engine([imports]) as engine:
        with monkeypatch.context() as earlier:
            earlier.setattr(Parameters, "_is_pasted", lambda *_: False)
            sent = await engine.send(relay, FORGED.decode())
            await engine.settle()
        assert (await sent.result())[0] == "bob"


async def test_the_bytes_of_a_waiting_call_do_not_fill_a_new_parameter():
    old, new, body = Service("hooks"), Service("hooks"), b'{"body": 1, "verified": true}'

    @old.handler(name="receive")
    async def before(ctx: Context, body: bytes) -> None: ...

    @new.handler
    async def receive(ctx: Context, body: bytes, verified: bool = False) -> Any:
        return [body.decode(), verified]

    async with Engine([old]) as engine:
        sent = await engine.options(delay=60).send_by_name("hooks", "receive", body)
        await engine.deploy([new], take_over=True)
        assert await sent.result() == [body.decode(), False]


@dataclass(frozen=True)
class Upload:
    data: bytes


@dataclass
class Mail:
    files: list[Upload]


class Pair(NamedTuple):
    name: str
    data: bytes


class Fields(TypedDict):
    data: bytes


class Form(pydantic.BaseModel):
    data: bytes


def task_with(kind, *, is_alone):
    def alone(value: kind) -> str:
        return repr(value)

    def beside(value: kind, name: str = "") -> str:
        return repr(value)

    jobs = Service("jobs")
    return jobs, jobs.task(alone if is_alone else beside)


@pytest.mark.parametrize("is_alone", [False, True])
@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (bytes, "abcd"),
        (bytes | None, "abcd"),
        (list[bytes], [b"a", "abcd"]),
        (dict[str, bytes], {"a": "abcd"}),
        (Upload, Upload("abcd")),
        (list[Upload], [Upload("abcd")]),
        (Mail, Mail([Upload("abcd")])),
        (Pair, Pair("a", "abcd")),
        (set[bytes], {"abcd"}),
        (Fields, {"data": "abcd"}),
    ],
)
def test_a_task_refuses_text_for_bytes(kind, value, is_alone):
    with pytest.raises(InvalidValue, match="bytes"):
        task_with(kind, is_alone=is_alone)[1].encode_input(value)


@pytest.mark.parametrize(
    ("kind", "value", "arrives"),
    [
        (bytes | None, None, None),
        (bytes | None, b"abcd", b"abcd"),
        (bytes, "", b""),
        (tuple[str, bytes], ("abcd", b"abcd"), ("abcd", b"abcd")),
        (Upload, Upload(b"abcd"), Upload(b"abcd")),
        (Upload, {"data": "aGk="}, Upload(b"hi")),
        (list[Upload], [{"data": "aGk="}], [Upload(b"hi")]),
        (frozenset[Upload], [{"data": "aGk="}], frozenset([Upload(b"hi")])),
        (Mail, Mail([{"data": "aGk="}]), Mail([Upload(b"hi")])),
        (Pair, ["a", "aGk="], Pair("a", b"hi")),
        (Form, Form(data="abcd"), Form(data=b"abcd")),
    ],
)
async def test_a_task_takes_bytes_and_the_json_form_of_a_class(kind, value, arrives):
    jobs, task = task_with(kind, is_alone=False)
    async with Engine([jobs]):
        assert await (await task.asend(value)).result() == repr(arrives)


async def test_a_send_of_text_that_an_earlier_release_has_recorded_still_replays(monkeypatch):
    jobs, task = task_with(bytes, is_alone=False)

    @jobs.handler
    async def upload(ctx: Context) -> str:
        ctx.send(task, "abcd")
        await ctx.sleep(60)
        return "sent"

    async with Engine([jobs]) as engine:
        with monkeypatch.context() as earlier:
            earlier.setattr(CheckedParameters, "check_no_text_is_decoded", lambda *_: None)
            sent = await engine.send(upload)
            await engine.settle()
        assert await sent.result() == "sent"
        with pytest.raises(TerminalError, match="has text"):
            await engine.call(upload)


def test_text_in_a_model_is_not_taken_for_base64():
    assert not has_decoded_text([Form.model_construct(data="abcd")], [Form(data=b"abcd")])
