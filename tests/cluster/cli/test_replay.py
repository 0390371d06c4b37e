"""`holdfast invocations replay` and `check`: the user's app replays real journals in a separate process."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import click
import pytest

from holdfast import Context, Endpoint, ObjectContext, Service, VirtualObject
from holdfast.replaying import NotReplayable, check_journals
from holdfast_cluster.cli.common.connection import connect
from holdfast_cluster.cli.invocations.journals import read_journals
from holdfast_proto.notation.invocation_filter import InvocationFilter
from tests import app
from tests.cluster.real_node import RealNode
from tests.cluster.sql.test_sql import rows
from tests.waiting import eventually

TESTS = "tests.app"
APP = f"{TESTS}:desk"
CHANGED = """
from holdfast import ObjectContext, VirtualObject, serve

desk = VirtualObject("desk")


@desk.handler
async def wait(ctx: ObjectContext, what: str) -> str:
    ctx.clear("awakeable")
    return await ctx.awakeable(str)


serve([desk])
"""
PATCHED = """
from holdfast import ObjectContext, VirtualObject, serve

desk = VirtualObject("desk")


async def note(what: str) -> str:
    return what


@desk.handler
async def wait(ctx: ObjectContext, what: str) -> str:
    answer = ctx.awakeable(str)
    if ctx.patched("forget first"):
        ctx.clear("steps")
    ctx.set("awakeable", answer.id)
    ctx.set("steps", await ctx.run(note, what))
    return await answer


serve([desk])
"""
INTERCEPTED = """
from typing import Any

from holdfast import Context, HandlerCall, Interceptor, Proceed, Service, StepCall, serve

surrounded = Service("surrounded")


class Stamp(Interceptor):
    async def handler(self, ctx: Context, call: HandlerCall, proceed: Proceed) -> Any:
        return f"{await ctx.run(stamp)}: {await proceed()}"

    async def step(self, step: StepCall, proceed: Proceed) -> Any:
        return f"{await proceed()} of {step.call.handler}"


def stamp() -> str:
    return "stamp"


@surrounded.handler
def greet(ctx: Context, name: str) -> str:
    return f"Hello {name}"


serve([surrounded], interceptors=[Stamp()])
"""
HOSTED = """
import asyncio
import sys

from holdfast import Endpoint


async def web_application() -> None:
    async with Endpoint([desk]).running(f"unix:{sys.argv[0]}.sock"):
        sys.exit("it serves instead of replaying")


asyncio.run(web_application())
"""


def test_a_real_invocation_is_replayed_by_the_app(real: RealNode, key: str, capfd: pytest.CaptureFixture[str]) -> None:
    invocation = real.done("send", f"desk/{key}/wait", '"x"')
    awakeable = ""
    while not awakeable:
        awakeable = json.loads(real.done("call", f"desk/{key}/awakeable"))
    real.done("awakeables", "resolve", awakeable, '"y"')
    real.done("invocations", "attach", invocation)

    assert real.cli("invocations", "replay", invocation, APP).code == 0
    shown = capfd.readouterr().out
    assert f"desk/{key}/wait ({invocation})" in shown
    assert 'run "note"' in shown
    assert "in wait" in shown
    assert "it ends as recorded" in shown

    assert real.cli("invocations", "replay", invocation, APP, "--pdb").code == 0
    assert "-> answer = ctx.awakeable(str)" in capfd.readouterr().out

    assert real.cli("invocations", "replay", invocation, "tests.app:greeter", "--json").code == 2
    assert "the app serves only greeter/greet" in capfd.readouterr().err


@pytest.mark.discards_work
def test_interceptors_are_replayed_too(real: RealNode, tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    program = tmp_path / "surrounded.py"
    program.write_text(INTERCEPTED)
    socket = real.directory / "surrounded.sock"
    app = real.app(socket, str(program))
    try:
        real.done("deployments", "register", f"unix:{socket}")
        invocation = real.done("send", "surrounded/greet", '"Ada"')
        assert real.done("invocations", "attach", invocation) == '"stamp of greet: Hello Ada"'
        assert real.cli("invocations", "replay", invocation, str(program)).code == 0
    finally:
        app.stop()
    shown = capfd.readouterr().out
    assert 'run "stamp"' in shown
    assert "it ends as recorded" in shown


def test_check_finds_incompatible_code_before_it_is_deployed(real: RealNode, key: str, tmp_path: Path) -> None:
    invocation = real.done("send", f"desk/{key}/wait", '"x"')
    while not json.loads(real.done("call", f"desk/{key}/awakeable")):
        pass
    filters = ("--key", key)
    assert "1 compatible, 0 incompatible" in real.done("invocations", "check", APP, *filters)
    assert "0 compatible, 0 incompatible, 1 belong" in real.done("invocations", "check", f"{TESTS}:greeter", *filters)

    changed = tmp_path / "changed.py"
    changed.write_text(CHANGED)
    result = real.cli("invocations", "check", str(changed), *filters, "--json")
    [checked] = result.json["checked"]
    assert (result.code, checked["id"], checked["end"]) == (1, invocation, "differs")
    assert 'ctx.clear("awakeable")' in checked["message"] or "clear" in checked["message"]

    changed.write_text(CHANGED.replace("def wait", "def await_it"))
    result = real.cli("invocations", "check", str(changed), *filters)
    assert (result.code, "ran desk/wait, and the app serves only desk/await_it" in result.out) == (1, True), result

    changed.write_text(PATCHED)
    assert "1 compatible, 0 incompatible" in real.done("invocations", "check", str(changed), *filters)
    real.done("invocations", "kill", invocation)


def test_check_reads_all_invocations_unless_it_is_limited(real: RealNode, key: str) -> None:
    ids = [waiting(real, f"{key}-{number}") for number in range(3)]
    filters = ("--where", f"target_service_key LIKE '{key}-%'", "--json")
    every = real.cli("invocations", "check", APP, *filters).json
    assert (sorted(each["id"] for each in every["checked"]), every["more"]) == (sorted(ids), False)
    some = real.cli("invocations", "check", APP, *filters, "--limit", "1").json
    assert ([each["id"] for each in some["checked"]], some["more"]) == (ids[-1:], True)
    assert real.cli("invocations", "check", APP, "--service", "dsek").code == 3, "a typing error proves nothing"
    real.done("invocations", "kill", *ids)


def test_check_includes_an_invocation_that_waits_for_a_permit_to_continue(real: RealNode, key: str) -> None:
    begun = waiting(real, key)
    queued = real.done("send", f"desk/{key}/wait", '"x"')
    real.done("invocations", "pause", begun)
    eventually(lambda: real.json("invocations", "list", "--key", key, "--status", "paused")["invocations"], "paused")
    real.done("services", "pause", "desk")
    try:
        real.done("invocations", "resume", begun)
        assert len(real.json("invocations", "list", "--key", key, "--status", "pending")["invocations"]) == 2
        for limit in ((), ("--limit", "1")):
            checked = real.json("invocations", "check", APP, "--key", key, *limit)["checked"]
            assert [each["id"] for each in checked] == [begun]
    finally:
        real.done("invocations", "kill", queued, begun)
        real.done("services", "resume", "desk")


def test_an_invocation_that_is_purged_after_its_selection_is_left_out(real: RealNode, key: str) -> None:
    gone, stays = waiting(real, f"{key}-1"), waiting(real, f"{key}-2")
    with click.Context(click.Command("check")), connect(real.address) as node:
        details, _ = read_journals(node, InvocationFilter(ids=(gone, stays)), 2)
        real.done("invocations", "kill", gone)
        real.cli("invocations", "purge", gone)
        assert [each.invocation.id for each in details] == [stays]
    real.done("invocations", "kill", stays)


def test_a_limited_export_has_the_newest_journals(real: RealNode, key: str, tmp_path: Path) -> None:
    ids = [waiting(real, f"{key}-{number}") for number in range(2)]
    filters = ("--where", f"target_service_key LIKE '{key}-%'", "--handler", "wait")
    real.done("invocations", "export", str(tmp_path), *filters, "--limit", "1")
    real.done("invocations", "kill", *ids)
    assert [each.id for each in check_journals([app.desk], tmp_path)] == ids[-1:]


def test_exported_journals_are_replayed_without_a_cluster(real: RealNode, key: str, tmp_path: Path) -> None:
    invocation, directory = waiting(real, key), tmp_path / "journals"
    assert real.cli("invocations", "export", str(directory), "--key", f"{key}-absent").code == 3
    with pytest.raises(NotReplayable, match="there is no journal"):
        check_journals([app.desk], directory)
    real.done("invocations", "export", str(directory), "--key", key, "--handler", "wait")
    real.done("invocations", "kill", invocation)
    [file] = directory.iterdir()
    assert file.stat().st_mode & 0o777 == 0o600
    assert [(each.id, each.end) for each in check_journals([app.desk], directory)] == [(invocation, "waits")]

    changed = VirtualObject("desk")

    @changed.handler
    async def wait(ctx: ObjectContext, what: str) -> None:
        ctx.clear("awakeable")

    with pytest.raises(AssertionError, match=f"(?s)1 of 1 journals don't fit.*{invocation}"):
        check_journals([changed], file)
    with pytest.raises(NotReplayable, match="serves only"):
        check_journals([app.greeter], directory)
    whole = file.read_bytes()
    for damaged in (b"", b"{}", whole[: len(whole) // 2]):
        file.write_bytes(damaged)
        with pytest.raises(NotReplayable, match="not a whole journal"):
            check_journals([app.desk], directory)


def waiting(real: RealNode, key: str) -> str:
    invocation = real.done("send", f"desk/{key}/wait", '"x"')
    eventually(lambda: json.loads(real.done("call", f"desk/{key}/awakeable")), "it waits")
    return invocation


def test_an_embedded_endpoint_replays_too(
    real: RealNode, key: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """An example is a web application, whose server knows nothing of replays."""
    program = tmp_path / "hosted.py"
    program.write_text(PATCHED.replace("serve([desk])", HOSTED))
    invocation = real.done("send", f"desk/{key}/wait", '"x"')
    while not json.loads(real.done("call", f"desk/{key}/awakeable")):
        pass
    result = real.cli("invocations", "replay", invocation, str(program))
    shown = capfd.readouterr()
    assert (result.code, "it waits for awakeable" in shown.out) == (0, True), shown
    assert "1 compatible, 0 incompatible" in real.done("invocations", "check", str(program), "--key", key)
    real.done("invocations", "kill", invocation)


def test_a_program_that_serves_nothing_fails_the_check(real: RealNode, key: str, tmp_path: Path) -> None:
    program = tmp_path / "definitions.py"
    program.write_text(CHANGED.replace("serve([desk])", ""))
    invocation = real.done("send", f"desk/{key}/wait", '"x"')
    while not json.loads(real.done("call", f"desk/{key}/awakeable")):
        pass
    for result in (
        real.cli("invocations", "check", str(program), "--key", key),
        real.cli("invocations", "replay", invocation, str(program)),
    ):
        assert (result.code, f"as in {program}:services" in result.err) == (1, True), result
    real.done("invocations", "kill", invocation)


def test_an_invocation_without_a_journal_is_refused(real: RealNode, key: str) -> None:
    invocation = real.done("send", "greeter/brief", f'"{key}"', "--idempotency-key", key)
    real.done("invocations", "attach", invocation)
    result = real.cli("invocations", "replay", invocation, APP)
    assert (result.code, "has no journal" in result.err) == (1, True), result


async def test_an_exported_journal_shows_a_renamed_signal(real: RealNode, key: str, tmp_path: Path) -> None:
    def shop(signal: str) -> Service:
        service = Service(f"shop{key[:8]}")

        @service.handler
        def order(ctx: Context) -> str:
            return ctx.signal(signal, str).result()

        return service

    name = shop("paid").name
    async with Endpoint([shop("paid")], connect=real.address, version=key).running():
        invocation = await asyncio.to_thread(real.done, "send", f"{name}/order")
        await asyncio.to_thread(eventually, lambda: "paid" in real.done("invocations", "why", invocation), "it waits")
        real.done("invocations", "export", str(tmp_path / "running"), "--service", name)
    eventually(
        lambda: real.json("invocations", "list", "--service", name, "--status", "suspended")["invocations"],
        "it is suspended",
    )
    real.done("invocations", "export", str(tmp_path / "suspended"), "--service", name)
    real.done("invocations", "kill", invocation)
    [deployment] = rows(real, f"SELECT deployment_id FROM sys_service WHERE name = '{name}'")
    real.done("deployments", "remove", deployment["deployment_id"], "--force", "--yes")
    for journals in (tmp_path / "running", tmp_path / "suspended"):
        await asyncio.to_thread(check_journals, [shop("paid")], journals)
        with pytest.raises(AssertionError, match='waits for signal "paid"'):
            await asyncio.to_thread(check_journals, [shop("settled")], journals)
