"""Handlers drawn at random: trees of all that asyncio and a context offer. Whatever comes out, each prefix of its
journal must be continued as it went, live and when the handler is suspended at every wait.

A failure prints the seed; with ``HOLDFAST_SEED=123`` that program is drawn first.
"""

from __future__ import annotations

import asyncio
import json
import os
from random import Random

import pytest

from holdfast import TerminalError
from holdfast_proto.framing import SIGNAL_CANCEL
from tests.programs.trees import draw, interpret, machine
from tests.sdk.driver import MakeDriver, check_every_prefix

FIRST_SEED = int(os.environ.get("HOLDFAST_SEED", "1"))
PROGRAMS = 40


@pytest.mark.parametrize("replay", [False, True], ids=["live", "replayed"])
async def test_every_prefix_of_a_drawn_programs_journal_is_continued_as_it_went(
    make_driver: MakeDriver, replay: bool
) -> None:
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
                pass  # as good a result as any
            await check_every_prefix(driver, record)
        except BaseException:
            print(f"HOLDFAST_SEED={seed}: {json.dumps(program)}")
            raise
        finally:
            driver.close()
