"""A resource pool: each job has a GPU to itself, however long it takes, and frees it however it ends."""

from holdfast import Context, Service

GPUS = ["gpu-a", "gpu-b"]
jobs = Service("jobs")


def start_training(gpu: str, model: str) -> None:
    print(f"training {model} on {gpu}")


def stop_training(gpu: str) -> None:
    print(f"{gpu} is idle")


@jobs.handler
async def train(ctx: Context, model: str) -> str:
    async with ctx.hold("gpus", one_of=GPUS, timeout="1d") as gpu:
        try:
            await ctx.run(start_training, gpu, model)
            await ctx.sleep("2h")
        finally:  # A cancelled job must not go on using the GPU that the next one gets.
            await ctx.run(stop_training, gpu)
        return gpu
