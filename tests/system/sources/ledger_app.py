"""Two services whose objects remember all numbers that they have received, in order."""

from __future__ import annotations

from holdfast import ObjectContext, SharedContext, VirtualObject, serve


def ledger(name: str) -> VirtualObject:
    service = VirtualObject(name)

    @service.handler
    async def book(ctx: ObjectContext, number: int) -> None:
        found = await ctx.get("ranges", list[tuple[int, int]], [])
        first = found.pop()[0] if found and found[-1][1] == number else number
        ctx.set("ranges", [*found, (first, number + 1)])

    @service.shared
    async def ranges(ctx: SharedContext) -> list[tuple[int, int]]:
        """Return the runs of consecutive numbers. A lost, repeated or overtaken number starts another run."""
        return await ctx.get("ranges", list[tuple[int, int]], [])

    return service


if __name__ == "__main__":
    serve([ledger("first"), ledger("second")])
