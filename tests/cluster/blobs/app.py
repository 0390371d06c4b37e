"""A worker, and the handlers of a script, that leave a temporary blob."""

from holdfast import Blob, Workflow, WorkflowContext, serve

notes = Workflow("notes")


@notes.main
async def write(ctx: WorkflowContext) -> Blob:
    ctx.use_scratch()
    ctx.set_attributes(first="a", long_name_after_the_claims="z")
    draft = await ctx.run(Blob.put, b"draft")
    await ctx.run(draft.keep, "kept")
    return draft


if __name__ == "__main__":
    serve([notes])
