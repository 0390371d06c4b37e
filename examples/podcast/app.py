"""A podcast studio: each episode is transcoded, transcribed, summarised, paid for, approved and published.

The workflow reads like a script that never fails. Kill this process or the node at any point: finished steps do not run
again, and the workflow continues where it was. `make demo` does exactly that.

Try it with ``holdfast dev examples.podcast.app:services``. On its own (``python -m examples.podcast.app``) it listens
on HOLDFAST_BIND, by default 127.0.0.1:9080.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from dataclasses import dataclass
from pathlib import Path
from uuid import uuid4

from examples.podcast.audio import transcode
from examples.podcast.outside import Effects, Payments
from holdfast import (
    Blob,
    Cancelled,
    ObjectContext,
    SharedContext,
    TerminalError,
    VirtualObject,
    Workflow,
    WorkflowContext,
    WorkflowSharedContext,
    serve,
)

DIRECTORY = Path(os.environ.get("PODCAST_DIRECTORY", "."))
effects = Effects(DIRECTORY / "effects.jsonl")
payments = Payments(DIRECTORY / "payments.jsonl")

show = VirtualObject("show")
episode = Workflow("episode")


@dataclass(frozen=True)
class Episode:
    show: str
    title: str
    cents: int
    recording: Blob | None = None


@dataclass(frozen=True)
class Published:
    """The result of a workflow. ``takes`` identifies the run of each step that counted; see `Effects`."""

    number: int
    summary: str
    receipt: str
    takes: dict[str, str]
    audio: Blob | None = None


@show.handler
async def add(ctx: ObjectContext, title: str) -> int:
    """Give the next episode its number. Handlers of one show run one at a time, so none is given twice."""
    number = await ctx.get("episodes", int, 0) + 1
    ctx.set("episodes", number)
    ctx.set("latest", title)
    return number


@show.shared
async def episodes(ctx: SharedContext) -> int:
    return await ctx.get("episodes", int, 0)


@episode.main
async def run(ctx: WorkflowContext, job: Episode) -> Published:
    audio = None
    if job.recording is not None:
        check_names(job.show, ctx.key, job.recording)
        ctx.use_scratch()
        audio = await ctx.run(transcode, job.recording)
    transcript = await ctx.run(transcribe, ctx.key, job.title)
    summary = await ctx.run(summarise, ctx.key, transcript.text)

    # The workflow's key is the payment's reference: a charge that is repeated after a crash is the same charge.
    receipt = await ctx.run(payments.charge, ctx.key, job.cents)
    try:
        if not await ctx.promise("approved", bool):
            raise TerminalError("the editor rejected the episode", code=422)
        releasing = asyncio.create_task(release(ctx, job, audio))
        try:
            audio, feed, number = await asyncio.shield(releasing)
        except Cancelled:  # It comes too late, because listeners may have the episode already.
            audio, feed, number = await releasing
    except TerminalError:  # a cancellation is a TerminalError too
        await ctx.run(payments.refund, ctx.key)
        raise

    takes = {"transcribe": transcript.take, "summarise": summary.take, "publish": feed.take}
    return Published(number, summary.text, receipt, takes, audio)


async def release(ctx: WorkflowContext, job: Episode, audio: Blob | None) -> tuple[Blob | None, Work, int]:
    if audio is not None:  # A file that outlives the run needs a name.
        audio = await ctx.run(audio.keep, f"public/{job.show}/{ctx.key}{Path(audio.name).suffix}")
    feed = await ctx.run(publish, ctx.key, job.title)
    return audio, feed, await ctx.call(add[job.show], job.title)


@episode.handler
async def review(ctx: WorkflowSharedContext, approved: bool) -> None:
    """Record the editor's decision, at any time. The workflow above waits for it, for weeks if necessary."""
    await ctx.promise("approved", bool).resolve(approved)


def check_names(show_name: str, key: str, recording: Blob) -> None:
    """Keep an episode within its show's folders. A caller can name any file in the store."""
    for part in (show_name, key):
        if not re.fullmatch(r"[\w-]{1,50}", part):
            raise TerminalError(f"{part!r} becomes a file's name, so use up to 50 letters, digits, - and _", code=400)
    if not recording.name.startswith(f"uploads/{show_name}/"):
        raise TerminalError(f"the recording must be in uploads/{show_name}/", code=403)


@dataclass(frozen=True)
class Work:
    text: str
    take: str


def transcribe(key: str, title: str) -> Work:
    return _work(key, "transcribe", f"{title}, word by word")


def summarise(key: str, text: str) -> Work:
    return _work(key, "summarise", f"In short: {text}")


def publish(key: str, title: str) -> Work:
    return _work(key, "publish", f"{title} is out")


def _work(key: str, step: str, text: str) -> Work:
    """A stand-in for a slow external call, which records its effect before it returns."""
    time.sleep(0.02)
    take = uuid4().hex
    effects.record(key, step, take)
    return Work(text, take)


services = [show, episode]

if __name__ == "__main__":
    serve(services)
