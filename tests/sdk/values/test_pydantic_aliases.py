"""Pydantic models with aliases can read their own output."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any

import pydantic.dataclasses
import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, BaseModel, ConfigDict, Field, RootModel, computed_field
from pydantic.alias_generators import to_camel

from holdfast import InvalidValue
from holdfast.serde import schema_text, serde_for


class Sent(BaseModel):
    user_id: int = Field(validation_alias="userId")


class Shown(BaseModel):
    model_config = ConfigDict(extra="forbid")
    user_id: int = Field(serialization_alias="userId")


class Both(BaseModel):
    user_id: int = Field(0, validation_alias="in", serialization_alias="out")


class Choices(BaseModel):
    user_id: int = Field(validation_alias=AliasChoices("userId", AliasPath("user", "id")))


class Generated(BaseModel):
    model_config = ConfigDict(
        alias_generator=AliasGenerator(validation_alias=to_camel, serialization_alias=str.upper), populate_by_name=True
    )
    user_id: int


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    user_id: int


class Swapped(BaseModel):
    first: int = Field(serialization_alias="second")
    second: int = Field(serialization_alias="first")


class Nested(BaseModel):
    both: list[Both]
    shown: dict[str, Shown]
    one: Listed | Shown | None = None


class Listed(RootModel[list[Both]]):
    pass


@pydantic.dataclasses.dataclass
class Checked:
    user_id: int = Field(serialization_alias="userId")


@dataclass
class Plain:
    both: Both


BOTH = Both.model_validate({"in": 7})


@pytest.mark.parametrize(
    ("type_hint", "value", "written"),
    [
        (Sent, Sent.model_validate({"userId": 7}), {"user_id": 7}),
        (Shown, Shown(user_id=7), {"userId": 7}),
        (Both, BOTH, {"out": 7}),
        (Choices, Choices.model_validate({"user": {"id": 7}}), {"user_id": 7}),
        (Generated, Generated(user_id=7), {"USER_ID": 7}),
        (Camel, Camel.model_validate({"userId": 7}), {"userId": 7}),
        (Listed, Listed([BOTH]), [{"out": 7}]),
        (Checked, Checked(user_id=7), {"userId": 7}),
        (list[Both], [BOTH], [{"out": 7}]),
        (Plain, Plain(BOTH), {"both": {"out": 7}}),
        (Shown | Both, Shown(user_id=7), {"userId": 7}),
        (
            Nested,
            Nested(both=[BOTH], shown={"a": Shown(user_id=1)}, one=Shown(user_id=2)),
            {"both": [{"out": 7}], "shown": {"a": {"userId": 1}}, "one": {"userId": 2}},
        ),
    ],
)
def test_model_reads_back_its_serialisation_aliases(type_hint: Any, value: Any, written: Any) -> None:
    serde = serde_for(type_hint)
    data = serde.serialize(value)
    assert json.loads(data) == written
    assert serde.deserialize(data) == value


def test_deferred_model_reads_back_its_output() -> None:
    class Late(BaseModel):
        model_config = ConfigDict(defer_build=True)
        user_id: int = Field(0, validation_alias="userId")

    assert serde_for(Late).deserialize(b'{"user_id": 7}').user_id == 7


def test_client_input_is_still_read_by_validation_alias() -> None:
    assert serde_for(Both).deserialize(b'{"in": 7}') == BOTH
    assert serde_for(Choices).deserialize(b'{"user": {"id": 7}}').user_id == 7
    with pytest.raises(InvalidValue, match="userId"):
        serde_for(Sent).deserialize(b"{}")


def test_model_with_clashing_aliases_is_refused() -> None:
    with pytest.raises(InvalidValue, match=r"\$\.first"):
        serde_for(Swapped).serialize(Swapped(first=1, second=2))


def test_output_schema_uses_the_serialisation_aliases() -> None:
    assert list(json.loads(schema_text(serde_for(Both)))["properties"]) == ["in"]
    assert list(json.loads(schema_text(serde_for(Both), of_output=True))["properties"]) == ["out"]


class Line(BaseModel):
    model_config = ConfigDict(extra="forbid")
    cents: int
    many: int = 1

    @computed_field(alias="sum")  # type: ignore[prop-decorator]
    @property
    def total(self) -> int:
        return self.cents * self.many


class Basket(BaseModel):
    lines: list[Line]
    one: Line | str = ""


def test_computed_fields_are_written_and_not_refused_by_a_model_that_forbids_others() -> None:
    line = Line(cents=5, many=2)
    for type_hint, value in ((Line, line), (Basket, Basket(lines=[line], one=line)), (dict[str, Line], {"a": line})):
        serde = serde_for(type_hint)
        data = serde.serialize(value)
        assert b'"sum":10' in data
        assert serde.deserialize(data) == value
    with pytest.raises(InvalidValue, match=r"Extra inputs are not permitted - at `\$.lines.0.sun`"):
        serde_for(Basket).deserialize(b'{"lines":[{"cents":1,"sum":1,"sun":1}]}')
