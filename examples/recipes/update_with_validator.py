"""Change a running workflow's language and get the previous one back. An unknown language changes nothing."""

from dataclasses import dataclass

from holdfast import Workflow, WorkflowContext

greeting = Workflow("greeting")
GREETINGS = {"en": "Hello", "fr": "Bonjour"}


@dataclass
class Draft:
    language: str = "en"


@greeting.main
async def greet(ctx: WorkflowContext) -> str:
    draft = Draft()
    await ctx.handle_updates(draft, timeout="1h")
    return GREETINGS[draft.language]


@greeting.update
def set_language(ctx: WorkflowContext, draft: Draft, language: str) -> str:
    previous, draft.language = draft.language, language
    return previous


@set_language.validator
def check_language(draft: Draft, language: str) -> None:
    if language not in GREETINGS:
        raise ValueError(f"{language} is not supported")
