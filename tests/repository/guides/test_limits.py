"""What the page on limits says without a complete example."""

from holdfast import Context, Limit, ObjectContext, Service, VirtualObject
from holdfast.testing import SyncEngine
from tests.repository.documents import load


def test_a_burst_of_one_spaces_calls_evenly() -> None:
    page = load("handlers/limits.md")

    @page.mail.handler(limit=Limit(name="sms", rate="6/m", burst=1))
    async def text(ctx: Context) -> None: ...

    with SyncEngine([page.mail]) as client:
        sent = [client.send(text) for _ in range(6)]
        client.advance("25s")
        assert sum(each.status().completed for each in sent) == 3  # one every ten seconds


def test_tenants_take_turns_behind_a_higher_priority() -> None:
    page = load("handlers/limits.md")
    served: list[str] = []

    @page.mail.handler(rate="1/m", fair="{input}")
    async def campaign(ctx: Context, tenant: str) -> None:
        await ctx.run(served.append, tenant)

    with SyncEngine([page.mail]) as client:
        for tenant in ["big"] * 5 + ["small"]:
            client.send(campaign, tenant)
        client.send(campaign, "urgent", headers={"x-holdfast-priority": "high"})
        client.advance("10m")
        assert served == ["big", "urgent", "big", "small", "big", "big", "big"]


def test_an_object_queues_jobs_per_id() -> None:
    sites = VirtualObject("sites")

    @sites.handler
    async def rebuild(ctx: ObjectContext) -> None:
        await ctx.sleep("1h")

    with SyncEngine([sites]) as client:
        jobs = [client.send(rebuild[site]) for site in ("shop", "shop", "blog")]
        client.advance("90m")
        assert [job.status().completed for job in jobs] == [True, False, True]


def test_a_superseded_call_names_its_successor() -> None:
    page = load("handlers/limits.md")
    with SyncEngine([page.search]) as client:
        first = client.send(page.index, "home", "Hel")
        last = client.send(page.index, "home", "Hello")
        assert last.result() == "indexed Hello"
        assert first.status().error.metadata["superseded_by"] == last.id


def test_a_new_call_cancels_the_running_one() -> None:
    page = load("handlers/limits.md")

    @page.search.handler(cancel_running=True, per="{input.branch}")
    async def build(ctx: Context, branch: str, commit: str) -> str:
        await ctx.sleep("10m")
        return f"built {commit}"

    with SyncEngine([page.search]) as client:
        old = client.send(build, "main", "1f3c")
        client.advance("1m")
        assert client.call(build, "main", "9a2e") == "built 9a2e"
        assert old.status().error.code == 409


def test_an_error_in_the_results_fails_only_its_item() -> None:
    page = load("handlers/limits.md")
    with SyncEngine([page.search]) as client:
        tea, empty = client.send(page.measure, "tea"), client.send(page.measure, "")
        assert tea.result() == 3
        client.settle()
        assert empty.status().error.code == 422


def test_a_batch_sends_with_the_keys_of_its_items(capsys) -> None:
    page = load("handlers/limits.md")

    @page.mail.handler(batch=100, max_wait="2s")
    async def welcome(ctx: Context, addresses: list[str]) -> None:
        for position, address in enumerate(addresses):
            ctx.options(idempotency_key=str(ctx.uuid("welcome", item=position))).send(page.deliver, address)

    with SyncEngine([page.mail]) as client:
        client.call(welcome, "ada")
        client.settle()
    assert capsys.readouterr().out == "writing to ada\n"


def test_an_old_handle_of_a_singleton_reads_and_cancels_the_current_run() -> None:
    contacts = Service("contacts")

    @contacts.handler(idempotency_retention=0)
    async def sync(ctx: Context) -> None:
        await ctx.sleep("10m")

    with SyncEngine([contacts]) as client:
        old = client.send(sync, idempotency_key="all")
        client.advance("11m")
        current = client.send(sync, idempotency_key="all")
        client.settle()
        assert not current.previously_accepted
        assert not old.status().completed
        old.cancel()
        client.settle()
        assert current.status().error.code == 409


def test_a_call_beyond_the_rate_waits() -> None:
    page = load("handlers/limits.md")
    with SyncEngine([page.mail]) as client:
        sent = [client.send(page.deliver, name) for name in ("ada", "bob", "eve")]
        client.advance("30s")
        assert sum(each.status().completed for each in sent) == 2
        client.advance("1m")
        assert sum(each.status().completed for each in sent) == 3


def test_the_runs_of_a_singleton_share_one_id() -> None:
    page = load("handlers/limits.md")

    @page.mail.handler(idempotency_retention=0)
    async def sync_contacts(ctx: Context) -> None:
        await ctx.sleep("10m")

    with SyncEngine([page.mail]) as client:
        first = client.send(sync_contacts, idempotency_key="all")
        assert client.send(sync_contacts, idempotency_key="all").previously_accepted
        client.advance("11m")
        second = client.send(sync_contacts, idempotency_key="all")
        assert not second.previously_accepted
        assert second.id == first.id
