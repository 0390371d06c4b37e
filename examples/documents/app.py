"""Computes the vectors of any number of documents. Texts and vectors stay in a store, and journals hold their names.

``holdfast dev examples.documents.app:services`` serves it; ``python -m examples.documents`` shows what it does.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass

from examples.documents import steps
from holdfast import Blob, Context, Limit, Service, TerminalError, Workflow, WorkflowContext, WorkflowSharedContext

library = Workflow("library")
documents = Service("documents")

PROVIDER = Limit(8, "embeddings", rate="3000/m")
"""The provider's quota, which all runs and all processes share."""
OPEN_DOCUMENTS_MAX = 8
"""Most documents on which one run works at once."""
ROUND_DOCUMENTS_MAX = 1_000
"""Most documents in one journal of the run."""


@dataclass
class Progress:
    documents: int = 0
    passages: int = 0
    rejected: int = 0


@library.main
async def index(ctx: WorkflowContext, after: str = "") -> Progress:
    """Index the documents whose names come after this one."""
    done = await ctx.get("progress", Progress) or Progress()

    async def work_through(waiting: Iterator[str]) -> None:
        for name in waiting:
            passages = await ctx.call(index_one, name)
            if passages is None:
                done.rejected += 1
            else:
                done.documents += 1
                done.passages += passages
            ctx.set("progress", done)

    names = await ctx.run(steps.list_documents, after, ROUND_DOCUMENTS_MAX)
    waiting = iter(names)
    await asyncio.gather(*(work_through(waiting) for _ in range(OPEN_DOCUMENTS_MAX)))
    if len(names) == ROUND_DOCUMENTS_MAX:
        await ctx.checkpoint(names[-1])
    return done


@library.handler
async def progress(ctx: WorkflowSharedContext) -> Progress:
    return await ctx.get("progress", Progress) or Progress()


@documents.handler
async def index_one(ctx: Context, name: str) -> int | None:
    """Store the vectors of a document and return their number, or return None if it can't be read."""
    ctx.use_scratch()  # Each document has its own folder, so the sweep need not wait for the whole library.
    try:
        batches = await ctx.run(steps.split, name)
    except TerminalError as error:
        if error.code != steps.UNREADABLE:
            raise
        await ctx.run(steps.reject, name, error.message)
        return None
    parts: list[Blob] = []
    passages = 0
    for batch in batches:
        vectors, count = await ctx.step(limit=PROVIDER, retry_after=True)(steps.embed, batch)
        parts.append(vectors)
        passages += count
    await ctx.run(steps.publish, name, parts)
    return passages


services = [library, documents]
