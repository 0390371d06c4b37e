"""Runs a chat with and without an adapter. A chat is a program of several turns on one subject of a framework's guide.

The modules ``FRAMEWORK_chats*.py`` declare them with `chat`. Each durable turn is an invocation of its own.
"""

import asyncio
import importlib
import json
import re
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from holdfast import Context, RetryableError, Service, TerminalError
from holdfast.agents import AgentItem, ApprovalPending, Conversation
from holdfast.testing import Engine
from tests.agents.differential.differences import STREAMING
from tests.agents.differential.programs import decide
from tests.agents.differential.runs import FRAMEWORKS, Observed
from tests.agents.providers.clients import model_of
from tests.agents.providers.formats import Message
from tests.agents.providers.server import Refusal, providing

SECONDS_MAX = 600
CANCELLED_CODE = 409
RANDOM = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|(?<![0-9a-z])[0-9a-f]{12}(?![0-9a-z])")
"""Matches UUIDs, and the tokens in the provider's ids."""


class End(Enum):
    """How a turn ends. The model interrupts it at `Chat.stops_at`, and a tool in `Stage.interruption`."""

    SUCCESS = auto()
    MODEL_FAILS = auto()
    CANCELLED_IN_MODEL = auto()
    TOOL_FAILS = auto()
    CANCELLED_IN_TOOL = auto()


@dataclass(frozen=True)
class Chat:
    build: Callable
    """An async context manager that takes a `Stage`, and provides a `Program`."""
    script: Callable
    """Takes a `Request`, and returns the model's `Message`. The prompts are "turn 1", "turn 2" and so on."""
    api: str = "chat"
    ends: tuple = (End.SUCCESS, End.MODEL_FAILS, End.CANCELLED_IN_MODEL, End.SUCCESS)
    stops_at: Callable = lambda request: request.step >= 1
    differences: tuple = (STREAMING,)

    @property
    def framework(self):
        return next(name for name in FRAMEWORKS if f".{name}_chats" in self.build.__module__)

    def __str__(self):
        return f"{self.framework}-{self.build.__name__}"


@dataclass(frozen=True)
class Program:
    say: Callable | Conversation
    """An async function of the prompt that returns JSON values, and is handler code in a durable run."""
    history: Callable
    """An async function that returns what the framework has stored, as JSON values."""


def chat(script, **options):
    return lambda build: Chat(asynccontextmanager(build), script, **options)


def all_chats():
    names = sorted(file.stem for file in Path(__file__).parent.glob("*_chats*.py"))
    modules = [importlib.import_module(f"{__package__}.{name}") for name in names]
    return [each for module in modules for each in vars(module).values() if isinstance(each, Chat)]


def calling(*rounds):
    """Return a script that makes rounds of tool calls, and repeats their results. PROMPT stands for the prompt."""

    def script(request):
        if request.step >= len(rounds):
            return Message(" ".join(["Done:", *request.results]))
        calls = rounds[request.step]
        return Message(
            calls=tuple((name, json.dumps(given).replace("PROMPT", request.prompt)) for name, given in calls)
        )

    return script


class Stage:
    """What a program may use: its model, a folder, and a ledger of effects that other processes can append to."""

    def __init__(self, chat, folder, is_durable):
        self.chat, self.folder, self.is_durable = chat, folder, is_durable
        folder.mkdir()
        self.ledger = folder / "ledger"
        self.provider, self.end = None, End.SUCCESS
        self._loop, self._numbers = asyncio.get_running_loop(), {}
        self._cancellation_is_due, self._turn_has_ended = asyncio.Event(), threading.Event()

    def model(self, **options):
        return model_of(self.chat.framework, self.provider, **options)

    def durable(self, agent, **options):
        """Return the agent as this run needs it."""
        adapter = importlib.import_module(f"holdfast.agents.{self.chat.framework}")
        return adapter.durable(agent, **options) if self.is_durable else agent

    def effect(self, text):
        with self.ledger.open("a") as ledger:
            ledger.write(f"{text}\n")
        return text

    async def interruption(self):
        """In a tool: fail, or wait for the cancellation, if this turn is to end in that way."""
        if self.end is End.TOOL_FAILS:
            raise TerminalError("the tool has failed")
        if self.end is End.CANCELLED_IN_TOOL:
            self._cancellation_is_due.set()
            await asyncio.Event().wait()

    def reply(self, request):
        if self.end not in (End.MODEL_FAILS, End.CANCELLED_IN_MODEL) or not self.chat.stops_at(request):
            return self.chat.script(request)
        if self.end is End.CANCELLED_IN_MODEL:
            has_ended = self._turn_has_ended
            self._loop.call_soon_threadsafe(self._cancellation_is_due.set)
            has_ended.wait(SECONDS_MAX)
        return Refusal(400, {"message": "the request was refused", "type": "invalid_request_error"})

    async def play(self, program, start):
        """Run all turns. ``start`` takes a prompt, and returns the turn's task and an async function to cancel it."""
        turns = []
        for number, end in enumerate(self.chat.ends, 1):
            self.end = end
            self.ledger.write_text("")
            self.provider.bodies.clear()
            self._cancellation_is_due, self._turn_has_ended = asyncio.Event(), threading.Event()
            result = await self._finish(*await start(f"turn {number}"))
            seen = self._numbered([self.provider.bodies, result, await program.history()])
            turns.append(Observed(seen[1], Counter(self.ledger.read_text().splitlines()), seen[0], seen[2]))
        return turns

    async def _finish(self, turn, cancel):
        due = asyncio.create_task(self._cancellation_is_due.wait())
        try:
            await asyncio.wait([turn, due], return_when=asyncio.FIRST_COMPLETED)
            if due.done():
                await cancel()
            await asyncio.wait([turn])
        finally:
            due.cancel()
            self._turn_has_ended.set()
        if self.end is End.SUCCESS:
            return turn.result()
        assert turn.cancelled() or turn.exception(), f"the turn has succeeded in spite of {self.end}"
        is_cancelled = turn.cancelled() or getattr(turn.exception(), "code", None) == CANCELLED_CODE
        assert is_cancelled == (self.end in (End.CANCELLED_IN_MODEL, End.CANCELLED_IN_TOOL)), repr(turn)
        return None

    def _numbered(self, value):
        """Number the random ids, so that the comparison still sees which result belongs to which call."""
        text = json.dumps(value, sort_keys=True).replace(self.provider.url, "PROVIDER")
        return json.loads(RANDOM.sub(lambda match: str(self._numbers.setdefault(match[0], len(self._numbers))), text))


@asynccontextmanager
async def staged(chat, folder, is_durable):
    stage = Stage(chat, folder, is_durable)
    with providing(chat.api, stage.reply) as stage.provider:
        async with chat.build(stage) as program:
            yield stage, program


async def run_plainly(chat, folder):
    async def start(prompt):
        async def cancel():
            turn.cancel()

        return (turn := asyncio.create_task(program.say(prompt))), cancel

    async with staged(chat, folder, is_durable=False) as (stage, program):
        return await stage.play(program, start)


async def run_durably(chat, folder, replay):
    service, replayed = Service("chat"), set()

    @service.handler(inactivity_timeout=1)
    async def say(ctx: Context, prompt: str) -> object:
        answer = await program.say(prompt)
        if prompt not in replayed:  # The engine may skip a sleep before the handler is suspended.
            replayed.add(prompt)
            raise RetryableError("the next attempt replays the whole run")
        return answer

    async def follow(handle):
        answered = set()
        async for item in handle.stream(AgentItem):
            if isinstance(item, ApprovalPending) and item.id not in answered:
                answered.add(item.id)
                await engine.resolve_awakeable(item.id, decide(item.arguments))
        return await handle.result()

    async def start(prompt):
        handle = await engine.send(program.say.say["one"] if is_conversation else say, prompt)
        return asyncio.create_task(follow(handle)), lambda: engine.cancel(handle.id)

    async with staged(chat, folder, is_durable=True) as (stage, program):
        is_conversation = isinstance(program.say, Conversation)
        async with Engine([program.say if is_conversation else service], replay=replay, timeout=SECONDS_MAX) as engine:
            return await stage.play(program, start)
