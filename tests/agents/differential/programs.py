"""Random scripts for a model, and the tools that they call. Nothing here depends on a framework."""

import asyncio
import json
import random
from dataclasses import dataclass, field

from holdfast.agents import Decision
from holdfast.agents.scripted import Reply

APPROVAL_CENTS_MIN = 100


@dataclass
class Books:
    """The ``deps`` or context of a run."""

    total: int = 0
    notes: list = field(default_factory=list)
    by_item: dict = field(default_factory=dict)
    refunded: set = field(default_factory=set)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)

    def summary(self):
        """Return the contents, without the order in which parallel tools have added them."""
        by_item = sorted([item, sorted(keys)] for item, keys in self.by_item.items())
        return json.dumps([self.total, sorted(self.notes), by_item, sorted(self.refunded)])


class World:
    """What the tools do. Each effect has a key that only a repetition of the same call has too."""

    def __init__(self):
        self.effects = []

    async def refund(self, books, order):
        async with books.lock:
            if order in books.refunded:
                return "already refunded"
            await asyncio.sleep(0)
            books.refunded.add(order)
            self.effects.append(f"refund {order}")
            return "refunded"

    async def buy(self, books, item, key):
        books.by_item.setdefault(item, []).append(key)
        books.total += key
        self.effects.append(f"buy {item} {key}")
        return "bought"

    def note(self, books, key):
        books.notes.append(key)
        self.effects.append(f"note {key}")
        return "noted"

    def pay(self, cents, key):
        self.effects.append(f"pay {cents} {key}")
        return f"paid {cents}"

    def finish(self, text):
        self.effects.append(f"finish {text}")
        return text


def decide(arguments):
    """Return the reviewer's decision on a payment: an approval, a refusal or an edit."""
    edit = Decision(True, value={"cents": 1})
    return [Decision(True), Decision(False, "too much"), edit][arguments["cents"] % 3]


def draw(seed):
    """Return a program: for each prompt, the rounds of tool calls with which the model answers it."""
    rng, program, keys = random.Random(seed), {}, iter(range(1, 1_000))

    def draw_calls(prompt):
        key = next(keys)
        match rng.choice(["refund", "buy", "note", "pay", "pay", *(["delegate"] if prompt == "go" else [])]):
            case "refund":
                return [("refund", {"order": f"{prompt} {rng.randrange(2)}"})] * rng.randint(1, 2)
            case "buy":
                return [("buy", {"item": rng.choice(["tea", "rice"]), "key": key})]
            case "note":
                return [("note", {"key": key})]
            case "pay":
                return [("pay", {"cents": rng.choice([5, 300, 301, 302]), "key": key})]
            case _:
                draw_rounds(task := f"task {key}", 1)
                return [("delegate", {"input": task})]

    def draw_rounds(prompt, count):
        program[prompt] = [[c for _ in range(rng.randint(1, 3)) for c in draw_calls(prompt)] for _ in range(count)]

    draw_rounds("go", rng.randint(1, 3))
    program["go"].insert(rng.randint(1, len(program["go"])), [("read", {})])
    return program


EVERYTHING = {
    "go": [
        [("refund", {"order": "a"})] * 2 + [("note", {"key": 1}), ("buy", {"item": "tea", "key": 2})],
        [*(("pay", {"cents": cents, "key": cents}) for cents in (302, 5, 301)), ("delegate", {"input": "task"})],
        [("read", {})],
    ],
    "task": [[("pay", {"cents": 300, "key": 3}), ("note", {"key": 4})]],
}
"""A program with each kind of call and of decision."""


def script_of(program):
    def script(request):
        rounds = program[request.prompt]
        return Reply(calls=rounds[request.step]) if request.step < len(rounds) else Reply(f"{request.prompt} is done")

    return script


def comparable(request):
    """Return a request without its random ids, and with the results of parallel calls in a fixed order."""
    messages, results = [], []
    for message in [*request.body["messages"], {"role": "end"}]:
        if message["role"] == "tool":
            results.append(message["content"])
            continue
        calls = [each["function"] for each in message.get("tool_calls") or ()]
        messages.append([sorted(results), message["role"], message.get("content") or "", calls])
        results = []
    return json.dumps([messages, request.body.get("tools")], sort_keys=True)
