"""Lists the modules that read bytecode or frames. What they guess may warn, but only a proof may stop work.

The list only shrinks: record a fact instead of adding a module to it.
"""

from __future__ import annotations

import re

from tests.repository.sources import imports, modules

TOOLS = {
    "bytecode": re.compile(r"\bco_code\b"),
    "tracing": re.compile(r"\b(settrace|setprofile|f_trace)\b|\bsys\.monitoring\b"),
    "frames": re.compile(r"\b(_getframe|_current_frames|currentframe|walk_stack|extract_stack)\b|\binspect\.stack\b"),
}
ALLOWED = {
    # These find the line of a message, a warning or a recorded command.
    "holdfast_cluster.node.host.loop_monitor": {"frames"},
    "holdfast._handler.diagnostics.location": {"frames"},
    "holdfast._handler.journal.places": {"frames"},
    # These only warn.
    "holdfast._handler.checks.abandoned_generators": {"bytecode"},
    "holdfast._handler.checks.blocked_loop": {"frames"},
    # These stop a handler whose instructions prove a mistake. Python has no hook for a discarded value or a literal.
    "holdfast._calls.call_sites": {"bytecode"},
    "holdfast._calls.lost_results": {"frames"},
    "holdfast._handler.checks.missing_await": {"frames"},
    "holdfast._handler.checks.repeated_draws": {"frames"},
    # This hashes bytecode without interpreting it, and only spares unchanged code a check. No version shows that.
    "holdfast._handler.journal.code_digest": {"bytecode"},
    # This leaves the variables that a step assigns to out of a comparison.
    "holdfast._handler.sameness.walk": {"bytecode"},
    # Nothing but its frame shows that code is in `finally` after a success. This only lets cleanup pass a cancellation,
    # and come soon if it may end a step's thread.
    "holdfast._handler.runners.cleanup_code": {"frames"},
    "holdfast._handler.runners.control_flow": {"bytecode"},
    # Python has no other way to let an error pass a loop's clause and enter a refund's, which names the same class.
    "holdfast._handler.runners.cleanup_only": {"tracing"},
    # This only lets the process exit beside a hung call in an executor of the application.
    "holdfast_proto.system.pool_threads": {"frames", "tracing"},
    # An inline limit is defined by its place in the code, which nothing else records. It never refuses a step.
    "holdfast.limit": {"frames"},
    # A conversation's default version hashes the modules that create it, which nothing else records.
    "holdfast.agents._conversation": {"frames"},
    # These resolve type hints that name local classes.
    "holdfast.service": {"frames"},
    "holdfast._registration": {"frames"},
    # This starts the debugger.
    "holdfast._handler.replay.replay_command": {"bytecode", "frames", "tracing"},
    # These recognize functions of libraries that offer no hook. Released behaviour needs them.
    "holdfast._handler.runners.loop": {"frames"},
    "holdfast.agents.langgraph._internals": {"frames"},
    "holdfast.agents.langgraph._refusals": {"bytecode", "frames", "tracing"},
}


def used_tools() -> dict[str, set[str]]:
    used = {}
    for module in modules():
        source = module.path.read_text()
        tools = {tool for tool, pattern in TOOLS.items() if pattern.search(source)}
        if imports(module.path) & {"dis", "opcode"}:
            tools.add("bytecode")
        if tools:
            used[module.title] = tools
    return used


def test_only_the_listed_modules_read_bytecode_or_frames() -> None:
    """It also fails for a module that no longer needs its entry."""
    assert used_tools() == ALLOWED
