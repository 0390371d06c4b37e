"""The options of a durable graph, and the translation of a node's own policies into options of its step."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, cast

from langgraph import types

from holdfast import DefinitionError, ExceptionType, RetryPolicy
from holdfast.agents._options import AgentOptions, ToolOptions, check_options, check_tool_options
from holdfast.agents._steps import FALLBACK_RETRY


class GraphOptions(AgentOptions, total=False):
    """The options of `durable`. Any node or task may call a model, so the options for models apply to them all."""

    nodes: Mapping[str, ToolOptions]
    """The ``retry``, ``timeout``, ``limit`` and ``durable`` of single nodes, routers and tasks, by name."""
    raises: Sequence[type[Exception] | ExceptionType]
    """The exceptions of nodes, tools and tasks that reach an ``error_handler``, an entrypoint or the handler with their
    class. They are retried only if the node's own ``retry_policy`` covers them."""


@dataclass(frozen=True)
class NodePolicy:
    """What the definition of a node or task says about its failures."""

    retries: Sequence[types.RetryPolicy] = ()
    timeout: types.TimeoutPolicy | None = None
    has_error_handler: bool = False

    def problem(self) -> str:
        """Describe the part of the policy that a step can't honour. Return "" if there is none."""
        if self.timeout is not None and self.timeout.idle_timeout is not None:
            return "has an idle_timeout, which is not supported: use a run_timeout"
        if len({policy._replace(retry_on=(), jitter=False) for policy in self.retries}) > 1:
            return "has retry policies with different intervals or attempts, but its step has only one: combine them"
        return ""

    def step_options(self, default_retry: RetryPolicy | None) -> ToolOptions:
        """Return the options that take precedence over the graph's defaults."""
        options = ToolOptions()
        if self.retries:
            policy = self.retries[0]
            options["retry"] = RetryPolicy(
                initial_interval=min(policy.initial_interval, policy.max_interval),
                factor=policy.backoff_factor,
                max_interval=policy.max_interval,
                max_attempts=policy.max_attempts,
            )
        elif self.has_error_handler and default_retry is None:
            options["retry"] = FALLBACK_RETRY
        if self.timeout is not None:
            options["timeout"] = self.timeout.run_timeout
        return options

    def covers(self, error: Exception) -> bool:
        """Return whether one of the retry policies applies to an error."""
        for policy in self.retries:
            test: Any = policy.retry_on
            if isinstance(test, Sequence):
                test = tuple(cast("Sequence[type]", test))
            if isinstance(error, cast("type", test)) if isinstance(test, tuple | type) else test(error):
                return True
        return False


def check_graph_options(options: GraphOptions) -> None:
    """Raise DefinitionError for an unknown or invalid option."""
    check_options(cast("AgentOptions", {k: v for k, v in options.items() if k not in ("nodes", "raises")}))
    nodes = options.get("nodes", {})
    if not (_is_mapping(nodes) and all(map(_is_mapping, nodes.values()))):
        raise DefinitionError(f"nodes must map the names of nodes to their options, got {nodes!r}")
    for name, each in nodes.items():
        if unknown := sorted(each.keys() - {"retry", "timeout", "limit", "durable"}):
            known = "retry, timeout, limit, durable"
            raise DefinitionError(f"node {name!r} has no option {unknown[0]!r}; its options are {known}")
        check_tool_options(f"node {name!r}", each)
    raises: Any = options.get("raises", ())
    if not (isinstance(raises, list | tuple) and all(map(_is_exception, cast("Sequence[Any]", raises)))):
        raise DefinitionError(f"raises must be a list of exception classes, got {raises!r}")


def check_node_names(options: GraphOptions, known: Collection[str]) -> None:
    """Raise DefinitionError if ``nodes`` names a step that the graph lacks."""
    if unknown := sorted(set(options.get("nodes", {})).difference(known)):
        raise DefinitionError(
            f"nodes has options for {', '.join(map(repr, unknown))}, but the nodes and routers that run as steps are "
            f"{sorted(known)}"
        )


def _is_mapping(value: object) -> bool:
    return isinstance(value, Mapping)


def _is_exception(entry: object) -> bool:
    return isinstance(entry, ExceptionType) or (isinstance(entry, type) and issubclass(entry, Exception))
