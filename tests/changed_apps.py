"""Turns the rows of `tests.changed_signatures` and `tests.changed_fields` into two releases of an app."""

import inspect
import random
import re
from functools import cache
from typing import NamedTuple

from tests.changed_fields import FIELD_CHANGES, IMPORTS
from tests.changed_signatures import CALLS_OF_HANDLERS, CHANGES, FAILS, TYPES, WAITS, Change, evaluate

KINDS = ("task", "handler", "object", "workflow")
OTHER = {"old": "new", "new": "old"}
HEAD = """
from holdfast import Context, Event, ObjectContext, RetryPolicy, Service, TerminalError, VirtualObject
from holdfast import Workflow, WorkflowContext, WorkflowSharedContext

options = dict(retry=RetryPolicy(max_attempts=1), on_max_attempts="fail", **{options!r})
task, handler, objects = Service("task", **options), Service("handler", **options), VirtualObject("object", **options)
services, callees, failing = {{}}, {{}}, VirtualObject("web_failing_{release}")

def given(*args, **kwargs):
    return args, kwargs

def prepare(kind, name, key):
    "Return the target and the arguments of a send."
    target, call = callees[kind, name]
    return target(key), *call()
"""
CALLEE = """
service = {service}
services[service.name] = service

@service.{decorator}(name={name!r})
{definition}{parameters}) -> str:
    return {record}{label!r}, repr([{names}]))

callees[{kind!r}, {name!r}] = lambda key, callee=callee: callee{key}, lambda: given({call})
"""
_FORMS = {
    "task": ("task", "task", "def callee("),
    "handler": ("handler", "handler", "async def callee(ctx: Context, "),
    "object": ("objects", "handler", "async def callee(ctx: ObjectContext, "),
    "workflow": ("Workflow('workflow_{}', **options)", "main", "async def callee(ctx: WorkflowContext, "),
}


class Callee(NamedTuple):
    kind: str
    change: Change

    def __repr__(self):
        return f"{self.kind}/{self.change.name}"

    @property
    def service(self):
        return f"workflow_{self.change.name}" if self.kind == "workflow" else self.kind

    @property
    def names(self):
        """The names of its service and its handler."""
        return self.service, self.change.name

    def outcome(self, sender, worker):
        """Return what the table says of a send from one release to a worker of one: its arguments, WAITS or FAILS."""
        return _outcome(self.change, sender, worker)

    def source(self, release):
        """Return a function that passes its label and the ``repr`` of its arguments to ``note``, in a step."""
        (service, decorator, definition), change = _FORMS[self.kind], self.change
        return CALLEE.format(
            kind=self.kind,
            name=change.name,
            label=repr(self),
            service=service.format(change.name),
            decorator=decorator,
            definition=definition,
            parameters=getattr(change, release),
            names=", ".join(names_of(change, release)),
            key="[key]" if self.kind in ("object", "workflow") else "",
            record="note(" if self.kind == "task" else "await ctx.run(note, ",
            call=getattr(change, f"{release}_call"),
        )


def callees_of(kinds=KINDS, changes=(*CHANGES, *FIELD_CHANGES)):
    """Only a task may have ``*args`` or ``**kwargs``."""
    return [
        Callee(kind, each if kind == "task" else each._replace(**CALLS_OF_HANDLERS.get(each.name, {})))
        for each in changes
        for kind in kinds
        if kind == "task" or not re.search(r"\*\w", each.old + each.new)
    ]


def one_callee_of_each_change(seed):
    draws = random.Random(seed)
    return [draws.choice(callees_of(KINDS, [each])) for each in (*CHANGES, *FIELD_CHANGES)]


def source_of(release, callees, **options):
    """Return a module with the dict ``services`` and the function ``prepare``. It calls a function ``note``."""
    types = dict.fromkeys(getattr(each.change, f"{release}_types") for each in callees)
    imports = IMPORTS if any(types) else ""
    return "\n".join(
        (
            TYPES,
            imports,
            HEAD.format(options=options, release=release),
            *types,
            *(each.source(release) for each in callees),
        )
    )


@cache
def _common_names():
    return evaluate("globals()", TYPES + IMPORTS)


@cache
def _module_of(change, release):
    """Return the classes of a release of this row, and a function ``bind`` that returns its arguments by name."""
    source = f"{getattr(change, f'{release}_types')}\ndef bind({getattr(change, release)}): return locals()"
    return evaluate("globals()", source, **_common_names())


def names_of(change, release):
    return list(inspect.signature(_module_of(change, release)["bind"]).parameters)


@cache
def _outcome(change, sender, worker):
    names = _module_of(change, worker)
    if sender == worker:
        arguments = evaluate(f"bind({getattr(change, f'{sender}_call')})", "", **names)
        return repr([arguments[name] for name in names_of(change, worker)])
    text = getattr(change, f"on_{worker}")
    return text if text in (WAITS, FAILS) else repr(evaluate(f"[{text}]", "", **names))
