"""The agent example uses the provider that the environment names."""

from pydantic_ai import Agent

from examples.agent.model import chat_model
from holdfast.agents.scripted import Reply, ScriptedModel


async def test_a_configured_provider_replaces_the_script(monkeypatch):
    with ScriptedModel(lambda request: Reply(f"I am {request.body['model']}.")) as provider:
        monkeypatch.setenv("AGENT_MODEL", "llama3.3")
        monkeypatch.setenv("OPENAI_BASE_URL", provider.url)
        monkeypatch.setenv("OPENAI_API_KEY", "key")
        async with Agent(chat_model()) as agent:
            assert (await agent.run("Who are you?")).output == "I am llama3.3."
