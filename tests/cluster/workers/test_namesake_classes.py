"""A class keeps a newer version's field, although another class of its name has that field already."""

import json
import sys
from dataclasses import make_dataclass
from types import ModuleType

import pytest

from holdfast import Event
from holdfast._handler.attempt.newer_fields import DroppedField, check_fields
from holdfast._serving.worker import named_types as declaring
from holdfast._values.type_names import is_full_name
from holdfast.serde import serde_for
from holdfast_partition_processor.catalog.newer_fields import _added, _Types, declared_types
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.values.schemas import RETYPED

IMPORTS = """
import sys, msgspec, pydantic
from dataclasses import dataclass
from typing import Generic, TypedDict, TypeVar
cart, wallet = sys.modules.get("store.cart"), sys.modules.get("store.wallet")
"""
KINDS = {
    "dataclass": "@dataclass\nclass State:",
    "generic": "@dataclass\nclass State(Generic[TypeVar('T')]):",
    "struct": "class State(msgspec.Struct):",
    "model": "class State(pydantic.BaseModel):",
    "titled model": "class State(pydantic.BaseModel, title='Stored'):",
    "typed dict": "class State(TypedDict):",
}
BOTH = "@dataclass\nclass Both:\n a: list[cart.State]\n b: wallet.State | None\n"
USES = {
    "named": "def handler(ctx): cart.State, wallet.State",
    "nested": BOTH + "def handler(ctx): Both",
    "nested apart": "@dataclass\nclass One:\n a: 'cart.State'\ndef handler(ctx): One, wallet.State",
    "input": BOTH + "def handler(ctx, both: Both): ...",
}
ALONE = "def handler(ctx): cart.State"
CREDIT = "credit: int"
STORED = b'{"visits": 1, "credit": 700}'


@pytest.fixture
def release(monkeypatch):
    """Load a release in which ``cart.State`` has the ``added`` field, and return what its worker declares."""

    def load(added="", kind="dataclass", use=USES["named"]):
        monkeypatch.delitem(sys.modules, "store.cart", raising=False)
        state = f"{KINDS[kind]}\n visits: int\n "
        for name, source in {"wallet": state + CREDIT, "cart": state + added, "app": use}.items():
            module = ModuleType(f"store.{name}")
            monkeypatch.setitem(sys.modules, module.__name__, module)
            exec(IMPORTS + source, vars(module))  # noqa: S102
        return declaring.named_types([module.handler])

    return load


def lacked(new, old):
    """Return the fields of which a node tells the old version."""
    records = ({name: own for name, own in json.loads(each).items() if name != RETYPED} for each in (old, new))
    found = _added(*(_Types({("", "", False): declared_types(json.dumps(each))}, {}, None) for each in records))
    return [ep.NewerField(type=kind, name=name, default=default) for kind, name, default in found]


def read_cart(fields):
    check_fields(fields, STORED, serde_for(sys.modules["store.cart"].State).deserialize(STORED))


def only_titles(text):
    return {name: fields for name, fields in json.loads(text).items() if not is_full_name(name)}


@pytest.mark.parametrize("use", USES)
@pytest.mark.parametrize("kind", KINDS)
def test_the_old_class_does_not_drop_the_field(release, kind, use):
    with pytest.raises(DroppedField):
        read_cart(lacked(release(CREDIT, kind, USES[use]), release("", kind, USES[use])))


@pytest.mark.parametrize("kind", ["dataclass", "model"])
def test_a_class_may_contain_its_namesake(release, kind):
    inner = "inner: wallet.State | None = None"
    with pytest.raises(DroppedField):
        read_cart(lacked(release(f"{CREDIT}; {inner}", kind, ALONE), release(inner, kind, ALONE)))


@pytest.mark.parametrize(("new", "old"), [(ALONE, USES["named"]), (USES["named"], ALONE)], ids=["old", "new"])
def test_only_one_release_may_have_the_namesake(release, new, old):
    with pytest.raises(DroppedField):
        read_cart(lacked(release(CREDIT, use=new), release(use=old)))


@pytest.mark.parametrize("kind", KINDS)
def test_a_class_may_read_a_part_of_its_namesakes_value(release, kind):
    fields = lacked(release("colour: str", kind), release("", kind))
    assert {each.name for each in fields} == {"colour"}
    read_cart(fields)


@pytest.mark.parametrize(("kind", "part"), [("dataclass", {"visits": 1}), ("typed dict", {"owner": "ada"})])
def test_a_typed_dict_that_can_not_be_the_changed_class_may_ignore_the_field(release, kind, part):
    [field] = lacked(release(CREDIT, kind), release("", kind))
    check_fields([field], json.dumps({**part, "credit": 700}).encode(), part)


def test_an_sdk_that_declares_only_titles_is_compared_by_those(release):
    new, old = release("colour: str"), release()
    for pair in ((json.dumps(only_titles(new)), old), (new, json.dumps(only_titles(old)))):
        assert [(each.type, each.name) for each in lacked(*pair)] == [("State", "colour")]


def test_kinds_are_left_out_first_and_of_the_full_names_those_of_namesakes_last(release, monkeypatch, caplog):
    text = release(use=USES["nested"])
    titles = only_titles(text).keys() - {RETYPED}
    for kept in (json.loads(text).keys() - {RETYPED}, {"State@store.cart", "State@store.wallet"}, set()):
        assert not caplog.records
        monkeypatch.setattr(declaring, "TYPES_CHARACTERS_MAX", len(text) - 1)
        text = release(use=USES["nested"])
        assert json.loads(text).keys() == titles | kept
    assert len(caplog.records) == 1


def test_the_type_of_an_awaited_event_is_found():
    paid = Event("paid", list[make_dataclass("Payment", [("cents", int)])])

    async def wait(ctx):
        await ctx.wait_for(paid["k"])

    assert json.loads(declaring.named_types([wait]))["Payment"].keys() == {"cents"}
