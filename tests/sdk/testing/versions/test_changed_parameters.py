"""A body is read in the shape for which it was accepted, although a release has changed the number of parameters."""

import json
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel

from holdfast import Context, RetryableError, Service, TerminalError, Workflow, WorkflowContext
from holdfast.testing import Engine, HandlerFailed
from holdfast_partition_processor.catalog.catalog import ResolvedHandler
from holdfast_proto.admin_pb2 import PutScheduleRequest
from holdfast_proto.endpoint_pb2 import Schedule
from holdfast_proto.values.readings import shape_in_schema


@dataclass
class Filter:
    customer: str | None = None
    days: int = 0


ADA = {"customer": "ada", "days": 30}


async def later(ctx: Context, value: Any) -> Any:
    await ctx.sleep(60)
    return value


async def one(ctx: Context, which: Filter) -> Any:
    return await later(ctx, which)


async def two(ctx: Context, which: Filter, dry_run: bool = False) -> Any:
    return await later(ctx, which)


async def renamed(ctx: Context, selection: Filter) -> Any:
    return await later(ctx, selection)


async def fields(ctx: Context, customer: str | None = None, days: int = 0) -> Any:
    return await later(ctx, Filter(customer, days))


async def overlapping(ctx: Context, which: Filter | None = None, customer: str = "", days: int = 0) -> Any:
    return await later(ctx, which)


async def one_dict(ctx: Context, which: dict[str, Any]) -> Any:
    return await later(ctx, which)


async def whole_dict(ctx: Context, body: dict[str, Any]) -> Any:
    return await later(ctx, body["which"])


async def two_with_dict(ctx: Context, which: dict[str, Any], dry_run: bool = False) -> Any:
    return await later(ctx, which)


def app(code: Any, **options: Any) -> Service:
    files = Service("files")
    files.handler(name="clean", **options)(code)

    @files.handler
    async def plan(ctx: Context, body: Any) -> Any:
        return await ctx.attach(await ctx.options(delay=60).send_by_name("files", "clean", body).invocation_id, Any)

    return files


async def result_after_release(before: Any, after: Any, body: Any, how: str = "begun") -> Any:
    async with Engine([app(before)]) as engine:
        handler = "plan" if how == "sent by a handler" else "clean"
        sent = await engine.options(delay=60 if how == "delayed" else 0).send_by_name("files", handler, body)
        await engine.settle()
        await engine.deploy([app(after)], take_over=True)
        return await sent.result()


@pytest.mark.parametrize("how", ["begun", "begun on an earlier node", "delayed", "sent by a handler"])
@pytest.mark.parametrize(
    ("before", "after", "body"),
    [
        (two, one, {"which": ADA}),
        (two_with_dict, one_dict, {"which": ADA}),
        (two_with_dict, whole_dict, {"which": ADA}),
        (whole_dict, two_with_dict, {"which": ADA}),
        (one, two, ADA),
        (one, overlapping, ADA),
        (one, renamed, ADA),
        (one, fields, ADA),
        (fields, one, ADA),
    ],
)
async def test_a_call_keeps_its_meaning(before, after, body, how, monkeypatch) -> None:
    if how == "begun on an earlier node":
        monkeypatch.setattr(ResolvedHandler, "shape", "")
    assert await result_after_release(before, after, body, how) == ADA


async def test_named_arguments_may_become_the_fields_of_the_first_of_several_parameters() -> None:
    assert await result_after_release(fields, two, ADA) == ADA


async def test_a_partial_update_stays_partial_when_a_parameter_is_added() -> None:
    class Change(BaseModel):
        email: str = ""
        is_active: bool = True

    async def before(ctx: Context, change: Change) -> Any:
        await ctx.sleep(60)

    async def after(ctx: Context, change: Change, dry_run: bool = False) -> Any:
        return await later(ctx, change.model_dump(exclude_unset=True))

    body = {"email": "a@b.c", "is_active": True, "$defaulted": ["is_active"]}
    assert await result_after_release(before, after, body) == {"email": "a@b.c"}


@pytest.mark.parametrize("how", ["begun", "delayed", "sent by a handler"])
@pytest.mark.parametrize("body", [{"which": ADA}, {"which": ADA, "dry_run": True}])
async def test_a_value_may_have_a_member_that_is_named_like_its_parameter(body, how) -> None:
    assert await result_after_release(one_dict, two_with_dict, body, how) == body


@pytest.mark.parametrize("caller", ["client", "handler's call", "handler's send"])
@pytest.mark.parametrize(("before", "after"), [(one_dict, two_with_dict), (two_with_dict, one_dict)])
async def test_a_typed_caller_of_the_next_release_is_read_as_it_has_written(before, after, caller) -> None:
    files, other, value = Service("files"), Service("other"), {"which": ADA}
    clean = files.handler(name="clean")(after)

    @other.handler
    async def relay(ctx: Context) -> Any:
        if caller == "handler's call":
            return await ctx.call(clean, value)
        return await ctx.attach(await ctx.options(delay=60).send(clean, value).invocation_id, Any)

    async with Engine([app(before), other]) as engine:
        sent = await (engine.options(delay=60).send(clean, value) if caller == "client" else engine.send(relay))
        await engine.settle()
        await engine.deploy([app(after), other], take_over=True)
        assert await sent.result() == value


async def test_a_caller_replays_its_call_after_the_callee_has_gained_a_parameter() -> None:
    def release(code: Any) -> Service:
        files = Service("files")
        clean = files.handler(name="clean")(code)

        @files.handler
        async def relay(ctx: Context) -> Any:
            return await ctx.call(clean, ADA)

        return files

    async with Engine([release(one_dict)]) as engine:
        sent = await engine.send_by_name("files", "relay")
        await engine.settle()
        await engine.deploy([release(two_with_dict)], take_over=True)
        assert await sent.result() == ADA


async def test_the_input_that_a_signal_starts_a_run_with_may_be_for_the_next_release() -> None:
    async def before(ctx: WorkflowContext, which: dict[str, Any]) -> Any:
        raise RetryableError("not yet")

    async def after(ctx: WorkflowContext, which: dict[str, Any], dry_run: bool = False) -> Any:
        return which

    old, new = Workflow("files"), Workflow("files")
    old.main(name="run")(before)
    run = new.main(name="run")(after)
    async with Engine([old]) as engine:
        await engine.signal(run["k"].or_start(run, ADA), "go", 1)
        await engine.deploy([new], take_over=True)
        assert await engine.attach(run["k"]) == ADA


@pytest.mark.parametrize(("before", "after", "body"), [(two, one, ADA), (one, two, {"which": ADA})])
async def test_a_call_that_was_written_for_the_next_release_is_read_by_it(before, after, body) -> None:
    assert await result_after_release(before, after, body, "delayed") == ADA


@pytest.mark.parametrize(("after", "more"), [(one, {"dry_run": True}), (one_dict, {"dry_run": True}), (renamed, {})])
async def test_an_argument_without_a_parameter_waits_for_code_that_takes_it(after, more) -> None:
    async with Engine([app(two)]) as engine:
        sent = await engine.send_by_name("files", "clean", {"which": ADA, **more})
        await engine.settle()
        await engine.deploy([app(after)], take_over=True)
        with pytest.raises(HandlerFailed, match="unknown `"):
            await sent.result()
        await engine.deploy([app(two)], take_over=True)
        assert await sent.result() == ADA


async def test_a_schedule_keeps_its_meaning_also_when_its_times_are_changed() -> None:
    seen = list[Filter]()

    async def note(ctx: Context, which: Filter) -> None:
        seen.append(which)

    async def put_schedule(every_ms: int) -> None:
        body = json.dumps({"which": ADA}).encode()
        schedule = Schedule(name="nightly", service="files", handler="clean", input=body, every_ms=every_ms)
        await engine._connection.put_schedule(PutScheduleRequest(schedule=schedule, replace=True))

    async with Engine([app(two)]) as engine:
        await put_schedule(86_400_000)
        await engine.deploy([app(note)], take_over=True)
        await put_schedule(60_000)
        await engine.advance(90)
    assert seen[0] == Filter("ada", 30)


async def test_a_checkpoint_has_the_shape_of_the_code_that_took_it() -> None:
    async def continues(ctx: Context, which: Filter, dry_run: bool = False) -> Any:
        await ctx.checkpoint(await later(ctx, which))

    async with Engine([app(one)]) as engine:
        sent = await engine.send_by_name("files", "clean", ADA)
        await engine.settle()
        await engine.deploy([app(continues)], take_over=True)
        await engine.deploy([app(one)])
        assert await sent.result() == ADA


@pytest.mark.parametrize(("kind", "expected"), [(Filter, Filter("ada", 30)), (Any, {"which": ADA})])
async def test_a_failure_handler_reads_the_argument_or_the_whole_body(kind, expected) -> None:
    alerts, seen = Service("alerts"), list[Any]()

    @alerts.handler
    async def report(ctx: Context, which: kind, error: TerminalError) -> None:
        seen.append(which)

    async def fails(ctx: Context, which: Filter) -> None:
        raise TerminalError("no")

    async def ignore(ctx: Context, error: TerminalError) -> None:
        pass

    earlier = Service("alerts")
    async with Engine([app(two, on_failure=earlier.handler(name="report")(ignore)), earlier]) as engine:
        await engine.options(delay=60).send_by_name("files", "clean", {"which": ADA})
        await engine.deploy([app(fails, on_failure=report), alerts], take_over=True)
        await engine.advance(120)
    assert seen == [expected]


@pytest.mark.parametrize("waits_first", [False, True])
async def test_an_update_keeps_its_meaning(waits_first: bool) -> None:
    def add_two(ctx: WorkflowContext, filters: list[Filter], which: Filter, dry_run: bool = False) -> None:
        filters.append(which)

    def add_one(ctx: WorkflowContext, filters: list[Filter], which: Filter) -> None:
        filters.append(which)

    async def run(ctx: WorkflowContext) -> Any:
        filters: list[Filter] = await later(ctx, []) if waits_first else []
        await ctx.handle_updates(filters, timeout=60)
        return filters

    def workflow(add: Any) -> Workflow:
        files = Workflow("files")
        files.main(run)
        files.update(name="add")(add)
        return files

    async with Engine([workflow(add_two)]) as engine:
        sent = await engine.send_by_name("files", "run", key="k")
        await engine.send_by_name("files", "add", {"which": ADA}, key="k")
        await engine.settle()
        await engine.deploy([workflow(add_one)], take_over=True)
        assert await sent.result() == [ADA]


@pytest.mark.parametrize("code", [one, two, fields, one_dict, overlapping])
def test_a_node_finds_the_shape_in_the_declared_schema(code: Any) -> None:
    parameters = app(code).handlers["clean"].parameters
    assert shape_in_schema(parameters.schema()) == parameters.shape
