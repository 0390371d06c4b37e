"""The recipe for dead letters keeps each undeliverable message once."""

import pytest

from examples.recipes import dead_letters
from holdfast.testing import Engine


async def test_a_message_is_kept_after_its_last_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[str] = []

    def transmit(address: str) -> None:
        attempts.append(address)
        if address.endswith(".invalid"):
            raise ConnectionError("no such host")

    monkeypatch.setattr(dead_letters, "transmit", transmit)
    monkeypatch.setattr(dead_letters, "dead_letters", {})
    async with Engine([dead_letters.mailer]) as engine:
        await engine.call(dead_letters.deliver, "ada@example.com")
        lost = await engine.send(dead_letters.deliver, "bob@example.invalid")
        await engine.advance("1h")

    assert attempts == ["ada@example.com"] + ["bob@example.invalid"] * 5
    [(failed_id, (address, reason))] = dead_letters.dead_letters.items()
    assert (failed_id, address) == (lost.id, "bob@example.invalid")
    assert "no such host" in reason
