"""Graphs whose values and effects must be the same with and without the adapter.

Each function takes a list to which it appends its effects, and returns a graph and its input.
"""

import asyncio
import operator
import time
from collections import OrderedDict, defaultdict
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import count
from threading import Lock
from typing import Annotated, Any, TypedDict

import attrs
import msgspec
from langchain_core.messages import AIMessage, AnyMessage, ToolMessage
from langchain_core.runnables import RunnableLambda, RunnableParallel
from langchain_core.tools import tool
from langgraph.func import entrypoint, task
from langgraph.graph import END, START, MessagesState, StateGraph, add_messages
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command, Send, interrupt
from pydantic import BaseModel, Field, field_validator
from sqlmodel import Field as Column
from sqlmodel import Session, SQLModel, StaticPool, create_engine, select


class Bids(dict):
    def best(self):
        return next(iter(self))


class Sku(str):
    __slots__ = ()

    def __repr__(self):
        return f"Sku({self!s})"


@attrs.define
class Price:
    amount: Decimal


class Parcel(msgspec.Struct):
    items: tuple


def goods():
    by_topic = defaultdict(list, z=[Sku("a")], a=[])
    return [by_topic, Bids(z=9, a=1), OrderedDict(b=Price(Decimal("1.10"))), Parcel((1, {2: 3}))]


def used(value):
    return [repr(value), value[0].copy()["missing"], value[1].best(), value[2]["b"].amount * 2]


class Values(TypedDict, total=False):
    value: Any
    seen: Annotated[list, operator.add]


def line(state, *nodes):
    builder = StateGraph(state).add_sequence(list(nodes))
    return builder.add_edge(START, next(iter(builder.nodes)))


def updates(effects):
    def make(state):
        effects.append("make")
        return {"value": goods()}

    def use(state):
        state["value"][0]["new"].append(1)
        return Command(update={"seen": used(state["value"])}, goto=[Send("receive", goods())])

    def receive(value):
        return {"seen": [*used(value), interrupt({"z": 1, "a": Decimal(2)})]}

    return line(Values, make, use).add_node(receive).compile(), {}


def tasks(effects):
    @task
    def make():
        effects.append("make")
        return goods()

    @task
    async def use(value):
        return used(value)

    @entrypoint()
    async def flow(_):
        return [await use(value := await make()), value]

    return flow, {}


class Stock(SQLModel, table=True):
    id: int | None = Column(default=None, primary_key=True)
    price: Decimal


def rows(effects):
    database = create_engine("sqlite://", connect_args={"check_same_thread": False}, poolclass=StaticPool)
    Stock.__table__.create(database)

    def save(row):
        with Session(database) as session:
            session.add(row)
            session.commit()
            session.refresh(row)
            effects.append([(each.id, each.price) for each in session.exec(select(Stock))])
        return {"value": row}

    def insert(state):
        return save(Stock(price=Decimal(12)))

    def double(state):
        state["value"].price *= 2
        return {"value": state["value"]}

    def update(state):
        return save(state["value"])

    def finish(state):
        database.dispose()
        return {"value": [state["value"].id, state["value"].price]}

    return line(Values, insert, double, update, finish).compile(), {}


def calling(*names):
    def plan(state):
        calls = [{"name": name, "args": {}, "id": f"call-{name}"} for name in names]
        return {"messages": [AIMessage("", tool_calls=calls)]}

    return plan


def artifacts(effects):
    @tool(response_format="content_and_artifact")
    def fetch():
        """Fetch."""
        effects.append("fetch")
        return {"z": 1, "a": 2}, goods()

    def use(state):
        return {"messages": [AIMessage(str(used(state["messages"][-1].artifact)))]}

    return line(MessagesState, calling("fetch"), ToolNode([fetch]), use).compile(), {"messages": []}


def validated_models(effects):
    """Its state's class gives another value each time, so any further validation shows in the effects."""
    numbers = count()

    class Order(BaseModel):
        messages: Annotated[list[AnyMessage], add_messages] = []
        id: int = Field(default_factory=lambda: next(numbers))
        cents: int = 0
        tags: list[str] = []
        saved: int = -1

        @field_validator("cents")
        @classmethod
        def add_fee(cls, cents):
            effects.append("validate")
            return cents + 1

    def save(order):
        order.tags.append("lost, because validation has copied the list")
        effects.append(("save", order.id, order.cents, sorted(order.model_fields_set)))
        return {"saved": order.id, "messages": [AIMessage("saved")]}

    def route(order):
        return "ship" if order.saved >= 0 else END

    def ship(order):
        effects.append(("ship", order.id, order.saved, order.cents, order.tags))

    inner = line(Order, ship).compile()
    builder = line(Order, save).add_node("ship", inner).add_conditional_edges("save", route, ["ship", END])
    return builder.add_conditional_edges("ship", tools_condition, {END: END}).compile(), {"cents": "5", "tags": ["a"]}


def validated_dataclasses(effects):
    numbers = count()

    @dataclass
    class Order:
        log: list
        id: int = field(default_factory=lambda: next(numbers))

        def __post_init__(self):
            self.lock = Lock()
            self.label = f"order {len(self.log)}"

    def save(order):
        with order.lock:
            order.log.append(order.label)

    def ship(order):
        effects.append((order.label, list(order.log)))

    return line(Order, save, ship).compile(), {"log": []}


class MailError(ConnectionError):
    def __init__(self, host):
        super().__init__(f"{host} is down")
        self.host, self.connection = host, Lock()


def tools_of(effects, outages=0, asks=False):
    """Return a slow refund, and a mail that fails at first."""
    left = [MailError("smtp")] * outages

    def refund() -> str:
        """Refund."""
        if asks and not interrupt("refund?"):
            return "declined"
        time.sleep(0.1)
        effects.append("refund")
        return "refunded"

    def mail() -> str:
        """Mail."""
        if left:
            raise left.pop()
        if asks and not interrupt("mail?"):
            return "declined"
        effects.append("mail")
        return "sent"

    return [refund, mail]


class PerCall(ToolNode):
    async def _arun_one(self, call, input_type, runtime):
        result = await super()._arun_one(call, input_type, runtime)
        return result.model_copy(update={"content": result.content.upper()})


class AroundAll(ToolNode):
    async def ainvoke(self, input, config=None, **kwargs):
        await asyncio.sleep(0)
        return await super().ainvoke(input, config, **kwargs)


def apologise(state):
    error = state["error"]
    text = f"{error!r} {error} {error.host} {isinstance(error, MailError)}"
    return {"messages": [ToolMessage(text, tool_call_id=each["id"]) for each in state["messages"][-1].tool_calls]}


def calls_async(node):
    async def act(state):
        return await node.ainvoke(state)

    return act


SPLIT = {
    "config": lambda tools: ToolNode(tools).with_config(tags=["billing"]),
    "bind": lambda tools: ToolNode(tools).bind().with_types(),
    "retry": lambda tools: ToolNode(tools).with_config(tags=["a"]).with_retry(wait_exponential_jitter=False),
    "other fallback": lambda tools: ToolNode(tools).with_fallbacks([ToolNode([])], exceptions_to_handle=(KeyError,)),
    "pipe": lambda tools: (
        RunnableLambda(lambda s: s["messages"]) | list | ToolNode(tools) | (lambda m: {"messages": m})
    ),
    "subclass": PerCall,
    "subgraph": lambda tools: line(MessagesState, ("inner", PerCall(tools).with_config(tags=["a"]))).compile(),
}
"""The nodes that have a step for each call."""
WHOLE = {
    "async function": lambda tools: calls_async(ToolNode(tools)),
    "function": lambda tools: lambda state: ToolNode(tools).invoke(state),
    "overriding subclass": AroundAll,
    "parallel": lambda tools: RunnableParallel(done=ToolNode(tools)) | operator.itemgetter("done"),
    "called graph": lambda tools: calls_async(line(MessagesState, ToolNode(tools)).compile()),
}
"""The nodes that are one step."""


def clerk(node):
    return line(MessagesState, calling("refund", "mail"), ("tools", node)).compile()


def fallback(effects):
    node = ToolNode(tools_of(effects, outages=1)).with_fallbacks([RunnableLambda(apologise)], exception_key="error")
    return clerk(node), {"messages": []}


def retries_and_fallback(effects):
    node = ToolNode(tools_of(effects, outages=2)[1:]).with_retry(stop_after_attempt=2, wait_exponential_jitter=False)
    return clerk(node.with_fallbacks([RunnableLambda(apologise)], exception_key="error")), {"messages": []}


def parent_command(effects):
    inner = line(MessagesState, ("hand_over", lambda _: Command(graph=Command.PARENT, goto="expert"))).compile()

    async def refund() -> str:
        """Refund."""
        return await inner.ainvoke({"messages": []})

    builder = line(MessagesState, calling("refund"), ("tools", calls_async(ToolNode([refund]))))
    return builder.add_node("expert", lambda _: effects.append("expert")).compile(), {"messages": []}


PROGRAMS = (
    updates,
    tasks,
    rows,
    artifacts,
    validated_models,
    validated_dataclasses,
    fallback,
    retries_and_fallback,
    parent_command,
)
