"""A used key with other input gets 422 under a cipher with a random nonce, and an equal input never does."""

import asyncio
import zlib
from collections import namedtuple
from datetime import date
from itertools import cycle, permutations
from typing import Any

import pydantic
import pytest
from cryptography.fernet import Fernet, MultiFernet

from holdfast import Context, IngressError, Service, TerminalError
from holdfast._calls.repeated_keys import coded_digests, digest_to_seal
from holdfast.testing import Engine
from holdfast_proto.features.events import CODEC_CHARACTERS, CODED_DIGEST_CHARACTERS
from tests.sdk.testing.calls.test_lasting_keys import Keyed
from tests.sdk.testing.step_tools import unconsumed

OLD_KEY, NEW_KEY = Fernet.generate_key(), Fernet.generate_key()


class Encrypted:
    """The codec of the manual."""

    def __init__(self, *keys: bytes) -> None:
        self.cipher = MultiFernet([Fernet(key) for key in keys])

    def encode(self, data: bytes) -> bytes:
        return self.cipher.encrypt(zlib.compress(data))

    def decode(self, data: bytes) -> bytes:
        return zlib.decompress(self.cipher.decrypt(data))


class Bank:
    def __init__(self, usual_fee: int = 0) -> None:
        self.paid: list[float] = []
        self.is_broken = False
        self.service = bank = Service("bank")

        @bank.handler
        async def pay(ctx: Context, cents: float, fee: int = usual_fee) -> None:
            await ctx.sleep("1h")
            await ctx.run(self.pay_out, cents)

        @bank.handler
        async def relay(ctx: Context, how: str, arguments: list[Any]) -> None:
            keyed = ctx.options(idempotency_key="k")
            if how == "call":
                return await keyed.call(pay, *arguments)
            sent = keyed.send(pay, *arguments)
            await ctx.sleep("1s")
            if how == "attach by id":
                return await ctx.attach(await sent.invocation_id)
            return await ctx.attach(pay, idempotency_key="k")

        @bank.handler
        async def both(ctx: Context, amounts: list[int]) -> list[int]:
            ctx.options(idempotency_key="k").send(pay, amounts[0])
            ctx.options(idempotency_key="k").send(pay, amounts[1])
            calls = [ctx.call(pay, cents, idempotency_key="k") for cents in amounts]
            results = await asyncio.gather(*calls, return_exceptions=True)
            await ctx.sleep("1d")
            await ctx.attach(pay, idempotency_key="k")
            return [each.code if isinstance(each, TerminalError) else 200 for each in results]

        self.pay, self.relay, self.both = pay, relay, both

    def pay_out(self, cents: float) -> None:
        if self.is_broken:
            raise TerminalError("declined", code=402)
        self.paid.append(cents)

    async def ask(self, engine: Engine, how: str, *arguments: Any) -> int:
        """Return the status of a request with the key."""
        try:
            if how == "client's call":
                await engine.call(self.pay, *arguments, idempotency_key="k")
            elif how == "client's send":
                await (await engine.send(self.pay, *arguments, idempotency_key="k")).result()
            else:
                await engine.call(self.relay, how, list(arguments))
        except (IngressError, TerminalError) as error:
            return error.code
        return 200


SENDERS = ["client's call", "client's send", "call", "attach by id", "attach by key"]
senders = pytest.mark.parametrize("how", SENDERS)


@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize("begins", ["client's call", "call", "attach by id"])
async def test_only_other_input_gets_422(begins: str, later: str) -> None:
    bank = Bank()
    async with Engine([bank.service], codec=Encrypted(OLD_KEY)) as engine:
        assert await bank.ask(engine, begins, 5) == 200
        await engine.advance(later)
        for how in SENDERS:
            codes = [await bank.ask(engine, how, *each) for each in ([5], [5.0], [5, 0], [6], [5, 1])]
            assert codes == [200, 200, 200, 422, 422], how
        assert (bank.paid, await unconsumed(engine)) == ([5], [])


@senders
async def test_a_new_key_still_compares_and_a_retired_one_causes_no_422(how: str) -> None:
    bank, codec = Bank(), Encrypted(OLD_KEY)
    async with Engine([bank.service], codec=codec) as engine:
        await engine.send(bank.pay, 5, idempotency_key="k")
        codec.cipher = Encrypted(NEW_KEY, OLD_KEY).cipher
        assert (await bank.ask(engine, how, 5), await bank.ask(engine, how, 6)) == (200, 422)
        codec.cipher = Encrypted(NEW_KEY).cipher
        assert (await bank.ask(engine, how, 5), bank.paid) == (200, [5])


@senders
async def test_a_new_default_causes_no_422(how: str) -> None:
    before, after = Bank(), Bank(usual_fee=1)
    async with Engine([before.service], codec=Encrypted(OLD_KEY)) as engine:
        await before.ask(engine, how, 5, 0)
        await engine.deploy([after.service])
        assert await after.ask(engine, how, 5, 0) == 200


@pytest.mark.parametrize("begins", ["client", "handler"])
async def test_a_refused_caller_leaves_the_first_run_alone(begins: str) -> None:
    bank = Bank()
    async with Engine([bank.service], codec=Encrypted(OLD_KEY)) as engine:
        by_client = begins == "client"
        first = await (
            engine.send(bank.pay, 5, idempotency_key="k") if by_client else engine.send(bank.relay, "call", [5])
        )
        await engine.advance("1m")
        assert await bank.ask(engine, "client's call", 6) == 422
        cancelled, killed = [await engine.send(bank.relay, "call", [6]) for _ in range(2)]
        await engine.advance("1m")
        await cancelled.cancel()
        await killed.kill()
        assert bank.paid == []
        await first.result()
        assert bank.paid == [5]


async def test_each_call_of_a_handler_is_compared_and_a_replay_decides_alike() -> None:
    bank = Bank()
    async with Engine([bank.service], codec=Encrypted(OLD_KEY)) as engine:
        sent = await engine.send(bank.both, [5, 6, 5])
        await engine.advance("2h")
        await engine.deploy([Bank(usual_fee=1).service])
        assert await sent.result() == [200, 422, 200]


@pytest.mark.parametrize("how", ["call", "attach by id"])
async def test_a_reset_of_a_refused_caller_is_refused_again(how: str) -> None:
    bank = Bank()
    async with Engine([bank.service], codec=Encrypted(OLD_KEY)) as engine:
        first = await engine.send(bank.pay, 5, idempotency_key="k")
        second = await engine.send(bank.relay, how, [6])
        bank.is_broken = True
        await engine.advance("2h")
        bank.is_broken = False
        await first.reset()
        await first.result()
        await second.reset()
        with pytest.raises(TerminalError) as refused:
            await second.result()
        assert (refused.value.code, bank.paid) == (422, [5])


def test_a_node_compares_no_seals_of_a_codec_whose_few_nonces_recur() -> None:
    class Prefixed:
        def __init__(self, *nonces: bytes) -> None:
            self.nonces = cycle(nonces)

        def encode(self, data: bytes) -> bytes:
            return next(self.nonces) + data

        def decode(self, data: bytes) -> bytes:
            return data[1:]

    digest = digest_to_seal(b"5", "")
    headers = {coded_digests(Prefixed(*nonces), digest) for nonces in permutations([b"a", b"b", b"c"])}
    compared = {header[:CODED_DIGEST_CHARACTERS] for header in headers}
    assert len({each[:CODEC_CHARACTERS] for each in compared}) == len(compared) > 1


class Release:
    """A program whose model has ``cents`` and these fields."""

    def __init__(self, **fields: Any) -> None:
        self.model = model = pydantic.create_model("Payment", cents=(float, ...), **fields)
        self.service = bank = Service("bank")

        async def pay(ctx, payment):
            return None

        pay.__annotations__ = {"ctx": Context, "payment": model, "return": None}
        self.pay = handler = bank.handler(pay)

        @bank.handler
        async def relay(ctx: Context, members: dict[str, Any]) -> int:
            try:
                await ctx.call(handler, model(**members), idempotency_key="k")
            except TerminalError as error:
                return error.code
            return 200

        self.relay = relay

    async def ask(self, engine: Engine, **members: Any) -> int:
        """Return the status that both a client and a handler get."""
        code = 200
        try:
            await engine.call(self.pay, self.model(**members), idempotency_key="k")
        except IngressError as error:
            code = error.code
        assert await engine.call(self.relay, members) == code
        return code


codecs = pytest.mark.parametrize("codec", [None, Keyed(), Encrypted(OLD_KEY)], ids=["plain", "coded", "random"])
WIDE = {f"field{number}": number for number in range(90)}


@codecs
@pytest.mark.parametrize(
    "members",
    [{}, {"at": "2020-01-01"}, WIDE, {"at": "2020-01-01", "text": "x" * 70_000}],
    ids=["default", "given", "wide", "large"],
)
async def test_a_default_that_differs_in_each_process_hides_no_input(members: dict[str, Any], codec: Any) -> None:
    fields = {name: (type(value), ...) for name, value in members.items()}
    before, after = (Release(**fields | {"at": (date, date(2026, 1, day))}) for day in (1, 2))
    async with Engine([before.service], codec=codec) as engine:
        await before.ask(engine, cents=5, **members)
        await engine.deploy([after.service])
        assert [await after.ask(engine, cents=cents, **members) for cents in (5, 900)] == [200, 422]


@codecs
@pytest.mark.parametrize("later", ["1s", "3d"])
@pytest.mark.parametrize("change", ["added", "removed"])
async def test_inputs_are_compared_after_a_release(change: str, later: str, codec: Any) -> None:
    before, after = Release(fee=(int, 0)), Release(fee=(int, 0), note=(str, "x"))
    if change == "removed":
        before, after = after, before
    async with Engine([before.service], codec=codec) as engine:
        await before.ask(engine, cents=5, fee=1, note="y")
        await engine.advance(later)
        await engine.deploy([after.service])
        repeats = [{"cents": 5, "fee": 1}, {"cents": 6, "fee": 1}, {"cents": 5}]
        assert [await after.ask(engine, **each) for each in repeats] == [200, 422, 422]
        if change == "added":
            assert await after.ask(engine, cents=5, fee=1, note="y") == 422


@pytest.mark.parametrize("codec", [Keyed(), Encrypted(OLD_KEY)], ids=["coded", "random"])
@pytest.mark.parametrize(("members", "code"), [(WIDE, 200), ({"text": "x" * 70_000}, 422)], ids=["wide", "large"])
async def test_a_new_field_hides_no_other_input_without_an_outline(members: Any, code: int, codec: Any) -> None:
    fields = {name: (type(value), ...) for name, value in members.items()}
    before, after = Release(**fields), Release(**fields, note=(str, "x"))
    async with Engine([before.service], codec=codec) as engine:
        await before.ask(engine, cents=5, **members)
        await engine.deploy([after.service])
        assert [await after.ask(engine, cents=cents, **members) for cents in (5, 900)] == [code, 422]


async def test_a_new_field_of_a_named_tuple_hides_no_other_input() -> None:
    kinds = namedtuple("Place", "x"), namedtuple("Place", "x y", defaults=[0])
    before, after = (Release(place=(kind, ...)) for kind in kinds)
    async with Engine([before.service], codec=Encrypted(OLD_KEY)) as engine:
        await before.ask(engine, cents=5, place=[1])
        await engine.deploy([after.service])
        assert await after.ask(engine, cents=900, place=[1]) == 422


async def test_a_call_by_name_may_leave_out_a_default_of_the_typed_call_that_it_repeats() -> None:
    service = Service("tills")

    @service.handler
    async def pay(ctx: Context, cents: int, note: str = "x") -> int:
        return cents

    async with Engine([service], codec=Encrypted(OLD_KEY)) as engine:
        keyed = engine.options(idempotency_key="k")
        assert await keyed.call(pay, 5, "x") == await keyed.call_by_name("tills", "pay", {"cents": 5}) == 5


async def test_a_node_refuses_no_equal_input_whose_seal_differs() -> None:
    bank = Bank()
    async with Engine([bank.service], codec=Keyed()) as engine:
        codes = [await bank.ask(engine, "call", *each) for each in ([5], [5.0], [5, 0], [6])]
        assert codes == [200, 200, 200, 422]
