"""Builds small LangGraph graphs, and runs them in a handler."""

import operator
from typing import Annotated, TypedDict

from langgraph.graph import START, StateGraph

from holdfast.agents.langgraph import durable
from tests.agents.runs import complete


class Log(TypedDict):
    log: Annotated[list, operator.add]


def logging(name, ran):
    def node(state):
        ran[name] += 1
        return {"log": [name]}

    node.__name__ = name
    return node


def chain(*nodes, state=Log, context=None, policy=None, **options):
    """Compile nodes that run one after the other. A node is a function, or a pair of a name and a runnable."""
    builder, previous = StateGraph(state, context_schema=context), START
    for node in nodes:
        name, action = node if isinstance(node, tuple) else (node.__name__, node)
        builder.add_node(name, action, **(policy or {})).add_edge(previous, name)
        previous = name
    return builder.compile(**options)


def run(graph, value=None, answers=(), config=None, **options):
    agent = durable(graph, **options)
    return complete(lambda: agent.ainvoke({"log": []} if value is None else value, config), answers)
