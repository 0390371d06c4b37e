"""What the page on schedules says without a complete example."""

from datetime import UTC, datetime

from holdfast import Context, ObjectContext, Service, VirtualObject, Workflow, WorkflowContext
from holdfast.testing import SyncEngine
from tests.repository.documents import load


def test_an_object_carries_a_cursor_to_the_next_run() -> None:
    feeds = VirtualObject("feeds")
    cursors: list[int] = []

    def import_after(cursor: int) -> int:
        cursors.append(cursor)
        return cursor + 10  # the last row that was imported

    @feeds.handler
    async def sync(ctx: ObjectContext) -> None:
        cursor = await ctx.get("cursor", int, 0)
        ctx.set("cursor", await ctx.run(import_after, cursor))

    feeds.schedule(sync["news"], every="1h")

    with SyncEngine([feeds], start=datetime(2026, 3, 27, 0, 30, tzinfo=UTC)) as engine:
        engine.advance("3h")

    assert cursors == [0, 10, 20]


def test_overlapping_runs_are_skipped() -> None:
    imports = Service("imports")

    @imports.handler
    async def load(ctx: Context) -> None:
        await ctx.sleep("90m")

    imports.schedule(load, "0 * * * *", overlap="skip")

    with SyncEngine([imports], start=datetime(2026, 3, 27, 0, 30, tzinfo=UTC)) as engine:
        engine.advance("5h")
        assert sorted(run.created_at.hour for run in engine.invocations(service=imports)) == [1, 3, 5]


def test_a_changed_schedule_does_not_catch_up() -> None:
    page = load("handlers/schedules.md")
    with SyncEngine([page.reports], start=datetime(2030, 1, 5, 12, tzinfo=UTC)) as client:
        client.schedule("customer-17", page.daily, "0 7 * * *", input="jp")
        client.advance("3h")
        client.schedule("customer-17", page.daily, "0 14 * * *", input="jp")  # It is 15:00.
        client.advance("22h")
        assert not list(client.invocations(handler="daily"))
        client.advance("2h")
        assert len(list(client.invocations(handler="daily"))) == 1


def test_a_workflows_key_gets_the_due_time() -> None:
    billing = Workflow("billing")

    @billing.main
    async def bill(ctx: WorkflowContext) -> None: ...

    billing.schedule(bill["eu-{due}"], "0 6 * * *")

    with SyncEngine([billing], start=datetime(2026, 3, 27, tzinfo=UTC)) as engine:
        engine.advance("12h")
        assert [run.key for run in engine.invocations(service=billing)] == ["eu-2026-03-27T06:00:00Z"]
