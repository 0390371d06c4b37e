"""Makes a Pydantic AI agent durable; see `durable`."""

from holdfast.agents._versions import require_framework

require_framework(__name__, "pydantic-ai")

from holdfast.agents.pydantic_ai._agent import DurableAgent, durable  # noqa: E402

__all__ = ["DurableAgent", "durable"]
