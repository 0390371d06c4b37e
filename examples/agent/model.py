"""Chooses the model: the one that ``AGENT_MODEL`` names, or else a scripted stand-in that needs no key or network."""

from __future__ import annotations

import os
import re

from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

from holdfast.agents.scripted import Reply, Request, ScriptedModel


def chat_model() -> OpenAIChatModel:
    if name := os.environ.get("AGENT_MODEL"):
        provider = OpenAIProvider()  # It reads OPENAI_BASE_URL and OPENAI_API_KEY.
    else:
        name, provider = "scripted", OpenAIProvider(base_url=ScriptedModel(plan).url, api_key="none")
    provider.client.max_retries = 0  # Holdfast retries, and its delays survive a restart.
    return OpenAIChatModel(name, provider=provider)


def plan(request: Request) -> Reply:
    """Find the warmest of the cities after a colon, and book a ticket if the question starts with "Book"."""
    cities = re.findall(r"[A-Z]\w+", request.prompt.partition(":")[2])
    if not cities:
        return Reply("I am a script. Ask me: Where is it the warmest: Oslo, Rome or Cairo?")
    if request.step == 0:
        return Reply(calls=[("temperature", {"city": city}) for city in cities])
    known = {city: float(text) for city, text in zip(cities, request.results, strict=False) if text[:1].isdigit()}
    if not known:
        return Reply("I have no weather report for these cities.")
    warmest = max(known, key=known.__getitem__)
    if not request.prompt.startswith("Book"):
        return Reply(f"{warmest}, with {known[warmest]} °C.")
    if request.step == 1:
        return Reply(calls=[("book", {"city": warmest})])
    return Reply(f"{warmest} has {known[warmest]} °C. {request.results[-1]}")
