"""Carries out a scenario and returns its history."""

from __future__ import annotations

import asyncio
import math
import re
from typing import Any

from msgspec.structs import replace

from holdfast import IngressError, TerminalError
from holdfast.codec import CODED_HEADER
from holdfast_proto.features.refusals import Reason
from tests.programs.operators import read_all
from tests.programs.pairs import scenario as s
from tests.programs.pairs.handlers import App, headers_of, name_in, schedule_options
from tests.programs.pairs.history import History, Span
from tests.programs.pairs.rig import Listed, Rig, reproducible
from tests.programs.pairs.virtual_loop import VirtualLoop

DRAIN_SECONDS_MAX = 2_000
"""How long all calls may take to end after the timeline. A scenario's work takes minutes under a limit of 1."""
QUIET_SECONDS = 20
"""A wait that is longer than any thread runs, and than the period of any rate."""
ITERATIONS_PER_SYNC = 4
ALREADY_ENDED = 409
_SECRET = re.compile(rb"secret-([a-z]+):")
_STEP_RESULT = rb'secret-step:%b;",(\d+),(\d+)\]'
_FLIPPED = bytes(byte ^ 0x5A for byte in range(256))


def run(scenario: s.Scenario, rig: type[Rig] = Rig) -> History:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner, reproducible(scenario.seed, runner.get_loop()):
        return runner.run(_run(scenario, rig))


async def _run(scenario: s.Scenario, rig: type[Rig]) -> History:
    director = _Director(scenario, rig)
    playing = asyncio.create_task(director.play())
    try:
        done, _ = await asyncio.wait([playing, director.rig.failure], return_when=asyncio.FIRST_COMPLETED)
        for each in done:
            each.result()
    finally:
        director.rig.close()
    return director.history


class Cipher:
    """Gives different bytes each time, as a real cipher does."""

    def __init__(self, encoded: list[bytes]) -> None:
        self._encoded = encoded

    def encode(self, data: bytes) -> bytes:
        self._encoded.append(data)
        return len(self._encoded).to_bytes(4, "big") + data.translate(_FLIPPED)

    def decode(self, data: bytes) -> bytes:
        return data[4:].translate(_FLIPPED)


class _Director:
    def __init__(self, scenario: s.Scenario, rig: type[Rig]) -> None:
        self._scenario = scenario
        self._loop: Any = asyncio.get_running_loop()
        self.history = History(scenario)
        self._codec = Cipher(self.history.encoded) if scenario.has_codec else None
        self.rig = rig(self._loop, scenario, self._codec)
        self._ids: dict[str, str] = {}
        self._rules: set[str] = set()
        self._readers: dict[str, asyncio.Task[list[Any]]] = {}
        self._app_returns: asyncio.TimerHandle | None = None

    def _now(self) -> float:
        return round(self._loop.time(), 6)

    async def play(self) -> None:
        await self._set_up()
        delay = 0
        for second, iterations, action in (
            (each.second, each.iterations, each.action) for each in self._scenario.timeline
        ):
            if second + delay > self._now():
                await asyncio.sleep(second + delay - self._loop.time())
            for _ in range(iterations):
                await asyncio.sleep(self._scenario.sync_seconds / ITERATIONS_PER_SYNC)
            await self._do(action)
            delay += action.seconds if isinstance(action, s.NodeDown) else 0
        await self._wind_down()
        await self._collect()

    async def _set_up(self) -> None:
        await self._deploy(0, take_over=False)
        await self._do(s.SetLimit(f"{s.SCOPE}*", self._scenario.scope_at_once))
        for schedule in self._scenario.schedules:
            if not schedule.in_code:
                call = schedule.call
                await self.rig.client.schedule(call.name, self._app.handler(call), **schedule_options(schedule))

    async def _wind_down(self) -> None:
        """Lift the operators' rules, and wait until everything has ended."""
        await asyncio.sleep(QUIET_SECONDS)
        for pattern in sorted(self._rules):
            await self._do(s.SetLimit(pattern, 2 if s.SCOPE in pattern else None))
        for name in [name for name, invocation in self.history.invocations.items() if invocation.signals]:
            await self._signal(name, s.GIVE_UP)
        last_due = max((schedule.due[-1] for schedule in self._scenario.schedules), default=0)
        deadline = self._now() + DRAIN_SECONDS_MAX
        while self._now() < deadline:
            is_over = self._now() > last_due and not self._unfinished()
            await asyncio.sleep(QUIET_SECONDS)
            if is_over:
                break

    async def _collect(self) -> None:
        history = self.history
        for listed in list(self.rig.invocations()):
            invocation = history.invocations[name_in(listed.headers)]
            invocation.ids.add(listed.id)
            invocation.accepted, invocation.ended = listed.accepted, listed.ended
            journal, name = self.rig.journal(listed.id), re.escape(name_in(listed.headers).encode())
            results = re.findall(_STEP_RESULT % name, journal + journal.translate(_FLIPPED))
            invocation.recorded = {(int(index), int(number)) for index, number in results}
            for time, has_reached_app in self.rig.app.dispatched[listed.id]:
                (invocation.sent if has_reached_app else invocation.turned_away).append(time)
            if listed.ended < math.inf:
                invocation.late_items = await self._read(listed.id)
                try:
                    invocation.results = await self.rig.client.output(listed.id)
                except TerminalError as error:
                    invocation.failure = error.code, str(error)
        for message, recipient in self.rig.unconsumed():
            [invocation] = [each for each in history.invocations.values() if recipient in each.ids]
            invocation.unconsumed.append(await self.rig.client.unconsumed_value(message, str))
        for name, reader in self._readers.items():
            history.invocations[name].live_items = reader.result() if reader.done() else None
        history.on_disk = {kind.decode() for kind in _SECRET.findall(self.rig.disk_content())}
        history.limit_rows = self.rig.limit_rows()

    async def _read(self, invocation_id: str) -> list[Any]:
        items: list[Any] = []
        try:
            await read_all(self.rig.client.invocation(invocation_id).stream(), items)
        except TerminalError:
            pass  # The stream of a failed invocation ends with its failure, which `_collect` records.
        return items

    # ------------------------------------------------------------ actions

    async def _do(self, action: s.Action) -> None:
        if isinstance(action, s.SetLimit) and action.at_once is None and action.pattern not in self._rules:
            return
        self.history.actions.append((self._now(), action))
        match action:
            case s.Send(call):
                await self._send(call)
            case s.Signal(name, value):
                self.history.invocations[name].signals.append(value)
                await self._signal(name, value)
            case s.Cancel(name, kill=True):
                self.history.invocations[name].killed = self._now()
                await self.rig.kill(self._ids[name])
            case s.Cancel(name):
                self.history.invocations[name].cancelled = self._now()
                await self.rig.client.cancel(self._ids[name])
            case s.CancelAny(share):
                await self._cancel_any(share)
            case s.PauseAll(paused):
                await asyncio.gather(*(self.rig.pause(each.id, paused) for each in self._unfinished()))
            case s.PauseSchedule(name, paused):
                await self.rig.pause_schedule(self._schedule(name)[0], paused)
            case s.SetLimit(pattern, at_once):
                (self._rules.discard if at_once is None else self._rules.add)(pattern)
                await self.rig.set_limit(pattern, at_once)
            case s.Deploy(version, take_over):
                self._bring_app_back()
                await self._deploy(version, take_over)
            case s.AppAway(seconds):
                self._take_app_away(seconds)
            case s.NodeDown(seconds):
                self.history.node_outages.append(Span(self._now(), self._now() + seconds))
                await self.rig.restart_node(seconds)
            case s.Backfill(name, count, until_now):
                full_name, schedule = self._schedule(name)
                await self.rig.backfill(full_name, -count * schedule.every, self._now() if until_now else -1)

    def _schedule(self, name: str) -> tuple[str, s.Schedule]:
        """The schedule, with the name by which operators know it."""
        [schedule] = [each for each in self._scenario.schedules if each.call.name == name]
        return f"{schedule.call.service}/{name}" if schedule.in_code else name, schedule

    def _unfinished(self) -> list[Listed]:
        return [each for each in self.rig.invocations() if each.ended == math.inf]

    async def _cancel_any(self, share: float) -> None:
        ids = {name_in(each.headers): each.id for each in self._unfinished()}
        others = sorted(ids.keys() - self._ids.keys())
        names = [name for name in others if self.history.invocations[name].cancelled is None]
        if names:
            name = names[int(share * len(names))]
            self.history.invocations[name].cancelled = self._now()
            await self.rig.client.cancel(ids[name])

    async def _send(self, call: s.ScriptedCall) -> None:
        headers, handler = headers_of(call.name, call), self._app.handler(call)
        if call.scope:
            self._ids[call.name] = await self._send_in_scope(call, headers)
        else:
            options = {name: value for name in ("idempotency_key", "delay") if (value := getattr(call, name))}
            try:
                sent_id = (await self.rig.client.options(headers=headers, **options).send(handler, call)).id
            except IngressError as error:
                if error.reason != Reason.FAILED_KEY:
                    raise
                sent_id = error.invocation_id
            self._ids[call.name] = sent_id
        self.history.invocations[call.name].ids.add(self._ids[call.name])
        self._readers[call.name] = asyncio.create_task(self._read(self._ids[call.name]))

    async def _send_in_scope(self, call: s.ScriptedCall, headers: dict[str, str]) -> str:
        """Only the HTTP routes have scopes. They take plain JSON, so the input has no secret."""
        body = self._app.handler(call).encode_input(replace(call, secret=""))
        headers["content-type"] = "application/json"
        if self._codec is not None:
            headers[CODED_HEADER] = "1"
        if call.idempotency_key:
            headers["idempotency-key"] = call.idempotency_key
        target = "/".join(filter(None, (call.service, call.key, call.handler)))
        target += f"?delay={call.delay}s" if call.delay else ""
        return (await self.rig.post(f"/restate/scope/{call.scope}/send/{target}", headers, body))["invocationId"]

    async def _signal(self, name: str, value: str) -> None:
        try:
            await self.rig.client.signal(self._ids[name], "items", value, idempotency_key=value)
        except IngressError as error:
            if error.code != ALREADY_ENDED:
                raise

    async def _deploy(self, version: int, take_over: bool) -> None:
        self._app = App(self.history, version, self._now, self.rig.threads.sleep)
        if take_over:
            self.history.app_absences.append(Span(self._now(), self._now()))
        await self.rig.deploy(self._app.services, take_over)

    def _take_app_away(self, seconds: int) -> None:
        self._bring_app_back()
        self._absence = Span(self._now())
        self.history.app_absences.append(self._absence)
        self.rig.app.is_away = True
        self.rig.kill_app()
        self._app_returns = self._loop.call_later(seconds, self._bring_app_back)

    def _bring_app_back(self) -> None:
        if self._app_returns is not None:
            self._app_returns.cancel()
            self._app_returns = None
            self._absence.end = self._now()
            self.rig.app.come_back()
