"""Which services ``manage.py holdfast_worker`` serves, and of which modules it warns. No node is involved."""

import sys
from importlib import import_module
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.apps.registry import Apps
from django.core.management import CommandError, call_command

from holdfast.django import _unimported_tasks, discovery
from holdfast.django.management.commands import holdfast_worker
from holdfast_proto.features.workers import check_version

SERVICES = """
from django.utils.functional import SimpleLazyObject
from holdfast import Service, TerminalError

mail, video, long = Service("mail"), Service("video"), Service("x" * 125)
task, lazy = mail.task, SimpleLazyObject(lambda: 1 / 0)

@mail.task
def report(*, error: TerminalError) -> None: ...
@video.task(on_failure=report, pass_headers=["x-tenant"])
def convert() -> None: ...
@long.task
def other() -> None: ...
"""


@pytest.fixture
def project(tmp_path, monkeypatch):
    """An app in a registry of its own, because Django can be set up only once in a process."""

    def write(name, text):
        path = tmp_path / "studio" / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(text)

    def start(*names, version="1.4"):
        monkeypatch.setenv("HOLDFAST_VERSION", version)
        call_command(holdfast_worker.Command(), *(f"--service={name}" for name in names))
        call = holdfast_worker.serve.call_args
        return [each.name for each in call.args[0]], call.kwargs["version"]

    write("__init__.py", "")
    write("services.py", SERVICES)
    monkeypatch.syspath_prepend(tmp_path)
    for module in (discovery, _unimported_tasks):
        monkeypatch.setattr(module, "apps", Apps(["studio"]))
    monkeypatch.setattr(discovery, "settings", SimpleNamespace())
    for name in ("serve", "connections", "DatabaseConnections", "configured_codec", "configured_interceptors"):
        monkeypatch.setattr(holdfast_worker, name, Mock(return_value=[]))
    yield SimpleNamespace(write=write, start=start)
    for name in [name for name in sys.modules if name.partition(".")[0] == "studio"]:
        del sys.modules[name]


def warned(caplog):
    return [each.args[0] for each in caplog.records if (each.name, each.levelname) == ("holdfast.django", "WARNING")]


def test_each_selection_has_one_version_which_child_processes_keep(project):
    assert project.start() == (["mail", "video", "x" * 125], "1.4")
    assert project.start("video") == project.start("video", version="1.4:video") == (["video"], "1.4:video")
    assert project.start("video", "mail", "video") == (["mail", "video"], "1.4:mail+video")
    check_version(project.start("x" * 125)[1])


def test_an_unknown_service_is_refused(project):
    with pytest.raises(CommandError, match=r"'vidoe'.*mail, video"):
        project.start("mail", "vidoe")


def test_a_failure_handler_passes_the_headers_of_a_service_that_is_left_out(project):
    project.start("mail")
    assert import_module("studio.services").report.definition.passed_headers == ("x-tenant",)


def test_the_services_of_one_task_backend_stay_together(project):
    project.write("services.py", SERVICES + "mail.store_id = video.store_id = 'one'")
    assert project.start("mail")[0] == ["mail", "video"]


@pytest.mark.parametrize(
    ("source", "warns"),
    [
        ("from studio.services import mail\n@mail.task\ndef f(): ...", True),
        ("from .services import mail as m\n@m.handler(limit=1)\ndef f(ctx): ...", True),
        ("from . import services\nservices.mail.schedule(services.report, '@daily')", True),
        ("import studio.services\nf = studio.services.mail.task(print)", True),
        ("import studio.services as s\nregister(s.mail)", True),
        ("from .services import *\n@task\ndef f(): ...", True),
        ("from .services import video\n@video.task\ndef f(): ...", False),
        ("from .celery import mail\n@mail.task\ndef f(): ...", False),
        ("from .services import *\nreport.send(mail.name, lazy, lazy.x)  # @mail.task", False),
        ("print 'old'", False),
        ("from ... import mail", False),
        pytest.param("x = " + "-" * 100_000 + "1", False, id="too deep for the parser"),
    ],
)
def test_an_unimported_module_is_named_if_it_uses_a_served_service(project, caplog, source, warns):
    project.write("tasks.py", source)
    project.start("mail")
    assert warned(caplog) == ["studio.tasks"] * warns
    assert "studio.tasks" not in sys.modules


def test_the_warning_explains_an_empty_service_and_its_advice_ends_it(project, caplog):
    services = "from holdfast import Service\nstudio = Service('mail')\n"
    project.write("services.py", services)
    project.write("tasks/__init__.py", "from ..services import studio as mail")
    project.write("tasks/nightly.py", "from . import mail\n@mail.task\ndef clean() -> None: ...")
    with pytest.raises(CommandError, match="no handlers"):
        project.start()
    assert warned(caplog) == ["studio.tasks.nightly"]
    project.write("services.py", services + caplog.text.split("`")[1])
    del sys.modules["studio.services"]
    caplog.clear()
    assert (project.start()[0], warned(caplog)) == (["mail"], [])
