"""A renamed field of state waits however the handler comes by its class, and under whichever name it is stored."""

import json
import sys
from dataclasses import field, make_dataclass
from types import ModuleType

import pytest
from pydantic import AliasChoices, BaseModel, Field

from holdfast._handler.attempt.newer_fields import DroppedField, check_fields, wait_for_fields
from holdfast._handler.journal.journal import Journal
from holdfast._serving.worker.named_types import named_types
from holdfast.serde import serde_for, serde_of
from holdfast_partition_processor.catalog.newer_fields import (
    TYPES_METADATA,
    encoded_lost_fields,
    field_history,
    lost_by,
)
from holdfast_partition_processor.model.command import Deployment
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.values import schemas

IMPORTS = """
import dataclasses, functools, pydantic, sys
from pydantic import AliasChoices, Field
"""
DATACLASS = "@dataclasses.dataclass\nclass Wallet:\n {0}: int = 0\n"
MODEL = "class Wallet(pydantic.BaseModel, populate_by_name=True):\n {0}: int = Field(0, %s)\n"
NAMED = "from store.models import Wallet\ndef handler(ctx): Wallet"
HELPER = "from store.models import Wallet\n%s\ndef handler(ctx): helper"
USES = {
    "named": NAMED,
    "imported in the handler": "def handler(ctx):\n from store.models import Wallet",
    "imported relatively": "def handler(ctx):\n from .models import Wallet",
    "imported with its module": "def handler(ctx):\n from store import models\n models.Wallet",
    "in a table": HELPER % "helper = {'wallet': [Wallet]}",
    "in an object": HELPER % "class Store: ...\nhelper = Store()\nhelper.kind = Wallet",
    "in an object's method": HELPER % "class Store:\n def load(self): Wallet\nhelper = Store()",
    "in a base's property": HELPER % "class Base:\n kind = property(lambda self: Wallet)\nclass helper(Base): ...",
    "in a partial": HELPER % "helper = functools.partial(print, kind=Wallet)",
    "as a default": HELPER % "def helper(ctx, kind=Wallet): ...",
}


@pytest.fixture
def release(monkeypatch):
    """Load the modules of a release, and return its deployment and its class ``Wallet``."""

    def load(before=None, *, stored="store.models", **sources):
        for name, source in {"store": "", **sources}.items():
            module = ModuleType(name.replace("_", "."))
            module.__package__ = module.__name__.partition(".")[0]
            module.__file__ = f"/site-packages/{name}.py"
            monkeypatch.setitem(sys.modules, module.__name__, module)
            setattr(sys.modules[module.__package__], name.partition("_")[2] or "itself", module)
            exec(IMPORTS + source, vars(module))  # noqa: S102
        row = deployment((TYPES_METADATA, named_types([module.handler])))
        history = field_history([], [before], row, now_ms=10**12) if before else ()
        return deployment(*row.metadata, *history), sys.modules[stored].Wallet

    return load


def deployment(*metadata):
    return Deployment("dp", "worker://v", 0, "", 1, 1, (), metadata=metadata)


def read(value, row, kind):
    content = serde_of(value).serialize(value)
    lost = [ep.NewerField(type=each.type, name=each.name, default=each.default) for each in lost_by(row)]
    fields = [field for field, each in zip(lost, lost_by(row), strict=True) if not each.retired_ms]
    check_fields(fields, content, found := serde_for(kind).deserialize(content))
    return found


def check_renaming_waits(release, source, use=NAMED):
    old, written = release(store_models=source.format("credit"), store_app=use)
    new = release(old, store_models=source.format("balance"), store_app=use)
    with pytest.raises(DroppedField):
        read(written(credit=700), *new)


@pytest.mark.parametrize("use", USES)
def test_the_class_is_found(release, use):
    check_renaming_waits(release, DATACLASS, USES[use])


def test_a_large_table_does_not_hide_a_class_that_the_code_names(release):
    table = "helper = [[[0] for _ in range(500)] for _ in range(500)]"
    check_renaming_waits(release, DATACLASS, HELPER % table + ", Wallet")


META = "class Meta(type):\n %s = ran\nclass Config(metaclass=Meta): ...\nhelper = %s"
LAZY_MODULE = "class Lazy(type(sys)):\n __getattribute__ = ran\nsys.modules['store.lazy'].__class__ = Lazy\n"
TRAPS = {
    "a proxy": "class Proxy:\n __slots__ = ()\n __dict__ = property(ran)\n __getattr__ = ran\nhelper = Proxy()",
    "a class with a metaclass": META % ("__getattr__", "Config"),
    "such a class in a table": META % ("__getattribute__", "{'config': Config}"),
    "an object of such a class": META % ("__getattribute__ = __eq__", "Config()"),
    "an annotation": "def helper() -> 'ran()': ...",
    "a lazy module": LAZY_MODULE + "def helper():\n import store.lazy",
}


@pytest.mark.parametrize("trap", TRAPS)
def test_the_search_runs_none_of_the_apps_code(release, trap):
    source = "RAN = []\ndef ran(*_): RAN.append(1)\n" + TRAPS[trap]
    release(store_lazy="", store_models=DATACLASS.format("credit"), store_app=HELPER % source)
    assert sys.modules["store.app"].RAN == []


ALIASES = ["alias='the_{0}'", "validation_alias='old'", "validation_alias=AliasChoices('old', '{0}')"]


@pytest.mark.parametrize("alias", ALIASES)
def test_a_model_may_store_a_field_under_another_name_than_its_schema_has(release, alias):
    check_renaming_waits(release, MODEL % alias)


def test_a_model_that_reads_the_old_name_through_an_alias_goes_on(release):
    old, written = release(store_models=(MODEL % ALIASES[1]).format("credit"), store_app=NAMED)
    source = (MODEL % "validation_alias=AliasChoices('old', 'credit')").format("balance")
    assert read(written(credit=700), *release(old, store_models=source, store_app=NAMED)).balance == 700


@pytest.mark.parametrize("fields", ["balance: int = 0", "pass"])
def test_a_class_that_moves_is_told_from_its_namesake(release, fields):
    namesake, app = DATACLASS.format("credit"), "import store\ndef handler(ctx): store.%s.Wallet, store.bank.Wallet"
    old, written = release(store_bank=namesake, store_models=namesake + " id: int = 0", store_app=app % "models")
    moved = DATACLASS.format("id") + f" {fields}"
    new = release(old, stored="store.moved", store_bank=namesake, store_moved=moved, store_app=app % "moved")
    if fields == "pass":  # It was only removed.
        assert read(written(credit=700, id=1), *new).id == 1
    else:
        with pytest.raises(DroppedField):
            read(written(credit=700), *new)


def naming(kind):
    return lambda: kind


def after_releases(*kinds):
    """Return what attempts are told after a release with each class, 100 days apart."""
    row = None
    for number, kind in enumerate(kinds, 1):
        new = deployment((TYPES_METADATA, named_types([naming(kind)])))
        row = deployment(*new.metadata, *field_history([], [row] if row else [], new, number * 100 * 86_400_000))
    return ep.Open.FromString(encoded_lost_fields(row)).lost_fields


def counting(name, *fields):
    return make_dataclass(name, [(each, int, field(default=0)) for each in fields])


@pytest.mark.parametrize("between", [counting("Purse", "balance"), counting("Wallet", "balance")])
def test_dormant_state_waits_long_after_its_class_and_its_field_were_renamed(between):
    old, new, content = counting("Wallet", "credit"), counting("Purse", "balance"), b'{"credit":700}'
    lost = after_releases(old, between, new, new)
    with pytest.raises(DroppedField):
        wait_for_fields(Journal("id", 1_000, "wallet/show"), lost, content, new(), serde_for(new))


@pytest.mark.parametrize("new", [counting("Purse", "credit"), counting("Purse", "credit", "visits", "bonus")])
def test_a_class_that_has_no_successor_with_a_renamed_field_is_forgotten(new):
    assert not after_releases(counting("Wallet", "credit", "visits"), new, new)


def test_the_sets_and_aliases_of_a_class_are_declared_if_only_a_signature_names_it():
    class Order(BaseModel):
        tags: set[str] = Field(validation_alias=AliasChoices("tags", "labels"))

    async def place(ctx, order): ...

    place.__annotations__["order"] = Order
    declared = json.loads(named_types([place]))
    assert "Order.tags" in declared[schemas.RETYPED]
    assert "Order.labels" in declared[schemas.ALIASES]
