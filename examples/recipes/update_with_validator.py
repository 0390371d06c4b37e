"""Change a running workflow's language and get the previous one back. An unknown language changes nothing."""

from holdfast import Workflow, WorkflowContext

greeting = Workflow("greeting")
GREETINGS = {"en": "Hello", "fr": "Bonjour"}


@greeting.main
async def greet(ctx: WorkflowContext) -> str:
    chosen = ["en"]
    await ctx.handle_updates(chosen, timeout="1h")
    return GREETINGS[chosen[-1]]


@greeting.update
def set_language(ctx: WorkflowContext, chosen: list[str], language: str) -> str:
    chosen.append(language)
    return chosen[-2]


@set_language.validator
def check_language(chosen: list[str], language: str) -> None:
    if language not in GREETINGS:
        raise ValueError(f"{language} is not supported")
