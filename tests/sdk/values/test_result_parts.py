"""Each part of a step's result is converted and masked alike, whether or not the result is recorded with classes."""

from dataclasses import dataclass, make_dataclass
from datetime import date, timedelta
from math import inf
from typing import Annotated, Any, Generic, TypeVar

import pydantic
import pytest
from pydantic import AfterValidator, BaseModel, BeforeValidator, PlainSerializer, create_model
from sqlalchemy.orm import registry
from sqlmodel import Field, SQLModel
from typing_extensions import TypedDict

from holdfast import InvalidValue
from holdfast._handler.journal.rules import LOSSLESS_RULES
from holdfast._handler.steps.results.result_format import format_of
from holdfast._values import open_types
from tests.sdk.values.steps import NO_HINT, read, recorded, replayed, returning

T = TypeVar("T")
DAY = date(2026, 1, 2)
OPEN = {"day": DAY, "by": {1: (2, b"a")}, "wait": timedelta(seconds=90)}
CARD = "4242-4242"
Masked = Annotated[str, PlainSerializer(lambda card: f"*{card[-2:]}{len(card)}", when_used="json")]


class Scored(BaseModel):
    score: float = 0.5


class Report(Scored):
    details: Any = None


class Signed(Report):
    pass


class Dated(Report):
    day: date = DAY


class Either(Scored):
    id: int | str = 1


@dataclass
class Page(Generic[T]):
    item: T
    details: dict
    score: float


class LastPage(Page):
    pass


@dataclass
class Shape:
    pass


class Totals(TypedDict):
    day: date
    details: Any
    score: float


@pytest.mark.parametrize(
    ("hint", "make"),
    [
        *((hint, lambda score: OPEN | {"score": score}) for hint in (NO_HINT, Any, T, dict, dict[str, Any] | None)),
        (NO_HINT, lambda score: (Report(score=score), Either(score=score), Page(DAY, OPEN, score))),
        *((hint, lambda score: Report(score=score, details=OPEN)) for hint in (NO_HINT, Report, Report | None)),
        (list[Report], lambda score: [Signed(details=OPEN), Report(score=score, details=OPEN)]),
        *((hint, lambda score: Page(DAY, OPEN, score)) for hint in (Page, Page[date])),
        (Totals, lambda score: {"day": DAY, "details": OPEN, "score": score}),
        (tuple[Any, date, float], lambda score: (DAY, DAY, score)),
    ],
)
async def test_a_number_that_json_lacks_changes_no_other_part(hint, make):
    value = make(inf)
    usual, unusual = [await replayed(returning(each, hint)) for each in (make(0.25), value)]
    assert repr(unusual) == repr(usual).replace("0.25", "inf")
    assert value == make(inf)


@pytest.mark.parametrize("kind", [Signed, Dated])
async def test_a_subclass_changes_no_other_part(kind):
    usual = await replayed(returning(Report(details=OPEN), Report))
    expected = kind(details=usual.details)
    assert await replayed(returning(kind(details=OPEN), Report)) == expected
    assert await replayed(returning([Report(details=OPEN), kind(details=OPEN)], list[Report])) == [usual, expected]


async def test_a_dict_beside_a_subclass_becomes_the_declared_class():
    pages = [LastPage(DAY, {1: 2}, 1), {"item": 1, "details": {}, "score": 1}]
    assert await replayed(returning(pages, list[Page])) == [LastPage(DAY, {1: 2}, 1), Page(1, {}, 1)]


def test_a_secret_beside_such_a_number_is_still_refused():
    login = create_model("Login", __base__=Scored, key=(pydantic.SecretStr, ...))
    with pytest.raises(InvalidValue):
        recorded([login(score=inf, key="a")])


class ByField(Scored):
    card: str

    @pydantic.field_serializer("card")
    def _mask(self, card):
        return "*429"


class ByAnnotation(Scored):
    card: Masked | None = pydantic.Field(serialization_alias="number")


class ByModel(Scored):
    card: str

    @pydantic.model_serializer(mode="wrap")
    def _mask(self, write):
        return write(self) | {"card": "*429"}


class ByMethod(Scored):
    card: str

    def model_dump_json(self, **options):
        return super().model_dump_json(**options).replace(CARD, "*429")


class ByOmission(Scored):
    card: str = "*429"

    def model_dump(self, **options):
        return {"score": self.score}


@pydantic.dataclasses.dataclass(frozen=True, slots=True)
class ByDataclass:
    card: Masked
    score: float


@pytest.mark.parametrize("kind", [ByField, ByAnnotation, ByModel, ByMethod, ByOmission, ByDataclass])
async def test_what_a_serialiser_hides_is_not_recorded(kind):
    for hint, score in [(kind, inf), (NO_HINT, 1), (Scored, 1)]:
        value = kind(card=CARD, score=score)
        assert CARD.encode() not in recorded(value, hint)
        assert await replayed(returning(value, hint)) == kind(card="*429", score=score)
        assert value.card == CARD


async def test_a_row_is_masked_too():
    class Wallet(SQLModel, registry=registry()):
        id: int = Field(1, primary_key=True)
        card: Masked
        score: float

    class StoredWallet(Wallet, table=True):
        pass

    row = StoredWallet(card=CARD, score=inf)
    assert CARD.encode() not in recorded(row, StoredWallet)
    assert ((await replayed(returning(row, StoredWallet))).card, row.card) == ("*429", CARD)


async def test_a_mask_is_applied_once_beside_a_subclass():
    masked = create_model("Card", card=(Masked, ...))
    result = await replayed(returning((masked(card=CARD), Signed()), tuple[masked, Report]))
    assert result == (masked(card="*429"), Signed())


class Encrypted(Scored):
    card: Annotated[str, PlainSerializer(lambda card: [card[::-1]]), BeforeValidator(lambda code: code[0][::-1])]


@pytest.mark.parametrize("hint", [Encrypted, NO_HINT])
async def test_a_field_that_its_class_encrypts_is_recorded_so_and_comes_back_decrypted(hint):
    value = Encrypted(card=[CARD[::-1]], score=inf)
    assert CARD.encode() not in recorded(value, hint)
    assert (await replayed(returning(value, hint))).card == CARD
    with pytest.raises(InvalidValue, match="serialiser that is gone"):
        read(recorded(value).replace(b"Encrypted", b"Report"))


class Formatted(BaseModel):
    day: Annotated[date, PlainSerializer(date.toordinal), BeforeValidator(date.fromordinal)]
    year: Annotated[date, PlainSerializer(lambda day: f"{day.year}-01-01")]
    cents: Annotated[float, PlainSerializer(lambda cents: round(cents, 0)), AfterValidator(lambda euros: euros * 100)]


async def test_a_field_with_a_serialiser_keeps_its_type_and_is_not_validated_again():
    result = await replayed(returning(Formatted(day=DAY.toordinal(), year=DAY, cents=1.234)))
    assert dict(result) == {"day": DAY, "year": date(2026, 1, 1), "cents": 123}


@pytest.mark.parametrize(
    ("base", "define"),
    [
        (BaseModel, lambda field: create_model("Local", **{field: (date, ...)})),
        (Shape, lambda field: make_dataclass("Local", [(field, date)], bases=(Shape,))),
    ],
)
async def test_a_replay_without_a_local_subclass_still_gets_its_fields(base, define):
    value = define("day")(day=DAY)
    assert await replayed(returning(value, base)) == value
    for each in (value, define("start")(start=DAY), value):
        for name in (b"Local", b"NotDefinedYet"):
            result = read(recorded(each, base).replace(b"Local", name), base)
            assert isinstance(result, base)
            assert vars(result) == vars(read(recorded(result, base), base)) == vars(each)


@pytest.mark.parametrize(
    ("hint", "value", "advice", "advised"),
    [
        (NO_HINT, [Report(), Dated()], "list[Dated | Report]", list[Dated | Report]),
        (T, Dated(), "Dated", Dated),
    ],
)
async def test_the_annotation_that_a_warning_advises_keeps_the_models(
    hint, value, advice, advised, caplog, monkeypatch
):
    monkeypatch.setattr(open_types, "_warned", set())
    function = returning(value, hint)
    assert await replayed(function) == value
    format_of(function).write(value, function, LOSSLESS_RULES - 1, 1_000)  # Only earlier rules convert it, and warn.
    assert f"`-> {advice}`" in caplog.text
    assert await replayed(returning(value, advised)) == value


@pytest.mark.slow
async def test_a_generic_model_of_a_provider_remembers_its_unset_fields():
    import openai

    class Parsed(openai.BaseModel, Generic[T]):
        parsed: T
        note: str | None = None

    assert (await replayed(returning(Parsed(parsed=1), Parsed[int]))).to_dict() == {"parsed": 1}
