"""A program loads only the parts of the SDK that it uses, and can't otherwise tell that names are imported late."""

from __future__ import annotations

import ast
import os
import pickle
import subprocess
import sys
from pathlib import Path
from typing import get_type_hints
from unittest import mock

import pytest

import holdfast

RUNTIME = ("holdfast._handler", "holdfast._serving", "holdfast.endpoint")
CALLER = """
from holdfast import (
    Client, Context, Event, IngressError, Limit, ObjectContext, RetryPolicy, Service, SyncClient, TerminalError,
    VirtualObject, Workflow, WorkflowContext,
)
import holdfast.log, holdfast.outbox

search, cart, order = Service("search", retry=RetryPolicy()), VirtualObject("cart"), Workflow("order")

@search.handler(cancel_running=True, per="{input}", limit=Limit(1))
async def find(ctx: Context, text: str) -> str: ...

@search.task(timeout="1m")
def index(text: str) -> None: ...

@cart.handler
def add(ctx: ObjectContext, item: str) -> int: ...

@order.main
async def place(ctx: WorkflowContext, item: str) -> None: ...

with SyncClient("unix:" + sys.argv[1], timeout=0.01) as client:
    for call in (lambda: client.call(add["ada"], "tea"), lambda: client.send_by_name("search", "find", "tea")):
        try:
            call()
        except IngressError:
            continue
        raise AssertionError("no node listens there")
"""


def output_of(program: str, directory: Path) -> list[str]:
    environment = {name: value for name, value in os.environ.items() if name != "GRPC_ENABLE_FORK_SUPPORT"}
    command = [sys.executable, "-c", f"import sys\n{program}", str(directory / "s")]
    return subprocess.check_output(command, cwd=directory, env=environment, text=True, timeout=120).split()


def modules_after(program: str, directory: Path) -> set[str]:
    return set(output_of(f"{program}\nprint(*sys.modules)", directory))


def test_importing_the_package_loads_none_of_its_parts(tmp_path: Path) -> None:
    loaded = modules_after("import holdfast", tmp_path)
    own = {name for name in loaded if name.startswith("holdfast.")}
    assert own == {"holdfast._first_import", "holdfast._sdk_logger"}
    assert not loaded & {"asyncio", "google.protobuf", "grpc", "msgspec"}


def test_a_program_that_only_calls_handlers_does_not_load_the_code_that_runs_them(tmp_path: Path) -> None:
    assert not [name for name in modules_after(CALLER, tmp_path) if name.startswith(RUNTIME)]


def test_no_handler_has_to_import_the_operations_that_it_uses(tmp_path: Path) -> None:
    clients = {
        "_client.credentials",
        "_client.send_report",
        "_main_process",
        "client",
        "management",
        "producer",
        "stream",
        "sync_client",
    }
    definitions = {"embedded", "endpoint", "service", "task", "update", "virtual_object", "workflow"}
    missing = holdfast._NAMES.keys() - modules_after("import holdfast.asgi", tmp_path)
    assert {name.removeprefix("holdfast.") for name in missing} <= clients | definitions


def test_what_depends_on_the_moment_of_the_import_happens_at_once(tmp_path: Path) -> None:
    program = """
import logging.config, os
import holdfast
print(os.environ["GRPC_ENABLE_FORK_SUPPORT"])
os.chdir("/")
logging.getLogger("holdfast").setLevel("INFO")
logging.config.dictConfig({"version": 1})
from holdfast._serving.process import supervisor
print(supervisor.START_DIRECTORY, supervisor.logger.isEnabledFor(logging.INFO), holdfast.errors.__name__)
"""
    assert output_of(program, tmp_path) == ["0", str(tmp_path.resolve()), "True", "holdfast.errors"]


def test_type_checkers_see_the_names_that_a_program_gets() -> None:
    [block] = [each for each in ast.parse(Path(holdfast.__file__).read_text()).body if isinstance(each, ast.If)]
    declared = {alias.name: each.module for each in block.body for alias in each.names}
    assert declared == holdfast._MODULE_OF
    assert set(declared) == {*holdfast.__all__, "AsyncTask", "Task"} <= set(dir(holdfast))


def test_each_name_can_be_imported_and_pickled() -> None:
    names: dict[str, object] = {}
    exec("from holdfast import *; from holdfast import AsyncTask, Task", names)  # noqa: S102
    for name in holdfast._MODULE_OF:
        assert pickle.loads(pickle.dumps(names[name])) is names[name] is vars(holdfast)[name]  # noqa: S301
    with pytest.raises(AttributeError, match="Servise"):
        holdfast.Servise  # noqa: B018


def test_importing_all_names_keeps_the_programs_own_task_classes() -> None:
    names: dict[str, object] = {"Task": "own", "AsyncTask": "own"}
    exec("from holdfast import *", names)  # noqa: S102
    assert names["Task"] == names["AsyncTask"] == "own"


@pytest.mark.parametrize("kind", [holdfast.Service, holdfast.VirtualObject, holdfast.Workflow])
def test_the_annotations_of_a_constructor_resolve_at_run_time(kind: type) -> None:
    """Dependency injectors and run-time type checkers read them."""
    assert get_type_hints(kind.__init__)["name"] is str


def test_a_mock_does_not_outlast_its_patch(monkeypatch: pytest.MonkeyPatch) -> None:
    real = holdfast.Client
    monkeypatch.delitem(vars(holdfast), "Client")
    with mock.patch("holdfast.client.Client") as fake:
        assert holdfast.Client is fake
    assert holdfast.Client is real
