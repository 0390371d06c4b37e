"""Records the journals of random programs with sagas and repeated cancellations, for another release to replay::

python -m tests.sdk.differential.recording DIRECTORY
"""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path
from random import Random
from typing import Any

from holdfast import Handler, Service, saga
from holdfast.testing import Engine
from holdfast_cluster.admin.invocations.view import invocation_detail
from holdfast_partition_processor.model import tables as t
from holdfast_proto import admin_pb2
from tests.any_release import identifiers
from tests.sdk.differential.programs import DURATION_SECONDS_MAX, KINDS, Case, Interpreter, Program, Trace, draw_case
from tests.sdk.differential.worlds import play, service_for


class WithSagas(Interpreter):
    async def saga(self, name: str, seconds: int, *parts: Program) -> list[Any]:
        async with saga(self._world.ctx) as steps:
            steps.undo(str, name)
            steps.undo(Handler(SERVICE.handlers["callee"]), 0, ["step", f"{name}u", seconds])
            return await asyncio.gather(self._world.step(name, fails=False), *map(self._start, parts))


COUNT = 100
SERVICE: Service = service_for([Trace(int) for _ in range(COUNT)], WithSagas)


def draw(seed: int) -> Case:
    case = draw_case(seed, (*KINDS, *["saga"] * 4))
    case.cancel_s = sorted(Random(seed).sample(range(1, 2 * DURATION_SECONDS_MAX), 2))
    return case


async def record(directory: Path) -> None:
    async with Engine([SERVICE], replay="never") as engine:
        for seed, id in enumerate(await play(engine, SERVICE, [draw(seed) for seed in range(COUNT)])):
            storage = engine._driver.node.storage
            row = storage.get(t.INVOCATIONS, b"", t.sortable_id(identifiers.decode_invocation_id(id)))
            detail = invocation_detail(storage, 0, row, admin_pb2.GetInvocationRequest(whole=True))
            (directory / f"{seed}.journal").write_bytes(detail.SerializeToString())


if __name__ == "__main__":
    logging.disable(logging.ERROR)
    asyncio.run(record(Path(sys.argv[1])))
