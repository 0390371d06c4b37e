"""One chat for each subject of the OpenAI Agents SDK's guide."""

import asyncio
import json
from base64 import b64encode
from contextlib import closing, contextmanager

import agents
from agents import Agent, RunContextWrapper, Runner, SQLiteSession, function_tool
from agents.extensions.handoff_filters import remove_all_tools
from agents.usage import serialize_usage
from pydantic_core import to_jsonable_python

from holdfast.agents import Conversation
from tests.agents.differential.chats import End, Program, calling, chat
from tests.agents.differential.differences import STREAMING
from tests.agents.differential.guides import (
    ALL_ENDS,
    CLOSED_TURNS,
    IN_TOOL,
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
from tests.agents.differential.programs import APPROVAL_CENTS_MIN, decide
from tests.agents.providers.formats import Message

IN_ORDER = {"tool_execution": agents.ToolExecutionConfig(max_function_tool_concurrency=1)}
"""With this, the first call of a round has finished when the second one ends the turn."""
PICTURE_URL = f"data:image/png;base64,{b64encode(PICTURE).decode()}"


def support(stage, *more, name="support", **options):
    tools = [function_tool(each, failure_error_function=None) for each in shop_tools(stage)]
    return Agent(name, model=stage.model(), tools=[*tools, *more], **options)


async def run(stage, agent, prompt, **options):
    if stage.is_durable:
        return await stage.durable(agent).run(prompt, **options)
    result = await Runner.run(agent, prompt, **options)
    while result.interruptions:
        state = result.to_state()
        for call in result.interruptions:
            if (decision := decide(json.loads(call.arguments))).approved:
                state.approve(call)
            else:
                state.reject(call, rejection_message=decision.reason)
        result = await Runner.run(agent, state, **options)
    return result


def report(result):
    checks = [*result.input_guardrail_results, *result.output_guardrail_results]
    return {
        "output": repr(result.final_output),
        "agent": result.last_agent.name,
        "items": to_jsonable_python(result.to_input_list()),
        "usage": serialize_usage(result.context_wrapper.usage),
        "context": repr(result.context_wrapper.context),
        "checks": [repr(each.output) for each in checks],
    }


def session_of(stage, **options):
    return closing(SQLiteSession("one", stage.folder / "session.db", **options))


@contextmanager
def in_session(stage, agent, content=lambda prompt: prompt, **options):
    """Provide a program that keeps its history in SQLite."""

    async def say(prompt):
        try:
            return report(await run(stage, agent, content(prompt), session=session, context=Customer("Ada"), **options))
        except (
            agents.InputGuardrailTripwireTriggered,
            agents.OutputGuardrailTripwireTriggered,
            agents.MaxTurnsExceeded,
        ) as error:
            return [type(error).__name__, str(error)]

    with session_of(stage) as session:
        yield Program(say, session.get_items)


@chat(calling([REFUND, SHIP]), api="responses", ends=ALL_ENDS)
async def sessions(stage):
    with in_session(stage, support(stage), run_config=IN_ORDER) as program:
        yield program


@chat(calling([REFUND]), api="responses")
async def custom_session(stage):
    """The store's window begins with the result of a call, which a provider would refuse without that call."""

    class Audited:
        session_id = "one"

        def __init__(self):
            self.get_items, self.pop_item, self.clear_session = store.get_items, store.pop_item, store.clear_session

        async def add_items(self, items):
            stage.effect(f"store {len(items)} items")
            await store.add_items(items)

    async def say(prompt):
        return report(await run(stage, agent, prompt, session=Audited()))

    agent = support(stage)
    with session_of(stage, session_settings=agents.SessionSettings(limit=2)) as store:
        yield Program(say, lambda: store.get_items(limit=100))


@chat(calling([("add", ORDER)], [("buy", {})]))
async def context_and_instructions(stage):
    @function_tool
    def add(ctx: RunContextWrapper[Customer], order: str) -> None:
        ctx.context.basket.append(order)

    @function_tool(is_enabled=lambda ctx, _: bool(ctx.context.basket))
    async def buy(ctx: RunContextWrapper[Customer]) -> str:
        return stage.effect(f"buy {ctx.context.basket} after {ctx.usage.requests} requests")

    settings = agents.ModelSettings(temperature=0.5, tool_choice="required")
    agent = support(stage, add, buy, instructions=lambda ctx, _: f"Serve {ctx.context}.", model_settings=settings)
    with in_session(stage, agent) as program:
        yield program


@chat(calling([("find", ORDER), ("explain", ORDER), ("find", {}), ("wait", {}), ("absent", {})]), api="responses")
async def tool_errors(stage):
    def find(ctx: RunContextWrapper[Customer], order: str) -> str:
        ctx.context.basket.append(order)
        raise LookupError(stage.effect(f"find {order}"))

    @function_tool(timeout=0.01)
    async def wait() -> None:
        await asyncio.Event().wait()

    explain = function_tool(find, name_override="explain", failure_error_function=lambda _, error: repr(error))
    config = {
        "tool_not_found_behavior": "return_error_to_model",
        "tool_error_formatter": lambda failure: f"{failure.kind}: {type(failure.error).__name__}",
    }
    with in_session(stage, support(stage, function_tool(find), explain, wait), run_config=config) as program:
        yield program


@chat(calling([SHIP, ("credit", ORDER)]), ends=(End.TOOL_FAILS, End.SUCCESS))
async def parallel_tools(stage):
    """The second call finishes just after the first one has failed."""

    async def credit(order: str) -> str:
        return stage.effect(f"credit {order}")

    with in_session(stage, support(stage, function_tool(credit))) as program:
        yield program


@chat(calling([("query", "PROMPT")]), api="responses")
async def custom_tools(stage):
    """Holdfast retries such a tool, so an outage in the durable run leaves no trace."""
    outages = [ConnectionError("the database is down")] if stage.is_durable else []

    def query(ctx, text):
        if outages:
            raise outages.pop()
        return stage.effect(f"query {text}")

    with in_session(stage, support(stage, agents.CustomTool("query", "Query.", query))) as program:
        yield program


@chat(calling([("photograph", ORDER)]), api="responses")
async def pictures(stage):
    @function_tool
    def photograph(order: str):
        return [agents.ToolOutputText(text=stage.effect(order)), agents.ToolOutputImage(image_url=PICTURE_URL)]

    def content(prompt):
        parts = [{"type": "input_text", "text": prompt}, {"type": "input_image", "image_url": PICTURE_URL}]
        return [{"role": "user", "content": parts}]

    with in_session(stage, support(stage, photograph), content) as program:
        yield program


def receipts(request):
    if request.step == 0:
        return calling([REFUND])(request)
    return Message(json.dumps({"order": request.prompt, "day": "never" if "4" in request.prompt else "2030-01-02"}))


@chat(receipts, api="responses")
async def structured_output(stage):
    handlers = {"invalid_final_output": lambda _: Receipt(order="unknown", day="2030-01-01")}
    with in_session(stage, support(stage, output_type=Receipt), error_handlers=handlers) as program:
        yield program


def handing_off(request):
    if request.body["instructions"] == "Triage.":
        return calling([REFUND, ("transfer_to_billing", ORDER | {"day": "2030-01-02"})])(request)
    return calling([SHIP])(request)


@chat(handing_off, api="responses", ends=ALL_ENDS)
async def handoffs(stage):
    def escalate(ctx, receipt):
        ctx.context.basket.append(stage.effect(f"escalate {receipt}"))

    billing = support(stage, name="billing", instructions=lambda ctx, _: f"Bill {ctx.context}.")
    transfer = agents.handoff(billing, on_handoff=escalate, input_type=Receipt, input_filter=remove_all_tools)
    with in_session(stage, support(stage, instructions="Triage.", handoffs=[transfer])) as program:
        yield program


@chat(delegating, api="responses", ends=ALL_ENDS)
async def agents_as_tools(stage):
    async def extract(result):
        return f"{result.final_output} ({len(result.new_items)} items)"

    tool = support(stage, name="clerk").as_tool("delegate", "Delegate.", extract, failure_error_function=None)
    with in_session(stage, support(stage, tool)) as program:
        yield program


@chat(delegating, api="responses")
async def usage_of_an_agent_in_a_tool(stage):
    @function_tool
    async def delegate(ctx: RunContextWrapper[Customer], input: str) -> str:
        result = await Runner.run(clerk, input)
        ctx.usage.add(result.context_wrapper.usage)
        return result.final_output

    clerk = support(stage, name="clerk")
    with in_session(stage, support(stage, delegate)) as program:
        yield program


@chat(calling([REFUND, SHIP]), api="responses", ends=(End.SUCCESS, End.SUCCESS, *IN_TOOL))
async def guardrails(stage):
    """Each of the first three turns trips a guardrail, and the next two end within the output guardrail."""

    @agents.input_guardrail(run_in_parallel=False)
    def screen(ctx, agent, items):
        return agents.GuardrailFunctionOutput(stage.effect("screen"), items[-1]["content"] == "turn 1")

    @agents.output_guardrail
    async def review(ctx, agent, answer):
        await stage.interruption()
        return agents.GuardrailFunctionOutput(Customer(stage.effect("review")), "turn 2" in answer)

    @agents.tool_input_guardrail
    def forbid(data):
        verdicts = agents.ToolGuardrailFunctionOutput
        return verdicts.reject_content("Forbidden.") if "turn 3" in data.context.tool_arguments else verdicts.allow()

    @agents.tool_output_guardrail
    def redact(data):
        return agents.ToolGuardrailFunctionOutput.reject_content(data.output[:4])

    @function_tool(tool_input_guardrails=[forbid], tool_output_guardrails=[redact])
    def ship(order: str) -> str:
        return stage.effect(f"ship {order}")

    agent = support(stage, input_guardrails=[screen], output_guardrails=[review])
    with in_session(stage, agent.clone(tools=[agent.tools[0], ship])) as program:
        yield program


@chat(calling([REFUND], [SHIP]), api="responses", ends=ALL_ENDS)
async def hooks_and_turn_limit(stage):
    class Audit(agents.RunHooks):
        async def on_agent_start(self, context, agent):
            await once(stage.effect, f"start {agent.name}")

        async def on_llm_end(self, context, agent, response):
            await once(stage.effect, f"used {context.usage.total_tokens}")

        async def on_tool_end(self, context, agent, tool, result):
            await once(stage.effect, f"{tool.name} returned {result}")

    def trim(call):
        return agents.run.ModelInputData(call.model_data.input[-3:], "Be brief.")

    config = {"call_model_input_filter": trim}
    with in_session(stage, support(stage), hooks=Audit(), max_turns=2, run_config=config) as program:
        yield program


@chat(calling([*PAYMENTS, ("ship", ORDER | {"cents": 300})]), api="responses", ends=ALL_ENDS)
async def approvals(stage):
    async def is_large(ctx, arguments, call_id):
        return arguments["cents"] >= APPROVAL_CENTS_MIN

    @function_tool(needs_approval=is_large)
    def pay(cents: int) -> str:
        return stage.effect(f"pay {cents}")

    @function_tool(needs_approval=True, failure_error_function=None)
    async def ship(order: str, cents: int) -> str:
        await stage.interruption()
        return stage.effect(f"ship {order}")

    with in_session(stage, Agent("support", model=stage.model(), tools=[pay, ship]), run_config=IN_ORDER) as program:
        yield program


def has_results(request):
    return bool(request.results)


@chat(lambda r: Message("Done.") if has_results(r) else calling([REFUND])(r), api="responses", stops_at=has_results)
async def history_on_the_server(stage):
    agent, ids = support(stage), [None]

    async def say(prompt):
        previous = await once(lambda: ids[-1])
        result = await run(stage, agent, prompt, previous_response_id=previous, auto_previous_response_id=True)
        await once(ids.append, result.last_response_id)
        return report(result)

    async def history():
        return ids

    yield Program(say, history)


@chat(calling([REFUND, SHIP]), api="responses", ends=ALL_ENDS, differences=(WHOLE_ANSWERS,))
async def streaming(stage):
    async def say(prompt):
        options = {"session": session, "run_config": IN_ORDER}
        if stage.is_durable:
            result = stage.durable(agent).run_streamed(prompt, **options)
        else:
            result = Runner.run_streamed(agent, prompt, **options)
        events = [event async for event in result.stream_events()]
        raw = [event.data for event in events if event.type == "raw_response_event"]
        return report(result) | {
            "events": [getattr(event, "name", event.type) for event in events if event.type != "raw_response_event"],
            "deltas": [[each.type, getattr(each, "delta", "")] for each in raw],
        }

    agent = support(stage)
    with session_of(stage) as session:
        yield Program(say, session.get_items)


@chat(calling([REFUND], [SHIP]), api="responses", ends=ALL_ENDS, differences=(STREAMING, CLOSED_TURNS))
async def conversation(stage):
    """The requests show what a `Conversation` has stored, and what a session has."""

    async def say(prompt):
        return (await Runner.run(agent, prompt, session=session)).final_output

    async def history():
        return []

    agent = support(stage, instructions="Be brief.")
    with session_of(stage) as session:
        yield Program(Conversation("chat", stage.durable(agent)) if stage.is_durable else say, history)


@chat(Race.SCRIPT, ends=(End.SUCCESS,))
async def caught_failure_beside_a_running_tool(stage):
    race = Race(stage)
    tools = [function_tool(each, failure_error_function=None) for each in (race.decline, race.credit)]
    with in_session(stage, support(stage, *tools)) as program:
        yield race.catching(program)
