"""Helpers for tests that define a handler inline and run it on the `Driver`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from holdfast import Service
from holdfast_proto import protocol_pb2 as pb
from tests.sdk.driver import AttemptFailed, Driver


def service(function: Callable[..., Any], **options: Any) -> tuple[Service, Any]:
    made = Service("made")
    return made, made.handler(**options)(function)


async def settle() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def failure(driver: Driver, handler: Any, *args: Any) -> pb.ErrorMessage:
    with pytest.raises(AttemptFailed) as failed:
        await driver.call(handler, *args)
    return failed.value.error
