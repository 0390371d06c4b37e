"""Uses both clients, with the address and the credentials of the environment. It ends with a wait for Ctrl-C."""

import asyncio

from shop import export, mirror, shout, wait

from holdfast import Blob, Client, SyncClient


async def shout_all() -> list[str]:
    async with Client() as client:
        return await asyncio.gather(*(client.call(shout, word) for word in ("tea", "grüß 🐧")))


assert asyncio.run(shout_all()) == ["TEA", "GRÜSS 🐧"]
assert export.send(7).result() == "exports/7.csv"
with SyncClient() as client:
    assert client.call(mirror, Blob.put(b"abc", name="letters")).read() == b"cba"

    try:
        client.call(wait)
    except KeyboardInterrupt:
        print("interrupted")
