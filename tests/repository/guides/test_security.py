"""Handlers behave as docs/operations/security.md says."""

from __future__ import annotations

import pytest

from holdfast import Context, IngressError, Service
from holdfast.testing import SyncEngine


def test_a_client_gets_400_from_a_private_handler() -> None:
    payments = Service("payments")

    @payments.handler(private=True)
    async def refund(ctx: Context, order: str) -> None: ...

    with SyncEngine([payments]) as client, pytest.raises(IngressError) as refused:
        client.call(refund, "order-1")
    assert refused.value.code == 400
