"""Each framework's models on the providers' own clients, which get a dummy key and don't retry.

The packages are imported on demand: that takes seconds, and each worker of pytest collects this module.
"""

import ssl

from tests.agents.providers.formats import FORMATS

PAIRS = [
    *((framework, api) for framework in ("pydantic_ai", "langgraph") for api in FORMATS),
    ("openai_agents", "chat"),
    ("openai_agents", "responses"),
]
HTTP = {"verify": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "trust_env": False}
"""Loading certificates would take most of a test's time."""


def model_of(framework, provider, **options):
    build = {"pydantic_ai": pydantic_model, "langgraph": langchain_model, "openai_agents": agents_model}[framework]
    return build(provider.api, access_to(provider), **options)


def access_to(server):
    return {"base_url": server.url, "api_key": "none", "max_retries": 0}


def openai_client(access):
    from httpx2 import AsyncClient
    from openai import AsyncOpenAI

    return AsyncOpenAI(http_client=AsyncClient(**HTTP), **access)


def agents_model(api, access, **options):
    from agents import OpenAIChatCompletionsModel, OpenAIResponsesModel

    return (OpenAIChatCompletionsModel if api == "chat" else OpenAIResponsesModel)(
        "m", openai_client(access), **options
    )


def pydantic_model(api, access, **options):
    from httpx2 import AsyncClient

    if api == "anthropic":
        from anthropic import AsyncAnthropic
        from pydantic_ai.models.anthropic import AnthropicModel
        from pydantic_ai.providers.anthropic import AnthropicProvider

        client = AsyncAnthropic(http_client=AsyncClient(**HTTP), **access)
        return AnthropicModel("m", provider=AnthropicProvider(anthropic_client=client), **options)
    if api == "gemini":
        from google.genai import Client
        from pydantic_ai.models.google import GoogleModel
        from pydantic_ai.providers.google import GoogleProvider

        http = {"base_url": access["base_url"], "client_args": HTTP, "async_client_args": HTTP}
        client = Client(vertexai=False, api_key=access["api_key"], http_options=http)
        return GoogleModel("m", provider=GoogleProvider(client=client), **options)
    from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
    from pydantic_ai.providers.openai import OpenAIProvider

    kind = OpenAIChatModel if api == "chat" else OpenAIResponsesModel
    return kind("m", provider=OpenAIProvider(openai_client=openai_client(access)), **options)


def langchain_model(api, access, **options):
    if api == "anthropic":
        from langchain_anthropic import ChatAnthropic

        return ChatAnthropic(model="m", **access, **options)
    if api == "gemini":
        from langchain_google_genai import ChatGoogleGenerativeAI

        attempts = {"max_retries": 1}  # It counts the first request too.
        return ChatGoogleGenerativeAI(model="m", vertexai=False, client_args=HTTP, **access | attempts, **options)
    from httpx2 import AsyncClient, Client
    from langchain_openai import ChatOpenAI

    clients = {"http_client": Client(**HTTP), "http_async_client": AsyncClient(**HTTP)}
    return ChatOpenAI(model="m", use_responses_api=api == "responses", **access, **clients, **options)
