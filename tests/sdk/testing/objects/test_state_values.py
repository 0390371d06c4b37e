"""State is read as it was stored, or a warning names the field that its reader would lose."""

from dataclasses import dataclass
from datetime import date
from typing import Any, Optional, TypedDict

import msgspec
import pytest
from pydantic import AliasChoices, BaseModel, Field, computed_field

from holdfast import ObjectContext, VirtualObject
from holdfast._handler.attempt import state_values
from holdfast.serde import serde_for
from holdfast.testing import Engine


@dataclass
class Wallet:
    balance: int = 0


class Model(BaseModel):
    balance: int = 0


class Typed(TypedDict, total=False):
    balance: int


class Migrated(BaseModel):
    balance: int = Field(0, validation_alias=AliasChoices("balance", "credit"))


class Extra(Model, extra="allow"):
    pass


class Computed(Model):
    @computed_field
    def credit(self) -> int:
        return self.balance


class Tagged(msgspec.Struct, tag=True):
    balance: int = 0


async def read_back(stored: Any, kind: Any, serde: Any = None) -> Any:
    wallets, read = VirtualObject("wallets"), list[Any]()

    @wallets.handler
    async def run(ctx: ObjectContext) -> None:
        ctx.set("wallet", stored, serde=serde)
        read.extend([await ctx.get("wallet", kind) for _ in range(2)])

    async with Engine([wallets]) as engine:
        await engine.call(run["ada"])
    return read[0]


@pytest.fixture(autouse=True)
def forget_warnings() -> None:
    state_values._warned_fields.clear()


@pytest.mark.parametrize("kind", [Wallet, Model, Typed, Tagged, Model | None])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_renamed_field_is_named_once_without_its_value(kind: Any, is_nested: bool, caplog) -> None:
    stored = {"credit": 54321}
    await (read_back({"eur": [stored]}, dict[str, list[kind]]) if is_nested else read_back(stored, kind))
    assert caplog.text.count("state 'wallet' has the field `credit`") == 1
    assert "54321" not in caplog.text


@pytest.mark.parametrize(
    ("stored", "kind"),
    [
        *(({"credit": 5}, kind) for kind in (Migrated, Extra, Computed, dict)),
        (Wallet(5), Wallet),
        ({}, Wallet),
        ({"type": "Tagged"}, Tagged),
        ({"2030-01-01": {}}, dict[date, Wallet]),
    ],
)
async def test_nothing_is_logged_if_nothing_is_lost(stored: Any, kind: Any, caplog) -> None:
    await read_back(stored, kind)
    assert "has the field" not in caplog.text


@pytest.mark.parametrize("kind", [bytes | None, Optional[bytes]])  # noqa: UP045
@pytest.mark.parametrize("stored", [b"\xff\x00", b'"abcd"', b"", None])
async def test_optional_bytes_come_back_as_they_were_stored(stored: bytes | None, kind: Any) -> None:
    assert await read_back(stored, kind) == stored
    assert await read_back(stored, serde_for(kind), serde_for(kind)) == stored


async def test_an_invocation_of_earlier_rules_keeps_what_it_could_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(state_values, "READING_RULES", 1_000)
    assert [await read_back(stored, bytes | None) for stored in (b'"YQ=="', b"\xff")] == [b"a", b"\xff"]


@pytest.mark.parametrize("kind", [Wallet, Model, Migrated, dict])
async def test_a_renamed_field_in_a_list_is_named_once(kind: Any, caplog) -> None:
    wallets = VirtualObject("wallets")

    @wallets.handler
    async def run(ctx: ObjectContext) -> None:
        ctx.state_list("history", dict).extend([{"balance": 1}, {"credit": 2}, {"credit": 3}])
        await ctx.state_list("history", kind).read()

    async with Engine([wallets]) as engine:
        await engine.call(run["ada"])
    assert caplog.text.count("list 'history' has the field `credit`") == (kind in (Wallet, Model))


async def test_optional_bytes_that_look_like_base64_are_read_as_stored() -> None:
    assert await read_back(b'"YQ=="', bytes | None) == b'"YQ=="'
    assert await read_back("YQ==", serde_for(bytes | None)) == b"a"
