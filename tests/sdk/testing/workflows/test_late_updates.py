"""An update meets its validator as soon as the updates before it have ended, and again at its turn."""

import threading
from contextvars import Context
from dataclasses import dataclass, field
from typing import Any

import pytest
from pydantic import BaseModel, Field

from holdfast import TerminalError, Workflow, WorkflowContext
from holdfast._handler.features.updates.latest_variables import Latest, decode_latest, encode_latest
from holdfast._values.placeholder import Placeholder
from holdfast.testing import Engine
from holdfast_partition_processor.model.cluster.release import SDK_RULES_BY_FORMAT
from tests.sdk.testing.scrambled_codec import Scrambled, stored_bytes


@dataclass
class Review:
    by: list[str] = field(default_factory=list)


@dataclass
class Survey:
    by: list[str] = field(default_factory=list)


async def tranches(ctx: WorkflowContext, pause: int) -> list[str]:
    approvers = []
    for _ in range(2):
        review = Review()
        await ctx.handle_updates(review, until=lambda review=review: review.by)
        approvers += review.by
        if pause:
            await ctx.sleep(pause)
    return approvers


def tranches_blocking(ctx: WorkflowContext, pause: int) -> list[str]:
    approvers = []
    for _ in range(2):
        review = Review()
        ctx.handle_updates(review, until=lambda review=review: review.by).result()
        approvers += review.by
        if pause:
            ctx.sleep(pause).result()
    return approvers


def once(review: Review, who: str) -> bool:
    return who == "early" or not review.by


class Loan:
    def __init__(self, main: Any, validator: Any = once) -> None:
        self.workflow = workflow = Workflow("loan")
        self.run = workflow.main(name="run")(main)

        @workflow.update
        def approve(ctx: WorkflowContext, review: Any, who: str) -> None:
            review.by.append(who)

        async def slowly(ctx: WorkflowContext, review: Any, who: str) -> None:
            await ctx.sleep("1h")
            review.by.append(who)

        def slowly_blocking(ctx: WorkflowContext, review: Any, who: str) -> None:
            ctx.sleep("1h").result()
            review.by.append(who)

        self.approve = approve
        self.slowly = workflow.update(name="slowly")(slowly if self.run.definition.is_async else slowly_blocking)
        if validator is not None:
            approve.validator(validator)


both_kinds = pytest.mark.parametrize("main", [tranches, tranches_blocking])
DAY = 86_400


async def code_of(call: Any) -> int:
    with pytest.raises(TerminalError) as raised:
        await call
    return raised.value.code


@both_kinds
@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("delay", [0, 3_600], ids=["at once", "suspended"])
async def test_a_second_click_is_refused_at_once(main: Any, replay: Any, delay: int) -> None:
    loan = Loan(main)
    async with Engine([loan.workflow], replay=replay) as engine:
        run = await engine.send(loan.run["k"], DAY)
        await engine.call(loan.approve["k"], "ann")
        await engine.advance(delay)
        for _ in range(2):
            assert await code_of(engine.call(loan.approve["k"], "ann", timeout=5)) == 400
        await engine.advance(DAY)
        await engine.call(loan.approve["k"], "bob")
        assert await run.result(timeout=None) == ["ann", "bob"]


@both_kinds
async def test_a_click_behind_a_slow_update_is_judged_before_the_next_stage_opens(main: Any) -> None:
    loan = Loan(main)
    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"], 0)
        await engine.send(loan.slowly["k"], "ann")
        assert await code_of(engine.call(loan.approve["k"], "ann", timeout=None)) == 400
        await engine.call(loan.approve["k"], "bob")
        assert await run.result() == ["ann", "bob"]


@both_kinds
async def test_an_update_that_passes_waits_and_is_validated_again(main: Any) -> None:
    loan = Loan(main, lambda review, who: who == "bob" or bool(review.by))
    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"], DAY)
        await engine.call(loan.approve["k"], "bob")
        stale, valid = await engine.send(loan.approve["k"], "ann"), await engine.send(loan.approve["k"], "bob")
        await engine.advance("1h")
        assert [(await engine.status(each.id)).status for each in (stale, valid)] == ["pending", "pending"]
        assert await code_of(stale.result(timeout=None)) == 400
        assert await run.result(timeout=None) == ["bob", "bob"]


@both_kinds
async def test_an_update_is_judged_when_the_one_before_it_is_killed(main: Any) -> None:
    loan = Loan(main)
    async with Engine([loan.workflow]) as engine:
        await engine.send(loan.run["k"], DAY)
        await engine.call(loan.approve["k"], "ann")
        early, late = await engine.send(loan.approve["k"], "early"), await engine.send(loan.approve["k"], "ann")
        await engine.advance("1h")
        assert (await engine.status(late.id)).status == "pending"
        await engine.kill(early.id)
        assert await code_of(late.result(timeout=5)) == 400


async def test_updates_that_were_queued_for_stages_in_a_row_get_their_turns() -> None:
    async def main(ctx: WorkflowContext, pause: int) -> list[str]:
        await ctx.sleep("1m")
        return await tranches(ctx, pause)

    loan = Loan(main)
    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"], 0)
        await engine.send(loan.run["paused"], DAY)
        sent = [await engine.send(loan.approve[key], who) for key in ("k", "paused") for who in ("ann", "bob")]
        assert await run.result(timeout=None) == ["ann", "bob"]
        assert await code_of(sent[-1].result(timeout=5)) == 400


async def test_a_validator_gets_the_latest_variables_of_its_type() -> None:
    async def main(ctx: WorkflowContext) -> None:
        for variables in (Survey(["nobody"]), Review(), Survey()):
            await ctx.handle_updates(variables, timeout="1h")
            await ctx.sleep("1h")

    loan = Loan(main)
    async with Engine([loan.workflow]) as engine:
        await engine.send(loan.run["k"])
        await engine.advance("90m")
        await engine.call(loan.approve["k"], "ann", timeout=None)  # There has been no review yet.
        await engine.advance("210m")
        assert await code_of(engine.call(loan.approve["k"], "ann", timeout=5)) == 400


async def test_a_validator_without_hints_does_not_refuse_for_the_variables_of_another_stage() -> None:
    async def main(ctx: WorkflowContext) -> list[str]:
        await ctx.handle_updates([], timeout="1m")
        await ctx.sleep("1h")
        await ctx.handle_updates(review := Review(), until=lambda: review.by)
        return review.by

    loan = Loan(main, lambda review, who: not review.by)
    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"])
        await engine.advance("2m")
        await engine.call(loan.approve["k"], "ann", timeout=None)
        assert await run.result() == ["ann"]


@both_kinds
@pytest.mark.parametrize("validator", [None, lambda review, who: who == "last"], ids=["removed", "stricter"])
async def test_a_replay_keeps_the_decisions_of_another_validator(main: Any, validator: Any) -> None:
    loan = Loan(main)
    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"], DAY)
        await engine.call(loan.approve["k"], "ann")
        assert await code_of(engine.call(loan.approve["k"], "ann", timeout=5)) == 400
        await engine.call(loan.approve["k"], "early", timeout=None)
        await engine.deploy([Loan(main, validator).workflow], take_over=True)
        assert await run.result(timeout=None) == ["ann", "early"]


@both_kinds
async def test_what_a_validator_changes_before_the_turn_is_discarded(main: Any) -> None:
    seen: list[list[str]] = []

    def careless(review: Review, who: str) -> bool:
        seen.append(list(review.by))
        if review.by:
            review.by.append("checked")
        return who != "refused"

    loan = Loan(main, careless)
    async with Engine([loan.workflow], replay="never") as engine:
        run = await engine.send(loan.run["k"], DAY)
        await engine.call(loan.approve["k"], "ann")
        assert await code_of(engine.call(loan.approve["k"], "refused", timeout=5)) == 400
        await engine.send(loan.approve["k"], "bob")
        assert await run.result(timeout=None) == ["ann", "bob"]
    assert seen == [[], ["ann"], ["ann"], []]


@both_kinds
async def test_under_earlier_rules_a_late_update_waits(main: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SDK_RULES_BY_FORMAT, 8, 5)
    loan = Loan(main)
    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"], DAY)
        for _ in range(2):
            await engine.call(loan.approve["k"], "ann", timeout=None)
        assert await run.result(timeout=None) == ["ann", "ann"]


def with_notes(loan: Loan) -> Any:
    """Add an update that has no validator, and so waits for the next stage."""

    @loan.workflow.update
    def note(ctx: WorkflowContext, review: Any) -> None:
        pass

    return note


@both_kinds
@pytest.mark.parametrize("replay", ["always", "never"])
async def test_a_second_click_behind_a_waiting_update_does_not_count_for_the_next_stage(main: Any, replay: Any) -> None:
    loan = Loan(main)
    note = with_notes(loan)
    async with Engine([loan.workflow], replay=replay) as engine:
        run = await engine.send(loan.run["k"], DAY)
        await engine.call(loan.approve["k"], "ann")
        noted = await engine.send(note["k"])
        await engine.advance("1h")
        click = await engine.send(loan.approve["k"], "ann")
        assert await code_of(click.result(timeout=None)) == 400
        await noted.result()
        unvalidated = Loan(main, validator=None)
        with_notes(unvalidated)
        await engine.deploy([unvalidated.workflow], take_over=True)
        await engine.call(loan.approve["k"], "bob")
        assert await run.result(timeout=None) == ["ann", "bob"]


@both_kinds
async def test_a_click_behind_two_updates_is_judged_although_the_next_stage_opens_at_once(main: Any) -> None:
    loan = Loan(main)
    note = with_notes(loan)
    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"], 0)
        await engine.send(loan.slowly["k"], "ann")
        await engine.send(note["k"])
        assert await code_of(engine.call(loan.approve["k"], "ann", timeout=None)) == 400
        await engine.call(loan.approve["k"], "bob")
        assert await run.result() == ["ann", "bob"]


@pytest.mark.parametrize("replay", ["always", "never"])
async def test_an_update_that_needs_the_one_before_it_gets_its_turn(replay: Any) -> None:
    async def main(ctx: WorkflowContext) -> list[str]:
        review = Review()
        await ctx.handle_updates(review, timeout="1m")
        await ctx.sleep("1d")
        await ctx.handle_updates(review, until=lambda: len(review.by) == 2)
        return review.by

    loan = Loan(main, lambda review, who: who == "ann" or "ann" in review.by)
    async with Engine([loan.workflow], replay=replay) as engine:
        run = await engine.send(loan.run["k"])
        await engine.advance("1h")
        for who in ("ann", "bob"):
            await engine.send(loan.approve["k"], who)
        assert await run.result(timeout=None) == ["ann", "bob"]


async def test_what_a_validator_changes_behind_a_waiting_update_is_discarded() -> None:
    seen: list[list[str]] = []

    def changing(review: Review, who: str) -> bool:
        seen.append(list(review.by))
        review.by.append("validator")
        return who == "ann"

    async def main(ctx: WorkflowContext, pause: int) -> list[str]:
        review = Review()
        await ctx.handle_updates(review, until=lambda: review.by)
        await ctx.sleep(pause)
        await ctx.handle_updates(review, until=lambda: len(review.by) > 1)
        return review.by

    loan = Loan(main, changing)
    note = with_notes(loan)
    async with Engine([loan.workflow], replay="never") as engine:
        run = await engine.send(loan.run["k"], DAY)
        await engine.call(loan.approve["k"], "ann")
        await engine.send(note["k"])
        assert await code_of(engine.call(loan.approve["k"], "eve", timeout=None)) == 400
        await engine.call(loan.approve["k"], "ann")
        assert await run.result(timeout=None) == ["ann", "ann"]
    assert not any("validator" in each for each in seen)


async def checkpointed(ctx: WorkflowContext, approvers: list[str], pauses: int) -> list[str]:
    if pauses:
        await ctx.sleep("1d")
        await ctx.checkpoint(approvers, pauses - 1)
    review = Review()
    await ctx.handle_updates(review, until=lambda: review.by)
    return approvers + review.by if approvers else await ctx.checkpoint(review.by, 2)


def checkpointed_blocking(ctx: WorkflowContext, approvers: list[str], pauses: int) -> list[str]:
    if pauses:
        ctx.sleep("1d").result()
        ctx.checkpoint(approvers, pauses - 1).result()
    review = Review()
    ctx.handle_updates(review, until=lambda: review.by).result()
    return approvers + review.by if approvers else ctx.checkpoint(review.by, 2).result()


@pytest.mark.parametrize("main", [checkpointed, checkpointed_blocking])
@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize("codec", [None, Scrambled()], ids=["plain", "codec"])
async def test_a_second_click_is_refused_after_checkpoints(main: Any, replay: Any, codec: Any) -> None:
    loan = Loan(main)
    async with Engine([loan.workflow], replay=replay, codec=codec) as engine:
        run = await engine.send(loan.run["k"], [], 0)
        await engine.call(loan.approve["k"], "ann")
        for _ in range(2):
            await engine.settle()
            assert await code_of(engine.call(loan.approve["k"], "ann", timeout=5)) == 400
            assert codec is None or b"refusals" not in stored_bytes(engine)
            await engine.advance(DAY)
        await engine.call(loan.approve["k"], "bob")
        assert await run.result() == ["ann", "bob"]


class Unstorable:
    def __init__(self) -> None:
        self.by: list[str] = []
        self.lock = threading.Lock()


@pytest.mark.parametrize("reason", ["decided", "decided" * 100], ids=["short", "long"])
async def test_a_second_click_is_refused_after_a_checkpoint_whatever_the_variables_are(reason: str) -> None:
    async def main(ctx: WorkflowContext, is_first: bool) -> list[str]:
        await ctx.sleep(0 if is_first else DAY)
        await ctx.handle_updates(review := Unstorable(), until=lambda: len(review.by) == 2)
        return await ctx.checkpoint(False) if is_first else review.by

    def undecided(review, who):
        with review.lock:
            if who in review.by:
                raise TerminalError(reason, code=409)

    loan = Loan(main, undecided)
    async with Engine([loan.workflow]) as engine:
        await engine.send(loan.run["k"], True)
        for who in ("ann", "bob"):
            await engine.call(loan.approve["k"], who)
        await engine.advance("1h")
        for who in ("ann", "bob"):
            with pytest.raises(TerminalError, match="^decided$" if reason == "decided" else "refused it") as raised:
                await engine.call(loan.approve["k"], who, timeout=5)
            assert raised.value.code == 409


async def test_a_second_approver_does_not_approve_the_stage_after_a_checkpoint() -> None:
    loan = Loan(paid_then_checkpointed)
    async with Engine([loan.workflow]) as engine:
        await engine.send(loan.run["k"], [], 1)
        await engine.call(loan.approve["k"], "ann")
        await engine.advance(DAY + 60)
        assert await code_of(engine.call(loan.approve["k"], "bob", timeout=5)) == 400


@dataclass(slots=True)
class Locked:
    by: set[str] = field(default_factory=set)
    lock: Any = field(default_factory=threading.Lock)


class LockedModel(BaseModel):
    by: list[str] = []
    lock: Any = Field(default_factory=threading.Lock)


def is_first(review, who):
    return not (review["by"] if type(review) is dict else review.by)


def is_first_under_lock(review, who):
    with review.lock:
        return not review.by


@pytest.mark.parametrize("checkpoints", [1, 2])
@pytest.mark.parametrize(
    ("create", "validator"),
    [
        *((each, is_first) for each in (Locked, LockedModel, Review)),
        (lambda: {"by": [], "lock": threading.Lock()}, is_first),
        (Locked, is_first_under_lock),
    ],
)
async def test_a_validator_gets_the_parts_of_the_variables_that_a_checkpoint_can_store(
    create: Any, validator: Any, checkpoints: int
) -> None:
    workflow = Workflow("loan")

    @workflow.main
    async def run(ctx: WorkflowContext, round: int) -> list[str]:
        if 0 < round < checkpoints:
            await ctx.checkpoint(round + 1)
        await ctx.sleep(DAY if round else 0)
        review = create()
        by = review["by"] if type(review) is dict else review.by
        await ctx.handle_updates(review, until=lambda: by)
        return list(by) if round else await ctx.checkpoint(1)

    @workflow.update
    def approve(ctx, review, who: str) -> None:
        by = review["by"] if type(review) is dict else review.by
        (by.add if type(by) is set else by.append)(who)

    approve.validator(validator)
    async with Engine([workflow]) as engine:
        sent = await engine.send(run["k"], 0)
        await engine.call(approve["k"], "ann")
        await engine.advance("1h")
        assert await code_of(engine.call(approve["k"], "ann", timeout=5)) == 400
        if validator is is_first:  # The other gives no verdict, so the update waits.
            assert await code_of(engine.call(approve["k"], "bob", timeout=5)) == 400
            await engine.advance(DAY)
        await engine.call(approve["k"], "eve", timeout=None)
        assert await sent.result() == ["eve"]


def test_variables_are_carried_only_if_they_come_back_the_same() -> None:
    @dataclass
    class Renamed:
        names: list[str] = field(default_factory=list)

    def renamed(review, who): ...

    renamed.__annotations__["review"] = Renamed
    updates, context = Loan(tranches).run.definition.updates, Context()

    def carried(variables: Any) -> bytes:
        return encode_latest(updates, {"approve": Latest(variables, context)})

    assert decode_latest(updates, carried(Review(["ann"])), context)["approve"].variables == Review(["ann"])
    assert not decode_latest(Loan(tranches, renamed).run.definition.updates, carried(Review(["ann"])), context)
    assert decode_latest(updates, carried(Review(("ann",))), context)["approve"].variables == Review(("ann",))
    assert not decode_latest(Loan(tranches, renamed).run.definition.updates, carried(Review(("ann",))), context)
    for by in ([object()], ["a" * 70_000]):
        assert type(decode_latest(updates, carried(Review(by)), context)["approve"].variables.by) is Placeholder


class WithSecrets(BaseModel):
    by: list[str] = []
    token: str = Field("", exclude=True)


class Connected:
    def __init__(self, token: str) -> None:
        self.by, self.token = ["ann"], token


@pytest.mark.parametrize("variables", [WithSecrets(by=["ann"], token="hunter2"), Connected("hunter2")])
def test_a_checkpoint_stores_only_what_the_variables_declare_as_data(variables: Any) -> None:
    updates = Loan(tranches, is_first).run.definition.updates
    stored = str(encode_latest(updates, {"approve": Latest(variables, Context())}))
    assert ("ann" in stored) is isinstance(variables, WithSecrets)
    assert "hunter2" not in stored


async def paid_then_checkpointed(ctx: WorkflowContext, approvers: list[str], pauses: int) -> list[str]:
    if approvers and pauses:
        await ctx.sleep("1d")
        await ctx.checkpoint(approvers, pauses - 1)
    await ctx.handle_updates(review := Review(), until=lambda: review.by)
    await ctx.sleep("1d")
    return approvers + review.by if approvers else await ctx.checkpoint(review.by, pauses)


def paid_then_checkpointed_blocking(ctx: WorkflowContext, approvers: list[str], pauses: int) -> list[str]:
    if approvers and pauses:
        ctx.sleep("1d").result()
        ctx.checkpoint(approvers, pauses - 1).result()
    ctx.handle_updates(review := Review(), until=lambda: review.by).result()
    ctx.sleep("1d").result()
    return approvers + review.by if approvers else ctx.checkpoint(review.by, pauses).result()


@pytest.mark.parametrize("main", [paid_then_checkpointed, paid_then_checkpointed_blocking])
@pytest.mark.parametrize("replay", ["always", "never"])
@pytest.mark.parametrize(("pauses", "delay"), [(0, 0), (2, 0), (2, DAY)], ids=["at once", "later", "sent later"])
async def test_a_click_behind_a_waiting_update_stays_late_across_checkpoints(
    main: Any, replay: Any, pauses: int, delay: int
) -> None:
    loan = Loan(main)
    note = with_notes(loan)
    async with Engine([loan.workflow], replay=replay) as engine:
        run = await engine.send(loan.run["k"], [], pauses)
        await engine.call(loan.approve["k"], "ann")
        await engine.advance(delay + 60)
        noted, click = await engine.send(note["k"]), await engine.send(loan.approve["k"], "ann")
        assert await code_of(click.result(timeout=None)) == 400
        await noted.result()
        await engine.call(loan.approve["k"], "bob")
        assert await run.result(timeout=None) == ["ann", "bob"]


@pytest.mark.parametrize("main", [paid_then_checkpointed, paid_then_checkpointed_blocking])
@pytest.mark.parametrize("is_killed", [False, True])
async def test_a_late_update_that_needs_the_one_before_it_gets_its_turn_after_a_checkpoint(
    main: Any, is_killed: bool
) -> None:
    loan = Loan(main, lambda review, who: who == "ann" or hasattr(review, "is_noted"))

    @loan.workflow.update
    def note(ctx: WorkflowContext, review: Any) -> None:
        review.is_noted = True

    async with Engine([loan.workflow]) as engine:
        run = await engine.send(loan.run["k"], [], 0)
        await engine.call(loan.approve["k"], "ann")
        noted, late = await engine.send(note["k"]), await engine.send(loan.approve["k"], "bob")
        await engine.settle()
        if is_killed:
            await engine.kill(late.id)
            await noted.result(timeout=None)
            await engine.call(loan.approve["k"], "bob")
        assert await run.result(timeout=None) == ["ann", "bob"]


async def test_a_second_click_is_refused_after_a_checkpoint_beside_an_open_stage() -> None:
    def main(ctx: WorkflowContext, is_first: bool) -> None:
        if is_first:
            ctx.handle_updates(Review())
        ctx.sleep("1d").result()
        ctx.checkpoint(False).result()

    loan = Loan(main)
    async with Engine([loan.workflow]) as engine:
        await engine.send(loan.run["k"], True)
        await engine.call(loan.approve["k"], "ann")
        await engine.advance(DAY + 60)
        assert await code_of(engine.call(loan.approve["k"], "ann", timeout=5)) == 400
        unvalidated = Loan(main, validator=None)
        await engine.deploy([unvalidated.workflow], take_over=True)
        again = await engine.send(loan.approve["k"], "ann")
        await engine.settle()
        assert (await engine.status(again.id)).status == "pending"
