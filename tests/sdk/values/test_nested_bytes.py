"""Bytes that were written without a declared type come back as they were, also if pydantic reads them."""

import json
from collections import deque
from dataclasses import dataclass, field
from uuid import UUID, uuid4

import pydantic
import pytest
from pydantic_ai.messages import PartDeltaEvent, SpeechPartDelta

from holdfast import Context, Service
from holdfast._values.generated import read_with
from holdfast._values.mode import Mode, in_mode
from holdfast._values.nested_bytes import BASE64_MARK
from holdfast.serde import serde_for, serde_of
from holdfast.testing import Engine
from tests.sdk.values.places import PLACES, arrivals

BINARY = bytes(range(256))


@dataclass
class Text:
    text: str


@dataclass
class Attachment:
    data: bytes


@pydantic.dataclasses.dataclass
class Checked:
    data: bytes = pydantic.Field(max_length=4)


@dataclass
class Encoded:
    data: pydantic.Base64Bytes


class Model(pydantic.BaseModel):
    file: Attachment


@dataclass
class Mail:
    file: Attachment
    model: Model
    replies: list["Mail"]


@dataclass
class Numbered(Attachment):
    id: UUID = field(default_factory=uuid4)


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Text | Attachment, Attachment(b"abcd")),
        (Checked, Checked(b"abcd")),
        (PartDeltaEvent, PartDeltaEvent(index=0, delta=SpeechPartDelta(audio_chunk=b"abcd"))),
    ],
)
async def test_bytes_arrive_unchanged_in_every_place(kind, value) -> None:
    seen = await arrivals(kind, value)
    assert (len(seen), seen) == (PLACES, dict.fromkeys(seen, value))


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (dict[str, Text | Attachment], {"a": Text("abcd"), "b": Attachment(BINARY)}),
        (deque[bytes], deque([BINARY, b""])),
        (Text | Encoded, Encoded(BINARY)),
        (Text | Mail, Mail(Attachment(BINARY), Model(file=Attachment(b"abcd")), [])),
        (list[Model | Attachment], [Attachment(BINARY), Model(file=Attachment(b"abcd"))]),
        (Attachment, Attachment(BINARY)),
    ],
)
def test_each_part_is_read_as_it_was_written(kind, value) -> None:
    assert serde_for(kind).deserialize(serde_of(value).serialize(value)) == value


def test_a_senders_text_stays_text_and_other_readers_get_the_same_json() -> None:
    serde, value, plain = serde_for(Text | Attachment), Attachment(b"abcd"), {"data": "abcd"}
    for data in (b'{"data": "abcd"}\n', serde.serialize(value), serde_of(plain).serialize(plain)):
        assert serde.deserialize(data) == value
    assert json.loads(serde_of(value).serialize(value)) == {"data": "YWJjZA=="}


def test_bytes_beside_a_generated_field_are_not_recorded_again() -> None:
    serde, value = serde_for(Text | Numbered), Attachment(BINARY)
    data = serde_of(value).serialize(value)
    first, parts = read_with([], data, serde)
    assert (first.data, len(parts), read_with(parts, data, serde)) == (BINARY, 1, (first, []))


async def test_bytes_arrive_unchanged_in_a_call_by_name() -> None:
    post = Service("post")

    @post.handler
    async def check(ctx: Context, part: Text | Attachment, number: int) -> bool:
        return part == Attachment(BINARY)

    async with Engine([post]) as engine:
        assert await engine.call_by_name("post", "check", {"part": Attachment(BINARY), "number": 1})


def test_the_mark_means_nothing_in_the_input_of_an_http_caller() -> None:
    with in_mode(Mode.for_http_input):
        assert serde_for(Text | Attachment).deserialize(b'{"data": "abcd"}' + BASE64_MARK) == Attachment(b"abcd")
