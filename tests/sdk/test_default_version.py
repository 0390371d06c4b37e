"""The default version of a worker depends on the app's own source, and on nothing about its location."""

import sys
from copy import deepcopy
from datetime import UTC, datetime, timedelta
from importlib import import_module, invalidate_caches
from types import ModuleType

import pytest

from holdfast import DefinitionError, Endpoint, Service
from holdfast._serving.worker.version import source_hash

FILES = {
    "shop/__init__.py": "",
    "shop/handlers.py": """
import json
import somelibrary
from holdfast import Service
from . import prices
from .tax import *

shop = Service("shop")

def charge():
    from payments.gateways import card

@shop.handler
async def buy(ctx) -> None:
    await ctx.run(charge)
""",
    "shop/prices.py": "import rounding\n",
    "shop/tax/__init__.py": "from ..regions import ALL\n",
    "shop/regions.py": "ALL = 1\n",
    "shop/unused.py": "",
    "rounding.py": "import shop\n",
    "payments/gateways/card.py": "raise AssertionError('computing the version imports nothing')\n",
    "main.py": "import settings\n",
    "settings.py": "",
    "site-packages/somelibrary.py": "",
}


def app_modules():
    tops = {name.partition("/")[0].removesuffix(".py") for name in FILES} | {"somelibrary"}
    return [name for name in sys.modules if name.partition(".")[0] in tops]


@pytest.fixture
def version_of(tmp_path, monkeypatch):
    def compute(folder, changed="", newline="\n", files=FILES, module="shop.handlers", **options):
        root = tmp_path / folder
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text + (f"# A change of {name}\n" if name == changed else ""), newline=newline)
        main = ModuleType("__main__")
        main.__file__ = str(root / "main.py")
        with monkeypatch.context() as patch:
            patch.setattr(sys, "path", [str(root), str(root / "site-packages"), *sys.path])
            patch.setitem(sys.modules, "__main__", main)
            for name in app_modules():  # Other tests may have imported modules with these names.
                patch.delitem(sys.modules, name)
            invalidate_caches()
            try:
                service = import_module(module).shop
                service.options.update(options)
                return Endpoint([service], connect="127.0.0.1:1").version
            finally:
                for name in app_modules():
                    del sys.modules[name]

    return compute


def test_the_version_is_equal_at_another_path_and_with_other_line_ends(version_of):
    assert version_of("here") == version_of("else/where", newline="\r\n")


@pytest.mark.parametrize("changed", FILES)
def test_the_version_follows_exactly_the_own_files_that_the_app_imports(version_of, changed):
    is_ignored = changed in ("shop/unused.py", "main.py", "settings.py", "site-packages/somelibrary.py")
    assert (version_of("before") == version_of("after", changed)) == is_ignored


def test_an_app_that_is_installed_like_a_library_is_still_hashed(version_of):
    assert version_of("a/dist-packages") != version_of("b/dist-packages", "shop/regions.py")


def test_options_that_come_from_the_environment_change_the_version(version_of):
    assert version_of("a") != version_of("b", lazy_state=True)


def test_times_that_a_process_computes_at_its_start_do_not_change_the_version():
    def version(now, region="eu", names=("a", "b")):
        service = Service("timed")
        for name in names:

            async def tick(ctx, given: dict) -> None: ...

            tick = service.handler(name=name)(tick)
            given = {"since": now, "region": region}
            service.schedule(tick, every="1h", start=now, end=now + timedelta(days=30), input=given)
        return Endpoint([service], connect="127.0.0.1:1").version

    now = datetime.now(UTC)
    later = now.replace(microsecond=0) + timedelta(days=1)
    assert version(now) == version(later) == version(now, names=("b", "a")) != version(now, "us")


@pytest.mark.parametrize("ramp", ["0.1", "101", "-1", "ten", "10%%", True, 0.5])
def test_a_ramp_that_is_not_a_whole_percentage_is_refused(ramp):
    service = Service("ramped")

    @service.handler
    async def greet(ctx) -> None: ...

    with pytest.raises(DefinitionError, match="HOLDFAST_RAMP"):
        Endpoint([service], connect="127.0.0.1:1", ramp=ramp)


def test_handlers_without_source_need_an_explicit_version(monkeypatch):
    namespace = {"service": Service("typed")}
    exec("@service.handler\nasync def greet(ctx) -> None: ...", namespace)  # noqa: S102
    with pytest.raises(DefinitionError, match="HOLDFAST_VERSION"):
        Endpoint([namespace["service"]], connect="127.0.0.1:1")
    monkeypatch.setenv("HOLDFAST_VERSION", "1.4")
    assert Endpoint([namespace["service"]], connect="127.0.0.1:1", version="1.3").version == "1.4"


def test_the_order_of_a_schedules_input_does_not_change_the_version():
    def version(shares):
        service = Service("reports")

        @service.handler
        async def daily(ctx, shares: dict[str, int]) -> None: ...

        service.schedule(daily, every="1d", input=shares)
        return Endpoint([service], connect="127.0.0.1:1").version

    assert version({"us": 1, "eu": 2}) == version({"eu": 2, "us": 1}) != version({"us": 2, "eu": 1})


def test_an_app_without_a_conversation_keeps_the_version_that_earlier_releases_compute(version_of):
    assert version_of("app") == "de900c8128e931d7"


AGENT = "class Agent:\n    async def run_turn(self, ctx, history, message, approve): ...\n"
FACTORIES = """
import somelibrary
from holdfast.agents import Conversation

class Chat(Conversation):
    def __init__(self, *args):
        super().__init__("chat", *args)

def create(agent):
    return Chat(agent)

@somelibrary.traced
def traced(agent):
    return Conversation("chat", agent)
"""


@pytest.mark.parametrize("folder", ["src", "dist-packages"])
@pytest.mark.parametrize(
    "creation", ["Conversation('chat', Agent())", "Chat(Agent())", "create(Agent())", "traced(Agent())"]
)
def test_the_version_of_a_conversation_follows_the_modules_that_create_it(version_of, creation, folder):
    counted = {
        "shop/__init__.py": "",
        "shop/agent.py": AGENT,
        "shop/factories.py": FACTORIES,
        "shop/chat.py": f"from .agent import *\nfrom .factories import *\ndef build(config=None): return {creation}\n",
    }
    files = {
        **counted,
        "main.py": "from shop.chat import build\nshop = build()\n",
        "site-packages/somelibrary.py": "def traced(function): return lambda *args: function(*args)\n",
    }
    before = version_of(folder, files=files, module="main")
    after = {name: version_of(f"changed/{name}/{folder}", name, files=files, module="main") for name in files}
    assert {name for name in files if after[name] != before} == counted.keys()


def test_a_conversation_needs_no_source_and_only_its_added_handlers_are_hashed():
    namespace = {}
    exec(f"{AGENT}from holdfast.agents import Conversation\nchat = Conversation('chat', Agent())", namespace)  # noqa: S102
    chat = namespace["chat"]

    async def export(ctx) -> None: ...

    chat.handler(export)
    assert source_hash([each.function for each in chat.handlers.values()], [chat]) == source_hash([export], [])


def test_a_conversation_can_be_copied():
    namespace = {"sys": sys}  # A module can't be copied.
    exec(f"{AGENT}from holdfast.agents import Conversation\nchat = Conversation('chat', Agent())", namespace)  # noqa: S102
    assert deepcopy(namespace["chat"]).name == "chat"
