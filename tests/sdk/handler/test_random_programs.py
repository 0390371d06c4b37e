"""Replays random handlers, which are trees of asyncio and context operations.

From each prefix of its journal, a handler must issue the recorded commands, both when it runs live and when it is
suspended at every wait. A failure prints the seed; ``HOLDFAST_SEED=123`` runs that program first.
"""

from __future__ import annotations

import asyncio
import json
import os
from random import Random

import pytest

from holdfast import TerminalError
from holdfast_proto.journal.framing import SIGNAL_CANCEL
from tests.programs.trees import draw, interpret, machine
from tests.sdk.driver import MakeDriver, check_every_prefix

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
PROGRAMS = 40


@pytest.mark.parametrize("replay", [False, True], ids=["live", "replayed"])
async def test_random_programs_replay_from_every_journal_prefix(make_driver: MakeDriver, replay: bool) -> None:
    for seed in range(FIRST_SEED, FIRST_SEED + PROGRAMS):
        program = draw(Random(seed))
        driver = make_driver(machine, replay=replay)
        try:
            record = driver.begin(interpret["k"], program)
            if seed % 3 == 0:
                asyncio.get_running_loop().call_later(Random(seed).random() / 50, driver.signal, record, SIGNAL_CANCEL)
            try:
                await driver.result(record)
            except TerminalError:
                pass  # A failure is a valid outcome.
            await check_every_prefix(driver, record)
        except BaseException:
            print(f"HOLDFAST_SEED={seed}: {json.dumps(program)}")
            raise
        finally:
            driver.close()
