"""Makes a Pydantic AI agent durable; see `durable`."""

from holdfast_proto.frameworks import checked_framework

with checked_framework(__name__, "pydantic-ai"):
    from holdfast.agents.pydantic_ai._internals import check_names

    check_names()

    from holdfast.agents.pydantic_ai._agent import DurableAgent, durable

__all__ = ["DurableAgent", "durable"]
