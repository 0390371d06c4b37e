"""Copies an agent, and the agents that it hands off to, for one durable run."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from functools import partial
from typing import Any, cast

from agents import (
    Agent,
    AgentOutputSchemaBase,
    FunctionTool,
    Handoff,
    Model,
    ModelBehaviorError,
    RunConfig,
    RunContextWrapper,
    Tool,
)
from agents.sandbox import SandboxAgent

import holdfast.agents.openai_agents._internals as private
from holdfast import UsageError
from holdfast.agents._shared_data.own_code import watch_code
from holdfast.agents.openai_agents._mcp import StepServer, note_tool
from holdfast.agents.openai_agents._model import StepModel, StepProvider, settings_problem
from holdfast.agents.openai_agents._run import AgentRun
from holdfast.agents.openai_agents._tools import is_supported, original_of, step_behavior, step_guardrail, step_tool


def reachable_agents(agent: Agent[Any]) -> Iterator[Agent[Any]]:
    """Yield an agent, and those that it can reach through handoffs and tools."""
    seen, waiting = {id(agent)}, [agent]
    while waiting:
        yield (current := waiting.pop())
        targets = [private.target_of(each) if isinstance(each, Handoff) else each for each in current.handoffs]
        targets += [private.agent_of_tool(each) for each in current.tools if isinstance(each, FunctionTool)]
        for target in targets:
            if target is not None and id(target) not in seen:
                seen.add(id(target))
                waiting.append(target)


def agent_problem(agent: Agent[Any]) -> str:
    """Describe the feature of an agent that can't be made durable. Return "" if there is none."""
    local = "acts on a local machine whose state is not recorded: use function tools or hosted tools"
    if isinstance(agent, SandboxAgent):
        return f"the agent {agent.name} is a SandboxAgent, which {local}"
    if unsupported := [type(tool).__name__ for tool in agent.tools if not is_supported(tool)]:
        return f"the agent {agent.name} has a {unsupported[0]}, which {local}"
    problem = settings_problem(agent.model_settings)
    return problem and f"the agent {agent.name} {problem}"


class AgentCopies:
    """The copies of the agents of one run. The runner compares agents by identity, so each is copied once."""

    def __init__(self, run: AgentRun) -> None:
        self._run = run
        self._twins: dict[int, Agent[Any]] = {}

    def agent(self, agent: Agent[Any]) -> Agent[Any]:
        """Raises UsageError if the agent has a feature that can't be made durable."""
        agent = original_of(agent)
        if id(agent) in self._twins:
            return self._twins[id(agent)]
        if problem := agent_problem(agent):
            raise UsageError(problem)
        run = self._run
        twin: Agent[Any] = copy.copy(agent)
        self._twins[id(agent)] = twin
        vars(twin)["holdfast_original"] = agent
        if isinstance(agent.model, Model):
            twin.model = StepModel(agent.model, run)
        if isinstance(agent.output_type, AgentOutputSchemaBase):  # `validate_answer` changes it.
            twin.output_type = copy.copy(agent.output_type)
        twin.tools = [step_tool(tool, run) for tool in agent.tools]
        twin.tool_use_behavior = step_behavior(agent.tool_use_behavior, run)
        twin.input_guardrails = [step_guardrail(each, run) for each in agent.input_guardrails]
        twin.output_guardrails = [step_guardrail(each, run) for each in agent.output_guardrails]
        twin.handoffs = [
            self._handoff(each) if isinstance(each, Handoff) else self.agent(each) for each in agent.handoffs
        ]
        if agent.mcp_servers:
            twin.mcp_servers = [cast("Any", StepServer(server, run)) for server in agent.mcp_servers]
            vars(twin)["get_mcp_tools"] = partial(self._mcp_tools, twin)
        return twin

    def config(self, config: RunConfig | dict[str, Any] | None) -> RunConfig:
        """Return a run's configuration with its models and guardrails as steps."""
        run = self._run
        if not isinstance(config, RunConfig):
            # Each replay would export the spans again.
            defaults: dict[str, Any] = {"model_provider": run.default_provider, "tracing_disabled": True}
            config = RunConfig(**defaults | (config or {}))
        if isinstance(config.model_provider, StepProvider):  # An agent that is used as a tool has inherited it.
            return config
        if config.sandbox is not None:
            raise UsageError("a durable agent can't use a sandbox, whose state is not recorded")
        twin = copy.copy(config)
        vars(twin)["holdfast_original"] = config
        twin.model_provider = StepProvider(config.model_provider, run)
        if isinstance(config.model, Model):
            twin.model = StepModel(config.model, run)
        twin.input_guardrails = [step_guardrail(each, run) for each in config.input_guardrails or ()]
        twin.output_guardrails = [step_guardrail(each, run) for each in config.output_guardrails or ()]
        return twin

    async def _mcp_tools(self, twin: Agent[Any], run_context: RunContextWrapper[Any]) -> list[Tool]:
        tools = await type(twin).get_mcp_tools(twin, run_context)
        for tool in tools:
            note_tool([each for each in cast("list[Any]", twin.mcp_servers) if isinstance(each, StepServer)], tool.name)
        return [step_tool(tool, self._run) for tool in tools]

    def _handoff(self, handoff: Handoff[Any, Any]) -> Handoff[Any, Any]:
        """Return a handoff whose ``on_handoff`` is a step. A hand-built one is handler code, as it returns an agent."""
        run, name, target = self._run, handoff.tool_name, private.target_of(handoff)

        async def invoke(wrapper: RunContextWrapper[Any], arguments: str) -> Agent[Any]:
            if target is None:
                return self.agent(await handoff.on_invoke_handoff(wrapper, arguments))

            async def execute(own: RunContextWrapper[Any]) -> None:
                watch_code(handoff, skip=(Agent,))
                await handoff.on_invoke_handoff(own, arguments)

            await run.call(name, wrapper, execute, partial(run.steps.other, name, raises=[ModelBehaviorError]))
            return self.agent(target)

        twin = copy.copy(handoff)
        twin.on_invoke_handoff = invoke
        if target is not None:
            private.set_target(twin, self.agent(target))
        return twin
