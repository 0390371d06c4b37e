"""Both clients manage invocations on a real node, with the permissions and the audit records of the command line."""

import asyncio

import pytest

from holdfast import Credentials, IngressError, SyncClient, Unavailable
from holdfast_cluster.admin import audit_table
from holdfast_cluster.core.routing import admin_error
from tests.cluster.admin.live_node import TOKENS, live_node
from tests.waiting import SECONDS_MAX, eventually, until


@pytest.fixture
async def live(tmp_path, monkeypatch):
    monkeypatch.setattr(audit_table, "STORE_SECONDS_MAX", SECONDS_MAX)
    async with live_node(tmp_path) as running:
        yield running


def client_of(live, who):
    return SyncClient(f"127.0.0.1:{live.node.grpc.port}", credentials=Credentials(token=TOKENS[who]))


def refusal(action, *arguments, **options):
    with pytest.raises(IngressError) as refused:
        action(*arguments, **options)
    return refused.value.code


async def test_tokens_limit_the_clients_and_changes_are_audited(live):
    own, foreign = await live.send("/mail/nap/send"), await live.send("/orders/nap/send")
    delayed = await live.delayed(6)
    await until(lambda: live.statuses()["SUSPENDED"] == 2)

    def manage():
        with client_of(live, "bob") as limited, client_of(live, "eve") as reader:
            everything = list(reader.invocations())
            assert {info.id for info in everything} == {own, foreign, *delayed}
            pages = [reader.invocations_page(size=3)]
            while pages[-1].next_token:
                pages.append(reader.invocations_page(size=3, token=pages[-1].next_token))
            assert [info for page in pages for info in page.invocations] == everything
            assert refusal(reader.kill, own) == 403

            assert [info.id for info in limited.invocations()] == [own]
            assert refusal(limited.invocations_page, service="orders") == 404
            assert (refusal(limited.status, foreign), refusal(limited.kill, foreign)) == (404, 404)
            handle = limited.invocation(own)
            handle.pause()
            assert handle.status().status == "paused"
            limited.resume(own, on="latest")
            eventually(lambda: limited.status(own).status == "suspended", "it sleeps again")
            handle.kill()
            assert (handle.status().status, refusal(limited.pause, own)) == ("failed", 409)
            assert (refusal(reader.reset, own), refusal(limited.reset, foreign)) == (403, 404)
            earlier = handle.reset(on="keep").earlier_run_id
            assert limited.status(own).earlier_runs == (earlier,)
            assert [info.id for info in reader.invocations(where=f"earlier_run_of = '{own}'")] == [earlier]

    await asyncio.to_thread(manage)
    records = (await live.ok("GET", "/audit?caller=bob"))["records"]
    assert sorted((each["operation"], each["outcome"]) for each in records) == [
        ("KillInvocation", "done"),
        ("KillInvocation", "refused"),
        ("PauseInvocation", "done"),
        ("PauseInvocation", "refused"),
        ("ResetInvocation", "done"),
        ("ResetInvocation", "refused"),
        ("ResumeInvocation", "done"),
    ]


async def test_only_a_request_that_is_safe_to_repeat_is_retried(live, monkeypatch):
    [waiting] = await live.delayed(1)
    errors, execute = [], live.node.administration.servicer.execute

    async def failing(operation, request, caller):
        if errors:
            raise errors.pop()
        return await execute(operation, request, caller)

    def manage():
        with client_of(live, "ada") as client:
            errors.append(admin_error.Unavailable("the leader was lost"))
            assert client.status(waiting).status == "scheduled"
            for action in (client.kill, client.resume):
                errors.append(admin_error.Unavailable("the leader was lost"))
                with pytest.raises(Unavailable):
                    action(waiting)
            errors.append(admin_error.NotUpgraded("node-2 runs an earlier release"))
            assert refusal(client.kill, waiting) == 501

    monkeypatch.setattr(live.node.administration.servicer, "execute", failing)
    await asyncio.to_thread(manage)
