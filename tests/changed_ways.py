"""The ways of sending, and a reader for each that is not a plain send, for the app of `tests.changed_apps`."""

import random
import re

from tests.changed_apps import KINDS, Callee, callees_of, names_of
from tests.changed_fields import FIELD_CHANGES
from tests.changed_signatures import CHANGES

_BOTH = ("client", "handler")
SENDERS = {
    "task": ("task", "outbox"),
    "handler": (*_BOTH, "client's call", "handler's call"),
    "object": ("schedule", "ingest"),
    "workflow": ("client's or_start", "handler's or_start"),
    **dict.fromkeys(("update", "batch", "subscriber", "signal", "awakeable", "event"), _BOTH),
    **dict.fromkeys(("failure", "promise", "state"), ("client",)),
}
"""The senders to each kind of callee."""
MESSAGES = ("signal", "awakeable", "event", "promise")
STORED = ("promise", "state")
"""A worker writes these values, with the handler ``write_NAME``. The send only lets a worker read one."""

_RUN = """
service = services[{service!r}] = Workflow({service!r}, **options)

@service.main(name={name!r})
async def callee(ctx: WorkflowContext) -> str:
    %s
    return await ctx.run(note, {label!r}, %s)
"""
_SOURCES = {
    "update": _RUN % ("await ctx.handle_updates(seen := [], until=lambda: bool(seen))", "seen[0]")
    + """
@service.update
def update(ctx: WorkflowContext, seen: list[str], {parameters}) -> None:
    seen.append(repr([{names}]))

target = lambda key, update=update, run=callee: update[key].or_start(run)
""",
    "signal": _RUN % ('value = await ctx.signal("value", {type})', "repr([value])")
    + "target = lambda key, run=callee: run[key].or_start(run)",
    "awakeable": _RUN % ("await ctx.run(offer, ctx.key, (answer := ctx.awakeable({type})).id)", "repr([await answer])")
    + "target = callee.__getitem__",
    "event": "{service} = Event({service!r}, {type})"
    + _RUN % ("value = await ctx.wait_for({service}[ctx.key])", "repr([value])")
    + "target = lambda key, run=callee: (run[key], {service}[key])",
    "promise": _RUN % ('value = await ctx.promise("value", {type})', "repr([value])")
    + """
@service.handler(name="write_{name}")
async def write(ctx: WorkflowSharedContext) -> None:
    await ctx.promise("value", {type}).resolve({call})

target = callee.__getitem__
""",
    "batch": """
service = services.setdefault("batch", Service("batch", **options))

@service.handler(name={name!r}, batch=10, max_wait=0.2)
async def callee(ctx: Context, {names}: list[{type}]) -> list[str]:
    return [await ctx.run(note, {label!r}, repr([each])) for each in {names}]

target = lambda key, callee=callee: callee
""",
    "subscriber": """
service, event = services.setdefault("subscriber", VirtualObject("subscriber", **options)), Event({name!r}, {type})

@service.handler(name={name!r}, on=event)
async def callee(ctx: ObjectContext, {parameters}) -> str:
    return await ctx.run(note, {label!r}, repr([{names}]))

target = event.__getitem__
""",
    "failure": """
service = services.setdefault("failure", VirtualObject("failure", **options))

@service.handler(name={name!r})
async def callee(ctx: ObjectContext, error: TerminalError, {parameters}) -> str:
    return await ctx.run(note, {label!r}, repr([{names}]))

@failing.handler(name={name!r}, on_failure=callee)
async def fail(ctx: ObjectContext, {parameters}) -> None:
    raise TerminalError("declined")

target = fail.__getitem__
""",
    "state": """
service = services.setdefault("state", VirtualObject("state", **options))

@service.handler(name="write_{name}")
async def write(ctx: ObjectContext) -> None:
    ctx.set("value", {call})

@service.handler(name={name!r})
async def callee(ctx: ObjectContext) -> str:
    return await ctx.run(note, {label!r}, repr([await ctx.get("value", {type})]))

target = callee.__getitem__
""",
}


class Reader(Callee):
    """A callee of a kind that `Callee` does not have."""

    @property
    def service(self):
        return f"{self.kind}_{self.change.name}" if "Workflow(" in _SOURCES[self.kind] else self.kind

    def source(self, release):
        change, parameters = self.change, getattr(self.change, release)
        return (_SOURCES[self.kind] + "\ncallees[{kind!r}, {name!r}] = target, lambda: given({call})\n").format(
            kind=self.kind,
            name=change.name,
            label=repr(self),
            service=self.service,
            parameters=parameters,
            names=", ".join(names_of(change, release)),
            type=parameters.partition(": ")[2],
            call=getattr(change, f"{release}_call"),
        )


def readers_of(change):
    """Return a callee of each kind that can have this change."""
    plain = callees_of(KINDS, [change])
    has_one_value = change in FIELD_CHANGES and re.fullmatch(r"\w+: [^=]+", change.old) and ", order" not in change.old
    kinds = _SOURCES if has_one_value else ("update", "failure") if len(plain) > 1 else ()
    return [*plain, *(Reader(kind, plain[-1].change) for kind in kinds if not _is_exception(kind, change))]


def _is_exception(kind, change):
    """Return whether the manual gives this kind of callee another outcome than the table."""
    if kind == "failure":  # It ignores the input, or takes the whole body.
        return any(re.fullmatch(r"(\w+(: dict|: bytes)?(=\w+)?)?", each) for each in (change.old, change.new))
    if kind == "state":  # It has no declaration, so a computed field looks like a renamed one.
        # A model's bytes are the text that they spell, and the value of a TypedDict names no class.
        return bool(re.search("(model|typed_dict)_text_to_bytes|computed_field", change.name))
    return kind in MESSAGES and change.name.startswith("typed_dict")  # Its value is a dict, which names no class.


def some_readers_of_each_change(seed, count):
    draws = random.Random(seed)
    choices = [readers_of(each) for each in (*CHANGES, *FIELD_CHANGES)]
    return [reader for each in choices for reader in draws.sample(each, min(count, len(each)))]
