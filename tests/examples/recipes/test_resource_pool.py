"""The recipe for a resource pool."""

from datetime import timedelta

from examples.recipes import resource_pool
from holdfast.testing import Engine


async def test_a_third_job_waits_for_the_first_gpu_that_becomes_free() -> None:
    async with Engine([resource_pool.jobs]) as engine:
        began, runs = engine.now, []
        for model in "abc":
            runs.append(await engine.send(resource_pool.train, model))
            await engine.advance("10m")
        assert [await run.result() for run in runs] == ["gpu-a", "gpu-b", "gpu-a"]
        assert engine.now - began >= timedelta(hours=4)


async def test_a_cancelled_job_frees_its_gpu() -> None:
    async with Engine([resource_pool.jobs]) as engine:
        runs = []
        for model in "abc":
            runs.append(await engine.send(resource_pool.train, model))
            await engine.settle()
        await engine.cancel(runs[1].id)
        assert await runs[2].result() == "gpu-b"
