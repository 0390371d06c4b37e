"""A pipeline that loads a Parquet file, cleans the table, and keeps the result."""

import pandas as pd

from holdfast import Blob, Workflow, WorkflowContext

orders = Workflow("orders")


def load(upload: Blob) -> Blob[pd.DataFrame]:
    with upload.path() as path:
        return Blob.put(pd.read_parquet(path))


def clean(table: Blob[pd.DataFrame]) -> Blob[pd.DataFrame]:
    return Blob.put(table.read().dropna(ignore_index=True))


@orders.main
async def run(ctx: WorkflowContext, upload: Blob) -> Blob[pd.DataFrame]:
    ctx.use_scratch()
    cleaned = await ctx.run(clean, await ctx.run(load, upload))
    return await ctx.run(cleaned.keep, f"public/{ctx.key}.arrow")


services = [orders]
