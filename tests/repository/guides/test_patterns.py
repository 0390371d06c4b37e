"""The examples and rules of docs/help/patterns.md hold on the test engine."""

from holdfast import Context
from holdfast.testing import SyncEngine
from tests.repository.documents import load


def test_polling_ends_with_the_job() -> None:
    page = load("help/patterns.md")
    with SyncEngine([page.jobs]) as client:
        assert client.call(page.wait_until_done, "export-7") == "done"


def test_a_paged_import_counts_its_failures() -> None:
    page = load("help/patterns.md")
    with SyncEngine([page.jobs]) as client:
        assert client.call(page.import_all) == "5 files, 1 failed"
        assert len(list(client.invocations(handler=page.import_one, status="failed"))) == 1


def test_a_task_follows_its_dependencies() -> None:
    page = load("help/patterns.md")
    with SyncEngine([page.jobs]) as client:
        client.call(page.run_graph, {"report": ["clean", "count"], "clean": ["fetch"], "count": ["fetch"], "fetch": []})

    assert page.finished[0] == "fetch"
    assert page.finished[3] == "report"


def test_an_idempotency_key_caches_a_result() -> None:
    page = load("help/patterns.md")
    looked_up: list[str] = []

    @page.jobs.handler(idempotency_retention="1h")
    async def forecast(ctx: Context, city: str) -> str:
        await ctx.run(looked_up.append, city)
        return "rain"

    with SyncEngine([page.jobs]) as client:
        for _ in range(3):
            assert client.call(forecast, "Oslo", idempotency_key="Oslo") == "rain"
        assert len(looked_up) == 1
        client.advance("2h")
        client.call(forecast, "Oslo", idempotency_key="Oslo")
        assert len(looked_up) == 2


def test_late_work_raises_an_alarm_and_goes_on() -> None:
    page = load("help/patterns.md")
    with SyncEngine([page.jobs]) as client:
        assert client.call(page.supervise) == "ready"

    assert page.alarms == ["the report is late"]


def test_a_result_reaches_the_next_step_after_a_crash() -> None:
    page = load("help/patterns.md")

    def find_address(customer: str) -> str:
        return f"{customer}@example.org"

    def send_mail(address: str) -> str:
        return f"sent to {address}"

    @page.jobs.handler
    async def follow_up(ctx: Context, customer: str) -> str:
        address = await ctx.run(find_address, customer)
        await ctx.sleep("1d")
        return await ctx.run(send_mail, address)

    with SyncEngine([page.jobs]) as client:
        mail = client.send(follow_up, "ada")
        client.advance("1h")
        client.crash()
        assert mail.result() == "sent to ada@example.org"


def test_a_helper_runs_steps_for_its_handler() -> None:
    page = load("help/patterns.md")

    def charge(reference: str, cents: int) -> str:  # in payments.py
        return f"receipt for {cents} cents"

    async def collect(ctx: Context, cents: int) -> str:  # a helper that any handler can await
        receipt = await ctx.run(charge, str(ctx.uuid()), cents)
        await ctx.run(print, receipt)
        return receipt

    @page.jobs.handler
    async def renew(ctx: Context) -> str:
        return await collect(ctx, 900)

    with SyncEngine([page.jobs]) as client:
        assert client.call(renew) == "receipt for 900 cents"
