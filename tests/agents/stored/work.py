"""Work of agents that one release begins and another one finishes. Each ``finish`` counts the effects of both."""

import asyncio
import json
import signal
import sys
import urllib.request
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, replace

import grpc

from benchmarks.harness.processes import READY_SECONDS_MAX
from holdfast import Client
from holdfast._handler.journal.rules import HISTORY_RULES
from holdfast.agents import AgentItem, Text
from holdfast.agents.scripted import Hold, Reply, ScriptedModel
from holdfast_partition_processor.model.command import FORMAT_VERSION
from holdfast_proto import admin_pb2, admin_pb2_grpc
from tests.agents.differential.chats import calling
from tests.agents.offline import OFFLINE
from tests.agents.providers.server import providing
from tests.agents.shops import ADD, ORDER, StdioShop
from tests.agents.test_kills import Reader
from tests.agents.travel.app import FRAMEWORKS
from tests.stored_data.host import APP_ADDRESS, Host
from tests.stored_data.round import Round
from tests.waiting import SECONDS_MAX, eventually

MIB = 1024 * 1024


class AgentHost(Host):
    """A node, and one app for all agents, because importing the frameworks takes longer than anything else."""

    def __init__(self, directory, now):
        super().__init__(directory, FORMAT_VERSION, now)
        self.settings.append("services.retry_max_interval=1s")
        self.shop = directory / "shop"
        for folder in (self.shop, directory / "research"):
            folder.mkdir(exist_ok=True)

    def start_agents(self, modules, **variables):
        socket = self.directory / APP_ADDRESS.removeprefix("unix:")
        for leftover in (socket, self.shop / "pids"):
            leftover.unlink(missing_ok=True)
        variables |= OFFLINE | {"HOLDFAST_BIND": APP_ADDRESS, "TRAVEL_DIRECTORY": ".", "RESEARCH_DIRECTORY": "research"}
        app = self._start("app", [sys.executable, "-m", __package__, *modules], self.sdk_code, **variables)
        eventually(socket.exists, "the app listens", READY_SECONDS_MAX, app)

    def kill(self):
        """Kill the node first, so that it does not see the app end."""
        for name in sorted(self.processes, reverse=True):
            self.processes[name].kill()


@dataclass(frozen=True)
class Work(Round):
    """``model`` serves the travel agents, and has only the requests of the current life."""

    model: ScriptedModel | None = None

    def items(self, name, kind):
        """Yield the items of one kind from an invocation's stream, as they arrive."""
        url = f"http://127.0.0.1:{self.host.port}/holdfast/stream/{self.ids[name]}"
        with urllib.request.urlopen(url, timeout=4 * SECONDS_MAX) as lines:
            for line in lines:
                item = json.loads(line.removeprefix(b"data:")) if line.startswith(b"data: {") else {}
                if item.get("type") == kind:
                    yield item

    def request_of(self, name, number=1):
        """Wait until an invocation has asked for this many approvals, and return the id of the last one."""
        seen = set()
        for item in self.items(name, "approval_pending"):
            seen.add(item["id"])
            if len(seen) == number:
                return item["id"]
        raise AssertionError(f"{name} has ended without asking")

    def decide(self, name, number=1, approves=True):
        self.call(f"/restate/awakeables/{self.request_of(name, number)}/resolve", approves)

    def logs(self, name):
        request = admin_pb2.GetInvocationRequest(id=self.ids[name], logs=True)
        with grpc.insecure_channel(self.host.address) as channel:
            return str(admin_pb2_grpc.AdminStub(channel).GetInvocation(request, timeout=SECONDS_MAX).logs)

    def lines(self, file):
        return (self.host.directory / file).read_text().splitlines()


class Travel:
    """In each framework: a turn and a run wait for an approval, a turn is queued, and a run is within its answer."""

    app = "tests.agents.stored.travel_app"

    @staticmethod
    def script(hold):
        def reply(request):
            if request.prompt not in ("book", "waits", "answers"):
                return Reply(f"re {request.prompt}")
            if request.step < 2:
                return Reply(calls=[(("weather", "book")[request.step], {"city": request.prompt})])
            return Reply(f"re {request.prompt}") if hold.released.is_set() else Reply("A lost answer.", hold=hold)

        return reply

    def begin(self, work):
        for name in FRAMEWORKS:
            work.call(f"/{name}/ada/say", "hello")
            work.send(f"{name} book", f"/{name}/ada/say", "book")
            work.request_of(f"{name} book")
            work.send(f"{name} thanks", f"/{name}/ada/say", "thanks")
            for prompt in ("waits", "answers"):
                work.send(f"{name} {prompt}", "/runs/ask", {"framework": name, "prompt": prompt})
            work.request_of(f"{name} waits")
            work.decide(f"{name} answers")
            assert any(work.items(f"{name} answers", "text"))

    def finish(self, work):
        for name in FRAMEWORKS:
            work.decide(f"{name} book")
            work.decide(f"{name} waits")
            for prompt in ("book", "thanks", "waits", "answers"):
                assert work.result(f"{name} {prompt}") == f"re {prompt}"
            assert asyncio.run(self.shown_text(work, f"{name} answers")) == "re answers"
        for name in FRAMEWORKS:
            work.call(f"/{name}/ada/say", ["look", {"data": "/9j/", "name": "a.jpg"}])
            messages = work.model.requests[-1].body["messages"]
            *said, parts = [each["content"] for each in messages if each["role"] == "user"]
            assert (said, parts[2]["type"]) == (["hello", "book", "thanks"], "image_url")
            turns = work.call(f"/{name}/ada/messages", {})["turns"]
            assert [turn["message"] for turn in turns] == [*said, "look\n[a.jpg]"]
        effects = [f"{tool} {city}" for tool in ("weather", "book") for city in ("book", "waits", "answers")]
        assert Counter(work.lines("ledger")) == dict.fromkeys(effects, len(FRAMEWORKS))
        assert len(work.model.requests) == 5 * len(FRAMEWORKS), "each turn and each run has only asked for its answer"

    async def shown_text(self, work, name):
        async with Client(work.host.address) as client:
            reader = Reader(client.invocation(work.ids[name]).stream(AgentItem))
            await reader.read()
        return "".join(item.text for item in reader.of(Text))


class Graphs:
    """Graphs with wrapped tool nodes, and one with values that later rules refuse, wait for an approval."""

    app = "tests.agents.stored.graph_app"
    wrappers = ("config", "bind", "subclass", "function")

    def begin(self, work):
        for name in (*self.wrappers, "values"):
            work.send(name, "/graphs/run", name)
            work.request_of(name)

    def finish(self, work):
        for name in (*self.wrappers, "values"):
            work.decide(name, approves=name != "values")
            work.result(name)
        expected = [f"{name}: {effect}" for name in self.wrappers for effect in ("mail", "refund")]
        assert sorted(work.lines("graphs")) == sorted([*expected, "values: group", "values: z a released"])


class Research:
    """One inner graph is running, and one asks. Both then grow beyond what release 0.5.0 could record."""

    app = "tests.agents.research_app"
    plans = (
        ("running", (9_000, 9_000, "flush", "upgraded", MIB, "fail", 10)),
        ("asking", (200_000, 200_000, "ask", MIB, "fail", 10)),
    )

    def begin(self, work):
        for name, plan in self.plans:
            work.send(name, "/research/run", {"name": name, "plan": plan})
        work.request_of("asking")
        eventually((work.host.directory / "research" / "running reached 3").exists, "it waits for its file")

    def finish(self, work):
        (work.host.directory / "research" / "upgraded").touch()
        work.decide("asking")
        for name, plan in self.plans:
            assert work.result(name) == ["intact"]
            pages = [str(number) for number, size in enumerate(plan) if isinstance(size, int)]
            assert work.lines(f"research/{name}") == pages


class History:
    """A thread with a failed run, and a conversation that forgets, change only in runs that have `HISTORY_RULES`.

    Each answer is the number of messages with which its run began.
    """

    app = "tests.agents.stored.history_app"

    def ask(self, work, number):
        for name, path, body in (("thread", "/history/run", None), ("turn", "/chat/k/say", "ask")):
            work.send(f"{name} {number}", path, body)
            work.request_of(f"{name} {number}")

    def answers(self, work, number):
        for name in ("thread", "turn"):
            work.decide(f"{name} {number}")
        return [work.result(f"{name} {number}") for name in ("thread", "turn")]

    def begin(self, work):
        for number in range(2):
            self.ask(work, number)
            self.answers(work, number)
        self.ask(work, 2)

    def finish(self, work):
        found = [self.answers(work, 2)]
        for number in (3, 4):
            self.ask(work, number)
            found.append(self.answers(work, number))
        assert found == ([["1", "5"], ["2", "7"], ["2", "3"]] if work.rules < HISTORY_RULES else [["2", "3"]] * 3)


class Desk:
    """A run has refunded and waits for an approval, while another run uses its thread in the user's database."""

    app = "tests.agents.stored.waiting_app"

    def __init__(self, is_saved):
        """Release 0.7.0 saved a thread only at the end of a run."""
        self.is_saved = is_saved

    def begin(self, work):
        work.send("leave", "/desk/say", {"thread": "ada", "text": "leave"})
        work.request_of("leave")

    def finish(self, work):
        def seen():
            return work.call("/desk/say", {"thread": "ada", "text": "hi"})[:-1]

        before, done = seen(), ["leave", "refunded", "closed"]
        work.decide("leave")
        work.result("leave")
        if self.is_saved:
            assert (before[:2], len(before), seen()) == (done[:2], 3, [*done, "hi"])
        else:
            assert (before, seen()) == ([], ["hi", *done])


class Shop:
    """Runs have filled a basket in an MCP session, which ends with their process."""

    app = "tests.agents.stored.shop_app"
    frameworks = ("openai_agents", "pydantic_ai")
    script = staticmethod(calling(ADD, [("confirm", {})], ADD, [("confirm", {})], ORDER, [("confirm", {})]))

    def begin(self, work):
        for name in self.frameworks:
            work.send(f"buy {name}", "/shop/buy", name)
            work.request_of(f"buy {name}")

    def finish(self, work):
        for number in (1, 2):
            for name in self.frameworks:
                work.decide(f"buy {name}", number)
        for name in self.frameworks:
            work.request_of(f"buy {name}", 3)
        assert len(StdioShop(work.host.shop).sessions()) == len(self.frameworks)
        for name in self.frameworks:
            work.decide(f"buy {name}", 3)
            work.result(f"buy {name}")
            assert work.logs(f"buy {name}").count("was lost") == 1
        expected = [f"{tool}: {name}" for tool in ("add", "add", "order") for name in self.frameworks]
        assert sorted(work.lines("shop/ledger")) == sorted(expected)
        self.check_stop(work)

    def check_stop(self, work):
        """An app that is stopped closes the sessions of its waiting runs. No other part can follow this one."""
        self.begin(replace(work, name="last", ids={}))
        assert StdioShop(work.host.shop).sessions()
        work.host.processes["app"].end(signal.SIGTERM, SECONDS_MAX)
        assert not StdioShop(work.host.shop).sessions()


@contextmanager
def serving(host, parts, rules, ids):
    """Run a life of the host: start the models, the app and the node, provide the `Work`, and kill the processes."""
    hold = Hold(after_words=2)
    if host.life == "second":
        hold.released.set()
    with ScriptedModel(Travel.script(hold)) as model, providing("chat", Shop.script) as provider:
        try:
            host.start_agents([part.app for part in parts], MODEL_URL=model.url, PROVIDER=provider.url)
            host.start_node()
            yield Work(host, "agents", rules, command=None, ids=ids, model=model)
        finally:
            host.kill()
            hold.released.set()
