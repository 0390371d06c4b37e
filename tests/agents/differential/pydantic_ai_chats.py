"""One chat for each subject of Pydantic AI's guide."""

import asyncio
import json

from pydantic_ai import (
    Agent,
    ApprovalRequired,
    BinaryContent,
    CallDeferred,
    DeferredToolRequests,
    DeferredToolResults,
    ModelRetry,
    RunContext,
    Tool,
    ToolOutput,
    ToolReturn,
    UsageLimits,
    capture_run_messages,
)
from pydantic_ai.capabilities import AbstractCapability, HandleDeferredToolCalls, ProcessHistory
from pydantic_ai.exceptions import ToolFailed, UsageLimitExceeded
from pydantic_ai.messages import ModelMessagesTypeAdapter
from pydantic_ai.toolsets import FunctionToolset, WrapperToolset
from pydantic_core import to_jsonable_python

from holdfast.agents import Conversation
from tests.agents.differential.chats import End, Program, calling, chat
from tests.agents.differential.differences import STREAMING, Difference
from tests.agents.differential.guides import (
    ALL_ENDS,
    CLOSED_TURNS,
    ORDER,
    PAYMENTS,
    PICTURE,
    REFUND,
    SHIP,
    WHOLE_ANSWERS,
    Customer,
    Race,
    Receipt,
    delegating,
    once,
    shop_tools,
)
from tests.agents.differential.programs import APPROVAL_CENTS_MIN
from tests.agents.differential.pydantic_ai_agent import review
from tests.agents.providers.formats import Message

DEFERRED_METADATA = Difference(
    "A deferred call's metadata is JSON", lambda turn: turn.result and turn.result.pop("classes")
)


def support(stage, *more, **options):
    """Its own tools run in order, so the first call of a round has finished when the second one ends the turn."""
    return Agent(stage.model(), tools=[*(Tool(each, sequential=True) for each in shop_tools(stage)), *more], **options)


def report(result):
    return {"output": repr(result.output), "usage": to_jsonable_python(result.usage), "metadata": result.metadata}


def remembering(say):
    """Return a program that stores the messages however a turn ends. ``say`` takes the prompt and the history."""
    saved = ["[]"]

    async def turn(prompt):
        earlier = ModelMessagesTypeAdapter.validate_json(await once(lambda: saved[-1]))
        with capture_run_messages() as messages:
            try:
                return await say(prompt, earlier)
            finally:
                await once(saved.append, ModelMessagesTypeAdapter.dump_json(messages).decode())

    def without_times(fields):
        return {
            name: bool(value) if name.endswith(("timestamp", "duration")) else value for name, value in fields.items()
        }

    async def history():
        return json.loads(saved[-1], object_hook=without_times)

    return Program(turn, history)


def running(stage, agent, content=lambda prompt: prompt, **options):
    assistant = stage.durable(agent)

    async def say(prompt, earlier):
        customer = Customer("Ada")
        try:
            result = await assistant.run(content(prompt), message_history=earlier, deps=customer, **options)
        except UsageLimitExceeded as error:
            return str(error)
        return report(result) | {"basket": customer.basket}

    return remembering(say)


@chat(calling([REFUND, SHIP]), api="anthropic", ends=ALL_ENDS)
async def message_history(stage):
    yield running(stage, support(stage, system_prompt="Be brief.", model_settings={"max_tokens": 100}))


@chat(calling([REFUND]), api="responses")
async def history_processors(stage):
    def last_two_turns(messages):
        starts = [at for at, each in enumerate(messages) if any(p.part_kind == "user-prompt" for p in each.parts)]
        return messages[starts[-2:][0] :]

    yield running(stage, support(stage, capabilities=[ProcessHistory(last_two_turns)]))


def can_buy(request):
    return any(tool["function"]["name"] == "buy" for tool in request.body["tools"])


def shopping(request):
    """It can't count the steps, because the framework announces a new tool in a message of its own."""
    if not can_buy(request):
        return Message(calls=(("add", '{"order": "tea"}'),))
    return Message("Done.") if "buy [" in request.body["messages"][-1]["content"] else Message(calls=(("buy", "{}"),))


@chat(shopping, stops_at=can_buy)
async def dependencies_and_instructions(stage):
    agent = support(stage, deps_type=Customer)
    agent.instructions(lambda ctx: f"Serve {ctx.deps}.")

    @agent.system_prompt(dynamic=True)
    def subject(ctx):
        return f"The subject is {ctx.prompt}."

    @agent.tool
    def add(ctx: RunContext[Customer], order: str) -> None:
        ctx.deps.basket.append(order)

    @agent.tool(prepare=lambda ctx, tool: tool if ctx.deps.basket else None)
    async def buy(ctx: RunContext[Customer]) -> str:
        return stage.effect(f"buy {ctx.deps.basket} in step {ctx.run_step} of {len(ctx.messages)} messages")

    yield running(stage, agent, metadata=lambda ctx: {"customer": ctx.deps.name})


@chat(calling([("find", {}), ("wait", {}), ("absent", {}), ("close", {})], [("find", ORDER)], [("find", ORDER)]))
async def tool_retries(stage):
    def find(ctx: RunContext[Customer], order: str) -> str:
        ctx.deps.basket.append(stage.effect(f"find {order}, retry {ctx.retry}"))
        if not ctx.last_attempt:
            raise ModelRetry("Try again.")
        return "found"

    async def wait() -> None:
        await asyncio.Event().wait()

    def close() -> None:
        raise ToolFailed(stage.effect("already closed"))

    yield running(stage, support(stage, Tool(find, max_retries=2), Tool(wait, timeout=0.01), close))


@chat(calling([SHIP, ("credit", ORDER)]), ends=(End.TOOL_FAILS, End.SUCCESS))
async def parallel_tools(stage):
    """The second call finishes just after the first one has failed."""

    async def credit(order: str) -> str:
        return stage.effect(f"credit {order}")

    yield running(stage, Agent(stage.model(), tools=[*shop_tools(stage), credit]))


def has_photograph(request):
    return not request.prompt.startswith("turn") or request.step >= 1


@chat(
    lambda r: calling(*[] if has_photograph(r) else [[("photograph", ORDER)]])(r),
    api="responses",
    stops_at=has_photograph,
)
async def pictures_and_rich_returns(stage):
    picture = BinaryContent(PICTURE, media_type="image/png")

    def photograph(ctx: RunContext[Customer], order: str) -> ToolReturn:
        ctx.enqueue("Mind the dent.")
        return ToolReturn(stage.effect(order), content=["The parcel:", picture], metadata={"by": ctx.deps})

    yield running(stage, support(stage, photograph), lambda prompt: [prompt, picture])


@chat(calling([("shop_refund", ORDER)], [("send", ORDER)]), ends=ALL_ENDS)
async def toolsets(stage):
    class Audited(WrapperToolset):
        async def call_tool(self, name, tool_args, ctx, tool):
            return await once(stage.effect, f"{name}: {await super().call_tool(name, tool_args, ctx, tool)}")

    refund, ship = shop_tools(stage)
    shop = FunctionToolset([refund], id="shop", instructions="Refund once.").prefixed("shop")
    agent = Agent(stage.model(), toolsets=[Audited(shop.filtered(lambda ctx, _: ctx.run_step == 1))])

    @agent.toolset(id="post")
    def post(ctx):
        return FunctionToolset([ship], instructions=f"Ship to {ctx.deps.name}.").renamed({"send": "ship"})

    yield running(stage, agent)


@chat(calling(*([("file", ORDER | {"day": day})] for day in ("never", "2020-01-02", "2030-01-02"))), ends=ALL_ENDS)
async def structured_output(stage):
    async def file(receipt: Receipt) -> Receipt:
        await stage.interruption()
        stage.effect(f"file {receipt}")
        return receipt

    agent = Agent(stage.model(), output_type=ToolOutput(file, name="file"), retries=2)

    @agent.output_validator
    def check(receipt):
        if receipt.day.year < 2030:
            raise ModelRetry(stage.effect("That day has passed."))
        return receipt

    yield running(stage, agent)


@chat(calling([*PAYMENTS, ("pay", {"cents": 302})], [SHIP]), ends=ALL_ENDS)
async def approvals(stage):
    def pay(ctx: RunContext[Customer], cents: int) -> str:
        if cents >= APPROVAL_CENTS_MIN and not ctx.tool_call_approved:
            raise ApprovalRequired
        return stage.effect(f"pay {cents}")

    yield running(
        stage, support(stage, pay, capabilities=[] if stage.is_durable else [HandleDeferredToolCalls(review)])
    )


@chat(calling([REFUND, ("inspect", ORDER)]), differences=(STREAMING, DEFERRED_METADATA))
async def deferred_tools(stage):
    def inspect(order: str) -> str:
        raise CallDeferred(metadata={"ticket": stage.effect(f"inspect {order}"), "by": Customer("Ada")})

    agent = stage.durable(support(stage, inspect, output_type=[str, DeferredToolRequests]))

    async def say(prompt, earlier):
        with capture_run_messages():  # The history is that of the second run.
            paused = await agent.run(prompt, message_history=earlier)
        results = DeferredToolResults(calls=paused.output.metadata)
        result = await agent.run(message_history=paused.all_messages(), deferred_tool_results=results)
        return report(result) | {"classes": [type(notes["by"]).__name__ for notes in paused.output.metadata.values()]}

    yield remembering(say)


@chat(delegating, ends=ALL_ENDS)
async def delegation(stage):
    clerk = stage.durable(support(stage))

    async def delegate(ctx: RunContext[Customer], input: str) -> str:
        return (await clerk.run(input, deps=ctx.deps, usage=ctx.usage)).output

    yield running(stage, support(stage, Tool(delegate, durable=False)))


@chat(delegating)
async def usage_limits(stage):
    """The delegate uses up the requests, within one step."""
    clerk = support(stage)

    async def delegate(ctx: RunContext[Customer], input: str) -> str:
        return (await clerk.run(input, usage=ctx.usage)).output

    yield running(stage, support(stage, delegate), usage_limits=UsageLimits(request_limit=4))


@chat(
    calling([("find", ORDER), ("guess", ORDER)], [SHIP]),
    ends=(End.SUCCESS, End.MODEL_FAILS, End.CANCELLED_IN_MODEL, End.CANCELLED_IN_TOOL, End.SUCCESS),
)
async def hooks(stage):
    class Tolerant(AbstractCapability):
        async def after_tool_execute(self, ctx, *, result, **_):
            return result.upper()

        async def on_tool_execute_error(self, ctx, *, call, error, **_):
            if call.tool_name == "guess":
                raise ModelRetry(str(error))
            return f"The call had no effect: {error!r}"

        async def on_model_request_error(self, ctx, *, error, **_):
            await once(stage.effect, "page the operator")
            raise error

        async def on_node_run_error(self, ctx, *, error, **_):
            await once(stage.effect, "count a failure")
            raise error

    def find(ctx: RunContext[Customer], order: str) -> str:
        ctx.deps.basket.append(order)
        raise LookupError(stage.effect(f"find {order}"))

    yield running(stage, support(stage, find, Tool(find, name="guess"), capabilities=[Tolerant()]))


@chat(calling([REFUND, SHIP]), ends=ALL_ENDS, differences=(WHOLE_ANSWERS,))
async def streamed_text(stage):
    agent = stage.durable(support(stage))

    async def say(prompt, earlier):
        async with agent.run_stream(prompt, message_history=earlier) as result:
            return {"deltas": [["text", text] async for text in result.stream_text(delta=True, debounce_by=None)]}

    yield remembering(say)


@chat(calling([REFUND, SHIP]), api="responses", ends=ALL_ENDS, differences=(WHOLE_ANSWERS,))
async def streamed_events(stage):
    def shown(event):
        if event.event_kind == "part_start":
            return ["part", getattr(event.part, "content", None) or event.part.args]
        if event.event_kind == "part_delta":
            return ["part", getattr(event.delta, "content_delta", None) or event.delta.args_delta]
        return [event.event_kind, "."]

    agent = stage.durable(support(stage))

    async def say(prompt, earlier):
        async with agent.run_stream_events(prompt, message_history=earlier) as events:
            return {"deltas": [shown(event) async for event in events if event.event_kind != "final_result"]}

    yield remembering(say)


@chat(calling([REFUND], [SHIP]), ends=ALL_ENDS, differences=(STREAMING, CLOSED_TURNS))
async def conversation(stage):
    """The requests show what a `Conversation` has stored, and what ``capture_run_messages`` has."""
    agent = support(stage, system_prompt="Be brief.", instructions="Be kind.")

    async def say(prompt, earlier):
        return (await agent.run(prompt, message_history=earlier)).output

    async def history():
        return []

    yield Program(Conversation("chat", stage.durable(agent)) if stage.is_durable else remembering(say).say, history)


@chat(Race.SCRIPT, ends=(End.SUCCESS,))
async def caught_failure_beside_a_running_tool(stage):
    race = Race(stage)
    yield race.catching(running(stage, Agent(stage.model(), tools=[race.decline, race.credit])))
