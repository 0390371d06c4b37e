"""An app with blobs in its input, a step's result, a call and its result."""

from __future__ import annotations

from holdfast import Blob, Context, Service, serve

albums = Service("albums")


@albums.handler
async def release(ctx: Context, track: Blob) -> Blob:
    return await ctx.run(track.keep, "public/track.mp3")


@albums.handler
async def record(ctx: Context, upload: Blob) -> Blob:
    ctx.use_scratch()
    _, track = await ctx.run(lambda: ("notes " * 1000, Blob.put(bytes(2048))))
    return await ctx.call(release, track)


if __name__ == "__main__":
    serve([albums])
