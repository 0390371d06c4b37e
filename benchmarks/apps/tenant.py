"""The app for `namespaces.py`: many equal services. Each call needs admission, a slot and a timer."""

from __future__ import annotations

import os

from holdfast import Context, Service, serve


def service(number: int) -> Service:
    made = Service(f"s{number}")

    @made.handler
    async def work(ctx: Context) -> None:
        await ctx.sleep(0.001)

    return made


if __name__ == "__main__":
    serve([service(number) for number in range(int(os.environ["SERVICES"]))])
